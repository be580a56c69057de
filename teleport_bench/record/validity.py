"""Decides whether a stored result still answers the question that is asked now.

Records and checkpoints are judged by `reasons_against`, and a kept model shares its record's fate.
"""

from __future__ import annotations

import enum
import re
import sys
from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple

from teleport_bench.core.digests import digest_of
from teleport_bench.core.errors import counted
from teleport_bench.core.reachable import FRAGILE
from teleport_bench.core.registry import used_versions
from teleport_bench.core.users_modules import present_form, version_of_module
from teleport_bench.core.version import installed_version
from teleport_bench.core.versions import version_of
from teleport_bench.record.checkpoint import EVERY
from teleport_bench.record.corrections import faults_of
from teleport_bench.record.own_components import (
    describe_module,
    names_in,
    namesakes_in,
    users_components,
)
from teleport_bench.record.records import id_as_stored
from teleport_bench.record.schema import Code, Made, RealNetwork, Record
from teleport_bench.spec.run import RunSpec

CHECKSUMS = ("sha256", "clients_sha256")
"""The keys in a record's description of its data that depend on their content."""

TIMED_ALONE_SINCE = 7
"""The number of corrections since which an item with measured times makes its runs go alone."""

MAX_CAUSES = 3  # in one sentence; an edit of a file may change all of its variables
NO_WEIGHTS = "none"  # the version of the weights of a model that is known to load none
HASH = re.compile("[0-9a-f]{64}")  # the version of a file; an installed package has a number


class Kind(enum.Enum):
    """Who has outdated a result, which decides what happens to it."""

    EDIT = enum.auto()
    """The user has edited code, data or weights. The run is repeated."""
    EXECUTION = enum.auto()
    """It was simulated and is asked of real nodes, or the like. The run is repeated."""
    UPGRADE = enum.auto()
    """We have corrected a fault, or Python or an installed plugin is another. The user is asked."""
    NAMESAKE = enum.auto()
    """A name stands for another component, as when a plugin was forgotten. The user is asked."""

    @property
    def is_acceptable(self) -> bool:
        """Whether the user may take such a result as it is."""
        return self in (Kind.EDIT, Kind.UPGRADE)


class Reason(NamedTuple):
    """Why a stored result is outdated."""

    kind: Kind
    """Who has outdated it."""
    text: str
    """The reason as a clause: "mine.py has been edited"."""
    cause: str
    """The reason after the word "by": "an edit of mine.py"."""
    how_made: str
    """The reason after "The runs were made": "with another version of mine.py"."""
    change: str | None = None
    """Names both versions of what has changed, if the user may accept them as equal."""

    @classmethod
    def of_correction(cls, fault: str) -> Reason:
        """Return the reason for what earlier code of this package did wrong."""
        return cls(Kind.UPGRADE, fault, "a later correction", f"by earlier rules, by which {fault}")


def name_causes(reasons: Iterable[Iterable[Reason]], conjunction: str) -> str:
    """Join the first causes against some runs, to follow the word "by". Edits of files lead."""
    causes = {reason.cause for of_run in reasons for reason in of_run}
    ordered = sorted(causes, key=lambda cause: (not cause.startswith("an edit"), cause))
    if len(ordered) > MAX_CAUSES + 1:
        ordered[MAX_CAUSES:] = [f"{len(ordered) - MAX_CAUSES} more changes"]
    return f" {conjunction} ".join(ordered)


class Inputs(NamedTuple):
    """The versions of what a run reads besides code. Each is "" if it is not known."""

    data: str = ""
    """The checksums of the data, joined by spaces."""
    weights: str = ""
    """A digest of the frozen or pretrained weights that the model loads."""

    @classmethod
    def of(cls, record: Record) -> Inputs:
        """Return those that a run has read."""
        return cls(version_of_data(record.problem), record.made.code.get("weights", ""))


class Execution(NamedTuple):
    """How a run is executed, which decides its measured times and bytes."""

    processes: int = 0
    """The number of real processes; 0 in the simulator."""
    form: str | None = "simple"
    """How models move between real nodes; None if either form will do."""

    @classmethod
    def of(cls, record: Record) -> Execution:
        """Return how a run was executed."""
        network = record.made.network
        return cls(network.processes, network.form) if network else cls()

    def admits(self, made: Execution) -> bool:
        """Tell whether a run that was made so is what this asks for."""
        return made.processes == self.processes and self.form in (None, made.form)

    def __str__(self) -> str:
        form = " with --form fused" if self.form == "fused" else ""
        if not self.processes:
            return "in the simulator"
        return f"on {counted(self.processes, 'real process')}{form}"


SIMULATED = Execution()


class Question(NamedTuple):
    """A run as it is asked now. Its code is that which this process has loaded."""

    run_id: str
    """Its id today. Some corrections changed the ids of the runs that they affect."""
    inputs: Inputs = Inputs()
    """Its data and weights."""
    execution: Execution | None = None
    """How it is to be executed; None if that does not matter."""
    planned_on: Mapping[str, Any] | None = None
    """The network on which a suite has turned its budget into rounds, if any."""
    network: Mapping[str, Any] | None = None
    """The network that its suite gives it, whether or not it has a budget."""
    accepted: Collection[str] = ()
    """The `Reason.change`s of which the user has said that they do not matter."""
    modules: Mapping[str, str] | None = None
    """The versions of its code, if they are not to be looked up by their names."""
    is_timed: bool = False
    """Whether its measured time is asked for."""


def reasons_against(record: Record, question: Question) -> list[Reason]:
    """Say why a stored run does not answer a question. What its record does not tell is no reason.

    Args:
        record: The record. That of a checkpoint has the status "interrupted", and no curves.
        question: The run as it is asked now.

    Returns:
        The reasons; none if the run is valid, or if it has failed and so has no result.
    """
    if record.status == "failed":
        return []
    run_id = id_as_stored(record, question.run_id)
    faults = faults_of(record, run_id, question.planned_on, question.network)
    reasons = [*map(Reason.of_correction, faults)]
    if namesakes := namesakes_in(record):
        cause = "another component of the same name"
        reasons += [
            Reason(Kind.NAMESAKE, text, cause, f"with {cause}: {text}") for text in namesakes
        ]
    else:
        made = record.made
        reasons += changes_of_code(made.code, made.environment, record.spec, question.modules)
    reasons += changes_of_inputs(Inputs.of(record), question.inputs).values()
    if question.execution and not question.execution.admits(then := Execution.of(record)):
        how_made = f"{then}, not {question.execution}"
        texts = f"it was made {how_made}", "another way of execution", how_made
        reasons.append(Reason(Kind.EXECUTION, *texts))
    if question.is_timed and record.made.fleet["runs"] > 1:
        # An earlier release showed a share of the fleet's time, so the suite may be unchanged.
        is_earlier = record.made.code.get("corrections", 0) < TIMED_ALONE_SINCE
        how_made = "together with others, so that there is no measured time"
        texts = f"it was made {how_made}", "a table or figure of measured times", how_made
        reasons.append(Reason(Kind.UPGRADE if is_earlier else Kind.EXECUTION, *texts))
    return [reason for reason in dict.fromkeys(reasons) if reason.change not in question.accepted]


def unfinished_record(
    spec: RunSpec, making: Mapping[str, Any], problem: Any, fleet: Mapping[str, int]
) -> Record:
    """Turn what a checkpoint says of a run into a record, so that it can be judged like one.

    Args:
        spec: The run.
        making: The user's "code" as in a record, the number of our "corrections", the version of
            "python", and if they are known the "weights", "engine", "processes" and "form".
        problem: Facts about its problem and its data.
        fleet: The numbers of "runs" and "rows" that were trained together.
    """
    network = None
    if processes := making.get("processes"):
        network = RealNetwork(processes=processes, form=making["form"], seconds=0.0, bytes_sent=0)
    code = {"corrections": making["corrections"], "weights": making.get("weights", "")}
    machine: Any = {"python": making["python"]}
    made = Made.model_construct(
        date="",
        seconds=EVERY,  # at least
        fleet=dict(fleet),
        engine=making.get("engine"),
        network=network,
        phases={},
        environment=machine,
        code=making["code"] | code,
    )
    settings = spec.model_dump(mode="json")
    return Record.model_construct(
        id=spec.id, status="interrupted", spec=settings, problem=problem, made=made
    )


def changes_of_inputs(then: Inputs, now: Inputs) -> dict[str, Reason]:
    """Compare data and weights as far as both sides know them; by the version that is outdated."""
    reasons = {}
    # Earlier records have fewer checksums.
    if any(a != b for a, b in zip(then.data.split(), now.data.split(), strict=False)):
        texts = "the data have changed", "a change of the data", "on data that have changed since"
        reasons[then.data] = Reason(Kind.EDIT, *texts, _change("data", then.data, now.data))
    if then.weights and now.weights not in ("", then.weights):
        texts = "the model's weights have changed", "a change of the weights", "with other weights"
        change = _change("weights", then.weights, now.weights)
        reasons[then.weights] = Reason(Kind.EDIT, *texts, change)
    return reasons


def version_of_data(description: Mapping[str, Any]) -> str:
    """Join the checksums of the data in a problem's description; "" if it has none."""
    data = description.get("data")
    if not isinstance(data, Mapping):
        return ""
    return " ".join(str(data[key]) for key in CHECKSUMS if key in data)


def changes_of_code(
    code: Code,
    environment: Mapping[str, Any],
    settings: Any,
    modules: Mapping[str, str] | None = None,
) -> list[Reason]:
    """Compare the user's code that made something with the code that this process has loaded.

    Args:
        code: What `own_code` said of it then.
        environment: Its "python" and its "packages", as far as they are known.
        settings: The settings that name the components.
        modules: Today's versions of its modules, if they are not to be looked up by their names.

    Returns:
        A reason for each part that has changed. What either side lacks is unknown, and no reason.
    """
    # An empty "own" means that a string in the settings only happens to be a plugin's name.
    if code.get("own") == [] or not (code.get("plugins") or code.get("modules") or code.get("own")):
        return []
    upgrade = _upgrade_since(code, environment)
    components = dict(users_components(settings))
    reasons = []
    # A checkpoint of 0.7.0 has all modules of its process, even if its run has no such code.
    for name, then in code.get("modules", {}).items() if components else ():
        if modules is not None:
            now = modules.get(name)
        elif name in components:  # a script's metric, of an earlier release
            now = digest_of(components[name])
        else:
            now = version_of_module(name)
        reasons += _change_of_code(describe_module(name), then, now, upgrade)
    for description, parts in code.get("parts", {}).items():
        if description in components:
            version = version_of(description, components[description])
            for name, now in version.present(parts).items():
                reasons += _change_of_part(name, parts[name], now, upgrade)
    if plugins := code.get("plugins"):
        present = used_versions(settings)
        gone = " ".join(sorted(plugins[name] for name in plugins.keys() - present.keys()))
        for name, now in present.items():
            if name in components and "parts" not in code:  # a script's, of an earlier release
                now = digest_of(components[name]) or ""
            is_explained = name in components and {r.kind for r in reasons} == {Kind.UPGRADE}
            # a file that was only renamed has the same version
            if not is_explained and now not in map(present_form, plugins.values()):
                reasons += _change_of_code(name, plugins.get(name, gone), now, upgrade)
    # Nobody need be asked about a run that an edit has outdated anyway.
    return [reason for reason in reasons if reason.kind is Kind.EDIT] or reasons


def edits_since_planning(code: Any, source: Mapping[str, Any]) -> list[Reason]:
    """Return the edits since a suite's budgets became rounds, given its `code_of_suite` then."""
    reasons = changes_of_code(code, {}, names_in(source)) if code else []
    return [reason for reason in reasons if reason.kind is Kind.EDIT]


def _upgrade_since(code: Code, environment: Mapping[str, Any]) -> str | None:
    """Name a program whose objects may have had other digests in another version: "Python 3.11"."""
    python = str(environment.get("python", ""))
    if python and not python.startswith("{}.{}.".format(*sys.version_info)):
        return f"Python {python}"
    if "parts" not in code:
        return None
    packages = {**environment.get("packages", {}), "teleport-bench": code.get("version")}
    others = (f"{name} {v}" for name, v in packages.items() if v and v != installed_version(name))
    return next(others, None)


def _change_of_code(name: str, then: str, now: str | None, upgrade: str | None) -> list[Reason]:
    """Return the reason if a plugin, a module or a script's component has another version."""
    if not (then and now) or present_form(then) == now:
        return []
    how_made, change = f"with another version of {name}", _change(name, then, now)
    if not HASH.fullmatch(now):
        text = f"another version of {name} is installed"
        return [Reason(Kind.UPGRADE, text, f"an upgrade of {name}", how_made, change)]
    if name.endswith("'") and upgrade and upgrade.startswith("Python"):  # it may have bytecode
        return [_incomparable(name, upgrade, change)]
    return [Reason(Kind.EDIT, f"{name} has been edited", f"an edit of {name}", how_made, change)]


def _change_of_part(name: str, then: str, now: str, upgrade: str | None) -> list[Reason]:
    """Return the reason if a function, a variable or a file of a component has another version."""
    if then == now:
        return []
    name = name.removeprefix("neighbouring ")
    change = _change(name, then, now)
    if upgrade and then.startswith(FRAGILE) and now.startswith(FRAGILE):
        return [_incomparable(name, upgrade, change)]
    texts = f"the {name} has changed", f"a change of the {name}", f"before the {name} changed"
    return [Reason(Kind.EDIT, *texts, change)]


def _incomparable(name: str, upgrade: str, change: str) -> Reason:
    text = f"the {name} cannot be compared with that of {upgrade}"
    cause = f"an upgrade of {upgrade.partition(' ')[0]}"
    return Reason(
        Kind.UPGRADE, text, cause, f"with {upgrade}, whose {name} cannot be compared", change
    )


def _change(name: str, *versions: str) -> str:
    return f"{name}: {' = '.join(sorted(versions))}"
