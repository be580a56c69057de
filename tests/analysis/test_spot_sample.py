"""The sample of `run --check`, and its verdicts."""

from __future__ import annotations

import itertools
import math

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
