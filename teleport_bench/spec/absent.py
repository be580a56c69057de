"""Fills in and removes the values that a run's id and record leave out."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from teleport_bench.core.absent import AbsentValue, absent_values
from teleport_bench.spec.settings import CHOSEN_FROM, Settings

_OF_SETTINGS = tuple(absent_values(Settings))


def marks_in(settings: Mapping[str, Any]) -> Iterator[AbsentValue]:
    """Yield the absent values of a run's own settings, and of the components that these choose."""
    yield from _OF_SETTINGS
    for key, registry in CHOSEN_FROM.items():
        yield from registry.absent_values(settings.get(key), (key,))


def with_absent(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return settings with all values that they leave out, as reports read them."""
    return _filled(settings, marks_in(settings))


def from_stored(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return stored settings with the left-out values that today's defaults would replace."""
    return _filled(settings, (mark for mark in marks_in(settings) if not mark.is_default))


def to_stored(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Undo `from_stored`: return valid settings as ids and records have them."""
    stored = dict(settings)
    for path, value, is_default in marks_in(settings):
        if not is_default:  # otherwise validation has left it out
            options = _copy_along(stored, path[:-1])
            if options.get(path[-1]) == value:
                options.pop(path[-1], None)
    return stored


def _filled(settings: Mapping[str, Any], marks: Iterable[AbsentValue]) -> dict[str, Any]:
    filled = dict(settings)
    for path, value, _ in marks:
        _copy_along(filled, path[:-1]).setdefault(path[-1], value)
    return filled


def _copy_along(settings: dict[str, Any], path: Sequence[str]) -> dict[str, Any]:
    """Replace the dicts on a path by copies, which may be changed, and return the last."""
    for key in path:
        settings[key] = dict(settings[key])
        settings = settings[key]
    return settings
