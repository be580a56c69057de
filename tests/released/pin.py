"""Pins the installed code as the release that test_released.py compares with.

Run `python tests/released/pin.py` on the commit of a release, and empty `CORRECTED` there.
"""

from __future__ import annotations

import contextlib
import json
import os
import pickle
import shutil
import tempfile
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from pinned_interface import interface
from pinned_results import EXPECTED, RUNS, STORED, USES, command, final_values, write_suites

import teleport_bench as tb
import teleport_kernels as tk
from teleport_bench.record import checkpoint

INTERRUPTED = 130  # the exit code after Ctrl-C


def store_folders() -> None:
    """Store a finished suite, and one that was interrupted at a checkpoint of its second fleet."""
    command("run", "short.toml", "--out", "made", "--device", "cpu")
    save = checkpoint.Checkpoint.save

    def save_and_stop(*arguments: Any) -> None:
        save(*arguments)
        if any(Path("made/long/runs").glob("*.jsonl")):
            raise KeyboardInterrupt

    with (
        mock.patch.object(checkpoint, "EVERY", 0),
        mock.patch.object(checkpoint.Checkpoint, "save", save_and_stop),
    ):
        command("run", "long.toml", "--out", "made", "--device", "cpu", code=INTERRUPTED)
    shutil.rmtree(STORED, ignore_errors=True)
    shutil.copytree("made", STORED, ignore=shutil.ignore_patterns(".*", "*.html", "figures"))


def store_mixings() -> None:
    """Store a matrix that is not symmetric, and that was used."""
    mixing = tk.Mixing.from_dense((2 * torch.eye(6) + torch.eye(6).roll(1, 0)) / 3)
    tk.gossip_mix(torch.ones(6, 3), mixing)
    torch.save({"whole": mixing, "parts": mixing.tensors()}, STORED / "mixing.pt")
    (STORED / "mixing.pickle").write_bytes(pickle.dumps(mixing))


def store_expected() -> None:
    """Store the interface and the results, with a line for each name so that diffs are short."""
    promises = interface(tb.load_results(STORED / "short"))
    values = {f"run {name}": final_values(name) for name in RUNS}
    values |= {use.__name__: use() for use in USES}
    entries = [*sorted(promises.items()), ("values", values)]
    EXPECTED.write_text("".join(f"{json.dumps(entry)}\n" for entry in entries), newline="\n")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        os.environ["XDG_CONFIG_HOME"] = folder  # not the user's style
        write_suites()
        store_folders()
        store_mixings()
        store_expected()
