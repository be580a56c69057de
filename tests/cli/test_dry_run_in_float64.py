"""A suite whose module computes in float64."""

from __future__ import annotations

import math

import pytest
from torch import nn

from teleport_bench.core.registry import MODELS

SUITE = """
title = "Double"
method = [{ algorithm = "dsgd" }]

[run]
nodes = 2
rounds = 40
lr = 0.1
precision = "float64"
problem = { name = "classification", data = "digits", model = "smooth" }
"""


@pytest.mark.parametrize("conversion", [nn.Module.float, nn.Module.double])
def test_a_dry_run_says_how_gradients_are_computed(run, write, conversion):
    @MODELS.register("smooth")
    def smooth(input_shape, n_classes):
        linear = nn.Linear(math.prod(input_shape), n_classes)
        return conversion(nn.Sequential(nn.Flatten(), linear, nn.Tanh()))

    done = run(write(SUITE), "--dry-run")
    assert done.code == 0, done.err
    assert "traced vmap; not in C++, since C++ only computes models in float32." in done.out
