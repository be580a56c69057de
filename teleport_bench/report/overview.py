"""Pages over all suites of a folder: an index, and "Methods across suites".

The index lists the suites and the papers' claims. The other page (`report --leaderboard`) ranks
methods over the tasks of many suites, at equal rounds, gradients and bytes.
"""

from __future__ import annotations

import bisect
import json
import math
import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from teleport_bench.core.earlier_names import keep_earlier_names
from teleport_bench.core.errors import UserError
from teleport_bench.core.metrics import METRICS, TO_TARGET, Metric
from teleport_bench.core.seeds import generator
from teleport_bench.record.store import SUITE_FILE, Store, records_folder
from teleport_bench.report.build import address, template
from teleport_bench.report.folders import CLAIMS_FILE, LEADERBOARD, PAGE, TRIALS, open_report
from teleport_bench.report.items.claim_tables import stored_verdict
from teleport_bench.report.items.claims import MIN_SEEDS, Key
from teleport_bench.report.results import ReportedRun, Results, grouped
from teleport_bench.report.statistics import CONFIDENCE, Result, t_interval
from teleport_bench.report.table import equation
from teleport_bench.spec.run import build_algorithm
from teleport_bench.suite.settings import order, value_of, varying

SUBJECTS = {
    "versus": "TELEPORTATION against D-SGD",
    "paper": "The paper's experiments",
    "when": "When to use TELEPORTATION",
    "beyond": "Beyond the paper",
    "": "Methods and conditions",
    "scale": "Large networks",
}
"""Headings of the folders of built-in suites, in their order; other folders follow by name."""


def index(folder: Path) -> str:
    """Render the index of all suites in a folder.

    Args:
        folder: The folder that suites were run into, such as `results`.

    Returns:
        The page as HTML.

    Raises:
        UserError: If the folder has no results, or damaged ones.
    """
    suites = [
        _read_suite(folder, at) for place in suite_folders(folder) for at in Store(place).reports()
    ]
    if not suites:
        raise UserError(f"{folder} has no results of suites: choose the --out folder of a run")
    by_subject = grouped(suites, lambda suite: str(suite["name"]).rpartition("/")[0])
    ordered = {subject: by_subject.get(subject, []) for subject in (*SUBJECTS, *by_subject)}
    return template("index.html.j2").render(
        leaderboard=(folder / LEADERBOARD).is_file(),
        papers=_collect_paper_claims([suite for group in ordered.values() for suite in group]),
        subjects={SUBJECTS.get(name, name): group for name, group in ordered.items() if group},
    )


def _collect_paper_claims(suites: Sequence[dict[str, Any]]) -> dict[str, list[dict[str, Any]]]:
    """Group the claims of papers by their sentence, omitting suites that ran with `--set`.

    An untested claim, or one of a small variant whose full suite is present, is only listed if no
    other suite has tested the same sentence.
    """
    names = {suite["name"] for suite in suites}
    claims = (claim for suite in suites for claim in suite["claims"])
    of_papers = (c for c in claims if c["source"] == "paper" and "=" not in c["suite"])

    def is_preferred(claim: dict[str, Any]) -> bool:
        full_name = claim["suite"].removesuffix("-small")
        is_superseded = full_name != claim["suite"] and full_name in names
        return claim["verdict"] != "not tested" and not is_superseded

    by_sentence = grouped(of_papers, lambda claim: str(claim["sentence"]))
    # If no suite has tested a sentence properly, all of its claims are listed.
    return {text: [*filter(is_preferred, group)] or group for text, group in by_sentence.items()}


def suite_folders(folder: Path) -> list[Path]:
    """Return the results folders of suites in alphabetical order, without variants from `--set`."""
    folders = sorted(path.parent for path in folder.rglob(SUITE_FILE))
    return [
        path
        for path in folders
        if records_folder(path) == path and TRIALS not in path.relative_to(folder).parts
    ]


def _read_suite(root: Path, place: Path) -> dict[str, Any]:
    """Read what the index shows of one suite: its name, title, link, claims and first figure."""
    try:
        content = json.loads((place / SUITE_FILE).read_text("utf-8"))
        source = content["suite"]
        name = str(content["name"])
        path = place / CLAIMS_FILE
        judged = json.loads(path.read_text("utf-8")) if path.is_file() else {"claims": []}
        page = address(place.relative_to(root) / PAGE) if (place / PAGE).is_file() else None
        name = ", ".join([name, *place.relative_to(records_folder(place)).parts])
        claims = [
            {
                "suite": name,
                "link": page and f"{page}#claim-{claim['name']}",
                "source": str(claim["source"]),
                "sentence": str(claim.get("sentence", claim["text"])),  # older ones have the text
                "verdict": "; ".join(filter(None, [stored_verdict(claim), claim.get("caveat")])),
            }
            for claim in judged["claims"]
        ]
        named = [place / "figures" / f"{figure['name']}.svg" for figure in source.get("figure", [])]
        drawn = [path for path in (*named, *sorted(place.glob("figures/*.svg"))) if path.is_file()]
        return {
            "name": name,
            "title": str(source["title"]),
            "page": page,
            "claims": claims,
            "figure": address(drawn[0].relative_to(root)) if drawn else None,
        }
    except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
        raise UserError(f"{place} cannot be read ({error}): report the suite again") from None


COMPARED_COSTS = {"rounds": "rounds", "gradients": "gradients", "bytes_per_node": "bytes per node"}
"""The axes on which methods are compared, with their names."""

PAPER = ("D-SGD", "TELEPORTATION")  # the methods that the paper compares; every ranking has them

MIN_TASKS = 5
"""Methods are only ranked together if they have all run this many common tasks, or fewer if no more
exist.
"""

NEAR = 0.9
"""Runs are compared at one cost if each was evaluated when it had spent at least this share of it.
"""

RESAMPLES = 2000  # draws of the bootstrap


@dataclass(frozen=True)
class Task:
    """One contest of the ranking: the methods of a suite on one problem, at equal cost."""

    key: Key
    """The settings that distinguish this task from others of its suite."""
    axis: str
    """The cost at which methods are compared: rounds, gradients or bytes."""
    metric: Metric
    """The quantity by which the methods are ranked."""
    results: Mapping[str, Sequence[Result]]
    """The result of each seed, by the method's label; none if the runs were never evaluated at
    about the same cost."""
    failed: Mapping[str, int]
    """The number of runs that raised an error, by label. They rank last, like diverged ones."""
    chosen: Mapping[str, str]
    """For each algorithm, the label of the method that represents it. If it ran with several k or
    graphs, that is the one that did best in tuning.
    """

    @property
    def name(self) -> str:
        """The settings in words, such as `n = 8, α = 0.1`; empty if the suite has only one task."""
        return ", ".join(equation(key, value) for key, value in self.key)

    @property
    def is_measured(self) -> bool:
        """Whether the methods have results at this kind of cost."""
        return all(self.results.values())

    @property
    def to_target(self) -> bool:
        """Whether runs end at a target, so that their costs on the axis are compared."""
        return self.metric in [METRICS[name] for name in TO_TARGET]

    @property
    def heading(self) -> str:
        """The title of its table: `At equal rounds: test accuracy`, or `Rounds to the target`."""
        name = self.metric.label
        return (
            name.capitalize() if self.to_target else f"At equal {COMPARED_COSTS[self.axis]}: {name}"
        )

    def cell(self, label: str) -> str:
        """Return the mean with half of its 95 % interval: `0.912 ± 0.004`."""
        if label not in self.results:
            return ""
        results = self.results[label]
        if not results:
            return "not evaluated at one cost"
        if failed := self.failed[label]:
            return f"failed ({failed} of {len(results)})"
        if any(r.censored for r in results):
            lost = sum(r.censored for r in results)
            return f"{'not reached' if self.to_target else 'diverged'} ({lost} of {len(results)})"
        mean, half = t_interval([r.value for r in results])
        return f"{self.metric.format.format(mean)} ± {self.metric.format.format(half)}"

    def ranks(self, labels: Sequence[str]) -> NDArray[np.float64]:
        """Rank methods seed by seed.

        Args:
            labels: The methods to rank.

        Returns:
            An array of shape (seeds, labels), in which 1 is best. Equal results share their mean
            rank, and so do all runs that diverged, failed or missed their target.
        """

        def cost(result: Result) -> float:
            lost = result.censored or math.isnan(result.value)
            return math.inf if lost else -self.metric.sign * result.value

        costs = [[*map(cost, self.results[label])] for label in labels]
        return pd.DataFrame(costs).rank().to_numpy().T

    @property
    def best(self) -> frozenset[str]:
        """The labels of the methods with the best mean rank; none if no run has a result."""
        if all(r.censored for results in self.results.values() for r in results):
            return frozenset()
        means = self.ranks([*self.results]).mean(0)
        pairs = zip(self.results, means, strict=True)
        return frozenset(label for label, rank in pairs if rank == means.min())


def leaderboard(folder: Path) -> str:
    """Render the ranking of the methods of all suites in a folder, from their records.

    Args:
        folder: The folder that suites were run into, such as `results`.

    Returns:
        The page as HTML.

    Raises:
        UserError: If no suite compares two methods on enough seeds.
    """
    suites = []
    all_tasks: list[Mapping[str, Task]] = []  # each task once for every axis
    places = suite_folders(folder)
    for place in places:
        full_scale = place.with_name(place.name.removesuffix("-small"))
        if full_scale != place and full_scale in places:
            continue  # the same tasks are there at full scale
        suite, records = open_report(place)
        for text in records.faults.messages():
            print(text, file=sys.stderr)
        results = Results.of(suite, records)
        axes = {axis: list(tasks(results, axis)) for axis in COMPARED_COSTS}
        if not axes["rounds"]:
            continue
        for on_each_axis in zip(*axes.values(), strict=True):
            all_tasks.append(dict(zip(axes, on_each_axis, strict=True)))
        link = address(place.relative_to(folder) / PAGE)
        labels = list(dict.fromkeys(label for task in axes["rounds"] for label in task.results))
        section = {"title": suite.spec.title, "link": link, "labels": labels, "axes": axes}
        suites.append(section | {"warning": suite.test_set_warning})
    if not suites:
        raise UserError(
            f"{folder} has no suite that compares two methods on at least {MIN_SEEDS} seeds: "
            "choose the --out folder of such runs"
        )
    return template("leaderboard.html.j2").render(
        spent=COMPARED_COSTS,
        paper=PAPER,
        suites=suites,
        rankings=[
            rank_methods(methods, [all_tasks[i] for i in sorted(common)])
            for methods, common in comparable_groups([task["rounds"].chosen for task in all_tasks])
        ],
    )


def comparable_groups(tasks: Sequence[Collection[str]]) -> Iterator[tuple[list[str], set[int]]]:
    """Form groups of methods that can be ranked together, because they have run the same tasks.

    Args:
        tasks: For each task, the methods that have run it.

    Yields:
        The methods of a group, and the indices of the tasks that all of them have run. The group
        with the most results comes first, then groups of the remaining methods. Each includes the
        methods of `PAPER` as a reference, as far as they were run.
    """
    tasks_of: dict[str, set[int]] = {}
    for i, methods in enumerate(tasks):
        for method in methods:
            tasks_of.setdefault(method, set()).add(i)
    remaining = sorted(tasks_of, key=lambda name: (name not in PAPER, -len(tasks_of[name]), name))
    references = [name for name in remaining if name in PAPER] or remaining[:1]
    if not set.intersection(*(tasks_of[name] for name in references)):
        references = references[:1]

    def grow_group(min_tasks: int) -> tuple[list[str], set[int]]:
        """Add methods as long as enough common tasks remain; return them all, and these tasks."""
        methods = list(references)
        common = set.intersection(*(tasks_of[name] for name in references))
        for name in remaining:
            if len(common & tasks_of[name]) >= min_tasks:
                methods.append(name)
                common &= tasks_of[name]
        return methods, common

    def rate_group(group: tuple[list[str], set[int]]) -> tuple[bool, int]:
        """Return a sort key for groups of methods that can be ranked together.

        Groups with a method besides D-SGD and TELEPORTATION are preferred, then those with more
        results.
        """
        methods, common = group
        return len(methods) > len(references), len(methods) * len(common)

    # Greedily take the best group of the methods that are not yet ranked, until none is left.
    covered: set[str] = set()
    while not covered.issuperset(remaining):
        remaining = [name for name in remaining if name not in covered and name not in references]
        groups = [grow_group(min_tasks) for min_tasks in range(1, MIN_TASKS + 1)]
        members, common_tasks = max(groups, key=rate_group)
        if covered.issuperset(members):
            return
        if len(members) > 1:
            yield members, common_tasks
        covered.update(members)


def rank_methods(methods: Sequence[str], tasks: Sequence[Mapping[str, Task]]) -> dict[str, Any]:
    """Rank methods on tasks that all of them have run.

    Args:
        methods: The names of their algorithms.
        tasks: Each task on every axis of `COMPARED_COSTS`.

    Returns:
        Under "tasks" their number. Under "ranks", by method and axis, the mean rank and the ends of
        its 95 % interval, from a bootstrap over tasks and over the seeds of each task. An axis on
        which no task is measured is left out.
    """
    by_method: dict[str, dict[str, tuple[float, float, float]]] = {name: {} for name in methods}
    for axis in COMPARED_COSTS:
        rng = generator(0, "leaderboard")
        measured = [task[axis] for task in tasks if task[axis].is_measured]
        if not measured:
            continue
        ranks = [task.ranks([task.chosen[name] for name in methods]) for task in measured]
        resampled = []  # for each task: (resamples, methods)
        for by_seed in ranks:
            seeds = rng.integers(len(by_seed), size=(RESAMPLES, len(by_seed)))
            resampled.append(by_seed[seeds].mean(1))
        # The seeds of each task were resampled above. Now resample the tasks themselves.
        weights = rng.multinomial(len(ranks), [1 / len(ranks)] * len(ranks), size=RESAMPLES)
        means = np.einsum("rt,rtm->rm", weights / len(ranks), np.stack(resampled, 1))
        ends = np.quantile(means, [(1 - CONFIDENCE) / 2, (1 + CONFIDENCE) / 2], axis=0)
        mean = np.mean([by_seed.mean(0) for by_seed in ranks], axis=0)
        for name, middle, low, high in zip(methods, mean, *ends, strict=True):
            by_method[name][axis] = (float(middle), float(low), float(high))
    names = sorted(by_method, key=lambda name: (name not in PAPER, [*by_method[name].values()]))
    return {"tasks": len(tasks), "ranks": {name: by_method[name] for name in names}}


def tasks(results: Results, axis: str) -> Iterator[Task]:
    """Yield the tasks of a suite in which two methods or more have records of enough seeds."""
    # Each combination of the settings that vary within a method, such as n, is one task.
    # Lengths count as they were given, since methods get other rounds for them.
    by = varying([run.label for run in results.runs], [run.written for run in results.runs])
    cases = grouped(results.runs, lambda run: tuple((k, value_of(run.written, k)) for k in by))
    for key in sorted(cases, key=lambda key: [order(value) for _, value in key]):
        methods: dict[str, dict[int, ReportedRun]] = {}
        for label, of_method in grouped(cases[key], lambda run: run.label).items():
            by_seed = {run.spec.seed: run for run in of_method}
            is_complete = all(run.status != "missing" for run in by_seed.values())
            if is_complete and len(by_seed) >= MIN_SEEDS:
                methods[label] = by_seed
        # Methods are ranked seed by seed, so only the seeds that all of them have count.
        seeds = sorted(set.intersection(*map(set, methods.values()))) if methods else []
        if len(methods) > 1 and len(seeds) >= MIN_SEEDS:
            runs = {label: [of_seed[s] for s in seeds] for label, of_seed in methods.items()}
            metric, measured = _measure_at_equal_cost(runs, axis)
            failed = {m: sum(run.status == "failed" for run in of) for m, of in runs.items()}
            yield Task(key, axis, metric, measured, failed, _choose_representatives(results, runs))


def _choose_representatives(
    results: Results, runs: Mapping[str, Sequence[ReportedRun]]
) -> dict[str, str]:
    """Return each algorithm's best label on the tuning seeds, or its first if nothing was tuned."""
    tune = results.suite.spec.tune
    sign = METRICS[tune.metric].sign if tune else 1

    def score(label: str) -> float:
        choice = results.choices.get(runs[label][0].search_key)
        scores = choice.scores.values() if choice else []
        return max((sign * s for s in scores if s is not None), default=-math.inf)

    def name(label: str) -> str:
        algorithm = runs[label][0].spec.algorithm
        # a plugin's algorithm may have no label
        return str(getattr(build_algorithm(algorithm), "label", algorithm["name"]))

    return {name: max(labels, key=score) for name, labels in grouped(runs, name).items()}


def _measure_at_equal_cost(
    runs: Mapping[str, Sequence[ReportedRun]], axis: str
) -> tuple[Metric, dict[str, list[Result]]]:
    """Return the compared metric, and the results of each method's runs.

    With a target, that is the cost of reaching it. Otherwise it is the problem's main metric at the
    last evaluation within a common cost. No value is interpolated.
    """
    all_runs = [run for of_label in runs.values() for run in of_label]
    if all_runs[0].spec.stop:
        name = next(name for name, of in TO_TARGET.items() if of == axis)
        return METRICS[name], {m: [run.result(name) for run in of] for m, of in runs.items()}
    name = all_runs[0].spec.resolve().problem.metrics[1]
    budget = _find_common_cost([np.array(run.curves[axis]) for run in all_runs if run.final])
    if budget is None:
        return METRICS[name], {label: [] for label in runs}

    def result(run: ReportedRun) -> Result:
        if not run.final:
            return run.result(name)
        return Result(run.curves[name][bisect.bisect_right(run.curves[axis], budget) - 1])

    return METRICS[name], {label: [*map(result, of)] for label, of in runs.items()}


def _find_common_cost(curves: Sequence[NDArray[np.float64]]) -> float | None:
    """Return the largest cost that all runs have reached, and near which all were evaluated.

    `curves` has the costs at each run's evaluations. None if the cost would be less than half of
    what the cheapest run has spent.
    """
    if not curves:
        return 0.0
    most = min(curve[-1] for curve in curves)
    costs = np.unique(np.concatenate(curves))
    costs = costs[(costs >= most / 2) & (costs <= most) & (costs > 0)]
    for curve in curves:
        costs = costs[curve[np.searchsorted(curve, costs, side="right") - 1] >= NEAR * costs]
    return float(costs[-1]) if len(costs) else None


keep_earlier_names(__name__)
