"""Packs into a page what its scripts need: charts, curves, the report's files, and Plotly."""

from __future__ import annotations

import base64
import functools
import gzip
import html
import json
import math
from collections.abc import Iterable, Mapping, Sequence
from importlib import resources
from typing import Any

from matplotlib.markers import MarkerStyle

from teleport_bench.report.chart import NO_ZEROS, Axis, Chart, Line
from teleport_bench.report.drawing import Drawing
from teleport_bench.report.items.explorer import Explorer
from teleport_bench.report.point_views import dump_point_views
from teleport_bench.report.style import Style

PLACE = "<!-- data -->"  # where a page's template wants them
DIGITS = 5  # significant digits that a page keeps of a number, unless that is an integer


def with_data(
    page: str,
    files: Mapping[str, bytes],
    drawings: Sequence[Drawing] = (),
    explorer: Explorer | None = None,
    note: str | None = None,
) -> bytes:
    """Put the arguments of `render_page` at the `PLACE` of a rendered page."""
    charts = {each.name: _dump_chart(each.chart) for each in drawings if each.chart}
    content: dict[str, Any] = {"charts": charts, "explorer": explorer and _dump_explorer(explorer)}
    content |= {"note": note or "", "no_zeros": NO_ZEROS}
    linked = {path: data for path, data in files.items() if f'href="{path}"' in page}
    packed = {
        "data": _pack(_to_json(content).encode()),
        "files": _pack(_to_json({path: _encode(data) for path, data in linked.items()}).encode()),
    }
    notices = []
    if charts or explorer:
        packed["plotly"], licence = _plotly()
        notices.append(f'<p class="note">This file contains {html.escape(licence)}.</p>')
    # Other ids of the page are names from the suite, which have no dot.
    elements = (f'<script type="text/plain" id="{k}.">{v}</script>' for k, v in packed.items())
    return page.replace(PLACE, "\n".join([*notices, *elements]), 1).encode()


@functools.cache
def _plotly() -> tuple[str, str]:
    """Return the packed library, and the notice of its licence, which packing would hide."""
    source = (resources.files("plotly") / "package_data" / "plotly.min.js").read_bytes()
    banner = source[: source.index(b"*/")].decode()
    lines = (line.strip("/* .") for line in banner.splitlines())
    return _pack(source), ". ".join(filter(None, lines))


def _pack(content: bytes) -> str:
    """Compress bytes to text that cannot end a script element; `unpack` in page.js undoes it."""
    return base64.b64encode(gzip.compress(content, compresslevel=6, mtime=0)).decode()


def _encode(content: bytes) -> dict[str, str]:
    try:
        return {"text": content.decode()}
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(content).decode()}


def _to_json(content: object) -> str:
    return json.dumps(content, ensure_ascii=False, separators=(",", ":"), allow_nan=False)


def _dump_chart(chart: Chart) -> dict[str, Any]:
    methods = {name: i for i, name in enumerate(chart.legend)}
    panels = [
        {
            "title": ", ".join(filter(None, [panel.row_title, panel.column_title])),
            "x": _dump_axis(panel.x),
            "y": _dump_axis(panel.y),
            "lines": [
                {"method": methods[line.name], "x": _numbers(line.x), "other_x": _other_x(line)}
                | _dump_values(line)
                | {"breaks": line.breaks, "texts": line.texts, "names": line.names}
                for line in panel.lines
            ],
            "notes": panel.notes,
            "targets": panel.targets,
        }
        for panel in chart.panels
    ]
    return {
        "kind": chart.kind,
        "panels": panels,
        "columns": chart.n_columns,
        "x": chart.x,
        "layouts": dump_point_views(chart) if chart.frontier else None,
        "axes": {name: _dump_axis(axis) for name, axis in chart.other_axes.items()},
    } | _dump_legend(chart.legend, chart.legend_title)


def _dump_explorer(explorer: Explorer) -> dict[str, Any]:
    methods = {name: i for i, name in enumerate(explorer.legend)}
    curves = []
    for each in explorer.curves:
        # Most metrics are known at the same evaluations, whose places are then only written once.
        places: list[dict[str, Any]] = []
        lines = {}
        for metric, line in each.lines.items():
            if (other_x := _other_x(line)) not in places:
                places.append(other_x)
            lines[metric] = {"places": places.index(other_x)} | _dump_values(line)
        about = {"method": methods[each.method], "at": each.at, "notes": each.notes}
        about["phrases"] = each.phrases
        curves.append(about | {"places": places, "lines": lines})
    return {
        "curves": curves,
        "initial": explorer.initial,
        "settings": [{"key": key} | each._asdict() for key, each in explorer.settings.items()],
        "metrics": {name: _dump_axis(axis) for name, axis in explorer.metrics.items()},
        "axes": {name: _dump_axis(axis) for name, axis in explorer.axes.items()},
    } | _dump_legend(explorer.legend, explorer.legend_title)


def _dump_axis(axis: Axis) -> dict[str, Any]:
    return vars(axis) | {"ticks": None if axis.ticks is None else [*axis.ticks.items()]}


def _dump_values(line: Line) -> dict[str, Any]:
    return {"y": _numbers(line.y), "low": _numbers(line.low), "high": _numbers(line.high)}


def _other_x(line: Line) -> dict[str, Any]:
    return {axis: _numbers(values) for axis, values in line.other_x.items()}


def _dump_legend(legend: Mapping[str, Style], title: str) -> dict[str, Any]:
    methods = [
        {"label": name, "outline": _outline(style.marker)} | style._asdict()
        for name, style in legend.items()
    ]
    return {"methods": methods, "legend_title": " ".join(title.split())}


def _outline(marker: str) -> str:
    """Return the SVG path of a marker of matplotlib, about 1 wide, for the page's legend."""
    if not marker:
        return ""
    style: Any = MarkerStyle(marker)
    polygons = style.get_path().to_polygons(style.get_transform().frozen().scale(100, -100))
    corners = ([f"{x / 100:.2f} {y / 100:.2f}" for x, y in polygon] for polygon in polygons)
    return "".join(f"M{'L'.join(each)}Z" for each in corners)


def _numbers(values: Iterable[float | None]) -> list[float | None]:
    """Round numbers to `DIGITS` digits, or to None if they are not finite."""
    return [None if v is None or not math.isfinite(v) else _shorten(float(v)) for v in values]


def _shorten(value: float) -> float:
    is_count = value.is_integer() and abs(value) < 2**53
    return int(value) if is_count else float(f"{value:.{DIGITS}g}")
