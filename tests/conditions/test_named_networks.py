"""The versions of the named networks, and nodes in regions."""

import itertools

import numpy as np
import pytest

import teleport_bench as tb
from teleport_bench.analysis.simulate import trace
from teleport_bench.conditions.named_networks import NAMED_NETWORKS, OVERHEAD, ROUND_TRIPS
from teleport_bench.conditions.network import LinkTimes

MATRIX = np.array([*ROUND_TRIPS.values()])


def a_run(algorithm, nodes=8):
    return tb.RunSpec(algorithm=algorithm, nodes=nodes, problem="quadratic", lr=0.1, rounds=3)


@pytest.mark.parametrize("name", NAMED_NETWORKS)
def test_a_name_means_the_second_version_which_only_changes_the_clock(name):
    first = tb.Network(
        name=f"{name}-v1", compute=1, overlap=True, all_reduce="fastest", overhead=OVERHEAD
    )
    second = tb.Network(name=name, compute=1)
    assert second == tb.Network(name=f"{name}-v2", compute=1)
    assert first.model_dump(exclude={"name"}) == second.model_dump(exclude={"name"})


def test_overrides_of_a_successor_are_stored():
    network = tb.Network(name="regions-v2", compute=2, overlap=False, all_reduce="ring")
    assert tb.Network(**network.model_dump(mode="json", exclude_defaults=True)) == network


def test_the_regions_have_the_median_of_wide_area_and_lie_along_the_shortest_tour():
    assert (MATRIX == MATRIX.T).all()
    median = np.median(MATRIX[np.triu_indices(10, 1)])
    assert median / 2000 == tb.Network(name="wide_area", compute=1).latency
    tours = np.pad([*itertools.permutations(range(1, 10))], [(0, 0), (1, 1)])
    assert MATRIX[tours[:, :-1], tours[:, 1:]].sum(1).argmin() == 0


@pytest.mark.parametrize("n", [3, 10, 37])
@pytest.mark.parametrize("method", ["dsgd", "allreduce", "scaffold"])
def test_regions_equal_a_table_of_all_nodes(method, n):
    region = [10 * i // n for i in range(n)]
    table = {"latencies": (MATRIX[region][:, region] / 2).tolist(), "latencies_unit": "ms"}
    listed = tb.simulate(a_run(method, n), tb.Network(name="wide_area-v2", compute=1, **table))
    named = tb.simulate(a_run(method, n), tb.Network(name="regions-v2", compute=1))
    assert named.time == pytest.approx(listed.time, rel=1e-12)


def test_regions_need_no_table_of_all_nodes():
    assert LinkTimes(tb.Network(name="regions-v2", compute=1), 200_000).slowest() == 0.1325


@pytest.mark.parametrize("name", ["wide_area-v1", "wide_area"])
def test_a_timeline_shows_the_overlap(name):
    spans, _ = trace(a_run("extra"), tb.Network(name=name, compute=0.05), 1, 3, nodes=[0])
    first = min(span.start for span in spans if span.activity == "sending")
    assert first == pytest.approx(0.05 if name == "wide_area-v1" else 0)
