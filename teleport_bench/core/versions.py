"""The version of a user's component: what it reaches in memory, and what it was seen to read.

Plugins, imported modules, scripts and notebooks all follow this one rule.
"""

import hashlib
import json
from collections.abc import Iterable, Iterator
from pathlib import Path, PurePosixPath
from types import ModuleType
from typing import Any

from teleport_bench.core import reads, users_modules
from teleport_bench.core.paths import portable
from teleport_bench.core.reachable import Reachable
from teleport_bench.core.reads import AT_IMPORT, Reads

FILE = "file "  # precedes a path from the working directory or from `~`
NEIGHBOUR = "neighbouring file "  # precedes a path from the folder of the component's code
ENVIRONMENT = "environment variable "


class Version:
    """The parts of one component's version, each with a name such as "file split.json"."""

    def __init__(self, component: Any) -> None:
        self.component = component
        self._seen = Reachable(component)
        self._in_memory = dict(self._seen.versions)
        """Unlike `_seen`, it leaves out what runs have changed, such as a cache that they fill."""
        self.modules()  # examines them before anybody can edit their files

    @property
    def digest(self) -> str:
        """One SHA-256 of its functions, its variables and the modules that define them."""
        modules = sorted(filter(None, map(users_modules.version_of_module, self._seen.modules)))
        content = json.dumps([self._in_memory, modules], sort_keys=True)
        return hashlib.sha256(content.encode()).hexdigest()

    def modules(self) -> dict[str, ModuleType]:
        """Return the user's modules that define the component, or that it has imported so far."""
        modules: dict[str, ModuleType] = {}
        while True:
            names = [name for each, _ in self._reads(modules) for name in each.modules]
            more = users_modules.with_imports([*self._seen.modules, *self._seen.imports, *names])
            if more.keys() == modules.keys():
                return modules
            modules = more

    def parts(self) -> dict[str, str]:
        """Return the version of each part that the component has used so far, for a record."""
        at_import, later = self._observed()
        return dict(sorted((self._in_memory | at_import | later).items()))

    def code(self) -> dict[str, str]:
        """Return those `parts` that are code, without the variables and files that it reads."""
        return {k: v for k, v in self._in_memory.items() if k.startswith(("function ", "class "))}

    def present(self, names: Iterable[str]) -> dict[str, str]:
        """Return the versions that a run would use now; a part that is missing has none."""
        at_import, later = self._observed()
        # A module keeps what it has read, but a function reads again.
        kept = self._in_memory | {name: at_import[name] for name in at_import.keys() - later.keys()}
        versions = {name: kept.get(name) or self._version_outside(name) for name in names}
        return {name: version for name, version in versions.items() if version}

    def take_edits(self) -> bool:
        """Adopt what has changed in memory since `settle`, and tell whether any part differs."""
        before, self._seen = self._seen.versions, Reachable(self.component)
        self._in_memory = {
            name: self._in_memory[name] if before.get(name) == version else version
            for name, version in self._seen.versions.items()
            if name in self._in_memory or before.get(name) != version
        }
        _, later = self._observed()
        return before != self._seen.versions or self.present(later) != later

    def settle(self) -> None:
        """Note the state in which runs have left the component, which is no edit."""
        self._seen = Reachable(self.component)

    def _reads(self, modules: dict[str, ModuleType]) -> Iterator[tuple[Reads, bool]]:
        """Yield the reads of the component, each with whether an import has made them."""
        for namespace, reader in self._seen.readers:
            if reader != AT_IMPORT and (noted := reads.reads_in(namespace).get(reader)):
                yield noted, False
        for name, module in modules.items():
            for reader, noted in [*reads.reads_in(vars(module)).items()]:
                # Any function of a module that is only imported in a call may have been used.
                if reader == AT_IMPORT or name not in self._seen.modules:
                    yield noted, reader == AT_IMPORT

    def _observed(self) -> tuple[dict[str, str], dict[str, str]]:
        """Return the versions of what was read at an import, and of what was read later."""
        at_import: dict[str, str] = {}
        later: dict[str, str] = {}
        for noted, is_at_import in self._reads(self.modules()):
            versions = at_import if is_at_import else later
            versions |= {ENVIRONMENT + name: v for name, v in [*noted.environment.items()]}
            for given, (path, stamp) in [*noted.files.items()]:
                if name := self._name_of_file(Path(given), path):
                    versions[name] = reads.version_as_read(path, stamp)
        return at_import, later

    def _name_of_file(self, given: Path, path: Path) -> str | None:
        """Name a file as the component finds it; None for a cache or a token of a library."""
        folder = self._seen.folder
        if not given.is_absolute():
            return FILE + given.as_posix()
        if folder and path.is_relative_to(folder) and not Path.home().is_relative_to(folder):
            return NEIGHBOUR + path.relative_to(folder).as_posix()
        name = portable(path)
        is_hidden = any(part[0] == "." and part != ".." for part in PurePosixPath(name).parts)
        return None if is_hidden else FILE + name

    def _version_outside(self, name: str) -> str | None:
        if name.startswith(ENVIRONMENT):
            return reads.version_of_variable(name.removeprefix(ENVIRONMENT))
        if name.startswith(FILE):
            path = name.removeprefix(FILE)
            return reads.version_of_file(Path.home() / path[2:] if path[:2] == "~/" else Path(path))
        if name.startswith(NEIGHBOUR) and self._seen.folder:
            return reads.version_of_file(self._seen.folder / name.removeprefix(NEIGHBOUR))
        return None


_VERSIONS: dict[str, Version] = {}
"""By a description such as "algorithm 'mine'". Each call of the package examines all of these, so a
component that is registered again replaces the version of the one before.
"""


def version_of(description: str, component: Any) -> Version:
    """Return the version of a component. It follows memory as far as `take_edits` was called."""
    version = _VERSIONS.get(description)
    if version is None or version.component is not component:
        version = _VERSIONS[description] = Version(component)
    return version


def forget(description: str) -> None:
    """Stop following a component that is no longer registered."""
    _VERSIONS.pop(description, None)


def take_edits() -> bool:
    """Update all versions to what the user has changed in memory; tell whether there was any."""
    versions = [*_VERSIONS.values()]
    before = [version.digest for version in versions]
    users_modules.forget_patched()
    changes = [version.take_edits() for version in versions]
    return any(changes) or before != [version.digest for version in versions]


def settle() -> None:
    """Note the state in which runs have left all components."""
    for version in [*_VERSIONS.values()]:
        version.settle()
