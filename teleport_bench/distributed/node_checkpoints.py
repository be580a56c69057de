"""The checkpoints of `tb.Node`: a file for each process and saved round."""

from __future__ import annotations

import contextlib
import io
from pathlib import Path
from typing import Any

import torch

from teleport_bench.core.errors import UserError
from teleport_bench.core.files import write_atomically
from teleport_bench.distributed.collectives import all_gather
from teleport_bench.distributed.connections import Wire

KEPT = 2
"""The number of checkpoints that each process keeps. One is not enough: when a process dies, the
others may already have written a later one.
"""

FORMAT = 2
"""The version of the checkpoint format. Checkpoints of release 0.2 have no version. The keys
"layout", "schedulers" and "own" are optional.
"""


class NodeCheckpoints:
    """The checkpoints of one process.

    Args:
        folder: The folder, which several processes may share.
        wire: The connections of this process.
        settings: A digest of the settings; checkpoints with another one are refused.
        own: The user's components among the settings, whose names may also be built in.
    """

    def __init__(self, folder: Path, wire: Wire, settings: str, own: list[str]) -> None:
        self._folder = folder
        self._wire = wire
        self._settings = settings
        self._own = own

    def save(self, round_number: int, content: dict[str, Any]) -> None:
        """Write a checkpoint, and remove old ones.

        Args:
            round_number: The number of rounds that were made.
            content: What `latest` returns for this round.
        """
        file = io.BytesIO()
        header = {"format": FORMAT, "settings": self._settings, "own": self._own}
        torch.save(header | content, file)
        path = self._folder / f"node{self._wire.rank}-{round_number}.pt"
        write_atomically(path, file.getvalue())
        for old in list(self._paths().values())[KEPT:]:
            with contextlib.suppress(OSError):
                old.unlink()

    def latest(self) -> tuple[int, dict[str, Any]] | None:
        """Read the checkpoint of the last round that all processes have saved. All must call it.

        Returns:
            The round and the content of its checkpoint, or None if there is no such round.

        Raises:
            UserError: If the checkpoint was saved with other settings.
        """
        paths = self._paths()
        saved_here = torch.tensor([*paths, *[0] * KEPT][:KEPT])
        saved_by_process = all_gather(self._wire, saved_here).tolist()
        round_number = max(set.intersection(*map(set, saved_by_process)), default=0)
        if not round_number:
            return None
        checkpoint = torch.load(paths[round_number], weights_only=True)
        if (
            checkpoint["settings"] != self._settings
            or checkpoint.get("own", self._own) != self._own
        ):
            raise UserError(
                f"{paths[round_number]} belongs to another algorithm, other settings or another "
                "number of nodes: remove it, or choose another folder"
            )
        return round_number, checkpoint

    def _paths(self) -> dict[int, Path]:
        """Return the checkpoints of this process by round, the latest first."""
        paths = {}
        for path in self._folder.glob(f"node{self._wire.rank}-*.pt"):
            number = path.stem.partition("-")[2]
            if number.isdecimal():
                paths[int(number)] = path
        return dict(sorted(paths.items(), reverse=True))
