"""Renders the page of a suite, a ranking or a benchmark from its template."""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence
from pathlib import PurePath
from typing import Any
from urllib.parse import quote

import jinja2
from markupsafe import Markup

from teleport_bench.report.drawing import Drawing
from teleport_bench.report.items.explorer import Explorer
from teleport_bench.report.notes import Audience, Limit, read_by
from teleport_bench.report.page_data import with_data
from teleport_bench.report.table import Stat, Table, unit_of
from teleport_bench.suite.items import FigureSpec


def render_page(
    name: str,
    files: Mapping[str, bytes],
    drawings: Sequence[Drawing] = (),
    explorer: Explorer | None = None,
    note: str | None = None,
    **values: Any,
) -> bytes:
    """Render a page that needs no other file.

    Args:
        name: The name of its template, which is built from parts.html.j2.
        files: The other files of the report by path. The page can save those that it links to.
        drawings: Its figures. The page draws those that have a chart by itself.
        explorer: The curves among which a reader can choose.
        note: Small print for the figures that a reader saves.
        **values: What the template needs besides `explorer`.

    Returns:
        The content of the page's file.
    """
    page = template(name).render(explorer=explorer, **values)
    return with_data(page, files, drawings, explorer, note)


@functools.cache
def template(name: str) -> jinja2.Template:
    """Load a template of this package; cached, since compiling takes longer than rendering."""
    environment = jinja2.Environment(
        loader=jinja2.PackageLoader("teleport_bench.report", "."),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        keep_trailing_newline=True,
    )
    environment.filters |= {"tone": _tone, "data_url": _data_url, "csv_unit": _csv_unit}
    environment.filters["sentence"] = lambda text: text if text[-1:] in ".?!" else f"{text}."
    environment.filters["on_page"] = functools.partial(read_by, Audience.PAGE)
    environment.tests["limit"] = lambda note: isinstance(note, Limit)
    return environment.get_template(name)


def _tone(verdict: str) -> str:
    """Return the CSS class that colours a verdict; an open verdict has none."""
    if "contradicted" in verdict:
        return "bad"
    states, _, _ = verdict.partition(";")
    return "good" if states == "holds" else ""


def _csv_unit(part: Table | Drawing) -> str:
    """Say in which unit a CSV file has scaled values: a figure's as drawn, a table's unscaled."""
    if isinstance(part, Drawing):
        scale = part.item.scale if isinstance(part.item, FigureSpec) else 1
        return {1.0: "", 100.0: "in percent"}.get(scale, f"multiplied by {scale:g}")
    stats = (cell for row in part.rows for cell in row if isinstance(cell, Stat))
    units = []
    for metric, scale in dict.fromkeys((s.metric, s.scale) for s in stats if s.scale != 1):
        if unit := unit_of(metric, scale):
            units.append(f"in bytes, not {unit}")
        else:
            units.append("in fractions, not percent" if scale == 100 else f"not times {scale:g}")
    return "; ".join(dict.fromkeys(units))


URL_SAFE = " !<>$'()*+,-./:;=?@[]^_`{|}~"
"""Characters of an SVG file that stand for themselves in a data URL within double quotes."""


def _data_url(svg: bytes) -> Markup:
    return Markup(quote(svg.replace(b"\n", b" "), safe=URL_SAFE))


def address(path: PurePath) -> str:
    """Return a relative path as a URL, in which characters such as `#`, `?` and `%` are escaped."""
    return quote(path.as_posix())
