"""Pages over all suites of a folder: an index with the papers' claims, and a leaderboard, which
ranks methods over the tasks of many suites at equal rounds, gradients and bytes."""

from __future__ import annotations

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

from teleport_bench.core.errors import UserError
from teleport_bench.core.metrics import METRICS, TO_TARGET, Metric
from teleport_bench.core.seeds import generator
from teleport_bench.record.store import SUITE_FILE, Store, records_folder
from teleport_bench.report.build import address, template
from teleport_bench.report.folders import CLAIMS_FILE, LEADERBOARD, PAGE, open_report
from teleport_bench.report.items.claim_tables import stored_verdict
from teleport_bench.report.items.claims import MIN_SEEDS, Key
from teleport_bench.report.results import Outcome, Results, grouped
from teleport_bench.report.statistics import CONFIDENCE, Result, t_interval
from teleport_bench.report.table import equation
from teleport_bench.spec.run import build_algorithm
from teleport_bench.suite.settings import order, value_of, varying

SUBJECTS = {
    "paper": "The paper's experiments",
    "beyond": "Beyond the paper",
    "": "Methods and conditions",
    "scale": "Large networks",
}
"""Headings of the folders of built-in suites, in their order; other folders follow by name."""


def index(folder: Path) -> str:
    """Return the page of a folder. Raises UserError if it has no results, or damaged ones."""
    suites = [_suite(folder, at) for place in places(folder) for at in Store(place).reports()]
    if not suites:
        raise UserError(f"{folder} has no results of suites: choose the --out folder of a run")
    by_subject = grouped(suites, lambda suite: str(suite["name"]).rpartition("/")[0])
    found = {subject: by_subject.get(subject, []) for subject in (*SUBJECTS, *by_subject)}
    return template("index.html.j2").render(
        leaderboard=(folder / LEADERBOARD).is_file(),
        papers=_papers([suite for of in found.values() for suite in of]),
        subjects={SUBJECTS.get(subject, subject): of for subject, of in found.items() if of},
    )


def _papers(suites: Sequence[dict[str, Any]]) -> dict[str, list[dict[str, Any]]]:
    """Return the claims of papers by their sentence, without suites that were run with other
    settings. A suite with too few runs, and a small scale next to a full one, only count if no
    other suite has tested the claim."""
    names = {suite["name"] for suite in suites}
    claims = (claim for suite in suites for claim in suite["claims"])
    of_papers = (c for c in claims if c["source"] == "paper" and "=" not in c["suite"])

    def counts(claim: dict[str, Any]) -> bool:
        whole = claim["suite"].removesuffix("-small")
        return claim["verdict"] != "not tested" and (whole == claim["suite"] or whole not in names)

    found = grouped(of_papers, lambda claim: str(claim["sentence"]))
    return {sentence: [*filter(counts, of)] or of for sentence, of in found.items()}


def places(folder: Path) -> list[Path]:
    """Return the folders of suites, in alphabetical order, without other configurations."""
    found = sorted(path.parent for path in folder.rglob(SUITE_FILE))
    return [path for path in found if records_folder(path) == path]


def _suite(root: Path, place: Path) -> dict[str, Any]:
    """Return the section of a suite."""
    try:
        content = json.loads((place / SUITE_FILE).read_text("utf-8"))
        source, name = content["suite"], str(content["name"])
        path = place / CLAIMS_FILE
        judged = json.loads(path.read_text("utf-8")) if path.is_file() else {"claims": []}
        link = f"{address(place.relative_to(root))}/"
        name = ", ".join([name, *place.relative_to(records_folder(place)).parts])
        claims = [
            {
                "suite": name,
                "link": f"{link}{PAGE}#claim-{claim['name']}",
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
            "page": f"{link}{PAGE}",
            "claims": claims,
            "figure": address(drawn[0].relative_to(root)) if drawn else None,
        }
    except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
        raise UserError(f"{place} cannot be read ({error}): report the suite again") from None


SPENT = {"rounds": "rounds", "gradients": "gradients", "bytes_per_node": "bytes per node"}
"""The axes on which methods are compared, with their names."""

PAPER = ("D-SGD", "TELEPORTATION")  # the methods that the paper compares; every ranking has them

MIN_TASKS = 5
"""Number of common tasks that a method needs to be in a ranking, or fewer if there are not so
many."""

RESAMPLES = 2000  # draws of the bootstrap


@dataclass(frozen=True)
class Task:
    """The methods of a suite on one problem, compared at equal cost on an axis. results: the
    results of their runs, by label and seed. failed: their failed runs, which count as lost, like
    diverged ones. chosen: the label that represents each algorithm: of several k or graphs, the
    best one on the tuning seeds."""

    key: Key
    axis: str
    metric: Metric
    results: Mapping[str, Sequence[Result]]
    failed: Mapping[str, int]
    chosen: Mapping[str, str]

    @property
    def name(self) -> str:
        """`n = 8, α = 0.1`; empty if the suite has only one task."""
        return ", ".join(equation(key, value) for key, value in self.key)

    @property
    def to_target(self) -> bool:
        """Whether runs end at a target, so that their costs on the axis are compared."""
        return self.metric in [METRICS[name] for name in TO_TARGET]

    @property
    def heading(self) -> str:
        """`At equal rounds: test accuracy`, or `rounds to the target`."""
        name = self.metric.label
        return name.capitalize() if self.to_target else f"At equal {SPENT[self.axis]}: {name}"

    def cell(self, label: str) -> str:
        """Return the mean with half of its 95 % interval: `0.912 ± 0.004`."""
        if label not in self.results:
            return ""
        results = self.results[label]
        if failed := self.failed[label]:
            return f"failed ({failed} of {len(results)})"
        if any(r.censored for r in results):
            lost = sum(r.censored for r in results)
            return f"{'not reached' if self.to_target else 'diverged'} ({lost} of {len(results)})"
        mean, half = t_interval([r.value for r in results])
        return f"{self.metric.format.format(mean)} ± {self.metric.format.format(half)}"

    def ranks(self, labels: Sequence[str]) -> NDArray[np.float64]:
        """Rank methods seed by seed: (seeds, labels), 1 is best. Equal methods share the mean rank,
        and so do all that are lost or miss their target."""

        def cost(result: Result) -> float:
            lost = result.censored or math.isnan(result.value)
            return math.inf if lost else -self.metric.sign * result.value

        costs = [[*map(cost, self.results[label])] for label in labels]
        return pd.DataFrame(costs).rank().to_numpy().T

    @property
    def best(self) -> frozenset[str]:
        """The labels with the best mean rank; none if all runs were lost."""
        if all(r.censored for results in self.results.values() for r in results):
            return frozenset()
        means = self.ranks([*self.results]).mean(0)
        pairs = zip(self.results, means, strict=True)
        return frozenset(label for label, rank in pairs if rank == means.min())


def leaderboard(folder: Path) -> str:
    """Return the page of a folder, from its records; UserError if no suite compares methods."""
    suites, every = [], list[Mapping[str, Task]]()
    found = places(folder)
    for place in found:
        if place.with_name(place.name.removesuffix("-small")) in {*found} - {place}:
            continue  # the same tasks are there at full scale
        suite, records = open_report(place)
        for text in records.faults.messages():
            print(text, file=sys.stderr)
        results = Results.of(suite, records)
        axes = {axis: list(tasks(results, axis)) for axis in SPENT}
        if not axes["rounds"]:
            continue
        every += [dict(zip(axes, of, strict=True)) for of in zip(*axes.values(), strict=True)]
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
        spent=SPENT,
        paper=PAPER,
        suites=suites,
        rankings=[
            ranked(methods, [every[i] for i in sorted(common)])
            for methods, common in together([task["rounds"].chosen for task in every])
        ],
    )


def together(tasks: Sequence[Collection[str]]) -> Iterator[tuple[list[str], set[int]]]:
    """Yield methods that can be ranked with each other, and the tasks that all of them have run:
    first the methods with the most common tasks, then the remaining ones, always with the paper's
    methods."""
    ran: dict[str, set[int]] = {}
    for i, methods in enumerate(tasks):
        for method in methods:
            ran.setdefault(method, set()).add(i)
    left = sorted(ran, key=lambda name: (name not in PAPER, -len(ran[name]), name))
    always = [name for name in left if name in PAPER] or left[:1]
    if not set.intersection(*(ran[name] for name in always)):
        always = always[:1]

    def grown(least: int) -> tuple[list[str], set[int]]:
        """Add methods as long as enough common tasks remain; return them all, and these tasks."""
        methods, common = list(always), set.intersection(*(ran[name] for name in always))
        for name in left:
            if len(common & ran[name]) >= least:
                methods.append(name)
                common &= ran[name]
        return methods, common

    ranked: set[str] = set()
    while not ranked.issuperset(left):
        left = [name for name in left if name not in ranked and name not in always]
        every = map(grown, range(1, MIN_TASKS + 1))
        found = max(every, key=lambda g: (len(g[0]) > len(always), len(g[0]) * len(g[1])))
        if ranked.issuperset(found[0]):
            return
        if len(found[0]) > 1:
            yield found
        ranked.update(found[0])


def ranked(methods: Sequence[str], tasks: Sequence[Mapping[str, Task]]) -> dict[str, Any]:
    """Rank methods on tasks that all of them have run. ranks: the mean rank of each method by axis,
    and the ends of its 95 % interval, by a bootstrap over tasks and over the seeds of each task."""
    found: dict[str, dict[str, tuple[float, float, float]]] = {name: {} for name in methods}
    for axis in SPENT:
        draw = generator(0, "leaderboard")
        ranks = [task[axis].ranks([task[axis].chosen[name] for name in methods]) for task in tasks]
        drawn = [one[draw.integers(len(one), size=(RESAMPLES, len(one)))].mean(1) for one in ranks]
        weights = draw.multinomial(len(tasks), [1 / len(tasks)] * len(tasks), size=RESAMPLES)
        means = np.einsum("rt,rtm->rm", weights / len(tasks), np.stack(drawn, 1))
        ends = np.quantile(means, [(1 - CONFIDENCE) / 2, (1 + CONFIDENCE) / 2], axis=0)
        mean = np.mean([one.mean(0) for one in ranks], axis=0)
        for name, middle, low, high in zip(methods, mean, *ends, strict=True):
            found[name][axis] = float(middle), float(low), float(high)
    order = sorted(found, key=lambda name: (name not in PAPER, found[name]["rounds"]))
    return {"tasks": len(tasks), "ranks": {name: found[name] for name in order}}


def tasks(results: Results, axis: str) -> Iterator[Task]:
    """Yield the tasks of a suite in which two methods or more have records of enough seeds."""
    by = varying([run.label for run in results.runs], [run.settings for run in results.runs])
    cases = grouped(results.runs, lambda r: tuple((k, value_of(r.settings, k)) for k in by))
    for key in sorted(cases, key=lambda key: [order(value) for _, value in key]):
        methods = {
            label: of_seed
            for label, runs in grouped(cases[key], lambda run: run.label).items()
            if len(of_seed := {run.spec.seed: run for run in runs}) >= MIN_SEEDS
            and all(run.status != "missing" for run in of_seed.values())
        }
        seeds = sorted(set.intersection(*map(set, methods.values()))) if methods else []
        if len(methods) > 1 and len(seeds) >= MIN_SEEDS:
            runs = {label: [of_seed[s] for s in seeds] for label, of_seed in methods.items()}
            metric, measured = _measured(runs, axis)
            failed = {m: sum(run.status == "failed" for run in of) for m, of in runs.items()}
            yield Task(key, axis, metric, measured, failed, _chosen(results, runs))


def _chosen(results: Results, runs: Mapping[str, Sequence[Outcome]]) -> dict[str, str]:
    """Return the label that stands for each algorithm: the best on the tuning seeds, or the first
    if nothing was tuned."""
    tune = results.suite.spec.tune
    sign = METRICS[tune.metric].sign if tune else 1

    def score(label: str) -> float:
        choice = results.choices.get(runs[label][0].cell)
        scores = choice.scores.values() if choice else []
        return max((sign * s for s in scores if s is not None), default=-math.inf)

    def name(label: str) -> str:
        algorithm = runs[label][0].spec.algorithm
        # a plugin's algorithm may have no label
        return str(getattr(build_algorithm(algorithm), "label", algorithm["name"]))

    return {name: max(labels, key=score) for name, labels in grouped(runs, name).items()}


def _measured(
    runs: Mapping[str, Sequence[Outcome]], axis: str
) -> tuple[Metric, dict[str, list[Result]]]:
    """Return the results of the runs of each method: their cost on the axis until they reached the
    target, or their main result at the smallest total cost of any method."""
    every = [run for of_label in runs.values() for run in of_label]
    if every[0].spec.stop:
        name = next(name for name, of in TO_TARGET.items() if of == axis)
        return METRICS[name], {m: [run.result(name) for run in of] for m, of in runs.items()}
    name = every[0].spec.resolve().problem.metrics[1]
    budget = min((run.final[axis] for run in every if run.final), default=0.0)

    def result(run: Outcome) -> Result:
        if not run.final:
            return run.result(name)
        return Result(float(np.interp(budget, run.curves[axis], run.curves[name])))

    return METRICS[name], {label: [*map(result, of)] for label, of in runs.items()}
