"""Writes a parsed suite as TOML."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any

WIDTH = 100
"""A longer list gets a line for each entry."""


def to_toml(source: Mapping[str, Any]) -> str:
    """Return a file that parses as this suite, with a section for each table and method."""
    lines = []
    sections = []
    for key, value in source.items():
        if isinstance(value, Mapping):
            sections += ["", f"[{_key(key)}]", *map(_statement, value, value.values(), strict=True)]
        elif isinstance(value, list) and value and all(isinstance(v, Mapping) for v in value):
            for table in value:
                sections += [
                    "",
                    f"[[{_key(key)}]]",
                    *map(_statement, table, table.values(), strict=True),
                ]
        else:
            lines.append(_statement(key, value))
    return "\n".join([*lines, *sections, ""])


def _statement(key: str, value: Any) -> str:
    line = f"{_key(key)} = {toml_value(value)}"
    if len(line) <= WIDTH or not isinstance(value, list):
        return line
    return "\n".join([f"{_key(key)} = [", *(f"  {toml_value(entry)}," for entry in value), "]"])


def _key(key: str) -> str:
    return key if re.fullmatch(r"[A-Za-z0-9_-]+", key) else toml_value(key)


def toml_value(value: Any) -> str:
    """Write a value as TOML, in one line."""
    if isinstance(value, Mapping):
        pairs = ", ".join(f"{_key(key)} = {toml_value(inner)}" for key, inner in value.items())
        return f"{{ {pairs} }}" if pairs else "{}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(toml_value, value))}]"
    return json.dumps(value, ensure_ascii=False)  # strings, numbers and booleans are the same
