"""D-SGD and TELEPORTATION as a torch optimiser for modules that the user has built."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.sgd import sgd

from teleport_kernels.graphs.sequence import Graph
from teleport_kernels.modules import mean
from teleport_kernels.modules.binding import Binding, Layout, is_within, list_modules, list_personal
from teleport_kernels.modules.momenta import BUFFER, move_state
from teleport_kernels.modules.teleport import Luggage
from teleport_kernels.optimiser import FusedSGD
from teleport_kernels.rounds import Rounds, refuse_capture
from teleport_kernels.tensors import flag, size

SGD_OPTIONS = "lr", "momentum", "weight_decay", "nesterov"

PROGRESS = "gossip"
"""The key under which the first group of a state dict has the round, the holders and the generator.

`torch.distributed.checkpoint` only keeps the state, and the keys that the live groups have.
"""


class GossipSGD(FusedSGD):
    """SGD on a module for each node, with the gossip and the teleport in the same kernel.

    Use it for modules that you build yourself; otherwise `Nodes` is simpler, and needs only k.

    With a row of the matrix for each module, a step is one of D-SGD: `x_i <- sum_j W[i, j] (x_j -
    lr u_j)`, where u is the direction of `torch.optim.SGD`. With k < n rows, it is one of
    TELEPORTATION. Only the k modules in `active` then take a step and gossip, and k modules that
    are drawn at random receive the results and the momenta. The other modules are outdated.

    Buffers, frozen parameters and those in no group are not mixed, but teleport with their model.
    As in torch, a parameter without a gradient takes no step; it is still mixed. Parameters become
    views of flat rows. `p.data = ..`, `load_state_dict` and `.to()` are noticed, and cost a copy.

    Source: Lian et al. 2017; Takezawa and Stich 2025, Algorithm 1.

    Args:
        modules: One for each of the n nodes, with the same layers and the same weights.
        mixing: The graph of the active nodes, in any form that `Nodes` takes.
        lr: The learning rate.
        momentum: The momentum coefficient.
        weight_decay: The factor with which a parameter is added to its gradient.
        nesterov: Whether to use Nesterov's momentum.
        params: The parameters of all modules to train, or groups of them, as for torch's
            optimisers. By default all. Nodes may differ in `lr` and `momentum`.
        seed: That of the generator that draws the active nodes.
        active: The number k of active nodes, or the k nodes that are active first. By default as
            many as the matrix has rows, and all for a named graph.
        personal: The names of layers, parameters or buffers that stay at their node, such as
            "head". They take their SGD steps, and are neither mixed nor teleported.
        allow_different_weights: Whether the modules may start from different weights. Gossip
            averages independent initialisations towards zero, so a deep network stops learning.

    Raises:
        ValueError: If the modules differ in their parameters or share one that is trained, if a
            matrix has more rows than there are modules or a row that does not sum to 1, or if a
            hyperparameter is invalid.

    Example:
        >>> import copy
        >>> model = torch.nn.Linear(3, 1)
        >>> models = [copy.deepcopy(model) for _ in range(8)]
        >>> optimizer = tk.GossipSGD(models, "complete", lr=0.1, momentum=0.9, active=2)
        >>> optimizer.zero_grad()
        >>> for node in optimizer.active:
        ...     models[node](torch.full((3,), float(node))).square().sum().backward()
        >>> optimizer.step()
        >>> first, second = optimizer.active
        >>> torch.equal(models[first].weight, models[second].weight)
        True
    """

    _KEPT = (*FusedSGD._KEPT, "_rounds", "_generator", "_must_check_start")
    _luggage: Luggage | None = None

    def __init__(
        self,
        modules: Iterable[nn.Module],
        mixing: Graph,
        lr: float | Tensor,
        momentum: float = 0.0,
        *,
        weight_decay: float = 0.0,
        nesterov: bool = False,
        params: Iterable[Any] | None = None,
        seed: int = 0,
        active: int | Iterable[int] | None = None,
        personal: Iterable[str] = (),
        allow_different_weights: bool = False,
    ) -> None:
        listed = list_modules(modules)
        self._generator = torch.Generator("cpu").manual_seed(size("seed", seed, 2**64 - 1))
        self._rounds = Rounds(
            len(listed), mixing, active, functools.partial(_draw, self._generator)
        )
        self._bind(Binding(listed, self._rounds.k, list_personal(personal, listed)))
        self._unmixed_without_group = {place.name for place in self._index.values()}
        defaults = {"lr": lr, "momentum": momentum, "weight_decay": weight_decay}
        super().__init__(
            self._index if params is None else params, defaults | {"nesterov": nesterov}
        )
        self.param_groups[0][PROGRESS] = None
        layout = self._rebind()
        # Only the first step refuses, since a stored state may yet be loaded.
        is_allowed = flag("allow_different_weights", allow_different_weights)
        self._must_check_start = not is_allowed and _first_difference(layout) is not None

    @property
    def active(self) -> list[int]:
        """The nodes whose gradients the next step needs. The a-th has row a of the matrix."""
        return list(self._rounds.active)

    @property
    def round(self) -> int:
        """The number of steps that were taken."""
        return self._rounds.t

    @property
    def mixing(self) -> Graph:
        """The graph. Assign another of the same size to use it from the next step on."""
        return self._rounds.matrices.graph

    @mixing.setter
    def mixing(self, graph: Graph) -> None:
        self._rounds.set_graph(graph)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def step(
        self, closure: Callable[[], Any] | None = None, *, active: Iterable[int] | None = None
    ) -> Any:
        """Take the SGD steps of the active modules, gossip, and teleport to the next active ones.

        Args:
            closure: A function that computes the gradients, and returns the loss.
            active: The k nodes that are active next, in place of a draw.

        Returns:
            What the closure returns, or None.

        Raises:
            ValueError: If the modules no longer have equal forms or start from different weights,
                or if `active` or a hyperparameter is invalid. No parameter has changed then.
            RuntimeError: If a CUDA graph is being captured.
        """
        refuse_capture()
        with torch.enable_grad():
            loss = None if closure is None else closure()
        rounds = self._rounds
        if self._is_probe():
            self._prepare(self._rebind(), self._holders)
            return loss
        self._check_start()
        holders, successors, W = rounds.active, rounds.successors(active), rounds.mixing()
        moves = (holders, successors) if rounds.teleports else None
        with torch.no_grad():
            layout = self._rebind(holders + successors if moves else None)
            luggage = self._luggage_of(layout) if moves else None
            # x[successors[a]] = sum_b W[a, b] (x[holders[b]] - lr u_b), by the kernel `sgd_mix`
            self._sgd_mix(layout, self._prepare(layout, self._holders), W, *moves or ())
            self._step_personal(holders)
            if luggage:
                self._teleport_the_rest(luggage, holders, successors)
        rounds.advance(successors)
        return loss

    def mean_model(self) -> nn.Module:
        """Average the active modules, as `Nodes.mean_model` does.

        Returns:
            A new, plain module with the mean of all parameters and buffers.
        """
        return mean.mean_model([self._binding.modules[node] for node in self._rounds.active])

    def consensus(self) -> tuple[dict[str, Any], Tensor]:
        """Compute the mean of the active modules, and the sum of their squared distances to it.

        Returns:
            The mean as a whole state dict of one of the modules, and the sum over the parameters
            that are mixed.
        """
        self._rebind(self._holders)
        return mean.consensus(self._binding, self._holders)

    def state_dict(self) -> dict[str, Any]:
        """Return the state of torch's SGD, and the round, the active nodes and the generator.

        Returns:
            A dict that `torch.save` can store. The momenta are not copied.
        """
        state = self._state_with_momenta(self._holders)
        progress = {"round": self.round, "active": self.active}
        state["param_groups"][0][PROGRESS] = progress | {"generator": self._generator.get_state()}
        return state

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Go on from a stored state. The modules are loaded on their own, before or after this.

        Args:
            state_dict: A result of `state_dict`.

        Raises:
            ValueError: If it is that of another optimiser, or has other groups or another k.
        """
        progress = _read_progress(state_dict)
        t = progress["round"]
        active = self._rounds.choose("the active nodes of the state", progress["active"], t)
        self._load_state(state_dict)
        self.param_groups[0][PROGRESS] = None
        self._generator.set_state(progress["generator"].cpu())
        self._rounds.t, self._rounds.active = t, active

    @property
    def _holders(self) -> list[int] | None:
        return self._rounds.active if self._rounds.teleports else None

    def _check_start(self) -> None:
        """Refuse the first round if the modules have had different weights all along."""
        if not self._must_check_start or self.round:
            return
        if difference := _first_difference(self._rebind()):
            raise ValueError(
                f"{difference}, and gossip averages independent weights towards zero: use "
                "tk.Nodes(model, n, graph) or [copy.deepcopy(model) for _ in range(n)], or pass "
                "allow_different_weights=True"
            )

    def _luggage_of(self, layout: Layout) -> Luggage:
        if self._luggage is None or self._luggage.layout is not layout:
            self._luggage = Luggage(self._binding, layout)
        return self._luggage

    def _teleport_the_rest(
        self, luggage: Luggage, holders: list[int], successors: list[int]
    ) -> None:
        """Move what the kernel does not, and drop the gradients, which stay behind."""
        luggage.teleport(holders, successors)
        old, new = ([luggage.parameters[node] for node in nodes] for nodes in (holders, successors))
        move_state(self.state, old, new)
        for block in luggage.layout.blocks:
            for p in block.parameters_of(holders + successors):
                p.grad = None

    def _step_personal(self, holders: list[int]) -> None:
        """Take torch's step on the personal parameters of the active modules."""
        if not (personal := self._binding.personal):
            return
        for node in holders:
            for name, p in self._binding.modules[node].named_parameters():
                number = self._grouped.get((node, name))
                if number is None or p.grad is None or not is_within(name, personal):
                    continue
                options = {key: self.param_groups[number][key] for key in SGD_OPTIONS}
                momenta = [self.state.get(p, {}).get(BUFFER)]
                sgd([p], [p.grad], momenta, foreach=False, dampening=0, maximize=False, **options)
                if momenta[0] is not None:
                    self.state[p][BUFFER] = momenta[0]


def _draw(generator: torch.Generator, n: int, k: int, _: int) -> list[int]:
    """Draw k of n nodes. It takes O(n), but stored states go on with exactly these draws."""
    return torch.randperm(n, generator=generator, device="cpu")[:k].tolist()


def _first_difference(layout: Layout) -> str | None:
    """Name a mixed parameter in which the modules differ. This waits for a GPU."""
    for block in layout.blocks:
        for name, stack in zip(block.forms, block.values.stacks, strict=True):
            if not torch.equal(stack, stack[:1].expand_as(stack)):
                return f'the modules start with different values of "{name}"'
    return None


def _read_progress(state_dict: dict[str, Any]) -> dict[str, Any]:
    """Return the round, the holders and the generator of a stored state."""
    # The first states had them beside the groups.
    for place in (state_dict, *state_dict.get("param_groups", ())[:1]):
        if progress := place.get(PROGRESS):
            return dict(progress)
    raise ValueError(
        f'the state has no "{PROGRESS}" with the round and the active nodes: '
        "load all that the state_dict() of a GossipSGD has returned"
    )
