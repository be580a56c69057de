"""The public names, arguments, flags, keys and suites, and which changes of them are breaks.

Each has one entry, which may hold its "default", "choices", "required" and "order".
"""

import argparse
import contextlib
import importlib
import inspect
import re
import runpy
import typing
from unittest import mock

import pydantic

import teleport_bench as tb
import teleport_kernels as tk
from pinned.common import ROOT, STORED, call

DOCUMENTED = runpy.run_path(str(ROOT / "docs/reference.py"))["PUBLIC_IN_MODULES"]


def shown(value):
    return re.sub(r" at 0x\w+|<class '[\w.]*\.|(Posix|Windows)(?=Path)", "", repr(value))[:100]


def inside(kind):
    yield kind
    for part in () if typing.get_origin(kind) is typing.Literal else typing.get_args(kind):
        yield from inside(part)


def keys(model, name, above=()):
    """The keys of a pydantic model, and those of the tables in it."""
    yield name, {"required": [k for k, field in model.model_fields.items() if field.is_required()]}
    for key, field in model.model_fields.items():
        kinds = [*inside(field.annotation)]
        tables = [k for k in kinds if inspect.isclass(k) and issubclass(k, pydantic.BaseModel)]
        words = [w for k in kinds if typing.get_origin(k) is typing.Literal for w in k.__args__]
        entry = {"choices": words} if words else {}
        if not field.is_required() and not tables:
            entry["default"] = shown(field.get_default(call_default_factory=True))
        yield f"{name}.{key}", entry
        for table in set(tables) - {*above, model}:
            yield from keys(table, f"{name}.{key}[]", (*above, model))


def callable_(thing, name):
    try:
        parameters = [p for p in inspect.signature(thing).parameters.values() if p.name != "self"]
    except TypeError, ValueError:
        return
    named = [p for p in parameters if p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)]
    yield (
        f"{name}()",
        {
            "order": [p.name for p in named if p.kind != p.KEYWORD_ONLY],
            "required": [p.name for p in named if p.default is p.empty],
            "choices": [p.kind.name for p in parameters if p not in named],
        },
    )
    for p in named:
        yield f"{name}({p.name})", {} if p.default is p.empty else {"default": shown(p.default)}


def public(thing, name, *, made_by_users=True):
    yield name, {}
    if inspect.isclass(thing) and issubclass(thing, pydantic.BaseModel):
        yield from keys(thing, f"{name} keys")
    elif made_by_users and (inspect.isclass(thing) or inspect.isfunction(thing)):
        yield from callable_(thing, name)
    for base in thing.__mro__ if inspect.isclass(thing) else ():
        own = [*vars(base), *vars(base).get("__annotations__", ())]
        for member in own if base.__module__.startswith("teleport_") else ():
            if not member.startswith(("_", "model_")):
                yield f"{name}.{member}", {}
                if inspect.isroutine(value := getattr(thing, member, None)):
                    yield from callable_(value, f"{name}.{member}")
    if abstract := getattr(thing, "__abstractmethods__", None):  # more would break subclasses
        yield f"{name} abstract", {"required": sorted(abstract)}


def commands():
    with mock.patch.object(argparse.ArgumentParser, "parse_known_args", autospec=True) as parse:
        parse.side_effect = SystemExit
        call("list")
    top = parse.call_args[0][0]
    (below,) = (a.choices for a in top._actions if isinstance(a, argparse._SubParsersAction))
    for command, parser in {"": top, **below}.items():
        actions = [a for a in parser._actions if not isinstance(a, argparse._SubParsersAction)]
        names = [a.option_strings or [f"#{a.metavar or a.dest}"] for a in actions]
        needed = [each[0] for a, each in zip(actions, names, strict=False) if a.required]
        yield f"command {command}", {"required": needed}
        for a, each in zip(actions, names, strict=False):
            entry = {"default": f"{shown(a.default)}, nargs {a.nargs}"}
            for name in each:
                yield f"command {command} {name}", entry | {"choices": [*(a.choices or ())]}


def interface(results):
    for package in (tb, tk):
        for name in package.__all__:
            thing = getattr(package, name)
            yield from public(thing, f"{package.__name__}.{name}", made_by_users=name != "Suite")
            for entry in thing if name.isupper() and hasattr(thing, "register") else ():
                yield from keys(entry.options, f"{name} {entry.name}")
    for module, names in DOCUMENTED.items():
        for name in names:
            with contextlib.suppress(ImportError, AttributeError):
                thing = getattr(importlib.import_module(f"teleport_bench.{module}"), name)
                yield from public(thing, f"{module}.{name}", made_by_users=name != "Round")
                yield from ((f"metric {one}", {}) for one in (thing if name == "METRICS" else ()))
    returned = {"registry": tb.DATA, "results": results, "table": results and results.table("gap")}
    for name, thing in returned.items():
        yield from (
            public(type(thing), f"a {name}", made_by_users=False) if thing is not None else ()
        )
    yield from keys(type(tb.Suite.load("demo").spec), "suite")
    yield from commands()
    files = (path.relative_to(ROOT / "suites") for path in (ROOT / "suites").rglob("*.toml"))
    yield from ((f"suite name {path.with_suffix('').as_posix()}", {}) for path in files)


def misfit(was, now):
    if now is None:
        return "is gone"
    if "default" in was and now.get("default") != was["default"]:
        return f"default was {was['default']}, is {now.get('default', 'none')}"
    if lost := [word for word in was.get("choices", ()) if word not in now.get("choices", ())]:
        return f"no longer takes {lost}"
    if more := [key for key in now.get("required", ()) if key not in was.get("required", ())]:
        return f"now requires {more}"
    if now.get("order", [])[: len(order := was.get("order", []))] != order:
        return f"arguments were {order}, are {now.get('order')}"
    return None


def surface():
    """Return today's entries by name."""
    return dict(interface(tb.load_results(STORED / "a7cd79ad" / "short")))


def broken_names(pins, names):
    """Return a line for each broken entry, but none for the parts of what is gone."""
    gone = tuple(f"{name}{end}" for name in pins if name not in names for end in ".([ ")
    reasons = ((name, misfit(pin, names.get(name))) for name, pin in pins.items())
    return [f"{name}: {why}" for name, why in reasons if why and not name.startswith(gone)]
