"""How 0.7.0 matched `exclude`, so that the suites which it stored keep their runs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from teleport_bench.core.dotted_keys import is_part
from teleport_bench.spec.run import flatten
from teleport_bench.suite.exclusions import Entry, Form
from teleport_bench.suite.plan import PlannedRun
from teleport_bench.suite.settings import Scalar, meets, named_settings, with_full_graph_names

DEFAULTS: Form = {
    "bursts.share": 0.0,
    "mixing": "average",
    "noise": 0.0,
    "accumulate": 1,
    "clip": 0.0,
    "byzantine.share": 0.0,
    "byzantine.attack": "none",
}
"""The only defaults that it knew for settings which a suite or a record left out."""


def excluded_settings(entries: Sequence[Entry], settings: Mapping[str, Any]) -> bool:
    """Tell whether a point was left out by its settings as written."""
    written = {key: value for key, value in flatten(settings).items() if isinstance(value, Scalar)}
    written = {key.removesuffix(".name"): value for key, value in written.items()} | written
    names = {f"{key}.name": value for key, value in written.items() if isinstance(value, str)}
    return _meets_any(entries, names | with_full_graph_names(written))


def excluded_run(entries: Sequence[Entry], run: PlannedRun) -> bool:
    """Tell whether a run was left out by its resolved settings, even those that it does not use."""
    untuned = [
        entry
        for entry in entries
        if not any(is_part(key, tuned) for key in entry.conditions for tuned in run.tuned)
    ]
    return any(_meets_any(untuned, named_settings(form)) for form in (run.written, run.settings))


def _meets_any(entries: Sequence[Entry], settings: Form) -> bool:
    unset = {key: DEFAULTS[key] for key in DEFAULTS if f"{key}.name" not in settings}
    return any(meets({**unset, **settings}, entry.conditions) for entry in entries)
