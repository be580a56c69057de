"""Tables of results warn of the known flaws of their tasks."""

import copy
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


@pytest.mark.parametrize("is_drawn", [False, True])
def test_every_table_with_scores_has_the_warning(is_drawn):
    name = "quadratic-v3"
    source = copy.deepcopy(all_tasks()[name].source)
    source["run"]["problem"]["draw_optimum"] = is_drawn
    task = Task(name, source)
    first, *others = baselines(task)
    entries = [dataclasses.replace(first, is_baseline=False), *others]
    tables = Ranking([Standings.of(task, entries)]).tables
    for table in ("places", "scores", name):
        has_warning = f"the minimum of {name} lies at the origin" in " ".join(tables[table].notes)
        assert has_warning != is_drawn
