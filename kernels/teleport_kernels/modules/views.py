"""Flat rows, with a view for each parameter of a module. They hold values, gradients or momenta."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterable, Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.utils.dlpack import from_dlpack, to_dlpack  # type: ignore[attr-defined]

from teleport_kernels.backends import cpu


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


class Block(NamedTuple):
    """Parameters of one dtype, device and group. They share a tensor, and so a call of a kernel."""

    group: Hashable
    forms: dict[str, Form]

    def views(self, row: Tensor) -> list[Tensor]:
        """Cut a row, (P,), into the parameters."""
        parts = row.split_with_sizes([form.shape.numel() for form in self.forms.values()])
        return [
            part.as_strided(form.shape, form.strides)
            for part, form in zip(parts, self.forms.values(), strict=True)
        ]

    def zeros(self, count: int) -> Tensor:
        """Allocate so many rows, (count, P)."""
        first = next(iter(self.forms.values()))
        width = sum(form.shape.numel() for form in self.forms.values())
        like = torch.empty(0, width, dtype=first.dtype, device=first.device)
        return cpu.new_rows(like, count).zero_()


def find_blocks(forms: Mapping[str, Form], groups: Mapping[str, Hashable]) -> list[Block]:
    """Sort parameters, by name, into as few blocks as possible."""
    blocks: dict[tuple[Hashable, ...], dict[str, Form]] = defaultdict(dict)
    for name, form in forms.items():
        blocks[groups.get(name), form.dtype, form.device][name] = form
    return [Block(group, members) for (group, *_), members in blocks.items()]


class Rows:
    """A tensor of rows for each block, which begin as zeros."""

    def __init__(self, blocks: Sequence[Block], count: int) -> None:
        self.tensors: list[Tensor] = []
        self.views: list[list[Tensor]] = [[] for _ in range(count)]
        """By row, the parameters of all blocks. Hand out only aliases, since `.data = ` would move
        a view elsewhere."""
        with torch.inference_mode(False):  # or they could not be written outside of it
            for block in blocks:
                self.tensors.append(block.zeros(count))
                for views, row in zip(self.views, self.tensors[-1], strict=True):
                    views += block.views(row)

    def views_of(self, rows: Iterable[int]) -> list[Tensor]:
        """List the views of some rows, row after row."""
        return [view for row in rows for view in self.views[row]]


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
