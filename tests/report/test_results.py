"""The results of a suite: simulated costs as axes and values."""

import numpy as np
import pytest
from pages import ONE_FIGURE, assert_image, draw, of, rows_of

from teleport_bench.core.strict_model import StrictModel
from teleport_bench.report import results
from teleport_bench.report.build import build
from teleport_bench.report.folders import open_report
from teleport_bench.report.items import figures
from teleport_bench.report.results import Results
from teleport_bench.suite.items import TableSpec


@pytest.fixture
def network(monkeypatch):
    """Replace the time model by a simple one: a round takes tau, and a node sends k bytes."""
    calls = []

    class Network(StrictModel):
        preferred: dict = {"name": "ring"}
        tau: float = 1.0
        links: None = None
        form: str = "fused"

    class Costs:
        def __init__(self, time, busiest_bytes):
            self.time, self.busiest_bytes = np.array(time), np.array(busiest_bytes)
            self.idle_share = self.staleness = np.zeros(len(time))

    def simulate(spec, network, at, n_params=None):  # noqa: ARG001
        calls.append((spec.id, network.tau))
        return Costs([network.tau * t for t in at], [spec.n_active * t for t in at])

    monkeypatch.setattr(results, "Network", Network)
    monkeypatch.setattr(results, "simulate_planned", simulate)
    return calls


@pytest.mark.usefixtures("undrawn")
def test_the_network_of_a_figure_overrides_that_of_the_suite(hand, network, drawn):
    def edit(source):
        source["network"] = {"tau": 5.0}
        time = {"y": "objective_gap", "x": "time", "columns": "nodes"}
        source["figure"] = [
            {"name": "own", "network": {"tau": 2.0}, **time},
            {"name": "suite", **time},
            {"name": "bytes", **time, "x": "bytes_busiest"},
        ]

    suite, records = hand(edit=edit)
    data = Results.of(suite, records)
    assert network == []  # computed when something asks
    for figure, expected in zip(suite.spec.figure, (2.0, 5.0, None), strict=True):
        drawn.clear()
        figures.draw(data, figure)
        for (_, points), n in zip(drawn, (4, 6), strict=True):
            ends = {point["method"]: point[figure.x] for point in points}
            active = {"D-SGD": n, "TELEPORTATION, k=1": 1, "TELEPORTATION, k=2": 2}
            assert ends == {label: 8 * (expected or k) for label, k in active.items()}
    assert len(network) == 2 * len(records)  # the third is of the same network as the second


@pytest.mark.usefixtures("network")
def test_simulated_costs_are_table_values_for_finished_runs(hand):
    def edit(source):
        source["table"] = [{"name": "t", "values": ["time", "bytes_busiest"], "pivot": "nodes"}]
        source["network"] = {"tau": 5.0}

    suite, records = hand(of("D-SGD", 4, 1, "diverged"), edit=edit)
    _, files = build(suite, records)
    rows = rows_of(files["tables/t.md"].decode())
    assert rows[2] == ["D-SGD", "diverged (1 of 2)", "40"]
    assert rows[7] == ["D-SGD", "diverged (1 of 2)", "48"]
    assert rows[3] == ["TELEPORTATION, k=1", "40", "40"]
    assert rows[8] == ["TELEPORTATION, k=1", "8", "8"]


@pytest.mark.parametrize("status", ["failed", None])
def test_costs_can_be_requested_without_any_run(hand, network, status):
    figure = ONE_FIGURE | {"x": "time", "columns": "nodes"}
    suite = {"figure": [figure], "style": {}}
    assert_image(draw(*hand(lambda _: status, edit=lambda s: s.update(suite)))["png"])
    assert network == []


def test_simulated_costs_follow_the_time_model_at_the_recorded_rounds(finished):
    from teleport_bench.analysis.simulate import simulate
    from teleport_bench.conditions.network import Network

    suite, records = open_report(finished / "out" / "suite")
    network = {"tau": 5.0, "mode": "barrier_free"}
    item = TableSpec(name="t", values=["time"], network=network)
    view = Results.of(suite, records).view(item, names=["time", "bytes_busiest"])
    for run in suite.planned():
        costs = simulate(run.spec, Network(**network), [0, 4, 8])
        (mine,) = [shown for shown in view.runs if shown.spec == run.spec]
        assert mine.curves["rounds"] == [0, 4, 8]
        assert mine.curves["time"] == costs.time.tolist()
        assert mine.curves["bytes_busiest"] == costs.busiest_bytes.tolist()
        assert mine.final["time"] == costs.time[-1]
