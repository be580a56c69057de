"""Idle time, staleness and timelines, on machines whose times can be worked out by hand."""

from __future__ import annotations

import io
import math
from typing import Any

import numpy as np
import pandas as pd
import pytest

import teleport_bench as tb
from teleport_bench.analysis.simulate import trace
from teleport_bench.core.errors import UserError
from teleport_bench.core.metrics import METRICS, Metric, is_simulated
from teleport_bench.costs.spans import activities_of

NETWORK = {"latency": 0.5, "compute": [1, 1, 1, 3]}


def spec(algorithm: Any, **given: Any) -> tb.RunSpec:
    usual = {"nodes": 4, "problem": "quadratic", "lr": 0.1, "rounds": 1000}
    return tb.RunSpec(algorithm=algorithm, **usual | given)


@pytest.mark.parametrize(
    ("run", "idle_share", "staleness"),
    [
        (spec("dsgd"), 1 - 6 / (4 * 3.5), 0),
        (spec({"name": "local_sgd", "local_steps": 2}), 1 - 12 / (4 * 6.5), 0),
        (spec("allreduce"), 1 - 6 / (4 * (3 + 2 * 0.5)), 0),  # two steps of doubling
        (spec("swift", network=NETWORK), 0, 0),  # a message arrives before the next update
    ],
    ids=str,
)
def test_idle_time_and_staleness(run, idle_share, staleness):
    costs = tb.simulate(run, tb.Network(**NETWORK), at=[0, 1000])
    assert np.isnan([costs.idle_share[0], costs.staleness[0]]).all()
    assert costs.idle_share[1] == pytest.approx(idle_share)
    assert costs.staleness[1] == staleness


def test_nodes_without_a_model_are_idle_and_late_messages_are_stale():
    network = tb.Network(latency=0, compute=1)
    assert tb.simulate(spec("teleportation", active=1), network).idle_share[-1] == 0.75
    assert tb.simulate(spec("teleportation_ahead", active=1), network).staleness[-1] == 0.999
    assert math.isnan(tb.simulate(spec("ad_psgd"), network).staleness[-1])
    far = tb.Network(latency=2.5, compute=1)  # a neighbour makes two updates meanwhile
    costs = tb.simulate(spec("swift", network=far), far)
    assert costs.staleness[-1] == pytest.approx(2, rel=0.01)


def test_a_fast_node_waits_at_the_barrier():
    spans, end = trace(spec("dsgd"), tb.Network(**NETWORK), 5.0, 100)
    assert end == 5
    assert [span[1:] for span in activities_of(0, spans, end)] == [
        *(("computing", 0, 1), ("computing", 3.5, 4.5)),
        ("sending", 3, 3.5),
        *(("waiting", 1, 3), ("waiting", 4.5, 5)),
    ]


@pytest.mark.parametrize("mode", ["synchronous", "barrier_free"])
@pytest.mark.parametrize(
    "algorithm", ["dsgd", "allreduce", "fedavg", "teleportation", "ad_psgd_async", "swift"]
)
def test_a_timeline_has_the_computing_that_idle_time_counts(algorithm, mode):
    slow = {"share": 0.2, "factor": 4}
    network = tb.Network(**NETWORK, upload=500, download=800, stragglers=slow, mode=mode)
    method = tb.ALGORITHMS[algorithm].component
    settings = {"active": 2} if method.partial_participation else {}
    run = spec(algorithm, rounds=12, **settings, network=network if method.asynchronous else None)
    costs = tb.simulate(run, network, at=[12])
    spans, _ = trace(run, network, math.inf, 12)
    rows = [span for node in range(4) for span in activities_of(node, spans, costs.time[0])]
    computing = sum(span.end - span.start for span in rows if span.activity == "computing")
    assert computing == pytest.approx(4 * costs.time[0] * (1 - costs.idle_share[0]))
    assert {span.node for span in rows if span.activity == "sending"} == {0, 1, 2, 3}
    assert any(span.activity == "waiting" for span in rows) == (algorithm != "swift")


SUITE = {
    "title": "One slow node",
    "network": NETWORK,
    "run": {"nodes": 4, "rounds": 20, "lr": 0.1, "problem": "quadratic"},
    "grid": {"seed": [0, 1]},
    "method": [{"algorithm": "dsgd"}, {"algorithm": "swift"}],
    "table": [{"name": "end", "values": ["idle_share", "staleness"]}],
    "figure": [{"name": "idle", "x": "time", "y": "idle_share"}],
    "timeline": [{"name": "nodes", "nodes": 2}],
}


def test_a_report_has_them(tmp_path):
    results = tb.run_suite(tb.Suite.from_source("slow", SUITE), tmp_path, progress=False)
    table = pd.read_csv(tmp_path / "slow/tables/end.csv")
    assert table["idle_share_mean"].tolist() == pytest.approx([4 / 7, 0], abs=1e-3)
    assert results.figures == ["idle", "nodes"]
    written = (tmp_path / "slow/figures/nodes.csv").read_bytes()
    assert results.figure("nodes", column="single").forms["csv"] == written
    bars = pd.read_csv(io.BytesIO(written))
    assert set(bars["node"]) == {0, 3}  # the first, and the slowest
    assert bars["end"].max() == 5 * 3.5
    assert set(bars[bars["activity"] == "waiting"]["method"]) == {"D-SGD"}
    assert 'id="nodes"' in (tmp_path / "slow/index.html").read_text("utf-8")


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"nodes": [0, 4]}, "there is no node 4"),
        ({"nodes": 0}, "nodes"),
        ({"until": "soon"}, 'expected a time .* "20 ms"'),
        ({"until": "0 s"}, "above 0"),
        ({"network": {"compute": 2}}, "cannot be given another network"),
    ],
)
def test_mistakes_in_a_timeline(keys, message):
    with pytest.raises(UserError, match=message):
        tb.Suite.from_source("slow", SUITE | {"timeline": [{"name": "nodes"} | keys]})


def test_a_users_metric_keeps_the_name_staleness():
    assert is_simulated("staleness")
    with pytest.warns(RuntimeWarning, match="staleness"):
        METRICS["staleness"] = Metric("mine", "lower", "{:.1f}")
    assert not is_simulated("staleness")


@pytest.mark.parametrize("algorithm", ["dsgd", "swift"])
def test_a_trace_keeps_only_its_nodes_and_one_span_for_simultaneous_messages(algorithm):
    network = tb.Network(compute=1, latency=0.25)
    own = network if algorithm == "swift" else None
    run = spec(algorithm, nodes=24, topology="complete", network=own)
    spans, end = trace(run, network, math.inf, 5, nodes=[3, 7])
    of_all, _ = trace(run, network, math.inf, 5)
    assert sorted(span.node for span in spans if span.activity == "sending") == [3] * 5 + [7] * 5
    assert list(activities_of(7, spans, end)) == list(activities_of(7, of_all, end))
