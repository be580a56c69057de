"""The defaults that a suite's runs depend on, which suite.json stores."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any

from pydantic import BaseModel
from pydantic_core import to_jsonable_python

from teleport_bench.conditions.named_networks import EARLIER_DEFAULTS, LATEST_VERSIONS, NAME
from teleport_bench.conditions.network import Network
from teleport_bench.core.absent import absent_values
from teleport_bench.core.defaults import Defaults
from teleport_bench.core.registry import KINDS
from teleport_bench.core.strict_model import walk_nested
from teleport_bench.search.keys import Tune
from teleport_bench.spec.settings import Settings


def defaults_for(source: Mapping[str, Any], earlier: Defaults) -> dict[str, dict[str, Any]]:
    """Return all defaults that a parsed suite may use, given those that are not today's."""
    return {
        owner: {**todays, **earlier.get(owner, {})}
        for owner, model in _owners_in(source).items()
        if (todays := _defaults_of(model))
    }


def changed_since(source: Mapping[str, Any], stored: Defaults) -> Defaults:
    """Return the stored defaults that a parsed suite may use, and that are not today's."""
    changed = {}
    for owner, model in _owners_in(source).items():
        todays = _defaults_of(model)
        # A key that did not exist then had the value that its absence means.
        added = {path[0]: value for path, value, is_same in absent_values(model) if not is_same}
        then = {**added, **stored.get(owner, {})}
        if others := {key: then[key] for key in then if todays.get(key, then[key]) != then[key]}:
            changed[owner] = others
    return changed


def with_earlier_defaults(source: dict[str, Any], earlier: Defaults) -> dict[str, Any]:
    """Write earlier defaults into `[tune]` and `[network]`, which are read outside of runs too."""
    source = dict(source)
    if "tune" in earlier and "tune" in source:
        source["tune"] = {**earlier["tune"], **source["tune"]}
    if "network" in earlier:
        source["network"] = {EARLIER_DEFAULTS: {**earlier["network"]}, **source.get("network", {})}
    return source


def as_then(source: Mapping[str, Any], then: Mapping[str, Any], earlier: Defaults) -> Any:
    """Undo the upgrade step of a parsed suite: remove the earlier defaults that it has written out.

    Args:
        source: The suite as it is now.
        then: The suite as it was stored, whose keys stay.
        earlier: The defaults of that time which are not today's.

    Returns:
        A copy, which equals `then` if nothing else was edited.
    """
    defaults = [item for values in earlier.values() for item in values.items()]

    def undone(now: Any, was: Any) -> Any:
        if isinstance(now, list) and isinstance(was, list) and len(now) == len(was):
            return [*map(undone, now, was, strict=True)]
        if not isinstance(now, dict):
            return was if (f"{NAME}{was}", now) in defaults else now
        stored = was if isinstance(was, dict) else {}
        table = {key: undone(value, stored.get(key)) for key, value in now.items()}
        for key in now.keys() - stored.keys():
            if table[key] == {} or (key.rpartition(".")[2], table[key]) in defaults:
                del table[key]
        return was if table == {"name": was} else table

    return undone(source, then) if defaults else source


def _owners_in(source: Mapping[str, Any]) -> dict[str, type[BaseModel]]:
    """Find the models whose defaults a parsed suite may use, by the name of their owner."""
    owners: dict[str, type[BaseModel]] = {"run": Settings, "network": Network}
    if "tune" in source:
        owners["tune"] = Tune
    names = _strings_in([source, *map(_defaults_of, owners.values())])
    while components := {
        owner: model for owner, model in _components_named(names).items() if owner not in owners
    }:
        owners |= components
        names = _strings_in(map(_defaults_of, components.values()))
    return owners


def _strings_in(tables: Iterable[Mapping[str, Any]]) -> set[str]:
    return {value for _, value in walk_nested([*tables], numbers=False) if isinstance(value, str)}


def _components_named(names: Collection[str]) -> dict[str, type[BaseModel]]:
    """Return the options of the built-in components with these names, by their description."""
    components: dict[str, type[BaseModel]] = {}
    for kind in KINDS:
        for name in names:
            if entry := kind.built_in_entry(name):
                components[kind.describe(entry.name)] = entry.options
    return components


def _defaults_of(model: type[BaseModel]) -> dict[str, Any]:
    """Return today's defaults as JSON values; a network's include what its names stand for."""
    fields = model.model_fields
    defaults = {key: fields[key].default for key in fields if not fields[key].is_required()}
    return {**to_jsonable_python(defaults), **(LATEST_VERSIONS if model is Network else {})}
