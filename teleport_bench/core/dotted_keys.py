"""Dotted keys such as "topology.degree", which name a value in nested dicts."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any


def is_part(key: str, whole: str) -> bool:
    """Tell whether a dotted key is `whole` or lies under it, as "topology.degree" in "topology"."""
    return f"{key}.".startswith(f"{whole}.")


def has_nested(table: Any, path: Sequence[str]) -> bool:
    """Tell whether nested dicts have a value at a path of keys."""
    for key in path:
        if not isinstance(table, dict) or key not in table:
            return False
        table = table[key]
    return True


def sets_key(table: Mapping[str, Any], key: str) -> bool:
    """Tell whether a table gives a value to a dotted key or a part of it."""
    path = key.split(".")
    wholes = (path[:depth] for depth in range(2, len(path)))  # such as a compressor, by its name
    if any(has_nested(table, each) or ".".join(each) in table for each in wholes):
        return True
    return has_nested(table, path) or any(is_part(name, key) for name in table)
