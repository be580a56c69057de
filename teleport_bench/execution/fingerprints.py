"""Describes how a fleet is computed, for its checkpoints and for the other processes of a job."""

from __future__ import annotations

import functools
import json
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from teleport_bench import native
from teleport_bench.core.versions import FILE, NEIGHBOUR
from teleport_bench.engine.fleet import Fleet
from teleport_bench.problems.base import checked_description
from teleport_bench.record.checkpoint import Checkpoint
from teleport_bench.record.fingerprint import Fingerprint
from teleport_bench.record.own_components import describe_module, own_code
from teleport_bench.record.provenance import code, environment, library_versions
from teleport_bench.record.schema import Record
from teleport_bench.record.validity import (
    NO_WEIGHTS,
    SIMULATED,
    Execution,
    Inputs,
    Question,
    reasons_against,
    unfinished_record,
    version_of_data,
)
from teleport_bench.spec.run import family_of


def checkpoint_of(
    fleet: Fleet,
    folder: Path,
    note: Callable[[str], None],
    execution: Execution = SIMULATED,
    *,
    accept_outdated: bool = False,
) -> Checkpoint:
    """Return the checkpoint of a fleet, which only loads a state that is still valid.

    Args:
        fleet: The fleet.
        folder: The folder of its checkpoints.
        note: Called with a line for the user about a file that is not used or cannot be written.
        execution: How the fleet is executed.
        accept_outdated: Whether to load a state that an edit or an upgrade affects.
    """
    now = _making_of(fleet) | execution._asdict()
    objections = functools.partial(_objections, fleet, now, accept_outdated=accept_outdated)
    specs = [run.spec for run in fleet.runs]
    return Checkpoint(folder, specs, Fingerprint(now, _platform_of(fleet)), note, objections)


def fingerprint_of(fleet: Fleet) -> Fingerprint:
    """Describe what the processes that compute a fleet together must agree in."""
    making = _making_of(fleet)
    own = making["code"]
    run = {describe_module(name): version for name, version in own["modules"].items()}
    # Variables may be meant to differ, such as one with the rank.
    for parts in own["parts"].values():
        run |= {f"the {name}": parts[name] for name in parts if name.startswith((FILE, NEIGHBOUR))}
    run |= {
        "the code of teleport-bench": code()["sources"],
        "the data": making["data"],
        "the number of parameters": making["parameters"],
        "the model's frozen or pretrained weights": making["weights"] or None,
        "the versions of the plugins": " ".join(sorted(own["plugins"].values())) or None,
    }
    return Fingerprint(run, _platform_of(fleet))


def _making_of(fleet: Fleet) -> dict[str, Any]:
    """Describe the code and the inputs of all runs of a fleet, as JSON values."""
    spec = fleet.spec
    problem = fleet.runs[0].problem
    description = checked_description(problem, spec.seed, spec.nodes)
    families = {family_of(run.spec): run.spec for run in fleet.runs}
    codes = [own_code(each.model_dump(mode="json")) for each in families.values()]
    return {
        "corrections": code()["corrections"],
        "code": {
            "plugins": {k: v for each in codes for k, v in each.get("plugins", {}).items()},
            "modules": {k: v for each in codes for k, v in each.get("modules", {}).items()},
            "parts": {k: v for each in codes for k, v in each.get("parts", {}).items()},
            "own": sorted({name for each in codes for name in each.get("own", ())}),
        },
        # the checksums alone, since the same data may have been read from another place
        "data": version_of_data(description)
        or json.dumps(description.get("data", {}), sort_keys=True),
        "weights": problem.model_origin().get("weights", ""),
        "parameters": problem.n_params,
        "engine": fleet.engine,
        "python": environment(fleet.stack.device)["python"],
    }


def _objections(
    fleet: Fleet, now: Mapping[str, Any], then: Mapping[str, Any], *, accept_outdated: bool
) -> list[str]:
    """Say why a fleet cannot resume from a state, given how that was made and how it is now."""
    if then["parameters"] != now["parameters"]:
        return [f"the model had {then['parameters']:,} parameters, and has {now['parameters']:,}"]
    inputs = Inputs(now["data"], now["weights"] or NO_WEIGHTS)
    execution = Execution(now["processes"], now["form"])
    texts = [
        reason.text
        for record in _records_of(fleet, then)
        for reason in reasons_against(record, Question(record.id, inputs, execution))
        if not (accept_outdated and reason.kind.is_acceptable)
    ]
    return [*dict.fromkeys(texts)]


def _records_of(fleet: Fleet, making: Mapping[str, Any]) -> list[Record]:
    """Return what a checkpoint that was made so says of each run of a fleet."""
    records = []
    for run in fleet.runs:
        spec = run.spec
        description = checked_description(run.problem, spec.seed, spec.nodes)
        data = description.get("data", {}) | {"sha256": making["data"]}
        data.pop("clients_sha256", None)  # the checkpoint has joined it to the other checksum
        size = {"runs": len(fleet.runs), "rows": fleet.stack.n_rows}
        records.append(unfinished_record(spec, making, description | {"data": data}, size))
    return records


def _platform_of(fleet: Fleet) -> dict[str, Any]:
    """Describe what only changes the rounding of a fleet."""
    machine = environment(fleet.stack.device)
    libraries = fleet.runs[0].problem.model_origin().get("libraries", {})
    platform = library_versions() | {
        "the system": f"{machine['system']} {machine['machine']}",
        "the processor": machine["processor"],
        "the device": machine["device"],
        "the version of Python": machine["python"],
        "the use of --deterministic": machine.get("deterministic", False),
        "the engine": fleet.engine,
    }
    platform |= {f"the version of {name}": version for name, version in libraries.items()}
    if fleet.engine == "compiled":  # its results have the same bits with any number of threads
        return platform | {"the compiled C++": native.identity()}
    return platform | {"the cores": machine["cores"], "the threads": machine["threads"]}
