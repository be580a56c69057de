"""Python objects that settings refer to. Settings are texts and numbers, and contain an object as
{"name": "given", "of": "Net", "sha256": ".."}, where the last value is a `Reference`: a digest of
the object's content. Objects of equal content have equal digests in every process.

cloudpickle writes objects into a hash: functions and classes of the user with their code and all
that it reads, but without anything that depends on the process or on a line number.
"""

from __future__ import annotations

import copy
import dis
import functools
import hashlib
import io
import os
import re
import sys
import threading
import uuid
from collections.abc import Callable, Mapping, MutableMapping
from operator import attrgetter
from pathlib import Path
from pickle import PickleBuffer
from types import CodeType, FunctionType, GetSetDescriptorType, MemberDescriptorType, ModuleType
from typing import Annotated, Any, TypeVar
from weakref import WeakValueDictionary

import cloudpickle
import numpy as np
import torch
from pydantic import WrapValidator
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from teleport_bench.core.errors import UserError
from teleport_bench.core.parameter_hooks import hooks_of, register_hooks

NAME = "given"  # the name of the component for the user's own Python objects, for each kind
DIGITS = 16  # length of a reference as a text


class Reference(str):
    """A digest of an object's content, with the object itself. The digest identifies runs; it is
    random if the object cannot be pickled. content: returns the value that is hashed; None for the
    object itself. fixed: nobody else can change the object, which may be large."""

    __slots__ = ("__weakref__", "_content", "_fixed", "_state", "object")

    object: Any
    _content: Callable[[Any], Any] | None
    _fixed: bool
    _state: str | None  # the digest of the object itself, by which changes are detected

    def __new__(
        cls, value: Any, content: Callable[[Any], Any] | None, fixed: bool, text: str = ""
    ) -> Reference:
        """Refer to an object in its present state. text: the digest that another process
        computed."""
        state = digest = None if text else digest_of(value)
        if content and state:
            digest = digest_of(content(value))
        reference = super().__new__(cls, text or (digest or uuid.uuid4().hex)[:DIGITS])
        reference.object, reference._content = value, content
        reference._fixed, reference._state = fixed, state
        _KEPT[str(reference)] = reference
        return reference

    def renewed(self) -> Reference:
        """Return this reference, or another one if the object has changed since it was made."""
        if self._fixed:
            return self
        state = digest_of(self.object)
        if self._state is None:
            self._state = state
        return self if state == self._state else Reference(self.object, self._content, False)

    def __deepcopy__(self, _: Any) -> Reference:
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the object, too, even if only cloudpickle can."""
        pickled = io.BytesIO()
        _KeepingHooks(pickled).dump((self.object, self._content, self._fixed))
        return _arrived, (str(self), pickled.getvalue())


class _KeepingHooks(cloudpickle.Pickler):  # type: ignore[misc]
    """Pickles parameters with their gradient hooks."""

    def reducer_override(self, value: Any) -> Any:
        """Register the hooks after the parameter exists, since they may refer to it."""
        if isinstance(value, nn.Parameter) and (hooks := hooks_of(value)):
            return (
                nn.Parameter,
                (value.data, value.requires_grad),
                hooks,
                None,
                None,
                register_hooks,
            )
        return super().reducer_override(value)


def _arrived(text: str, pickled: bytes) -> Reference:
    """Unpickle a reference, which another process may have made."""
    value, content, fixed = cloudpickle.loads(pickled)
    return Reference(value, content, fixed, text)


_KEPT: MutableMapping[str, Reference] = WeakValueDictionary()
"""References by their text, for settings that were written as text, such as those in records."""

Digest = Annotated[  # the type of the option by which a component refers to an object
    str, WrapValidator(lambda value, check: value if isinstance(value, Reference) else check(value))
]


def refer(
    value: Any, of: str, content: Callable[[Any], Any] | None = None, *, fixed: bool = False
) -> dict[str, Any]:
    """Return the settings that refer to an object. of: the object's name. Others: see
    `Reference`."""
    return {"name": NAME, "of": of, "sha256": Reference(value, content, fixed)}


def held(what: str, of: str, sha256: str) -> Any:
    """Return the object. Raises UserError if this process does not have it."""
    reference = sha256 if isinstance(sha256, Reference) else _read(sha256)
    if reference is None:
        raise UserError(
            f"{what} '{of}' ({sha256}) is a Python object that does not exist in this process: "
            "call tb.from_module again, and use the problem that it returns"
        )
    return reference.object


def _read(text: str) -> Reference | None:
    """Return the reference with this text; None if its object no longer exists or has changed."""
    reference = _KEPT.get(text)
    return reference if reference is not None and reference.renewed() is reference else None


def objects_of(*settings: Any) -> tuple[int, ...]:
    """Return the identities of the objects to which settings refer. Caches need them in their keys,
    since settings are equal for two objects of equal content."""
    found: tuple[int, ...] = ()
    for value in settings:
        if isinstance(value, Reference):
            found += (id(value.object),)
        elif isinstance(value, dict):
            found += objects_of(*value.values())
    return found


def renewed(settings: Any, seen: dict[int | str, str]) -> Any:
    """Return nested settings that refer to the present state of their objects. seen: new references
    by the identity or text of old ones, so that each object is hashed once."""
    if isinstance(settings, Reference):
        if id(settings) not in seen:
            seen[id(settings)] = settings.renewed()
        return seen[id(settings)]
    if isinstance(settings, list | tuple):
        return type(settings)(renewed(value, seen) for value in settings)
    if not isinstance(settings, Mapping):
        return settings
    found = {key: renewed(value, seen) for key, value in settings.items()}
    text = found.get("sha256")
    if found.get("name") == NAME and isinstance(text, str) and not isinstance(text, Reference):
        if text not in seen:
            seen[text] = _read(text) or text
        found["sha256"] = seen[text]
    return found


NOT_COMPUTED = {  # attributes that do not change the results of a class, such as its place
    *("__module__", "__qualname__", "__firstlineno__", "__static_attributes__"),
    *("__annotations__", "__annotate_func__", "_abc_impl"),
}

LOCKS = type(threading.Lock()), type(threading.RLock())  # without content, and impossible to pickle
INSTALLED = {"site-packages", "dist-packages"}  # folders of packages, whose versions records have


def digest_of(value: Any) -> str | None:
    """Return the SHA-256 of an object's content, or None if it cannot be pickled."""
    try:
        return _Pickler().digest(value)
    except Exception:  # a class may raise any error when it is pickled
        return None


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Pickles into a hash. Most objects are written once, but texts, tuples and sets each time that
    they occur: Python may store equal ones as one object or as several, depending on how a file was
    compiled."""

    def __init__(self) -> None:
        super().__init__(self, protocol=5)
        self._hash = hashlib.sha256()
        self._texts = set[str]()
        """All texts so far, among them the names of attributes that code reads."""
        self._modules: list[ModuleType] = []  # the user's own modules that were met

    def write(self, part: Any) -> None:
        """Take the pickle, as a file does."""
        self._hash.update(part)

    def digest(self, value: Any) -> str:
        """Return the SHA-256 of an object and of everything that it reads from the user's
        modules."""
        self.dump(value)
        done = set[tuple[int, str]]()
        while new := self._read() - done:
            for i, name in sorted(new):
                self.dump((i, name, vars(self._modules[i])[name]))
            done |= new
        return self._hash.hexdigest()

    def _read(self) -> set[tuple[int, str]]:
        """Return the attributes of the user's modules whose names are in the pickle."""
        names = {name for name in self._texts if not name.startswith("__")}
        return {(i, name) for i, m in enumerate(self._modules) for name in vars(m).keys() & names}

    def persistent_id(self, value: Any) -> Any:
        """Return the substitute that is written for an object without an identity, else None."""
        kind = type(value)
        if kind is str:
            self._texts.add(value)
            return f"text {value}"  # a new text object, so that pickle writes it each time
        if kind is bytes:
            return bytearray(value)
        if kind is tuple:
            return list(value)
        if kind is set or kind is frozenset:
            return "set", sorted(map(self._alone, value))
        return None

    def _alone(self, value: Any) -> str:
        inner = _Pickler()
        inner._texts, inner._modules = self._texts, self._modules
        inner.dump(value)
        return inner._hash.hexdigest()

    def reducer_override(self, value: Any) -> Any:
        """Return the content of an object in the form that pickle accepts, which may refer to the
        object."""
        if isinstance(value, ModuleType) and is_own(value):
            if value not in self._modules:
                self._modules.append(value)
            return object, (), self._modules.index(value)
        if isinstance(value, FunctionType | type) and _has_name(value):
            return NotImplemented
        content = None if isinstance(value, ModuleType) else _content(value)
        return super().reducer_override(value) if content is None else (object, (), content)


def _content(value: Any) -> Any:
    """Return the content of an object, for types whose pickle does not have it."""
    match value:
        case FunctionType():
            reads = {name: value.__globals__.get(name) for name in _globals_of(value.__code__)}
            defaults = value.__defaults__, value.__kwdefaults__
            return [value.__code__, defaults, value.__closure__, reads, value.__dict__]
        case type() if value.__module__ != "builtins":
            members = {k: v for k, v in sorted(vars(value).items()) if k not in NOT_COMPUTED}
            slots = GetSetDescriptorType | MemberDescriptorType
            members = {k: v for k, v in members.items() if not isinstance(v, slots)}
            return [value.__name__, value.__bases__, members]
        case CodeType():  # without its file and its lines
            counts = value.co_argcount, value.co_posonlyargcount, value.co_kwonlyargcount
            names = value.co_names, value.co_varnames, value.co_freevars, value.co_cellvars
            code = value.co_code, value.co_exceptiontable, value.co_flags
            return [counts, names, code, value.co_consts]
        case functools._lru_cache_wrapper():
            return [value.__wrapped__, value.cache_parameters()]
        case Tensor():
            numbers = value.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy()
            kind = str(value.dtype), tuple(value.shape), value.requires_grad
            content = [kind, PickleBuffer(numbers.data)]
            return [*content, hooks] if (hooks := hooks_of(value)) else content
        case np.ndarray() if type(value) is np.ndarray and not value.dtype.hasobject:
            numbers = np.ascontiguousarray(value).reshape(-1).view(np.uint8)
            return [str(value.dtype), value.shape, PickleBuffer(numbers.data)]
        case TypeVar():
            return value.__name__
    if isinstance(value, LOCKS):
        return "lock"
    return _attributes(value) if hasattr(value, "__dict__") else None


def _attributes(value: Any) -> Any:
    """Return the attributes of an object without cached properties, which follow from the rest. For
    a module, the numbers of its hooks are omitted, too, and its mode if runs do not keep it."""
    kind, attributes = type(value), vars(value)
    cached = [
        name
        for name in attributes
        if isinstance(getattr(kind, name, None), functools.cached_property)
    ]
    if not cached and not isinstance(value, nn.Module):
        return None
    other = copy.copy(value)
    for name in cached:
        del vars(other)[name]
    if isinstance(value, nn.Module):
        hooks = {k: v for k, v in attributes.items() if "_hooks" in k}
        numbers = sorted({number for table in hooks.values() for number in table})
        vars(other)["training"] = not is_frozen_norm(value)
        vars(other).update(
            {k: {numbers.index(n): hook for n, hook in v.items()} for k, v in hooks.items()}
        )
    return other.__reduce_ex__(5)


def is_frozen_norm(layer: nn.Module) -> bool:
    """Tell whether a layer stays in evaluation mode when a run trains its module.

    Args:
        layer: A layer as the user passed it.

    Returns:
        True for a BatchNorm in evaluation mode whose parameters are frozen.
    """
    if not isinstance(layer, _BatchNorm) or layer.training or not layer.affine:
        return False
    return not any(parameter.requires_grad for parameter in layer.parameters())


@functools.lru_cache(maxsize=4096)
def _globals_of(code: CodeType) -> list[str]:
    """Return the names that code may read from its module, including the code of functions inside
    of it."""
    reads = {"LOAD_GLOBAL", "LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS"}
    found = {i.argval for i in dis.get_instructions(code) if i.opname in reads}
    inner = (_globals_of(part) for part in code.co_consts if isinstance(part, CodeType))
    return sorted(found.union(*inner))


def _has_name(value: Any) -> bool:
    """Whether a function or class is found by its name in Python, this project or a package."""
    module = sys.modules.get(value.__module__)
    if module is None or is_own(module):
        return False
    try:
        return attrgetter(value.__qualname__)(module) is value
    except AttributeError:  # it was defined in a function, where names cannot find it
        return False


INDUCTOR_FILE = re.compile(r"[/\\]c[a-z2-7]{51}\.[\w.]+$")
"""torch.compile names its files by "c" and 51 letters of a hash."""


def is_own(module: ModuleType) -> bool:
    """Whether a module belongs to the user: not to Python, this project or an installed package."""
    top = module.__name__.partition(".")[0]
    if top == "__main__":
        return True
    if top in sys.stdlib_module_names or top in ("teleport_bench", "teleport_kernels"):
        return False
    file = vars(module).get("__file__")
    if not isinstance(file, str) or _is_generated(top, file):
        return False
    return not _is_installed(os.path.dirname(file))  # noqa: PTH120 - fast


def _is_generated(name: str, file: str) -> bool:
    """Whether Triton or torch.compile has built a module in its cache. Such modules appear while a
    process runs, so they depend on what it has run before."""
    if name in ("cuda_utils", "hip_utils", "__triton_launcher") and file.endswith(".so"):
        return True
    return INDUCTOR_FILE.search(file) is not None


@functools.cache
def _is_installed(folder: str) -> bool:
    """Whether files in a folder belong to an installed package, which has metadata next to it."""
    path = Path(folder)
    inside = INSTALLED & set(path.parts)
    return bool(inside) or any(next(f.glob("*.dist-info"), None) for f in (path, *path.parents))
