"""The round loop: TELEPORTATION and D-SGD, in single runs and in fleets."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest
import torch
from watched import Gradient, WatchedFleet

from teleport_bench import RunSpec, native
from teleport_bench.algorithms import Round, State
from teleport_bench.algorithms.teleportation import Teleportation
from teleport_bench.conditions.active_nodes import draw_holders
from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import ALGORITHMS
from teleport_bench.core.seeds import BLOCK
from teleport_bench.engine import groups
from teleport_bench.engine.fleet import Fleet
from teleport_bench.engine.groups import group
from teleport_bench.engine.recorder import RunOutcome
from teleport_bench.problems.base import Member
from teleport_bench.topologies import AnyTopology
from teleport_kernels import Mixing

QUADRATIC = {"name": "quadratic", "dim": 7, "zeta2": 2.0, "sigma2": 0.5}
DIGITS = {
    "name": "classification",
    "model": {"name": "mlp", "hidden": [8]},
    "data": "digits",
    "partition": {"name": "dirichlet", "alpha": 0.3},
    "batch_size": 4,
}
ROUNDS = BLOCK + 9  # more than one block of random choices


def spec(**settings: Any) -> RunSpec:
    defaults = {"algorithm": "dsgd", "nodes": 6, "problem": QUADRATIC, "lr": 0.1, "rounds": ROUNDS}
    return RunSpec.model_validate(defaults | {"eval_every": 10} | settings)


@pytest.fixture(params=["torch", "compiled"], autouse=True)
def engine(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Run every test in this file in torch, and in C++ with rounds replayed from a tape."""
    name: str = request.param
    if name == "compiled":
        if not native.available():
            pytest.skip("no C++ compiler on this machine")
        monkeypatch.setitem(MODE, "compiled", True)
    return name


MODE: dict[str, Any] = {"compiled": False}


def fleet_of(specs: Sequence[RunSpec]) -> Fleet:
    return (WatchedFleet if "on_round" in MODE else Fleet)(specs, **MODE)


def advance(*specs: RunSpec) -> list[RunOutcome]:
    return fleet_of(specs).advance()


def curves(one: RunSpec) -> dict[str, list[float]]:
    return advance(one)[0].curves


@pytest.fixture
def gradients(monkeypatch: pytest.MonkeyPatch) -> list[tuple[Any, ...]]:
    """Return (x, node, data, gradient) of every gradient that a fleet computes, in order."""
    seen: list[tuple[Any, ...]] = []

    def on_round(_: int, __: State, made: list[Gradient]) -> None:
        seen.extend(tuple(tensor.clone() for tensor in gradient) for gradient in made)

    monkeypatch.setitem(MODE, "on_round", on_round)
    return seen


NESTEROV = {"momentum": 0.9, "nesterov": True, "weight_decay": 0.01}


@pytest.mark.parametrize(
    ("problem", "graph", "optimiser"),
    [(QUADRATIC, "ring", {}), (DIGITS, "one_peer_exponential", NESTEROV)],
    ids=["quadratic", "digits"],
)
def test_teleportation_with_all_nodes_at_home_is_dsgd_bit_for_bit(
    problem: Any, graph: str, optimiser: Any
) -> None:
    shared = {"problem": problem, "topology": graph, "lr": 0.03, **optimiser}
    home = {"name": "teleportation", "holders": "fixed"}
    assert curves(spec(algorithm=home, active=6, **shared)) == curves(spec(**shared))


@pytest.mark.parametrize("problem", [QUADRATIC, DIGITS], ids=["quadratic", "digits"])
def test_a_single_token_is_sgd_on_the_data_of_its_holders(
    problem: Any, gradients: list[Any]
) -> None:
    one = spec(algorithm="teleportation", active=1, problem=problem, lr=0.05)
    curves(one)
    x = gradients[0][0]
    holders = np.concatenate([draw_holders("uniform", 0, 6, 1, b) for b in range(2)])[:ROUNDS, 0]
    for t, (at, node, data, g) in enumerate(gradients):
        assert node.tolist() == [holders[t]]
        torch.testing.assert_close(at, x, rtol=0, atol=0)
        if problem is DIGITS:
            shard = one.resolve().problem.shards(0, 6)[holders[t]]
            assert set(data.flatten().tolist()) <= set(shard.tolist())
        x = x - 0.05 * g


def test_each_local_step_gets_a_new_batch(gradients: list[Any]) -> None:
    method = {"name": "teleportation", "local_steps": 3}
    curves(spec(algorithm=method, active=2, problem=DIGITS, lr=0.05))
    assert len({data.numpy().tobytes() for _, _, data, _ in gradients}) == 3 * ROUNDS


def test_a_step_fetches_the_whole_state_or_only_its_parameters() -> None:
    class Parameters(Teleportation):
        def step(self, state: State, r: Round) -> State:
            x = r.fetch(state["x"])
            return state | {"x": r.sgd_mix(x, r.gradient(x), state.get("momentum"))}

    class Whole(Teleportation):
        def step(self, state: State, r: Round) -> State:
            state = r.fetch(state)
            x = state["x"]
            return state | {"x": r.sgd_mix(x, r.gradient(x), state.get("momentum"))}

    found = []
    for method in (Parameters, Whole):
        name = method.__name__.lower()
        ALGORITHMS.register(name)(method)
        found.append(curves(spec(algorithm=name, active=3, momentum=0.9)))
    assert found[0] == found[1]
    assert Whole().tensors(momentum=True) == ("x", "momentum")


def test_a_relay_without_all_rows_is_refused() -> None:
    class Short(Teleportation):
        def relays(self, graphs: AnyTopology) -> dict[str, Mixing]:
            return {"short": Mixing.identity(graphs.size - 1)}

        def step(self, state: State, r: Round) -> State:
            return {"x": r.mix(state["x"], along="short")}

    ALGORITHMS.register("short")(Short)
    with pytest.raises(UserError, match="relay 'short' must have 3 rows, got 2"):
        advance(spec(algorithm="short", active=3))


def test_methods_with_one_seed_share_initial_parameters_and_shards() -> None:
    runs = [
        spec(problem=DIGITS, seed=3),
        spec(problem=DIGITS, seed=3, algorithm="teleportation", active=2),
        spec(problem=DIGITS, seed=4),
    ]
    starts = [Fleet([run]).problem.initial(run.seed) for run in runs]
    assert torch.equal(starts[0], starts[1])
    assert not torch.equal(starts[0], starts[2])
    shards = [run.resolve().problem.shards(run.seed, run.nodes) for run in runs]
    np.testing.assert_array_equal(shards[0], shards[1])
    assert not np.array_equal(shards[0], shards[2])


def test_runs_with_one_seed_have_the_same_noise_at_every_step_size(gradients: list[Any]) -> None:
    small, large = spec(lr=0.01), spec(lr=0.1)
    both = fleet_of([small, large])
    both.advance()
    assert both.stack.members == [Member(0, 6, 6)]
    for _, node, data, _ in gradients:
        assert torch.equal(data[:6], data[6:])
        assert torch.equal(node[:6], node[6:])


@pytest.mark.parametrize("model", ["logistic", {"name": "mlp", "hidden": [8]}])
def test_a_huge_step_size_is_recorded_as_diverged_on_images_too(model: Any) -> None:
    (outcome,) = advance(spec(problem=DIGITS | {"model": model}, lr=1e6))
    assert outcome.diverged_at is not None


def test_fleets_have_equal_settings_and_a_limited_size(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    runs = [spec(lr=lr, seed=s) for lr in (0.1, 0.2) for s in range(3)]
    assert group([*runs, spec(momentum=0.5)]) == [runs, [spec(momentum=0.5)]]
    assert groups.fleet_bytes(torch.device("cuda", 0)) == groups.CUDA_FLEET_BYTES
    monkeypatch.setattr(groups, "FLEET_BYTES", 2 * 6 * 7 * 4)
    assert [len(part) for part in group(runs)] == [2, 2, 2]
    monkeypatch.setattr(groups, "FLEET_BYTES", 1)
    assert [len(part) for part in group(runs)] == [1] * 6


def test_the_graphs_of_a_fleet_repeat_after_few_rounds() -> None:
    base = {"name": "base", "degree": 1}
    sizes = [5, 8, 16, 20, 24, 32, 64, 128]  # periods 4, 3, 4, 7, 6, 5, 6, 7
    runs = [
        spec(nodes=n, topology=g, seed=s) for s in (0, 1) for n in sizes for g in (base, "ring")
    ]
    parts = group(runs)
    assert sorted(r.id for part in parts for r in part) == sorted(r.id for r in runs)
    for part in parts:
        draws = Fleet(part).context.draws
        assert draws.period == math.lcm(*(r.resolve().graphs_after_faults.period for r in part))
        assert draws.period <= groups.MAX_PERIOD
        matrices = [draws.mixing(t) for t in range(2 * draws.period)]
        assert len(set(map(id, matrices))) <= draws.period
    assert len(parts) < 4
    long = {"name": "equi_dyn", "period": 100}
    assert len(group([spec(topology=long), spec(topology=long, seed=1)])) == 1


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"share": {"first": 5, "among": 7}, "active": 3}, "first .* active <= among"),
        ({"share": {"first": 0, "among": 13}, "active": 3}, "among <= nodes"),
        ({"share": {"first": 0, "among": 3}, "algorithm": "dsgd"}, "does not draw active nodes"),
    ],
)
def test_an_impossible_share_of_a_draw_is_refused(settings, message):
    with pytest.raises(ValueError, match=message):
        spec(**{"algorithm": "teleportation", "nodes": 12} | settings)
