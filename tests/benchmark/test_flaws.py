"""Tables of results warn of the known flaws of their tasks."""

import dataclasses

import pytest

from teleport_bench.benchmark.entries import baselines
from teleport_bench.benchmark.flaws import flaws_of
from teleport_bench.benchmark.ranking import Ranking
from teleport_bench.benchmark.ranks import Standings
from teleport_bench.benchmark.tasks import Task, all_tasks
from teleport_bench.core.registry import PROBLEMS


@pytest.mark.parametrize("family", ["paper", "curvature", "spectrum", "regression"])
def test_a_task_has_the_warning_if_its_minimum_is_at_the_origin(family):
    problem = {"name": "quadratic", "family": family, "dim": 3}
    optimum = PROBLEMS.build(PROBLEMS.resolve(problem)).world(0, 4).optimum
    warnings = [*flaws_of([Task("tiny-v2", {"run": {"problem": problem}})])]
    assert len(warnings) == (not optimum.any())


@pytest.mark.parametrize("name", ["quadratic-v1", "quadratic_torus-v2", "logistic-v2"])
def test_every_table_with_scores_has_the_warning(name):
    task = all_tasks()[name]
    first, *others = baselines(task)
    entries = [dataclasses.replace(first, is_baseline=False), *others]
    tables = Ranking([Standings.of(task, entries)]).tables
    for table in ("places", "scores", name):
        has_warning = f"the minimum of {name} lies at the origin" in " ".join(tables[table].notes)
        assert has_warning == name.startswith("quadratic")
