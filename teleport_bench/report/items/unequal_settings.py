"""The note that names the settings in which compared methods differ."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from teleport_bench.core.dotted_keys import is_part
from teleport_bench.core.errors import UserError
from teleport_bench.core.metrics import SETTINGS
from teleport_bench.core.registry import ALGORITHMS
from teleport_bench.report.layout import Titles, base_graph_title
from teleport_bench.report.notes import Limit
from teleport_bench.report.results import ReportedRun, chosen_value, grouped
from teleport_bench.report.table import heading_of, in_prose, listed
from teleport_bench.spec.run import flatten
from teleport_bench.spec.settings import usual_eval_every
from teleport_bench.suite.comparisons import Comparison
from teleport_bench.suite.plan import PlannedRun
from teleport_bench.suite.roles import GRAPH, Role
from teleport_bench.suite.settings import Scalar, named_settings, value_of

NOT_NAMED = ("algorithm.name", "seed", "share", "active")
"""The label stands for the algorithm, seeds are paired, and k is named for every method."""

TUNED = "tuned"
NEGATION = r"\b(?:no|not|without|non)[ -]"
MAX_VALUE = 60  # characters of a value, which may be a list of edges


def note_on_settings(
    runs: Sequence[ReportedRun],
    comparisons: Iterable[Comparison],
    is_shown: Callable[[PlannedRun, str], bool],
    rename: Mapping[str, str] = {},
) -> list[Limit]:
    """Name each method's k, and what else differs within a pair and is not visible anyway.

    Args:
        runs: The runs of a table.
        comparisons: Its comparisons.
        is_shown: Tells, given a cell and a dotted key, whether the table shows the value.
        rename: The labels that the table gives to methods.

    Returns:
        A note such as `We use k = 4 and rounds T = 100 for A, and rounds T = 30 for B.`, or none.
    """
    titles = Titles(runs)
    values: dict[str, dict[str, dict[str, None]]] = {run.method: {} for run in runs}
    for comparison in comparisons:
        for key, sides in _differences(comparison):
            unsaid = []
            for run, value in sides:
                title = textwrap.shorten(titles.of(key, value), MAX_VALUE, placeholder=" ..")
                if not _is_in_label(rename.get(run.label, run.label), key, value, title):
                    unsaid.append((run, title))
            # If one label says that a switch is on or off, the other method has the opposite.
            if len(unsaid) < len(sides) and all(isinstance(value, bool) for _, value in sides):
                continue
            for run, title in unsaid:
                if not is_shown(run, key):
                    values[run.label].setdefault(key, {})[title] = None

    users: dict[str, dict[str, None]] = {}  # the methods, by equation
    for method, of_method in grouped(runs, lambda run: run.method).items():
        label, own = rename.get(method, method), values[method]
        parts = (
            [] if is_shown(of_method[0].planned, "active") else [*_active_nodes(label, of_method)]
        )
        # An option that differs from one rival may be named with its component for another.
        keys = [key for key in own if not any(is_part(key, other) for other in own.keys() - {key})]
        for part in (*parts, *(_equation(key, [*own[key]]) for key in sorted(keys))):
            users.setdefault(part, {})[in_prose(label)] = None  # two methods may be renamed alike
    uses = [
        f"{listed(parts, len(parts))} for {listed(names, len(names))}"
        for names, parts in grouped(users, lambda part: tuple(users[part])).items()
    ]
    if not uses:
        return []
    return [Limit(f"We use {', and '.join(filter(None, [', '.join(uses[:-1]), uses[-1]]))}.")]


def _differences(comparison: Comparison) -> Iterator[tuple[str, list[tuple[PlannedRun, Scalar]]]]:
    """Yield the key of each setting in which a pair differs, and each run with its value."""
    a, b = comparison.method, comparison.baseline
    keys = [*comparison.differs, *sorted(a.roles.tuned ^ b.roles.tuned)]
    keys = [key for key in keys if not any(is_part(key, other) for other in NOT_NAMED)]
    # Another component stands for all of its options.
    components = [key.removesuffix(".name") for key in keys if key.endswith(".name")]
    components.sort(key=len)
    for key in dict.fromkeys(next((c for c in components if is_part(k, c)), k) for k in keys):
        sides = [(run, value) for run in (a, b) if (value := _value_in(run, key)) is not None]
        is_alone = len(sides) == 1 and _goes_without_saying(key, *sides[0])
        is_usual = key == "eval_every" and all(map(_is_evaluated_as_usual, (a, b)))
        if not (is_alone or is_usual or all(value == TUNED for _, value in sides)):
            yield key, sides


def _value_in(run: PlannedRun, key: str) -> Scalar | None:
    """Return a setting as the suite gives it, without the placeholders of tuned options."""
    tuned = run.roles.tuned
    if any(is_part(key, name) for name in tuned):
        return TUNED
    if is_part(key, GRAPH) and GRAPH in run.roles.unused:
        return None
    given = {k: v for k, v in run.written.items() if not any(is_part(k, name) for name in tuned)}
    return value_of(given, key)


def _goes_without_saying(key: str, run: PlannedRun, value: Scalar) -> bool:
    """Tell whether a setting that only one method has is its default, or the suite's network."""
    if key in run.written.keys() - named_settings(run.written).keys():
        return True
    if not is_part(key, "algorithm"):
        return is_part(key, "network")
    try:
        defaults = flatten({"algorithm": ALGORITHMS.resolve(run.spec.algorithm["name"])})
    except UserError:  # it has an option without a default
        return False
    return str(value) == str(value_of(defaults, key))


def _is_evaluated_as_usual(run: PlannedRun) -> bool:
    return run.spec.eval_every == usual_eval_every(run.spec.rounds)


def _is_in_label(label: str, key: str, value: Scalar, title: str) -> bool:
    """Tell whether a label says a value, as "ring", "β = 0.9", "4 steps" or "no momentum" do."""

    def says(pattern: str) -> bool:
        return bool(re.search(pattern, label, re.IGNORECASE))

    words = [*map(re.escape, key.rpartition(".")[2].split("_"))]
    name = "[ _-]".join(rf"{word}(?:p?ed|ing)?" for word in words) + r"\b"  # "gossiped momentum"
    if says(NEGATION + name):
        return not value
    if isinstance(value, bool) and says(rf"\b{name}(?! ?=)"):
        return value
    if key == f"{GRAPH}.degree" and isinstance(value, int) and base_graph_title(value) in label:
        return True
    text = re.escape(title.partition(" (")[0]).replace("_", "[_ -]")  # without its options
    if isinstance(value, str):
        return says(rf"(?<![\w-]){text}(?![\w.-])")
    counted = "|".join([name, words[-1]])
    return says(rf"= ?{text}(?![\w.-])|(?<![\w.-]){text} (?:{counted})|\b{name} {text}(?![\w.-])")


def _equation(key: str, values: Sequence[str]) -> str:
    """Write `momentum β = 0.9`, `graph = ring or star`, or `a tuned learning rate`."""
    name = re.sub(r"^(algorithm|problem)\.", "", key).replace(".", " ").replace("_", " ")
    if key in SETTINGS:
        name = "budget" if heading_of(key, values) == "budget" else SETTINGS[key].label
    return f"a tuned {name}" if values == [TUNED] else f"{name} = {' or '.join(values)}"


def shows_k(label: str) -> bool:
    """Tell whether a label has the number of active nodes, as in "A, k=4"."""
    return bool(re.search(r"\bk ?=", label))


def _active_nodes(label: str, runs: Sequence[ReportedRun]) -> Iterator[str]:
    """Yield the k of a method that has active nodes, unless its label or the layout shows it."""
    runs = [run for run in runs if not run.untuned]
    role = runs[0].planned.role_of("active") if runs else Role.UNUSED
    if role in (Role.UNUSED, Role.SWEPT) or shows_k(label):
        return
    by_nodes = grouped(runs, lambda run: run.spec.nodes)
    chosen = {n: chosen_value(by_nodes[n], "active") for n in sorted(by_nodes)}
    k = ", ".join(f"{k} at n = {n}" for n, k in chosen.items())
    if len({*chosen.values()}) == 1:
        k = chosen_value(runs, "active")
    yield f"a tuned k = {k}" if role is Role.TUNED else f"k = {k}"
