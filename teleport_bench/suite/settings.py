"""Names in a suite: dotted keys of settings, such as "problem.dim", names of files, and labels."""

from __future__ import annotations

import re
import string
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

from teleport_bench.core.errors import UserError, brief
from teleport_bench.spec.run import RunSpec, flat

Scalar = str | bool | int | float

NOT_COMPARED = ("seed", "lr", "active", "share.first", "share.among", "eval_every", "eval_at")
"""Settings that do not make cases of a claim, since they belong to a method or a seed."""

ABSENT: dict[str, Scalar] = {
    "bursts.share": 0.0,
    "mixing": "average",
    "noise": 0.0,
    "clip": 0.0,
    "byzantine.share": 0.0,
    "byzantine.attack": "none",
}
"""Defaults of newer settings, which earlier runs do not have."""

RECORDED = {now: earlier for earlier, now in RunSpec.earlier_names.items()}
"""Settings that have an earlier name in records and reports; both names can be given."""


def settings_of(spec: RunSpec) -> dict[str, Scalar]:
    """Return all settings of a run by dotted key; the name of a component is "topology.name"."""
    return {
        key: value if isinstance(value, Scalar) else str(value)
        for key, value in flat(spec.settings()).items()
        if value is not None
    }


def value_of(settings: Mapping[str, Scalar], key: str) -> Scalar | None:
    """Return the value of a setting, or None if the run does not have it. A component is its name
    and its options: "torus", "random_regular (degree 3)"."""
    if key in settings or f"{key}.name" not in settings:
        return settings.get(RECORDED.get(key, key), ABSENT.get(key))
    options = {k.removeprefix(f"{key}."): v for k, v in settings.items() if k.startswith(f"{key}.")}
    name = options.pop("name")
    inner = ", ".join(f"{k.removesuffix('.name')} {v}" for k, v in options.items())
    return f"{name} ({inner})" if inner else name


def keys_of(settings: Mapping[str, Scalar]) -> list[str]:
    """Return the keys for which `value_of` has a value."""
    components = [key.removesuffix(".name") for key in settings if key.endswith(".name")]
    renamed = (now for now, then in RECORDED.items() if then in settings)
    return [*settings, *components, *renamed, *ABSENT]


def show(value: Scalar | None) -> str:
    """Write the value of a setting as text."""
    if value is None:
        return "none"
    return f"{value:g}" if isinstance(value, float) else str(value)


def order(value: Scalar | None) -> tuple[bool, bool, Scalar]:
    """Return a sort key for values of settings: numbers first, then texts, and None last."""
    return value is None, isinstance(value, str), 0 if value is None else value


def varying(labels: Sequence[str], settings: Sequence[Mapping[str, Scalar]]) -> list[str]:
    """Return the settings that differ between runs of one label, except those in NOT_COMPARED."""
    first: dict[str, Mapping[str, Scalar]] = {}
    names: dict[str, None] = {}
    differ: set[str] = set()
    for label, mine in zip(labels, settings, strict=True):
        other = first.setdefault(label, mine)
        names |= dict.fromkeys(mine)
        differ |= {k for k in {**other, **mine} if other.get(k) != mine.get(k)}
    return [k for k in names if k in differ and k not in NOT_COMPARED]


MAX_NAME = 200  # upper limit on the bytes of a file's name, to which endings are added
MAX_LABEL = 200  # upper limit on the characters of a label, before and after it is filled in

RESERVED = re.compile(r"(con|prn|aux|nul|com\d|lpt\d)(\..*)?", re.IGNORECASE)
"""Devices of Windows; an ending does not make them names of files."""

FIELD = re.compile(r"\w+(\[\w+\])*")
FORMAT = re.compile(r"[<>^]?[+ -]?0?\d{0,2},?(\.\d{1,2})?[bdeEfFgGoxX%s]?")


def is_device(name: str) -> bool:
    """Whether the name is a device on Windows, so that no file can have it."""
    return RESERVED.fullmatch(name) is not None


def check_name(name: str) -> str:
    """Return the name if a file can have it on Linux, macOS and Windows; else raise UserError."""
    if not name.strip(". "):
        why = "it is empty, or has only dots and spaces"
    elif name != name.strip(" ").rstrip("."):
        why = "it begins or ends with a space, or ends with a dot"
    elif is_device(name):
        why = "Windows reserves it for a device"
    elif not name.isprintable() or len(name.encode("utf-8", "replace")) > MAX_NAME:
        why = f"it has control characters, or more than {MAX_NAME} bytes"
    else:
        return name
    raise UserError(
        f"{brief(name)} cannot be a file name on every system ({why}): choose another name"
    )


def fill_label(template: str, settings: Mapping[str, Any]) -> str:
    """Replace `{key}` and `{key[option]}` in a label by settings, with at most a width or
    precision, as in `{lr:.2g}`: other features of `str.format` could read attributes of objects, or
    fill the memory. Raises the errors of `str.format`."""
    if len(template) > MAX_LABEL:
        raise ValueError(f"more than {MAX_LABEL} characters")
    for _, field, form, conversion in string.Formatter().parse(template):
        if field is not None and not (FIELD.fullmatch(field) and FORMAT.fullmatch(form or "")):
            raise ValueError(f"{{{field}:{form}}}" if form else f"{{{field}}}")
        if conversion:
            raise ValueError(f"{{{field}!{conversion}}}")
    label = template.format(**settings)
    if len(label) > MAX_LABEL or not label.strip() or len(label.splitlines()) > 1:
        raise ValueError(f"expected one line of at most {MAX_LABEL} characters")
    return label


def matches(label: str, pattern: str) -> bool:
    """Whether a label equals the pattern or matches it, as "D-SGD, k=2" matches "D-SGD*"."""
    return label == pattern or fnmatchcase(label, pattern)
