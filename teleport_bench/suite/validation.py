"""Validates the top-level keys of a suite, and goes on after a mistake to find the others."""

from __future__ import annotations

import functools
from typing import Any

from teleport_bench.core.metrics import METRICS
from teleport_bench.core.strict_model import Loc
from teleport_bench.spec.settings import MAX_SEED
from teleport_bench.suite.items import STAND_IN_METRIC
from teleport_bench.suite.keys import (
    ITEMS,
    SuiteSpec,
)
from teleport_bench.suite.mistakes import Mistakes, ReportedError


def validate_keys(source: dict[str, Any], mistakes: Mistakes) -> SuiteSpec:
    """Validate the top-level keys; raise ReportedError if the runs cannot be planned."""
    if isinstance(source, dict):  # anything else is refused in the next line
        source = _without_plurals(source, mistakes)
    spec = mistakes.validated(SuiteSpec, source, stand_in=functools.partial(_stand_in, source))
    # An unknown key can only be a typo for one of the keys below if its value is a table too.
    has_unknown_table = any(
        isinstance(value, dict | list) and key not in SuiteSpec.model_fields
        for key, value in source.items()
    )
    for key in ("run", "grid", "method", "set", "tune"):
        if (key,) in mistakes.removed and (key in source or has_unknown_table):
            raise ReportedError
    # The other top-level keys do not change the runs, so no later complaint follows from them.
    mistakes.removed = {path for path in mistakes.removed if path[1:] or path[0] == "network"}
    return spec


def _without_plurals(source: dict[str, Any], mistakes: Mistakes) -> dict[str, Any]:
    """Report keys such as `[[methods]]`, and correct them so that their content is checked too."""
    source = dict(source)
    for key in SuiteSpec.model_fields:
        plural = f"{key}s"
        if plural in source and key not in source:
            message = f"{plural}: unknown key '{plural}'; did you mean '{key}'?"
            mistakes.add(mistakes.where.at((plural,), message))
            mistakes.where.misspelt[key] = plural
            source[key] = source.pop(plural)
    return source


def _stand_in(source: dict[str, Any], path: Loc) -> Any:
    """Return a valid placeholder for an invalid part of a suite, so the rest can be checked."""
    metric = STAND_IN_METRIC
    if len(path) == 3 and (path[0], path[2]) == ("table", "values"):
        written = source["table"][path[1]].get("values")
        names = written if isinstance(written, list) else [written]
        valid = [name for name in names if isinstance(name, str) and name in METRICS]
        return list(dict.fromkeys(valid)) or [metric]
    if len(path) in (2, 3) and (kind := ITEMS.get(str(path[0]))):
        if len(path) == 2:
            return {**kind.stand_in, "name": f"invalid-item-{path[1]}"}
        if path[2] == "name":
            return f"unnamed-item-{path[1]}"
        # With made-up labels or settings, the item would get complaints that the user cannot mend.
        if path[2] not in (*kind.refers.get("label", ()), *kind.refers.get("setting", ())):
            return kind.stand_in.get(str(path[2]))
    required: dict[Loc, Any] = {
        ("title",): "",
        ("tune", "seeds"): [MAX_SEED],
        ("tune", "metric"): metric,
    }
    return required.get(path)
