"""The backends, whose results have the same bits, and the choice of one for each call.

triton: fused kernels on CUDA (for tests also on the CPU, in Triton's interpreter).
cpu: one compiled pass over memory, or the same in torch without a compiler.
reference: the definition, on any device.

The backend is chosen by the argument `backend`, or else by the context `backend(..)`, the
environment variable TELEPORT_KERNELS_BACKEND, or the device ("triton" on CUDA, "cpu" on the CPU),
in this order. If a backend has no function for an op, `reference` computes it. A CUDA device only
chooses Triton after it has passed a trial there (trial.py).
"""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import os
import warnings
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Any

import torch
from torch import Tensor

from teleport_kernels import checks
from teleport_kernels.backends import cpu, reference, trial
from teleport_kernels.backends.reference import NO_STEP, Step
from teleport_kernels.mixing import Mixing
from teleport_kernels.tensors import is_plain

NAMES = ("triton", "cpu", "reference")
VARIABLE = "TELEPORT_KERNELS_BACKEND"

_context: ContextVar[str | None] = ContextVar("teleport_kernels.backend", default=None)
_variable = (
    functools.partial(os.environ._data.get, os.environ.encodekey(VARIABLE))
    if hasattr(os.environ, "_data")  # a program may have replaced it by a dict
    else functools.partial(os.getenv, VARIABLE)
)
"""Reads VARIABLE. `os.environ.get` takes a tenth of a small mix, as it raises and catches."""


@contextlib.contextmanager
def backend(name: str) -> Iterator[None]:
    """Use this backend for the calls inside: "triton", "cpu" or "reference"."""
    token = _context.set(known(name, "the context"))
    try:
        yield
    finally:
        _context.reset(token)


def known(name: str, where: str) -> str:
    """Return the name of a backend. Raises ValueError for an unknown name."""
    if not isinstance(name, str) or name not in NAMES:
        raise ValueError(f'unknown backend "{name}" in {where}, expected one of {", ".join(NAMES)}')
    return name


def choose(device: torch.device, argument: str | None = None) -> str:
    """Return the name of the backend for a device. Raises ValueError if the requested one cannot
    run."""
    if argument:
        name = known(argument, "the argument")
    elif (context := _context.get()) is not None:
        name = context
    elif variable := os.environ.get(VARIABLE):
        name = known(variable, VARIABLE)
    else:
        return _default(device)
    if name == "cpu" and device.type != "cpu":
        raise ValueError(f'backend "cpu" is for CPU tensors, got tensors on {device}')
    if name == "triton":
        if not _has_triton():
            raise ValueError('backend "triton" needs the package triton: pip install triton')
        if device.type == "cpu" and os.environ.get("TRITON_INTERPRET") != "1":
            raise ValueError(
                'backend "triton" on CPU tensors only runs in Triton\'s interpreter: move them to '
                "CUDA, or start the process with TRITON_INTERPRET=1"
            )
    return name


def function(name: str, device: torch.device, backend: str | None) -> Any:
    """Return the backend's function of this name, or else the function of `reference`."""
    return getattr(_module(choose(device, backend)), name, None) or getattr(reference, name)


@functools.cache  # it is called for every mix
def _module(name: str) -> Any:
    if name == "triton":
        from teleport_kernels.backends import triton  # imported here, as it may be missing

        return triton
    return cpu if name == "cpu" else reference


def mix(
    x: Tensor,
    mixing: Mixing,
    out: Tensor | None,
    step: Step | None,
    source: Tensor | None,
    target: Tensor | None,
    *,
    validate: bool,
    backend: str | None,
) -> Tensor:
    """Check memory and indices, call `reference.mix` of the chosen backend, and return out.

    The shapes are checked already. out None: a new (k, P) tensor. validate: check the values of
    source and target.
    """
    run = function("mix", x.device, backend)
    grad, lr, momentum, *_ = step or NO_STEP
    tensors = {"x": x, "grad": grad, "lr": lr, "source": source, "target": target}
    tensors |= {"momentum": momentum, "out": out}
    memory = checks.check_memories(**tensors)
    source, target = (i if i is None else i.contiguous() for i in (source, target))
    if validate and not (x.is_cuda and torch.cuda.is_current_stream_capturing()):
        if source is not None:
            checks.check_source(source, x)
        if target is not None and out is not None:
            checks.check_target(target, out)
    checks.check_written("out", tensors, memory)
    checks.check_written("momentum", tensors, memory)
    mixed = x.new_empty(mixing.n_rows, x.shape[1]) if out is None else out
    run(x, mixing, mixed, step, source, target)
    written = [tensor for tensor in (out, momentum) if tensor is not None]
    if written:  # through their addresses: a derivative that keeps them must notice it
        torch.autograd.graph.increment_version(written)
    return mixed


def gossip(x: Tensor, mixing: Mixing, out: Tensor | None) -> Tensor | None:
    """Compute `ops.gossip_mix` of plain tensors with few checks, since all checks take longer than
    a small mix.

    Returns None, and writes nothing, if the call needs another path, or may have to be refused.
    """
    if _context.get() is not None or _variable():
        return None
    if type(mixing) is not Mixing or not is_plain(x):
        return None
    mix_plain = cpu.mix_plain if x.is_cpu else _mix_plain(x.device)
    first = x.data_ptr()
    if mix_plain is None or first % x.itemsize:
        return None
    if out is None:
        mixed = torch.empty_like(x)
    elif out.is_inference():
        return None
    else:
        if out is not x:
            if not is_plain(out) or out.dtype != x.dtype or out.shape != x.shape:
                return None
            to = out.data_ptr()
            if 0 < abs(to - first) < x.nbytes or to % x.itemsize or out.device != x.device:
                return None
        mixed = out
    mixing.check_unchanged()
    if not mix_plain(x, mixing, mixed):
        return None
    if out is not None:
        torch.autograd.graph.increment_version(out)
    return mixed


def differences(x: Tensor, mixing: Mixing, out: Tensor | None, backend: str | None) -> Tensor:
    """Check memory, call `reference.differences` of the chosen backend, and return out.

    The shapes are checked already. out None: a new (k, P) tensor.
    """
    run = function("differences", x.device, backend)
    tensors = {"x": x, "out": out}
    checks.check_written("out", tensors, checks.check_memories(**tensors))
    result = x.new_empty(x.shape) if out is None else out
    run(x, mixing, result)
    if out is not None:
        torch.autograd.graph.increment_version(out)
    return result


def consensus(x: Tensor, starts: Tensor, backend: str | None) -> tuple[Tensor, Tensor]:
    """Call `reference.consensus` of the chosen backend."""
    checks.check_memories(x=x)
    result: tuple[Tensor, Tensor] = function("consensus", x.device, backend)(x, starts)
    return result


_defaults: dict[torch.device, str] = {}
"""The backend of each CUDA device that has been used."""


def _default(device: torch.device) -> str:
    """Return the backend of a device. At its first use, warn if Triton does not work there."""
    if name := _defaults.get(device):
        return name
    if device.type != "cuda":  # AMD's devices have this name too
        return "cpu" if device.type == "cpu" else "reference"
    if not _has_triton():
        fault: str | None = "the package triton is missing. To speed it up, run pip install triton"
    elif not torch.cuda.is_available() or torch.cuda.is_current_stream_capturing():
        return "triton"  # no trial is possible now
    else:
        fault = trial.triton_fault(device)
    _defaults[device] = "reference" if fault else "triton"
    if fault:
        warnings.warn(
            "teleport_kernels: mixing on CUDA in plain torch, several times slower, with the "
            f"same results, since {fault}.",
            RuntimeWarning,
            stacklevel=2,
        )
    return _defaults[device]


def _mix_plain(device: torch.device) -> Callable[[Tensor, Mixing, Tensor], bool] | None:
    """Return the function of the device's backend, if it has one."""
    return getattr(_module(_default(device)), "mix_plain", None)


@functools.cache
def _has_triton() -> bool:
    return importlib.util.find_spec("triton") is not None
