"""Equal bits in another process, with another number of threads, and in another engine."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from forked import call_in_a_process

from teleport_bench import RunSpec, native, run_fleet
from teleport_bench.execution.device import repeatable

MODELS: dict[str, dict[str, Any]] = {
    "quadratic": {"name": "quadratic", "dim": 50},
    "logistic": {"model": "logistic"},
    "mlp": {"model": {"name": "mlp", "hidden": [32]}},
    "lenet": {"model": "lenet", "data": "mnist5k"},
}
MODES = ["off", "on"] if native.available() else ["off"]


def measured(models: list[str]) -> dict[str, list[dict[str, list[float]]]]:
    """Return the curves of small fleets, by engine and model."""
    found = {}
    for mode in MODES:
        for name in models:
            problem = MODELS[name]
            digits = {"name": "classification", "data": "digits", "partition": "iid"}
            rounds = {"lenet": 4, "mlp": 10}.get(name, 70)
            shared = {"nodes": 6, "topology": "ring", "lr": 0.05, "momentum": 0.9, "rounds": rounds}
            shared |= {"eval_every": rounds if name == "lenet" else rounds // 2, "seed": 3}
            shared["problem"] = problem if "name" in problem else digits | problem
            specs = [
                RunSpec.model_validate(shared | {"algorithm": "dsgd"}),
                RunSpec.model_validate(shared | {"algorithm": "teleportation", "active": 4}),
            ]
            records = run_fleet(specs, "cpu", compile=mode)
            found[f"{mode} {name}"] = [record.curves for record in records]
    return found


def measure_on_two_threads(models: list[str], path: Path) -> None:
    torch.set_num_threads(2)
    path.write_text(json.dumps(measured(models)))


def apart(ones: list[dict[str, list[float]]], others: list[dict[str, list[float]]]) -> float:
    """Return the largest relative difference of two measurements, over all metrics and
    evaluations."""
    pairs = [
        pair
        for one, other in zip(ones, others, strict=True)
        for name in one
        for pair in zip(one[name], other[name], strict=True)
    ]
    return max((abs(a - b) / max(abs(a), abs(b)) for a, b in pairs if a != b), default=0.0)


@pytest.mark.parametrize(
    "models",
    [["quadratic", "mlp"], pytest.param(["logistic", "lenet"], marks=pytest.mark.slow)],
    ids=lambda models: models[0],
)
def test_results_depend_little_or_not_on_processes_threads_and_engines(
    tmp_path: Path, models: list[str]
) -> None:
    call_in_a_process(measure_on_two_threads, models, tmp_path / "curves")
    one = measured(models)  # on one thread
    two = json.loads((tmp_path / "curves").read_text())
    # torch's convolutions depend on the threads, and so do MKL's matrix products on AMD processors
    differing = {key for key in one if one[key] != two[key]}
    assert differing <= {"off logistic", "off mlp", "off lenet", "off quadratic", "on quadratic"}
    # these products only evaluate a quadratic, in float64; its models are float32
    assert all(apart(one[key], two[key]) < 1e-14 for key in one if "quadratic" in key)
    assert all(apart(one[key], two[key]) < 1e-5 for key in one)
    if len(MODES) == 2:
        for name in models:
            runs = zip(one[f"off {name}"], one[f"on {name}"], strict=True)
            closer, further = sorted(apart([off], [on]) for off, on in runs)
            assert closer < 1e-5, name
            # among LeNet's millions of activations, rounding may switch a ReLU or a maximum
            assert further < (2e-3 if name == "lenet" else 1e-5), name


@pytest.mark.parametrize(
    ("device", "deterministic"), [("cuda", True), ("cuda", False), ("cpu", True)]
)
def test_only_runs_on_cuda_are_restricted_and_only_while_they_run(
    device: str, deterministic: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(torch.backends.cudnn, "benchmark", True)
    with repeatable(torch.device(device), deterministic=deterministic):
        is_restricted = device == "cuda" and deterministic
        assert torch.are_deterministic_algorithms_enabled() == is_restricted
        assert torch.backends.cudnn.benchmark != is_restricted
    assert not torch.are_deterministic_algorithms_enabled()
    assert torch.backends.cudnn.benchmark
