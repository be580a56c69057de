"""The outcome of a ranking for each new method, as `rank` prints it and its page begins with it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from teleport_bench.benchmark import tables
from teleport_bench.benchmark.entries import Entry
from teleport_bench.benchmark.findings import RELATIONS, compared
from teleport_bench.benchmark.own_tasks import OwnTask
from teleport_bench.benchmark.ranks import UNRANKED, Standings, advantage
from teleport_bench.core.errors import counted
from teleport_bench.report.ranks import in_words, is_ahead
from teleport_bench.report.results import grouped
from teleport_bench.report.table import Cell, Table, in_prose

HEADS = {"dsgd": "vs. D-SGD", "best": "vs. best"}


def warnings_on(standings: Sequence[Standings]) -> Iterator[str]:
    """Yield what a reader of the summary must know about its ranks."""
    if any(entry.is_reference for _, entry in _new_entries(standings)):
        yield tables.REFERENCES
    yield from tables.warnings_of(standings)


def summaries(standings: Sequence[Standings]) -> Iterator[Table]:
    """Yield a table of all methods on each of the user's tasks, and one for each new method."""
    for each in standings:
        if isinstance(each.task, OwnTask):
            rows = [{"method": entry.label} | _cells(each, entry) for entry in each.entries]
            yield Table.of(each.task.name, each.task.title, rows, HEADS)
    for label, results in _by_new_method(standings).items():
        rows = [{"task": each.task.name} | _cells(each, entry) for each, entry in results]
        yield Table.of(label, _sentence(label, results), rows, HEADS)


def result_lines(standings: Sequence[Standings]) -> Iterator[str]:
    """Yield the sentence on each new method, followed by an indented line for each task."""
    for label, results in _by_new_method(standings).items():
        yield _sentence(label, results)
        for each, entry in results:
            rank = "not ranked"
            if label in each.ranks:
                rank = f"rank {each.ranks[label]} of {len(each.ranks)}"
            best = each.best_baseline
            against = f", {compared(each, entry, best)}" if best else ""
            if each.dsgd and each.dsgd is not best:
                against += f", and {compared(each, entry, each.dsgd)}"
            yield f"  {each.task.name}:  {rank}{against}"


def _by_new_method(standings: Sequence[Standings]) -> dict[str, list[tuple[Standings, Entry]]]:
    return grouped(_new_entries(standings), lambda result: result[1].label)


def _new_entries(standings: Sequence[Standings]) -> list[tuple[Standings, Entry]]:
    return [(each, entry) for each in standings for entry in each.entries if not entry.is_baseline]


def _sentence(label: str, results: Sequence[tuple[Standings, Entry]]) -> str:
    """Count the tasks on which a method is first, and those on which it differs from D-SGD."""
    if len(results) == 1:
        return _sentence_on_one_task(label, *results[0])
    n_first = sum(each.is_first(label) for each, _ in results)
    place = f"first or tied for first on {counted(n_first, 'task')}"
    text = f"{in_prose(label)} is {place if n_first else 'not first on any task'}"
    against_dsgd = [
        is_ahead(advantage(each.task, entry, each.dsgd)) for each, entry in results if each.dsgd
    ]
    if against_dsgd:
        n_ahead, n_behind = (against_dsgd.count(outcome) or "none" for outcome in (True, False))
        text += f", ahead of D-SGD on {n_ahead}, and behind it on {n_behind}"
    return f"{text}."


def _sentence_on_one_task(label: str, standings: Standings, entry: Entry) -> str:
    """Say whether a method is first on a task, and how it stands against D-SGD."""
    place = "first or tied for first" if standings.is_first(label) else "not first"
    text = f"On {standings.task.name}, {in_prose(label)} is {place}"
    if standings.dsgd:
        outcome = is_ahead(advantage(standings.task, entry, standings.dsgd))
        text += f", and is {RELATIONS[outcome]} D-SGD"
    return f"{text}."


def _cells(standings: Standings, entry: Entry) -> dict[str, Cell]:
    """Return an entry's rank and mean score, and how it stands against two baselines."""
    task = standings.task
    rank = UNRANKED
    if entry.label in standings.ranks:
        rank = f"{standings.ranks[entry.label]} of {len(standings.ranks)}"
    if (place := standings.places.get(entry.label)) and place.best < place.worst:
        rank += f" ({place.best}-{place.worst})"
    score = tables.score_cell(task, entry)
    mean = score.summary.mean
    cells: dict[str, Cell] = {"rank": rank, "score": score if mean is None else score.format(mean)}
    for key, other in (("dsgd", standings.dsgd), ("best", standings.best_baseline)):
        cells[key] = ""
        if other and other is not entry:
            cells[key] = in_words(task.metric, advantage(task, entry, other))
    return cells
