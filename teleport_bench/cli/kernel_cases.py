"""Turns the options of `kernels` into cases for suites/bench/kernel_cases.py."""

from __future__ import annotations

import argparse
import functools
import itertools
import re
from pathlib import Path
from typing import Any

import torch

from teleport_bench.cli import warn
from teleport_bench.cli.parser import FUSED_TELEPORT, KERNEL_OPS
from teleport_bench.core.errors import UserError, brief
from teleport_bench.core.quantities import format_bytes
from teleport_bench.execution.memory import free
from teleport_bench.suite.inputs import written_out
from teleport_bench.suite.toml import value_of_option
from teleport_bench.topologies import topology
from teleport_kernels import Mixing
from teleport_kernels.catalog import moving_rows

CHOICES = {"shape": ["64x25450"], "dtype": ["float32"], "op": KERNEL_OPS, "topology": ["ring"]}
"""The options that choose cases, each with its values if only others are given."""

N_TENSORS = 8
"""The operands and the rivals' temporaries take about so many float32 tensors of a shape."""


def chosen_cases(options: argparse.Namespace, device: torch.device) -> list[dict[str, Any]]:
    """Return the fields of a case for each combination of the `CHOICES`; none if none is given."""
    if not any(getattr(options, name) for name in CHOICES):
        return []
    texts, dtypes, ops, graphs = (getattr(options, key) or usual for key, usual in CHOICES.items())
    shapes = [_read_shape(text) for text in texts]
    matrix_of = functools.cache(_build_matrix)
    cases = {}
    for shape, dtype, op, graph in itertools.product(shapes, dtypes, ops, graphs):
        _check_memory(shape, getattr(torch, dtype), device)
        rows, _ = shape
        k = moving_rows(rows) if op in ("teleport_mix", FUSED_TELEPORT) else rows
        name = "-" if op == "consensus" else graph
        try:
            matrix = matrix_of("ring" if op == "consensus" else graph, k)
        except ValueError as error:
            moving = f" ({op} mixes {k} of the {rows} rows; choose ops with --op)" * (k < rows)
            raise UserError(f"--topology: {error}{moving}") from None
        cases[shape, dtype, op, name] = {
            "op": "sgd_mix" if op == FUSED_TELEPORT else op,
            "variant": "teleport" if op == FUSED_TELEPORT else "",
            "graph": name,
            "shape": shape,
            "dtype": getattr(torch, dtype),
            "matrix": matrix,
        }
    return list(cases.values())


def _read_shape(text: str) -> tuple[int, int]:
    """Read "64x25450", also as tables print it."""
    number = r"\s*([1-9]\d{0,14}|[1-9]\d{0,2}(?:[,_]\d{3}){1,4})\s*"
    match = re.fullmatch(f"{number}[xX×]{number}", text)
    if not match:
        raise UserError(
            f"--shape must be two positive integers, got {brief(text)}: write the models and the "
            "parameters of each, as in --shape 64x25450"
        )
    rows, width = (int(part.replace(",", "")) for part in match.groups())
    return rows, width


def _check_memory(shape: tuple[int, int], dtype: torch.dtype, device: torch.device) -> None:
    """Refuse a shape whose tensors would not fit into the device's free memory."""
    rows, width = shape
    needed = N_TENSORS * rows * width * max(4, dtype.itemsize)
    if needed > (available := free(device)):
        raise UserError(
            f"--shape {rows}x{width} needs about {format_bytes(needed)}, but "
            f"{format_bytes(available)} are free: choose a smaller one"
        )


def _build_matrix(text: str, n_nodes: int) -> Mixing:
    """Return the first matrix of a topology that is written as in a suite."""
    graph = topology(written_out(value_of_option("--topology", text), Path()), n_nodes)
    if graph.period != 1:
        warn(f"{text} on {n_nodes} nodes changes with the round, so its first round is timed")
    return Mixing.from_tensors(graph.mixing(0).tensors())  # a large mean only has its factors
