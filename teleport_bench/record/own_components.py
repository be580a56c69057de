"""Finds the user's components of a run, and their code.

A user's component may have the name of a built-in one. The settings and the ids of their runs are
then equal, so a record notes which components were the user's.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from teleport_bench.core import plugins, registry, users_modules
from teleport_bench.core.strict_model import walk_nested
from teleport_bench.core.versions import version_of
from teleport_bench.problems.losses import BUILT_IN_MEASURES, MEASURES
from teleport_bench.record.schema import Code, Record

UNKNOWN_NAMESAKE = "a plugin that is not loaded took the place of a built-in component"


def users_components(settings: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the description and the object of each user's component and metric of a run."""
    for name in sorted(registry.chosen_names(settings)):
        for kind in registry.KINDS:
            if kind.is_users(name):
                yield kind.describe(name), kind.entries()[name].component
    for name in filter(_is_users_metric, _metrics_of(settings)):
        yield _describe_metric(name), MEASURES[name].function


def own_components(settings: Mapping[str, Any]) -> list[str]:
    """List the user's components and metrics that a run chooses, as in "algorithm 'mine'"."""
    return sorted(dict(users_components(settings)))


def own_modules(settings: Mapping[str, Any]) -> dict[str, str]:
    """Return the version of each module that defines a run's components, or that they import."""
    components = dict(users_components(settings))
    if not components:
        return {}
    # A plugin may configure a component that another module defines. It may also just collect
    # several methods, which have nothing to do with each other.
    names = registry.chosen_names(settings)
    files = [name for name, plugin in plugins.LOADED.items() if plugin.components & names]
    defining = {
        str(getattr(entry.component, "__module__", ""))
        for kind in registry.KINDS
        for entry in kind.entries().values()
    }
    of_plugins = [plugins.MODULE_PREFIX + name for name in files]
    modules = users_modules.with_imports(of_plugins, skipped=defining.difference(of_plugins))
    for description, component in components.items():
        modules |= version_of(description, component).modules()
    return {name: users_modules.loaded(modules[name]).version for name in sorted(modules)}


def own_parts(settings: Mapping[str, Any]) -> dict[str, dict[str, str]]:
    """Return the versions of the functions, variables and files of each user's component."""
    parts = {}
    for description, component in users_components(settings):
        version = version_of(description, component)
        # Data count by their samples, wherever those come from.
        is_data = description.startswith(registry.DATA.kind)
        parts[description] = version.code() if is_data else version.parts()
    return parts


def own_code(settings: Mapping[str, Any]) -> Code:
    """Describe the user's code of a run, as its record does; nothing if it has none."""
    code = Code()
    if versions := registry.used_versions(settings):
        code["plugins"] = versions
    if (own := own_components(settings)) or versions:
        code["own"] = own
    if own:
        code["parts"] = own_parts(settings)
        if modules := own_modules(settings):
            code["modules"] = modules
    return code


def names_in(source: Mapping[str, Any]) -> dict[str, Any]:
    """Return settings that choose every component which a parsed suite may name."""
    strings = {value for _, value in walk_nested(source, numbers=False) if isinstance(value, str)}
    return {"problem": {"name": ""}, "others": [{"name": name} for name in sorted(strings)]}


def code_of_suite(source: Mapping[str, Any]) -> Code:
    """Describe the user's code of all runs of a parsed suite."""
    return own_code(names_in(source))


def describe_module(name: str) -> str:
    """Name a key of `own_modules` in a message: "my.py" for a plugin, or "the module utils"."""
    if name.startswith(plugins.MODULE_PREFIX) or name.endswith("'"):
        return name.removeprefix(plugins.MODULE_PREFIX)
    return f"the module {name}"


def replaces_built_ins() -> bool:
    """Whether any component or metric of the user has the name of a built-in one."""
    return bool(registry.replaced()) or any(map(_is_users_metric, BUILT_IN_MEASURES))


def namesakes_in(record: Record) -> list[str]:
    """Describe each name in a record's settings that now stands for another component."""
    if not {"plugins", "own"} & record.made.code.keys() and not replaces_built_ins():
        return []
    names = registry.chosen_names(record.spec)
    built_in = {
        kind.describe(name): name
        for kind in registry.KINDS
        for name in names
        if kind.has_built_in(name)
    }
    metrics = [name for name in _metrics_of(record.spec) if name in BUILT_IN_MEASURES]
    now = set(own_components(record.spec))
    then = record.made.code.get("own")
    if then is None:
        then = _own_components_by_plugins(record, built_in, now)
    namesakes = [
        f"the {component} was the built-in one, not yours"
        if component in now
        else f"the {component} was a user's own, not the built-in one"
        for component in sorted([*built_in, *map(_describe_metric, metrics)])
        if (component in now) != (component in then)
    ]
    return [UNKNOWN_NAMESAKE] if UNKNOWN_NAMESAKE in then else namesakes


def _own_components_by_plugins(
    record: Record, built_in: Mapping[str, str], now: set[str]
) -> list[str]:
    """Infer the user's components of an earlier record, which only lists its plugins.

    `built_in` has the description and the name of each built-in component that the record names.
    """
    own = []
    for plugin in record.made.code.get("plugins", {}):
        if plugin.endswith("'"):  # a script's component, listed by its description
            own.append(plugin)
        elif loaded := plugins.LOADED.get(plugin):
            own += [component for component in now if built_in.get(component) in loaded.components]
        elif now:  # such as a file that was renamed
            own += now
        elif registry.chosen_names(record.spec) <= set(built_in.values()):
            own.append(UNKNOWN_NAMESAKE)
    return own


def _metrics_of(settings: Mapping[str, Any]) -> list[str]:
    """Return the metrics that a run's problem looks up by name."""
    problem = settings["problem"]
    if problem["name"] != "supervised" or "own_metrics" in problem:  # those are part of the id
        return []
    return list(problem.get("metrics", ()))


def _is_users_metric(name: str) -> bool:
    return MEASURES.get(name) is not BUILT_IN_MEASURES.get(name)


def _describe_metric(name: str) -> str:
    return f"metric '{name}'"
