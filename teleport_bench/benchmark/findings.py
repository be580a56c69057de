"""Says what wins on each task, and where TELEPORTATION stands: in a table, and in sentences."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterator, Sequence

from markupsafe import Markup, escape

from teleport_bench.benchmark.entries import Entry
from teleport_bench.benchmark.ranks import REFERENCE, Standings, advantage, without_case_studies
from teleport_bench.benchmark.tasks import FIXED_GRAPH, Task
from teleport_bench.core.errors import counted
from teleport_bench.report.ranks import is_ahead
from teleport_bench.report.statistics import Comparison, format_advantage
from teleport_bench.report.table import Cell, Table, in_prose, listed

SUBJECT = "teleportation"
"""The method whose place is named. The names of its variants begin with this one."""

MAX_NAMED = 3
"""So many of the methods that are tied for first are named."""

RELATIONS = {True: "ahead of", False: "behind", None: "tied with"}
"""The words for each result of `is_ahead`."""

SAME = "both are minibatch SGD, and differ only in their messages, tuning and random draws"


def overview_table(standings: Sequence[Standings]) -> Table:
    """Tabulate what decides on each task, who is first, and where the two main methods stand."""
    main = [each.task for each in without_case_studies(standings)]
    rows = []
    for each in standings:
        task = each.task
        kind = "" if task in main else " (case study)"
        kind += f" ({FIXED_GRAPH})" if task.track == FIXED_GRAPH else ""
        first = [in_prose(label) for label in each.ranks if each.is_first(label)]
        row: dict[str, Cell] = {"task": task.name + kind, "decides": task.decider}
        row["first"] = listed(first, MAX_NAMED)
        row |= {key: _standing(each, key) for key in (REFERENCE, SUBJECT)}
        rows.append(row)
    heads = {"decides": "what decides", "first": "first, or tied for first"}
    heads |= {REFERENCE: "rank of D-SGD", SUBJECT: "rank of TELEPORTATION"}
    notes = [scope_of_findings(standings)]
    if any(each.task.track == FIXED_GRAPH for each in standings):
        notes.append(
            "On a fixed graph, messages are passed on along its links. TELEPORTATION's paper "
            "excludes such networks."
        )
    return Table.of("overview", "What was found", rows, heads, notes=notes, texts=range(5))


def _standing(standings: Standings, key: str) -> str:
    """Return a method's rank, and how it stands against D-SGD; "" if it has no rank."""
    entry = next((e for e in standings.entries if e.key == key and not e.is_reference), None)
    if entry is None:
        return ""
    text = f"{standings.ranks[entry.label]} of {len(standings.ranks)}"
    dsgd = standings.dsgd
    if dsgd is None or dsgd is entry:
        return text
    if are_same_algorithm(standings.task, entry, dsgd):
        return f"{text}, the same as D-SGD after tuning"
    return f"{text}, {RELATIONS[is_ahead(advantage(standings.task, entry, dsgd))]} D-SGD"


def findings(standings: Standings) -> str:
    """Return the sentences on a task with ranges of places; each follows from its intervals."""
    placed = [entry for entry in standings.entries if entry.label in standings.places]
    if not placed:
        return "Only unranked methods have finished."
    return " ".join([*_on_winners(standings, placed), *_on_subject(standings, placed)])


def scope_of_findings(standings: Sequence[Standings]) -> str:
    """Return the sentence that says for how many tasks and methods the findings hold."""
    kind = "convex " * all(each.task.is_gap for each in standings)
    sizes = sorted({len(each.entries) for each in standings})
    fewest = f"{sizes[0]} to " if len(sizes) > 1 else ""
    return (
        f"These findings hold for {counted(len(standings), f'{kind}task')}, and for the "
        f"{fewest}{counted(sizes[-1], 'method')} that a task lists below."
    )


def as_html(text: str) -> Markup:
    """Escape a text, and put HTML tags in place of Markdown's bold and code."""
    text = re.sub(r"\*\*(.+?)\*\*", r"<b>\1</b>", str(escape(text)))
    return Markup(re.sub(r"`(.+?)`", r"<code>\1</code>", text))


def are_same_algorithm(task: Task, a: Entry, b: Entry) -> bool:
    """Tell whether the settings of two entries have made both of them minibatch SGD."""
    return _is_minibatch_sgd(task, a) and _is_minibatch_sgd(task, b)


def _is_minibatch_sgd(task: Task, entry: Entry) -> bool:
    """Tell whether every round of an entry is one step along the mean of all nodes' gradients."""
    run = task.source["run"] | entry.as_method(task)
    # With these, the mean of the nodes' steps is not the step of their mean gradient.
    if run.get("clip") or run.get("optimizer", "sgd") not in ("sgd", {"name": "sgd"}):
        return False
    if entry.method == "allreduce":
        return True
    return (
        entry.method in (REFERENCE, SUBJECT)
        and run.get("topology") in ("complete", {"name": "complete"})
        and run.get("active", run["nodes"]) == run["nodes"]
        and run["algorithm"].get("local_steps", 1) == 1
        and run["algorithm"].get("momentum_buffer") != "reset"
    )


def _on_winners(standings: Standings, placed: list[Entry]) -> Iterator[str]:
    """Name the methods that are tied for first, and an unranked one that is ahead of the best."""
    best = placed[0]
    names = [f"**{in_prose(entry.label)}**" for entry in placed if standings.is_first(entry.label)]
    yield f"{listed(names, MAX_NAMED)} {'wins' if len(names) == 1 else 'are tied for first'}."
    reference = next((entry for entry in standings.entries if entry.is_reference), None)
    if reference and is_ahead(advantage(standings.task, reference, best)):
        comparison = compared(standings, reference, best)
        yield f"{in_prose(reference.label)}, which is not ranked, is {comparison}."
        if are_same_algorithm(standings.task, reference, best):
            yield f"They are the same algorithm: {SAME}."


def _on_subject(standings: Standings, placed: list[Entry]) -> Iterator[str]:
    """Give the rank of TELEPORTATION, and of a variant if that is surely better."""
    by_key = {entry.key: entry for entry in placed}
    if (subject := by_key.get(SUBJECT)) is None:
        yield f"TELEPORTATION is not among the {counted(len(placed), 'ranked method')}."
        return
    nodes = standings.task.source["run"]["nodes"]
    text = f"{subject.label} has rank {standings.describe(subject.label)} of {len(placed)}"
    if "active" in subject.settings:
        chosen = [each["active"] for each in subject.choices or [subject.settings] if each]
        span = " to ".join(map(str, sorted({min(chosen), max(chosen)})))
        text += f", with k = {span} of {nodes} nodes"
    if (dsgd := by_key.get(REFERENCE)) and are_same_algorithm(standings.task, subject, dsgd):
        text += f". On the complete graph it is the same algorithm as {dsgd.label}: {SAME}"
    elif dsgd:
        text += f", and is {compared(standings, subject, dsgd)}"
    yield f"{text}."
    if dsgd and is_ahead(advantage(standings.task, subject, dsgd)):
        # A lead over the usual baseline alone could flatter, so name the best form of it too.
        forms = (each for each in placed if each.is_baseline and each.label.startswith(dsgd.label))
        if (strongest := next(forms, dsgd)) is not dsgd:
            yield f"It is {compared(standings, subject, strongest)}."
    variant = next(entry for entry in placed if entry.key.startswith(SUBJECT) and not entry.fixed)
    if is_ahead(advantage(standings.task, variant, subject)):
        yield f"Its variant `{variant.method}` has rank {standings.describe(variant.label)}."


def compared(standings: Standings, a: Entry, b: Entry) -> str:
    """Say whether a is ahead of b, behind it or tied with it, with the interval."""
    task = standings.task
    for words, gain in (("ahead of", advantage(task, a, b)), ("behind", advantage(task, b, a))):
        if is_ahead(gain):
            size = _size(task, gain)
            return f"{words} {in_prose(b.label)}" + (f" by {size}" if size else "")
    return f"tied with {in_prose(b.label)}"


def _size(task: Task, gain: Comparison) -> str:
    """Write a lead for a sentence, whose words have its direction: accuracies in points."""
    if "accuracy" in task.score and not gain.ratio:
        in_percent = dataclasses.replace(task.metric, format="{:.1%}")
        size = format_advantage(in_percent, gain).replace("%", "").replace(" [", " points [")
    else:
        size = format_advantage(task.metric, gain).replace("×", "a factor of ")
    return size.lstrip("+")
