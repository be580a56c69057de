"""The estimates for the events of asynchronous runs, against what they allocate."""

import tracemalloc

import pytest

import teleport_bench as tb
from teleport_bench.execution.duration import core_seconds
from teleport_bench.execution.event_load import event_load
from teleport_bench.execution.memory import needed_bytes


def a_run(algorithm="swift", **settings):
    shared = {"problem": {"name": "consensus", "dim": 2}, "lr": 0.1, "rounds": 64}
    return tb.RunSpec(algorithm=algorithm, **(shared | settings))


@pytest.mark.parametrize("algorithm", ["swift", "ad_psgd_async"])
@pytest.mark.parametrize(
    ("topology", "nodes", "latency"), [("complete", 32, 0.1), ("complete", 32, 20), ("ring", 99, 1)]
)
def test_the_estimate_is_near_the_allocated_memory(algorithm, topology, nodes, latency):
    network = {"compute": 1, "latency": latency}
    run = a_run(algorithm, topology=topology, nodes=nodes, network=network).resolve()
    load, account = event_load(run), run.account()
    account.calls.of(0)
    tracemalloc.start()
    try:
        messages = account.timetable.round(63).messages
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert load.n_bytes == pytest.approx(peak, rel=0.4)
    assert load.kept_vectors == pytest.approx(messages.n_slots / nodes if messages else 0, abs=1)


def test_a_fleet_needs_events_for_each_seed_and_not_for_each_step_size():
    one = a_run(nodes=100, topology="complete")
    load = event_load(one.resolve())
    seeds = [one, a_run(nodes=100, topology="complete", seed=1)]
    steps = [one, a_run(nodes=100, topology="complete", lr=0.2)]
    assert needed_bytes(seeds) - needed_bytes(steps) == pytest.approx(load.n_bytes, rel=0.05)
    assert core_seconds(seeds) - core_seconds(steps) == pytest.approx(load.seconds)
    assert load.seconds > 5 * event_load(a_run(nodes=100, topology="ring").resolve()).seconds
