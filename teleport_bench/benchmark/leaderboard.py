"""Builds the pages of the leaderboard from the entries of the built-in methods."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from teleport_bench.benchmark import tables
from teleport_bench.benchmark.entries import to_json
from teleport_bench.benchmark.findings import TRACKS, findings, scope_of_findings
from teleport_bench.benchmark.picture import rank_picture
from teleport_bench.benchmark.ranking import Ranking
from teleport_bench.benchmark.ranks import Standings
from teleport_bench.benchmark.stored_baselines import all_entries
from teleport_bench.benchmark.tasks import BASELINES, newest
from teleport_bench.report.drawing import Drawing
from teleport_bench.report.results import grouped
from teleport_bench.report.table import Table, markdown

RULES = "../../docs/results/rules.md"
GUIDE = "../../docs/guides/new-method.md"


def leaderboard_files(folder: Path) -> dict[str, bytes]:
    """Render the leaderboard of the newest version that has any results.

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
    if not entries:
        return {}
    ranking = Ranking([Standings.of(task, entries[task]) for task in newest(entries)])
    tracks = grouped(ranking.standings, lambda each: each.task.track)
    pictures = {
        track: rank_picture(standings, name=f"ranks-{track.replace(' ', '-')}")
        for track, standings in tracks.items()
    }
    files = ranking.files() | {BASELINES: to_json(entries)}
    for picture in pictures.values():
        files |= picture.files()
    pages = {
        "README.md": _front_page(ranking, tracks, pictures),
        "methods.md": _page_of_methods(ranking),
    }
    return files | {name: ("\n\n".join(parts) + "\n").encode() for name, parts in pages.items()}


def _front_page(
    ranking: Ranking, tracks: Mapping[str, Sequence[Standings]], pictures: Mapping[str, Drawing]
) -> Iterator[str]:
    """Yield the paragraphs of the page with the findings, and with the places on each task."""
    yield "# Leaderboard"
    if ranking.standings[0].task.shares_ranks:
        yield f"**{tables.FIRST_VERSION}**"
    else:
        yield "## What was found"
        for track, standings in tracks.items():
            yield f"**{track.capitalize()}.** {TRACKS[track]}"
            yield "\n".join(
                f"- [{each.task.title}](#{each.task.name}): {findings(each)}" for each in standings
            )
        yield scope_of_findings(ranking.standings)
    yield from tables.warnings_of(ranking.standings)
    yield "## How to read it"
    yield (
        "Every method gets the same simulated seconds and the same number of tuning trials. Its "
        "score is the mean over the models that all nodes hold at the deadline, for five seeds. "
        f"{ranking.tables[ranking.standings[0].task.name].notes[0]}"
    )
    if not ranking.standings[0].task.shares_ranks:
        yield (
            f"{tables.PLACES} The [rules]({RULES}) say how far a second tuning moved the ranks. "
            f"{tables.REFERENCES}"
        )
    yield (
        f"See also [how to rank your own method]({GUIDE}), [the tuned hyperparameters](methods.md) "
        "and [all scores](tables/scores.md)."
    )
    yield _grid(ranking.tables["tasks"])
    for track, standings in tracks.items():
        yield f"## {track.capitalize()}"
        yield f"![The rank of each method on each task](figures/{pictures[track].name}.svg)"
        yield pictures[track].caption
        for each in standings:
            task = each.task
            yield f"### {task.name}"
            yield f"**{task.title}.** {task.source['about'].strip()}"
            if curves := ranking.curves.get(task.name):
                yield f"![The best methods and D-SGD during training](figures/{curves.name}.svg)"
                yield curves.caption
            yield _grid(ranking.tables[task.name])


def _page_of_methods(ranking: Ranking) -> Iterator[str]:
    """Yield the paragraphs of the page with each method's settings, and its command."""
    yield "# The tuned hyperparameters of each method"
    yield (
        "Each command tunes a method again, and repeats its runs on the "
        "[leaderboard](README.md). A value is at an edge if it lies in the outer tenth of its "
        "range or at an end of its list, and the search space could be wider."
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
