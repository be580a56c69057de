"""Runs that differ in momentum or in a method's options share a fleet, and keep their bits."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest
import torch

import teleport_bench as tb
from teleport_bench.algorithms import Algorithm, Rate, Round, State
from teleport_bench.core.errors import TeleportWarning
from teleport_bench.core.registry import ALGORITHMS
from teleport_bench.engine.fleet import Fleet
from teleport_bench.engine.groups import group
from teleport_bench.spec.components import build_algorithm
from teleport_bench.steps.per_run import PerRun, SharedFleetError

QUADRATIC = {"name": "quadratic", "dim": 19}
FREE_OPTIONS = {
    *("consensus_lr", "gradient_weight", "outer_lr", "outer_momentum", "probability"),
    *("server_lr", "slow_lr", "slow_momentum"),
}
METHODS = [
    name
    for name in ALGORITHMS.names()
    if not getattr(build_algorithm(ALGORITHMS.resolve(name)), "asynchronous", None)
]


def trials(name: str, **settings: Any) -> list[tb.RunSpec]:
    """Return three runs that differ in all numbers in which they may."""
    choice = ALGORITHMS.resolve(name)
    method = build_algorithm(choice)
    shared = {"nodes": 4, "problem": QUADRATIC, "rounds": 9, "lr": 0.02, "weight_decay": 0.01}
    if method.partial_participation:
        shared["active"] = 3
    if name == "d_cliques":
        shared["problem"] = {"name": "logistic_regression", "data": "digits", "positive": [0]}
    specs = []
    for i, momentum in enumerate((0.3, 0.9, 0.55)):
        options = dict.fromkeys(FREE_OPTIONS & choice.keys(), 0.7 - i / 7)
        options |= dict.fromkeys({"outer_lr", "server_lr", "slow_lr"} & choice.keys(), 1 / (1 + i))
        own = {"algorithm": choice | options, "momentum": momentum if method.momentum else 0.0}
        specs.append(tb.RunSpec(**shared | settings | own, seed=i // 2))
    return specs


def final_models(specs: Sequence[tb.RunSpec], *, compiled: bool) -> tuple[bytes, list[Any]]:
    fleet = Fleet(specs, compiled=compiled)
    costs = [outcome.curves["bytes_total"] for outcome in fleet.advance()]
    assert fleet.final is not None
    assert fleet.final.isfinite().all()
    return fleet.final.numpy().tobytes(), costs


def check_bits(specs: list[tb.RunSpec], *, compiled: bool) -> None:
    assert group(specs) == [specs]
    models, costs = zip(*(final_models([spec], compiled=compiled) for spec in specs), strict=True)
    assert final_models(specs, compiled=compiled) == (b"".join(models), [c for (c,) in costs])


@pytest.mark.parametrize("compiled", [False, True])
@pytest.mark.parametrize("name", METHODS)
def test_runs_of_all_methods_have_the_bits_that_they_have_alone(name: str, compiled: bool) -> None:
    check_bits(trials(name), compiled=compiled)


@pytest.mark.parametrize("compiled", [False, True])
@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("dsgd", {"nesterov": True, "rounds": 70}),
        ("dsgd", {"noise": 0.01}),
        ("diloco", {"precision": "float64", "nesterov": True}),
        ("diloco", {"away": {"share": 0.3, "spell": 2}}),
        ("qg_dsgdm", {"nesterov": True}),
        ("slowmo", {"problem": {"name": "quadratic", "family": "paper", "dim": 20_000}}),
        ("dsgd", {"problem": {"name": "classification", "model": "mlp", "data": "digits"}}),
    ],
)
def test_other_settings_keep_the_bits(name: str, settings: dict[str, Any], compiled: bool) -> None:
    check_bits(trials(name, **settings), compiled=compiled)


def test_a_zero_gets_a_fleet_of_its_own() -> None:
    specs = trials("diloco")
    without_outer = specs[0].varied(algorithm=specs[0].algorithm | {"outer_momentum": 0.0})
    others = [specs[0].varied(momentum=0.0), without_outer]
    assert group([*specs, *others]) == [specs, others[:1], others[1:]]


def test_asynchronous_runs_only_share_a_fleet_at_one_momentum() -> None:
    assert len(group(trials("swift"))) == 3


def test_numbers_of_runs_only_do_arithmetic() -> None:
    beta: Any = PerRun((0.1, 0.7))
    assert (1 / (1 - beta) + -beta * beta).values == tuple(1 / (1 - b) + -b * b for b in (0.1, 0.7))
    assert ((beta - 1) / Rate()).factor.values == (0.1 - 1, 0.7 - 1)
    for use in (bool, float, hash, str, lambda number: number == 0, lambda number: number < 1):
        with pytest.raises(SharedFleetError):
            use(beta)


@pytest.mark.parametrize(("first_read", "n_fleets"), [(0, 3), (130, 1), (999, 1)])
def test_a_plugin_gets_its_own_momentum_as_a_float(first_read: int, n_fleets: int) -> None:
    @ALGORITHMS.register("reads_beta")
    class ReadsBeta(Algorithm):
        """D-SGD whose models shrink by the momentum from some round on."""

        def step(self, state: State, r: Round) -> State:
            x = r.sgd_mix(state["x"], r.gradient(state["x"]), state.get("momentum"))
            return state | {"x": torch.mul(x, r.beta) if r.t >= first_read else x}

    specs = trials("reads_beta", rounds=132)
    assert len(group(specs)) == n_fleets
    if first_read == 130:
        with pytest.warns(TeleportWarning, match="only reads r.beta in a late round"):
            together = tb.run_fleet(specs, "cpu")
    else:
        together = tb.run_fleet(specs, "cpu")
    for spec, record in zip(specs, together, strict=True):
        assert record.status == "finished"
        assert record.curves == tb.run(spec, "cpu").curves
