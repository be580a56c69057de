"""Summaries over seeds, and paired comparisons: coverage of intervals, and valid bounds."""

import math

import numpy as np
import pytest
from hypothesis import assume, given
from hypothesis import strategies as st
from scipy import stats

from teleport_bench.report.statistics import (
    Comparison,
    Result,
    compare,
    compare_choices,
    summarise,
)

POSITIVE = st.floats(0.01, 1e4)
PAIRS = st.lists(st.tuples(POSITIVE, POSITIVE), min_size=2, max_size=12)


def exact(values):
    return [Result(v) for v in values]


def sides(pairs):
    a, b = zip(*pairs, strict=True)
    return exact(a), exact(b)


def clear(pairs, scale=float):
    """Check that the differences vary by more than rounding."""
    d = [scale(y) - scale(x) for x, y in pairs]
    return np.std(d) > 1e-6 * max(abs(v) for pair in pairs for v in map(scale, pair))


# Intervals


@pytest.mark.parametrize("log", [False, True])
@given(PAIRS)
def test_the_interval_equals_that_of_the_paired_t_test(log, pairs):
    """On the values, or on their logarithms if a difference is a ratio."""
    scale, back = (math.log, math.exp) if log else (float, float)
    assume(clear(pairs, scale))
    found = compare(*sides(pairs), "lower", log=log)
    d = [scale(y) - scale(x) for x, y in pairs]
    assert found.effect == pytest.approx(back(np.mean(d)), rel=1e-9, abs=1e-9)
    expected = stats.ttest_1samp(d, 0).confidence_interval(0.95)
    if max(map(abs, expected)) < 700 or not log:  # a float holds no more
        assert (found.low, found.high) == pytest.approx([*map(back, expected)], rel=1e-6, abs=1e-6)


def test_the_lower_end_under_censoring_has_the_nominal_coverage():
    """If values are cut off at a bound, the lower end of the interval is below the true effect."""
    rng = np.random.default_rng(0)
    repeats, n, truth = 3000, 5, 1.0
    below = []
    for _ in range(repeats):
        a, b = rng.normal(size=n), truth + rng.normal(size=n)
        limit = 1.5
        than = [Result(math.exp(min(y, limit)), bool(y > limit)) for y in b]
        found = compare(exact(np.exp(a)), than, "lower", log=True)
        below.append(found.low <= math.exp(truth))
    assert np.mean(below) >= 0.975 - 4 * math.sqrt(0.975 * 0.025 / repeats)


@given(PAIRS, st.sampled_from(["lower", "higher"]), st.booleans())
def test_exchanging_the_methods_reverses_the_comparison(pairs, better, log):
    a, b = sides(pairs)
    one, other = compare(a, b, better, log), compare(b, a, better, log)
    assert (one.wins, one.ties, one.losses) == (other.losses, other.ties, other.wins)
    assert one.p == other.p
    turn = (lambda v: 1 / v if v else math.inf) if log else (lambda v: -v)
    assert one.effect == pytest.approx(turn(other.effect), rel=1e-6)
    assert one.low == pytest.approx(turn(other.high), rel=1e-6, abs=1e-300)


@given(st.lists(st.tuples(st.integers(0, 3), st.integers(0, 3)), min_size=1, max_size=12))
def test_the_sign_test_is_the_exact_binomial_test_without_ties(pairs):
    found = compare(*sides(pairs), "higher")
    wins, losses = (sum(sign * (x - y) > 0 for x, y in pairs) for sign in (1, -1))
    assert (found.wins, found.losses, found.n) == (wins, losses, len(pairs))
    assert found.ties == len(pairs) - wins - losses
    if wins + losses:
        assert found.p == pytest.approx(stats.binomtest(wins, wins + losses).pvalue)
    else:
        assert found.p == 1


# Censored pairs

OVER = Result(300.0, censored=True)
WORST = Result(math.inf, censored=True)


def test_a_pair_with_one_censored_value_is_a_win_and_a_lower_bound():
    found = compare(exact([100, 150]), [OVER, OVER], "lower", log=True)
    assert (found.wins, found.ties, found.losses) == (2, 0, 0)
    assert found.effect == pytest.approx(math.sqrt(3 * 2))
    assert found.high == math.inf
    assert 0 < found.low < found.effect
    turned = compare([OVER, OVER], exact([100, 150]), "lower", log=True)
    assert (turned.wins, turned.ties, turned.losses, turned.low) == (0, 0, 2, 0)
    assert 1 / turned.effect == pytest.approx(found.effect)
    assert 1 / turned.high == pytest.approx(found.low)


@given(PAIRS, st.floats(0.1, 100))
def test_a_bound_of_the_effect_is_never_above_the_effect(pairs, limit):
    a, b = sides(pairs)
    cut = [Result(min(r.value, limit), r.value > limit) for r in b]
    assert compare(a, cut, "lower", log=True).effect <= compare(a, b, "lower", log=True).effect * (
        1 + 1e-9
    )


def test_seeds_censored_on_both_sides_give_no_interval_and_no_sign():
    found = compare([OVER, Result(100)], [OVER, OVER], "lower", log=True)
    assert (found.wins, found.ties, found.losses, found.unknown) == (1, 0, 0, 1)
    assert (found.effect, found.low, found.high) == (None, None, None)
    assert found.p == 1
    # one method stopped at 300 rounds; the other reached the target after 500
    assert compare(exact([500, 500]), [OVER, OVER], "lower", log=True).unknown == 2


def test_a_diverged_run_loses_without_a_number():
    found = compare(exact([1.0] * 6), [WORST, *exact([2.0] * 5)], "lower", log=True)
    assert (found.wins, found.effect, found.low) == (6, None, None)
    assert found.p == 2 / 2**6
    assert found.exceeds() is True
    found = compare(exact([0.5, 0.5]), [Result(-math.inf, True)] * 2, "higher")
    assert (found.wins, found.effect) == (2, None)


@pytest.mark.parametrize("value", [0.0, -1.0])
def test_values_that_are_not_all_positive_are_compared_by_differences(value):
    sides = exact([value, 1.0]), exact([2.0, 2.0])
    found = compare(*sides, "lower", log=True)
    assert found == compare(*sides, "lower")
    assert not found.ratio


@pytest.mark.parametrize(
    ("low", "high", "margin", "exceeds"),
    [
        (1.1, 2.0, None, True),
        (0.9, 2.0, None, None),
        (0.5, 0.9, None, False),
        (1.0, 2.0, None, None),  # the interval contains no effect
        (1.1, 2.0, 1.5, None),
        (1.1, 1.4, 1.5, False),
        (0.95, 2.0, 0.9, True),
        (2.0, math.inf, 1.5, True),
        (1.2, math.inf, 1.5, None),
        (0.0, 0.8, None, False),
    ],
)
def test_an_effect_exceeds_margins_below_its_interval(low, high, margin, exceeds):
    found = Comparison(5, 5, 0, 0, True, 0.0625, 1.3, low, high)
    assert found.exceeds(margin) is exceeds


@pytest.mark.parametrize(
    ("wins", "losses", "margin", "exceeds"),
    [(6, 0, None, True), (0, 6, None, False), (5, 0, None, None), (6, 0, 1.5, None)],
)
def test_without_interval_the_sign_test_decides_unless_there_is_a_margin(
    wins, losses, margin, exceeds
):
    p = stats.binomtest(wins, wins + losses).pvalue
    assert Comparison(6, wins, 0, losses, True, p).exceeds(margin) is exceeds


# Censored summaries


@given(st.lists(st.tuples(POSITIVE, st.booleans()), min_size=1, max_size=8))
def test_censored_values_are_excluded_from_means(runs):
    values, censored = map(list, zip(*runs, strict=True))
    found = summarise([Result(*run) for run in runs])
    assert found.censored == sum(censored)
    assert (found.mean is None) == any(censored)
    assert (found.bound is None) == (not any(censored))
    if any(censored):
        assert found.std is None
        assert found.bound == pytest.approx(np.mean(values))  # each below the true value
        assert found.text("{:.0f}").startswith("> ")
        assert "not reached" in found.text("{:.0f}")


@pytest.mark.parametrize(
    ("values", "censored", "text"),
    [
        ([4000, 1800, 2000, 4000, 3800], [1, 0, 0, 1, 0], "> 3120 (2 of 5 not reached)"),
        ([4000, 4000], [1, 1], "> 4000 (not reached)"),
        ([10, 30], [0, 0], "20 ± 14"),
    ],
)
def test_a_summary_counts_missed_targets(values, censored, text):
    found = summarise([*map(Result, values, map(bool, censored), strict=True)])
    assert found.text("{:.0f}") == text


def test_one_seed_has_no_interval_and_factors_may_have_an_infinite_one():
    assert compare(exact([1.0]), exact([2.0]), "lower").low is None
    found = compare(exact([1e-300, 1e300]), exact([1.0, 1.0]), "lower", log=True)
    assert found.high == math.inf


def test_a_diverged_run_wins_over_a_censored_one():
    found = summarise([Result(4000, censored=True), Result(math.nan)], ["finished", "diverged"])
    assert found.text("{:.0f}") == "diverged (1 of 2)"
    assert (found.bound, found.censored) == (None, 0)


# Several choices


@given(PAIRS.filter(clear), st.floats(0.1, 10))
def test_a_single_choice_is_a_plain_comparison_for_any_weight(pairs, weight):
    assert compare_choices([(weight, *sides(pairs))], "lower") == compare(*sides(pairs), "lower")
    twice = compare_choices([(weight, *sides(pairs))] * 2, "lower")
    plain = compare(*sides(pairs), "lower")
    for name in ("effect", "low", "high"):
        assert getattr(twice, name) == pytest.approx(getattr(plain, name), rel=1e-6, abs=1e-6)


def test_the_interval_over_choices_has_the_quantiles_of_the_mixture():
    rng = np.random.default_rng(0)
    weights = [0.5, 0.3, 0.2]
    choices = [
        (w, exact(rng.normal(m, s, 6)), exact(rng.normal(0, s, 6)))
        for w, m, s in zip(weights, (1.0, 3.0, -2.0), (0.5, 1.0, 0.2), strict=True)
    ]
    found = compare_choices(choices, "higher")
    drawn = []
    for w, a, b in choices:
        d = np.array([x.value - y.value for x, y in zip(a, b, strict=True)])
        t = rng.standard_t(5, size=round(w * 1_000_000))
        drawn.append(d.mean() + t * d.std(ddof=1) / math.sqrt(6))
    low, high = np.quantile(np.concatenate(drawn), [0.025, 0.975])
    assert (found.low, found.high) == pytest.approx((low, high), abs=0.02)
    singles = [compare(a, b, "higher") for _, a, b in choices]
    effects = [w * one.effect for w, one in zip(weights, singles, strict=True)]
    assert found.effect == pytest.approx(sum(effects))
    assert (found.wins, found.losses) == (singles[0].wins, singles[0].losses)


def test_a_choice_without_a_value_leaves_no_interval():
    fine = (0.9, exact([1.0, 2.0]), exact([3.0, 5.0]))
    found = compare_choices([fine, (0.1, [WORST, WORST], exact([3.0, 5.0]))], "lower")
    assert (found.wins, found.effect, found.low) == (2, None, None)


# Values that are known to lie between two


def test_values_known_by_two_bounds_count_if_the_bounds_do_not_overlap():
    early, late = Result(20.0, best=10.0), Result(30.0, best=20.0)
    found = compare([early, early, late], [late, early, early], "lower", log=True)
    assert (found.wins, found.ties, found.losses, found.unknown) == (1, 0, 1, 1)
    assert (
        compare([early], [Result(20.0)], "lower").wins == 0
    )  # it took 20 or less, so it may be equal
    assert compare([Result(20.0)], [late], "lower").wins == 1  # it is more than 20
    over = Result(25.0, censored=True)
    assert compare([early], [over], "lower").wins == 1
    assert compare([late], [over], "lower").unknown == 1


@given(PAIRS.filter(clear), st.lists(st.floats(0, 1), min_size=24, max_size=24), st.data())
def test_an_interval_contains_the_intervals_for_all_values_within_the_bounds(pairs, shares, data):
    """Intervals contain the truth for any true values within the bounds."""
    width = data.draw(st.floats(0.01, 0.5))
    a, b = ([Result(v, best=v * (1 - width)) for v in side] for side in zip(*pairs, strict=True))
    found = compare(a, b, "lower", log=True)
    assert found.low <= compare(*sides(pairs), "lower", log=True).low
    assert found.high >= compare(*sides(pairs), "lower", log=True).high
    moved = [
        [Result(r.value * (1 - width * s)) for r, s in zip(side, shares[k::2], strict=False)]
        for k, side in enumerate((a, b))
    ]
    truth = compare(*moved, "lower", log=True)
    assert found.wins <= truth.wins
    assert found.losses <= truth.losses


def test_a_time_that_may_be_zero_has_an_infinite_upper_end():
    start = [Result(20.0, best=0.0)] * 2
    found = compare(start, [Result(40.0, best=30.0), Result(50.0, best=40.0)], "lower", log=True)
    assert found.low > 0
    assert found.high == math.inf


# Summaries over seeds

NUMBERS = st.floats(-1e6, 1e6, allow_nan=False)


@given(st.lists(NUMBERS, min_size=2, max_size=20))
def test_mean_and_sample_standard_deviation_equal_numpy_s(values):
    summary = summarise(exact(values))
    assert summary.n == len(values)
    assert summary.states == ()
    assert summary.mean == pytest.approx(np.mean(values), rel=1e-12, abs=1e-9)
    assert summary.std == pytest.approx(np.std(values, ddof=1), rel=1e-9, abs=1e-7)


@given(st.lists(NUMBERS, min_size=2, max_size=8), st.randoms(use_true_random=False))
def test_the_order_of_the_runs_does_not_change_a_mean(values, random):
    shuffled = random.sample(values, len(values))
    assert summarise(exact(shuffled)).mean == summarise(exact(values)).mean


NAN = float("nan")


@pytest.mark.parametrize(
    ("values", "states", "text"),
    [
        ([1.0, 2.0], ["finished", "finished"], "1.50 ± 0.71"),
        ([0.25], ["finished"], "0.25"),
        ([1.0, NAN], ["finished", "diverged"], "diverged (1 of 2)"),
        ([NAN, NAN], ["diverged", "diverged"], "diverged"),
        ([NAN], ["failed"], "failed"),
        ([NAN], ["missing"], "missing"),
        (
            [NAN, 1.0, NAN, NAN],
            ["missing", "finished", "diverged", "failed"],
            "diverged (1 of 4), failed (1 of 4), missing (1 of 4)",
        ),
        ([], [], "missing"),
        ([0.5, NAN], ["finished", "finished"], "unknown (1 of 2)"),  # a record may lack a metric
    ],
)
def test_a_cell_only_has_a_number_if_every_run_finished(values, states, text):
    summary = summarise(exact(values), states)
    assert summary.text("{:.2f}") == text
    assert (summary.mean is None) == (set(states) != {"finished"} or NAN in values)
    assert (summary.std is None) == (summary.mean is None or len(values) == 1)
