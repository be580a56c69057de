"""The old name and signatures of `backends.cpu`, kept for programs that use them."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from teleport_kernels.backends import cpu
from teleport_kernels.backends.cpu import available, consensus, function
from teleport_kernels.backends.reference import Step
from teleport_kernels.mixing import Mixing

__all__ = ["available", "consensus", "function", "mix", "prepare"]


def prepare(
    x: Tensor,
    mixing: Mixing,
    out: Tensor,
    *,
    source: Tensor | None = None,
    target: Tensor | None = None,
    pool: int = 0,
    **step: Any,
) -> Any:
    """Call `backends.cpu.prepare` with the fields of the step as keywords.

    Args:
        x: The rows, (n, P).
        mixing: The matrix W, (k, k).
        out: Receives the result, (m, P). It may be x.
        source: The rows of x that are read, (k,), or None for the first k.
        target: The rows of out that are written, (k,), or None for the first k.
        pool: The number of the library's own threads to use, or 0 for torch's.
        **step: The fields of a `Step`. Without `grad` there is no step.

    Returns:
        The argument of the C function.
    """
    return cpu.prepare(x, mixing, out, _make_step(step), source, target, pool=pool)


def mix(
    x: Tensor,
    mixing: Mixing,
    out: Tensor,
    *,
    source: Tensor | None = None,
    target: Tensor | None = None,
    **step: Any,
) -> None:
    """Call `backends.cpu.mix` with the fields of the step as keywords.

    Args:
        x: The rows, (n, P).
        mixing: The matrix W, (k, k).
        out: Receives the result, (m, P). It may be x.
        source: The rows of x that are read, (k,), or None for the first k.
        target: The rows of out that are written, (k,), or None for the first k.
        **step: The fields of a `Step`. Without `grad` there is no step.
    """
    cpu.mix(x, mixing, out, _make_step(step), source, target)


def _make_step(fields: dict[str, Any]) -> Step | None:
    return None if fields.get("grad") is None else Step(**fields)
