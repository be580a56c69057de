"""Tells apart methods that would have the same label, by the settings in which they differ."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from teleport_bench.core.dotted_keys import is_part
from teleport_bench.suite.settings import RECORDED, Scalar, named_settings, show

NOT_IN_LABELS = ("algorithm.name", "active", "seed", "eval_every", "eval_at")
"""Settings that a default label has already, or that do not make runs a different method."""

MAX_VALUE = 30
"""Limit on the characters of a value in a label. Longer ones, such as lists of edges, are omitted.
"""


@dataclass(frozen=True)
class Namesake:
    """One of several methods that have the same label."""

    runs: Sequence[Mapping[str, Scalar]]
    """The settings of each of its runs, by dotted key."""
    written: Collection[str]
    """The dotted keys that its `[[method]]` sets, lists in a grid, or tunes."""
    tuned: Collection[str]
    """The dotted keys of the settings that tuning chooses for it."""
    _values: dict[str, frozenset[Scalar]] = field(default_factory=dict)
    """A cache of the values that each setting has in this method's runs."""

    def tunes(self, key: str) -> bool:
        """Tell whether tuning chooses this setting, or the component that it belongs to."""
        return any(is_part(key, RECORDED.get(name, name)) for name in self.tuned)

    def values(self, key: str) -> frozenset[Scalar]:
        """Return the values that a setting has in its runs; none if they lack the setting."""
        if self.tunes(key):
            return frozenset(["tuned"])
        if key not in self._values:
            values = (settings.get(key) for settings in self.runs)
            self._values[key] = frozenset(value for value in values if value is not None)
        return self._values[key]


def distinguishing_keys(method: Namesake, namesakes: Sequence[Namesake]) -> list[str]:
    """Choose the settings that a method's label must show.

    These are the settings in which the methods differ. An option that only this method has, such as
    the degree of its graph, is shown if the suite sets it. Differences that merely follow from
    others, such as more rounds for fewer local steps, are not shown.

    Args:
        method: One of `namesakes`.
        namesakes: All methods that have its label.

    Returns:
        Dotted keys, in the order of the settings of a run.
    """
    written = {RECORDED.get(key, key) for key in method.written}
    set_by_any = {
        RECORDED.get(key, key).partition(".")[0] for other in namesakes for key in other.written
    }
    keys = []
    for key in dict.fromkeys(key for run in method.runs for key in named_settings(run)):
        if key in NOT_IN_LABELS or key.partition(".")[0] not in set_by_any:
            continue
        alternatives = {other.values(key) for other in namesakes}
        is_written = key in written or key.removesuffix(".name") in written
        # A setting is shown if the methods differ in it. Lacking it only counts as a difference if
        # this method sets it itself.
        if len(alternatives if is_written else alternatives - {frozenset()}) > 1:
            keys.append(key)
    return keys


def extended_label(
    label: str, settings: Mapping[str, Scalar], keys: Sequence[str], method: Namesake
) -> str:
    """Append settings to a label, as in `D-SGD, base, degree=2`.

    Args:
        label: The label that several methods have.
        settings: The settings of one run of `method`, by dotted key.
        keys: The result of `distinguishing_keys`.
        method: The method.

    Returns:
        The label of this run.
    """
    parts = [label]
    settings = named_settings(settings)
    for key in keys:
        if key not in settings:
            continue
        value = settings[key]
        text = str(value).lower() if isinstance(value, bool) else show(value)
        if method.tunes(key):
            parts.append(f"tuned {_short_name(key)}")
        elif key.endswith(".name"):
            parts.append(text)
        elif len(text) <= MAX_VALUE:
            parts.append(f"{_short_name(key)}={text}")
    return ", ".join(parts)


def _short_name(key: str) -> str:
    """Return the last part of a dotted key, or the name of the fault whose `share` it is."""
    first, _, rest = key.partition(".")
    return first if rest == "share" else key.removesuffix(".name").rpartition(".")[2]
