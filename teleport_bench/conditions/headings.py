"""Finds the setting and the unit that a heading names, as in "Upload speed (Mbit/s)"."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import NamedTuple

SYNONYMS = {
    "compute": r"comput(ation|ing)|(step|gradient|grad|batch|iteration) ?time"
    r"|(per |/ ?)(step|gradient|batch|iteration)",
    "upload": r"\b(uplink|upstream|up|ul)\b",
    "download": r"\b(downlink|downstream|down|dl)\b",
}
"""Regexes for other names of a setting's column. They only count together with a unit."""

FILLERS = re.compile(
    r"(\bper |/ ?)(step|gradient|grad|batch|iteration|iter|it|node)\b"
    r"|\b(in|times?|duration|speeds?|bandwidths?|bw|rates?|throughput|capacity"
    r"|mean|average|avg|median|measured)\b",
    re.IGNORECASE,
)
"""A regex for the words of a heading that are neither its name nor its unit."""

OF_SPEED = re.compile(r"speed|rate|bandwidth|bw|throughput|capacity", re.IGNORECASE)
OF_TIME = re.compile(r"time|duration|per |/", re.IGNORECASE)


class Heading(NamedTuple):
    """What the heading of a column says about its numbers."""

    unit: float | None = None
    """The factor of its unit, if it has one."""
    is_named: bool = False
    """Whether it has the setting's name, or a synonym and a unit."""
    doubt: str | None = None
    """What else it may mean."""


def parse_heading(text: str, name: str, units: Mapping[str, float]) -> Heading | None:
    """Read a heading as that of a setting; None if it has other words, or another unit."""
    words = _words(text)
    rest, n_names = re.subn(name, " ", words, flags=re.IGNORECASE)
    rest, n_synonyms = re.subn(SYNONYMS[name], " ", rest, flags=re.IGNORECASE)
    rest = FILLERS.sub(" ", rest).strip()
    is_time = "s" in units
    if not rest:
        is_inverse = (OF_SPEED if is_time else OF_TIME).search(words)
        inverse = "a speed, not a time" if is_time else "something other than a bandwidth"
        return Heading(None, n_names > 0, inverse if is_inverse else None)
    unit = _factor(rest if is_time else rest.lstrip("/ "), units)  # "compute/s" may be a speed
    if unit is None:
        return None
    is_minimum = rest.lower() == "min" and not re.search(r"(?i)([(\[]|in[ _])min", text)
    return Heading(unit, n_names + n_synonyms > 0, "a minimum, not minutes" if is_minimum else None)


def units_in(text: str, units: Mapping[str, float], *, is_stated: bool = False) -> dict[str, float]:
    """Return the units that a title or a cell mentions without a number, with their factors.

    With `is_stated`, they must be marked as units, as in "(ms)" or "in ms".
    """
    text = re.sub(r"\bUS\b|\bus-", " ", text)  # places, not microseconds
    words = _with_slashes(FILLERS.sub(" ", _words(text))).split()
    factors = {}
    for before, word in zip(["", *words], words, strict=False):
        is_marked = re.search(rf"(?i)([(\[]|\bin |\bunits?\W+){re.escape(word)}\b", text)
        is_ordinary = word.lower() in ("s", "h", "us", "min", "second", "hour", "day", "days")
        factor = _factor(word, units)
        if factor and (is_marked or not (is_stated or is_ordinary or before.isdecimal())):
            factors[word] = factor
    return factors


def _words(text: str) -> str:
    """Separate the words of a text by single spaces, also those of `computeTimeMs`."""
    text = re.sub(r"(?<=[a-z]{3})(?=[A-Z])", " ", text)
    return " ".join(re.findall(r"[^\s_()\[\],;:.=*\"-]+", text))


def _with_slashes(words: str) -> str:
    """Spell "bytes per second" and "Mbit s" as "bytes/s" and "Mbit/s"."""
    return re.sub(r"(?i)(b|bits?|bytes?)( per | ?/ ?| )(s|sec|second)\b", r"\1/s", words)


def _factor(words: str, units: Mapping[str, float]) -> float | None:
    """Look up a unit. Its case only matters where it tells bits from bytes, as in Mb/s and MB/s."""
    unit = re.sub(r"(?i)^(kilo|mega|giga)", lambda prefix: prefix[0][0], _with_slashes(words))
    if unit in units:
        return units[unit]
    factors = {factor for known, factor in units.items() if known.lower() == unit.lower()}
    return factors.pop() if len(factors) == 1 else None
