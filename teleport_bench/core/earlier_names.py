"""Keeps the names of earlier releases working, for programs, plugins and pickles that use them.

Nothing in this package uses these names. When you move or rename something public, add it here.
Internal names need no entry; docs/reference/api.md says which are public.
"""

from __future__ import annotations

import dataclasses
import functools
import importlib
import importlib.util
import sys
from collections.abc import Callable, Mapping, Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from operator import attrgetter
from types import ModuleType
from typing import Any

PACKAGE = "teleport_bench"

TRAFFIC = ("steps.calls", "steps.dry_run", "costs.messages")

MODULES: dict[str, tuple[str, ...]] = {
    "activation": (
        "core.seeds",
        "core.sampling",
        "conditions.active_nodes",
        "engine.draws",
        "engine.stack",
    ),
    "analysis.calls": TRAFFIC,
    "analysis.gossips": TRAFFIC,
    "analysis.traffic": TRAFFIC,
    "analysis.tune": ("analysis.scores", "analysis.tuning_costs", "search.choice"),
    "checkpoint": ("record.checkpoint",),
    "cli.console": ("cli",),
    "cli.execute": ("cli.launch",),
    "cli.report": ("report.table_checks",),
    "cli.run": ("cli.execute",),
    "compressors.base": ("compressors.sign", "compressors.sparse", "compressors.qsgd"),
    "compressors.qsgd": ("compressors.base", "compressors.sign", "compressors.sparse"),
    "compressors.sign": ("compressors.base", "compressors.sparse", "compressors.qsgd"),
    "compressors.sparse": ("compressors.base", "compressors.sign", "compressors.qsgd"),
    "conditions": ("conditions.faults", "conditions.outages"),
    "conditions.faults": ("conditions.faults", "conditions.outages"),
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
    "core.spaces": ("legacy.rules",),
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
    "distributed.execute": ("distributed.executor", "distributed.job", "distributed.runs"),
    "distributed.executor": ("distributed.job", "distributed.runs"),
    "distributed.nodes": ("distributed.process_rounds", "distributed.gossips", "distributed.plan"),
    "distributed.process_rounds": ("distributed.gossips", "distributed.plan"),
    "distributed.tokens": ("distributed.all_reduce",),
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
    "cli.cluster": ("cli.dry_run",),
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
    "models.as_layers": ("gradients.as_layers", "models.chain_module"),
    "models.batching": ("gradients.batching",),
    "models.branches": ("gradients.branches",),
    "models.comparison": ("gradients.comparison",),
    "models.footprint": ("gradients.footprint",),
    "models.module": (
        "gradients.module",
        "gradients.vmapped",
        "gradients.examine",
        "models.plain",
        "models.given",
    ),
    "models.recognised": ("gradients.as_layers", "models.chain_module"),
    "models.recording": ("gradients.recording",),
    "models.replaying": ("gradients.replaying",),
    "models.states": ("gradients.states",),
    "models.tracing": ("gradients.tracing",),
    "models.trial": ("gradients.examine", "gradients.reference", "gradients.branches"),
    "native.chain": ("native.network",),
    "native.library": ("native.calls",),
    "native.network": ("native.chain",),
    "native.tracing": ("native.module_graph",),
    "network": ("analysis.simulate", *TRAFFIC),
    "optimizers.base": ("optimizers",),
    "plugins": ("core.registry", "core.plugins"),
    "problems.backend": ("gradients.compiled",),
    "problems.classification": ("problems.fleet_learning",),
    "problems.learning": ("gradients.planner", "problems.fit"),
    "problems.lowering": ("gradients.lowering",),
    "problems.modules": ("problems.classification", "problems.fleet_learning"),
    "problems.samplers": ("data.sets",),
    "problems.scorer": ("problems.chunks", "problems.whole_sets"),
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
    "spec.epochs": ("spec.lengths",),
    "spec.fields": ("spec.settings", "spec.components", "spec.theory"),
    "spec.settings": ("spec.components", "spec.theory"),
    "suite": (
        "suite.keys",
        "suite.expand",
        "suite.plan",
        "suite.suite",
        "suite.sources",
        "suite.stored",
    ),
    "suite.catalog": ("suite.suite",),
    "suite.expand": ("suite.plan", "suite.method_runs", "search.active_nodes"),
    "suite.keys": ("search.keys",),
    "suite.schema": ("suite.keys",),
    "suite.suite": ("suite.sources", "suite.stored"),
    "suite.tuning": ("legacy.pickles",),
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

RENAMED: dict[str, dict[str, str]] = {
    "analysis.changed_weights": {"reasons_to_rerun": "changed_weights"},
    "analysis.outdated": {"of_suite": "outdated_runs"},
    "analysis.scores": {"CENSORED": "MISSED_TARGET_PENALTY"},
    "analysis.tune": {"decided": "tuned_runs"},
    "cli": {"Stream": "SafeStream", "unfailing": "safe_streams"},
    "cli.cluster": {"chain": "slurm_jobs"},
    "cli.execute": {"watching": "refreshing_report"},
    "cli.report": {"finish": "write_and_summarise"},
    "compressors.base": {"hashed": "random_bits", "bits": "pack_bits", "unbits": "unpack_bits"},
    "compressors.sparse": {"only": "keep_only", "kept_of": "n_kept"},
    "conditions.outages": {
        "SPELLS": "OPENING_IN_SPELLS",
        "MIN_PERIOD_IN_OUTAGES": "OPENING_IN_SPELLS",
    },
    "conditions.faults": {
        "Spells": "Outages",
        "conditioned": "with_faults",
        "absence": "draw_absence",
    },
    "core.errors": {
        "FULL": "DISK_FULL",
        "visible": "escape_controls",
        "nearest": "suggest_name",
        "in_short": "summarise_error",
    },
    "core.global_settings": {
        "on": "on_device",
        "rounding": "allowing_tf32",
        "multiplied": "matmul_precision",
    },
    "core.heartbeats": {"Present": "Heartbeat", "working": "live_worker"},
    "core.references": {"held": "referenced_object"},
    "core.registry": {"remember": "component_cache", "forget": "clear_component_caches"},
    "core.strict_model": {"in_lines": "format_mistakes", "nested": "walk_nested"},
    "core.trace": {"taking": "recording"},
    "data.dataset": {"chosen": "select_samples", "DESCRIBED": "RESERVED_KEYS"},
    "data.decoding": {"words": "describe_image", "opened": "open_copy"},
    "data.partition": {"deal": "partition_samples", "check_split": "checked_shard_size"},
    "data.samples": {
        "WAYS": "CONVERSION_HINTS",
        "outline": "describe_sample",
        "mapped": "map_leaves",
    },
    "data.sets": {"seen": "augment_images", "SCORED": "MAX_EVALUATION_BATCH"},
    "data.source": {
        "divided": "files_by_split",
        "needed": "files_to_download",
        "lacking": "missing_files",
        "unlisted": "files_split_by_name",
    },
    "data.tabular.frames": {
        "place": "locate_row",
        "odd_cell": "non_numeric_cell_error",
        "texts": "normalise_strings",
        "numbers": "parse_numbers",
        "filled": "require_filled",
        "owners": "client_ids",
        "frames": "read_frames",
    },
    "data.text": {"stretches": "cut_into_sequences"},
    "distributed.gossips": {"mixed": "mix_rows"},
    "distributed.process_rounds": {"Expected": "PostedReceives"},
    "distributed.rendezvous": {"World": "Rendezvous"},
    "distributed.runs": {"begin": "set_up_run"},
    "distributed.threads": {"Post": "Mailboxes"},
    "distributed.tokens": {"Here": "LocalDraws"},
    "engine.draws": {"at": "entry_of_round"},
    "engine.groups": {"OWN": "PER_RUN_SETTINGS"},
    "engine.native": {"computes": "has_native_gradient"},
    "engine.recorder": {"Evaluated": "EvaluatedRows", "Outcome": "RunOutcome"},
    "execution.executors.choice": {"Choice": "ExecutorChoice"},
    "execution.executors.processes": {"forking": "process_context", "EVERY": "PROGRESS_SECONDS"},
    "execution.executors.slurm": {"Chain": "JobChain"},
    "execution.fleets": {"failures": "failure_records"},
    "execution.memory": {"needed": "needed_bytes", "shortage": "explain_shortage"},
    "execution.progress": {"needs": "importing_extra"},
    "execution.status": {"states": "phase_counts", "State": "PhaseCounts"},
    "execution.work_units": {"cut": "group_into_units"},
    "gradients.comparison": {"moved": "perturbed", "coarseness": "tolerance_factor"},
    "gradients.examine": {"outline": "describe_batch"},
    "gradients.planner": {"TRIED": "TRIAL_BATCH_SIZE"},
    "mixing": {"mixed": "mix_with_rule"},
    "mixing.rules": {"mixed": "mix_with_rule"},
    "models": {"Network": "Chain"},
    "models.plain": {"trained": "trainable_parameters"},
    "native": {
        "Table": "PerRoundTensors",
        "checked": "checked_tensor",
        "dense": "checked_dense",
        "Watch": "SideEffectWatch",
        "remembered": "python_state",
    },
    "native.calls": {
        "checked": "checked_tensor",
        "dense": "checked_dense",
        "Table": "PerRoundTensors",
        "Steps": "AdvancingPointers",
    },
    "native.cost": {"LANES": "SAMPLES_PER_REGISTER"},
    "native.plan": {"MAX_LANES": "LANES"},
    "native.tape": {"remembered": "python_state", "Watch": "SideEffectWatch"},
    "problems.base": {"described": "checked_description"},
    "problems.counts": {"agreeing": "consistent_count"},
    "problems.fleet_learning": {"SEEDS": "SEED_PARTS"},
    "problems.learning": {
        "DESCRIBED": "MAX_DESCRIBED_NODES",
        "USUAL": "DEFAULT_METRICS",
    },
    "problems.quadratic": {"World": "QuadraticInstance"},
    "record.schema": {"Round": "RoundNumber"},
    "report.build": {"answer": "terminal_summary", "sentence": "result_sentence"},
    "report.folders": {"strays": "stray_files"},
    "report.items.claims": {
        "SURE": "CERTAIN_SHARE",
        "in_words": "describe_states",
        "reached": "cost_to_reach",
        "State": "ClaimStatus",
    },
    "report.overview": {
        "together": "comparable_groups",
        "ranked": "rank_methods",
        "places": "suite_folders",
        "SPENT": "COMPARED_COSTS",
    },
    "report.results": {"small": "without_curves", "Outcome": "ReportedRun"},
    "report.statistics": {"STATES": "MISSING_REASONS"},
    "search.active_nodes": {"candidates": "candidate_settings"},
    "spec.lengths": {"has_epochs": "has_units"},
    "spec.run": {"flat": "flatten"},
    "spec.settings": {"Share": "SharedDraw"},
    "suite.keys": {"put": "set_nested"},
    "suite.plan": {"Plan": "SuitePlan"},
    "suite.settings": {"filled": "fill_label"},
    "suite.styles": {"checked": "checked_style"},
    "suite.toml": {"Locator": "SourceMap", "parsed": "parse"},
    "topologies": {"of_seed": "with_run_seed", "checked": "checked_topology"},
    "topologies.graph": {"Found": "ParsedGraph"},
    "topologies.rounds": {
        "packed": "block_of_entries",
        "stacked": "block_of_matrices",
        "changed": "transform_blocks",
        "Graphs": "AnyTopology",
    },
}
"""For each present module, the earlier and the present names of its functions and classes."""

ATTRIBUTES: dict[str, dict[str, str]] = {
    "algorithms.base.Algorithm": {
        "at_nodes": "supports_outages",
        "lossy": "supports_message_faults",
        "fixed": "needs_static_graph",
        "balanced": "needs_doubly_stochastic",
        "partial": "partial_participation",
        "ahead": "sends_ahead",
    },
    "conditions.faults.Byzantine": {"lie": "corrupt"},
    "core.registry.Registry": {"briefly": "shortest_form"},
    "data.samples.Samples": {"of_own": "without_copy"},
    "engine.exchange.Exchange": {"liars": "is_byzantine"},
    "engine.recorder.Evaluation": {"whose": "has_point"},
    "engine.recorder.Recorder": {"over": "ended", "look": "check_target"},
    "engine.recorder.Target": {"look": "check_target"},
    "engine.round.TorchRound": {"asked": "read_round_number"},
    "mixing.rules.MixingRule": {"least": "min_values"},
    "record.records.Faults": {"say": "unreported"},
    "record.records.Records": {"sound": "has_result"},
    "report.items.claims.Case": {"sure": "certainty"},
    "report.items.claims.Verdict": {"worst": "deciding_case"},
    "report.statistics.Result": {"most": "upper_bound"},
    "search.choice.Tuned": {"lost": "failures"},
    "spec.settings.Settings": {"losing": "message_losses", "remembers": "has_optimizer_state"},
    "topologies.rounds.RandomTopology": {"most": "max_entries"},
    "topologies.rounds.Topology": {"most": "max_entries"},
}
"""For each class, the earlier and the present names of its attributes and methods."""


IN_PICKLES = {"_arrived"}
"""Private names that pickles of earlier releases refer to."""


def keep_earlier_names(module_name: str) -> None:
    """Make the earlier names of a module and of its classes work. Call it at the module's end.

    Args:
        module_name: The module's `__name__`.
    """
    members = vars(sys.modules[module_name])
    members["__getattr__"] = forward_names(module_name)
    for path, present_names in ATTRIBUTES.items():
        home, _, class_name = path.rpartition(".")
        if module_name == f"{PACKAGE}.{home}":
            _add_aliases(members[class_name], present_names)


def forward_names(module: str) -> Callable[[str], Any]:
    """Make the `__getattr__` of a module, which finds the names that it used to have.

    Args:
        module: The full name of a module.

    Returns:
        A function that returns the object of an earlier name, or raises AttributeError.
    """
    short_name = module.removeprefix(f"{PACKAGE}.")

    def find(name: str) -> Any:
        is_needed = not name.startswith("_") or name in IN_PICKLES
        if is_needed and not _is_submodule(module, name):
            for home in (short_name, *MODULES.get(short_name, ())):
                # `vars` bypasses the module's `__getattr__`, which may forward old names too
                members = vars(importlib.import_module(f"{PACKAGE}.{home}"))
                present_name = RENAMED.get(home, {}).get(name, name)
                if present_name in members:
                    return members[present_name]
        raise AttributeError(f"module '{module}' has no attribute '{name}'")

    return find


class _Alias:
    """An attribute of a class that reads and writes another of its attributes."""

    def __init__(self, target: str) -> None:
        self.target = target

    def __get__(self, instance: object, owner: type) -> Any:
        return getattr(owner if instance is None else instance, self.target)

    def __set__(self, instance: object, value: Any) -> None:
        object.__setattr__(instance, self.target, value)


def _add_aliases(cls: Any, present_names: Mapping[str, str]) -> None:
    """Let a class accept earlier names as attributes, and a dataclass also as keywords."""
    for earlier, present in present_names.items():
        setattr(cls, earlier, _Alias(present))
    if not dataclasses.is_dataclass(cls):
        return
    initialise = vars(cls)["__init__"]

    @functools.wraps(initialise)
    def initialise_with_earlier_keywords(self: object, *args: Any, **kwargs: Any) -> None:
        keywords = {present_names.get(key, key): value for key, value in kwargs.items()}
        initialise(self, *args, **keywords)

    setattr(cls, "__init__", initialise_with_earlier_keywords)  # noqa: B010


def adopt_earlier_attributes(cls: type) -> None:
    """Give effect to the attributes that a user's subclass sets under their earlier names.

    After `at_nodes = False` in a subclass of `Algorithm`, its `supports_outages` is False.
    """
    aliases = {
        earlier: alias
        for base in cls.__mro__
        for earlier, alias in vars(base).items()
        if isinstance(alias, _Alias)
    }
    for earlier, alias in aliases.items():
        for base in cls.__mro__:  # the first class that sets either name decides
            value = vars(base).get(earlier, alias)
            if not isinstance(value, _Alias):
                setattr(cls, alias.target, value)
                setattr(cls, earlier, alias)  # so that `__init__` may still set the earlier name
                break
            if alias.target in vars(base):
                break


class AdoptsEarlierAttributes:
    """A base class whose subclasses may set attributes under their earlier names."""

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        adopt_earlier_attributes(cls)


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
    """Attributes that `RunSpec` had in earlier releases. They now belong to its `resolve()`."""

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

    def presence(self: Any) -> Any:
        """Join the results of `finishing` for the whole run, and at least 4,096 rounds."""
        import numpy as np

        if self.finishing(0) is None:
            return None
        blocks = range(max(64, -(-self.spec.rounds // 64)))
        return np.concatenate([self.finishing(block) for block in blocks])


class OfFleet:
    """Attributes of `Fleet` that have another name today."""

    rounds = property(
        attrgetter("round_engine"), lambda self, engine: setattr(self, "round_engine", engine)
    )


class OfBackend:
    """Attributes that `Backend` no longer needs."""

    native_chain = property(
        lambda self: getattr(self, "_chain", None) if self.native_program() else None
    )


class OfTopology:
    """Attributes of topologies that have another name today."""

    n_nodes = property(attrgetter("size"))
