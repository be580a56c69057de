"""With `per_seed`, each reported seed gets the search that it would get in a suite of its own."""

import statistics

import numpy as np
import pytest
from scipy import stats

import teleport_bench as tb
from teleport_bench.analysis.tune import check_choices, tuning_runs
from teleport_bench.report.folders import open_report
from teleport_bench.report.items.claims import judge
from teleport_bench.report.results import Results

SEEDS = [0, 1, 7]


def source(seeds=SEEDS, methods=("dsgd", "teleportation"), **tune):
    search = {"strategy": "climb", "per_seed": True, "trials": 6, "seeds": [100, 101, 102]}
    search |= {"metric": "objective_gap", "lr": {"low": 0.01, "high": 2.0, "log": True}}
    return {
        "title": "Each seed",
        "method": [{"algorithm": name, "label": name} for name in methods],
        "run": {
            "nodes": 8,
            "rounds": "1 s",
            "accumulate": 1,
            "problem": {"name": "quadratic", "dim": 3},
        },
        "network": {"name": "home-v2", "compute": "10 ms"},
        "grid": {"seed": seeds},
        "tune": search | {"momentum": [0.0, 0.5], "active": [2, 4, 8]} | tune,
    }


def run(written, out):
    tb.run_suite(tb.Suite.from_source("each", written), out, progress=False)
    return Results.of(*open_report(out / "each"))


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    out = tmp_path_factory.mktemp("per_seed")
    claim = {"name": "lead", "text": "It leads.", "better": "teleportation", "than": "dsgd"}
    items = {
        "table": [
            {"name": "gap", "values": ["objective_gap"]},
            {"name": "lr", "chosen": "lr", "pivot": "nodes"},
        ],
        "figure": [{"name": "gap", "x": "rounds", "y": "objective_gap"}],
        "claim": [
            claim
            | {
                "source": "assumed",
                "metric": "objective_gap",
                "min_seeds": 3,
                "min_tuning_seeds": 3,
            }
        ],
    }
    run(source() | items, out)
    return out / "each"


@pytest.fixture(scope="module")
def results(folder):
    return Results.of(*open_report(folder))


def tuning_seeds(results, seed):
    return next(run.strategy.tune.seeds for run in results.suite.planned() if run.spec.seed == seed)


def test_a_seed_has_the_trials_and_the_choices_of_an_ordinary_search(results, tmp_path):
    written = source([7], per_seed=False)
    written["tune"]["seeds"] = tuning_seeds(results, 7)
    alone = run(written, tmp_path)
    assert [r.id for r in alone.runs] == [r.id for r in results.runs if r.spec.seed == 7]
    trials = {r.id for r in tuning_runs(results.suite, results.records) if r.tuned_for == 7}
    assert trials == {r.id for r in tuning_runs(alone.suite, alone.records)}


def test_no_two_searches_and_no_report_share_a_seed(results):
    used = [*SEEDS, *(each for seed in SEEDS for each in tuning_seeds(results, seed))]
    assert len(set(used)) == len(used) == 12


def test_the_stored_choices_are_those_that_the_records_give(results):
    assert len(results.suite.plan.choices) == 1 + 2 * len(SEEDS)  # with the checksum
    assert check_choices(results.suite, results.records) == []


def test_a_report_takes_its_means_over_seeds_with_different_choices(results, folder):
    runs = [run for run in results.runs if run.label == "dsgd"]
    step_sizes = sorted({run.spec.lr for run in runs})
    assert len(step_sizes) == len(SEEDS)
    loaded = tb.load_results(folder)
    table = loaded.table("gap").to_frame()
    assert table.method.tolist() == ["dsgd", "teleportation"]
    mean = statistics.fmean(run.final["objective_gap"] for run in runs)
    assert table.objective_gap_mean[0] == pytest.approx(mean)
    span = f"{step_sizes[0]:g} to {step_sizes[-1]:g}"
    assert table.lr[0] == loaded.table("lr").rows[0][-1] == span
    assert loaded.table("tuned-settings").to_frame().seed.tolist() == SEEDS * 2
    assert {point["seeds"] for point in loaded.figure("gap").points} == {len(SEEDS)}


def test_a_claim_has_the_ordinary_interval_over_all_seeds(results):
    (case,) = judge(results, results.suite.spec.claim[0]).cases
    gaps = np.log([run.final["objective_gap"] for run in results.runs]).reshape(2, -1)
    interval = np.exp(stats.ttest_rel(*gaps).confidence_interval())
    assert [case.comparison.low, case.comparison.high] == pytest.approx(interval)


def test_starts_by_seed_replace_the_search_of_the_simpler_method(results, tmp_path):
    starts = {str(run.spec.seed): {**run.trial} for run in results.runs if run.label == "dsgd"}
    alone = run(source(methods=["teleportation"], start={"dsgd": starts}), tmp_path)
    assert [run.id for run in alone.runs] == [run.id for run in results.runs[len(SEEDS) :]]


def test_every_method_tries_the_start_for_all_on_all_tuning_seeds(tmp_path):
    start = {"lr": 0.123, "momentum": 0.5, "active": 4}
    specs = [r.spec for r in run(source([0], start={"all": start}), tmp_path).records.values()]
    for method, active in [("dsgd", 8), ("teleportation", 4)]:
        wanted = (start | {"active": active}).items()
        of_method = [spec for spec in specs if spec["algorithm"]["name"] == method]
        assert len({spec["seed"] for spec in of_method if wanted <= spec.items()} - {0}) == 3


@pytest.mark.parametrize("per_seed", [False, True])
def test_a_method_without_a_space_searches_what_dsgd_does(per_seed):
    bare = type("Bare", (tb.ALGORITHMS["dsgd"].component,), {"search_space": None})
    tb.ALGORITHMS.register("bare")(bare)
    written = source([0], ["dsgd", "bare"], per_seed=per_seed, topology=["ring", "hypercube"])
    of_dsgd, of_bare = (run.space for run in tb.Suite.from_source("each", written).planned())
    assert of_bare == of_dsgd


@pytest.mark.parametrize(
    ("tune", "remedy"),
    [
        ({"strategy": "box"}, 'set strategy = "climb"'),
        ({"runners_up": True}, "remove runners_up"),
        ({"per_seed": False, "start": {"dsgd": {"0": {"lr": 0.1}}}}, "add per_seed = true"),
        ({"start": {"dsgd": {"0": {"momentun": 0.1}}}}, "did you mean 'momentum'"),
        ({"start": {"dsgd": {"5": {"lr": 0.1}}}}, "seed 5, which is not reported"),
    ],
)
def test_mistakes_are_refused_with_a_remedy(tune, remedy):
    with pytest.raises(tb.UserError, match=remedy):
        tb.Suite.from_source("each", source(**tune))
