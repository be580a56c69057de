"""The cells of a table that compare two methods, the labels of their rows, and their legend."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence

from teleport_bench.core.metrics import METRICS
from teleport_bench.report.items.cells import SMALL
from teleport_bench.report.notes import Legend
from teleport_bench.report.results import grouped
from teleport_bench.report.statistics import Comparison, compare_on_common_seeds, format_advantage
from teleport_bench.report.table import Cell, Difference, Stat, in_prose
from teleport_bench.suite.comparisons import Pair
from teleport_bench.suite.items import TableSpec

NARROW = 1.005
"""A ratio's interval whose ends differ by less than this factor hardly shows in three digits."""


def difference_of(a: Stat, b: Stat) -> Cell:
    """Return a - b, paired by seed; a / b for positive values on a logarithmic scale."""
    if a.summary.states or b.summary.states or a.is_outdated or b.is_outdated:
        return ""
    metric = METRICS[a.metric]
    # If lower values are better, then a - b is the advantage of b over a.
    sides = (a.by_seed, b.by_seed) if metric.sign > 0 else (b.by_seed, a.by_seed)
    paired = compare_on_common_seeds(*sides, metric.better, metric.log)
    if paired.effect is None or paired.low is None or paired.high is None:
        return "no interval"
    is_narrow = not paired.ratio or paired.high <= NARROW * paired.low
    # Costs that vary with the seed may still have one ratio, as under the same outages.
    is_exact = is_narrow and ((a.is_exact and b.is_exact) or (a.is_cost and paired.ratio))
    text = format_advantage(metric, paired, _ratio_format(paired, a), is_exact=is_exact)
    if not paired.ratio and math.isfinite(half_width := (paired.high - paired.low) / 2):
        size = a.format(abs(paired.effect))
        sign = "" if size == a.format(0) else "−" if paired.effect < 0 else "+"
        text = f"{sign}{size}" + ("" if is_exact else f" ± {a.format(half_width)}")
    numbers = paired.effect, paired.low, paired.high, paired.n
    return Difference(text, *numbers, is_ratio=paired.ratio, is_exact=is_exact)


def _ratio_format(paired: Comparison, stat: Stat) -> str | None:
    """Return a format that suits the values above a ratio, or None for the usual one."""
    ratio = paired.effect or 0
    if stat.form and stat.form.endswith("e}"):
        least = paired.low or ratio  # which needs two digits too
        if least < 0.1 or ratio >= 100:
            return "{:.1e}"
        return "{:.2f}" if ratio < 2 or least < 1 else "{:.1f}"
    return None if ratio >= SMALL else "{:.2e}"


def name_of_row(metrics: Sequence[str], cell: Cell) -> str:
    """Return the word that begins the label of a cell's row."""
    is_ratio = cell.is_ratio if isinstance(cell, Difference) else True
    return "ratio" if is_ratio and all(METRICS[name].log for name in metrics) else "difference"


def csv_suffix(spec: TableSpec, method: str, baseline: str) -> str:
    """Return what follows the word of `name_of_row` in a CSV file, to tell the pairs apart."""
    methods, baselines = zip(*spec.pairs, strict=True)
    if len(methods) == 1:
        return ""
    if len({*baselines}) > 1:
        return f", {in_prose(method)} against {in_prose(baseline)}"
    return ", " + method.removeprefix(_common_stem(spec))


def _common_stem(spec: TableSpec) -> str:
    """Return "A, " if the methods that meet baselines are variants such as "A, k=2"."""
    methods = {method for method, _ in spec.pairs}
    stem, *others = {label.partition(", ")[0] for label in methods}
    return f"{stem}, " if len(methods) > 1 and not others else ""


def with_both_names(spec: TableSpec, word: str, method: str, baseline: str) -> str:
    """Label a row `A minus B` or `A / B`, or `A vs. B` if it has both differences and ratios."""
    has_both = len({METRICS[name].log for name in spec.values}) > 1
    sign = "/" if word == "ratio" else "vs." if has_both else "minus"
    # The rows above have the whole labels. With both of them, few tables would fit a paper.
    has_only_variants = all(", " in label for label, _ in spec.pairs)
    stem = _common_stem(spec) if has_only_variants else ""
    return f"{in_prose(method.removeprefix(stem))} {sign} {in_prose(baseline)}"


def explain(cells: Collection[Cell], pairs: Sequence[Pair], n_seeds: int) -> list[Legend]:
    """Say what the differences and ratios among some cells are, given the names of the pairs."""
    differences = [cell for cell in cells if isinstance(cell, Difference)]
    if not differences:
        return []
    fewest = min(cell.n for cell in differences)
    paired = "paired by seed" + (f" (at least {fewest} are common)" if fewest < n_seeds else "")
    minus = divided = ""  # with several pairs, each row names its methods
    if len(pairs) == 1:
        method, baseline = map(in_prose, pairs[0])
        minus, divided = f"{method} minus {baseline}, ", f" of {method} divided by {baseline}"
    forms = {
        False: f"Differences are {minus}{paired}, ± half of the 95 % interval.",
        True: f"Ratios are geometric means{divided}, {paired}, with the 95 % interval in brackets.",
    }
    exact = {False: f"Differences are {minus[:-2]}.", True: f"Ratios are those{divided}."}
    legends = []
    for is_ratio, of_kind in grouped(differences, lambda cell: cell.is_ratio).items():
        if not all(cell.is_exact for cell in of_kind):
            legends.append(Legend(forms[is_ratio]))
        elif len(pairs) == 1:
            legends.append(Legend(exact[is_ratio]))
    return legends
