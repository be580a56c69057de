"""`Ranking`: the standings on some tasks, as tables, a picture and pages."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from dataclasses import dataclass

import pandas as pd

from teleport_bench.benchmark import tables
from teleport_bench.benchmark.curves import curve_picture, explorer_of_tasks
from teleport_bench.benchmark.findings import as_html, findings, overview_table
from teleport_bench.benchmark.own_tasks import OwnTask
from teleport_bench.benchmark.picture import rank_picture
from teleport_bench.benchmark.ranks import Standings, mean_ranks
from teleport_bench.benchmark.summary import result_lines
from teleport_bench.report.drawing import PLAIN, Drawing
from teleport_bench.report.file_names import PAGE
from teleport_bench.report.page import render_page
from teleport_bench.report.ranks import Place
from teleport_bench.report.table import Table, in_prose, listed
from teleport_bench.suite.styles import StyleSpec


@dataclass(frozen=True, eq=False, repr=False)
class Ranking:
    """The ranks of methods among the baselines, as `tb.rank` returns them.

    Example:
        >>> ranking = tb.rank("allreduce", "quadratic-v3", progress=False)
        >>> sorted(ranking.tables)
        ['places', 'quadratic-v3', 'scores', 'settings-allreduce', 'tasks']
    """

    standings: Sequence[Standings]
    """For each task, its entries from the best to the worst, and their ranks."""
    look: StyleSpec = PLAIN
    """The style of the figure, and the width of LaTeX tables."""

    @property
    def _new(self) -> list[str]:
        """The labels of the methods that are no baselines."""
        entries = (entry for each in self.standings for entry in each.entries)
        return [*dict.fromkeys(entry.label for entry in entries if not entry.is_baseline)]

    @property
    def _with_findings(self) -> list[Standings]:
        """The tasks of the leaderboard. The page of a user's method begins with its places."""
        if self._new or any(isinstance(each.task, OwnTask) for each in self.standings):
            return []
        return [*self.standings]

    @functools.cached_property
    def tables(self) -> dict[str, Table]:
        """The tables by name: "places", "scores", one for each task, and the tuned settings."""
        built = [tables.place_table(self.standings)] if self._new else []
        built += [overview_table(self._with_findings)] if self._with_findings else []
        built += [tables.settings_table(label, self.standings) for label in self._new]
        built += [tables.score_table(self.standings)]
        built += [tables.task_table([each.task for each in self.standings])]
        built += map(tables.standings_table, self.standings)
        return {table.name: table for table in built}

    @functools.cached_property
    def figure(self) -> Drawing:
        """The picture of how far the methods are behind the first on each task, with intervals."""
        return rank_picture(self.standings, self.look)

    @functools.cached_property
    def curves(self) -> dict[str, Drawing]:
        """The score against time and bytes, by the name of each task whose entries have curves."""
        drawn = {each.task.name: curve_picture(each, self.look) for each in self.standings}
        return {name: drawing for name, drawing in drawn.items() if drawing}

    def to_frame(self) -> pd.DataFrame:
        """Tabulate all entries.

        Returns:
            A row for each task and method, with its `rank`, its mean `score`, the `scores` of its
            seeds, its tuned `settings`, what it has spent, and whether it `is_baseline`.
            No method `is_tuned_less` than these, since all get the same search. `best_rank` and
            `worst_rank` are the places that the intervals allow, and a reference, such as a method
            with a server, has no rank. If each seed is tuned on its own, `choices` lists their
            settings, `settings` are the first of these, and `needs` says whom a node must reach. If
            the budget has several limits, `limits` names the one that ended each seed's run.

        Example:
            >>> frame = tb.rank("allreduce", "quadratic-v3", progress=False).to_frame()
            >>> frame[~frame.is_baseline].task.tolist()
            ['quadratic-v3']
        """
        return pd.DataFrame(
            {"task": each.task.name, "method": entry.method, "label": entry.label}
            | {"rank": each.ranks.get(entry.label), "score": entry.summary().mean}
            | {"scores": entry.scores, "settings": entry.settings, **entry.spent}
            | {"is_baseline": entry.is_baseline, "is_tuned_less": False}
            | _range_of(each.places.get(entry.label))
            | ({"choices": entry.choices, "needs": entry.needs} if entry.choices else {})
            | ({"limits": entry.limits} if entry.limits else {})
            for each in self.standings
            for entry in each.entries
        )

    def files(self) -> dict[str, bytes]:
        """Render the page, the figure and the tables.

        Returns:
            The content of each file, by its path within the folder of the ranking.

        Example:
            >>> "tables/scores.tex" in tb.rank("allreduce", "quadratic-v3", progress=False).files()
            True
        """
        files = self.figure.files()
        for drawing in self.curves.values():
            files |= drawing.files()
        for table in self.tables.values():
            files |= table.files(points=self.look.points)
        has_own = any(isinstance(each.task, OwnTask) for each in self.standings)
        labels = self._new or ["the baselines" if has_own else "the built-in methods"]
        page = render_page(
            "ranking.html.j2",
            files,
            explorer=explorer_of_tasks(self.standings, self.look),
            result=[*result_lines(self.standings)],
            title=f"The benchmark: {listed([*map(in_prose, labels)], len(labels))}",
            leading="overview" if self._with_findings else "places",
            findings={each.task.name: findings(each) for each in self._with_findings},
            as_html=as_html,
            ranks=self.figure,
            curves=self.curves,
            tables=self.tables.values(),
            about={each.task.name: each.task.source.get("about", "") for each in self.standings},
        )
        return files | {PAGE: page}

    def __repr__(self) -> str:
        return repr(next(iter(self.tables.values())))

    def _repr_html_(self) -> str:
        """Show the first table in a notebook."""
        return next(iter(self.tables.values()))._repr_html_()

    @property
    def labels(self) -> list[str]:
        """The labels of all methods, by their mean rank."""
        return [*mean_ranks(self.standings)]


def _range_of(place: Place | None) -> dict[str, int]:
    return {"best_rank": place.best, "worst_rank": place.worst} if place else {}
