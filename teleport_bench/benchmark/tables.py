"""The tables of a leaderboard: the tasks, all scores, each task's ranks, and tuned settings."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence

from teleport_bench.benchmark.entries import Entry
from teleport_bench.benchmark.flaws import flaws_of
from teleport_bench.benchmark.noise_floor import notes_on_floor
from teleport_bench.benchmark.ranks import (
    UNRANKED,
    Standings,
    advantage,
    mean_ranks,
    note_on_mean_ranks,
)
from teleport_bench.benchmark.tasks import Task
from teleport_bench.report.items.trials import format_edges, format_settings
from teleport_bench.report.statistics import format_advantage
from teleport_bench.report.table import Cell, Stat, Table, in_prose, listed

ADVANTAGE = (
    "A lead is the mean difference over the seeds, or for a gap or a loss the factor (×) by which "
    "it is smaller. Its paired 95 % interval follows in square brackets."
)

PLACES = "The ranks in parentheses are those that the paired 95 % intervals allow."

ONE_SEARCH = "They hold for the chosen hyperparameters, and leave out the variance of tuning."

OWN_SEARCHES = "Each seed is tuned on its own, so they include the variance of tuning."

NEEDS = (
    '"Needs" says whom a node must reach before the final averaging: always the same few '
    "neighbours, any node in turn, all nodes at once, or a server."
)

FIRST_SEED = (
    "Where each seed is tuned on its own, these are the hyperparameters of the first, and an edge "
    "is named if most seeds reach it."
)

REFERENCES = (
    "Methods that use a server, or change the optimiser or clipping of a neural task, are shown "
    'as a "reference", and are not ranked.'
)


def task_table(tasks: Sequence[Task]) -> Table:
    """Describe each task in a row."""
    rows = [{"task": task.name} | task.facts() for task in tasks]
    if any(task.per_seed for task in tasks) and all(row["sweeps"] == "0" for row in rows):
        for row in rows:
            del row["sweeps"]
    return Table.of(
        "tasks",
        "The tasks",
        rows,
        {"nodes": "nodes", "sweeps": "refinement passes"},
        texts=(0, 2, 5, 6),
    )


def score_table(standings: Sequence[Standings]) -> Table:
    """Tabulate the score of every method on every task, with the first rank in bold."""
    rows: list[list[Cell]] = []
    bold = set()
    for label, mean_rank in mean_ranks(standings).items():
        unranked = "" if any(label in each.ranks for each in standings) else UNRANKED
        row: list[Cell] = [label, f"{mean_rank:.1f}" if math.isfinite(mean_rank) else unranked]
        for each in standings:
            if each.is_first(label):
                bold.add((len(rows), len(row)))
            entry = each.entry(label)
            row.append(score_cell(each.task, entry) if entry else "")
        rows.append(row)
    names = [each.task.name for each in standings]
    return Table(
        "scores",
        "Scores at equal time, after equal tuning",
        ["method", "mean rank", *names],
        ["method", "mean_rank", *names],
        rows,
        [
            "Mean ± standard deviation over the seeds. Bold: the methods that are tied for first. "
            f"An empty cell was not run.{note_on_mean_ranks(standings)}",
            *warnings_of(standings),
        ],
        bold=frozenset(bold),
    )


def standings_table(standings: Standings) -> Table:
    """Tabulate the ranks on one task, with each method's costs and its distance from others."""
    task = standings.task
    new = [entry for entry in standings.entries if not entry.is_baseline]
    references = new or [e for e in standings.entries if e.label in standings.ranks][:1]
    rows = []
    for entry in standings.entries:
        row: dict[str, Cell] = {"method": entry.label, "rank": standings.describe(entry.label)}
        if task.per_seed:
            row["needs"] = entry.needs
        row["score"] = score_cell(task, entry)
        for i, other in enumerate(references):
            row[f"advantage_{i}"] = "" if other is entry else _advantage(task, other, entry)
        row["local"] = score_cell(task, entry, local=True)
        row |= _costs(entry)
        if any(each.limits for each in standings.entries):
            row["limit"] = _count_limits(entry)
        rows.append(row)
    heads = {
        f"advantage_{i}": f"lead of {in_prose(each.label)}" for i, each in enumerate(references)
    }
    heads |= {"score": task.score_name, "local": "local models", "rounds": "rounds"}
    heads |= {"gradients": "gradients", "megabytes": "MB per node", "limit": "ended by"}
    bold = {(i, 0) for i, entry in enumerate(standings.entries) if not entry.is_baseline}
    notes = [
        f'{ADVANTAGE} "Local models" is their mean score before the final averaging; a method '
        "with k active nodes has k of them. Gradients are summed over all nodes.",
        *notes_on_places([standings]),
        *notes_on_floor(task),
        *warnings_of([standings]),
    ]
    texts = [i for i, key in enumerate(rows[0]) if key in ("method", "needs", "limit")]
    return Table.of(
        task.name, task.title, rows, heads, notes=notes, texts=texts, bold=frozenset(bold)
    )


def _count_limits(entry: Entry) -> str:
    """Name the limit that ended an entry's runs; several with their numbers of seeds."""
    counts = Counter(filter(None, entry.limits)).most_common()
    return ", ".join(f"{limit} ({n})" if len(counts) > 1 else limit for limit, n in counts)


def place_table(standings: Sequence[Standings]) -> Table:
    """Tabulate the place of each new method, and compare it with the best baseline and D-SGD."""
    rows = []
    for each in standings:
        task = each.task
        best = each.best_baseline
        for entry in each.entries:
            if entry.is_baseline:
                continue
            row: dict[str, Cell] = {"task": task.name, "method": entry.label}
            among = f" of {len(each.ranks)}" if entry.label in each.ranks else ""
            row["rank"] = f"{each.describe(entry.label)}{among}"
            row["score"] = score_cell(task, entry)
            row["over_dsgd"] = _advantage(task, entry, each.dsgd) if each.dsgd else ""
            row["over_best"] = _advantage(task, entry, best) if best else ""
            row["best"] = best.label if best else ""
            if any(other.task.per_seed for other in standings):
                row["needs"] = entry.needs
            rows.append(row)
    heads = {"over_dsgd": "lead over D-SGD", "over_best": "lead over the best"}
    notes = [ADVANTAGE, *notes_on_places(standings), *warnings_of(standings)]
    caption = "Your rank among the baselines"
    return Table.of(
        "places", caption, rows, heads | {"best": "best baseline"}, notes=notes, texts=(0, 1, 6)
    )


def settings_table(label: str, standings: Sequence[Standings]) -> Table:
    """Tabulate the settings that tuning chose for one method on each task."""
    rows: list[dict[str, Cell]] = []
    method = ""
    for each in standings:
        if entry := each.entry(label):
            method = entry.key
            row: dict[str, Cell] = {"task": each.task.name, "rank": each.describe(label)}
            row["settings"] = format_settings(entry.settings) or "no trial has finished"
            rows.append(row | {"edges": format_edges(entry.edges)})
    heads = {"settings": "hyperparameters", "edges": "at an edge"}
    has_several = any(each.task.per_seed for each in standings)
    return Table.of(
        f"settings-{method}",
        f"The tuned hyperparameters of {in_prose(label)}",
        rows,
        heads,
        notes=[FIRST_SEED] if has_several else [],
        texts=(0, 2, 3),
    )


def notes_on_places(standings: Sequence[Standings]) -> Iterator[str]:
    """Explain ranges of places and references."""
    if any(each.places for each in standings):
        per_seed = all(each.task.per_seed for each in standings)
        yield f"{PLACES} {OWN_SEARCHES if per_seed else ONE_SEARCH}"
    if any(each.task.per_seed for each in standings):
        yield NEEDS
    if any(entry.is_reference for each in standings for entry in each.entries):
        yield REFERENCES


def warnings_of(standings: Sequence[Standings]) -> Iterator[str]:
    """Yield the tasks' flaws, and each correction or edit that affects an entry."""
    yield from flaws_of(each.task for each in standings)
    affected: dict[str, list[str]] = {}
    for each in standings:
        for entry in each.entries:
            for fault in entry.outdated:
                affected.setdefault(fault, []).append(
                    f"{in_prose(entry.label)} on {each.task.name}"
                )
    for fault, names in affected.items():
        yield f"Outdated: {listed(names)} may be wrong, since {fault}."


def score_cell(task: Task, entry: Entry, *, local: bool = False) -> Stat:
    """Return the cell with an entry's score, or with that of its `local` models."""
    form = "{:.2e}" if task.is_gap else "{:.3f}"
    return Stat(entry.summary(local=local), task.averaged_score, form=form)


def _advantage(task: Task, a: Entry, b: Entry) -> str:
    return format_advantage(task.metric, advantage(task, a, b))


def _costs(entry: Entry) -> dict[str, Cell]:
    """Return the cells with what an entry's runs have spent."""
    if not entry.spent:
        return dict.fromkeys(("rounds", "gradients", "megabytes"), "")
    return {
        "rounds": round(entry.spent["rounds"]),
        "gradients": round(entry.spent["gradients"]),
        "megabytes": float(f"{entry.spent['bytes_per_node'] / 1e6:.3g}"),
    }
