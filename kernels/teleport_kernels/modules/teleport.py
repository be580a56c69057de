"""Moves what is not in the rows between modules: buffers, and parameters that are not mixed."""

from __future__ import annotations

import copy
from collections.abc import Sequence

import torch
from torch import Tensor, nn

from teleport_kernels.modules.binding import Binding, Layout, is_within
from teleport_kernels.tensors import has_memory


class Luggage:
    """What the modules of a layout carry besides their rows, by module and name."""

    def __init__(self, binding: Binding, layout: Layout) -> None:
        self.layout, self._personal = layout, binding.personal
        self.parameters: list[dict[str, Tensor]] = []
        """All that move, also those in the rows."""
        self._unmixed: list[dict[str, Tensor]] = []
        self._layers: list[dict[str, nn.Module]] = []
        mixed = {name for block in layout.blocks for name in block.forms}
        for node, module in enumerate(binding.modules):
            moving = {name: p for name, p in module.named_parameters() if self._moves(name)}
            self.parameters.append(dict(moving))
            self._unmixed.append({name: p for name, p in moving.items() if name not in mixed})
            self._layers.append({n: each for n, each in module.named_modules() if self._moves(n)})
            self._check_same_parts(node)

    @torch.no_grad()
    def teleport(self, holders: Sequence[int], successors: Sequence[int]) -> None:
        """Give each successor the unmixed parameters, buffers and extra state of its holder."""
        copies: list[tuple[Tensor, Tensor]] = []
        assignments: list[tuple[nn.Module, str, Tensor | None]] = []
        extras: list[tuple[nn.Module, object]] = []
        for holder, successor in zip(holders, successors, strict=True):
            if holder == successor:
                continue
            copies += [(self._unmixed[successor][n], p) for n, p in self._unmixed[holder].items()]
            for prefix, source in self._layers[holder].items():
                target = self._layers[successor].get(prefix)
                if target is None or target is source:
                    continue
                # Buffers are looked up anew, since a forward pass may assign other tensors.
                for key, buffer in source._buffers.items():
                    old = target._buffers.get(key)
                    if old is buffer or not self._moves(f"{prefix}.{key}".removeprefix(".")):
                        continue
                    if old is not None and buffer is not None and _can_hold(old, buffer):
                        copies.append((old, buffer))
                    else:
                        assignments.append(
                            (target, key, None if buffer is None else buffer.clone())
                        )
                if type(source).get_extra_state is not nn.Module.get_extra_state:
                    extras.append((target, copy.deepcopy(source.get_extra_state())))

        copies = [(new, old) for new, old in copies if not _is_shared(new, old)]
        # A holder may be a successor too, so its values are put aside before any is written.
        written = {id(new) for new, _ in copies}
        values = [old.clone() if id(old) in written else old for _, old in copies]
        for (new, _), value in zip(copies, values, strict=True):
            new.copy_(value)
        for layer, key, buffer in assignments:
            layer._buffers[key] = buffer
        for layer, extra in extras:
            layer.set_extra_state(extra)

    def _moves(self, name: str) -> bool:
        return not self._personal or not is_within(name, self._personal)

    def _check_same_parts(self, node: int) -> None:
        """Refuse a module that could not receive the parameters of module 0."""
        first, other = ({(n, p.shape) for n, p in self._unmixed[i].items()} for i in (0, node))
        if odd := first ^ other:
            raise ValueError(
                f'modules 0 and {node} differ in "{min(odd)[0]}", so a model cannot move between '
                "them: give all modules the same layers, or name it in `personal`"
            )


def _can_hold(target: Tensor, source: Tensor) -> bool:
    """Tell whether a copy in place makes one buffer equal to another."""
    is_dense = target.layout == source.layout == torch.strided and 0 not in target.stride()
    return is_dense and (target.shape, target.dtype) == (source.shape, source.dtype)


def _is_shared(a: Tensor, b: Tensor) -> bool:
    """Tell whether two modules have the same tensor, or the same memory."""
    are_plain = a.layout == b.layout == torch.strided and has_memory(a) and has_memory(b)
    return a is b or (are_plain and a.data_ptr() == b.data_ptr())
