"""suite.json: a suite as it was run, with all that is needed to get the same runs again."""

from __future__ import annotations

import json
import warnings
from collections.abc import Mapping
from typing import Any

from teleport_bench.core import plugins
from teleport_bench.core.errors import (
    TeleportRuntimeWarning,
    UserError,
)
from teleport_bench.core.paths import may_have_home, without_homes
from teleport_bench.core.registry import replaced, used_versions
from teleport_bench.legacy.dependence import earlier_rules
from teleport_bench.legacy.rules import Rules
from teleport_bench.legacy.suite_files import FORMAT, migrated
from teleport_bench.suite.defaults import changed_since, defaults_for
from teleport_bench.suite.plan import SuitePlan
from teleport_bench.suite.styles import checked_style
from teleport_bench.suite.suite import Suite, plan_suite
from teleport_bench.suite.toml import SourceMap, check_plain


def to_json(suite: Suite) -> str:
    """Serialise everything about a suite that is needed to rebuild its report."""
    content: dict[str, Any] = {"format": FORMAT, "name": suite.name, "suite": suite.source}
    if suite.overrides:
        content["overrides"] = suite.overrides
    if any(suite.styles):
        content["styles"] = suite.styles
    if rules := earlier_rules(suite):
        content["rules"] = rules
    if suite.plan.epoch_lengths:
        content["epoch_lengths"] = suite.plan.epoch_lengths
    if suite.plan.lengths:
        content["lengths"] = suite.plan.lengths
    if suite.file:
        content["file"] = suite.file
    if suite.data_folder:
        content["data"] = suite.data_folder
    if used := used_versions(suite.source):
        content["plugins"] = used
    if suite.planned_with:
        content["planned_with"] = suite.planned_with
    # Indenting thousands of scores would triple their size, so these have a line for each entry.
    in_lines = {
        "defaults": defaults_for(suite.source, suite.plan.rules.defaults),
        "choices": suite.plan.choices,
    }
    text = json.dumps(content, indent=2, sort_keys=True).removesuffix("\n}")
    for name, entries in in_lines.items():
        if lines := [f"    {json.dumps(key)}: {_compact(entries[key])}" for key in sorted(entries)]:
            text += f',\n  "{name}": {{\n' + ",\n".join(lines) + "\n  }"
    return f"{text}\n}}\n"


def _compact(value: Any) -> str:
    return json.dumps(value, separators=(",", ":"), sort_keys=True)


def is_stored_as(suite: Suite, text: str) -> bool:
    """Tell whether `from_json` would return this suite, whose order of keys a report follows."""
    is_sorted = json.dumps(suite.source) == json.dumps(suite.source, sort_keys=True)
    return is_sorted and to_json(suite) == text


def parse(text: str) -> dict[str, Any]:
    """Return the content of a suite.json of any release, in today's format."""
    content = migrated(json.loads(text))
    # Earlier releases stored absolute paths as they were written.
    return without_homes(content) if may_have_home(text.encode()) else content


def rules_of(content: Mapping[str, Any]) -> Rules:
    """Return the rules and defaults by which a result of `parse` becomes its runs."""
    earlier = changed_since(content["suite"], content["defaults"])
    return Rules(**content.get("rules", {}), defaults=earlier)


def planned_with(content: Mapping[str, Any]) -> dict[str, Any]:
    """Return the user's code for which the budgets in a result of `parse` became rounds."""
    if "planned_with" in content:
        return dict(content["planned_with"])
    # Earlier releases only noted the plugins. Scripts' components depend on the version of Python.
    plugins = content.get("plugins")
    if not (content.get("lengths") and isinstance(plugins, dict)):
        return {}
    files = {name: str(version) for name, version in plugins.items() if name.endswith(".py")}
    return {"plugins": files} if files else {}


def from_json(text: str, path: str = "suite.json") -> Suite:
    """Load a suite that `to_json` wrote. Raises UserError for another file."""
    remedy = "run the suite again"
    content = {}
    try:
        content = parse(text)
        choices = content.pop("choices", {})  # their checksum vouches for them
        check_plain(content, SourceMap(path, ""))
        where = SourceMap(path, "", stored=True)
        epochs = {key: float(length) for key, length in content.get("epoch_lengths", {}).items()}
        plan = SuitePlan.empty(rules_of(content), epochs, content.get("lengths"))
        plan.choices = choices if isinstance(choices, dict) else {}
        suite = plan_suite(content["name"], content["suite"], where, plan)
        suite.overrides = [str(override) for override in content.get("overrides", [])]
        suite.file = content.get("file")
        suite.data_folder = content.get("data")
        suite.planned_with = planned_with(content)
        defaults, options = content.get("styles", ({}, {}))
        style_map = SourceMap(path, "")
        suite.styles = (checked_style(defaults, style_map), checked_style(options, style_map))
    except UserError as error:
        if not content:
            raise UserError(f"{path}: {error}") from None
        needed = content.get("plugins", {})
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
