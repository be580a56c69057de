"""Settings of the network that a suite's `[grid]` varies, such as "network.upload"."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from teleport_bench.suite.keys import format_value
from teleport_bench.suite.settings import Scalar


def as_settings(network: Mapping[str, Any]) -> dict[str, Scalar]:
    """Return the varied settings of a network by dotted key, as tables and figures show them."""
    return {f"network.{key}": _shown(value) for key, value in network.items()}


def _shown(value: Any) -> Scalar:
    """Return a value as it is written, and classes of nodes as `90% 5 ms, 10% 25 ms`."""
    if isinstance(value, Scalar):
        return value
    parts = value if isinstance(value, list) else [value]
    if all(isinstance(part, dict) and part.keys() == {"share", "value"} for part in parts):
        return ", ".join(f"{100 * part['share']:g}% {part['value']}" for part in parts)
    # in full, since two lists that differ must not look alike
    return ", ".join(map(format_value, parts))
