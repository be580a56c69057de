"""A tuned value at an end of its list is named in the terminal, and below the tables it affects."""

from __future__ import annotations

import tomllib

import pytest

import teleport_bench as tb
from teleport_bench.suite.suite import Suite

SUITE = """
title = "Edges"
run = { rounds = 20, problem = { name = "quadratic", zeta2 = 0.0, sigma2 = 10.0, mu = 1.0 } }
grid = { nodes = [4, 8], seed = [0, 1] }
method = [
  { algorithm = "dsgd", tune = { lr = [0.0001, 0.001] } },
  { algorithm = "teleportation", label = "T", tune = { active = [2, 4, 8] } },
]
tune = { lr = [0.001, 0.2, 100.0], seeds = [100], extend = 0, metric = "objective_gap" }
table = [
  { name = "all", values = ["objective_gap"] },
  { name = "inside", values = ["objective_gap"], methods = ["T"] },
]
map = [{ name = "map", metric = "objective_gap", columns = ["nodes"] }]
profile = [{ name = "profile", metric = "objective_gap" }]
style = { formats = [] }
"""
WARNING = "in 2 of 4 configurations, tuning chose a value at an end of its grid: the largest lr"


def test_the_terminal_and_the_affected_tables_name_the_edge(run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "edges.toml").write_text(SUITE)
    done = run(tmp_path / "edges.toml")
    assert f"{WARNING} for D-SGD. " in done.err
    (folder,) = (path.parent for path in tmp_path.rglob("suite.json"))
    results = tb.load_results(folder)
    warned = {name for name, table in results.tables.items() if WARNING in " ".join(table.notes)}
    assert warned == {"all", "map", "profile"}
    comment, _, caption, *_ = results.table("all").latex_float().splitlines()
    assert comment.startswith(f"% {WARNING}")
    assert caption.endswith("n 2 of 4 cases a tuned value lies at an end of its range.}")
    # k = n is the end of the list, but nothing lies beyond it. Larger values were not tried.
    tuned = results.tuning.query("method == 'T'").groupby("nodes")["active"]
    assert tuned.agg(set).to_dict() == {4: {2, 4}, 8: {2, 4, 8}}
    assert results.runs.query("method == 'T'").eval("active == nodes").all()


def test_a_list_of_k_of_which_none_fits_is_refused():
    source = {"title": "k", "run": {"nodes": 4, "rounds": 2, "problem": "quadratic", "lr": 0.1}}
    source["method"] = [{"algorithm": "teleportation", "tune": {"active": [8, 16]}}]
    source["tune"] = {"seeds": [9], "extend": 0, "metric": "objective_gap"}
    with pytest.raises(tb.UserError, match="active"):
        tb.Suite.from_source("k", source)


@pytest.mark.parametrize("has_own_range", [False, True])
def test_on_a_fixed_task_the_advice_is_only_about_the_users_own_ranges(has_own_range, tmp_path):
    @tb.ALGORITHMS.register("slow")
    class Slow(tb.Algorithm):
        search_space = {"share": [0.1, 0.2]} if has_own_range else {}

        def __init__(self, *, share: float = 0.1) -> None:
            self.share = share

        def step(self, state, r):
            return {"x": r.sgd_mix(state["x"], self.share * r.gradient(state["x"]), None)}

    tune = {"algorithm.share": [0.1, 0.2]} if has_own_range else {}
    source = tomllib.loads(SUITE) | {"method": [{"algorithm": "slow", "tune": tune}]}
    source = {key: source[key] for key in ("title", "run", "grid", "method", "tune")}
    source["tune"]["lr"] = [0.001, 0.002]
    suite = Suite.from_source("leaderboard/edges-v1", source)
    notes = " ".join(tb.run_suite(suite, tmp_path, progress=False).table("results").notes)
    assert "a tuned value lies at an end of its range" in notes
    assert "[tune]" not in notes
    assert "largest lr" not in notes
    assert ("algorithm.share for slow" in notes and "search_space" in notes) == has_own_range
