"""The function that makes the table and the figure of each kind of item."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from teleport_bench.report.drawing import Content
from teleport_bench.report.items import figures, maps, profile, tables, timeline
from teleport_bench.report.results import Results
from teleport_bench.suite import items

BUILDERS: dict[type[items.Item], Callable[[Results, Any], Content]] = {
    items.MapSpec: maps.content,
    items.TableSpec: tables.content,
    items.FigureSpec: figures.content,
    items.TimelineSpec: timeline.content,
    items.ProfileSpec: profile.content,
}
"""In the order of the page. Claims have no files of their own: they are tested together."""


def content_of(results: Results, item: items.Item) -> Content:
    """Return the table of an item, and the function that draws its figure."""
    return BUILDERS[type(item)](results, item)


def in_page_order(results: Results) -> Iterator[items.Item]:
    """Yield the items of a suite that have a table or a figure."""
    with_files = (item for item in results.suite.spec.items if item.files)
    yield from sorted(with_files, key=lambda item: [*BUILDERS].index(type(item)))
