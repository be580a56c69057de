"""Reports the search for the best number of active nodes k: its result and its cost."""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.lines import Line2D

from teleport_bench.analysis.tune import choose, tuning_runs
from teleport_bench.core.errors import counted
from teleport_bench.core.metrics import METRICS, Metric
from teleport_bench.core.seeds import BLOCK
from teleport_bench.report.drawing import Drawing, Part, fixed_ticks, panels, render
from teleport_bench.report.file_names import SEARCH_FILE
from teleport_bench.report.results import Results, grouped
from teleport_bench.report.style import BLACK, Style, styles_of
from teleport_bench.report.table import Cell, Table, equation
from teleport_bench.search.choice import Tuned
from teleport_bench.spec.run import RunSpec, flatten
from teleport_bench.suite.suite import Suite

ALONE = "#999999"  # colour of scores from runs that had the network to themselves


@dataclass(frozen=True)
class SearchResult:
    """The result of one search for the number of active nodes k, at the chosen step size."""

    method: str
    """The label of the method."""
    nodes: int
    """The number of nodes in the network."""
    setting: dict[str, Any]
    """The other settings of the method's runs."""
    lr: float
    """The chosen step size."""
    scores: dict[int, float | None]
    """The score of each k at its own best learning rate; None if all of its runs diverged."""
    active: int
    """The chosen k."""
    rounds: int
    """The rounds that the search took. Values of k that ran at the same time on disjoint nodes
    count once.
    """
    most_active: int
    """The largest number of nodes that were active in one round."""
    alone_rounds: int
    """The rounds that it would take to run each k separately."""
    alone: dict[int, float | None] | None = None
    """The score of each k when it was run on its own, for comparison; None if that was not done."""
    alone_active: int | None = None
    """The best k when each was run on its own."""

    @property
    def regret(self) -> float | None:
        """How much worse the chosen k is than the best one, if each is run on its own."""
        if self.alone is None or self.alone_active is None:
            return None
        chosen = self.alone[self.active]
        best = self.alone[self.alone_active]
        return None if chosen is None or best is None else abs(chosen - best)


def content(results: Results) -> list[Part]:
    """Return the table and figure of the search for k; nothing if no search has finished."""
    searches = find(results)
    if not searches:
        return []
    text = json.dumps([asdict(search) for search in searches], indent=1) + "\n"
    files = {SEARCH_FILE: text.encode()}
    return [table(results.suite, searches), drawing(results, searches), files]


def find(results: Results) -> list[SearchResult]:
    """Collect the result of each of a suite's searches for k that has finished."""
    suite = results.suite
    if not any(run.search == "search" for run in suite.planned()):
        return []  # without planning the tuning runs
    # The key of a cell is the method's label, three characters, and the other settings as JSON.
    separate_by_setting: dict[str, Tuned] = {}
    if exhaustive := suite.exhaustive:  # the same suite, with a separate run for every k
        tuned = choose(exhaustive, results.records)
        for cell, label, _ in exhaustive.cells():
            if cell in tuned:
                separate_by_setting[cell[len(label) :]] = tuned[cell]

    searches = []
    searching = (run for run in tuning_runs(suite, results.records) if run.search == "search")
    trials = grouped(searching, lambda run: run.cell)
    for cell, runs in trials.items():
        choice = results.choices.get(cell)
        if choice is None or choice.lr is None or choice.active is None:
            continue
        label = runs[0].label
        spec = runs[0].spec
        one_seed = [r.spec for r in runs if r.spec.lr == choice.lr and r.spec.seed == spec.seed]
        rounds, most_active = count_rounds(one_seed)
        separate = separate_by_setting.get(cell[len(label) :])
        search = SearchResult(
            method=label,
            nodes=spec.nodes,
            setting=json.loads(cell[len(label) + 3 :]),
            lr=choice.lr,
            scores=_scores(choice, suite),
            active=choice.active,
            rounds=rounds,
            most_active=most_active,
            alone_rounds=sum(candidate.rounds for candidate in one_seed),
            alone=_scores(separate, suite) if separate else None,
            alone_active=separate.active if separate else None,
        )
        searches.append(search)
    return searches


def _metric(suite: Suite) -> Metric:
    assert suite.spec.tune  # a search is a part of tuning
    return METRICS[suite.spec.tune.metric]


def _scores(choice: Tuned, suite: Suite) -> dict[int, float | None]:
    """Return the score of each k at its best step size; None if every run diverged."""
    sign = _metric(suite).sign
    scores = {}
    for k, by_lr in (choice.by_active or {}).items():
        signed = [sign * score for score in by_lr.values() if score is not None]
        scores[k] = sign * max(signed) if signed else None
    return scores


def count_rounds(specs: Sequence[RunSpec]) -> tuple[int, int]:
    """Count the rounds and active nodes that a search for k would take on a real network.

    Args:
        specs: The candidates of one seed and step size. Those with `share` run side by side, on
            disjoint nodes in the same rounds.

    Returns:
        The total number of rounds, and the largest number of nodes active in one round.

    Raises:
        RuntimeError: If two candidates are active at the same node in the same round.
    """
    together = [s for s in specs if s.share]
    rounds = sum(s.rounds for s in specs if not s.share)
    most = max((s.n_active for s in specs if not s.share), default=0)
    if together:
        rounds += together[0].rounds
        runs = [s.resolve() for s in together]
        for block in range(math.ceil(together[0].rounds / BLOCK)):
            holders = np.sort(np.concatenate([run.holders(block) for run in runs], axis=1), axis=1)
            # The nodes of each round are sorted, so a difference of 0 is a node that is used twice.
            if not np.diff(holders, axis=1).all():
                raise RuntimeError("two candidates of a search are active at one node")
            most = max(most, holders.shape[1])
    return rounds, most


def table(suite: Suite, searches: Sequence[SearchResult]) -> Table:
    """Return a row for each search: the score of every k, and the rounds that it took."""
    assert suite.spec.tune
    metric = _metric(suite)
    ks = sorted({k for search in searches for k in search.scores})
    alone = any(search.alone for search in searches)

    def text(score: float | None) -> str:
        return "diverged" if score is None else metric.format.format(score)

    rows = []
    for search in searches:
        method = ", ".join([search.method, *own_settings(search, searches)])
        row: dict[str, Cell] = {"method": method, "nodes": search.nodes, "lr": f"{search.lr:g}"}
        scores = {
            k: text(score) + (" *" if k == search.active else "")
            for k, score in search.scores.items()
        }
        row |= {f"k{k}": scores.get(k, "") for k in ks}
        row |= {
            "active": search.active,
            "rounds": search.rounds,
            "rounds_alone": search.alone_rounds,
        }
        if alone:
            row["active_alone"] = "" if search.alone_active is None else search.alone_active
            row["regret"] = "" if search.regret is None else text(search.regret)
        rows.append(row)
    heads = {f"k{k}": f"k={k}" for k in ks} | {"rounds": "rounds", "rounds_alone": "rounds apart"}
    heads |= {"active_alone": "best k apart", "regret": "loss by the search"}
    seeds = counted(len(suite.spec.tune.seeds), "tuning seed")
    notes = [
        f"Mean {metric.label} over {seeds}, every k at its own best learning rate; * marks the "
        "chosen k: the best one, or the smaller of equal ones (this rule is assumed; that 2T "
        "rounds are enough is the paper's).",
        "rounds: for one learning rate. All k except the largest run at the same time on disjoint "
        "nodes for T rounds, then the largest for T more, 2T in all, as counted from the drawn "
        f"nodes (at most {max(search.most_active for search in searches)} active at once). rounds "
        "apart: if every k ran separately.",
    ]
    return Table.of("search", "The search for k within 2T rounds", rows, heads, notes=notes)


def own_settings(search: SearchResult, searches: Sequence[SearchResult]) -> list[str]:
    """Name the settings that distinguish one search for k from others of the same method and n."""
    alike = [
        flatten(other.setting)
        for other in searches
        if (other.method, other.nodes) == (search.method, search.nodes)
    ]
    return [
        equation(key, value)
        for key, value in flatten(search.setting).items()
        if any(other.get(key) != value for other in alike)
    ]


def drawing(results: Results, searches: Sequence[SearchResult]) -> Drawing:
    """Draw the metric against k, with a panel for each n and setting."""
    places = grouped(
        searches, lambda search: ", ".join([f"n = {search.nodes}", *own_settings(search, searches)])
    )
    suite = results.suite
    methods = {search.method for search in searches}
    styles = {label: style for label, style in styles_of(results).items() if label in methods}
    metric = _metric(suite)
    look = suite.style()
    alone = any(search.alone for search in searches)
    with panels("search", len(places), look, (2.5, 2.1), most=4) as (figure, grid, _):
        for ax, (place, in_panel) in zip(grid, places.items(), strict=True):
            scores = [
                score for search in in_panel for score in _draw(ax, search, styles[search.method])
            ]
            ax.set_xscale("log", base=2)
            fixed_ticks(ax.xaxis, sorted({k for search in in_panel for k in search.scores}))
            ax.set(title=place, xlabel="active nodes k", ylabel=metric.label)
            if metric.log and all(score > 0 for score in scores):
                ax.set_yscale("log")
        handles = [Line2D([], [], label=label, **style.line) for label, style in styles.items()]
        star: dict[str, Any] = {"linestyle": "", "marker": "*", "markersize": 9}
        handles.append(Line2D([], [], label="chosen k", color=BLACK, **star))
        if alone:
            hollow: dict[str, Any] = {"marker": "o", "markersize": 4, "markerfacecolor": "white"}
            handles.append(Line2D([], [], label="each k run separately", color=ALONE, **hollow))
        forms = render(figure, suite.note, look, handles)
    caption = "The search for k: the metric of every candidate; the chosen k is marked."
    if alone:
        caption += " Next to it, the result of every k in a separate run."
    return Drawing("search", caption, forms)


def _draw(ax: Axes, search: SearchResult, style: Style) -> list[float]:
    """Plot the score of each k in a search and in separate runs, and mark the chosen k."""
    drawn: list[float] = []
    for scores, face, colour, order in (
        (search.scores, style.colour, style.colour, 2),
        (search.alone or {}, "white", ALONE, 1),
    ):
        points = {k: s for k, s in scores.items() if s is not None}
        line = style.line
        line.update(color=colour, markerfacecolor=face, markeredgecolor=colour, zorder=order)
        ax.plot([*points], [*points.values()], markersize=4, **line)
        drawn += points.values()
    chosen: Any = search.scores[search.active]
    ax.plot(search.active, chosen, "*", color=BLACK, markersize=11, zorder=3)
    return drawn
