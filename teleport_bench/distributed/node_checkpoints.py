"""The checkpoints of `tb.Node`: a file for each process and saved round."""

from __future__ import annotations

import contextlib
import io
import pickle
import re
import warnings
import zipfile
from collections import Counter
from pathlib import Path
from typing import Any, NamedTuple

import torch

from teleport_bench.core.errors import TeleportRuntimeWarning, UserError, first_few, first_line
from teleport_bench.core.files import PART, remove, remove_abandoned, write_atomically
from teleport_bench.distributed.collectives import barrier, gather_objects, scatter_objects
from teleport_bench.distributed.connections import Wire
from teleport_bench.distributed.node_states import load_with_numpy
from teleport_bench.distributed.node_training import Training

KEPT = 2
"""The number of rounds that are kept of those that all have saved, in case a file is damaged."""

FORMAT = 2
"""The version of the checkpoint format. Checkpoints of release 0.2 have no version. The keys
"layout", "schedulers", "generators", "own", "making", "hyperparameters" and "has_trained" are
optional.
"""


class _Disk(NamedTuple):
    """What a process finds in its folder."""

    folder: str
    has_model: dict[int, bool]
    """For the round of each of its usable checkpoints, whether the node was active in it."""
    is_empty: bool
    """Whether the folder has no checkpoint of any process."""
    never_saved: bool
    """Whether it has begun to train with this folder, and has not reached a checkpoint."""
    error: str | None
    """Why it refuses one of its checkpoints."""


class NodeCheckpoints:
    """The checkpoints of one process.

    Args:
        folder: The folder, which several processes may share.
        wire: The connections of this process.
        training: What is trained. The checkpoints of another training are refused.
    """

    def __init__(self, folder: Path, wire: Wire, training: Training) -> None:
        self._folder = folder
        self._wire = wire
        self._training = training
        self._mark = folder / f"node{wire.rank}.started"
        """Exists until the first checkpoint, to tell one that is not yet saved from a lost one."""
        self._was_read_back = False
        self._has_failed = False
        """Whether the last checkpoint could not be written."""

    def save(self, round_number: int, content: dict[str, Any]) -> None:
        """Write the checkpoint after so many rounds, with the content that `resume` returns."""
        header = {"format": FORMAT, **self._training.header}
        file = io.BytesIO()
        torch.save(header | content, file)
        path = _path_of(self._folder, self._wire.rank, round_number)
        try:
            write_atomically(path, file.getvalue())
        except OSError as error:
            if not self._has_failed:
                _warn(
                    f"cannot write the checkpoint {path}: {error.strerror or error}. The training "
                    "goes on without new checkpoints: free some space, or make the folder writable"
                )
            self._has_failed = True
            return
        self._has_failed = False
        remove(self._mark)
        if not self._was_read_back:
            self._was_read_back = True
            _check_loadable(path)

    def remove_earlier(self, round_number: int) -> None:
        """Wait until all processes have saved this round, and then remove old checkpoints."""
        # without waiting, a node that is seldom active could be any number of checkpoints ahead
        if barrier(self._wire, self._has_failed):
            # Nobody can resume from this round, so it must not push out the last common one.
            remove(_path_of(self._folder, self._wire.rank, round_number))
            return
        for old in list(self._paths().values())[KEPT:]:
            with contextlib.suppress(OSError):
                old.unlink()

    def resume(self) -> tuple[int, dict[str, Any]] | None:
        """Go back to the last round that all processes have saved. All must call it.

        Returns:
            The round and the content of its checkpoint, or None if no round was ever saved by all.

        Raises:
            UserError: In all processes, before any file is changed, if checkpoints are lost or
                belong to another training.
        """
        wire = self._wire
        gathered = gather_objects(wire, self._examine()._asdict())
        disks = [_Disk(**disk) for disk in scatter_objects(wire, [gathered] * wire.size)]
        round_number = self._common_round(disks)
        if not round_number:
            write_atomically(self._mark, b"")
        # These rounds are made again, perhaps on other batches, and attempts must not be mixed.
        for later, path in self._paths().items():
            if later > round_number:
                remove(path)
        remove_abandoned(self._folder.glob(f".node{wire.rank}[-.]*{PART}"), age=0)
        barrier(wire)
        if not round_number:
            return None
        return round_number, load_with_numpy(self._paths()[round_number])

    def _examine(self) -> _Disk:
        """Read the checkpoints of this process, and warn of those that are damaged."""
        has_model = {}
        error = None
        for round_number, path in self._paths().items():
            try:
                if not _is_intact(path):
                    _warn(f"{path} is damaged, and is not used")
                    continue
                saved = load_with_numpy(path)
            except (OSError, RuntimeError, pickle.UnpicklingError) as cause:
                error = f"{path} cannot be loaded: {cause}"
                continue
            if objection := self._training.objection_to(saved):
                error = f"{path} {objection}"
            has_model[round_number] = len(saved["state"].get("x", ())) > 0
        return _Disk(
            folder=str(self._folder),
            has_model=has_model,
            is_empty=not any(self._folder.glob("node[0-9]*-[0-9]*.pt")),
            never_saved=self._mark.exists() and not self._paths(),
            error=error,
        )

    def _common_round(self, disks: list[_Disk]) -> int:
        """Return the last round on all disks, or 0 if the training had not reached one."""
        for disk in disks:
            if disk.error:
                raise UserError(disk.error)
        rounds = [set(disk.has_model) for disk in disks]
        if common := set.intersection(*rounds):
            return max(common)
        if all(disk.is_empty for disk in disks):
            return 0
        if len(set.union(*rounds)) > 1 or not any(disk.never_saved for disk in disks):
            raise UserError(_describe_loss(disks))
        _warn(
            "the training begins at round 0, since it was stopped before all nodes had saved "
            f"their first checkpoint in {self._folder}"
        )
        return 0

    def _paths(self) -> dict[int, Path]:
        """Return the checkpoints of this process by round, the latest first."""
        paths = {}
        for path in self._folder.glob(f"node{self._wire.rank}-*.pt"):
            number = path.stem.partition("-")[2]
            if number.isdecimal():
                paths[int(number)] = path
        return dict(sorted(paths.items(), reverse=True))


def _path_of(folder: str | Path, rank: int, round_number: int) -> Path:
    return Path(folder, f"node{rank}-{round_number}.pt")


def _warn(text: str) -> None:
    warnings.warn(f"teleport_bench: {text}", TeleportRuntimeWarning, stacklevel=6)


def _check_loadable(path: Path) -> None:
    """Read a checkpoint back, so that the user need not learn at a restart that this fails."""
    try:
        load_with_numpy(path)
    except (OSError, RuntimeError, pickle.UnpicklingError) as error:
        refused = re.search(r"GLOBAL (\S+)", str(error))
        reason = f"it has an object of {refused[1]}" if refused else first_line(error)
        raise UserError(
            f"a restart could not load {path}, since {reason}. Keep only tensors and plain values "
            "in the states of module, optimiser and schedulers. Or call "
            "torch.serialization.add_safe_globals with that class before tb.Node, which then "
            "resumes from this checkpoint"
        ) from None


def _is_intact(path: Path) -> bool:
    """Tell whether a file is a whole archive of torch, unlike one whose copying was interrupted."""
    with path.open("rb") as file:
        return zipfile.is_zipfile(file)


def _describe_loss(disks: list[_Disk]) -> str:
    """Say which nodes lack the checkpoint that most others have, and what the user can do."""
    counts = Counter(number for disk in disks for number in disk.has_model)
    best = max(counts, key=lambda number: (counts[number], number), default=0)
    missing = [
        f"node {rank} lacks "
        + (str(_path_of(disk.folder, rank, best)) if best else f"its files in {disk.folder}")
        for rank, disk in enumerate(disks)
        if best not in disk.has_model
    ]
    text = (
        f"the nodes cannot resume, since {first_few(missing)}. No checkpoint was changed. To "
        "resume, copy what is missing from a backup, or from the machine that had this rank. "
    )
    models = [
        (number, rank)
        for rank, disk in enumerate(disks)
        for number, has_model in disk.has_model.items()
        if has_model
    ]
    if models:
        number, rank = max(models, key=lambda model: model[0])
        path = _path_of(disks[rank].folder, rank, number)
        text += (
            f"To train on from the model of node {rank} after round {number}, let process 0 call "
            f"module.load_state_dict(torch.load({str(path)!r})['module']) before tb.Node, and "
            "choose another folder. "
        )
    return text + "To start again, only choose another folder"
