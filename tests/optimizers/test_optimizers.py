"""Optimisers other than SGD: their equations, and that their state moves with the tokens."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor
from watched import Gradient, WatchedFleet

from teleport_bench import OPTIMIZERS, Optimizer, RunSpec, topology
from teleport_bench.algorithms import State
from teleport_bench.analysis.simulate import simulate
from teleport_bench.conditions.network import Network
from teleport_bench.core.registry import ALGORITHMS
from teleport_bench.engine.cuda_graphs import GraphEngine
from teleport_bench.engine.fleet import Fleet
from teleport_bench.execution import memory

NOISY = {"name": "quadratic", "dim": 6, "zeta2": 2.0, "sigma2": 0.5, "mu": 0.3}
ADAMW = {"name": "adamw", "beta1": 0.8, "beta2": 0.95, "eps": 1e-3}
SETTINGS = {"betas": (0.8, 0.95), "eps": 1e-3, "weight_decay": 0.1}
METHODS = [entry.name for entry in ALGORITHMS if entry.component.optimizers]


def spec(name: str = "dsgd", *, options: dict[str, Any] | None = None, **given: Any) -> RunSpec:
    """A run of 5 nodes on a ring; TELEPORTATION has 3 active."""
    defaults = {"nodes": 5, "problem": NOISY, "lr": 0.1, "rounds": 80, "eval_every": 20}
    defaults |= {"optimizer": ADAMW, "weight_decay": 0.1}
    active = {"active": 3} if ALGORITHMS[name].component.partial_participation else {}
    algorithm = {"name": name} | (options or {})
    return RunSpec.model_validate({"algorithm": algorithm} | active | defaults | given)


def advance(*runs: RunSpec, compiled: bool) -> list[dict[str, list[float]]]:
    return [outcome.curves for outcome in Fleet(runs, compiled=compiled).advance()]


def test_adamw_on_one_node_equals_torch_s(compiled: bool) -> None:
    """At the gradients of the run, in float64, with a falling step size."""
    run = spec(nodes=1, schedule="cosine", problem=NOISY | {"zeta2": 0.0})
    theirs, factor = torch.zeros(6, dtype=torch.float64, requires_grad=True), run.resolve().schedule
    optimizer = torch.optim.AdamW([theirs], lr=run.lr, **SETTINGS)
    compared = 0

    def on_round(t: int, state: State, gradients: list[Gradient]) -> None:
        nonlocal compared
        if not t:
            theirs.data.copy_(state["x"][0])
            return
        theirs.grad = gradients[0].value[0].double()
        optimizer.param_groups[0]["lr"] = run.lr * factor(t - 1)
        optimizer.step()
        torch.testing.assert_close(state["x"][0].double(), theirs.data, rtol=1e-4, atol=1e-5)
        compared += 1

    WatchedFleet([run], on_round, compiled=compiled).advance()
    assert compared == run.rounds


@pytest.mark.parametrize("buffer", ["travels", "stays"])
@pytest.mark.parametrize("steps", [1, 3])
def test_moments_move_like_a_momentum(buffer: str, steps: int, compiled: bool) -> None:
    """Each token, or each node, has a separate torch.optim.AdamW; only parameters are mixed."""
    run = spec(
        "teleportation", options={"momentum_buffer": buffer, "local_steps": steps}, rounds=20
    )
    W = topology("ring", 3).matrix(0)
    owners = [torch.zeros(6, dtype=torch.float64, requires_grad=True) for _ in range(run.nodes)]
    optimizers = [torch.optim.AdamW([owner], lr=run.lr, **SETTINGS) for owner in owners]
    x = torch.empty(0)

    def on_round(t: int, state: State, gradients: list[Gradient]) -> None:
        nonlocal x
        if t:
            for gradient in gradients:
                for a, node in enumerate(gradient.node.tolist()):
                    owner = node if buffer == "stays" else a
                    owners[owner].data.copy_(x[a])
                    owners[owner].grad = gradient.value[a].double()
                    optimizers[owner].step()
                    x[a] = owners[owner].data
            x = W @ x
            torch.testing.assert_close(state["x"].double(), x, rtol=1e-4, atol=1e-5)
        else:
            x = state["x"].double()

    WatchedFleet([run], on_round, compiled=compiled).advance()


def test_all_reduce_with_adamw_steps_along_the_mean_gradient(compiled: bool) -> None:
    run = spec("allreduce", rounds=20)
    theirs = torch.zeros(6, dtype=torch.float64, requires_grad=True)
    optimizer = torch.optim.AdamW([theirs], lr=run.lr, **SETTINGS)

    def on_round(t: int, state: State, gradients: list[Gradient]) -> None:
        if t:
            theirs.grad = gradients[0].value.double().mean(0)
            optimizer.step()
            expected = theirs.detach().expand(run.nodes, -1)
            torch.testing.assert_close(state["x"].double(), expected, rtol=1e-4, atol=1e-5)
        else:
            theirs.data.copy_(state["x"][0])

    WatchedFleet([run], on_round, compiled=compiled).advance()


@pytest.mark.parametrize("name", [n for n in METHODS if not ALGORITHMS[n].component.asynchronous])
def test_rounds_with_adamw_are_replayed_and_captured(name: str, compiled: bool) -> None:
    rounds = {"rounds": 80 if compiled else 20}  # a block of 64 is replayed
    runs = [spec(name, seed=seed, nodes=n, **rounds) for seed, n in ((0, 5), (1, 5), (0, 8))]
    if runs[0].resolve().step_facts.reads_size:  # such runs only share a fleet at one size
        runs.pop()
    if compiled:
        replayed, called = (Fleet(runs, compiled=True, replay=replay) for replay in (True, False))
        assert [o.curves for o in replayed.advance()] == [o.curves for o in called.advance()]
        assert replayed.round_engine.tapes or name == "streaming_diloco"  # which slices with torch
    else:
        graphed = Fleet(runs[:1])
        graphed.round_engine = GraphEngine(graphed.context)
        assert [o.curves for o in graphed.advance()] == advance(runs[0], compiled=False)


def test_two_moments_add_two_vectors_to_teleports_and_memory() -> None:
    def sent(**given: Any) -> tuple[int, int]:
        run = spec("teleportation", active=1, weight_decay=0.0, **given)
        (curve,) = advance(run, compiled=False)
        costs = simulate(run, Network())
        assert costs.total_bytes.tolist() == curve["bytes_total"]
        return round(curve["bytes_total"][-1]), round(costs.time[-1])

    plain, momentum = sent(optimizer="sgd"), sent(optimizer="sgd", momentum=0.9)
    adamw, stays = sent(), sent(options={"momentum_buffer": "stays"})
    assert (momentum[0], adamw[0], stays) == (2 * plain[0], 3 * plain[0], plain)
    assert adamw[1] > momentum[1] > plain[1]
    large = {"name": "quadratic", "family": "curvature", "dim": 10**6}
    need = [
        memory.needed_bytes([spec(problem=large, **given)]) / (4e6 * 5)
        for given in ({"optimizer": "sgd", "momentum": 0.9}, {})
    ]
    assert np.diff(need) == pytest.approx([3], abs=0.1)  # a moment, a direction, a temporary tensor


def test_settings_without_effect_on_an_optimiser_are_refused() -> None:
    plain = spec(optimizer="sgd")
    assert "optimizer" not in plain.model_dump()
    assert plain.id != spec().id != spec(optimizer="adamw").id
    assert spec().settings()["optimizer"] == ADAMW
    for given, words in [
        ({"momentum": 0.9}, "only has an effect with SGD, got optimizer = 'adamw'"),
        ({"optimizer": "adam"}, "unknown optimizer 'adam'; did you mean 'adamw'"),
        ({"away": {"share": 0.2, "spell": 5}}, "momentum of an absent node would change"),
    ]:
        with pytest.raises(ValueError, match=words):
            spec(**given)
    for name in set(ALGORITHMS.names()) - set(METHODS):
        with pytest.raises(ValueError, match=f"{name} only works with SGD, got 'adamw'"):
            spec(name, active=5)


def test_your_own_optimiser_is_registered_like_any_component(compiled: bool) -> None:
    @OPTIMIZERS.register("sign")
    class Sign(Optimizer):
        """d = sign(g)."""

        vectors = 0

        def direction(self, grad: Tensor, kept: Sequence[Tensor], step: Tensor) -> Tensor:
            assert not kept
            assert (step >= 1).all()
            return grad.sign()

    def on_round(t: int, state: State, gradients: list[Gradient]) -> None:
        if t:
            expected = x[-1] - run.lr * gradients[0].value[0].sign()
            torch.testing.assert_close(state["x"][0], expected)
        x.append(state["x"][0].clone())

    x: list[Tensor] = []
    run = spec(nodes=1, optimizer="sign", weight_decay=0.0, problem=NOISY | {"zeta2": 0.0})
    WatchedFleet([run], on_round, compiled=compiled).advance()
    assert len(x) == run.rounds + 1

    @OPTIMIZERS.register("wrong")
    class Wrong(Sign):
        """An optimiser that returns a single number."""

        def direction(self, grad: Tensor, kept: Sequence[Tensor], step: Tensor) -> Tensor:
            return grad.mean()

    with pytest.raises(ValueError, match="the direction of the optimizer 'wrong' must be"):
        Fleet([spec(optimizer="wrong")], compiled=compiled).advance()
