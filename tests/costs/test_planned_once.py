"""Equal budgets are planned once, and equal events are simulated once."""

import re

import pytest

import teleport_bench as tb
from teleport_bench.cli import main
from teleport_bench.core.registry import clear_component_caches
from teleport_bench.costs.budgets import Spending
from teleport_bench.costs.events import Events
from teleport_bench.report import folders
from teleport_bench.suite import catalog, published, sources

NETWORK = {"compute": 0.1, "upload": "2 kB/s", "latency": 0.01}
RUN = {"nodes": 4, "problem": {"name": "quadratic", "dim": 25}, "lr": 0.05, "rounds": 1}
SUITE = """
title = "Timed"
network = { compute = 0.1, latency = 0.01 }
run = { nodes = 4, problem = "quadratic", lr = 0.05, rounds = "1 s" }
method = [{ algorithm = "dsgd" }]
"""


def count_calls(monkeypatch, cls, name):
    clear_component_caches()
    calls = []
    method = getattr(cls, name)

    def counted(*args):
        calls.append(args)
        return method(*args)

    monkeypatch.setattr(cls, name, counted)
    return calls


def timed(algorithm, **settings):
    spec = tb.RunSpec(algorithm=algorithm, **RUN | settings)
    return tb.with_budget(spec, tb.Network(**NETWORK), "5 s")


def test_only_settings_that_change_costs_are_planned_again(monkeypatch):
    calls = count_calls(monkeypatch, Spending, "rounds_for")
    rounds = [timed("teleportation", active=2, momentum=beta).rounds for beta in (0.5, 0.9, 0.0)]
    assert rounds[0] == rounds[1] < rounds[2]
    assert len(calls) == 2
    options = [{"decay": 0.9, "keep": 2}, {"decay": 0.99, "keep": 2}, {"keep": 20}]
    rounds = [timed({"name": "demo"} | each).rounds for each in options]
    assert rounds[0] == rounds[1] > rounds[2]
    assert len(calls) == 4


@pytest.mark.usefixtures("steady_caches")
def test_trials_share_their_events_even_after_an_interrupt(monkeypatch):
    spec = tb.RunSpec(algorithm="swift", **RUN | {"rounds": 20, "network": NETWORK})
    calls = count_calls(monkeypatch, Events, "next_round")
    curves = tb.run(spec).curves
    n_calls = len(calls)
    tb.run(spec.varied(momentum=0.5))
    assert len(calls) == n_calls

    def interrupted(events):
        events._play([1.0] * 4)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(Events, "next_round", interrupted)
        with pytest.raises(KeyboardInterrupt):
            spec.resolve().account().timetable.round(n_calls)
    spec.resolve().account().timetable.round(n_calls)
    assert len(calls) == 2 * n_calls + 1
    assert tb.run(spec).curves == curves


def test_a_finished_suite_is_only_planned_for_an_update_or_a_change(monkeypatch, tmp_path):
    path = tmp_path / "timed.toml"
    path.write_text(SUITE)
    calls = count_calls(monkeypatch, Spending, "rounds_for")

    def is_planned(*flags):
        clear_component_caches()
        calls.clear()
        assert main(["run", str(path), "--out", str(tmp_path), *flags]) == 0
        return bool(calls)

    assert is_planned()
    assert not is_planned()
    assert is_planned("--update")
    (tmp_path / "timed" / "records.jsonl.xz").unlink()
    assert is_planned()
    assert is_planned("--set", "network.latency=0.1")


def test_a_finished_suite_is_expanded_once_and_has_the_stored_report(monkeypatch, tmp_path):
    path = tmp_path / "timed.toml"
    grid = "grid = { seed = [0, 1], nodes = [4, 2], momentum = [0.5, 0.0] }\n"
    path.write_text(SUITE + grid + 'table = [{ name = "gap", values = ["objective_gap"] }]')
    command = ["run", str(path), "--out", str(tmp_path)]
    assert main(command) == 0
    with monkeypatch.context() as patch:
        patch.delattr(folders, "from_json")
        assert main(command) == 0
    assert main(["report", str(path), "--out", str(tmp_path), "--check"]) == 0


def test_a_report_of_borrowed_runs_takes_the_rounds_that_they_were_made_with(monkeypatch, tmp_path):
    (tmp_path / "timed.toml").write_text(SUITE)
    assert main(["run", str(tmp_path / "timed.toml"), "--out", str(tmp_path)]) == 0
    mine = tmp_path / "mine.toml"
    table = 'table = [{ name = "own", values = ["rounds"] }]'
    mine.write_text(f'title = "Mine"\nruns_from = "timed.toml"\n{table}')
    calls = count_calls(monkeypatch, Spending, "rounds_for")
    assert (main(["report", str(mine), "--out", str(tmp_path)]), calls) == (0, [])
    assert tb.load_results(tmp_path / "mine").runs["status"].tolist() == ["finished"]


def test_problems_of_one_size_share_a_plan_unless_their_labels_make_the_graph(monkeypatch):
    calls = count_calls(monkeypatch, Spending, "rounds_for")
    problem = {"name": "classification", "data": "digits", "model": "logistic"}
    for topology, n_plans in (("ring", 1), ("d_cliques", 2)):
        calls.clear()
        for partition in ("iid", {"name": "dirichlet", "alpha": 0.1}):
            run = RUN | {"nodes": 20, "problem": problem | {"partition": partition}}
            spec = tb.RunSpec(algorithm="dsgd", topology=topology, **run)
            tb.with_budget(spec, tb.Network(**NETWORK), "100 s")
        assert len(calls) == n_plans


def test_further_seeds_only_plan_the_chosen_k(monkeypatch):
    calls = count_calls(monkeypatch, Spending, "rounds_for")
    source = {"title": "k", "network": NETWORK, "grid": {"seed": [0, 1, 2]}}
    source["run"] = RUN | {"rounds": "5 s"}
    source["method"] = [{"algorithm": "teleportation", "tune": {"active": [1, 2, 3, 4]}}]
    source["tune"] = {"seeds": [100], "metric": "objective_gap"}
    last = tb.Suite.from_source("k", source).planned()[-1]
    assert len(calls) == 4 + 4 + 2
    expected = timed("teleportation", active=3, seed=2)
    assert last.with_choice({"active": 3}).spec.rounds == expected.rounds


def test_a_restart_takes_the_stored_rounds_unless_the_code_has_changed(monkeypatch, tmp_path):
    path = tmp_path / "timed.toml"
    path.write_text(
        SUITE.replace("lr = 0.05, ", "")
        + 'tune = { lr = [0.01, 0.02], seeds = [100], metric = "objective_gap" }'
    )
    assert main(["tune", str(path), "--out", str(tmp_path)]) == 0
    calls = count_calls(monkeypatch, Spending, "rounds_for")
    command = ["run", str(path), "--out", str(tmp_path), "--dry-run"]
    assert (main(command), calls) == (0, [])
    monkeypatch.setattr(folders, "code", lambda: {"sources": "later"})
    assert main(command) == 0
    assert calls


def test_only_a_dry_run_takes_the_rounds_of_the_published_runs(monkeypatch, tmp_path, capsys):
    path, root = tmp_path / "timed.toml", tmp_path / "published"
    path.write_text(SUITE)
    suites = catalog.built_in() | {"versus/trained": path}
    monkeypatch.setattr(sources, "built_in", lambda: suites)
    monkeypatch.setattr(published, "published_folder", lambda: root)
    assert main(["run", "versus/trained", "--out", str(root)]) == 0
    (rounds,) = tb.load_results(root / "versus/trained").runs["rounds"]
    capsys.readouterr()
    calls = count_calls(monkeypatch, Spending, "rounds_for")
    command = ["run", "versus/trained", "--out", str(tmp_path / "out")]
    assert (main([*command, "--dry-run"]), calls) == (0, [])
    assert re.search(rf"D-SGD +1 +{rounds:.0f}\n", capsys.readouterr().out.replace(" 0 ", ""))
    assert (main(command), len(calls)) == (0, 1)
