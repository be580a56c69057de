"""Tasks that users bring: a suite whose methods are the baselines, and that follows the rules."""

from __future__ import annotations

import dataclasses
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from teleport_bench.benchmark.contestants import assignments
from teleport_bench.benchmark.tasks import Task, choose_tasks
from teleport_bench.core.errors import UserError, brief
from teleport_bench.core.metrics import TO_TARGET, of_test_set
from teleport_bench.problems.base import usual_metrics
from teleport_bench.report.table_checks import check_tables
from teleport_bench.spec.components import build_problem
from teleport_bench.spec.lengths import read_limits
from teleport_bench.suite.keys import ITEMS, override
from teleport_bench.suite.settings import check_name
from teleport_bench.suite.suite import Suite

UNNAMED = "task"
"""The name of a task that is given as a dict without a `name`."""

NAME = re.compile(r"[\w. +-]{1,64}")
"""The names of tasks. They are also those of files, and parts of links and of labels in LaTeX."""

RESERVED = ("places", "scores", "tasks")
"""The names of other tables of a ranking."""

EXPECTED = ("[run] ending ", "each method lacks it")
"""Words of warnings that a task is spared. The rules let a method decline the ending, and a setting
of `[tune]` may be meant for methods that are ranked later.
"""

Written = str | Path | Mapping[str, Any]
"""A task as it is given: the name of a built-in one, a suite file, or the keys of such a file."""


@dataclass(frozen=True, eq=False)
class OwnTask(Task):
    """A user's task, whose baselines are tuned and run where it is ranked."""

    written: str | Mapping[str, Any]
    """The path of its file, or its keys."""
    adjustments: Sequence[str] = ()
    """Overrides as for `--set`, by which it scores the models of the nodes and not their mean."""

    @classmethod
    def read(cls, written: Written) -> OwnTask:
        """Load a suite as a task. Raises UserError if it is invalid or breaks a rule."""
        name = UNNAMED
        if isinstance(written, Mapping):
            name = written.get("name", UNNAMED)
            written = {key: written[key] for key in written if key != "name"}
        else:
            written = str(written)
        suite = _load(name, written, ())
        _check_name(suite.name)
        task = cls(suite.name, suite.source, written)
        if adjustments := _scoring_local_models(task, suite):
            suite = _load(name, written, adjustments)
            task = dataclasses.replace(task, source=suite.source, adjustments=adjustments)
        if mistakes := [*_mistakes(task, suite)]:
            raise UserError("\n".join(f"{suite.name}: {text}" for text in mistakes))
        return task

    @property
    def suite(self) -> str:
        """The path of its file, or else its name."""
        return self.written if isinstance(self.written, str) else self.name

    @property
    def fixed_update(self) -> None:
        """None: its baselines may have any optimiser, and may clip."""
        return None

    @property
    def needs_download(self) -> bool:
        """False: it brings its data."""
        return False

    @property
    def methods_with_ranges(self) -> list[Mapping[str, Any]]:
        """None: loading has replaced the `tune` of each baseline by its whole search space."""
        return []

    def load(self, overrides: Sequence[str] = ()) -> Suite:
        """Return its suite; for another method, without what only concerns the baselines."""
        dropped = [f"{key}=[]" for key in ITEMS if overrides and key in self.source]
        suite = _load(self.name, self.written, [*self.adjustments, *overrides, *dropped])
        suite.search_warnings = [
            text for text in suite.search_warnings if not any(each in text for each in EXPECTED)
        ]
        return suite


def read_tasks(written: Iterable[Written] = ()) -> list[Task]:
    """Look up built-in tasks as `choose_tasks` does, and load the user's own ones.

    Raises:
        UserError: If a name is unknown, or an own task is invalid or has the name of another.
    """
    tasks: list[Task] = []
    for each in written:
        is_own = not isinstance(each, str) or each.endswith(".toml")
        tasks += [OwnTask.read(each)] if is_own else choose_tasks([str(each)])
    tasks = [*dict.fromkeys(tasks)] or choose_tasks()
    for name, count in Counter([*RESERVED, *(task.name for task in tasks)]).items():
        if count > 1:
            raise UserError(f"the name '{name}' is taken by another task or a table: rename it")
    return tasks


def _load(name: str, written: str | Mapping[str, Any], overrides: Sequence[str]) -> Suite:
    if isinstance(written, str):
        return Suite.load(written, overrides, check=check_tables)
    source = _copy_of_tables(written)
    for text in overrides:
        override(source, text)
    # its module may have changed since `tb.from_module` has hashed it
    return Suite.from_source(name, source, check=check_tables).renewed()


def _check_name(name: object) -> None:
    """Raise UserError unless all files of a ranking can be named after a task."""
    if not (isinstance(name, str) and NAME.fullmatch(name)):
        raise UserError(
            f"the name of a task is also that of its table and figure, got {brief(name)}: use at "
            "most 64 letters, digits, spaces and the signs . _ + -"
        )
    check_name(name)


def _scoring_local_models(task: Task, suite: Suite) -> list[str]:
    """Return overrides that replace a score of the mean model by its form for the local models.

    Both agree after the final average. But if a method declines that, no node has the mean model.
    """
    if suite.spec.tune is None or not suite.planned():
        return []
    problem = build_problem(suite.planned()[0].spec.problem)
    metric, score = f"{suite.spec.tune.metric}_rows", f"{task.score}_rows"
    if not {metric, score} <= {*usual_metrics(problem), *problem.on_request}:
        return []
    changes: dict[str, Any] = {"tune.metric": metric}
    requested = suite.spec.run.get("metrics", ())
    if score in problem.on_request and score not in requested:
        changes["run.metrics"] = [*requested, score]
    return [*assignments(changes)]


def _copy_of_tables(table: Mapping[str, Any]) -> dict[str, Any]:
    """Copy nested dicts, but not their other values, which may be modules and data."""
    return {k: _copy_of_tables(v) if type(v) is dict else v for k, v in table.items()}


def _mistakes(task: Task, suite: Suite) -> Iterator[str]:
    """Yield what keeps a suite from comparing methods as the benchmark does, with remedies."""
    spec = suite.spec
    if not spec.method:
        yield "its methods are the baselines: add a [[method]]"
    if "time" not in read_limits(spec.run.get("rounds")):
        yield 'methods are ranked at equal time: set a budget in [run], as in rounds = "60 s"'
    if spec.run.get("ending") != "average":
        yield 'the score is that of the models of all nodes: set ending = "average" in [run]'
    if list(spec.grid) != ["seed"] or len(spec.grid["seed"]) < 2 or spec.set:
        yield (
            "a task is one problem with several seeds: give [grid] only seeds, as in "
            "seed = [0, 1, 2, 3, 4], and set all else in [run]"
        )
    for number, method in enumerate(spec.method, 1):
        if keys := sorted(method.keys() & {"grid", "problem", "nodes", "rounds", "seed", "stop"}):
            yield f"method {number} sets {keys[0]}, but all methods have one task: remove it"
    if "stop" in spec.run:
        yield "every run spends the whole budget: remove stop from [run]"
    if spec.tune is None or spec.tune.trials is None:
        yield 'every method gets equal tuning: add [tune] with trials and strategy = "climb"'
    elif spec.tune.metric in TO_TARGET or of_test_set(spec.tune.metric):
        yield (
            f"[tune] cannot choose by {spec.tune.metric}: use a final score that is not of the "
            "test set, such as validation_accuracy_rows"
        )
    elif runs := [
        run for run in suite.planned() if task.score not in run.spec.resolve().known_metrics()
    ]:
        remedy = f"the problem has no {task.score}, so choose by another metric in [tune]"
        if task.score in build_problem(runs[0].spec.problem).on_request:
            remedy = f'add metrics = ["{task.score}"] to [run]'
        yield f"the score is not recorded: {remedy}"
