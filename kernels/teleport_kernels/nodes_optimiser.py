"""The optimisers of `Nodes`: a torch optimiser whose step also ends the round."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from teleport_kernels import ops
from teleport_kernels.graphs.sequence import on_device
from teleport_kernels.mixing import Mixing
from teleport_kernels.modules.binding import Binding
from teleport_kernels.modules.groups import BoundOptimizer
from teleport_kernels.modules.momenta import BUFFER
from teleport_kernels.modules.options import is_supported
from teleport_kernels.optimiser import FusedSGD
from teleport_kernels.rounds import Rounds, refuse_capture
from teleport_kernels.tensors import shown


@dataclass
class Training:
    """What the nodes and their optimiser share."""

    binding: Binding
    rounds: Rounds
    steps_in_round: int = 0
    """The local steps that were taken since the last gossip."""
    has_optimiser: bool = False

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"has_optimiser": False}  # a copy of the optimiser sets it again


class EndsRounds(BoundOptimizer):
    """Counts the local steps, and ends the round with the last. Implement `_take_step`."""

    _KEPT_OF_NODES = "_training", "_local_steps", "_gossip_state"

    def _attach(self, training: Training, local_steps: int, gossip_state: Sequence[str]) -> None:
        self._training, self._local_steps, self._gossip_state = training, local_steps, gossip_state
        self._bind(training.binding)
        # A GradScaler then skips the whole round, as it does with any other optimiser.
        self._step_supports_amp_scaling = False
        self._rebind()
        training.has_optimiser = True

    def __getstate__(self) -> dict[str, Any]:
        return super().__getstate__() | {name: getattr(self, name) for name in self._KEPT_OF_NODES}

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__(state)
        self._training.has_optimiser = True

    def _step_of_round(
        self, closure: Callable[[], Any] | None, active: Iterable[int] | None
    ) -> Any:
        """Take a local step, and if it is the last of the round, gossip and teleport."""
        refuse_capture()
        training, rounds = self._training, self._training.rounds
        if closure is None and self._is_probe():
            return self._take_step(None, None)
        if training.steps_in_round + 1 < self._local_steps:
            if active is not None:
                raise ValueError(
                    f"the nodes only change after {self._local_steps} local steps: pass `active` "
                    "to the last step of a round"
                )
            loss = self._take_step(closure, None)
            training.steps_in_round += 1
            return loss
        successors = rounds.successors(active)
        loss = self._take_step(closure, rounds.mixing())
        # The teleport copies nothing: the modules stay in their rows, and get other nodes.
        rounds.advance(successors)
        training.steps_in_round = 0
        return loss

    def _take_step(self, closure: Callable[[], Any] | None, W: Mixing | None) -> Any:
        """Take the step of each module, and gossip unless W is None. Return the closure's loss."""
        raise NotImplementedError

    def _refuse_state(self, key: str, keys: Iterable[str]) -> None:
        raise ValueError(
            f"gossip_state names {shown(key)}, but the state of this optimiser has {sorted(keys)}"
        )


class SGD(EndsRounds, FusedSGD, torch.optim.SGD):
    """Torch's SGD, with the step and the gossip in one kernel."""

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def step(
        self, closure: Callable[[], Any] | None = None, *, active: Iterable[int] | None = None
    ) -> Any:
        """Take the local steps, gossip and teleport. `active` chooses the next nodes."""
        return self._step_of_round(closure, active)

    def state_dict(self) -> dict[str, Any]:
        """Return the state of torch's SGD."""
        return self._state_with_momenta(None)

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Go on from a state of torch's SGD."""
        self._load_state(state_dict)

    @functools.cached_property
    def _no_gossip(self) -> Mixing:
        return Mixing.identity(self._training.rounds.k)

    def _take_step(self, closure: Callable[[], Any] | None, W: Mixing | None) -> Any:
        with torch.enable_grad():
            loss = None if closure is None else closure()
        with torch.no_grad():
            layout = self._rebind()
            options = self._prepare(layout, None)
            with_momentum = [block for block, each in options.items() if each.has_momentum]
            for key in self._gossip_state:
                if key != BUFFER or (options and not with_momentum):
                    self._refuse_state(key, [BUFFER] if with_momentum else [])
            self._sgd_mix(layout, options, self._no_gossip if W is None else W)
            if W is not None and self._gossip_state:
                for block in with_momentum:
                    momenta = block.momenta.tensor
                    ops.gossip_mix(momenta, on_device(W, block.device), out=momenta)
        return loss


class Gossiping(EndsRounds):
    """Any other optimiser, which follows this class among the bases: its step, then the gossip."""

    def step(
        self, closure: Callable[[], Any] | None = None, *, active: Iterable[int] | None = None
    ) -> Any:
        """Take the local steps, gossip and teleport. `active` chooses the next nodes."""
        return self._step_of_round(closure, active)

    step.hooked = True  # type: ignore[attr-defined]  # or torch would run the user's hooks twice

    def state_dict(self) -> dict[str, Any]:
        """Return the optimiser's own state."""
        self._rebind()
        return super().state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Go on from a stored state."""
        self._rebind()
        super().load_state_dict(state_dict)

    def __reduce__(self) -> tuple[Any, ...]:
        # Pickle cannot find a class that was made at run time.
        return _new_gossiping, (type(self).__bases__[-1],), self.__getstate__()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _take_step(self, closure: Callable[[], Any] | None, W: Mixing | None) -> Any:
        self._rebind()
        loss = super().step() if closure is None else super().step(closure)
        if W is not None:
            with torch.no_grad():
                layout = self._rebind()  # some optimisers assign `p.data`
                self._mix_state(W)
                layout.gossip(W)
        return loss

    def _mix_state(self, W: Mixing) -> None:
        """Gossip the named entries of each parameter's state, once all modules have them."""
        if not self._gossip_state or self._layout is None:
            return
        keys: set[str] = set()
        for block in self._layout.blocks:
            step = len(block.forms)
            for i in range(step):
                entries = [self.state.get(p, {}) for p in block.parameters[i::step]]
                keys.update(*entries)
                for key in self._gossip_state:
                    tensors = [entry.get(key) for entry in entries]
                    if all(tensor is not None for tensor in tensors):
                        stack = torch.stack(tensors)
                        rows = stack.reshape(len(stack), -1)
                        ops.gossip_mix(rows, on_device(W, rows.device), out=rows)
                        torch._foreach_copy_(tensors, rows.view(stack.shape).unbind())
        for key in self._gossip_state:
            if keys and key not in keys:
                self._refuse_state(key, keys)


@functools.cache
def _gossiping_class(cls: type) -> type[Gossiping]:
    return type(cls.__name__, (Gossiping, cls), {"__module__": __name__})


def _new_gossiping(cls: type) -> Gossiping:
    return object.__new__(_gossiping_class(cls))


def end_rounds_with(
    optimizer: Optimizer, training: Training, local_steps: int, gossip_state: Sequence[str]
) -> None:
    """Turn a new optimiser into one of a subclass, whose step also ends the round."""
    if not isinstance(optimizer, Optimizer):
        raise ValueError(
            f"cls must make a torch optimiser, such as torch.optim.AdamW, got {shown(optimizer)}"
        )
    is_fused = type(optimizer) is torch.optim.SGD and all(map(is_supported, optimizer.param_groups))
    # The class is changed after its own constructor has run, so that it sees no method of ours.
    cls: type = type(optimizer)
    optimizer.__class__ = SGD if is_fused else _gossiping_class(cls)
    gossiping = cast("EndsRounds", optimizer)
    gossiping._patch_step_function()
    gossiping._attach(training, local_steps, gossip_state)


def join_groups(
    modules: Sequence[nn.Module],
    params: Callable[[nn.Module], Iterable[Any]],
    held_once: Iterable[Tensor],
) -> list[dict[str, Any]]:
    """Return the groups that `params` gives for one module, each with the parameters of all."""
    by_module = []
    for module in modules:
        entries = list(params(module))
        is_groups = bool(entries) and isinstance(entries[0], Mapping)
        by_module.append(entries if is_groups else [{"params": entries}])
    frozen = set(held_once)
    joined = []
    for groups in zip(*by_module, strict=True):
        lists = [[p] if isinstance(p := group["params"], Tensor) else p for group in groups]
        members = [
            entry
            for entries in lists
            for entry in entries
            if (entry[1] if isinstance(entry, tuple) else entry) not in frozen
        ]
        joined.append({**groups[0], "params": members})
    if not any(group["params"] for group in joined):
        raise ValueError("the optimiser has no parameter to train: all are frozen, or in no group")
    return joined
