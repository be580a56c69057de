"""Keeps the names of earlier releases working, for programs, plugins and pickles that use them.

Nothing in this package uses these names. When you move or rename something public, add it here.
"""

from __future__ import annotations

import importlib
import importlib.util
import sys
from collections.abc import Callable, Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from operator import attrgetter
from types import ModuleType
from typing import Any

PACKAGE = "teleport_bench"

MODULES: dict[str, tuple[str, ...]] = {
    "activation": (
        "core.seeds",
        "core.sampling",
        "conditions.active_nodes",
        "engine.draws",
        "engine.stack",
    ),
    "analysis.calls": ("analysis.traffic",),
    "analysis.gossips": ("analysis.traffic",),
    "checkpoint": ("record.checkpoint",),
    "cli.console": ("cli",),
    "cli.run": ("cli.execute",),
    "compressors.base": ("compressors.sign", "compressors.sparse", "compressors.qsgd"),
    "compressors.qsgd": ("compressors.base", "compressors.sign", "compressors.sparse"),
    "compressors.sign": ("compressors.base", "compressors.sparse", "compressors.qsgd"),
    "compressors.sparse": ("compressors.base", "compressors.sign", "compressors.qsgd"),
    "conditions": ("conditions.faults",),
    "conditions.holders": (
        "core.seeds",
        "core.sampling",
        "conditions.active_nodes",
        "engine.draws",
        "engine.stack",
    ),
    "conditions.messages": ("conditions.faults",),
    "core.ambient": ("core.global_settings",),
    "core.digests": ("core.references",),
    "core.files": ("core.locks", "core.heartbeats"),
    "core.given": ("core.references", "core.digests"),
    "core.moved": ("core.earlier_names",),
    "core.objects": ("core.references", "core.digests"),
    "core.seeds": ("core.sampling", "conditions.active_nodes"),
    "core.strict": ("core.strict_model",),
    "curves": ("engine.recorder",),
    "data.cache": ("data.decoding",),
    "data.columns": ("data.tabular.columns",),
    "data.folder": ("data.source",),
    "data.frames": ("data.tabular.frames",),
    "data.given": ("data.in_memory",),
    "data.images": ("data.samples", "data.decoding"),
    "data.own": ("data.in_memory",),
    "data.reading": ("data.tabular.text_files",),
    "data.table": ("data.tabular.columns",),
    "distributed.execute": ("distributed.executor",),
    "distributed.nodes": ("distributed.process_rounds",),
    "distributed.wire": (
        "distributed.connections",
        "distributed.threads",
        "distributed.rendezvous",
    ),
    "distributed.world": (
        "distributed.connections",
        "distributed.threads",
        "distributed.rendezvous",
    ),
    "engine.context": ("engine.phases", "engine.exchange"),
    "engine.curves": ("engine.recorder",),
    "engine.draws": ("engine.stack",),
    "engine.fleet": ("engine.groups",),
    "engine.groups": ("engine.fleet",),
    "engine.recorder": ("engine.recorder",),
    "engine.stack": ("engine.draws",),
    "errors": ("core.errors",),
    "execution.callbacks": ("execution.progress", "execution.loggers"),
    "execution.device": ("execution.runs", "execution.fleets"),
    "execution.executors.choice": (
        "execution.executors.local",
        "execution.executors.dask_cluster",
        "execution.executors.ray_cluster",
    ),
    "execution.executors.clusters": (
        "execution.executors.choice",
        "execution.executors.local",
        "execution.executors.dask_cluster",
        "execution.executors.ray_cluster",
    ),
    "execution.executors.slurm": ("execution.executors.slurm",),
    "execution.progress": ("execution.callbacks", "execution.loggers"),
    "execution.runs": ("execution.device", "execution.fleets"),
    "execution.units": ("execution.work_units", "execution.shards", "execution.status"),
    "executor": ("execution.runs", "execution.device", "execution.fleets", "execution.suites"),
    "fleet": ("engine.fleet", "engine.groups"),
    "libraries": ("core.libraries",),
    "locator": ("suite.toml", "core.errors"),
    "memory": ("execution.memory",),
    "metrics": ("core.metrics",),
    "mixing.base": ("mixing.rules",),
    "models.recognised": ("models.as_layers",),
    "native.library": ("native.calls",),
    "native.network": ("native.chain",),
    "network": ("analysis.simulate", "analysis.traffic"),
    "optimizers.base": ("optimizers",),
    "plugins": ("core.registry", "core.plugins"),
    "problems.classification": ("problems.fleet_learning",),
    "problems.modules": ("problems.classification", "problems.fleet_learning"),
    "progress": ("execution.progress", "execution.callbacks", "execution.loggers"),
    "registry": ("core.registry", "core.strict_model"),
    "report.index": ("report.overview",),
    "report.items.claims": ("report.items.claims",),
    "report.items.comparison": ("report.items.tables",),
    "report.leaderboard": ("report.overview",),
    "report.load": ("report.folders",),
    "report.notebook": ("report.loaded_results", "api"),
    "report.place": ("report.folders",),
    "report.provenance": ("report.origins",),
    "report.results": ("report.results",),
    "schedules": ("spec.schedules",),
    "seeds": ("core.seeds", "core.sampling", "conditions.active_nodes"),
    "shown": ("suite.items", "suite.settings"),
    "spec": ("spec.run", "spec.settings", "spec.components", "spec.theory"),
    "spec.fields": ("spec.settings", "spec.components", "spec.theory"),
    "spec.settings": ("spec.components", "spec.theory"),
    "suite": ("suite.keys", "suite.expand", "suite.suite"),
    "suite.catalog": ("suite.suite",),
    "suite.schema": ("suite.keys",),
    "theory": ("analysis.theory", "spec.settings", "spec.components", "spec.theory"),
    "topologies": ("topologies.rounds",),
    "topologies.base": ("topologies.base_graphs",),
    "topologies.drawn": ("topologies.rounds",),
    "topologies.links": ("topologies.graph",),
    "topologies.matcha": ("topologies.matchings",),
    "topologies.periodic": ("topologies.rounds",),
    "topologies.schedule": ("topologies.rounds",),
    "trace": ("core.trace",),
    "tune": ("analysis.tune",),
    "untrusted": ("suite.toml", "suite.settings"),
}
"""For each module that was renamed or has lost names, the modules that have its names today."""

RENAMED = {
    "Chain": ("JobChain",),
    "Graphs": ("AnyTopology",),
    "Locator": ("SourceMap",),
    "Outcome": ("RunOutcome", "ReportedRun"),
    "Share": ("SharedDraw",),
    "State": ("ClaimStatus", "PhaseCounts"),
    "World": ("Rendezvous",),
    "candidates": ("candidate_settings",),
    "filled": ("fill_label",),
    "parsed": ("parse",),
}
"""The present names of functions and classes of these modules."""


def forward_names(module: str) -> Callable[[str], Any]:
    """Make the `__getattr__` of a module, which finds the names that it used to have.

    Args:
        module: The full name of a module of `MODULES`.

    Returns:
        A function that returns the object of an earlier name, or raises AttributeError.
    """

    def find(name: str) -> Any:
        if not name.startswith("_") and not _is_submodule(module, name):
            for home in MODULES[module.removeprefix(f"{PACKAGE}.")]:
                # through `vars`, since the home may forward names itself
                members = vars(importlib.import_module(f"{PACKAGE}.{home}"))
                for candidate in (*RENAMED.get(name, ()), name):
                    if candidate in members:
                        return members[candidate]
        raise AttributeError(f"module '{module}' has no attribute '{name}'")

    return find


def _is_submodule(package: str, name: str) -> bool:
    """Whether a name is a file of a package, which the import system loads if it is missing."""
    is_package = hasattr(sys.modules[package], "__path__")
    return is_package and importlib.util.find_spec(f"{package}.{name}") is not None


class _EarlierModules(MetaPathFinder, Loader):
    """Creates the modules of `MODULES` that no longer have a file."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        package, _, module = name.partition(".")
        return ModuleSpec(name, self) if package == PACKAGE and module in MODULES else None

    def exec_module(self, module: ModuleType) -> None:
        homes = MODULES[module.__name__.removeprefix(f"{PACKAGE}.")]
        if len(homes) > 1:
            module.__getattr__ = forward_names(module.__name__)  # type: ignore[method-assign]
        else:  # the import system returns what is in sys.modules afterwards
            sys.modules[module.__name__] = importlib.import_module(f"{PACKAGE}.{homes[0]}")


def allow_earlier_imports() -> None:
    """Make the earlier modules importable. The hook only runs for imports that would fail."""
    if not any(isinstance(finder, _EarlierModules) for finder in sys.meta_path):
        sys.meta_path.append(_EarlierModules())


def _attribute_of_run(name: str) -> Any:
    return property(lambda self: getattr(self.resolve(), name))


def _method_of_run(name: str) -> Any:
    return lambda self: getattr(self.resolve(), name)


class OfRunSpec:
    """Attributes of `RunSpec` in earlier releases, which `RunSpec.resolve()` returns now."""

    loss = property(attrgetter("message_loss"))
    member = _attribute_of_run("member")
    period = _attribute_of_run("period")
    evaluations = _attribute_of_run("evaluations")
    looks = _attribute_of_run("target_checks")
    known_metrics = _attribute_of_run("known_metrics")
    holders = _attribute_of_run("holders")
    there = _attribute_of_run("presence")
    build_algorithm = _method_of_run("algorithm")
    build_problem = _method_of_run("problem")
    build_topology = _method_of_run("graphs_after_faults")
    build_schedule = _method_of_run("schedule")


class OfRun:
    """Attributes of `Run` that have another name today."""

    graphs = property(attrgetter("graphs_before_faults"))
    links = property(attrgetter("graphs_before_losses"))
    topology = property(attrgetter("graphs_after_faults"))
    period = property(attrgetter("graphs_after_faults.period"))
    looks = property(attrgetter("target_checks"))
    tries = property(attrgetter("attempts"))
    there = property(attrgetter("presence"))


class OfFleet:
    """Attributes of `Fleet` that have another name today."""

    rounds = property(
        attrgetter("round_engine"), lambda self, engine: setattr(self, "round_engine", engine)
    )


class OfTopology:
    """Attributes of topologies that have another name today."""

    n_nodes = property(attrgetter("size"))
