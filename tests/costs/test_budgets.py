"""Budgets of seconds, bytes, gradients and epochs, in Python and in suites."""

import json

import pytest
from earlier_rules import with_rules

import teleport_bench as tb
from teleport_bench.cli import main
from teleport_bench.suite.stored import from_json, to_json

SLOW = [{"share": 0.75, "value": 0.1}, {"share": 0.25, "value": 1.0}]
NETWORK = {"compute": SLOW, "upload": "2 kB/s", "latency": 0.01}
PROBLEM = {"name": "quadratic", "dim": 25}
METHODS = {
    "dsgd": {"algorithm": "dsgd", "topology": "one_peer_exponential"},
    "teleportation": {"algorithm": "teleportation", "active": 3},
    "scaffold": {"algorithm": {"name": "scaffold", "sampled": 2}},
    "gossip_pga": {"algorithm": "gossip_pga"},
    "proxskip": {"algorithm": "proxskip"},
    "outages": {"algorithm": "dsgd", "away": {"share": 0.3, "spell": 2}},
}


def a_run(**settings):
    return tb.RunSpec(**({"nodes": 8, "problem": PROBLEM, "lr": 0.05, "rounds": 1} | settings))


def source(rounds, **keys):
    return {
        "title": "Budgets",
        "run": {"nodes": 8, "problem": PROBLEM, "lr": 0.05, "rounds": rounds},
        "grid": {"seed": [0, 1, 2]},
        "network": NETWORK,
        "method": [METHODS["dsgd"], METHODS["teleportation"]],
    } | keys


def spent(spec, axis, rounds, network=None):
    if axis == "time":
        return tb.simulate(spec, network or tb.Network(**NETWORK), [rounds]).time[0]
    return tb.run(spec.varied(rounds=rounds, eval_every=rounds)).final(axis)


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize(
    ("budget", "amount", "axis"),
    [
        ("1.5 min", 90, "time"),
        ("9 kB", 9000, "bytes_per_node"),
        ("500 gradients", 500, "gradients"),
    ],
)
def test_a_run_gets_the_most_rounds_that_its_budget_pays_for(method, budget, amount, axis):
    spec = tb.with_budget(a_run(**METHODS[method], seed=3), tb.Network(**NETWORK), budget)
    assert spent(spec, axis, spec.rounds) <= amount < spent(spec, axis, spec.rounds + 1)
    assert spec.id == a_run(**METHODS[method], seed=3, rounds=spec.rounds).id


@pytest.mark.parametrize("form", ["simple", "fused"])
@pytest.mark.parametrize("method", ["dsgd", "teleportation"])
def test_that_holds_without_barriers(method, form):
    network = tb.Network(**NETWORK, download="1 kB/s", mode="barrier_free", form=form)
    spec = tb.with_budget(a_run(**METHODS[method]), network, "90 s")
    rounds = spec.rounds
    assert spent(spec, "time", rounds, network) <= 90 < spent(spec, "time", rounds + 1, network)


def test_a_budget_that_is_met_exactly_loses_no_round_to_rounding():
    network = tb.Network(latency=0.07, compute=0.03)
    assert tb.with_budget(a_run(algorithm="dsgd"), network, "900 s").rounds == 9000
    assert tb.with_budget(a_run(algorithm="dsgd"), network, "1000 h").rounds == 36_000_000


@pytest.mark.parametrize(
    "method",
    [
        METHODS["scaffold"],
        METHODS["outages"],
        {"algorithm": {"name": "client_sampling", "sampled": 3}},
        {"algorithm": "ad_psgd"},
    ],
)
def test_epochs_count_only_the_nodes_that_work(method):
    assert tb.run(a_run(**method, rounds="40 epochs")).final("epochs") == pytest.approx(40, abs=0.5)
    equal = source(40, equal="epochs", method=[method], grid={}, network={})
    (planned,) = tb.Suite.from_source("equal", equal).planned()
    dsgd = tb.run(a_run(algorithm="dsgd", rounds=40, away=method.get("away")))
    assert tb.run(planned.spec).final("epochs") == pytest.approx(dsgd.final("epochs"), abs=0.5)


@pytest.mark.parametrize(
    ("rounds", "message"),
    [
        ("900 s", "needs machines"),
        ("900 parsecs", "expected a number of rounds, or a length such as"),
        ("10 B", "does not pay for one round of dsgd"),
        ("1e15 gradients", "expected at most"),
    ],
)
def test_a_budget_that_cannot_be_planned_is_refused(rounds, message):
    with pytest.raises(tb.UserError, match=message):
        a_run(algorithm="dsgd", rounds=rounds)


@pytest.mark.parametrize(
    ("in_seconds", "in_rounds"),
    [
        ({"name": "cosine", "warmup": "1 s"}, {"name": "cosine", "warmup": 40}),
        ({"name": "step", "milestones": (10, "5 s")}, {"name": "step", "milestones": [10, 200]}),
    ],
)
def test_a_schedule_in_seconds_only_runs_with_a_budget(in_seconds, in_rounds):
    network = tb.Network(latency=0.02, compute=0.005)
    spec = a_run(algorithm="dsgd", rounds=1, schedule=in_seconds)
    expected = a_run(algorithm="dsgd", rounds=400, schedule=in_rounds)
    assert tb.with_budget(spec, network, "10 s") == expected
    for use in (tb.run, tb.RunSpec.resolve):
        with pytest.raises(tb.UserError, match="needs machines"):
            use(spec)
    with pytest.raises(tb.UserError, match="wormup"):
        a_run(algorithm="dsgd", rounds=1, schedule=in_seconds | {"wormup": "1 s"})


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (
            "rounds=15 mins",
            "--set rounds=15 mins: rounds: expected a number of rounds, or a length",
        ),
        ("schedule.warmup=3 x", "--set schedule.warmup=3 x: schedule.warmup: expected a number"),
        ("network.name=wan", "--set network.name=wan: name: input should be 'datacenter'"),
    ],
)
def test_a_mistake_in_a_suite_is_one_line_with_its_place(change, message, tmp_path):
    (tmp_path / "s.toml").write_text(
        'title = "t"\nnetwork = { name = "home", compute = 1 }\n[[method]]\nalgorithm = "dsgd"\n'
        'nodes = 4\nproblem = "quadratic"\nlr = 0.1\nrounds = "9 s"\nschedule = "cosine"\n'
    )
    with pytest.raises(tb.UserError, match=message) as error:
        tb.Suite.load(str(tmp_path / "s.toml"), [change])
    assert "\n" not in str(error.value)


def test_a_run_that_spends_nothing_is_refused():
    with pytest.raises(tb.UserError, match="spends no bytes"):
        a_run(algorithm="dsgd", nodes=1, rounds="1 MB")
    with pytest.raises(tb.UserError, match="counts time in messages"):
        tb.with_budget(a_run(algorithm="dsgd"), tb.Network(), "1 s")


def test_each_seed_and_trial_has_its_own_rounds_and_schedule():
    tune = {"lr": [0.05, 0.1], "seeds": [100, 101], "extend": 0, "metric": "objective_gap"}
    method = {"algorithm": "teleportation", "tune": {"active": [1, 4]}}
    run = {"nodes": 8, "problem": PROBLEM, "rounds": "60 s"}
    run["schedule"] = {"name": "cosine", "warmup": "6 s"}
    suite = tb.Suite.from_source("tuned", source(0, run=run, tune=tune, method=[method]))
    chosen = {cell: {"lr": 0.1, "active": 4} for cell, _, _ in suite.cells()}
    assert len(chosen) == 1
    runs = [*suite.tuning, *suite.reported(chosen)]
    for planned in runs:
        spec = planned.spec
        assert spent(spec, "time", spec.rounds) <= 60 < spent(spec, "time", spec.rounds + 1)
        warmup = spec.schedule["warmup"]
        assert spent(spec, "time", warmup) <= 6 < spent(spec, "time", warmup + 1)
        assert planned.settings["rounds"] == "60 s"
    assert len({planned.spec.rounds for planned in runs}) > 4


@pytest.mark.parametrize(("equal", "axis"), [("time", "time"), ("bytes", "bytes_per_node")])
def test_equal_gives_each_run_what_dsgd_spends_on_the_graph_of_the_suite(equal, axis):
    content = source(40, equal=equal)
    content["run"] |= {"topology": "torus", "schedule": {"name": "cosine", "warmup": 10}}
    content["figure"] = [{"name": "f", "x": "time", "y": "objective_gap"}]
    for planned in tb.Suite.from_source("equal", content).planned():
        spec = planned.spec
        amount = spent(a_run(algorithm="dsgd", topology="torus", seed=spec.seed), axis, 40)
        assert spent(spec, axis, spec.rounds) <= amount + 1e-9 < spent(spec, axis, spec.rounds + 1)
        assert spec.schedule["warmup"] == pytest.approx(spec.rounds / 4, abs=1)
        assert planned.settings["rounds"] == 40


def test_tables_and_figures_group_by_the_budget(tmp_path):
    table = {"name": "t", "values": ["rounds", "time"], "pivot": "rounds"}
    figure = {"name": "f", "x": "time", "y": "objective_gap", "columns": "rounds"}
    grid = {"seed": [0, 1, 2], "rounds": ["30 s", "100 s"]}
    content = source(0, grid=grid, table=[table], figure=[figure])
    del content["run"]["rounds"]
    suite = tb.Suite.from_source("budgets", content)
    assert suite.notes() == []
    results = tb.run_suite(suite, out=tmp_path, progress=False)
    frame = results.table("t").to_frame()
    assert len(frame) == 2
    assert (tmp_path / "budgets/tables/t.md").read_text().count("budget = 30 s") == 2
    points = (tmp_path / "budgets/figures/f.csv").read_text().splitlines()
    assert sum("TELEPORTATION" in line for line in points) >= 40
    assert results.runs["rounds"].to_dict() == {r.spec.id: r.spec.rounds for r in suite.planned()}
    assert set(results.runs["budget"]) == {"30 s", "100 s"}


def test_a_budget_may_pay_for_the_rounds_of_another_grid_point(tmp_path):
    content = source(0, grid={"seed": [0, 1], "rounds": ["30 s"]})
    del content["run"]["rounds"]
    rounds = tb.Suite.from_source("budgets", content).planned()[0].spec.rounds
    content["grid"]["rounds"] = [rounds, "30 s"]
    figure = {"name": "f", "x": "nodes", "y": "objective_gap", "columns": "rounds"}
    content["figure"] = [figure | {"panel_titles": {"30 s": "Equal time"}}]
    suite = tb.Suite.from_source("budgets", content)
    assert suite.notes() == []
    results = tb.run_suite(suite, out=tmp_path, progress=False)
    assert len(results.runs) == 8
    assert len(results.records) == results.runs.index.nunique() == 6
    assert len(results.curves) == sum(
        len(results.records[run].curves["rounds"]) for run in results.runs.index
    )
    drawing = results.figure("f")
    dsgd = [point for point in drawing.points if point["method"] == suite.planned()[0].label]
    assert [point["seeds"] for point in dsgd] == [2, 2]
    assert dsgd[0]["mean"] == dsgd[1]["mean"]
    for title in ("Equal time", f"rounds T = {rounds}"):
        assert f">{title}<" in drawing.forms["svg"].decode()
        assert title in [panel.column_title for panel in drawing.chart.panels]
    results.to_parquet(tmp_path / "frames")

    content["figure"] = [figure | {"panel_titles": {"30s": "Equal time"}}]
    (note,) = tb.Suite.from_source("budgets", content).notes()
    assert "no panel has the value '30s'" in note
    assert "'30 s'" in note


def test_a_stored_suite_keeps_its_rounds(monkeypatch):
    suite = tb.Suite.from_source("stored", source("60 s"))
    monkeypatch.delattr("teleport_bench.spec.planning.Spending")
    again = from_json(to_json(suite))
    assert [run.spec for run in again.planned()] == [run.spec for run in suite.planned()]


@pytest.mark.parametrize("keys", [{"rounds": "8 epochs"}, {"rounds": 8, "equal": "epochs"}])
def test_a_folder_of_an_earlier_release_opens_by_its_rule_and_is_marked(keys, tmp_path):
    table = [{"name": "t", "values": ["objective_gap"]}]
    methods = [{"algorithm": "dsgd"}, METHODS["scaffold"]]
    content = source(**keys, method=methods, table=table)
    del content["network"]
    earlier = with_rules(tb.Suite.from_source("earlier", content), counts_idle_nodes=True)
    assert [run.spec.rounds for run in earlier.planned()[::3]] == [8, 2]
    tb.run_suite(earlier, out=tmp_path, progress=False)
    folder = tmp_path / "earlier"
    assert "lengths" not in json.loads((folder / "suite.json").read_text())
    runs = tb.load_results(folder).runs
    assert runs["objective_gap"].notna().all()
    assert runs["outdated"].str.contains("idle").tolist() == [False] * 3 + [True] * 3
    assert "Outdated" in (folder / "tables/t.md").read_text()
    today = tb.run_suite(tb.Suite.from_source("earlier", content), out=tmp_path, progress=False)
    assert today.runs["rounds"].tolist() == [8] * 6
    assert "outdated" not in today.runs


def test_a_dry_run_shows_the_rounds_of_each_method(tmp_path, capsys):
    (tmp_path / "machines.csv").write_text("compute\n" + "0.25\n" * 8)
    (tmp_path / "s.toml").write_text(
        'title = "t"\nrun = { nodes = 8, problem = "quadratic", lr = 0.1, rounds = "900 s" }\n'
        'network = { compute = "machines.csv", latency = 0.25 }\n'
        'method = [{ algorithm = "dsgd" }, { algorithm = "local_sgd" }]\n'
    )
    assert main(["run", str(tmp_path / "s.toml"), "--dry-run", "--out", str(tmp_path)]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert any("D-SGD" in line and "1,800" in line for line in lines)
    assert any("Local SGD" in line and "720" in line for line in lines)
