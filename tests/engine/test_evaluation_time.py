"""The warning about evaluations that take longer than the rounds."""

import pytest

import teleport_bench as tb
from teleport_bench.engine.evaluation_time import EvaluationWatch
from teleport_bench.engine.fleet import Fleet

DIGITS = {"name": "classification", "model": "logistic", "data": "digits"}
SPEC = tb.RunSpec(algorithm="dsgd", nodes=2, problem=DIGITS, lr=0.1, rounds=100, eval_every=10)


def watch():
    return EvaluationWatch(SPEC.resolve(), range(0, 101, 10))


def test_slow_evaluations_cause_one_warning_with_remedies():
    watching = watch()
    with pytest.warns(RuntimeWarning, match="eval_every.*eval_samples"):
        watching.check(10, {"metric": 40.0, "gradient": 15.0})
    watching.check(20, {"metric": 60.0, "gradient": 30.0})


@pytest.mark.filterwarnings("error")
def test_there_is_no_warning_for_short_runs_or_for_the_first_evaluation():
    watch().check(100, {"metric": 2.0, "gradient": 0.1})
    watch().check(10, {"metric": 40.0, "gradient": 30.0})  # in the end 220 and 300 seconds


def test_a_run_warns():
    fleet = Fleet([SPEC])
    fleet.phases["metric"] = 1e6
    with pytest.warns(RuntimeWarning, match="evaluations take more time than training"):
        fleet.advance()
