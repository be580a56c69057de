"""A budget of seconds on a known data set is planned without reading it."""

from __future__ import annotations

import pytest

import teleport_bench as tb
from teleport_bench.core.registry import DATA, clear_component_caches


@pytest.fixture(autouse=True)
def _without_data(monkeypatch: pytest.MonkeyPatch) -> None:
    clear_component_caches()
    monkeypatch.setattr(DATA, "build", lambda choice: pytest.fail(f"{choice} was read"))


@pytest.mark.parametrize(
    ("model", "data", "count"),
    [
        ("gn_lenet", "cifar10", 85_354),
        ("lenet", "mnist", 44_470),
        ({"name": "resnet20", "norm": "batch"}, "cifar10", 272_474),
    ],
    ids=str,
)
def test_parameters_are_counted_from_the_shape_of_the_images(model, data: str, count: int) -> None:
    problem = {"name": "classification", "model": model, "data": data}
    spec = tb.RunSpec(algorithm="dsgd", nodes=2, problem=problem, lr=0.1, rounds=1)
    assert spec.resolve().problem.planned_n_params == count


def test_dsgd_gets_the_rounds_that_a_slow_link_of_the_published_suite_allows() -> None:
    runs = tb.Suite.load("published/unequal_machines_2026").planned()
    rounds = {run.spec.rounds for run in runs if run.label.startswith("D-SGD")}
    assert rounds == {int(600 / (3 * 4 * 85_354 / 36_364))}
