"""The clock against an event simulation, on random networks of unequal machines."""

from __future__ import annotations

from typing import Any

import events
import pytest
from event_methods import CASES, SETTINGS, SparseMean, clock_over_events, draw_machines

import teleport_bench as tb

N, ROUNDS, PARAMETERS = 12, 8, 250
VECTOR = 4 * PARAMETERS
SEEDS = range(5)


def a_run(algorithm: Any, seed: int, **given: Any) -> tb.RunSpec:
    shared = {"nodes": N, "rounds": ROUNDS, "problem": "quadratic", "lr": 0.1}
    return tb.RunSpec(algorithm=algorithm, seed=seed, **shared | given)


def on_the_clock(spec: tb.RunSpec, **network: Any) -> float:
    network = {"form": "simple"} | ({} if "links" in network else {"all_reduce": "ring"}) | network
    return float(tb.simulate(spec, tb.Network(**network), [spec.rounds], PARAMETERS).time[0])


def ratios(
    algorithm: Any, run: dict[str, Any], protocol: dict[str, Any], *, barriers: bool
) -> list[float]:
    """Return the clock's time over that of the event simulation, on the network of each seed."""
    mode = "synchronous" if barriers else "barrier_free"
    form = "fused" if protocol.get("fused") else "simple"
    quotients = []
    for seed in SEEDS:
        spec = a_run(algorithm, seed, **run)
        machines = draw_machines(seed, N, VECTOR)
        steps = events.steps_of(spec, VECTOR, **protocol)
        reference = events.duration(events.World(N, **machines), steps, barriers=barriers)
        quotients.append(on_the_clock(spec, mode=mode, form=form, **machines) / reference)
    return quotients


EXACT = pytest.approx([1] * len(SEEDS), rel=1e-9)


@pytest.mark.parametrize(
    "topology", ["ring", "star", "torus", "complete", "one_peer_exponential", "dynamic_regular"]
)
def test_with_barriers_dsgd_takes_the_same_time(topology: str) -> None:
    assert ratios("dsgd", {"topology": topology}, {}, barriers=True) == EXACT


@pytest.mark.parametrize("fused", [False, True], ids=["simple", "fused"])
@pytest.mark.parametrize("active", [1, 4, N])
def test_with_barriers_teleportation_takes_the_same_time(active: int, fused: bool) -> None:
    algorithm = {"name": "teleportation", "local_steps": 2}
    protocol = {"gradients": 2, "fused": fused}
    assert ratios(algorithm, {"active": active}, protocol, barriers=True) == EXACT


def test_with_barriers_a_momentum_that_travels_takes_the_same_time() -> None:
    run = {"active": 4, "momentum": 0.9}
    assert ratios("teleportation", run, {"state": VECTOR}, barriers=True) == EXACT


def test_with_barriers_messages_of_unequal_size_take_at_least_the_clock_s_time() -> None:
    """The fullest port is a lower bound, which fair sharing can miss if sizes differ."""
    run = {"active": N, "momentum": 0.9}
    quotients = ratios("teleportation", run, {"state": VECTOR, "fused": True}, barriers=True)
    assert min(quotients) >= 0.9
    assert max(quotients) <= 1 + 1e-9


@pytest.mark.parametrize("depend", [True, False])
def test_with_barriers_several_gossips_take_the_same_time(depend: bool) -> None:
    @tb.ALGORITHMS.register("own")
    class ThreeGossips(tb.Algorithm):
        """Three gossips in a row, or side by side."""

        label = "Three gossips"

        def step(self, state: Any, r: Any) -> Any:
            x = r.sgd_step(state["x"], r.gradient(state["x"]), None)
            return {"x": r.mix(r.mix(r.mix(x))) if depend else r.mix(x) + r.mix(x) - r.mix(x)}

    for seed in SEEDS:
        spec, machines = a_run("own", seed), draw_machines(seed, N, VECTOR)
        size, gossips = (VECTOR, 3) if depend else (3 * VECTOR, 1)
        steps = events.steps_of(spec, size, gossips=gossips)
        reference = events.duration(events.World(N, **machines), steps, barriers=True)
        assert on_the_clock(spec, **machines) == pytest.approx(reference, rel=1e-9)


@pytest.mark.parametrize("mode", ["synchronous", "barrier_free"])
@pytest.mark.parametrize("bandwidth", [VECTOR / 2, 4 * VECTOR, 100 * VECTOR])
def test_a_server_takes_the_same_time(bandwidth: float, mode: str) -> None:
    for seed in SEEDS:
        spec = a_run({"name": "fedavg", "local_steps": 3}, seed, active=5)
        machines = draw_machines(seed, N, VECTOR)
        server = {"compute": 0.0, "upload": bandwidth, "download": bandwidth}
        with_server = machines | {key: [*machines[key], value] for key, value in server.items()}
        steps = events.server_steps(events.holders_of(spec), N, VECTOR, gradients=3)
        reference = events.duration(events.World(N + 1, **with_server), steps, barriers=True)
        time = on_the_clock(spec, mode=mode, server_bandwidth=bandwidth, **machines)
        assert time == pytest.approx(reference, rel=1e-9)


@pytest.mark.parametrize("n", [8, N])
def test_all_reduces_take_the_same_time(n: int) -> None:
    for seed in SEEDS:
        spec, machines = a_run("allreduce", seed, nodes=n, rounds=2), draw_machines(seed, N, VECTOR)
        reference = {}
        for name, steps in (
            ("ring", events.ring_all_reduce),
            ("halving", events.halving_all_reduce),
        ):
            rounds = [events.Work(range(n)), *steps(n, VECTOR)] * spec.rounds
            reference[name] = events.duration(events.World(N, **machines), rounds, barriers=True)
        reference["faster"] = min(reference.values())
        times = {name: on_the_clock(spec, all_reduce=name, **machines) for name in reference}
        assert times == pytest.approx(reference, rel=1e-9)


@pytest.mark.parametrize(
    ("algorithm", "run", "fused", "lowest"),
    [
        ("dsgd", {"topology": "ring"}, False, 0.85),
        ("dsgd", {"topology": "star"}, False, 0.65),
        ("teleportation", {"active": N // 4}, False, 0.75),
        ("teleportation", {"active": N // 4}, True, 0.75),
        ("teleportation", {"active": N}, False, 0.6),
        ("teleportation", {"active": N}, True, 0.6),
    ],
    ids=str,
)
def test_without_barriers_the_clock_stays_within_bounds(
    algorithm: str, run: dict[str, Any], fused: bool, lowest: float
) -> None:
    """docs/results/simulated-time.md has the ratios of larger networks."""
    quotients = ratios(algorithm, run | {"rounds": 20}, {"fused": fused}, barriers=False)
    assert min(quotients) >= lowest
    assert max(quotients) <= 1.05


@pytest.mark.parametrize(
    ("method", "settings"),
    CASES,
)
def test_with_barriers_each_setting_follows_the_manual(method: str, settings: str) -> None:
    tb.ALGORITHMS.register("sparse_mean")(SparseMean)
    network = SETTINGS[settings]
    # The clock books all steps of an all-reduce at once, whereas those of several can alternate.
    alternate = method == "several fragments under way" and "overlap" in network
    for seed in range(2):
        ratio = clock_over_events(method, seed, rounds=3, **network)
        assert ratio == pytest.approx(1, rel=0.02 if alternate else 1e-9)
