"""Finds the figure of a page that shows what a claim is about, or draws one."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple
from urllib.parse import urlencode

from teleport_bench.core.metrics import TO_TARGET
from teleport_bench.report.chart import Axis, Chart, Line, Panel, limits_of
from teleport_bench.report.chart_drawing import draw_chart
from teleport_bench.report.csv_files import to_csv
from teleport_bench.report.drawing import Drawing
from teleport_bench.report.file_names import CASES
from teleport_bench.report.items.claims import Case, Verdict
from teleport_bench.report.items.explorer import ANCHOR, EACH, Explorer
from teleport_bench.report.results import ReportedRun, Results, grouped
from teleport_bench.report.style import BLUE, GREY, OCHRE, VERMILION, Style
from teleport_bench.suite.items import FigureSpec
from teleport_bench.suite.settings import value_of

MAX_PANELS = 6  # with more, the explorer only shows the case that decides a claim
MAX_TICKS = 12  # with more cases, not each has its number on the axis

STYLES = {
    "holds": Style(BLUE, "o", ()),
    "open": Style(GREY, "s", ()),
    "not reproduced": Style(OCHRE, "D", ()),
    "contradicted": Style(VERMILION, "X", ()),
}


def link_to_figure(
    results: Results, verdict: Verdict, drawings: Sequence[Drawing], explorer: Explorer | None
) -> str:
    """Return the address of a claim's figure within the page; "" if there is none.

    That is a figure with the claim's metric and both sides of the case that decides it, or else
    such a view of the explorer.
    """
    claim = verdict.claim
    runs = claim.select(results.runs)
    deciding = _runs_of(verdict.deciding_case, runs) or runs
    x = claim.x if claim.kind == "time_to" else TO_TARGET.get(claim.metric, claim.metric)
    # The cost of reaching a target can be read off the curves of the target's metric.
    targets = [run.spec.stop.metric for run in runs if run.spec.stop and claim.metric in TO_TARGET]
    metrics = [claim.metric, *targets[:1]]

    def is_on_network(network: object) -> bool:
        return not claim.simulated or claim.on_networks == [network]

    fits = {}
    for drawing in drawings:
        spec, chart = drawing.item, drawing.chart
        if not (isinstance(spec, FigureSpec) and chart and is_on_network(spec.network)):
            continue
        shown = set(runs).intersection(spec.select(results.runs))
        has_metric = spec.y in metrics or spec.x == claim.metric
        # Final values show neither a drop nor when a value was reached.
        has_course = chart.kind == "curves" or claim.kind not in ("drop", "time_to")
        if shown and shown.issuperset(deciding) and has_metric and has_course:
            is_switched = claim.kind == "time_to" and spec.x != x and x in chart.other_axes
            link = f"#{spec.name}" + f"?{urlencode({f'{spec.name}.x': x})}" * is_switched
            fits[link] = (spec.x == x, spec.y == claim.metric, len(shown))
    if fits:
        return max(fits, key=fits.__getitem__)
    if not (explorer and is_on_network({})):
        return ""
    is_small = math.prod(map(len, _titles_of(explorer, runs).values())) <= MAX_PANELS
    return _link_to_explorer(explorer, runs if is_small else deciding, metrics, x)


def _runs_of(case: Case, runs: Sequence[ReportedRun]) -> list[ReportedRun]:
    """Select the runs of both sides of a case. A side with one value of a setting meets all."""

    def has(run: ReportedRun, key: str) -> bool:
        values = (value_of(run.settings, key), value_of(run.written, key))
        return case.settings[key] in values or not run.planned.varies(key)

    sides = (run for run in runs if run.label in (case.better, case.than))
    keys = [key for key in case.settings if not key.startswith("network.")]
    return [run for run in sides if all(has(run, key) for key in keys)]


def _titles_of(explorer: Explorer, runs: Sequence[ReportedRun]) -> dict[str, set[str]]:
    """Return the values at which the explorer has some runs, by the key of the setting."""
    groups = {run.seed_group for run in runs}
    curves = [each for each in explorer.curves if each.seed_group in groups]
    titles = {
        key: {setting.titles[at] for each in curves if (at := each.at[i]) is not None}
        for i, (key, setting) in enumerate(explorer.settings.items())
    }
    return {key: values for key, values in titles.items() if values}


def _link_to_explorer(
    explorer: Explorer, runs: Sequence[ReportedRun], metrics: Sequence[str], x: str
) -> str:
    """Return the address of the explorer with a panel for each place of some runs."""
    choices = {}
    if drawable := [metric for metric in metrics if metric in explorer.metrics]:
        choices["y"] = drawable[0]
    if x in explorer.axes:
        choices["x"] = x
    if not choices:
        return ""
    for key, titles in _titles_of(explorer, runs).items():
        choices[key] = titles.pop() if len(titles) == 1 else EACH
    return f"#{ANCHOR}?{urlencode({f'{ANCHOR}.{key}': value for key, value in choices.items()})}"


class _Point(NamedTuple):
    """A case in the figure of its claim, and a row of that figure's CSV file."""

    case: int
    name: str
    result: str
    advantage: float
    low: float | None
    """The lower end of the interval; None if it has none, as after a missed target."""
    high: float | None


def draw_cases(results: Results, verdict: Verdict, others: Collection[Drawing]) -> Drawing | None:
    """Draw the advantage in each case of a claim, with its interval; None if no case has one."""
    name = CASES + verdict.claim.name
    is_ratio = any(case.comparison and case.comparison.ratio for case in verdict.cases)
    points = [*_points_of(verdict.cases, is_ratio=is_ratio)]
    if not points or any(each.name == name for each in others):
        return None
    by_state = grouped(points, lambda point: point.result)
    legend = {state: style for state, style in STYLES.items() if state in by_state}
    lines = [_line_of(state, by_state[state]) for state in legend]
    panel = _panel_of(verdict, lines, is_ratio=is_ratio)
    chart = Chart("points", [panel], legend, "mean over the seeds,\nand its 95 % interval")
    forms = draw_chart(name, chart, results.suite.style(), results.suite.note)
    caption = (
        f"The advantage of the first method in each case ({verdict.measured.label}). A dotted line "
        "marks what is claimed. If runs missed their target, a point is only a bound."
    )
    return Drawing(name, caption, forms | {"csv": to_csv(_Point._fields, points)}, chart=chart)


def _points_of(cases: Sequence[Case], *, is_ratio: bool) -> Iterator[_Point]:
    """Yield the cases that have an advantage of one kind: a factor, or a difference."""
    for number, case in enumerate(cases, 1):
        tested = case.comparison
        if not (tested and tested.ratio == is_ratio and case.state in STYLES):
            continue
        least = 0 if is_ratio else -math.inf
        effect, low, high = (
            value if value is not None and least < value < math.inf else None
            for value in (tested.effect, tested.low, tested.high)
        )
        if effect is not None:
            yield _Point(number, case.name, case.state, effect, low, high)


def _line_of(state: str, points: Sequence[_Point]) -> Line:
    """Return unjoined points. A bar is left out on a side on which the interval has no end."""
    return Line(
        state,
        x=[point.case for point in points],
        y=[point.advantage for point in points],
        low=[point.advantage if point.low is None else point.low for point in points],
        high=[point.advantage if point.high is None else point.high for point in points],
        breaks=[*range(1, len(points))],
        names=[point.name for point in points],
    )


def _panel_of(verdict: Verdict, lines: Sequence[Line], *, is_ratio: bool) -> Panel:
    """Put the lines of a claim's cases between axes, with the advantage that it claims."""
    claim = verdict.claim
    claimed = [float(is_ratio) if claim.margin is None else claim.margin]
    if claim.kind == "equal":
        claimed.append(1 / claimed[0] if is_ratio else -claimed[0])
    values = [*claimed, *(end for line in lines for end in (*line.low, *line.high))]
    label = f"advantage, as a {'factor' if is_ratio else 'difference'}"
    y_axis = Axis(label, is_ratio, limits_of(values, log=is_ratio))
    count = len(verdict.cases)
    ticks = {float(i): str(i) for i in range(1, count + 1)} if count <= MAX_TICKS else None
    x_axis = Axis("case, in the order of their table", limits=(0.5, count + 0.5), ticks=ticks)
    n_undrawn = count - sum(len(line.x) for line in lines)
    notes = [f"{n_undrawn} of {count} cases have no value"] if n_undrawn else []
    return Panel(x_axis, y_axis, lines, notes=notes, targets=claimed)
