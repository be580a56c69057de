"""`extend` adds learning rates beyond an end of the list at which the score still rises."""

import math
from pathlib import Path

import pytest

import teleport_bench as tb
from teleport_bench.search.grid import step_sizes_beyond
from teleport_bench.search.keys import MethodTune, Tune
from teleport_bench.search.races import Loss
from teleport_bench.search.strategies import make_strategy

SUITE = """
title = "Extended"
run = { nodes = 4, rounds = 10, problem = { name = "quadratic", dim = 3, sigma2 = 0.0 } }
method = [{ algorithm = "dsgd" }]
tune = { lr = [0.0125, 0.025], extend = 3, seeds = [100], metric = "objective_gap" }
table = [{ name = "gap", values = ["objective_gap"] }]
style = { formats = [] }
"""


def tried(listed, losses, extend=3):
    """Return the rates of the last race, if `losses` has those of all that finish."""
    tune = Tune(lr=listed, extend=extend, seeds=[9], metric="objective_gap")
    grid = make_strategy(tune, MethodTune(), {"lr": listed}, 4)
    races = grid.races(None)
    (race,) = next(races)
    for _ in range(grid.n_heats - 1):
        of_trial = {t: Loss(t["lr"] not in losses, losses.get(t["lr"], 0), 0) for t in race.trials}
        (race,) = races.send([grid.rank(race.trials, of_trial)])
    with pytest.raises(StopIteration):
        races.send([[]])
    return sorted(trial["lr"] for trial in race.trials)


@pytest.mark.parametrize(
    ("losses", "added"),
    [
        ({1: 3, 2: 1, 4: 2, 8: 3}, []),
        ({1: 4, 2: 3, 4: 2, 8: 1, 16: 0, 32: 1}, [16, 32]),
        ({1: 4, 2: 3, 4: 2, 8: 1}, [16]),  # which diverges
        ({2**i: -i for i in range(9)}, [16, 32, 64]),
        ({2**i: -abs(i - 1.5) for i in range(-9, 9)}, [0.125, 0.25, 0.5, 16, 32, 64]),
        ({0.25: 1, 0.5: 0, 1: 2, 2: 3, 4: 1, 8: 2}, [0.25, 0.5]),  # a second peak
        ({1: 2, 2: 1, 8: 3}, []),  # the neighbour has diverged, and the end is not the best
        ({1: 2, 2: 1, 8: 0}, [16]),
        ({1: 5, 2: 5, 4: 1, 8: 1}, []),  # a tie is no rise
        ({}, [0.125, 0.25, 0.5]),
        ({0.5: 1, 0.25: 2}, [0.25, 0.5]),
    ],
)
def test_an_end_grows_while_it_rises(losses, added):
    assert tried([4, 1, 8, 2], losses) == sorted([1, 2, 4, 8, *added])


def test_one_learning_rate_is_fixed_and_nothing_is_added_by_default():
    assert tried([0.1], {0.1: 1}) == [0.1]
    assert tried([1, 2], {1: 2, 2: 1}, extend=0) == [1, 2]


@pytest.mark.parametrize(
    ("end", "inner", "expected"),
    [
        (0.00625, 0.0125, [0.003125, 0.0015625, 0.00078125]),
        (0.4, 0.2, [0.8, 1.6, 3.2]),
        (1e-5, 1e-4, [1e-6, 1e-7, 1e-8]),
        (0.3, 0.1, [0.9, 2.7, 8.1]),
        (1.0, 0.3, [3.33, 11.1, 37.0]),
        (0.999, 0.998, [1.0]),
        (1e200, 1.0, []),
        (1e-200, 1.0, []),
    ],
)
def test_added_rates_are_the_floats_that_one_would_type(end, inner, expected):
    assert step_sizes_beyond(end, inner, 3) == expected


def test_it_makes_the_runs_and_the_choice_of_the_longer_list(bench, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("short.toml").write_text(SUITE)
    Path("long.toml").write_text(SUITE.replace("], extend = 3", ", 0.05, 0.1, 0.2], extend = 0"))
    assert "may add up to 3 learning rates" in bench("run", "short.toml", "--dry-run").out
    assert "raise extend = 3 in [tune]" in bench("run", "short.toml").err
    assert "so remove extend = 0 from [tune]" in bench("run", "long.toml").err
    short, long = (tb.load_results(f"results/{name}") for name in ("short", "long"))
    assert short.records.keys() == long.records.keys()
    assert short.runs["lr"].tolist() == [0.2]
    assert short.table("step-sizes").rows == long.table("step-sizes").rows
    assert "Tuning added 3 to 1 of 1 list." in short.table("step-sizes").markdown()
    assert "All runs are finished" in bench("run", "short.toml", "--dry-run").out
    assert bench("report", "short.toml", "--check").code == 0

    Path("other.toml").write_text('title = "Other"\nruns_from = "short.toml"\n')
    bench("run", "other.toml")
    assert tb.load_results("results/other").records == short.records


def test_raising_the_key_only_makes_the_new_runs(bench, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("suite.toml").write_text(SUITE.replace("extend = 3", "extend = 0"))
    bench("run", "suite.toml")
    before = tb.load_results("results/suite")
    Path("suite.toml").write_text(SUITE)
    assert "tune.extend was 0 and is 3" in bench("report", "suite.toml").err
    plan = bench("run", "suite.toml", "--dry-run").out
    assert ["all", "1", "1"] in [line.split() for line in plan.splitlines()]
    bench("run", "suite.toml")
    after = tb.load_results("results/suite")
    assert sorted(after.tuning["lr"]) == [0.0125, 0.025, 0.05, 0.1, 0.2]
    kept = before.records.keys() & after.records.keys()
    assert len(kept) == 2
    assert all(before.records[key] == after.records[key] for key in kept)
    assert "keeps its report" in bench("run", "suite.toml", "--set", "tune.extend=1").err


@pytest.mark.usefixtures("undrawn")
def test_it_goes_down_from_rates_that_all_diverge_with_every_other_value(tmp_path):
    source = {"title": "Diverged", "method": [{"algorithm": "dsgd"}]}
    source["run"] = {"nodes": 4, "rounds": 50, "problem": {"name": "quadratic", "dim": 3}}
    source["tune"] = {"lr": [1e3, 1e5], "momentum": [0.0, 0.5], "extend": 2}
    source["tune"] |= {"seeds": [100], "metric": "objective_gap"}
    results = tb.run_suite(source, tmp_path, compile="off", progress=False)
    assert results.tuning.groupby("lr").size().to_dict() == {0.1: 2, 10: 2, 1e3: 2, 1e5: 2}
    assert results.runs["lr"].tolist() == [0.1]
    assert math.isfinite(results.runs["objective_gap"].item())


def test_the_shortest_tune_extends_its_list_on_five_seeds_that_are_not_reported(tmp_path):
    source = {"title": "Short", "method": [{"algorithm": "dsgd"}], "grid": {"seed": [0, 100]}}
    source["run"] = {"nodes": 4, "rounds": 10, "problem": {"name": "quadratic", "dim": 3}}
    source["tune"] = {"lr": [0.001, 0.002], "metric": "objective_gap"}
    results = tb.run_suite(source, tmp_path, progress=False)
    seeds = results.tuning.groupby("lr").seed.nunique()
    assert seeds.to_dict() == dict.fromkeys([0.001, 0.002, 0.004, 0.008, 0.016], 5)
    assert {*results.tuning.seed}.isdisjoint(results.runs.seed)


def test_a_search_for_k_is_extended_with_its_separate_runs(bench, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("k.toml").write_text(SUITE.replace('"dsgd"', '"teleportation", active = "search"'))
    bench("tune", "k.toml", "--exhaustive")
    bench("run", "k.toml")
    results = tb.load_results("results/k")
    assert results.tuning.groupby("lr").size().tolist() == [3] * 5
    assert len(results.records) == 5 * (3 + 2) + 1  # k = n is the same run in both


def test_it_is_refused_with_trials_and_useless_without_a_list():
    source = {"title": "T", "method": [{"algorithm": "dsgd"}]}
    source["run"] = {"nodes": 4, "rounds": 2, "problem": "quadratic"}
    tune = {"lr": [0.1], "momentum": [0.0, 0.5], "seeds": [7, 8, 9], "metric": "objective_gap"}
    with pytest.raises(tb.UserError, match="trials only tries some"):
        tb.Suite.from_source("t", source | {"tune": tune | {"extend": 3, "trials": 8}})
    suite = tb.Suite.from_source("t", source | {"tune": tune | {"extend": 3}})
    assert any("extend has no effect" in note for note in suite.notes())
