"""Joins the files of a network by the names of their nodes."""

from __future__ import annotations

import unicodedata
from collections.abc import Mapping
from typing import NamedTuple

from teleport_bench.conditions.table_files import counts_up, is_word
from teleport_bench.core.errors import brief

Names = list[str]


class Join(NamedTuple):
    """How the nodes of some files correspond."""

    rows: dict[str, list[int]]
    """By file, the row of each node. A file that is not listed keeps its order."""
    doubts: list[str]
    """A message for each file that keeps its order, although its names contradict that."""


def folded(name: str) -> str:
    """Spell a name so that its case and its form in Unicode do not matter."""
    return unicodedata.normalize("NFKC", name).casefold()


def join_by_names(columns_by_file: Mapping[str, list[Names]]) -> Join:
    """Return the row of each node in each file, given the columns that may name its nodes.

    The nodes that all files have come first, in the order of the first file.
    """
    files = _related(columns_by_file)
    named = {file: [c for c in columns if not _is_index(c)] for file, columns in files.items()}
    named = _related(named)
    # Indices such as 0, 1, 2 always agree, and so must not hide names that do not.
    files = named or files
    if not files:
        return Join({}, [])
    first, *_ = files
    matches = [
        {file: _most_alike(names, columns) for file, columns in files.items()}
        for names in sorted(files[first], key=lambda names: not any(map(is_word, names)))
    ]
    for match in matches:
        if rows := _rows_of_nodes(match):
            return Join(rows, [])
    match = max(matches, key=lambda match: len(_shared(match)))
    doubts = []
    for file, names in match.items():
        differing = [(a, b) for a, b in zip(match[first], names, strict=False) if a != b]
        if differing and named:
            unmatched = sorted(set(match[first]) ^ set(names))
            cause = f"only one of them has {brief(unmatched)}" if unmatched else "names repeat"
            doubts.append(
                f"{first} and {file} can only be joined row by row, so "
                f"{' is '.join(map(brief, differing[0]))}, since {cause}: name each node once, "
                "and alike in all files"
            )
    return Join({}, doubts)


def names_in(columns: list[Names]) -> set[str]:
    """Return the names that a file's columns have, folded, without indices such as 0, 1, 2."""
    return {folded(name) for names in columns if not _is_index(names) for name in names}


def _related(files: Mapping[str, list[Names]]) -> dict[str, list[Names]]:
    """Keep the files that share a name with another. Other words may be types of machines."""
    names = {file: {folded(name) for c in columns for name in c} for file, columns in files.items()}
    return {
        file: columns
        for file, columns in files.items()
        if any(names[file] & names[other] for other in files if other != file)
    }


def _is_index(names: Names) -> bool:
    return counts_up([name.upper() for name in names])


def _most_alike(names: Names, columns: list[Names]) -> Names:
    """Return the column that shares the most names with these, folded; an index loses a tie."""
    wanted = set(map(folded, names))
    spelled = ([folded(name) for name in column] for column in columns)
    return max(spelled, key=lambda names: (len(wanted & set(names)), not _is_index(names)))


def _shared(names_by_file: dict[str, Names]) -> set[str]:
    return set.intersection(*map(set, names_by_file.values()))


def _rows_of_nodes(names_by_file: dict[str, Names]) -> dict[str, list[int]] | None:
    """Join files that name no node twice, and all have the nodes of the shortest; else None."""
    columns = list(names_by_file.values())
    shared = _shared(names_by_file)
    if len(shared) < min(map(len, columns)) or any(len(set(c)) < len(c) for c in columns):
        return None
    if all(map(_is_index, columns)):  # one may count from 0, and another from 1
        return None
    order = [name for name in columns[0] if name in shared]
    rows = {}
    for file, names in names_by_file.items():
        row_of = {name: row for row, name in enumerate(names)}
        rows[file] = [row_of.pop(name) for name in order]
        rows[file] += row_of.values()
    return rows
