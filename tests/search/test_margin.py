"""Tuning keeps a margin from divergence, unless the safer learning rate is clearly worse."""

import itertools
import math
import random

import pytest

import teleport_bench as tb
from teleport_bench.core.metrics import METRICS
from teleport_bench.search.choice import Tuned, best_of, resamples
from teleport_bench.search.margin import slack_of
from teleport_bench.search.races import Score, Trial
from teleport_bench.search.space import SearchSpace

ACCURACY = "validation_accuracy"


def finalists(by_lr, **others):
    return {
        Trial(others, lr=lr): [value if value is None else Score(value) for value in by_seed]
        for lr, by_seed in by_lr.items()
    }


@pytest.mark.parametrize(
    ("scores", "chosen"),
    [
        ([0.80, 0.897, 0.90, None], 2),
        ([0.897, 0.80, 0.90, None], 1),  # the best safe one need not be the next lower
        ([0.80, 0.89, 0.90, None], 3),  # clearly worse
        ([0.80, 0.897, 0.90, 0.1], 3),  # its neighbour has finished
        ([0.897, None, 0.90, None], 3),  # no other is safer
        ([0.897, 0.898, 0.899, 0.90], 4),
    ],
)
def test_the_best_rate_without_a_diverged_neighbour_wins_within_the_slack(scores, chosen):
    trials = finalists({lr: [score] for lr, score in enumerate(scores, 1)})
    assert best_of(trials, ACCURACY, slack=0.005) == {"lr": chosen}
    best = max(filter(None, scores))
    assert best_of(trials, ACCURACY) == {"lr": 1 + scores.index(best)}


def test_only_a_trial_with_the_same_other_settings_is_a_neighbour():
    trials = finalists({1: [0.5], 2: [None]}, momentum=0.9)
    trials |= finalists({0.5: [0.899], 1: [0.9], 2: [0.6]}, momentum=0.0)
    assert best_of(trials, ACCURACY, slack=0.005) == {"momentum": 0.0, "lr": 1}


def test_the_slack_is_a_share_of_the_progress_on_the_axis_of_the_metric():
    assert slack_of(METRICS[ACCURACY], 0.1, 0.7, 0.01) == pytest.approx(0.006)
    assert slack_of(METRICS["objective_gap"], 1, 1e-5, 0.01) == pytest.approx(0.122e-5, rel=1e-3)
    assert slack_of(METRICS["objective_gap"], 1, 0, 0.01) == pytest.approx(0.01)


@pytest.mark.parametrize("seed", range(20))
def test_each_resample_of_the_seeds_chooses_as_tuning_on_those_seeds_would(seed):
    draw = random.Random(seed)
    by_lr = {
        lr: [None if draw.random() < 0.08 * lr else draw.gauss(0.9, 0.005) for _ in range(3)]
        for lr in range(1, 6)
    }
    trials = finalists(by_lr)
    choice = Tuned(trials, None, ACCURACY, SearchSpace({"lr": [*by_lr]}), 1, 5, 5, slack=0.005)
    for counts, winner in zip(resamples(3)[0], choice.resampled, strict=True):
        drawn = [*itertools.chain(*([i] * int(count) for i, count in enumerate(counts)))]
        resampled = {trial: [scores[i] for i in drawn] for trial, scores in trials.items()}
        assert winner == best_of(resampled, ACCURACY, slack=0.005)


@pytest.mark.parametrize(("lower", "chosen"), [(0.0999, 0.0999), (0.05, 0.1)])
def test_a_suite_measures_the_margin_from_round_0_and_stores_its_choice(tmp_path, lower, chosen):
    suite = {
        "title": "At the edge",
        "method": [{"algorithm": "dsgd"}],
        "run": {"nodes": 4, "rounds": 20, "problem": "quadratic"},
        "tune": {"lr": [lower, 0.1, 1e6], "extend": 0, "margin": 0.01, "metric": "objective_gap"},
    }
    results = tb.run_suite(suite, tmp_path, progress=False)
    gaps = {lr: [] for lr in (lower, 0.1)}
    for lr, seed in itertools.product(gaps, results.suite.spec.tune.seeds):
        spec = tb.RunSpec(algorithm="dsgd", lr=lr, seed=seed, **suite["run"])
        gaps[lr].append(tb.run(spec).curves["objective_gap"])
    start, best, safe = (
        sum(curve[at] for curve in gaps[lr]) for lr, at in ((0.1, 0), (0.1, -1), (lower, -1))
    )
    assert best < safe
    assert (math.log(safe / best) < 0.01 * math.log(start / best)) == (chosen == lower)
    assert [*results.runs.lr] == [*tb.load_results(tmp_path / "suite").runs.lr] == [chosen]
