"""suite.json: a suite as it was run, with all that is needed to get the same runs again."""

from __future__ import annotations

import json
import warnings
from typing import Any

from teleport_bench.core import plugins
from teleport_bench.core.errors import (
    TeleportRuntimeWarning,
    UserError,
)
from teleport_bench.core.registry import replaced, used_versions
from teleport_bench.legacy.dependence import stored_rules
from teleport_bench.legacy.rules import Rules
from teleport_bench.suite.plan import SuitePlan
from teleport_bench.suite.styles import checked_style
from teleport_bench.suite.suite import Suite, plan_suite
from teleport_bench.suite.toml import SourceMap, check_plain


def to_json(suite: Suite) -> str:
    """Serialise everything about a suite that is needed to rebuild its report."""
    content: dict[str, Any] = {"name": suite.name, "suite": suite.source}
    if suite.overrides:
        content["overrides"] = suite.overrides
    if any(suite.styles):
        content["styles"] = suite.styles
    content |= stored_rules(suite)
    if suite.plan.epoch_lengths:
        content["epoch_lengths"] = suite.plan.epoch_lengths
    if suite.plan.lengths:
        content["lengths"] = suite.plan.lengths
    if suite.file:
        content["file"] = suite.file
    if used := used_versions(suite.source):
        content["plugins"] = used
    text = json.dumps(content, indent=2, sort_keys=True)
    if choices := suite.plan.choices:
        # One line for each configuration, since indenting thousands of scores triples their size.
        lines = ",\n".join(
            f"    {json.dumps(key)}: {_compact(choices[key])}" for key in sorted(choices)
        )
        text = text.removesuffix("\n}") + f',\n  "choices": {{\n{lines}\n  }}\n}}'
    return f"{text}\n"


def _compact(value: Any) -> str:
    return json.dumps(value, separators=(",", ":"), sort_keys=True)


def is_stored_as(suite: Suite, text: str) -> bool:
    """Tell whether `from_json` would return this suite, whose order of keys a report follows."""
    is_sorted = json.dumps(suite.source) == json.dumps(suite.source, sort_keys=True)
    return is_sorted and to_json(suite) == text


def from_json(text: str, path: str = "suite.json") -> Suite:
    """Load a suite that `to_json` wrote. Raises UserError for another file."""
    remedy = "run the suite again"
    try:
        content = json.loads(text)
        choices = content.pop("choices", {})  # their checksum vouches for them
        check_plain(content, SourceMap(path, ""))
        where = SourceMap(path, "", stored=True)
        epochs = {key: float(length) for key, length in content.get("epoch_lengths", {}).items()}
        plan = SuitePlan.empty(Rules.of_stored(content), epochs, content.get("lengths"))
        plan.choices = choices if isinstance(choices, dict) else {}
        suite = plan_suite(content["name"], content["suite"], where, plan)
        suite.overrides = [str(override) for override in content.get("overrides", [])]
        suite.file = content.get("file")
        defaults, options = content.get("styles", ({}, {}))
        style_map = SourceMap(path, "")
        suite.styles = (checked_style(defaults, style_map), checked_style(options, style_map))
    except UserError as error:
        needed = content.get("plugins", {}) if isinstance(content, dict) else {}
        if isinstance(needed, dict) and (missing := needed.keys() - plugins.LOADED.keys()):
            names = ", ".join(sorted(missing))
            remedy = (
                f"it was run with {names}: load these here too, with --plugin (in Python "
                "tb.load_plugin) or by running the code that registers them"
            )
        raise UserError(f"{error}\n{remedy}") from None
    except (AttributeError, KeyError, TypeError, ValueError, RecursionError) as error:
        raise UserError(
            f"{path} cannot be read ({type(error).__name__}: {error}): {remedy}"
        ) from None
    _warn_of_namesakes(suite, content.get("plugins"), path)
    return suite


def _warn_of_namesakes(suite: Suite, needed: object, path: str) -> None:
    """Warn if a stored suite's names stand for other components than with its `needed` plugins."""
    used = used_versions(suite.source)
    if needed and isinstance(needed, dict) and not used:
        then = f"with {', '.join(sorted(needed))} in place of built-in components: load these too"
    elif used and not needed and replaced():
        then = f"with built-in components in place of {', '.join(used)}: do not load these"
    else:
        return
    message = f"teleport_bench: {path} was run {then}, or its runs may be missing"
    warnings.warn(message, TeleportRuntimeWarning, stacklevel=3)
