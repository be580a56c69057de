"""D-SGD and TELEPORTATION as a torch optimiser, whose step is one call of `sgd_mix`."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from teleport_kernels.mixing import Mixing
from teleport_kernels.modules import groups
from teleport_kernels.modules.binding import Binding, list_modules
from teleport_kernels.modules.momenta import move_state
from teleport_kernels.modules.workspace import Workspace
from teleport_kernels.tensors import shown, size

PROGRESS = "gossip"
"""The key under which a state dict has the round, the holders and the generator."""


class GossipSGD(torch.optim.Optimizer):
    """SGD on a module for each node, with the gossip and the teleport in the same kernel.

    With a row of the matrix for each module, a step is one of D-SGD: `x_i <- sum_j W[i, j] (x_j -
    lr u_j)`, where u is the direction of `torch.optim.SGD`. With k < n rows, it is one of
    TELEPORTATION. Only the k modules in `active` then take a step and gossip, and k modules that
    are drawn at random receive the results and the momenta. The other modules are outdated.

    Parameters and gradients become views of flat rows. `p.data = ..`, `module.zero_grad()`,
    `load_state_dict` and `.to()` are noticed, and cost a copy. As in torch, a parameter without a
    gradient takes no step; it is still mixed. Buffers, such as the statistics of BatchNorm, frozen
    parameters and those in no group stay at their node.

    Source: Lian et al. 2017; Takezawa and Stich 2025, Algorithm 1.

    Args:
        modules: One for each of the n nodes, with parameters of the same names, shapes, dtypes and
            devices.
        mixing: W, (k, k), or a list of such matrices, which are used in turns. Each is a `Mixing`
            or a tensor, on any device.
        lr: The learning rate.
        momentum: The momentum coefficient.
        weight_decay: The factor with which a parameter is added to its gradient.
        nesterov: Whether to use Nesterov's momentum.
        params: The parameters of all modules to train, or groups of them, as for torch's
            optimisers. By default all. Nodes may differ in `lr` and `momentum`.
        seed: That of the generator that draws the active nodes.
        active: The k nodes that are active first, in place of a draw.

    Raises:
        ValueError: If the modules differ in their parameters or share one that is trained, if a
            matrix has more rows than there are modules, or if a hyperparameter is invalid.

    Example:
        >>> models = [torch.nn.Linear(3, 1) for _ in range(8)]
        >>> optimizer = tk.GossipSGD(models, torch.full((2, 2), 0.5), lr=0.1, momentum=0.9)
        >>> optimizer.zero_grad()
        >>> for node in optimizer.active:
        ...     models[node](torch.ones(3)).square().sum().backward()
        >>> optimizer.step()
        >>> first, second = optimizer.active
        >>> torch.equal(models[first].weight, models[second].weight)
        True
    """

    def __init__(
        self,
        modules: Iterable[nn.Module],
        mixing: Mixing | Tensor | Sequence[Mixing | Tensor],
        lr: float | Tensor,
        momentum: float = 0.0,
        *,
        weight_decay: float = 0.0,
        nesterov: bool = False,
        params: Iterable[Any] | None = None,
        seed: int = 0,
        active: Iterable[int] | None = None,
    ) -> None:
        self._modules = list_modules(modules)
        self._matrices = _list_matrices(mixing, len(self._modules))
        self._k = self._matrices[0].n_rows
        self._generator = torch.Generator("cpu").manual_seed(size("seed", seed, 2**64 - 1))
        self._round = 0
        self._active = self._choose("active", active)
        self._places: list[list[groups.Place]] = []
        self._workspace: Workspace | None = None
        if params is None:  # a frozen parameter may belong to several modules
            params = dict.fromkeys(p for module in self._modules for p in module.parameters())
        defaults = {"lr": lr, "momentum": momentum, "weight_decay": weight_decay}
        super().__init__(params, defaults | {"nesterov": nesterov})
        self._update(self._active)

    @property
    def active(self) -> list[int]:
        """The nodes whose gradients the next step needs. The a-th has row a of the matrix."""
        return list(self._active)

    @property
    def round(self) -> int:
        """The number of steps that were taken."""
        return self._round

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def zero_grad(self, set_to_none: bool = True) -> None:
        """Zero the gradients of the active modules in place, and drop those of the others.

        Args:
            set_to_none: Whether the next step skips the parameters that get no new gradient, as
                torch's SGD skips those whose gradient is None.
        """
        work, parameters = self._update(self._active)
        work.gradients.zero(parameters, set_to_none=set_to_none)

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
            ValueError: If the modules no longer have equal forms, or `active` or a hyperparameter
                is invalid. No parameter has changed then.
        """
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        holders, successors = self._active, self._choose("active", active)
        moves = (holders, successors) if self._teleports else None
        work, written = self._update(holders + successors)
        parameters = written[: len(work.gradients.views)]  # those of the holders
        options = work.options(self.param_groups, holders)
        if any(each.has_momentum for each in options):
            work.momenta.collect(self.state, parameters)
        work.step(parameters, options, self._round, moves)
        # so that autograd refuses a backward pass that needs the old values
        torch.autograd.graph.increment_version(written)
        if moves:
            work.gradients.drop(written)
            if self.state:
                move_state(self.state, *([work.members[node] for node in each] for each in moves))
        self._active = successors
        self._round += 1
        return loss

    def consensus(self) -> tuple[dict[str, Tensor], Tensor]:
        """Compute the mean of the active modules, and the sum of their squared distances to it.

        Returns:
            The mean of each trained parameter by name, for `load_state_dict(mean, strict=False)`,
            and the sum.
        """
        work, _ = self._update(self._active)
        return work.binding.consensus(self._active if self._teleports else None)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a group of parameters of the modules, as to torch's optimisers.

        Args:
            param_group: The "params", and the hyperparameters that differ from the defaults.

        Raises:
            ValueError: If a parameter belongs to no module, or a hyperparameter is invalid.
        """
        if self._workspace is not None:
            self._update(range(len(self._modules)))  # a parameter may have been replaced
        super().add_param_group(param_group)
        group = self.param_groups.pop()  # until it has passed the checks
        groups.check_new(group)
        self._places.append(groups.find_places(group, self._modules))
        self.param_groups.append(group)
        self._workspace = None

    def state_dict(self) -> dict[str, Any]:
        """Return the state of torch's SGD, and the round, the active nodes and the generator.

        Returns:
            A dict that `torch.save` can store. The momenta are not copied.
        """
        self._update(self._active)
        generator = self._generator.get_state()
        progress = {"round": self._round, "active": self.active, "generator": generator}
        return super().state_dict() | {PROGRESS: progress}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Go on from a stored state. The modules are loaded on their own, before or after this.

        Args:
            state_dict: A result of `state_dict`.

        Raises:
            ValueError: If it is that of another optimiser, or has other groups or another k.
        """
        if PROGRESS not in state_dict:
            raise ValueError(
                f'the state has no "{PROGRESS}" with the round and the active nodes: '
                "load all that the state_dict() of a GossipSGD has returned"
            )
        progress = state_dict[PROGRESS]
        active = self._choose("the active nodes of the state", progress["active"])
        work, parameters = self._update(active)
        super().load_state_dict(state_dict)
        self._generator.set_state(progress["generator"].cpu())
        self._round, self._active = progress["round"], active
        if self.state:  # torch keeps the given tensors, which another optimiser may still write
            work.momenta.collect(self.state, parameters)

    def __getstate__(self) -> dict[str, Any]:
        self._update(range(len(self._modules)))
        names = "_modules", "_matrices", "_k", "_round", "_active", "_places", "_generator"
        # A copy makes its own rows, since copies of the views would not be views.
        return super().__getstate__() | {n: getattr(self, n) for n in names} | {"_workspace": None}

    @property
    def _teleports(self) -> bool:
        return self._k < len(self._modules)

    def _choose(self, name: str, nodes: Iterable[int] | None) -> list[int]:
        """Return the k active nodes: the given ones after a check, or else a draw."""
        n, k = len(self._modules), self._k
        if nodes is None:
            if k == n:
                return list(range(n))
            return torch.randperm(n, generator=self._generator, device="cpu")[:k].tolist()
        try:
            chosen = list(map(operator.index, nodes))
        except TypeError:
            raise ValueError(f"{name} must be a list of integers, got {shown(nodes)}") from None
        if k == n and chosen != list(range(n)):
            raise ValueError(
                f"{name} must be 0..{n - 1}, since the matrix has a row for each module, got "
                f"{shown(chosen)}: to teleport, use a matrix with fewer rows"
            )
        if len(chosen) != k or len(set(chosen).intersection(range(n))) != k:
            raise ValueError(
                f"{name} must be {k} distinct nodes in 0..{n - 1}, one for each row of the matrix, "
                f"got {shown(chosen)}"
            )
        return chosen

    def _update(self, nodes: Iterable[int]) -> tuple[Workspace, list[Tensor]]:
        """Bring the rows of some nodes up to date. Return all rows, and these nodes' parameters."""
        some = list(nodes) if self._teleports else None
        work = self._workspace
        if work is None:
            numbers = groups.numbers_by_name(self._places, len(self._modules))
            binding = Binding(self._modules, numbers)
        else:
            binding = work.binding
        parameters = binding.update(some)
        if work is None or work.values is not binding.rows:
            members = groups.follow(self.param_groups, self._places, self.state, self._modules)
            work = self._workspace = Workspace(binding, self._matrices, members)
        return work, parameters


def _list_matrices(mixing: Any, n: int) -> list[Mixing]:
    """Return the matrices of the rounds, after checking that they suit n modules."""
    listed = list(mixing) if isinstance(mixing, Sequence) else [mixing]
    if not listed or not all(isinstance(each, Mixing) or hasattr(each, "shape") for each in listed):
        raise ValueError(
            f"mixing must be a Mixing, a tensor, or a list of them, got {shown(mixing)}: "
            "use Mixing.from_dense(W)"
        )
    matrices = [each if isinstance(each, Mixing) else Mixing.from_dense(each) for each in listed]
    sizes = sorted({each.n_rows for each in matrices})
    if len(sizes) > 1 or not 1 <= sizes[0] <= n:
        raise ValueError(
            f"all matrices must have the same number of rows, from 1 to the {n} modules, got "
            f"{shown(sizes)}: give them a row for each active node"
        )
    return matrices
