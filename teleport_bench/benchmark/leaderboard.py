"""Builds the pages of the leaderboard from the entries of the built-in methods."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

from teleport_bench.benchmark import tables
from teleport_bench.benchmark.entries import to_json
from teleport_bench.benchmark.findings import findings
from teleport_bench.benchmark.noise_floor import notes_on_floor
from teleport_bench.benchmark.ranking import Ranking
from teleport_bench.benchmark.ranks import Standings, without_case_studies
from teleport_bench.benchmark.stored_baselines import all_entries
from teleport_bench.benchmark.tasks import all_tasks
from teleport_bench.report.file_names import BASELINES
from teleport_bench.report.table import Table, markdown

RULES = "../../docs/results/rules.md"
GUIDE = "../../docs/guides/new-method.md"


def leaderboard_files(folder: Path) -> dict[str, bytes]:
    """Render the leaderboard of the tasks that have results.

    Args:
        folder: The folder with the stored entries, such as `results/leaderboard`. Tasks that were
            run as whole suites have their results in its subfolders.

    Returns:
        The content of each file by its path in the folder: the entries that the package ships, the
        pictures, the tables and the pages. It is empty if no method has finished a task.

    Raises:
        UserError: If the entries or the results of a task cannot be read.
    """
    entries = all_entries(folder)
    tasks = [task for task in all_tasks().values() if task in entries]
    if not tasks:
        return {}
    ranking = Ranking([Standings.of(task, entries[task]) for task in tasks])
    files = ranking.files() | {BASELINES: to_json(entries)}
    pages = {"README.md": _front_page(ranking), "methods.md": _page_of_methods(ranking)}
    return files | {name: ("\n\n".join(parts) + "\n").encode() for name, parts in pages.items()}


def _front_page(ranking: Ranking) -> Iterator[str]:
    """Yield the paragraphs of the page with the findings, and with the places on each task."""
    main = without_case_studies(ranking.standings)
    yield "# Leaderboard"
    yield (
        "This page ranks methods of decentralized learning on fixed tasks, after equal simulated "
        "time and equal tuning. Each task links to its full ranking."
    )
    if overview := ranking.tables.get("overview"):
        yield re.sub(r"(?m)^\| (\S+-v\d+)", _link_to_task, _grid(overview))
        yield " ".join(overview.notes)
    yield from tables.warnings_of(ranking.standings)
    yield f"![How far each method is behind the first](figures/{ranking.figure.name}.svg)"
    yield ranking.figure.caption
    yield "## How to read it"
    yield (
        "Every method gets the same budget and the same number of tuning trials. Its "
        "score is the mean over the models that all nodes hold at the deadline, for five seeds. "
        f"{ranking.tables[main[0].task.name].notes[0]}"
    )
    yield " ".join(tables.notes_on_places(main))
    yield (
        f"See also [the rules and their limits]({RULES}), [how to rank your own method]({GUIDE}), "
        "[the tuned hyperparameters](methods.md) and [all scores](tables/scores.md). "
        "`rank --method NAME` adds any built-in method that a task does not list."
    )
    yield _grid(ranking.tables["tasks"])
    yield "## Tasks"
    for each in main:
        yield from _section(ranking, each)
    if case_studies := ranking.standings[len(main) :]:
        yield "## Case studies"
        yield (
            f"These costly tasks have [rules of their own]({RULES}#case-studies), and do not "
            "count in the mean rank. Gossip may use the complete graph, and all seeds share one "
            "search, so the intervals leave out the variance of tuning."
        )
    for each in case_studies:
        yield from _section(ranking, each)


def _link_to_task(cell: re.Match[str]) -> str:
    anchor = cell[1].replace("\\", "")
    return f"| [{cell[1]}](#{anchor})"


def _section(ranking: Ranking, standings: Standings) -> Iterator[str]:
    """Yield the paragraphs on one task."""
    task = standings.task
    yield f"### {task.name}"
    yield f"**{task.title}.** {task.source['about'].strip()}"
    yield " ".join([findings(standings), *notes_on_floor(task)])
    yield _grid(ranking.tables[task.name])
    if curves := ranking.curves.get(task.name):
        yield f"![The best methods and D-SGD during training](figures/{curves.name}.svg)"
        yield curves.caption


def _page_of_methods(ranking: Ranking) -> Iterator[str]:
    """Yield the paragraphs of the page with each method's settings, and its command."""
    yield "# The tuned hyperparameters of each method"
    yield (
        "Each command tunes a method again, and repeats its runs on the "
        "[leaderboard](README.md). A value is at an edge if it lies in the outer tenth of its "
        "range or at an end of its list, and the search space could be wider. "
        f"{tables.FIRST_SEED} `{BASELINES}` has the choices of all seeds."
    )
    for label in sorted(ranking.labels, key=str.lower):
        of_method = [(s.task, entry) for s in ranking.standings if (entry := s.entry(label))]
        names = " ".join(task.name for task, _ in of_method)
        yield f"## {markdown(label)}"
        yield _grid(tables.settings_table(label, ranking.standings))
        yield f"```sh\nteleport-bench rank --method {of_method[0][1].as_argument()} {names}\n```"


def _grid(table: Table) -> str:
    """Return a table as Markdown, without its caption and notes."""
    return table.markdown().split("\n\n")[1].rstrip()
