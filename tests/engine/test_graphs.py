"""Rounds as CUDA graphs equal ordinary rounds. tests/emulated_cuda has more tests of captures."""

from __future__ import annotations

import os
import runpy
from pathlib import Path
from typing import Any

import pytest
import torch

from teleport_bench import RunSpec
from teleport_bench.core.seeds import BLOCK
from teleport_bench.engine.fleet import Fleet

count = runpy.run_path(str(Path(__file__).parents[2] / "suites/bench/studies/traffic.py"))["count"]

SMALL = os.environ.get("TEST_SCALE") == "small"
MODEL = {"name": "mlp", "hidden": [4]} if SMALL else "mlp"
DIGITS = {"name": "classification", "model": MODEL, "data": "digits", "batch_size": 4}


def runs(graph: str, optimiser: dict[str, Any], problem: Any) -> list[RunSpec]:
    return [
        RunSpec(
            algorithm="teleportation",
            nodes=9,
            active=5,
            topology=graph,
            problem=problem,
            lr=lr,
            rounds=12 if SMALL else 3 * BLOCK + 9,
            eval_every=6 if SMALL else 25,
            schedule={"name": "cosine", "warmup": 5},
            **optimiser,
        )
        for lr in (0.1, 0.05)
    ]


cases = pytest.mark.parametrize(
    ("graph", "optimiser", "problem"),
    [
        ("one_peer_exponential", {"momentum": 0.9}, "quadratic"),
        ("ring", {"momentum": 0.9, "nesterov": True, "clip": 0.5}, DIGITS),
        ("ring", {}, DIGITS | {"augment": "crop_flip"}),
    ],
)


@pytest.mark.parametrize("model", ["lenet", "resnet20", {"name": "vgg11", "width": 8}])
def test_a_captured_round_only_copies_inputs_and_parameters(model: Any) -> None:
    rows, batch = 2, 3
    found = count(model, rows=rows, batch=batch)
    images = 4 * rows * batch * 3 * 32 * 32
    parameters = found.bytes["cat"] / 2  # which gathers their gradients
    assert found.calls["copy_"] == 0, "of the state"
    assert found.bytes["clone"] <= 2 * (images + parameters)


@pytest.mark.gpu
@pytest.mark.skipif(not torch.cuda.is_available(), reason="no CUDA device on this machine")
@cases
def test_captured_rounds_are_the_rounds(graph: str, optimiser: Any, problem: Any) -> None:
    specs = runs(graph, optimiser, problem)
    plain, graphed = Fleet(specs, "cuda"), Fleet(specs, "cuda", compiled=True)
    assert graphed.engine == "graph"
    for captured, stepped in zip(graphed.advance(), plain.advance(), strict=True):
        for name, values in stepped.curves.items():
            assert captured.curves[name] == pytest.approx(values, rel=1e-3, abs=1e-6), name
