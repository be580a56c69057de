"""Tells whether a checkpoint of `tb.Node` belongs to the training that a script has set up."""

from __future__ import annotations

import platform
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch

from teleport_bench.core.errors import UserError, counted
from teleport_bench.distributed.node_code import node_modules
from teleport_bench.distributed.plan import Form
from teleport_bench.record.corrections import LATEST
from teleport_bench.record.fingerprint import differences
from teleport_bench.record.own_components import own_components
from teleport_bench.record.validity import Question, reasons_against, unfinished_record
from teleport_bench.spec.run import RunSpec, id_of

OF_SPEED = ("foreach", "fused", "capturable", "differentiable", "verbose")
"""Options of torch's optimisers and schedulers that do not change what they compute."""

NEW_START = "remove it, or choose another folder"
PASS_SCHEDULER = "pass it as tb.Node(.., scheduler=scheduler)"


class Training:
    """A node's training as its script has set it up, before any checkpoint is restored.

    Restoring an optimiser or a scheduler overwrites its hyperparameters, and the user's loop may
    change them later. So those at the start are compared, which a restarted script gives again.

    Args:
        spec: The settings of the node.
        forms: The forms in which its models may have moved.
        optimizer: The user's optimiser, if any.
        schedulers: The schedulers that checkpoints save.
        accept_outdated: Whether to resume although an edit or an upgrade affects a checkpoint.

    Attributes:
        header: What each checkpoint says of the training.
    """

    def __init__(
        self,
        spec: RunSpec,
        forms: Sequence[Form],
        optimizer: torch.optim.Optimizer | None,
        schedulers: Sequence[Any],
        *,
        accept_outdated: bool,
    ) -> None:
        self._spec = spec
        self._optimizer = optimizer
        self._schedulers = schedulers
        self._accept_outdated = accept_outdated
        dumped = spec.model_dump(mode="json")
        own = own_components(dumped)
        # the digest of the simple form is that of the releases that had no other
        self._digests = {
            form: id_of(dumped | ({} if form == "simple" else {"form": form})) for form in forms
        }
        self.header: dict[str, Any] = {
            "own": own,
            "making": {
                "corrections": LATEST,
                "code": {"own": own, "modules": node_modules(dumped)},
                "python": platform.python_version(),
            },
            "hyperparameters": _hyperparameters_of(optimizer, schedulers),
        }

    def form_of(self, saved: Mapping[str, Any]) -> Form | None:
        """Return the form of a checkpoint; None if it has other settings than this training."""
        if "settings" not in saved:
            return "simple"
        return next((f for f, digest in self._digests.items() if digest == saved["settings"]), None)

    def use_form(self, form: Form) -> None:
        """Note the form in which the models move. This must precede the first checkpoint."""
        self.header["settings"] = self._digests[form]

    def refuse_unsaved_scheduler(self) -> None:
        """Raise UserError if the optimiser has a scheduler that checkpoints would not save."""
        groups = self._optimizer.param_groups if self._optimizer else []
        if _has_scheduler(groups) and not self._schedulers:
            raise UserError(
                "the optimiser has a scheduler, which would begin again after a restart: make it "
                f"before the node, and {PASS_SCHEDULER}"
            )

    def objection_to(self, saved: Mapping[str, Any]) -> str | None:
        """Say why the training cannot resume from a checkpoint, to follow the name of its file."""
        header = self.header
        if (
            self.form_of(saved) not in self._digests
            or saved.get("own", header["own"]) != header["own"]
        ):
            other = "another algorithm, other settings or another number of nodes"
            return f"belongs to {other}: {NEW_START}"
        if objection := self._objection_to_schedulers(saved):
            return objection
        then = saved.get("hyperparameters", {})
        # A scheduler that the script has advanced to the checkpoint has changed the step sizes.
        if self._schedulers and not saved.get("schedulers"):
            then = {}
        if changed := differences(then, header["hyperparameters"], ("then", "now")):
            return f"belongs to a training that differs in {changed}: undo that, or {NEW_START}"
        if "making" not in saved:
            return None
        record = unfinished_record(self._spec, saved["making"], {}, {"runs": 1, "rows": 1})
        question = Question(record.id, modules=header["making"]["code"]["modules"])
        reasons = [] if self._accept_outdated else reasons_against(record, question)
        if not reasons:
            return None
        texts = "; ".join(reason.text for reason in reasons)
        return f"is outdated ({texts}): pass accept_outdated=True to resume from it, or {NEW_START}"

    def _objection_to_schedulers(self, saved: Mapping[str, Any]) -> str | None:
        n_saved = len(saved.get("schedulers", ()))
        if n_saved == len(self._schedulers) > 0:
            return None
        if n_saved:
            return (
                f"has {counted(n_saved, 'scheduler')}, got {len(self._schedulers)}: pass the same "
                "as `scheduler` as before"
            )
        if self._schedulers:
            is_lost = not all(getattr(each, "last_epoch", 0) > 0 for each in self._schedulers)
        else:
            is_lost = _has_scheduler((saved["optimizer"] or {}).get("param_groups", ()))
        if not is_lost:
            return None
        return (
            "lacks the optimiser's scheduler, which would begin again: call its `step` as often as "
            f"your loop had by then and {PASS_SCHEDULER}, or {NEW_START}"
        )


def _has_scheduler(groups: Sequence[Mapping[str, Any]]) -> bool:
    """Whether a scheduler of torch has marked the parameter groups of an optimiser."""
    return any("initial_lr" in group for group in groups)


def _hyperparameters_of(
    optimizer: torch.optim.Optimizer | None, schedulers: Sequence[Any]
) -> dict[str, Any]:
    """List the classes of an optimiser and its schedulers, and their options of plain values."""
    groups = optimizer.param_groups if optimizer else []
    facts: dict[str, Any] = {
        "the optimiser": type(optimizer).__name__,
        "the optimiser's groups": len(groups),
    }
    options = {}
    for i, group in enumerate(groups):
        options[f"the optimiser's group {i}" if i else "the optimiser"] = group
    for i, scheduler in enumerate(schedulers):
        name = f"scheduler {i}" if i else "the scheduler"
        facts[name] = type(scheduler).__name__
        options[name] = scheduler.state_dict()
    for owner, values in options.items():
        for key, value in values.items():
            is_option = isinstance(key, str) and key != "params" and not key.startswith("_")
            if is_option and key not in OF_SPEED:
                facts[f"{key} of {owner}"] = _plain(value)
    return facts


def _plain(value: Any) -> Any:
    """Convert an option to plain values that can be compared; None for other objects."""
    if isinstance(value, torch.Tensor | np.generic | np.ndarray):
        return value.tolist()
    if isinstance(value, Mapping):  # such as milestones, or the state of an inner scheduler
        return {str(key): _plain(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [*map(_plain, value)]
    return value if type(value) in (bool, int, float, str) else None
