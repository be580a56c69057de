"""The time that --dry-run extrapolates, on a clock that only rounds and evaluations advance."""

import time

import pytest

import teleport_bench as tb
from teleport_bench.engine.fleet import Fleet
from teleport_bench.engine.round import TorchEngine
from teleport_bench.execution import timed_sample
from teleport_bench.execution.duration import core_seconds
from teleport_bench.execution.timed_sample import timed_seconds

SPEC = tb.RunSpec(
    algorithm="dsgd", nodes=4, problem="quadratic", lr=0.01, rounds=300, eval_every=60
)


def estimate(fleets, repeats=1):
    costs = [core_seconds(specs) for specs in fleets]
    return timed_seconds(fleets, costs, [repeats] * len(fleets), compiled=False)


@pytest.fixture
def clock(monkeypatch):
    """Let a round take a second, and an evaluation ten."""
    now, advance, evaluate = [0.0], TorchEngine.advance, Fleet.evaluate

    def rounds(self, state, block, first, last):
        now[0] += last - first
        return advance(self, state, block, first, last)

    def evaluation(self, t, *arguments, **options):
        with self.context.phases("metric"):
            now[0] += 10 * (t in self.runs[0].evaluations())
        evaluate(self, t, *arguments, **options)

    monkeypatch.setattr(time, "perf_counter", lambda: now[0])
    monkeypatch.setattr(TorchEngine, "advance", rounds)
    monkeypatch.setattr(Fleet, "evaluate", evaluation)
    monkeypatch.setattr(timed_sample, "SAMPLE_SECONDS", 0.01)
    return now


def test_a_few_rounds_stand_for_all_fleets_rounds_and_evaluations(clock):
    fleets = [[SPEC.varied(seed=seed)] for seed in range(20)]
    assert estimate(fleets, repeats=3) == pytest.approx(3 * 20 * (300 + 6 * 10))
    assert clock[0] < 300


@pytest.mark.usefixtures("clock")
def test_unequal_fleets_are_drawn_without_favouring_the_long_ones():
    lengths = [60] * 30 + [600] * 10 + [6000] * 2
    fleets = [[SPEC.varied(rounds=rounds, eval_every=rounds)] for rounds in lengths]
    assert estimate(fleets) == pytest.approx(sum(lengths) + 20 * len(lengths), rel=0.2)


def test_a_run_that_fails_leaves_its_error_to_the_real_command(monkeypatch):
    monkeypatch.setattr(TorchEngine, "advance", lambda *_: 1 / 0)
    assert estimate([[SPEC]]) is None


def test_a_tiny_problem_is_not_trained_for_all_of_its_rounds(clock, monkeypatch):
    monkeypatch.setattr(timed_sample, "SAMPLE_SECONDS", 0.2)
    long = SPEC.varied(rounds=200_000, eval_every=100_000)
    monkeypatch.setattr(timed_sample, "core_seconds", lambda *_, **__: 0.1)  # as for C++
    assert estimate([[long]]) > 200_000
    assert clock[0] < 3000
