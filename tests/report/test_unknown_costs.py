"""A step that communicates outside of `r` has unknown bytes and time, which decide nothing."""

import math
import re

import pytest
from pages import page_data

import teleport_bench as tb

HIDDEN = {
    "mean": lambda y, _: y.mean(0, keepdim=True).expand_as(y).clone(),
    "roll": lambda y, _: (y + y.roll(1, 0)) / 2,
    "besides a gossip": lambda y, r: r.mix((y + y.roll(1, 0)) / 2),
    "in a late round": lambda y, r: r.mix(y.roll(1, 0) if r.t == 12 else y),
}
RUN = {"nodes": 4, "rounds": 20, "lr": 0.05, "problem": "quadratic"}
SUITE = {
    "title": "Hidden messages",
    "run": RUN,
    "network": {"name": "home", "compute": "10 ms"},
    "grid": {"seed": [0, 1]},
    "method": [{"algorithm": "mine"}, {"algorithm": "dsgd"}, {"algorithm": "allreduce"}],
    "table": [{"name": "costs", "values": ["distance_rows", "time", "bytes_total"]}],
    "style": {"formats": []},
}
CLAIM = {"text": "It is faster.", "source": "assumed"}

pytestmark = pytest.mark.filterwarnings("ignore:.*one by one")


def register(communicate=HIDDEN["mean"]):
    @tb.ALGORITHMS.register("mine")
    class Mine(tb.Algorithm):
        needs_static_graph = needs_doubly_stochastic = False

        def step(self, state, r):
            x = state["x"]
            return state | {"x": communicate(r.sgd_step(x, r.gradient(x), None), r)}


@pytest.mark.parametrize("name", HIDDEN)
@pytest.mark.parametrize(
    "length",
    [{"run": RUN | {"rounds": "2 s"}}, {"run": RUN | {"rounds": "1 MB"}}, {"equal": "time"}],
    ids=["seconds", "bytes", "equal time"],
)
def test_a_budget_of_time_or_bytes_is_refused(name, length, tmp_path):
    register(HIDDEN[name])
    with pytest.raises(tb.UserError, match=r"unknown.*outside of r"):
        tb.run_suite(SUITE | length, tmp_path, progress=False)


@pytest.mark.parametrize(
    "item",
    [
        {"claim": [CLAIM | {"better": "mine", "than": "D-SGD", "metric": "time"}]},
        {"profile": [{"metric": "bytes_total"}]},
        {"map": [{"metric": "time", "columns": ["nodes"]}]},
        {"timeline": [{"nodes": 2}]},
    ],
    ids=lambda item: next(iter(item)),
)
def test_a_ranking_by_time_or_bytes_is_refused_before_training(item, tmp_path):
    register()
    named = {kind: [entry | {"name": "costs2"}] for kind, (entry,) in item.items()}
    with pytest.raises(tb.UserError, match="compares bytes or time, but algorithm 'mine'"):
        tb.run_suite(SUITE | named | {"grid": {"seed": [*range(5)]}}, tmp_path, progress=False)
    assert not list(tmp_path.rglob("*.jsonl*"))


@pytest.mark.parametrize("name", HIDDEN)
def test_a_record_has_no_bytes_and_no_simulation(name):
    register(HIDDEN[name])
    spec = tb.RunSpec(algorithm="mine", **RUN)
    record = tb.run(spec)
    assert record.status == "finished"
    assert all(map(math.isnan, record.curves["bytes_total"] + record.curves["bytes_per_node"]))
    for run in (spec, record):
        with pytest.raises(tb.UserError, match="unknown"):
            tb.simulate(run, tb.Network())


def test_a_report_calls_the_costs_unknown_and_draws_no_line_for_them(tmp_path):
    register()
    figures = [{"name": x, "y": "distance_rows", "x": x} for x in ("time", "bytes_total", "rounds")]
    suite = SUITE | {"name": "hidden", "figure": figures, "run": RUN | {"eval_every": 2}}
    tb.run_suite(suite, tmp_path, progress=False)
    (page,) = tmp_path.rglob("hidden/index.html")
    table = tb.load_results(page.parent).table("costs")
    cells = dict(zip(table.keys, map(str, table.rows[0]), strict=True))
    assert (cells["time"], cells["bytes_total"]) == ("unknown", "unknown")
    assert not {table.keys[column] for _, column in table.bold} & {"time", "bytes_total"}
    assert not re.search(r"\bnan\b", str(table))

    text = page.read_text("utf-8")
    assert "mine, n = 4: 2 of 2 unknown on this axis" in text
    lines = page_data(text)["charts"]["rounds"]["panels"][0]["lines"]
    assert ["bytes_total" in line["other_x"] for line in lines] == [False, True, True]


def test_counted_messages_of_the_same_iterates_are_accepted(tmp_path):
    register(lambda y, r: r.mean(y))
    runs = tb.run_suite(SUITE | {"run": RUN | {"rounds": "1 s"}}, tmp_path, progress=False).runs
    sent = runs.groupby("method")["bytes_total"].mean()
    assert sent["mine"] == sent["All-reduce SGD"] > 0


def test_a_decision_by_a_counted_mean_and_a_log_of_all_rows_hide_nothing():
    def adaptive(y, r):
        r.log("gap", (y - y.mean(0)).norm(dim=1))
        return r.mix(y) if r.mean(y.square().sum(1, keepdim=True)).max() > 1 else y

    register(adaptive)
    record = tb.run(tb.RunSpec(algorithm="mine", **RUN | {"rounds": "10 kB"}))
    assert 9000 < record.final("bytes_per_node") <= 10_000
