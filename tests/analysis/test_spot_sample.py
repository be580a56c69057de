"""The sample of `run --check`, and its verdicts."""

from __future__ import annotations

import itertools
import math
import statistics

import pytest

import teleport_bench as tb
from teleport_bench.analysis.deviations import Comparison
from teleport_bench.analysis.spot_sample import StoredRun, choose_stretches

SPEC = tb.RunSpec(algorithm="dsgd", nodes=4, problem="quadratic", lr=0.1, rounds=100)


def test_the_first_runs_cover_all_methods_and_problems(make_record):
    runs = []
    for method, dim, seed in itertools.product("abc", (2, 3, 4), range(5)):
        problem = {"name": "quadratic", "dim": dim}
        spec = SPEC.varied(problem=problem, lr=ord(method) / 1000, seed=seed).validated()
        runs.append(StoredRun("suite", method, f"{method} {dim}", spec, make_record(spec), []))
    stretches = choose_stretches(runs, 40)
    assert len(stretches) == 45
    pairs = [(stretch.spec.lr, stretch.spec.problem["dim"]) for stretch in stretches]
    assert [len(set(values)) for values in zip(*pairs[:3], strict=True)] == [3, 3]
    assert len(set(pairs[:9])) == 9


@pytest.mark.parametrize(
    ("metric", "stored", "repeated", "verdict"),
    [
        ("test_accuracy", 0.1, 0.1, "identical"),
        ("test_accuracy", 0.1, 0.109, "rounding"),
        ("test_accuracy", 0.9, 0.911, "different"),
        ("objective_gap", 1e-5, 1.009e-5, "rounding"),
        ("objective_gap", 1e-5, 1.02e-5, "different"),
        ("objective_gap", 1e-11, 0.0, "rounding"),
        ("consensus", 1e-5, 0.0, "rounding"),
        ("gradient_norm2", math.nan, math.nan, "identical"),
        ("gradient_norm2", math.nan, 1.0, "different"),
        ("bytes_total", 1e6, 1e6 + 4, "different"),
    ],
)
def test_the_bound_of_each_kind_of_value(make_record, metric, stored, repeated, verdict):
    records = (make_record(SPEC, **{metric: value}) for value in (stored, repeated))
    assert Comparison(*records).verdict == verdict


@pytest.mark.parametrize(("final", "verdict"), [(1e-5, "rounding"), (0.1, "different")])
def test_a_run_settles_where_all_seeds_do(make_record, final, verdict):
    """The seeds differ widely during training, which must not excuse any final value."""

    def record(*gaps):
        curves = {"rounds": [0, 50, 100], "objective_gap": [1.0, *gaps]}
        return make_record(SPEC).model_copy(update={"curves": curves})

    seeds = [record(0.1 * i, 1e-6 * i) for i in range(1, 6)]
    comparison = Comparison(seeds[0], record(0.1001, final), record(0.2, final), seeds)
    assert comparison.verdict == verdict


def test_comparing_reads_each_evaluation_a_fixed_number_of_times(make_record):
    n_reads = 0

    class Round(int):
        __hash__ = int.__hash__

        def __eq__(self, other):
            nonlocal n_reads
            n_reads += 1
            return int(self) == other

    def record(value):
        curves = {"rounds": [*map(Round, range(500))], "objective_gap": [1.0] + [value] * 499}
        return make_record(SPEC).model_copy(update={"curves": curves})

    values = (1.0, 0.9, 1.3, 1.1, 1.05)
    comparison = Comparison(record(1.0), record(2.0), None, [*map(record, values)])
    assert comparison.in_spreads == pytest.approx(1 / statistics.stdev(values))
    assert n_reads < 50 * 500


@pytest.mark.parametrize("status", ["diverged", "failed"])
def test_a_run_that_no_longer_finishes_differs(make_record, status):
    repeated = make_record(SPEC, status, objective_gap=0.5)
    comparison = Comparison(make_record(SPEC, objective_gap=0.5), repeated, repeated)
    assert comparison.verdict == "different"


@pytest.mark.parametrize(
    ("repeated", "seeds", "verdict"),
    [
        (1.45, (1.0, 0.9, 0.9, 1.1, 1.1), "rounding"),
        (1.55, (1.0, 0.9, 0.9, 1.1, 1.1), "different"),
        (2.0, (1.0, 0.9, 0.9, 1.1), "rounding"),
        (2.0, (1.0,) * 5, "rounding"),
    ],
)
def test_an_unstable_run_stays_near_its_seeds(make_record, repeated, seeds, verdict):
    """A bug can make a run so unstable that a nudge moves it as far as the bug does."""
    stored, now, nudged, *others = (
        make_record(SPEC, objective_gap=value) for value in (1.0, repeated, 3.0, *seeds)
    )
    assert Comparison(stored, now, nudged, others).verdict == verdict
