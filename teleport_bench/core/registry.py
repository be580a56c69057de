"""Named components that suites choose from: algorithms, topologies, problems, models, data. Their
keyword-only parameters are their options, whose annotations define the valid values. So one
signature serves the Python API, the suite files and the record, which also has the versions of
components from outside the package."""

from __future__ import annotations

import copy
import functools
import importlib
import inspect
import json
import pkgutil
import threading
import traceback
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Generic, NoReturn, ParamSpec, TypeVar, get_type_hints

from pydantic import PlainValidator, create_model

from teleport_bench.core import objects, plugins
from teleport_bench.core.errors import FULL, ComponentError, UserError, nearest, type_in_words
from teleport_bench.core.strict import ADDED, StrictModel, nested
from teleport_bench.core.strict import ROUNDS as ROUNDS  # also documented at this place

C = TypeVar("C", bound=Callable[..., Any])
P = ParamSpec("P")
R = TypeVar("R")


_as_json = json.JSONEncoder(sort_keys=True).encode


class Choice(dict[str, Any]):
    """A chosen component: its name under "name", and the value of each of its options. It cannot be
    changed, so that caches take it as a key. Raises an error if JSON cannot represent an option."""

    __slots__ = ("_hash",)

    def __init__(self, content: Mapping[str, Any]) -> None:
        super().__init__(content)
        self._hash = hash(_as_json(self))

    def __hash__(self) -> int:  # type: ignore[override]
        return self._hash

    def __reduce__(self) -> tuple[type[Choice], tuple[dict[str, Any]]]:
        return Choice, (dict(self),)

    def __deepcopy__(self, memo: dict[int, Any]) -> Choice:
        return Choice(copy.deepcopy(dict(self), memo))

    def _refuse(self, *_: Any, **__: Any) -> NoReturn:
        raise TypeError("a Choice cannot be changed: make a new one, as in Choice(choice | {...})")

    __setitem__ = __delitem__ = __ior__ = _refuse
    clear = pop = popitem = setdefault = update = _refuse


@dataclass(frozen=True)
class Entry(Generic[C]):
    """One registered component."""

    name: str
    component: C
    options: type[StrictModel]

    @property
    def summary(self) -> str:
        """First line of the component's docstring."""
        return (inspect.getdoc(self.component) or "").partition("\n")[0]


_IMPORTING = threading.RLock()


class Registry(Generic[C]):
    """The components of one kind. Its modules and installed plugins are imported on first use."""

    def __init__(self, kind: str, package: str, gives: str | None = None) -> None:
        self.kind = kind
        self._package: str | None = package
        self._gives = (package, gives) if gives else None
        self._entries: dict[str, Entry[C]] = {}

    def register(self, name: str) -> Callable[[C], C]:
        """Register a function or class under a name, as a decorator. A later component with the
        same module and qualified name replaces it, so that a notebook's cell can be run again."""

        def decorate(component: C) -> C:
            text = name if isinstance(name, str) else ""
            if not text.strip() or not text.isprintable() or len(text) > 64:
                raise UserError(
                    f"the name of a {self.kind} must have 1 to 64 characters, got {name!r:.80}"
                )
            first = self._entries[name].component if name in self._entries else None
            if first and _home(first) != _home(component):
                raise UserError(
                    f"{self.kind} '{name}' is registered twice, first by {first.__module__}: "
                    "choose another name"
                )
            if missing := getattr(component, "__abstractmethods__", ()):
                raise UserError(f"{self.kind} '{name}' lacks {', '.join(sorted(missing))}")
            self._entries[name] = Entry(name, component, _options_of(component))
            if first:
                forget()
            return component

        return decorate

    def names(self) -> list[str]:
        """Return all registered names, sorted, except the name for Python objects."""
        self._discover()
        return sorted(self._entries.keys() - {objects.NAME})

    def __iter__(self) -> Iterator[Entry[C]]:
        return (self._entries[name] for name in self.names())

    def __contains__(self, name: object) -> bool:
        """Return whether a component is registered under a name."""
        return name in self.names()

    def __getitem__(self, name: str) -> Entry[C]:
        if name not in self._entries:
            self._discover()
        if name not in self._entries:
            raise UserError(
                f"unknown {self.kind} '{name}'{nearest(name, self._entries)}; to use a component "
                "in your own file, add --plugin FILE"
            )
        return self._entries[name]

    def resolve(self, choice: str | Mapping[str, Any]) -> Choice:
        """Check a name, or a table with a name and options, and fill in omitted options."""
        if isinstance(choice, str):
            choice = {"name": choice}
        if not isinstance(choice, dict) or not isinstance(choice.get("name"), str):
            one = f"{'an' if self.kind[0] in 'aeiou' else 'a'} {self.kind} name"
            raise UserError(f"expected {one}, or a table with a name, got {choice!r}")
        options = {key: value for key, value in choice.items() if key != "name"}
        entry = self[choice["name"]]
        valid = entry.options.model_validate(options)
        nested = {key: value for key, value in valid if isinstance(value, Choice)}
        left_out = {
            key
            for key, field in entry.options.model_fields.items()
            if ADDED in field.metadata and getattr(valid, key) == field.default
        }
        try:
            return Choice({"name": entry.name, **valid.model_dump(exclude=left_out), **nested})
        except (TypeError, ValueError) as error:
            raise ComponentError(
                f"{self.kind} '{entry.name}' has an option that is not a text, number, truth "
                f"value, or a list or table of them ({error}): change its type and default"
            ) from error

    def briefly(self, choice: Choice) -> str | dict[str, Any]:
        """Return the shortest form of a choice that `resolve` accepts, such as only its name."""
        options = self[choice["name"]].options
        needed = {k: choice[k] for k, f in options.model_fields.items() if f.is_required()}
        usual = options.model_validate(needed).model_dump()
        chosen = {k: v for k, v in choice.items() if k in needed or usual.get(k) != v}
        return {"name": choice["name"], **chosen} if chosen.keys() - {"name"} else choice["name"]

    def build(self, choice: Mapping[str, Any], *args: Any) -> Any:
        """Call the chosen component with args and its options; the choice must be resolved. Raises
        ComponentError if one from outside the package fails or returns a value of the wrong
        type."""
        # a copy: a component may change its lists and tables, and the choice belongs to a run
        options = {key: copy.deepcopy(value) for key, value in choice.items() if key != "name"}
        component = self[choice["name"]].component
        own = of_this_package(component) and choice["name"] != objects.NAME
        what = f"{self.kind} '{choice['name']}'"
        try:
            built = component(*args, **options)
        except UserError:
            raise
        except ValueError as error:
            if own:
                raise
            raise UserError(f"{what}: {error}") from error
        except Exception as error:
            if own or (isinstance(error, OSError) and error.errno in FULL):
                raise
            *_, frame = traceback.extract_tb(error.__traceback__)
            inside = frame.filename != __file__  # otherwise the call itself fails
            place = f"{Path(frame.filename).name}, line {frame.lineno}: " if inside else ""
            raise ComponentError(f"{what}: {place}{type(error).__name__}: {error}") from error
        if self._gives:
            package, name = self._gives
            expected = getattr(importlib.import_module(package), name)
            if not isinstance(built, expected):
                raise ComponentError(f"{what} returns {type_in_words(built)}, expected a {name}")
        return built

    def field(self) -> Any:
        """Return the type of a pydantic field that holds a choice from this registry."""
        return Annotated[Choice, PlainValidator(self.resolve)]

    def entries(self) -> dict[str, Entry[C]]:
        """Return the registered components by name."""
        return dict(self._entries)

    def restore(self, entries: dict[str, Entry[C]]) -> None:
        """Drop all components that were registered after this result of `entries`."""
        self._entries = dict(entries)

    def _discover(self) -> None:
        self.import_own()
        plugins.load_installed(registering)

    def import_own(self) -> None:
        """Import the modules of this package that register components of this kind."""
        with _IMPORTING:  # otherwise another thread would find only some components
            if self._package:
                package, self._package = importlib.import_module(self._package), None
                for module in pkgutil.iter_modules(getattr(package, "__path__", [])):
                    importlib.import_module(f"{package.__name__}.{module.name}")


def _home(component: Callable[..., Any]) -> tuple[str, str]:
    """Return the module of a component and its name there."""
    return component.__module__, getattr(component, "__qualname__", "")


def remember(maxsize: int) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Cache a function of components, like `functools.lru_cache`. Replacing a component clears the
    cache. Equal choices that refer to two Python objects have separate results."""

    def decorate(function: Callable[P, R]) -> Callable[P, R]:
        cached = functools.lru_cache(maxsize)(
            lambda _, *args, **options: function(*args, **options)
        )

        @functools.wraps(function)
        def remembering(*args: P.args, **options: P.kwargs) -> R:
            return cached(objects.objects_of(*args), *args, **options)  # type: ignore[arg-type]

        _FORGET.append(cached.cache_clear)
        remembering.cache_clear = cached.cache_clear  # type: ignore[attr-defined]
        return remembering

    return decorate


def forget() -> None:
    """Clear all caches of `remember`."""
    for clear in _FORGET:
        clear()


_FORGET: list[Callable[[], None]] = []


def _options_of(component: Callable[..., Any]) -> type[StrictModel]:
    signature = inspect.signature(component)
    function = component.__init__ if inspect.isclass(component) else component
    hints = get_type_hints(function, include_extras=True)
    options = [p for p in signature.parameters.values() if p.kind is p.KEYWORD_ONLY]
    for p in options:
        if p.name == "name":
            raise UserError(
                f"{component.__name__} has an option 'name', which is reserved for the "
                "component's own name: rename the option"
            )
        if p.name.startswith("_"):
            raise UserError(f"option '{p.name}' of {component.__name__} begins with '_': remove it")
        if p.name not in hints:
            raise UserError(
                f"option '{p.name}' of {component.__name__} has no type to check its values by: "
                f"add one, as in `{p.name}: float`"
            )
    fields: dict[str, Any] = {
        p.name: (hints[p.name], ... if p.default is p.empty else p.default) for p in options
    }
    return create_model(f"{component.__name__}Options", __base__=StrictModel, **fields)


ALGORITHMS: Registry[Any] = Registry("algorithm", "teleport_bench.algorithms", "Algorithm")
TOPOLOGIES: Registry[Any] = Registry("topology", "teleport_bench.topologies")
PROBLEMS: Registry[Any] = Registry("problem", "teleport_bench.problems", "Problem")
MODELS: Registry[Any] = Registry("model", "teleport_bench.models", "Model")
DATA: Registry[Any] = Registry("data set", "teleport_bench.data")
LOSSES: Registry[Any] = Registry("loss", "teleport_bench.problems")
PARTITIONS: Registry[Any] = Registry("partition", "teleport_bench.data")
SCHEDULES: Registry[Any] = Registry("schedule", "teleport_bench.spec.schedules")
OPTIMIZERS: Registry[Any] = Registry("optimizer", "teleport_bench.optimizers", "Optimizer")
COMPRESSORS: Registry[Any] = Registry("compressor", "teleport_bench.compressors", "Compressor")
MIXINGS: Registry[Any] = Registry("mixing", "teleport_bench.mixing", "MixingRule")

KINDS = (
    *(ALGORITHMS, TOPOLOGIES, PROBLEMS, MODELS, DATA, LOSSES),
    *(PARTITIONS, SCHEDULES, OPTIMIZERS, COMPRESSORS, MIXINGS),
)


def load_plugin(path: str | Path) -> None:
    """Execute a Python file, so that suites and specs can use the components that it registers.

    Loading the same file again does nothing.

    Args:
        path: The Python file.

    Raises:
        UserError: If the file cannot be read, is not Python, raises an error, registers a name that
            is taken, or registers nothing. None of its components are registered then.

    Example:
        >>> from pathlib import Path
        >>> source = '''
        ... import teleport_bench as tb
        ...
        ... @tb.SCHEDULES.register("halved")
        ... def halved(rounds):
        ...     return lambda t: 0.5
        ... '''
        >>> _ = Path("my_plugin.py").write_text(source)
        >>> tb.load_plugin("my_plugin.py")
        >>> "halved" in tb.SCHEDULES
        True
    """
    plugins.load_file(Path(path), registering)


@contextmanager
def registering() -> Iterator[set[str]]:
    """Collect the names that a plugin registers in this block, and drop them if it raises. The
    package's own components are registered first, so that no plugin takes their names."""
    for kind in KINDS:
        kind.import_own()
    before = [(kind, kind.entries()) for kind in KINDS]
    names: set[str] = set()
    try:
        yield names
    except BaseException:
        for kind, entries in before:
            kind.restore(entries)
        raise
    names |= {name for kind, entries in before for name in kind.entries().keys() - entries.keys()}


def used_versions(settings: Any) -> dict[str, str]:
    """Return the versions of the user's components in some settings, by plugin or component."""
    texts = {value for _, value in nested(settings) if isinstance(value, str)}
    found = sorted(_loaded().items())
    return {name: p.version for name, p in found if p.version and texts & p.components}


def outdated(recorded: Iterable[Mapping[str, str]]) -> list[str]:
    """Return a sentence for each component that had another version in some of the records.
    recorded: the versions of the components of each record."""
    now = _loaded()
    every = (item for each in recorded for item in each.items())
    made = Counter(name for name, version in every if name in now and now[name].version != version)
    return [f"another version of {name} made {n} of the runs" for name, n in made.items()]


_digest = functools.cache(objects.digest_of)  # of components that scripts have registered


def of_this_package(component: object) -> bool:
    """Whether a function or class is defined in this package, and not by a user."""
    return str(getattr(component, "__module__", "")).startswith("teleport_bench.")


def _loaded() -> dict[str, plugins.Plugin]:
    """Return all plugins. A component that was registered by a script counts as a plugin; its
    version is its digest, if it has one."""
    found = dict(plugins.LOADED)
    others = set[str]().union(*(plugin.components for plugin in plugins.LOADED.values()))
    for kind in KINDS:
        for name, entry in kind.entries().items():
            if not of_this_package(entry.component) and name not in others:
                version = _digest(entry.component) or ""
                found[f"{kind.kind} '{name}'"] = plugins.Plugin(version, frozenset([name]))
    return found


def refresh_versions() -> None:
    """Hash the components of scripts again, since they or the values that they read may have
    changed, and clear the caches that depend on them."""
    before = _loaded()
    _digest.cache_clear()
    if _loaded() != before:
        forget()
