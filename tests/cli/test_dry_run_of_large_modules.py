"""A dry run does not compute a large module: for GPT-2 that takes minutes and gigabytes."""

from __future__ import annotations

import pytest

from teleport_bench.core.registry import clear_component_caches
from teleport_bench.gradients import planner

SUITE = """
title = "Large"
method = [{ algorithm = "dsgd" }]

[run]
nodes = 2
rounds = 2
lr = 0.1

[run.problem]
name = "classification"
data = "digits"
model = { name = "resnet20", norm = "batch" }
"""


def test_a_dry_run_computes_no_gradient_of_a_large_module(run, write, monkeypatch):
    clear_component_caches()
    monkeypatch.setattr(planner, "LARGE", 0)
    monkeypatch.setattr(planner, "examine", lambda *_: pytest.fail("the module was computed"))
    done = run(write(SUITE), "--dry-run")
    assert done.code == 0
    assert "of memory" in done.out
    assert "from the arithmetic alone" in done.out
