"""The results of ops do not depend on defaults, modes, forks and python -O."""

from __future__ import annotations

import ast
import ctypes
import os
import signal
from pathlib import Path
from typing import Any

import pytest
import torch
from forked import call_in_a_process
from sessions import default_dtype
from torch import Tensor

import teleport_kernels as tk
from teleport_kernels.backends import cpu

W = [[0.1, 0.9, 0.0], [0.0, 0.7, 0.3], [0.25, 0.0, 0.75]]
EDGES = ([0, 0, 1, 1, 2, 2], [0, 1, 1, 2, 0, 2], [0.1, 0.9, 0.7, 0.3, 0.25, 0.75])


def rows(dtype: torch.dtype) -> tuple[Tensor, Tensor, Tensor]:
    rng = torch.Generator("cpu").manual_seed(0)
    x, grad, m = (torch.randn(3, 65, generator=rng, dtype=dtype, device="cpu") for _ in range(3))
    return x, grad, m


def everything(dtype: torch.dtype, backend: str) -> list[Tensor]:
    x, grad, m = rows(dtype)
    mixing = tk.Mixing.from_dense(W)
    parts = mixing.indptr.tolist(), mixing.indices.tolist(), mixing.weights.tolist()
    matrices = [
        mixing,
        tk.Mixing.from_edges(3, *EDGES),
        tk.Mixing(*parts),  # type: ignore[arg-type]
        tk.Mixing.identity(3),
        tk.block_diag([tk.Mixing.identity(1), tk.Mixing.from_dense([[0.1, 0.9], [0.2, 0.8]])]),
    ]
    results = [tk.gossip_mix(x, matrix, backend=backend) for matrix in matrices]
    steps = {"momentum": m, "beta": 0.9, "nesterov": True, "weight_decay": 0.1}
    results.append(tk.sgd_mix(x, grad, mixing, lr=0.1, backend=backend, **steps))
    lr = torch.tensor([0.1, 0.2, 0.3], dtype=torch.float64, device="cpu")
    results.append(tk.sgd_mix(x, grad, mixing, lr=lr, backend=backend))
    groups = torch.tensor([0, 0, 1], device="cpu")
    results += [m, *tk.consensus(x, backend=backend), *tk.consensus(x, groups, backend=backend)]
    return [result.detach().clone() for result in results]


PLACES: dict[str, Any] = {
    "autocast": lambda: torch.autocast("cpu", torch.bfloat16),
    "inference mode": torch.inference_mode,
    "no gradients": torch.no_grad,
    "default float64": lambda: default_dtype(torch.float64),
    "default bfloat16": lambda: default_dtype(torch.bfloat16),
    "default meta": lambda: torch.device("meta"),
}


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.float16])
def test_results_are_the_same_everywhere(place: str, dtype: torch.dtype) -> None:
    for backend in ("cpu", "reference"):
        expected = everything(dtype, backend)
        with PLACES[place]():
            found = everything(dtype, backend)
        for a, b in zip(found, expected, strict=True):
            assert a.dtype == b.dtype
            assert torch.equal(a, b)


def test_a_matrix_made_in_inference_mode_has_derivatives() -> None:
    x, _, _ = rows(torch.float64)
    with torch.inference_mode():
        mixing = tk.Mixing.from_dense(W)
    x.requires_grad_()
    tk.gossip_mix(x, mixing).sum().backward()
    assert x.grad is not None
    torch.testing.assert_close(x.grad, mixing.dense().sum(0)[:, None].expand_as(x))


def test_tensors_made_in_inference_mode_are_only_written_there() -> None:
    x, _, _ = rows(torch.float32)
    mixing = tk.Mixing.from_dense(W)
    with torch.inference_mode():
        out = torch.empty_like(x)
        tk.gossip_mix(x, mixing, out=out)
    assert torch.equal(out, tk.gossip_mix(x, mixing))
    with pytest.raises(ValueError, match=r"out was created in torch\.inference_mode"):
        tk.gossip_mix(x, mixing, out=out)


@pytest.mark.parametrize("backend", ["cpu", "reference"])
def test_derivatives_notice_that_out_or_momentum_was_written(backend: str) -> None:
    x, grad, m = rows(torch.float32)
    out, w = torch.ones_like(x), torch.ones_like(x, requires_grad=True)
    for kept in (w * out, w * m):
        tk.sgd_mix(
            x, grad, tk.Mixing.identity(3), lr=0.1, momentum=m, beta=0.9, out=out, backend=backend
        )
        with pytest.raises(RuntimeError, match="modified by an inplace operation"):
            kept.sum().backward()


def mix_in_forks() -> None:
    """Mix on two threads, then in a forked process, and in a fork of that one."""
    torch.set_num_threads(2)
    x = torch.randn(8, 50_000)
    mixing = tk.block_diag([tk.Mixing.from_dense(W)] * 2 + [tk.Mixing.identity(2)])
    pooled = torch.empty_like(x)
    calls = [cpu.prepare(x, mixing, pooled, pool=pool) for pool in (2, 0) if cpu.available()]

    def mixed() -> list[Tensor]:
        out = torch.empty_like(x)
        tk.sgd_mix(x, x, mixing, lr=0.1, out=out)
        for call in calls:
            pooled[0, 0] = 0
            cpu.function()(ctypes.byref(call))
        return [out, *tk.consensus(x), pooled]

    before = [part.clone() for part in mixed()]
    for _ in range(2):
        if child := os.fork():
            os._exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
        signal.alarm(60)  # a loop that waits for threads that are not there ends
        for threads in (1, 2):  # those of our loops: torch's own operations have one
            torch.set_num_threads(threads)
            found = [mixed() for _ in range(10)][-1]
            torch.set_num_threads(1)
            if not all(torch.equal(a, b) for a, b in zip(found, before, strict=True)):
                os._exit(1)
    os._exit(0)


@pytest.mark.skipif(not hasattr(os, "fork"), reason="this system has no fork")
def test_a_fork_mixes_like_its_parent() -> None:
    call_in_a_process(mix_in_forks)


@pytest.mark.parametrize(
    "file", sorted(Path(tk.__file__).parent.rglob("*.py")), ids=lambda p: p.name
)
def test_python_s_option_to_optimise_omits_no_check(file: Path) -> None:
    assert not [
        n.lineno for n in ast.walk(ast.parse(file.read_text())) if isinstance(n, ast.Assert)
    ]
