"""Imports and caches what runs need, in the server of forked.py: makes a small suite."""

from __future__ import annotations

import contextlib
import io
import tempfile
from pathlib import Path

import seaborn  # noqa: F401 - the first figure would import it
import torch

from teleport_bench.cli import main

SUITE = """\
title = "First runs"
run = { nodes = 3, rounds = 2, lr = 0.1, problem = { name = "quadratic", dim = 2 } }
method = [{ algorithm = "dsgd" }, { algorithm = "teleportation", active = 2 }]
table = [{ name = "gap", values = ["objective_gap"] }]
"""

torch.set_num_threads(1)  # threads would be missing in forked processes
with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(io.StringIO()) as said:
    suite = Path(folder, "suite.toml")
    suite.write_text(SUITE)
    with contextlib.redirect_stderr(said):
        code = main(["run", str(suite), "--out", folder, "--device", "cpu", "--compile", "off"])
    if code:
        raise RuntimeError(said.getvalue())
