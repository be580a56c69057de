"""The rows on which an optimiser calls the kernel: values, gradients and momenta."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import cast

import torch
from torch import Tensor

from teleport_kernels import ops
from teleport_kernels.mixing import Mixing
from teleport_kernels.modules.binding import Binding
from teleport_kernels.modules.gradients import GradientRows
from teleport_kernels.modules.groups import NO_GROUP, Group, Options
from teleport_kernels.modules.momenta import MomentumRows


class Workspace:
    """All that depends on the layout of the rows. A new layout needs a new workspace.

    Args:
        binding: The rows of all n modules. A block's group is the number of each module's group.
        matrices: Those of the rounds, (k, k).
        members: The optimiser's parameters by module and name, the frozen ones too.
    """

    def __init__(
        self, binding: Binding, matrices: Sequence[Mixing], members: list[dict[str, Tensor]]
    ) -> None:
        self.binding, self.values, self.members = binding, binding.rows, members
        self._groups = [cast("tuple[int, ...]", block.group) for block in binding.blocks]
        for block, groups in zip(binding.blocks, self._groups, strict=True):
            if NO_GROUP in groups:
                raise ValueError(
                    f'"{next(iter(block.forms))}" of module {groups.index(NO_GROUP)} is in no '
                    "group, unlike that of another module: pass the parameters of all modules"
                )
        self._is_uniform = [len(set(groups)) == 1 for groups in self._groups]
        self._block_of = [b for b, block in enumerate(binding.blocks) for _ in block.forms]
        self._k = matrices[0].n_rows
        devices = {rows.device for rows in self.values.tensors}
        self._matrices = {device: [each.to(device) for each in matrices] for device in devices}
        self.gradients = GradientRows(binding.blocks, self._k, binding.whole.bound)
        for of_module in members:
            for p in of_module.values():
                if not p.requires_grad:  # clipping would count its last gradient for ever
                    p.grad = None

    @functools.cached_property
    def momenta(self) -> MomentumRows:
        """Allocated when a step first needs them."""
        return MomentumRows(self.binding.blocks, self._k)

    def options(self, groups: Sequence[Group], holders: Sequence[int]) -> list[Options]:
        """Read the hyperparameters of each block from the groups of the active modules."""
        return [
            Options.of(groups[numbers[0]])
            if is_uniform
            else Options.of_rows([groups[numbers[node]] for node in holders], rows.device)
            for numbers, is_uniform, rows in zip(
                self._groups, self._is_uniform, self.values.tensors, strict=True
            )
        ]

    def step(
        self,
        active: Sequence[Tensor],
        options: Sequence[Options],
        t: int,
        moves: Sequence[Sequence[int]] | None,
    ) -> None:
        """Call the kernel for each block.

        Args:
            active: The parameters of the active modules.
            options: Those of each block.
            t: The number of the round.
            moves: The k holders and their k successors, or None without a teleport.
        """
        unreached = self.gradients.collect(active)
        restores = [self._hold_still(i, active[i], options) for i in unreached]
        nodes = None if moves is None else torch.tensor(moves, device="cpu")
        for b, (x, each) in enumerate(zip(self.values.tensors, options, strict=True)):
            device = x.device
            matrices = self._matrices[device]
            source = target = None
            if nodes is not None:
                source, target = nodes.to(device, non_blocking=True).unbind()
            ops.sgd_mix(
                x,
                self.gradients.rows.tensors[b],
                matrices[t % len(matrices)],
                lr=each.lr,
                momentum=self.momenta.rows.tensors[b] if each.has_momentum else None,
                beta=each.beta,
                nesterov=each.nesterov and each.has_momentum,
                weight_decay=each.weight_decay,
                source=source,
                target=target,
                out=x,
                validate=False,
            )
        for restore in restores:
            restore()

    def _hold_still(self, i: int, p: Tensor, options: Sequence[Options]) -> Callable[[], None]:
        """Make the step of the i-th active parameter zero. Return what undoes this after the step.

        The kernel steps whole rows, so the momentum is put aside, and the gradient cancels the
        weight decay. A gradient that was written by hand is kept; the device tells by itself.
        """
        each = options[self._block_of[i % len(self._block_of)]]
        grad = self.gradients.views[i]
        is_missing = ~grad.any()
        if each.weight_decay:
            torch.where(is_missing, -each.weight_decay * p.detach(), grad, out=grad)
        if each.has_momentum:
            momentum = self.momenta.views[i]
            before = momentum.clone()
            momentum.masked_fill_(is_missing, 0)

        def restore() -> None:
            if each.weight_decay:
                grad.masked_fill_(is_missing, 0)
            if each.has_momentum:
                torch.where(is_missing, before, momentum, out=momentum)

        return restore
