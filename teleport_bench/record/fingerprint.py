"""Tells whether two processes compute the same run, at the same time or one after the other."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from teleport_bench.core.errors import first_few

LONGEST_SHOWN = 24
"""Longer values, such as digests, would not help the reader of a message."""


class Fingerprint(NamedTuple):
    """What decides the results of a run besides its settings, as JSON values by their description.

    A fact is only compared if both sides have it, since the modules that a process has imported
    also depend on what it has done before.
    """

    run: Mapping[str, Any] = {}
    """What makes it another run, such as "the data" or "the module utils"."""
    platform: Mapping[str, Any] = {}
    """What only changes its rounding, such as "the processor" or "the version of torch"."""


def differences(
    first: Mapping[str, Any], second: Mapping[str, Any], sides: tuple[str, str]
) -> str | None:
    """Name the facts that differ, as in "the data; the form (fused then, simple now)".

    Args:
        first: One part of a fingerprint.
        second: The same part of another.
        sides: The words that follow the values of each, such as "then" and "now".

    Returns:
        The first few differences, or None if there are none.
    """
    texts = []
    for name, value in first.items():
        other = second.get(name, value)
        if other == value:
            continue
        is_short = max(len(str(value)), len(str(other))) <= LONGEST_SHOWN
        is_shown = is_short and None not in (value, other)
        texts.append(f"{name} ({value} {sides[0]}, {other} {sides[1]})" if is_shown else name)
    return first_few(texts, 5) if texts else None
