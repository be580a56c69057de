"""Saves the state of running runs, so that a killed process only loses about a minute."""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import json
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch

from teleport_bench.core import files, sigterm
from teleport_bench.legacy.checkpoints import migrate_header
from teleport_bench.record.fingerprint import Fingerprint, differences
from teleport_bench.spec.run import RunSpec

EVERY = 60.0
"""Seconds from one checkpoint of a fleet (runs trained together) to the next."""

FORMAT = 1
"""The layout of a checkpoint's state. Whoever changes what a fleet or an algorithm saves must raise
this number, and convert the earlier states when they are loaded."""

DIGEST = hashlib.sha256().digest_size
"""Bytes of a SHA-256 digest."""

USED = ".used.pt"
"""The ending of a checkpoint whose fleet has finished. Only such files are removed unasked."""

THEN_AND_NOW = "then", "now"


class Checkpoint:
    """The file with the state of one fleet. Reading it executes no code.

    A file is only replaced by the process that has written or loaded it. One that cannot be used
    stays, and the new one gets a number: `NAME.pt`, `NAME-2.pt`, ..

    The file begins with the SHA-256 digest of the rest. A line of JSON with its format, the ids of
    the runs and their fingerprint follows, and then the state, as `torch.save` writes it.

    Args:
        folder: The folder of the file.
        specs: The runs of the fleet, whose ids decide the file's name.
        fingerprint: Everything else that decides the results. The state of another `platform` is
            used with a note.
        note: Called with a line for the user about a file that is not used or cannot be written.
        objections: Given the `run` of a file's fingerprint, says why its state is not valid now.

    Attributes:
        spent: Seconds that earlier processes took to reach the state that was loaded.
        corrections: The number of the last correction that all of their code contained; None if
            nothing was loaded.
    """

    def __init__(
        self,
        folder: Path,
        specs: Sequence[RunSpec],
        fingerprint: Fingerprint | None = None,
        note: Callable[[str], None] = lambda _: None,
        objections: Callable[[Mapping[str, Any]], Sequence[str]] = lambda _: (),
    ) -> None:
        self._folder = folder
        self._ids = [spec.id for spec in specs]
        self._name = hashlib.sha256(json.dumps(self._ids).encode()).hexdigest()[:20]
        self._path: Path | None = None
        """The file that this object has loaded or saved."""
        self._fingerprint = fingerprint or Fingerprint()
        self._note = note
        self._objections = objections
        self._has_failed = False
        self._began = time.monotonic()
        self._last = self._began
        self.spent = 0.0
        self.corrections: int | None = None

    @property
    def due(self) -> bool:
        """Whether it is time to save the state again, or the process has been asked to end."""
        return self.is_due_in(0.0) or sigterm.is_pending()

    def is_due_in(self, seconds: float) -> bool:
        """Tell whether the interval will be over after so many more seconds."""
        return time.monotonic() + seconds - self._last >= EVERY

    def postpone(self) -> None:
        """Leave out the checkpoint that is due."""
        self._last = time.monotonic()

    def can_resume(self) -> bool:
        """Tell whether `load` would find a state."""
        return any(self._obstacle(path) is None for path in self._folder.glob(f"{self._name}*.pt"))

    def load(self) -> dict[str, Any] | None:
        """Read the state that was saved last.

        Returns:
            The state, with tensors in place of arrays. None if there is no file of the same run.
        """
        obstacles = {}
        for path in sorted(self._folder.glob(f"{self._name}*.pt"), key=lambda path: path.stem):
            if obstacle := self._obstacle(path):
                obstacles[path] = obstacle
            else:
                return self._resume(path)
        for path, obstacle in obstacles.items():
            self._note(f"{path}: {obstacle}; its runs start again")
        return None

    def save(self, state: dict[str, Any]) -> None:
        """Replace the saved state. If that fails, as on a full disk, the earlier one remains.

        Args:
            state: Nested dicts and lists of numbers, strings, arrays and tensors.
        """
        spent = self.spent + time.monotonic() - self._began
        path = self._path or self._free_path()
        header = {"format": FORMAT, "ids": self._ids, **self._fingerprint._asdict()}
        if self.corrections is not None:
            header["run"] = {**self._fingerprint.run, "corrections": self.corrections}
        try:
            with files.replacing(path) as file:
                file.write(bytes(DIGEST) + json.dumps(header).encode() + b"\n")
                torch.save((spent, _to_plain(state)), file)
                file.seek(DIGEST)
                digest = hashlib.file_digest(file, "sha256").digest()
                file.seek(0)
                file.write(digest)
        except OSError as error:
            if not self._has_failed:
                self._note(
                    f"cannot write the checkpoint {path}: {error.strerror or error}. The training "
                    "goes on, but is lost if it is interrupted: free some space, or make the "
                    "folder writable"
                )
            self._has_failed = True
        else:
            if self._has_failed:
                self._note(f"the checkpoint {path} is written again")
            self._has_failed = False
            self._path = path
        self._last = time.monotonic()

    def mark_used(self) -> None:
        """Allow the file to be removed once its runs have records. Until then it still resumes."""
        if self._path:
            self._rename(self._path, USED)

    def _obstacle(self, path: Path) -> str | None:
        """Say why this fleet cannot resume from a file; None if it can."""
        try:
            with path.open("rb") as file:
                if file.read(DIGEST) != hashlib.file_digest(file, "sha256").digest():
                    return "it is damaged"
        except OSError as error:
            return f"it cannot be read ({error.strerror or error})"
        header = _header_of(path)
        if header is None or header.get("format") != FORMAT:
            return "it is kept for the version of teleport-bench that has saved it"
        if objections := self._objections(header["run"]):
            return f"it is outdated ({'; '.join(objections)}), and is kept"
        return None

    def _resume(self, path: Path) -> dict[str, Any]:
        """Take over a usable file, and return its state."""
        with path.open("rb") as file:
            file.seek(DIGEST)
            header = migrate_header(json.loads(file.readline()))
            self.spent, state = torch.load(file, "cpu", weights_only=True)
        self.corrections = header["run"].get("corrections")
        if changed := differences(header["platform"], self._fingerprint.platform, THEN_AND_NOW):
            self._note(
                f"resuming from {path}, but the bits may differ from those of an uninterrupted "
                f"run, because of {changed}"
            )
        self._rename(path, ".pt")
        return dict(state)

    def _rename(self, path: Path, ending: str) -> None:
        """Make a file the one of this object, with another ending if the folder allows that."""
        self._path = path
        renamed = path.with_name(path.name.partition(".")[0] + ending)
        with contextlib.suppress(OSError):
            files.rename(path, renamed)
            self._path = renamed

    def _free_path(self) -> Path:
        taken = {path.name.partition(".")[0] for path in self._folder.glob(f"{self._name}*.pt")}
        names = itertools.chain([self._name], (f"{self._name}-{i}" for i in itertools.count(2)))
        return self._folder / f"{next(name for name in names if name not in taken)}.pt"


def runs_in(path: Path) -> set[str]:
    """Return the ids of the runs in a checkpoint; none if the file does not tell."""
    header = _header_of(path)
    return set(header["ids"]) if header else set()


def _header_of(path: Path) -> dict[str, Any] | None:
    """Read the line of JSON in a checkpoint. Those of earlier releases have none."""
    with contextlib.suppress(OSError, ValueError), path.open("rb") as file:
        file.seek(DIGEST)
        header = json.loads(file.readline())
        if isinstance(header, dict) and "ids" in header:
            return migrate_header(header)
    return None


def _to_plain(value: Any) -> Any:
    """Convert a state for `torch.save`, which would save a view with all of its storage."""
    if isinstance(value, np.ndarray):
        return torch.tensor(value)
    if isinstance(value, torch.Tensor):
        tensor = value.detach().cpu()
        is_whole = tensor.is_contiguous() and tensor.untyped_storage().nbytes() == tensor.nbytes
        return tensor if is_whole else tensor.clone()
    if isinstance(value, dict):
        return {name: _to_plain(inner) for name, inner in value.items()}
    if isinstance(value, list):
        return [_to_plain(inner) for inner in value]
    return value
