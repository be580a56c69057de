"""The tasks of the benchmark: built-in suites with a version, whose methods can be exchanged."""

from __future__ import annotations

import functools
import re
import tomllib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from teleport_bench.core.errors import UserError, brief, suggest_name
from teleport_bench.core.metrics import METRICS, Metric, after_ending
from teleport_bench.core.registry import PROBLEMS
from teleport_bench.problems.quadratic import Quadratic
from teleport_bench.suite.catalog import TASKS, built_in
from teleport_bench.suite.keys import has_links
from teleport_bench.suite.suite import Suite

GROUP = TASKS
"""The folder of the tasks among the suites, and of their results."""

PACKAGED_DATA = (None, "digits", "mnist5k")
"""The data sets that come with the installation; None is that of a synthetic problem."""

ALL = "all"
"""The word that stands for every task."""

CASE_STUDIES = ("cifar10-v2", "language-v2")
"""The tasks that are too costly for a search for each seed. They are shown beside the tasks that
have one, but do not count in their mean rank."""

FIXED_GRAPH, ANY_LINK = "fixed graph", "any link"
"""The tracks: whether a task's network only has the links of a graph, or all."""


@dataclass(frozen=True, eq=False)
class Task:
    """A problem, a network, a budget, seeds, a score, and the shared ranges of tuning."""

    name: str
    """The name with the version, such as "quadratic-v3"."""
    source: Mapping[str, Any]
    """The parsed suite file, whose methods are the baselines."""

    @property
    def suite(self) -> str:
        """The name of its suite."""
        return f"{GROUP}/{self.name}"

    @property
    def family(self) -> str:
        """The name without the version."""
        return self.name.rpartition("-v")[0]

    @property
    def per_seed(self) -> bool:
        """Whether each seed has a search of its own, so that intervals include its variance."""
        return bool(self.source["tune"].get("per_seed"))

    @property
    def seeds(self) -> list[int]:
        """The reported seeds, in the order of an entry's scores."""
        return sorted(self.source["grid"]["seed"])

    @property
    def track(self) -> str:
        """`FIXED_GRAPH` or `ANY_LINK`."""
        return FIXED_GRAPH if has_links(self.source) else ANY_LINK

    @property
    def methods_with_ranges(self) -> list[Mapping[str, Any]]:
        """The methods with a `tune` of their own, as another optimiser needs for its step size."""
        return [method for method in self.source["method"] if "tune" in method]

    def load(self, overrides: Sequence[str] = ()) -> Suite:
        """Return its suite, with overrides as for `--set`."""
        # With sorted keys it is the suite that its results store, which need not be planned again.
        return Suite.load(self.suite, overrides, sort_keys=True)

    @property
    def title(self) -> str:
        """What the task is, in one line."""
        return str(self.source["title"])

    @property
    def decider(self) -> str:
        """The rest of the sentence of its `about` that begins with "What decides is"."""
        match = re.search(r"What decides is (.+?)\.(\s|$)", self.source.get("about", ""))
        return match[1] if match else ""

    @property
    def quadratic(self) -> Quadratic | None:
        """Its problem, if that is a quadratic. Others may need data or plugins that are missing."""
        written = self.source["run"]["problem"]
        choice = {"name": written} if isinstance(written, str) else written
        if PROBLEMS.built_in_name(choice) != "quadratic":
            return None
        problem: Quadratic = PROBLEMS.build(PROBLEMS.resolve(choice))
        return problem

    @property
    def fixed(self) -> dict[str, Any]:
        """The keys of its suite that a version never changes."""
        return {key: self.source[key] for key in ("network", "run", "grid", "tune")}

    @property
    def score(self) -> str:
        """The metric of the models that the nodes hold: that of tuning, on the test set."""
        return re.sub("^validation_", "test_", self.source["tune"]["metric"])

    @property
    def averaged_score(self) -> str:
        """The metric that has the score after an average, when all nodes hold the same model."""
        return after_ending(self.score, "average")

    @property
    def metric(self) -> Metric:
        """How scores are shown and compared."""
        return METRICS[self.averaged_score]

    @property
    def is_gap(self) -> bool:
        """Whether the score is the gap to an exact minimum."""
        return self.score.startswith("objective_gap")

    @property
    def score_name(self) -> str:
        """The score in a few words, such as "test accuracy"."""
        return self.averaged_score.replace("_", " ")

    @property
    def data(self) -> str | None:
        """The name of its data set; None for a synthetic problem."""
        data = self.source["run"]["problem"].get("data")
        name: str | None = data["name"] if isinstance(data, dict) else data
        return name

    @property
    def needs_download(self) -> bool:
        """Whether its data are not part of the installation."""
        return self.data not in PACKAGED_DATA

    @property
    def needs_optimizer(self) -> bool:
        """Whether its runs have another optimiser than SGD."""
        return "optimizer" in self.source["run"]

    @property
    def fixed_update(self) -> tuple[str, float] | None:
        """The optimiser and the `clip` of all methods with a place; None if they may choose them.

        Both help on neural networks. But half of the methods cannot use an adaptive optimiser, and
        clipping biases those that correct for heterogeneous data.
        """
        if self.is_gap:
            return None
        run = self.source["run"]
        return run.get("optimizer", "sgd"), run.get("clip", 0.0)

    def facts(self) -> dict[str, str]:
        """Describe the task by a few short values, each under its heading."""
        run, network, tune = (self.source[key] for key in ("run", "network", "tune"))
        links = network.get("links", "")
        if isinstance(links, Mapping):
            links = f"{len(links['edges'])} links" if "edges" in links else links["name"]
        return {
            "nodes": str(run["nodes"]),
            "network": network.get("name", "its own") + (f" ({links})" if links else ""),
            "budget": run["rounds"],
            "trials": str(tune["trials"] * tune.get("studies", 1)),
            "score": self.score_name,
            "download": str(self.data) if self.needs_download else "none",
            "sweeps": str(tune.get("sweeps", 0) + tune.get("pair_sweeps", 0)),
        }


@functools.cache
def all_tasks() -> dict[str, Task]:
    """Return the tasks by name: first those that need no download, and the case studies last."""
    prefix = f"{GROUP}/"
    tasks = [
        Task(name.removeprefix(prefix), tomllib.loads(path.read_text("utf-8")))
        for name, path in built_in().items()
        if name.startswith(prefix)
    ]
    tasks.sort(key=lambda t: (t.name in CASE_STUDIES, t.needs_download, bool(t.data), t.family))
    return {task.name: task for task in tasks}


def choose_tasks(names: Iterable[str] = ()) -> list[Task]:
    """Look up tasks.

    Args:
        names: Their names. The version may be left out, and "all" stands for every task.
            Without any name, those that need no download are chosen.

    Returns:
        Each task once.

    Raises:
        UserError: If a name is unknown.
    """
    by_family = {task.family: task for task in all_tasks().values()}
    known = all_tasks() | by_family
    chosen: list[Task] = []
    for written in names:
        name = str(written).removeprefix(f"{GROUP}/")
        if name != ALL and name not in known:
            raise UserError(
                f"unknown task {brief(name)}{suggest_name(name, by_family)}; the tasks are "
                f"{', '.join(all_tasks())}"
            )
        chosen += all_tasks().values() if name == ALL else [known[name]]
    by_default = (task for task in all_tasks().values() if not task.needs_download)
    return [*dict.fromkeys(chosen or by_default)]
