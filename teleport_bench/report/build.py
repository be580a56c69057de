"""Build a report from records: its tables, its page, and the content of all its files."""

from __future__ import annotations

import functools
import json
import math
import textwrap
from collections.abc import Mapping, Sequence
from pathlib import PurePath
from typing import Any
from urllib.parse import quote

import jinja2
from markupsafe import Markup

from teleport_bench.core.metrics import AXIS_LABELS, METRICS, setting
from teleport_bench.record import Record
from teleport_bench.report.csv_files import with_columns
from teleport_bench.report.drawing import Drawing, Part
from teleport_bench.report.folders import PAGE
from teleport_bench.report.items import claim_tables, figures, profile, rates, search, tables
from teleport_bench.report.items.claims import Verdict, judge_all
from teleport_bench.report.origins import Provenance, problems, to_json
from teleport_bench.report.results import (
    OUTDATED,
    RUNS_FILE,
    TUNED_ON_TEST,
    Results,
    csv_of,
    grouped,
)
from teleport_bench.report.table import Stat, Table, clip, identifying
from teleport_bench.suite.items import FigureSpec, Item
from teleport_bench.suite.settings import order, show
from teleport_bench.suite.suite import Suite

CLAIMS = "claims"  # name of the table that has a row for each claim; it is the last one


def build(
    suite: Suite, records: Mapping[str, Record], refresh: int = 0
) -> tuple[list[Table], dict[str, bytes]]:
    """Return all tables, with the claims last, and all files by path. refresh: seconds after which
    a browser loads the page again; 0 for never."""
    results = Results.of(suite, records)
    suite = results.suite
    verdicts = judge_all(results)
    cases = [claim_tables.case_table(verdict) for verdict in verdicts]
    parts = parts_of(results, verdicts)
    shown = [part for part in parts if isinstance(part, Table)]
    drawings = [part for part in parts if isinstance(part, Drawing)]
    files = {RUNS_FILE: csv_of(results)} if suite.planned() else {}
    for part in parts:
        if not isinstance(part, Table):
            files |= part if isinstance(part, dict) else part.files()
    for table in (*shown, *cases):
        table.notes.extend(filter(None, [suite.note]))
        files |= table.files(points=suite.style(table.item).points)
    if warnings := _warnings(suite):
        data = [name for name in files if name.endswith(".csv") and name != RUNS_FILE]
        files |= {name: with_columns(files[name], warnings) for name in data}
    own, summary = (shown[:-1], shown[-1]) if verdicts else (shown, None)
    page = template("page.html.j2").render(
        suite=suite,
        result=sentence(shown),
        refresh=refresh,
        data=Markup(_data(results, drawings, own, files)),
        has_records=bool(records),
        tables=own,
        summary=summary,
        claims=[*zip(verdicts, cases, strict=True)],
        figures=drawings,
        taken={drawing.name for drawing in drawings},
        settings_of=functools.partial(_settings, results),
        provenance=Provenance(results),
        problems=problems(results),
        source=to_json(suite.source),
        cells=to_json({results.name(m, s): s.model_dump(mode="json") for _, m, s in suite.cells()}),
    )
    return shown, files | {PAGE: page.encode()}


def _warnings(suite: Suite) -> dict[str, str]:
    """Return the warnings about a suite as columns, since CSV files have no place for notes."""
    columns = {OUTDATED: suite.warning, TUNED_ON_TEST: suite.test_set_warning}
    return {name: text for name, text in columns.items() if text}


def parts_of(results: Results, verdicts: Sequence[Verdict]) -> list[Part]:
    """Return the parts of a report in their order on the page, with the claims last."""
    kinds = (tables, figures, profile, rates, search)
    parts = [part for kind in kinds for part in kind.content(results)]
    return [*parts, *claim_tables.content(results, verdicts)]


@functools.cache
def template(name: str) -> jinja2.Template:
    """Return a template next to this module, compiled once: that takes longer than a page."""
    environment = jinja2.Environment(
        loader=jinja2.PackageLoader("teleport_bench.report", "."),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        keep_trailing_newline=True,
    )
    environment.filters |= {"tone": _tone, "data_url": _data_url}
    return environment.get_template(name)


def _tone(verdict: str) -> str:
    """Return the class of a verdict, which sets its colour; an open verdict is neutral."""
    return (
        "bad"
        if "contradicted" in verdict
        else "good"
        if verdict.partition(";")[0] == "holds"
        else ""
    )


URL_SAFE = " !<>$'()*+,-./:;=?@[]^_`{|}~"
"""Characters of an SVG file that stand for themselves in a data URL within double quotes."""


def _data_url(svg: bytes) -> Markup:
    return Markup(quote(svg.replace(b"\n", b" "), safe=URL_SAFE))


def address(path: PurePath) -> str:
    """Return a relative path as a URL, in which characters such as `#`, `?` and `%` are escaped."""
    return quote(path.as_posix())


def _settings(results: Results, item: Item | None) -> str:
    """List the settings of the runs that an item shows, beginning with the common settings."""
    if item is None or not (runs := results.view(item).runs):
        return ""
    found = [{k: v for k, v in run.settings.items() if k not in run.untuned} for run in runs]
    keys = dict.fromkeys(key for settings in found for key in settings)
    values = {key: {s[key]: None for s in found if s.get(key) is not None} for key in keys}
    one = [f"{key} = {show(*of)}" for key, of in values.items() if len(of) == 1]
    several = {key: sorted(of, key=order) for key, of in values.items() if len(of) > 1}
    many = [f"{key}: {', '.join(map(show, of))}" for key, of in several.items()]
    return "\n".join([*one, "", "that differ between runs:", *many])


def _data(
    results: Results,
    drawings: Sequence[Drawing],
    shown: Sequence[Table],
    files: Mapping[str, bytes],
) -> str:
    """Return the data for the script of a page, as JSON that is safe in a script element: figures,
    to be drawn on other axes, and the files of tables, to be copied."""
    own = [drawing for drawing in drawings if isinstance(drawing.item, FigureSpec)]
    content = {
        "figures": {drawing.name: _figure(results, drawing) for drawing in own},
        "tables": {
            t.name: {form: files[f"tables/{t.name}.{form}"].decode() for form in ("csv", "tex")}
            for t in shown
        },
    }
    text = json.dumps(content, ensure_ascii=False, separators=(",", ":"), allow_nan=False)
    return text.replace("<", "\\u003c")  # so that no text can end the script element


def _figure(results: Results, drawing: Drawing) -> dict[str, Any]:
    """Return the lines of each panel of a figure, their methods, and its axes."""
    spec: Any = drawing.item
    lines = figures.lines_of(results, spec)
    number = {label: i for i, (_, labels) in enumerate(lines.values()) for label in labels}
    keys = [key for key in (spec.rows, spec.columns) if key]

    def title(point: Mapping[str, Any]) -> str:
        return ", ".join(figures.panel_name(key, point[key]) for key in keys)

    shown = {}
    for name, points in grouped(drawing.points, title).items():
        by_line = grouped(points, lambda point: number[point["method"]])
        shown[name] = [{"method": i} | _line(by_line[i], spec.x) for i in sorted(by_line)]
    axes = drawing.points[0]["axes"] if drawing.points else ()
    return {
        "methods": [
            {"label": name, "colour": s.colour, "marker": s.marker, "dashes": s.dashes}
            for name, (s, _) in lines.items()
        ],
        "axes": {
            name: results.axis_label(name, spec.network)
            if name in AXIS_LABELS
            else setting(name).label
            for name in axes
        },
        "x": spec.x,
        "y": {"label": METRICS[spec.y].label, "log": METRICS[spec.y].log},
        "ylim": spec.ylim,
        "curve": spec.curve,
        "panels": [{"title": title, "lines": lines} for title, lines in shown.items()],
    }


def _line(points: Sequence[Mapping[str, Any]], x: str) -> dict[str, Any]:
    """Return a line by columns: x on each axis, and y with its lowest and highest value, which are
    null if only a lower bound of the mean is known."""
    points = sorted(points, key=lambda point: order(point[x]))
    return {
        "x": {name: [_short(p["axes"][name]) for p in points] for name in points[0]["axes"]},
        "y": [_short(figures.height(point)) for point in points],
        "low": [_short(point["min"]) for point in points],
        "high": [_short(point["max"]) for point in points],
    }


DIGITS = 4  # significant digits that a page keeps of a number: more than its figures can show


def _short(value: Any) -> Any:
    """Return a number with a few digits, and None if it is not finite; a text does not change."""
    if value is None or isinstance(value, str):
        return value
    if not math.isfinite(value):
        return None
    short = float(f"{value:.{DIGITS}g}")
    return int(short) if short.is_integer() else short


def sentence(tables: Sequence[Table]) -> str:
    """Return the result of a suite: the verdict on its first claim, or the best row of its first
    table; empty if it has neither."""
    if not tables:
        return ""
    if tables[-1].name != CLAIMS:
        return _best(tables[0])
    return _claim_sentence(tables[-1].rows[0])


def _claim_sentence(row: Sequence[object]) -> str:
    """Write a row of the table of claims as `Holds in both cases: A is faster than B.`"""
    _, claim, _, verdict, cases, deciding = map(str, row)
    state, *caveats = verdict.split("; ")
    if " in " not in state and cases != "1" and not deciding.startswith(claim_tables.BEST_CASE):
        state += " in both cases" if cases == "2" else f" in all {cases} cases"
    return f"{'; '.join([state.capitalize(), *caveats])}: {claim}"


def _best(table: Table) -> str:
    """Return a sentence with the best row of a table, by its first metric."""
    found = [(i, c) for row in table.rows for i, c in enumerate(row) if isinstance(c, Stat)]
    if not found:
        return ""
    metric = METRICS[found[0][1].metric]
    at = max(i for i, cell in found if METRICS[cell.metric] == metric)
    scored = [
        (metric.sign * cell.summary.mean, row)
        for row in table.rows
        if isinstance(cell := row[at], Stat) and cell.summary.mean is not None
    ]
    if not scored:
        return ""
    _, row = max(scored, key=lambda pair: pair[0])
    same = identifying([[str(cell) for cell in row] for row in table.rows])
    names = [str(row[0]), *(f"{table.columns[i]} = {row[i]}" for i in same[1:])]
    where = f", {table.short[at]}" if table.short else ""
    return f"Best {metric.label}{where}: {', '.join(names)}, {row[at]}."


def answer(title: str, tables: Sequence[Table], width: int, most: int = 23) -> list[str]:
    """Return the title, the first table, and a sentence for each claim or else for the best row,
    in at most `most` lines of `width` letters, if the table allows that."""

    def wrapped(text: str, indent: str = "") -> list[str]:
        return textwrap.wrap(text, width, subsequent_indent=indent, break_on_hyphens=False)

    if not tables:
        return wrapped(title)
    above = wrapped(title)
    claims = []
    if tables[-1].name == CLAIMS:
        claims = [line for row in tables[-1].rows for line in wrapped(_claim_sentence(row), "  ")]
    else:
        above += wrapped(sentence(tables))
    table = [*wrapped(tables[0].caption), *tables[0].terminal(width).splitlines()]
    room = most - len(above) - 3
    claims = clip(claims, max(room - len(table), room // 3))
    below = ["", *claims] if claims else []
    return [*above, "", *clip(table, room - len(claims)), *below, ""]
