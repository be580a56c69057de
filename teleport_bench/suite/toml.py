"""Reads suite files within limits, and finds the lines of their keys."""

from __future__ import annotations

import functools
import itertools
import math
import re
import tomllib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

from pydantic import ValidationError

from teleport_bench.core.errors import UserError, brief
from teleport_bench.core.files import read_limited
from teleport_bench.core.strict import Loc, StrictModel, in_lines, nested

Settings = TypeVar("Settings", bound=StrictModel)

MAX_DEPTH = 20  # upper limit on tables and lists inside each other; a suite needs six
MAX_LINES = 200  # upper limit on the lines of one value, which are searched for settings

TOO_DEEP = f"tables or lists are nested more than {MAX_DEPTH} deep: remove the inner ones"


@dataclass
class SourceMap:
    """Finds the place of a setting for error messages: a line of the file, or an option --set.

    name: the file's name, with which messages begin. text: its content.
    """

    name: str
    text: str
    overridden: dict[Loc, str] = field(default_factory=dict)
    """Settings that are not in the file, each with its origin."""
    notes: list[str] = field(default_factory=list)  # notes on settings in the file without effect
    stored: bool = False  # whether the suite comes from a results folder, and was checked before

    def note(self, place: Loc, message: str) -> None:
        """Add a note on a setting without effect, with its line."""
        self.notes.append(self.at(place, message).removeprefix(self.name).lstrip(",: "))

    def validated(
        self,
        model: type[Settings],
        content: Any,
        places: Callable[[Loc], list[Loc]] = lambda loc: [loc],
    ) -> Settings:
        """Return the settings in a table. Raises UserError with a line for each mistake.
        places: returns where a setting may have been given, as for `best`."""
        try:
            return model.model_validate(content)
        except ValidationError as error:
            lines = in_lines(
                error, lambda loc, message: self.best(places(loc), f"{dotted(loc)}: {message}")
            )
            raise UserError(lines) from None

    def best(self, places: Sequence[Loc], message: str) -> str:
        """The message, placed where the longest part of one of these paths is given. A key with
        dots is given as a whole or not at all."""
        whole = [p for p in places if self.place(p) or not any("." in str(key) for key in p)]
        missing = {place: len(place) - len(self._given(place)) for place in whole or places[:1]}
        return self.at(min(missing, key=missing.__getitem__), message)

    def at(self, place: Loc, message: str) -> str:
        """The message after the file and line of a setting, or of its nearest parent."""
        line = self.place(self._given(place))
        return f"{self.name}, {line}: {message}" if line else f"{self.name}: {message}"

    def _given(self, place: Loc) -> Loc:
        """Return the longest part of a path that is given; () if none is."""
        return next((place[:n] for n in range(len(place), 0, -1) if self.place(place[:n])), ())

    def place(self, place: Loc) -> str | None:
        """Return where a setting was given, as `line 12` or `--set lr=1`, or None."""
        if place in self.overridden:
            return self.overridden[place]
        number = lines_of(self.text).get(place)
        return f"line {number}" if number else None


def dotted(place: Loc) -> str:
    """The path of a setting as messages write it."""
    return ".".join(map(str, place)) or "suite"


@functools.lru_cache(maxsize=2)
def lines_of(text: str) -> Mapping[Loc, int]:
    """Return the lines, from 1, of the keys, headers and elements of lists in a TOML text. A value
    of more than MAX_LINES lines ends the search."""
    found: dict[Loc, int] = {}
    table: Loc = ()
    last: dict[Loc, int] = {}  # for each array of tables, the index of its last table
    for first, lines in _statements(text):
        if not lines[0].lstrip().startswith("["):
            for count in range(1, len(lines) + 1):
                for place, _ in nested(_closed(lines[:count])):
                    if place:
                        found.setdefault((*table, *place), first + count - 1)
            continue
        table, inner = (), tomllib.loads(lines[0])
        while inner:
            ((key, inner),) = inner.items()
            table = (*table, key)
            found.setdefault(table, first)
            if isinstance(inner, list):
                last[table], inner = last.get(table, -1) + 1, {}
                found[(*table, last[table])] = first
            if table in last:
                table = (*table, last[table])
    return found


def _statements(text: str) -> Iterator[tuple[int, list[str]]]:
    """Yield each header, and each key with its value: its first line, and all of its lines."""
    lines: list[str] = []
    for number, line in enumerate(text.split("\n"), start=1):
        lines.append(line)
        if _parsed(lines) is not None:
            yield number - len(lines) + 1, lines
            lines = []
        elif len(lines) > MAX_LINES:
            return


def _closed(lines: list[str]) -> Mapping[str, Any]:
    """Parse the first lines of a statement, with the closing brackets that it lacks."""
    for ends in itertools.product(("", '"""', "'''"), ("", "]", "}"), ("", "]", "}"), ("", "]")):
        if (parsed := _parsed([*lines, "".join(ends)])) is not None:
            return parsed
    return {}


def _parsed(lines: list[str]) -> Mapping[str, Any] | None:
    """Parse lines; None if they are not TOML, such as the first lines of a longer value."""
    try:
        return tomllib.loads("\n".join(lines))
    except tomllib.TOMLDecodeError:
        return None


MAX_BYTES = 2**17  # limit on the size of a suite file; the longest of the package has 4,000 bytes
MAX_DIGITS = 100  # upper limit on the digits of a number
MAX_DOTS = 1000  # limit on the dots in a line, which may be one key: more take tomllib minutes

UNPRINTABLE = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\ud800-\udfff\ufffe\uffff]")
"""Characters that must not reach a terminal, an SVG or a file."""


def read(path: Path) -> tuple[dict[str, Any], SourceMap]:
    """Return the content of a TOML file, and the places of its settings."""
    expected = f"a .toml file of at most {MAX_BYTES:,} bytes"
    content = read_limited(path, MAX_BYTES, "suite", expected)
    try:
        text = content.decode("utf-8-sig")  # some editors begin a file with a byte order mark
    except UnicodeDecodeError as error:
        raise UserError(
            f"cannot read suite {path}: {error.reason} at byte {error.start}: save it as UTF-8"
        ) from error
    text = text.replace("\r\n", "\n").replace("\r", "\n")
    source, where = parse(text, str(path)), SourceMap(str(path), text)
    check_plain(source, where)
    return source, where


def parse(text: str, name: str) -> dict[str, Any]:
    """Parse a TOML text; name: the text's name in error messages."""
    if any(line.count(".") > MAX_DOTS for line in text.split("\n")):
        raise UserError(f"{name}: {TOO_DEEP}")
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise UserError(f"{name} is not TOML: {error}") from None
    except (RecursionError, ValueError) as error:  # Python reads no number of 4,300 digits
        many = f"expected numbers of at most {MAX_DIGITS} digits"
        message = TOO_DEEP if isinstance(error, RecursionError) else many
        raise UserError(f"{name}: {message}") from None


def value_of_option(name: str, text: str) -> Any:
    """Return the value of a TOML expression on the command line; any other text, such as a bare
    word, is a string. name: the option's name, for error messages."""
    try:
        parsed = parse(f"value = {text}", name)
    except UserError as error:
        if "is not TOML" in str(error):
            return text
        raise
    return parsed["value"] if len(parsed) == 1 else text


def check_plain(source: Mapping[str, Any], where: SourceMap) -> None:
    """Refuse values that no suite needs and that cause harm later: dates, infinite and very long
    numbers, texts with control characters, and deep nesting."""
    for place, value in nested(source):
        if len(place) > MAX_DEPTH:
            raise UserError(where.at(place[:MAX_DEPTH], TOO_DEEP))
        if isinstance(value, list | tuple):
            continue
        plain = map(str, value) if isinstance(value, Mapping) else [value]
        for fault in filter(None, map(_fault_of, plain)):
            raise UserError(where.at(place, f"{dotted(place)}: {fault}"))


def _fault_of(value: Any) -> str | None:
    """Return the reason why a suite cannot have this value, or None if it can."""
    if isinstance(value, str):
        unprintable = UNPRINTABLE.search(value)
        return f"remove the control characters from {brief(value)}" if unprintable else None
    if isinstance(value, float) and not math.isfinite(value):
        return f"expected a finite number, got {value}"
    if isinstance(value, int) and abs(value) >= 10**MAX_DIGITS:
        return f"expected a number of at most {MAX_DIGITS} digits"
    if value is not None and not isinstance(value, bool | int | float):
        return f"a suite cannot have dates or times, got {value}: write it as a text, in quotes"
    return None
