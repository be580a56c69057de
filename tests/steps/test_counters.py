"""A step may count its calls in a variable that outlives the run, unless it uses the count."""

import sys

import pytest

import teleport_bench as tb

pytestmark = pytest.mark.filterwarnings("ignore:teleport_bench.*(changes|one by one)")

CALLS = 0
STATS = {"calls": 0}


class Tally:
    calls = 0


def count_globally():
    global CALLS
    CALLS += 1
    return CALLS


def count_in_dict():
    STATS["calls"] += 1
    return STATS["calls"]


def count_in_class():
    Tally.calls += 1
    return Tally.calls


def closure():
    calls = 0

    def count_in_closure():
        nonlocal calls
        calls += 1
        return calls

    return count_in_closure


def run(count, factor, rounds=10):
    """Run D-SGD whose gradients are multiplied by `factor` of the count and the round."""

    @tb.ALGORITHMS.register("counted")
    class Counted(tb.Algorithm):
        label = "Counted"

        def step(self, state, r):
            g = r.combine((factor(count(), r), r.gradient(state["x"])))
            return state | {"x": r.sgd_mix(state["x"], g, state.get("momentum"))}

    settings = {"nodes": 4, "problem": "quadratic", "lr": 0.1, "rounds": rounds}
    return tb.run(tb.RunSpec(algorithm="counted", **settings))


@pytest.mark.parametrize("count", [count_globally, count_in_dict, count_in_class, closure()])
def test_an_unused_count_is_that_of_the_real_rounds_and_changes_no_result(count):
    before = count()
    record = run(count, lambda *_: 1.0)
    assert count() == before + 10 + 1
    plain = tb.run(tb.RunSpec(algorithm="dsgd", nodes=4, problem="quadratic", lr=0.1, rounds=10))
    assert record.final("objective") == pytest.approx(plain.final("objective"))


def hides_errors(calls, _):
    try:
        return 1.0 if calls < 10**6 else 0.5
    except TypeError:
        return 1.0


@pytest.mark.parametrize(
    "factor",
    [
        lambda calls, _: 1 / calls,
        lambda calls, _: 0.5 if calls > 10**6 else 1.0,  # only after many runs
        lambda calls, _: 0.5 if calls == 10**6 else 1.0,
        lambda calls, r: 1 / calls if r.t == 0 else 1.0,
        lambda calls, r: 1 / calls if r.t == 190 else 1.0,
        hides_errors,
    ],
)
def test_a_count_that_is_used_is_refused_and_left_as_it_was(factor, monkeypatch):
    monkeypatch.setattr(sys.modules[__name__], "CALLS", 7)
    with pytest.raises(tb.UserError, match=r"changes .*CALLS.*: keep it in the state"):
        run(count_globally, factor, rounds=200)
    assert CALLS == 7
