"""Says in a few sentences what wins on a task, and where TELEPORTATION stands."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

from markupsafe import Markup, escape

from teleport_bench.benchmark.entries import Entry
from teleport_bench.benchmark.ranks import REFERENCE, Standings, advantage
from teleport_bench.benchmark.tasks import ANY_LINK, FIXED_GRAPH, Task
from teleport_bench.core.errors import counted
from teleport_bench.report.ranks import is_ahead
from teleport_bench.report.statistics import format_advantage
from teleport_bench.report.table import in_prose, listed

SUBJECT = "teleportation"
"""The method whose place is named. The names of its variants begin with this one."""

MAX_NAMED = 3
"""So many of the methods that are tied for first are named."""

TRACKS = {
    ANY_LINK: "Every node reaches every other, as TELEPORTATION assumes.",
    FIXED_GRAPH: (
        "Only the links of a sparse graph exist, and messages are passed on along them. "
        "TELEPORTATION's paper excludes such networks."
    ),
}

SAME = "both are minibatch SGD, and differ only in their messages, tuning and random draws"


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
        f"{fewest}{counted(sizes[-1], 'method')} that a task lists below. "
        "`rank --method NAME` adds any other."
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
        comparison = _compared(standings, reference, best)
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
        text += f", with k = {subject.settings['active']} of {nodes} nodes"
    if (dsgd := by_key.get(REFERENCE)) and are_same_algorithm(standings.task, subject, dsgd):
        text += f". On the complete graph it is the same algorithm as {dsgd.label}: {SAME}"
    elif dsgd:
        text += f", and is {_compared(standings, subject, dsgd)}"
    yield f"{text}."
    variant = next(entry for entry in placed if entry.method.startswith(SUBJECT))
    if is_ahead(advantage(standings.task, variant, subject)):
        yield f"Its variant `{variant.method}` has rank {standings.describe(variant.label)}."


def _compared(standings: Standings, a: Entry, b: Entry) -> str:
    """Say whether a is ahead of b, behind it or tied with it, with the interval."""
    task = standings.task
    for words, gain in (("ahead of", advantage(task, a, b)), ("behind", advantage(task, b, a))):
        if is_ahead(gain):
            # The words have the direction, so the number needs no sign.
            size = format_advantage(task.metric, gain).lstrip("+").replace("×", "a factor of ")
            return f"{words} {in_prose(b.label)}" + (f" by {size}" if size else "")
    return f"tied with {in_prose(b.label)}"
