"""Tests of every op in the catalog, including new ones."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import torch

import teleport_kernels as tk
from teleport_kernels.catalog import OPS, Operands
from teleport_kernels.roofline import bytes_moved

README = (Path(__file__).parents[2] / "kernels" / "README.md").read_text()


def operands(dtype: torch.dtype, k: int = 5, width: int = 300) -> Operands:
    rng = torch.Generator().manual_seed(0)
    mixing = tk.Mixing.from_dense(torch.rand(k, k, generator=rng))
    rows = (torch.randn(k, width, generator=rng).to(dtype) for _ in range(4))
    source, target = (torch.randperm(k, generator=rng) for _ in range(2))
    return Operands(*rows, mixing, source, target, weight_decay=0.1)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16, torch.float16])
@pytest.mark.parametrize("op", OPS)
def test_every_op_has_the_bits_of_its_definition(op: str, dtype: torch.dtype) -> None:
    found, expected = operands(dtype), operands(dtype)
    results = OPS[op].call(found), OPS[op].call(expected, backend="reference")
    if isinstance(results[0], torch.Tensor):
        results = ([results[0]], [results[1]])
    for a, b in zip(*results, strict=True):
        assert torch.equal(a, b)
    assert torch.equal(found.momentum, expected.momentum)


def test_every_op_is_public_and_in_the_readme() -> None:
    section = README.partition("\n## Ops")[2]
    rows = re.findall(r"^\| `(\w+)\(.*\| ([^|]*) \|$", section, re.MULTILINE)
    assert [name for name, _ in rows] == list(OPS)
    assert set(OPS) <= set(tk.__all__)
    sizes = {"k": 8, "P": 10, "s": 2, "g": 3, "max": max}
    for name, text in rows:
        formulas = [re.sub(r"(?<=\w) (?=\w)", "*", part) for part in text.split(", with momentum ")]
        for momentum, formula in enumerate(formulas):
            moved = bytes_moved(name, 8, 10, 2, momentum=bool(momentum), groups=3)
            assert eval(formula, sizes) == moved, name
