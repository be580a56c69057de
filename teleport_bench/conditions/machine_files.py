"""Reads a setting's column from a file with a row for each node, in the unit that it states."""

from __future__ import annotations

import re
import statistics
from pathlib import Path

from teleport_bench.conditions.headings import Heading, parse_heading, units_in
from teleport_bench.conditions.node_values import NodeSetting
from teleport_bench.conditions.table_files import (
    Measurements,
    Table,
    counts_up,
    is_word,
    read_table,
)
from teleport_bench.core.errors import UserError, brief
from teleport_bench.core.quantities import quantity
from teleport_bench.core.tables import Row

SUMMARY = re.compile(r"((grand )?totals?|sum|mean|average|avg|median):?", re.IGNORECASE)
"""The label of a row that may summarise the others. It may also name a node, and values do not
decide, since one slow machine can take as long as all others together.
"""

OF_IDS = re.compile(r"(node|machine|host|client|worker|rank|name|index|#)?[ _]?(id)?", re.I)
"""The headings of columns whose integers name nodes."""

OF_RATES = re.compile(r"(?i)speed|throughput|(steps|samples|images|\bit)/s|per sec|^(up|down)load")
"""A comment that suggests that the numbers below it are no times."""

OTHER_QUANTITIES = re.compile(r"(?i)compute|upload|download|latenc|delay|\bping|rtt")
"""The words by which a title tells what its unit belongs to."""

USUAL_MEGABITS = (5, 1000)
"""Bandwidths in this range are usual in Mbit/s, and hardly ever meant as bytes per second."""


def read_machines(setting: NodeSetting, path: Path) -> Measurements:
    """Read the column that has the setting's name, or the only one.

    A unit may follow each number or the heading, as in "upload (Mbit/s)", or stand in the title or
    in a column "unit". Raises UserError if the file suggests another unit than it would be read in.
    """
    table = read_table(path)
    if not table.rows:
        raise UserError(f"{path} is empty: add a row for each node")
    headings, rows = _split_off_headings(table, setting)
    column, heading = _find_column(headings, setting, path)
    if not rows:
        raise UserError(f"{path} has only headings: add a row for each node")
    cells = _with_units(setting, headings, rows, column)
    n_bare = len(_bare_numbers(cells))
    unit = heading.unit or _unit_in_title(setting, table.remarks)
    values = []
    for row, cell in zip(rows, cells, strict=True):
        try:
            values.append(setting.read_value(cell, unit or 1.0))
        except UserError as error:
            raise UserError(f"{path}, line {row.line}: {error}") from None

    doubt = heading.doubt and f"the heading {brief(headings[column])} may mean {heading.doubt}"
    if not doubt and n_bare and not unit:
        doubt = _sign_of_another_unit(setting, table, headings, cells)
    if doubt and n_bare:
        raise UserError(
            f"{path}: the unit of {setting.name} is unclear, since {doubt}: check the numbers, "
            f"and give them a heading such as {_example(setting)}"
        )
    _check_labels(setting, path, headings, rows, column)
    is_double_spaced = len(table.empty_lines) >= len(table.rows) - 1
    if len(headings) == 1 and table.empty_lines and not is_double_spaced:
        raise UserError(
            f"{path}, line {table.empty_lines[0]} is empty, and may be a node without a value: "
            "fill it in or remove it"
        )
    has_unit = unit is not None or n_bare < len(cells)
    return Measurements(values, _names_of_nodes(headings, rows, column), 1.0 if has_unit else None)


def _with_units(
    setting: NodeSetting, headings: list[str], rows: list[Row], column: int
) -> list[str]:
    """Return the cells of a column, with the setting's units from any column "unit"."""
    cells = [row.cells[column] for row in rows]
    for index, text in enumerate(headings):
        units = [row.cells[index] for row in rows]
        is_of_units = text.lower() in ("unit", "units") and setting.units.keys() >= set(units)
        if is_of_units and len(_bare_numbers(cells)) == len(cells):
            return [f"{cell} {unit}" for cell, unit in zip(cells, units, strict=True)]
    return cells


def _unit_in_title(setting: NodeSetting, remarks: list[str]) -> float | None:
    """Return the factor of the one unit that titles state, unless it may be another quantity's."""
    text = " ".join(remarks)
    factors = set(units_in(text, setting.units).values())
    is_stated = factors == set(units_in(text, setting.units, is_stated=True).values())
    others = {name.lower() for name in OTHER_QUANTITIES.findall(text)} - {setting.name}
    if len(factors) != 1 or not is_stated or others:
        return None
    (factor,) = factors
    return factor if setting.is_bandwidth or factor <= 1 else None  # "set up in minutes"


def _example(setting: NodeSetting) -> str:
    return f"'{setting.name} ({'Mbit/s' if setting.is_bandwidth else 'ms'})'"


def _split_off_headings(table: Table, setting: NodeSetting) -> tuple[list[str], list[Row]]:
    """Return the headings, which are empty if there are none, and the rows of the nodes."""
    first, *others = table.rows
    for column, text in enumerate(table.commented_header):
        heading = parse_heading(text, setting.name, setting.units)
        is_meant = heading and (heading.is_named or len(first.cells) == 1)
        if is_meant and not is_word(first.cells[column]):
            return table.commented_header, table.rows
    if len(first.cells) == 1 and not is_word(first.cells[0]):
        return [""], table.rows
    return first.cells, others


def _find_column(headings: list[str], setting: NodeSetting, path: Path) -> tuple[int, Heading]:
    """Return the only column that has the setting's values, and what its heading says."""
    name = setting.name
    is_alone = len(headings) == 1 or (len(headings) == 2 and not headings[0])  # beside an index
    candidates = {}
    for column, text in enumerate(headings):
        heading = parse_heading(text, name, setting.units)
        if heading and (heading.is_named or (is_alone and column == len(headings) - 1)):
            candidates[column] = heading
    ranks = {i: (name not in headings[i].lower(), bool(h.doubt)) for i, h in candidates.items()}
    best = [column for column, rank in ranks.items() if rank == min(ranks.values())]
    if len(best) == 1:
        return best[0], candidates[best[0]]
    if best:
        several = brief([headings[column] for column in best])
        raise UserError(f"{path} has several columns for {name}, {several}: remove all but one")
    if similar := [text for text in headings if name in text.lower() or (is_alone and text)]:
        raise UserError(
            f"{path}: a word or the unit in the heading {' and '.join(map(brief, similar[:3]))} "
            f"is unknown for {name}: write it as in {_example(setting)}"
        )
    raise UserError(
        f"{path} needs one column whose heading has the word '{name}', got {brief(headings)}: "
        f"name it in a first line, as in {_example(setting)}"
    )


def _bare_numbers(cells: list[str]) -> list[float]:
    """Return the numbers that have no unit."""
    numbers = (quantity(cell, {"": 1.0}) for cell in cells)
    return [number for number in numbers if number is not None]


def _sign_of_another_unit(
    setting: NodeSetting, table: Table, headings: list[str], cells: list[str]
) -> str | None:
    """Say what suggests that the bare numbers of a column are not in the setting's default unit."""
    if setting.is_bandwidth and {"ping", "sponsor"} & {text.lower() for text in headings}:
        return "the file looks like an export of speedtest-cli, which is in bit/s"
    others = dict.fromkeys(cell for row in table.rows for cell in row.cells)
    for text in (*table.remarks, *others):
        without_number = text.lstrip("0123456789.")
        if setting.units.get(without_number.strip(), 1) != 1 and text not in ("us", "h", "day"):
            return f"the file also has {brief(text)}"
        if set(units_in(without_number, setting.units).values()) - {1}:
            return f"the file says {brief(text)}"
    if not any(headings) and not setting.is_bandwidth:
        for text in table.remarks:
            if OF_RATES.search(text):
                return f"the file says {brief(text)}"
    low, high = USUAL_MEGABITS
    if setting.is_bandwidth and low <= (usual := statistics.median(_bare_numbers(cells))) < high:
        return f"numbers around {usual:g} look like Mbit/s"
    return None


def _check_labels(
    setting: NodeSetting, path: Path, headings: list[str], rows: list[Row], column: int
) -> None:
    """Raise UserError if what was read as values may be an index, a heading or a total."""
    cells = [row.cells[column] for row in rows]
    # Spaces may have split a heading such as "compute time", whose first word is then the index's.
    joined = parse_heading(" ".join(headings[:2]), setting.name, setting.units)
    is_split = joined and not joined.unit and not joined.doubt and all(map(str.isdecimal, cells))
    is_index = is_split or (len(cells) > 2 and counts_up(cells))
    if column == 0 and len(headings) > 1 and is_index:
        raise UserError(
            f"{path}: {setting.name} is in the first column, which looks like an index: give each "
            "column a heading and save the table as CSV, or write a unit after these numbers"
        )
    if not any(headings) and cells[0] == "0" and cells.count("0") == 1:
        raise UserError(
            f"{path} begins with 0, which may be a node or a heading of pandas: let it begin with "
            f"a heading such as {_example(setting)}"
        )
    if label := next(filter(SUMMARY.fullmatch, rows[-1].cells), None):
        raise UserError(
            f"{path} ends in a row '{label}', in line {rows[-1].line}: remove it if it summarises "
            "the others, or give that node another name"
        )


def _names_of_nodes(headings: list[str], rows: list[Row], of_values: int) -> list[list[str]]:
    """Return the columns that may name the nodes."""
    columns = enumerate(zip(*(row.cells for row in rows), strict=True))
    return [
        list(cells)
        for i, cells in columns
        if i != of_values and (OF_IDS.fullmatch(headings[i]) or any(map(is_word, cells)))
    ]
