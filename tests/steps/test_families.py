"""Runs with other options of a plugin share facts and fleets only if their calls are equal."""

import math

import pytest
import torch

import teleport_bench as tb
from teleport_bench.core.digests import digest_of
from teleport_bench.engine.groups import group

VALUES = (1.0, 0.3, 0.8)
OUTSIDE = {"gamma": 1.0}


def register(update, *, init=None, **members):
    """Register D-SGD whose gossip is `update(self, y, r)`, with the options gamma and eps."""

    def __init__(self, *, gamma: float = 1.0, eps: float = 0.01):  # noqa: N807
        if not 0 < gamma <= 1:
            raise ValueError("gamma must be in (0, 1]")
        self.gamma, self.eps = float(gamma), eps
        if init:
            init(self, gamma)

    def step(self, state, r):
        y = r.sgd_step(state["x"], r.gradient(state["x"]), state.get("momentum"))
        return state | {"x": update(self, y, r)}

    members |= {"__init__": __init__, "step": step, "__doc__": "A plugin.", "label": "Mine"}
    members["__module__"] = __name__
    tb.ALGORITHMS.register("mine")(type("Mine", (tb.Algorithm,), members))


def specs_of(values=VALUES, **settings):
    shared = {"nodes": 5, "problem": {"name": "quadratic", "dim": 7}, "lr": 0.05, "rounds": 70}
    return [
        tb.RunSpec(algorithm={"name": "mine", "gamma": value}, **shared | settings)
        for value in values
    ]


def check_same_as_alone(specs, **how):
    together = tb.run_fleet(specs, "cpu", **how)
    for spec, record in zip(specs, together, strict=True):
        assert record.status == "finished", record.error
        assert record.curves == tb.run(spec, "cpu", **how).curves
    return together


def damped(self, y, r):
    return r.combine((1, y), (self.gamma, r.differences(y)))


def in_place(self, y, r):
    mixed = r.mix(y)
    alias = mixed
    alias *= self.gamma
    return mixed + (1 - self.gamma) * y


def derived(self, gamma):
    self.root = math.sqrt(gamma)


FREE = {
    "a coefficient": (damped, None),
    "a multiple of the step size": (
        lambda self, y, r: r.combine((1, r.mix(y)), (-r.lr * self.gamma**2, y)),
        None,
    ),
    "a factor of a tensor": (lambda self, y, r: y + self.gamma * (r.mix(y) - y), None),
    "in place": (in_place, None),
    "computed by the constructor": (
        lambda self, y, r: r.combine((1, y), (self.root, r.differences(y))),
        derived,
    ),
    "beside a fixed number": (
        lambda self, y, r: damped(self, y, r).clamp(-1 / self.eps, 1 / self.eps),
        None,
    ),
    "by the round": (
        lambda self, y, r: r.combine((1, y), (self.gamma ** (r.t % 3), r.differences(y))),
        None,
    ),
}


@pytest.mark.parametrize("compile_", ["off", "auto"])
@pytest.mark.parametrize(("update", "init"), FREE.values(), ids=FREE)
def test_runs_that_differ_in_a_free_number_share_a_fleet_and_keep_their_bits(
    update, init, compile_
):
    register(update, init=init)
    specs = specs_of(momentum=0.5)
    assert group(specs) == [specs]
    records = check_same_as_alone(specs, compile=compile_)
    assert len({record.final("objective_gap") for record in records}) == len(VALUES)


def test_a_family_is_examined_once():
    register(damped)
    specs = [*specs_of(momentum=0.5), *specs_of((0.4,), momentum=0.9, rounds=300)]
    assert len({id(spec.resolve().step_facts) for spec in specs}) == 1


class Options:
    pass


@pytest.mark.parametrize("init", [None, lambda self, _: setattr(self, "options", Options())])
def test_a_family_does_not_change_the_version_of_its_class(init):
    register(damped, init=init)
    before = digest_of(tb.ALGORITHMS["mine"].component)
    check_same_as_alone(specs_of())
    assert digest_of(tb.ALGORITHMS["mine"].component) == before


def twice_if(is_twice):
    return lambda self, y, r: r.mix(r.mix(y)) if is_twice(self) else r.mix(y)


def keep_outside(_, gamma):
    OUTSIDE["gamma"] = gamma


DECIDING = {
    "a comparison": (twice_if(lambda self: self.gamma < 0.5), None),
    "a rounded number": (twice_if(lambda self: round(self.gamma) == 0), None),
    "a key": (twice_if(lambda self: self.gamma in {0.3}), None),
    "a string": (twice_if(lambda self: f"{self.gamma}" == "0.3"), None),
    "a flag of the constructor": (
        twice_if(lambda self: self.is_small),
        lambda self, gamma: setattr(self, "is_small", gamma < 0.5),
    ),
    "a closure": (
        twice_if(lambda self: self.is_small()),
        lambda self, gamma: setattr(self, "is_small", lambda: gamma < 0.5),
    ),
    "a global variable": (twice_if(lambda _: OUTSIDE["gamma"] < 0.5), keep_outside),
}


@pytest.mark.parametrize(("update", "init"), DECIDING.values(), ids=DECIDING)
def test_an_option_that_decides_the_calls_is_costed_by_its_value(update, init):
    register(update, init=init)
    records = check_same_as_alone(specs_of())
    once = 70 * 5 * 2 * 7 * 4  # rounds, nodes, neighbours, parameters and their bytes
    assert [record.final("bytes_total") for record in records] == [once, 2 * once, once]
    rounds = [spec.rounds for spec in specs_of(rounds=f"{once // 5} B")]
    assert rounds == [70, 35, 70]


def test_a_number_that_decides_who_works_is_not_free():
    def finishes(self, n_nodes, _seed):
        return (torch.arange(n_nodes) < self.gamma * n_nodes).numpy()[None]

    register(damped, finishes=finishes)
    records = check_same_as_alone(specs_of())
    assert [record.final("gradients") for record in records] == [70 * 5, 70 * 2, 70 * 4]


def test_a_step_that_asks_for_the_type_of_a_number_gets_a_float():
    register(lambda self, y, r: damped(self, y, r) if isinstance(self.gamma, float) else y)
    assert len(group(specs_of())) == len(VALUES)


def test_a_step_that_keeps_a_number_gets_a_float():
    kept = []
    register(lambda self, y, r: kept.append(self.gamma) or damped(self, y, r))
    tb.run_fleet(specs_of(), "cpu")
    assert kept == [value for value in VALUES for _ in range(70)]


def test_a_value_that_cancels_a_hidden_mean_does_not_hide_it_for_others():
    register(lambda self, y, r: r.mix(y) + (1 - self.gamma) * (y.mean(0) - y))
    couples = [spec.resolve().users_code().couples_rows for spec in specs_of()]
    assert couples == [False, True, True]


@pytest.mark.parametrize("use", [math.sqrt, abs, torch.tensor, lambda gamma: min(gamma, 0.5)])
def test_a_late_use_of_a_value_separates_the_runs(use):
    def update(self, y, r):
        return r.combine((1, y), (use(self.gamma) if r.t > 140 else 1, r.differences(y)))

    register(update)
    with pytest.warns(tb.TeleportWarning, match="one by one"):
        check_same_as_alone(specs_of(rounds=150))


def or_else(convert):
    def use(gamma):
        try:
            return convert(gamma)
        except Exception:
            return 0.5

    return use


@pytest.mark.parametrize(
    "use", [or_else(float), or_else(torch.tensor), lambda x: x if isinstance(x, float) else 0.5]
)
def test_a_step_that_would_hide_a_late_error_gets_a_float(use):
    def update(self, y, r):
        return r.combine((1, y), (use(self.gamma) if r.t > 140 else 1, r.differences(y)))

    register(update)
    check_same_as_alone(specs_of(rounds=150))


def test_only_the_run_that_divides_by_zero_fails():
    register(lambda self, y, r: r.combine((1, y), (0.1 / (1 - self.gamma), r.differences(y))))
    with pytest.warns(tb.TeleportWarning, match="one by one"):
        records = tb.run_fleet(specs_of((0.3, 1.0, 0.8)), "cpu")
    assert [record.status for record in records] == ["finished", "failed", "finished"]
