"""Replayed rounds of large tensors reuse buffers and make calls together, with the same bits."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from sessions import threads

from teleport_bench import RunSpec, native
from teleport_bench.algorithms import State
from teleport_bench.core.registry import ALGORITHMS
from teleport_bench.core.seeds import BLOCK
from teleport_bench.engine.fleet import Fleet

pytestmark = pytest.mark.skipif(not native.available(), reason="no C++ compiler on this machine")

MLP = {
    "name": "classification",
    "model": {"name": "mlp", "hidden": [163]},  # 12,235 parameters
    "data": "digits",
    "batch_size": 3,
    "eval_samples": 8,
}
SHARED = {"nodes": 8, "problem": MLP, "lr": 0.02, "rounds": 22, "eval_every": 9}


def replayed_as_called(*settings: dict[str, Any], n_threads: int = 1) -> Fleet:
    """Check that the replay of a fleet has the bits of separate calls, and return that fleet."""
    specs = [RunSpec.model_validate(SHARED | each) for each in settings]
    with threads(n_threads):
        replayed = Fleet(specs, compiled=True)
        curves = [outcome.curves for outcome in replayed.advance()]
    called = Fleet(specs, compiled=True, replay=False)
    assert curves == [outcome.curves for outcome in called.advance()]
    assert replayed.final is not None
    assert called.final is not None
    assert torch.equal(replayed.final, called.final)
    return replayed


@pytest.mark.parametrize("name", ALGORITHMS.names())
def test_every_algorithm_keeps_its_bits(name: str) -> None:
    kind = ALGORITHMS[name].component
    active = 6 if kind.partial_participation else None
    replayed_as_called({"algorithm": name, "active": active, "momentum": 0.5 * kind.momentum})


TRACKING = {"algorithm": "gradient_tracking"}
CASES: dict[str, dict[str, Any]] = {
    "a matrix a round": TRACKING | {"topology": "one_peer_exponential"},
    "drawn matrices": TRACKING | {"topology": "equi_dyn", "rounds": 2 * BLOCK + 3},
    "equal rows": TRACKING | {"topology": "complete"},
    "single rounds": TRACKING | {"eval_every": 1, "weight_decay": 0.1},
    "losses": {"algorithm": "d2", "message_loss": 0.3},
    "buffers at nodes": {"algorithm": "fedavg", "active": 7, "momentum": 0.5, "accumulate": 2},
    "AdamW": {"algorithm": "choco_sgd", "optimizer": "adamw", "lr": 1e-3, "clip": 0.5},
    "Nesterov": {"algorithm": "deep_squeeze", "momentum": 0.5, "nesterov": True},
    "weights": {
        "algorithm": "local_sgd",
        "clip": 0.5,
        "problem": MLP | {"partition": {"name": "by_size", "alpha": 1}},
    },
    "float64": TRACKING
    | {
        "precision": "float64",
        "problem": {"name": "quadratic", "family": "curvature", "dim": 9001, "sigma2": 0},
    },
}


@pytest.mark.parametrize("name", CASES)
def test_graphs_and_settings_keep_their_bits(name: str) -> None:
    assert replayed_as_called(CASES[name]).round_engine.tapes


@pytest.mark.parametrize("algorithm", ["gradient_tracking", "choco_sgd"])
@pytest.mark.parametrize(("topology", "staged"), [("ring", True), ("exponential", False)])
def test_a_run_has_the_same_bits_in_a_fleet_on_threads(
    algorithm: str, topology: str, staged: bool
) -> None:
    run = {"algorithm": algorithm, "topology": topology, "nodes": 8 if staged else 17, "clip": 0.5}
    fleet = replayed_as_called(run, run | {"lr": 0.01}, run | {"seed": 1}, n_threads=2)
    assert all(tape.staged == staged for tape in fleet.round_engine.tapes.values())
    alone = replayed_as_called(run).final
    assert torch.equal(fleet.final[: len(alone)], alone)


def test_a_step_may_share_drop_and_repeat_its_tensors(monkeypatch: pytest.MonkeyPatch) -> None:
    def step(_: Any, state: State, r: Any) -> State:
        x, old = state["x"], state.get("old", state["x"])
        g = r.gradient(x)
        r.mix(g)  # never read
        y = r.mix(x, g)
        terms = (0.25, x), (0.25, old), (-r.lr, g), (0.25, x), (0.125, y), (0.125, y), (-r.lr, g)
        new = r.sgd_step(r.combine(*terms), r.differences(r.differences(old)), None)
        return {"x": new, "twin": new, "old": x, "first": state.get("first", g)}

    spec = RunSpec.model_validate(SHARED | {"algorithm": "dsgd"})
    monkeypatch.setattr(type(spec.resolve().algorithm), "step", step)
    assert replayed_as_called({"algorithm": "dsgd"}).round_engine.tapes


def test_gradient_tracking_stays_within_five_buffers() -> None:
    (tape,) = replayed_as_called(TRACKING).round_engine.tapes.values()
    assert len({address for state in tape._states[10:] for address in state.values()}) == 5
