"""Step-size schedules: their end points, their shape, and the warm-up."""

import itertools

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from teleport_bench.core.registry import SCHEDULES

ROUNDING = 8 * 2.0**-53
"""Of a cosine factor: 2 pi / 2 from the angle, and the cosine, two products and three sums."""
OPTIONS = {"step": {"milestones": [20, 30]}}


def schedule(name, rounds, **options):
    choice = SCHEDULES.resolve({"name": name, **OPTIONS.get(name, {}), **options})
    return SCHEDULES.build(choice, rounds)


@pytest.mark.parametrize("name", SCHEDULES.names())
@settings(deadline=None)
@given(rounds=st.integers(1, 60), warmup=st.integers(0, 70))
def test_every_factor_is_between_zero_and_one(name, rounds, warmup):
    factor = schedule(name, rounds, warmup=warmup)
    assert all(0 <= factor(t) <= 1 for t in range(rounds + 1))


@pytest.mark.parametrize("name", SCHEDULES.names())
@settings(deadline=None)
@given(rounds=st.integers(1, 60), warmup=st.integers(0, 19))
def test_the_warm_up_rises_in_equal_steps_to_one(name, rounds, warmup):
    factor = schedule(name, rounds, warmup=warmup)
    assert [factor(t) for t in range(warmup)] == [(t + 1) / (warmup + 1) for t in range(warmup)]
    assert factor(warmup) == 1


@settings(deadline=None)
@given(st.integers(1, 1000), st.integers(0, 2000))
def test_a_constant_schedule_is_one_in_every_round(rounds, t):
    assert schedule("constant", rounds)(t) == 1


@settings(deadline=None)
@given(st.integers(1, 200), st.integers(0, 50), st.floats(0, 1))
def test_a_cosine_falls_from_one_after_the_warm_up_to_its_final_value(span, warmup, final):
    rounds = warmup + span
    factor = schedule("cosine", rounds, warmup=warmup, final=final)
    values = [factor(t) for t in range(warmup, rounds + 1)]
    assert abs(values[0] - 1) <= ROUNDING
    assert values[-1] == final
    assert all(b <= a + 2 * ROUNDING for a, b in itertools.pairwise(values))
    for early, late in zip(values, reversed(values), strict=True):
        assert abs((early + late) / 2 - (1 + final) / 2) <= ROUNDING


def test_a_step_schedule_drops_to_a_tenth_by_default():
    assert schedule("step", 50)(20) == 0.1


@settings(deadline=None)
@given(st.permutations([5, 12, 12, 40]), st.integers(0, 60))
def test_the_order_of_milestones_does_not_matter(milestones, t):
    factor = schedule("step", 60, milestones=milestones, factor=0.5)
    assert factor(t) == 0.5 ** ((t >= 5) + 2 * (t >= 12) + (t >= 40))


def test_a_step_schedule_keeps_its_milestones_after_the_warm_up():
    factor = schedule("step", 50, milestones=[10], factor=0.5, warmup=4)
    assert [factor(t) for t in (0, 3, 4, 9, 10)] == [0.2, 0.8, 1, 1, 0.5]


def test_inverse_time_is_a_over_t_plus_b():
    a = 50
    b = 2000
    factor = schedule("inverse_time", 100, offset=b)
    assert [a / b * factor(t) for t in range(100)] == pytest.approx(
        [a / (t + b) for t in range(100)]
    )


def test_a_trapezoid_is_torchs_linear_decay_after_a_constant_step_size():
    optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)], lr=1.0)
    linear = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, total_iters=10)
    falling = []
    for _ in range(10):
        falling += linear.get_last_lr()
        optimizer.step()
        linear.step()
    factor = schedule("trapezoid", 43, decay=0.25, warmup=3)
    assert [*map(factor, range(43))] == pytest.approx([0.25, 0.5, 0.75, *[1.0] * 30, *falling])


def test_a_trapezoid_without_a_decay_is_constant_after_its_warmup():
    factor = schedule("trapezoid", 8, decay=0, warmup=3)
    assert [*map(factor, range(8))] == [0.25, 0.5, 0.75, *[1.0] * 5]
