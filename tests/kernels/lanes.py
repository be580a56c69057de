"""The ops as `tk`, on the backend and device in the environment variables.

TELEPORT_KERNELS_BACKEND chooses the backend, as for users; TRITON_INTERPRET=1 runs Triton's kernels
on CPU tensors; TEST_DEVICE=cuda moves every argument there and every result back.
TEST_SCALE=small shrinks the tests of a device. TEST_CPP=missing hides the compiled C++.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import torch

import teleport_kernels
from teleport_kernels import Mixing, build
from teleport_kernels.backends import cpu
from teleport_kernels.catalog import OPS

if TYPE_CHECKING:
    from hypothesis import settings

DEVICE = os.environ.get("TEST_DEVICE", "cpu")
INTERPRETED = os.environ.get("TRITON_INTERPRET") == "1"
SMALL = os.environ.get("TEST_SCALE") == "small"

if os.environ.get("TEST_CPP") == "missing":
    # The C++ was compiled at installation, so hiding the compiler would change nothing.
    build.level = lambda: "another processor"
    # tiles of 24 columns, so that the narrow rows of tests have several, and a shorter last one
    cpu.RUN, cpu.EAGER_TILE = 24, 0

DTYPES = [torch.float32, torch.float64, torch.float16, torch.bfloat16]
if INTERPRETED:  # which cuts bfloat16 off where devices round: see test_triton.py
    DTYPES.remove(torch.bfloat16)


def examples(count: int) -> settings:
    """Draw this number of examples of a property, or a sixth of it in the interpreter, where each
    takes a hundred times as long. TEST_EXAMPLES=all draws all of them there, too. With
    TEST_SCALE=small, draw three: on a device, most examples compile a kernel."""
    from hypothesis import settings  # here, as the tests of a device do without

    if SMALL:
        return settings(deadline=None, max_examples=3)
    fewer = INTERPRETED and os.environ.get("TEST_EXAMPLES") != "all"
    return settings(deadline=None, max_examples=count // 6 if fewer else count)


def _here(op: Callable[..., Any]) -> Callable[..., Any]:
    if DEVICE == "cpu":
        return op

    @functools.wraps(op)
    def call(*args: Any, **kwargs: Any) -> Any:
        there = {id(value): _move(value) for value in (*args, *kwargs.values())}  # x may be out
        moved = {name: there[id(value)] for name, value in kwargs.items()}
        result = op(*(there[id(value)] for value in args), **moved)
        for name in ("out", "momentum"):
            if kwargs.get(name) is not None:
                kwargs[name].copy_(moved[name])
        if isinstance(result, tuple):
            return tuple(part.cpu() for part in result)
        return kwargs["out"] if kwargs.get("out") is not None else result.cpu()

    return call


def _move(value: Any) -> Any:
    return value.to(DEVICE) if isinstance(value, torch.Tensor | Mixing) else value


tk = SimpleNamespace(**{name: _here(getattr(teleport_kernels, name)) for name in OPS})
tk.block_diag = teleport_kernels.block_diag
