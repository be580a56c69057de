"""Reads numbers with units, such as "900 s", "50 MB" and "100 Mbit/s"."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping

QUANTITY = re.compile(
    r"\s*(\d[\d_]{0,20}(?:\.\d{0,20})?(?:[eE][+-]?\d{1,2})?|\.\d{1,20})\s*(.*?)\s*"
)
"""A number that is not negative, and what follows it."""

SECONDS = {
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1.0),
    **dict.fromkeys(("min", "minute", "minutes"), 60.0),
    **dict.fromkeys(("h", "hour", "hours"), 3600.0),
    **dict.fromkeys(("day", "days"), 86400.0),
    **dict.fromkeys(("ms", "msec", "msecs", "millis", "millisecond", "milliseconds"), 1e-3),
    **dict.fromkeys(("us", "µs", "μs", "usec", "microsecond", "microseconds"), 1e-6),
    **dict.fromkeys(("ns", "nanosecond", "nanoseconds"), 1e-9),
}
"""The seconds of each unit of time."""

_PREFIXES = {"": 1.0, "k": 1e3, "K": 1e3, "M": 1e6, "G": 1e9, "T": 1e12}
_PREFIXES |= {"Ki": 2.0**10, "Mi": 2.0**20, "Gi": 2.0**30, "Ti": 2.0**40}

BYTES = {
    prefix + name: factor * size
    for prefix, factor in _PREFIXES.items()
    for name, size in {"B": 1, "byte": 1, "bytes": 1, "bit": 1 / 8, "Bit": 1 / 8}.items()
}
"""The bytes of each unit of size. A kB has 1,000 bytes, and a KiB 1,024."""

BYTES_PER_SECOND = {f"{unit}/s": size for unit, size in BYTES.items()} | {
    prefix + name: factor * size
    for prefix, factor in _PREFIXES.items()
    for name, size in {"b/s": 1 / 8, "bps": 1 / 8, "bits/s": 1 / 8, "Bps": 1}.items()
}
"""The bytes per second of each unit of bandwidth."""
BYTES_PER_SECOND |= {"mbps": 1e6 / 8, "gbps": 1e9 / 8}

UNLIMITED = "unlimited"
"""The bandwidth of a port that takes no time."""


def quantity(text: str, units: Mapping[str, float]) -> float | None:
    """Read a number with a unit.

    Args:
        text: The number, followed by the unit.
        units: The allowed units, each with its factor.

    Returns:
        The number times the factor, or None if the text is anything else.
    """
    match = QUANTITY.fullmatch(text)
    if match is None or match[2] not in units:
        return None
    return float(match[1].replace("_", "")) * units[match[2]]


def size_of(text: str) -> tuple[str, float] | None:
    """Return the basic unit of a quantity, such as "s", and its amount; None for another text."""
    match = QUANTITY.fullmatch(text)
    if match is None:
        return None
    number, unit = float(match[1].replace("_", "")), match[2]
    for basic, units in {"s": SECONDS, "B": BYTES, "B/s": BYTES_PER_SECOND}.items():
        if unit in units:
            return basic, number * units[unit]
    return unit.removesuffix("s"), number  # "1 epoch" and "2 epochs"


def format_seconds(seconds: float) -> str:
    """Write a time with a unit that suits it, as in "20 ms"."""
    return _format(seconds, SECONDS, ("us", "ms", "s")) if seconds else "0 s"


def format_bytes(size: float) -> str:
    """Write a size with a unit that suits it, as in "2.4 MB"."""
    return _format(size, BYTES, ("B", "kB", "MB", "GB"))


def format_bandwidth(bytes_per_second: float) -> str:
    """Write a bandwidth with a unit that suits it, as in "100 Mbit/s"."""
    if bytes_per_second == math.inf:
        return UNLIMITED
    return _format(bytes_per_second, BYTES_PER_SECOND, ("bit/s", "kbit/s", "Mbit/s", "Gbit/s"))


def _format(value: float, units: Mapping[str, float], ascending: tuple[str, ...]) -> str:
    unit = next((unit for unit in reversed(ascending) if value >= units[unit]), ascending[0])
    return f"{value / units[unit]:.4g} {unit}"
