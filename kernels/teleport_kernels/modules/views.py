"""Flat rows, with a view for each parameter of a module. They hold values, gradients or momenta."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import accumulate, chain
from typing import NamedTuple

import torch
from torch import Tensor
from torch.utils.dlpack import from_dlpack, to_dlpack  # type: ignore[attr-defined]

from teleport_kernels.backends import cpu

GPU_ALIGNMENT = 16
"""In bytes. The kernels of `torch.compile` assume that a parameter begins at a multiple of it."""


class Form(NamedTuple):
    """How a parameter lies in a row."""

    shape: torch.Size
    dtype: torch.dtype
    device: torch.device
    strides: tuple[int, ...]
    """Those of a copy without gaps, so that `channels_last` is kept."""

    @classmethod
    def of(cls, tensor: Tensor) -> Form:
        """Describe a parameter."""
        dense = tensor if tensor.is_contiguous() else torch.empty_like(tensor)
        return cls(tensor.shape, tensor.dtype, tensor.device, dense.stride())


class Rows:
    """So many rows of zeros for parameters of one dtype and device, given by name."""

    def __init__(self, forms: Mapping[str, Form], count: int) -> None:
        _, dtype, device, _ = next(iter(forms.values()))
        unit = 1 if device.type == "cpu" else GPU_ALIGNMENT // dtype.itemsize
        sizes = [-(-form.shape.numel() // unit) * unit for form in forms.values()]
        *offsets, width = accumulate(sizes, initial=0)
        with torch.inference_mode(False):  # or they could not be written outside of it
            like = torch.empty(0, width, dtype=dtype, device=device)
            self.tensor = cpu.new_rows(like, count).zero_()
            """(count, P)."""
            self.stacks = [
                self.tensor.as_strided((count, *form.shape), (width, *form.strides), offset)
                for form, offset in zip(forms.values(), offsets, strict=True)
            ]
            """For each parameter, its columns as a tensor (count, ...)."""
            self.columns = list(map(flatten, self.stacks))
            """The same as (count, size)."""
            self.views = by_row(self.stacks)
            """The parameters of all rows. Hand out only aliases, since `.data = ` moves a view."""


def flatten(stack: Tensor) -> Tensor:
    """View a tensor (k, ...) whose rows have no gaps as (k, size), in the order of its memory."""
    return stack.as_strided((len(stack), stack.shape[1:].numel()), (stack.stride(0), 1))


def by_row(stacks: Sequence[Tensor]) -> list[Tensor]:
    """Cut tensors (k, ...) into views: row 0 of each, then row 1 of each, and so on."""
    return list(chain.from_iterable(zip(*map(torch.unbind, stacks), strict=True)))


def lend(view: Tensor) -> Tensor:
    """Return an alias whose storage is only this view's memory.

    With the storage of the rows, `torch.save` of one module would write all of them, and its
    `share_memory` would move them.
    """
    if not (view.is_cpu or view.is_cuda):  # where a storage may not begin within an allocation
        return view.detach()
    with torch.inference_mode(False):
        return from_dlpack(to_dlpack(view))


def take_in(views: Sequence[Tensor], tensors: Sequence[Tensor | None]) -> list[int]:
    """Copy into each view its tensor, or zeros for None. Return the positions that were written."""
    # All are read before the first is written, since a tensor may be an alias of another view.
    values = {
        i: None if tensor is None else tensor.detach().to_dense().clone()
        for i, (view, tensor) in enumerate(zip(views, tensors, strict=True))
        if tensor is None or not _is_alias(tensor, view)
    }
    for i, value in values.items():
        if value is None:
            views[i].zero_()
        else:
            views[i].copy_(value)
    return list(values)


def _is_alias(tensor: Tensor, view: Tensor) -> bool:
    if tensor.layout != torch.strided:
        return False
    return tensor.data_ptr() == view.data_ptr() and tensor.stride() == view.stride()
