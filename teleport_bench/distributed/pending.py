"""Tensors whose values are still on their way, so that a step can go on until it needs them."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor
from torch.utils._pytree import tree_map

from teleport_bench.distributed.in_flight import MAX_DEPTH, InFlight, Later
from teleport_bench.steps.torch_watch import unwatched

READS_FORM = {
    *(getattr(Tensor, name).__get__ for name in ("shape", "dtype", "device", "ndim")),
    *(Tensor.__len__, Tensor.size, Tensor.dim, Tensor.numel),
}
"""The functions of torch that need no values."""


class Gap(NamedTuple):
    """Consecutive columns of a matrix, and their future values."""

    start: int
    stop: int
    values: Later[Tensor]


class Pending(Tensor):
    """A matrix with gaps. Any function of torch first waits for them, and then sees a plain tensor.

    A built-in step also copies, reads and assigns slices of columns without waiting. Such a slice
    is no view, and earlier views miss an assignment, so a user's step waits for these too.

    Only the thread of the rounds touches it. Other threads get a `Snapshot`.
    """

    tb_plain: Tensor
    """A plain tensor with the same memory, whose gaps hold arbitrary values."""
    tb_gaps: list[Gap]
    tb_flight: InFlight

    @classmethod
    def __torch_function__(
        cls,
        func: Callable[..., Any],
        types: object,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        if func in READS_FORM:
            return func(memory_of(args[0]), *args[1:], **kwargs or {})
        if func in BY_COLUMNS and not kwargs and _works_by_columns(*args):
            return BY_COLUMNS[func](*args)
        return _call_with_values(func, args, kwargs)

    @classmethod
    def __torch_dispatch__(  # type: ignore[override]
        cls,
        func: Callable[..., Any],
        types: object,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        # torch.tensor, TorchScript and others bypass `__torch_function__`
        return _call_with_values(func, args, kwargs)


def _call_with_values(
    func: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any] | None
) -> Any:
    args, kwargs = tree_map(complete, (tuple(args), dict(kwargs or {})))
    with torch._C.DisableTorchFunctionSubclass():  # one in a user's container is dispatched
        return func(*args, **kwargs or {})


def pending(flight: InFlight, values: Later[Tensor], shape: Sequence[int], like: Tensor) -> Tensor:
    """Return a tensor of a shape and of the dtype of `like`, whose values come later."""
    if len(shape) != 2:
        return flight.wait(values).clone()
    return _with_gaps(flight, torch.empty(shape, dtype=like.dtype), [Gap(0, shape[1], values)])


def _with_gaps(flight: InFlight, plain: Tensor, gaps: list[Gap]) -> Tensor:
    x = Tensor._make_subclass(Pending, plain)
    x.tb_plain, x.tb_gaps, x.tb_flight = plain, gaps, flight
    return complete(x) if any(gap.values.depth > MAX_DEPTH for gap in gaps) else x


def memory_of[T](x: T) -> T:
    """Return a plain tensor of the same form, whose values may be missing."""
    return cast(T, x.tb_plain) if isinstance(x, Pending) else x


def complete[T](x: T) -> T:
    """Wait for the values of a `Pending`, and return them. Anything else is returned as it is."""
    if isinstance(x, Pending):
        for gap in x.tb_gaps:
            x.tb_flight.wait(gap.values)
    return arrived(x)


def arrived[T](x: T) -> T:
    """Fill the gaps whose values exist by now, and return a plain tensor if none is left."""
    if not isinstance(x, Pending):
        return x
    gaps = []
    for gap in x.tb_gaps:
        if gap.values.is_done:
            with unwatched():
                x.tb_plain[:, gap.start : gap.stop] = gap.values()
        else:
            gaps.append(gap)
    x.tb_gaps = gaps
    return x if gaps else cast(T, x.tb_plain)


def _gaps_in(x: Tensor, start: int, stop: int) -> list[Gap]:
    """Return the parts of a matrix's gaps within some columns, counted from the first of these."""
    gaps = []
    for gap in x.tb_gaps if isinstance(x, Pending) else ():
        first, end = max(gap.start, start), min(gap.stop, stop)
        if first < end:
            values = gap.values
            if (first, end) != (gap.start, gap.stop):
                cut = functools.partial(_cut, values, first - gap.start, end - gap.start)
                values = cast(Pending, x).tb_flight.result(cut, values.depth + 1)
            gaps.append(Gap(first - start, end - start, values))
    return gaps


def _cut(values: Later[Tensor], start: int, stop: int) -> Tensor:
    return values()[:, start:stop].contiguous()


class Snapshot:
    """The values of a tensor or of some of its columns, whatever happens to it afterwards.

    Any thread may call it, which waits for the values and returns them. Nobody may change them.
    """

    def __init__(self, x: Tensor, columns: tuple[int, int] | None = None) -> None:
        x = arrived(x)
        plain = memory_of(x)
        if columns:
            plain = plain[:, slice(*columns)]
        self._gaps = _gaps_in(x, *columns or (0, plain.shape[1])) if isinstance(x, Pending) else []
        is_one_gap = [gap[:2] for gap in self._gaps] == [(0, *plain.shape[1:])]
        self._known = None if is_one_gap else plain.clone(memory_format=torch.contiguous_format)
        self.is_complete = not self._gaps
        self.depth = 1 + max((gap.values.depth for gap in self._gaps), default=-1)
        """The `Later.depth` of what is computed from it."""

    def __call__(self) -> Tensor:
        if self._known is None:
            return self._gaps[0].values()
        for gap in self._gaps:
            self._known[:, gap.start : gap.stop] = gap.values()
        return self._known


def by_columns(function: Callable[..., Tensor], tensors: Sequence[Tensor]) -> Tensor:
    """Apply an elementwise function to matrices with a `Pending`: now, and later to their gaps."""
    waiting = [x for x in tensors if isinstance(x, Pending)]
    flight = waiting[0].tb_flight
    result = torch.empty_like(waiting[0].tb_plain)
    edges = {edge for x in waiting for gap in x.tb_gaps for edge in gap[:2]}
    gaps = []
    for start, stop in itertools.pairwise(sorted({0, result.shape[1], *edges})):
        parts = [Snapshot(x, (start, stop)) for x in tensors]
        compute = functools.partial(_apply, function, parts)
        if all(part.is_complete for part in parts):
            result[:, start:stop] = compute()
        else:
            gaps.append(Gap(start, stop, flight.result(compute, max(p.depth for p in parts))))
    return _with_gaps(flight, result, gaps)


def _apply(function: Callable[..., Tensor], parts: Sequence[Snapshot]) -> Tensor:
    return function(*(part() for part in parts))


# Slices of columns in built-in steps


def _works_by_columns(x: Tensor, *arguments: Any) -> bool:
    """Whether a built-in step calls `x.clone()`, reads `x[:, a:b]`, or assigns a matrix to it."""
    waiting = [each for each in (x, *arguments) if isinstance(each, Pending)]
    if not waiting or not waiting[0].tb_flight.is_built_in:
        return False
    match arguments:
        case ():
            return True
        case ((slice(start=None, stop=None, step=None), slice(step=None)) as index, *values):
            shape = memory_of(x)[index].shape
            return len(shape) == 2 and all(getattr(v, "shape", None) == shape for v in values)
    return False


def _clone(x: Pending) -> Tensor:
    return arrived(_with_gaps(x.tb_flight, x.tb_plain.clone(), x.tb_gaps))


def _read(x: Pending, index: tuple[slice, slice]) -> Tensor:
    arrived(x)
    start, stop, _ = index[1].indices(x.tb_plain.shape[1])
    gaps = _gaps_in(x, start, stop)
    return _with_gaps(x.tb_flight, x.tb_plain[index].clone(), gaps) if gaps else x.tb_plain[index]


def _assign(x: Tensor, index: tuple[slice, slice], values: Tensor) -> None:
    values = arrived(values)
    plain = memory_of(x)
    start, stop, _ = index[1].indices(plain.shape[1])
    gaps = [*_gaps_in(x, 0, start), *_shifted(_gaps_in(x, stop, plain.shape[1]), stop)]
    plain[index] = memory_of(values)
    if isinstance(values, Pending):
        gaps += _shifted(values.tb_gaps, start)
        if not isinstance(x, Pending):  # the step keeps its object, as with torch's lazy parameters
            plain = x.detach()
            x.__class__ = Pending
            vars(x).update(tb_plain=plain, tb_flight=values.tb_flight)
    if isinstance(x, Pending):
        x.tb_gaps = gaps


def _shifted(gaps: Sequence[Gap], by: int) -> list[Gap]:
    return [Gap(start + by, stop + by, values) for start, stop, values in gaps]


BY_COLUMNS: dict[Any, Callable[..., Any]] = {
    Tensor.clone: _clone,
    Tensor.__getitem__: _read,
    Tensor.__setitem__: _assign,
}
