"""The step of torch's SGD and the gossip, as one call of `sgd_mix` for each block of rows."""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from teleport_kernels import ops
from teleport_kernels.graphs.sequence import on_device
from teleport_kernels.mixing import Mixing
from teleport_kernels.modules.binding import NO_GROUP, Binding, Block, Layout, is_within
from teleport_kernels.modules.groups import BoundOptimizer
from teleport_kernels.modules.momenta import BUFFER, Momenta
from teleport_kernels.modules.options import Options, check_new


class FusedSGD(BoundOptimizer):
    """What `GossipSGD` and the SGD of `Nodes` share."""

    _KEPT: tuple[str, ...] = (*BoundOptimizer._KEPT, "_momenta", "_unmixed_without_group")

    def _bind(self, binding: Binding) -> None:
        self._momenta = Momenta()
        self._unmixed_without_group: Collection[str] = ()
        """The names of the parameters that are only mixed if they are in a group."""
        super()._bind(binding)

    def _sgd_mix(
        self,
        layout: Layout,
        options: Mapping[Block, Options],
        mixing: Mixing,
        holders: list[int] | None = None,
        successors: list[int] | None = None,
    ) -> None:
        """Compute `x[successors[a]] = sum_b W[a, b] (x[holders[b]] - lr u_b)`; None is all rows."""
        moves = None if holders is None else torch.tensor([holders, successors], device="cpu")
        for block in layout.blocks:
            x, W = block.values.tensor, on_device(mixing, block.device)
            source, target = (
                (None, None) if moves is None else moves.to(x.device, non_blocking=True)
            )
            if block not in options:  # it is frozen, or another optimiser has stepped it
                ops.teleport_mix(x, W, source, target, out=x, validate=False)
                continue
            each = options[block]
            with _rows_of_step(block, block.parameters_of(holders), each) as parts:
                for x, grad, momentum in parts:
                    ops.sgd_mix(
                        x,
                        grad,
                        W,
                        lr=each.lr,
                        momentum=momentum,
                        beta=each.beta,
                        nesterov=each.nesterov and each.has_momentum,
                        weight_decay=each.weight_decay,
                        source=source,
                        target=target,
                        out=x,
                        validate=False,
                    )
        layout.mark_written(successors if holders is None else {*holders, *(successors or ())})

    def _prepare(self, layout: Layout, holders: Sequence[int] | None) -> dict[Block, Options]:
        """Return the hyperparameters of the blocks that take a step, and gather their momenta."""
        options = {}
        for block in layout.blocks:
            if block.has_one_group:
                options[block] = Options.of(self.param_groups[block.groups[0]])
            elif block.groups:
                numbers = block.groups if holders is None else [block.groups[i] for i in holders]
                groups = [self.param_groups[number] for number in numbers]
                options[block] = Options.of_rows(groups, block.device)
        if blocks := [block for block, each in options.items() if each.has_momentum]:
            self._momenta.collect(self.state, blocks, holders)
        return options

    def _state_with_momenta(self, holders: Sequence[int] | None) -> dict[str, Any]:
        """Return torch's state dict, with an entry for each parameter if there are momenta.

        `torch.distributed.checkpoint` only loads into tensors that a fresh optimiser has, and
        refuses a state in which a parameter is missing.
        """
        self._prepare(self._rebind(), holders)
        state: dict[str, Any] = super().state_dict()
        if state["state"]:
            numbers = (number for group in state["param_groups"] for number in group["params"])
            state["state"] = {number: state["state"].get(number, {}) for number in numbers}
        return state

    def _load_state(self, state_dict: dict[str, Any]) -> None:
        """Load torch's state dict. Torch keeps its tensors, which another optimiser may write."""
        self._rebind()
        super().load_state_dict(state_dict)
        for p, entry in list(self.state.items()):
            if entry.get(BUFFER) is None:
                del self.state[p]
            else:
                entry[BUFFER] = entry[BUFFER].clone()

    def _reset_gradients(self, set_to_none: bool) -> None:
        if not set_to_none:
            super()._reset_gradients(set_to_none)
            return
        for group in self.param_groups:  # without torch's profiler, which small models would notice
            for p in group["params"]:
                p.grad = None

    def _check_group(self, group: Mapping[str, Any]) -> None:
        check_new(group)

    def _regroup(self) -> None:
        numbers: dict[str, dict[int, int]] = defaultdict(dict)
        for number, places in enumerate(self._places):
            for node, name, _ in places:
                if not is_within(name, self._binding.personal):
                    numbers[name][node] = number
        nodes = range(len(self._binding.modules))
        groups = {
            name: tuple(by_node.get(node, NO_GROUP) for node in nodes)
            for name, by_node in numbers.items()
        }
        self._binding.regroup(groups, {*self._unmixed_without_group} - numbers.keys())


@contextlib.contextmanager
def _rows_of_step(
    block: Block, parameters: Sequence[Tensor], options: Options
) -> Iterator[Iterable[tuple[Tensor, Tensor, Tensor | None]]]:
    """Give the values, gradients and momenta of the active parameters, for each call of the kernel.

    The kernel steps whole rows. So for a parameter without a gradient, the momentum is put aside
    meanwhile, and a made-up gradient cancels the weight decay.
    """
    momenta = block.momenta if options.has_momentum else None
    if stacked := block.gradients.stacked(parameters):
        columns = momenta.columns if momenta else [None] * len(stacked)
        yield zip(block.values.columns, stacked, columns, strict=True)
        return
    missing = block.gradients.collect(parameters)
    gradients = block.gradients.rows
    for i in missing:
        if options.weight_decay:
            torch.mul(parameters[i], -options.weight_decay, out=gradients.views[i])
        else:
            gradients.views[i].zero_()
    put_aside = [(momenta.views[i], momenta.views[i].clone()) for i in missing] if momenta else []
    for momentum, _ in put_aside:
        momentum.zero_()
    try:
        yield [(block.values.tensor, gradients.tensor, momenta.tensor if momenta else None)]
    finally:
        for momentum, before in put_aside:
            momentum.copy_(before)
