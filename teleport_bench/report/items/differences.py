"""The cells of a table that compare two methods, the notes on them, and who leads where."""

from __future__ import annotations

import itertools
import math
from collections.abc import Collection, Mapping, Sequence

from teleport_bench.core.errors import counted
from teleport_bench.core.metrics import METRICS
from teleport_bench.report.items.cells import SMALL
from teleport_bench.report.ranks import is_ahead
from teleport_bench.report.statistics import Comparison, compare_on_common_seeds, format_advantage
from teleport_bench.report.table import Cell, Difference, Stat, in_prose, listed

Where = tuple[str, ...]
"""The settings of a comparison in words, such as ("MNIST", "ring", "n = 16")."""

MAX_PLACES = 4  # the places that a sentence names for one method


def difference_of(a: Stat, b: Stat) -> Cell:
    """Return a - b, paired by seed; a / b for positive values on a logarithmic scale."""
    if a.summary.states or b.summary.states:
        return ""
    metric = METRICS[a.metric]
    # If lower values are better, then a - b is the advantage of b over a.
    sides = (a.by_seed, b.by_seed) if metric.sign > 0 else (b.by_seed, a.by_seed)
    paired = compare_on_common_seeds(*sides, metric.better, metric.log)
    if paired.effect is None or paired.low is None or paired.high is None:
        return "no interval"
    text = format_advantage(metric, paired, _ratio_format(paired, a))
    if not paired.ratio and math.isfinite(half_width := (paired.high - paired.low) / 2):
        size = a.format(abs(paired.effect))
        sign = "" if size == a.format(0) else "−" if paired.effect < 0 else "+"
        text = f"{sign}{size} ± {a.format(half_width)}"
    is_higher = is_ahead(paired)
    leads = None if is_higher is None else is_higher == (metric.sign > 0)
    return Difference(text, paired.effect, paired.low, paired.high, paired.n, paired.ratio, leads)


def _ratio_format(paired: Comparison, stat: Stat) -> str | None:
    """Return a format that suits the values above a ratio, or None for the usual one."""
    ratio = paired.effect or 0
    if stat.form and stat.form.endswith("e}"):
        return "{:.1e}" if not 0.1 <= ratio < 100 else "{:.2f}" if ratio < 2 else "{:.1f}"
    return None if ratio >= SMALL else "{:.2e}"


def name_of_row(metrics: Sequence[str], cell: Cell) -> str:
    """Return the word that begins the label of a cell's row."""
    is_ratio = cell.is_ratio if isinstance(cell, Difference) else True
    return "ratio" if is_ratio and all(METRICS[name].log for name in metrics) else "difference"


def explain(cells: Collection[Cell], methods: Sequence[str], n_seeds: int) -> list[str]:
    """Return the notes on a table's differences from the last of some methods."""
    *others, baseline = map(in_prose, methods)
    first = " or ".join(others)
    forms = {
        False: f"Difference: {first} minus {baseline}, ± half of the 95 % interval.",
        True: f"Ratio: the geometric mean of {first} divided by {baseline}, with the 95 % interval "
        "in brackets.",
    }
    differences = [cell for cell in cells if isinstance(cell, Difference)]
    if not differences:
        return []
    fewest = min(cell.n for cell in differences)
    common = f", of which at least {fewest} are common" if fewest < n_seeds else ""
    used = dict.fromkeys(forms[cell.is_ratio] for cell in differences)
    return [" ".join([*used, f"Runs are paired by their seed{common}."])]


def who_leads(cells: Mapping[Where, Difference], method: str, baseline: str) -> str:
    """Say in one sentence where each of two methods is better, by the paired 95 % intervals."""
    names = {True: in_prose(method), False: in_prose(baseline)}
    led = {side: [at for at in cells if cells[at].leads is side] for side in names}
    total = counted(len(cells), "comparison")
    if not any(led.values()):
        return f"The seeds do not tell {names[True]} from {names[False]} in {total}."
    leader = bool(led[True])
    opening = f"{names[leader]} leads {names[not leader]}"
    if len(led[leader]) == len(cells):
        extent = {1: "", 2: " in both comparisons"}.get(len(cells), f" in all {total}")
        return f"{opening}{extent}."
    parts = [f"{opening} in {len(led[leader])} of {total} ({_in_short(led[leader], cells)})"]
    if trailed := led[not leader]:
        parts.append(f"trails in {len(trailed)} ({_in_short(trailed, cells)})")
    if n_tied := sum(cell.leads is None for cell in cells.values()):
        parts.append(f"is tied in {n_tied}")
    return f"{listed(parts)}."


def _in_short(chosen: Sequence[Where], everywhere: Collection[Where]) -> str:
    """Name some places by few settings, such as "ring" if all places on the ring are chosen."""
    left = [*chosen]
    others = {*everywhere} - {*chosen}
    indices = range(len(chosen[0]))
    names = []
    for kept in (c for size in indices for c in itertools.combinations(indices, size + 1)):
        words = {at: ", ".join(at[i] for i in kept if at[i]) for at in everywhere}
        excluded = {"", *(words[at] for at in others)}
        names += [*dict.fromkeys(words[at] for at in left if words[at] not in excluded)]
        left = [at for at in left if words[at] in excluded]
    return "; ".join(names[:MAX_PLACES]) + ("; and more" if names[MAX_PLACES:] else "")
