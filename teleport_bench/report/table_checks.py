"""Checks the columns and labels that the tables of a suite name, before anything is run."""

from __future__ import annotations

import re

from teleport_bench.core.metrics import METRICS
from teleport_bench.core.strict_model import Loc
from teleport_bench.search.keys import is_setting
from teleport_bench.suite.keys import ITEMS
from teleport_bench.suite.mistakes import Mistakes
from teleport_bench.suite.suite import Suite
from teleport_bench.suite.toml import SourceMap

COLUMN_NAME = re.compile(r"[a-z0-9_.]+")
"""The form of the name of a column. Most labels of methods have capitals or spaces."""


def check_tables(suite: Suite, mistakes: Mistakes | None = None) -> None:
    """Refuse unknown names in the keys `columns` and `rename` of tables.

    Args:
        suite: The suite, or what is valid of it.
        mistakes: Its other mistakes. If given, the new ones are added instead of being raised.

    Raises:
        UserError: With a line for each unknown name.
    """
    tables = {
        ("table", index): table
        for index, table in enumerate(suite.spec.table)
        if table.columns or table.rename
    }
    if not tables or not suite.planned():
        return
    # imported late, since they load pandas, which most suites do not need for their checks
    from teleport_bench.report.items.tables import unknown_names
    from teleport_bench.report.results import Results

    collected = mistakes or Mistakes(SourceMap(suite.name, ""))
    planned = Results.of(suite, {})
    for place, table in tables.items():
        for key, name, message in unknown_names(planned, table):
            if not _may_follow_from_others(suite, place, key, name, collected):
                collected.add(collected.where.at((*place, key), message))
    if mistakes is None:
        collected.raise_if_any([run.spec for run in suite.planned()])


def _may_follow_from_others(
    suite: Suite, place: Loc, key: str, name: str, mistakes: Mistakes
) -> bool:
    """Tell whether correcting other mistakes may add this name to the table at `place`."""
    runs_may_change = (
        place in mistakes.vague_items
        or not mistakes.has_all_labels
        or any(path[0] not in ITEMS for path in mistakes.removed)
    )
    values_may_change = any((*place, k) in mistakes.removed for k in ("values", "chosen"))
    if key == "rename" and (place in mistakes.vague_items or not mistakes.has_all_labels):
        written_labels = [method.get("label") for method in suite.spec.method]
        if name in written_labels or not COLUMN_NAME.fullmatch(name):
            return True
    has_lost_pivot = (*place, "pivot") in mistakes.removed
    if name in METRICS:
        return values_may_change or has_lost_pivot
    # Other columns show a setting, or a metric or a tuned setting at one value of the pivot.
    if is_setting(name) or name == "settings":
        return runs_may_change
    if not (suite.spec.table[int(place[1])].pivot or has_lost_pivot):
        return False
    is_of_pivot = name.startswith(tuple(f"{stem}_" for stem in METRICS)) or any(
        is_setting(name[:end]) for end, character in enumerate(name) if character == "_"
    )
    return is_of_pivot and (runs_may_change or values_may_change)
