"""One model in, one model out: the k models of D-SGD or TELEPORTATION as one torch module."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from teleport_kernels.graphs.sequence import Graph
from teleport_kernels.modules import mean
from teleport_kernels.modules.batched import BatchedPass
from teleport_kernels.modules.binding import Binding, check_has_values
from teleport_kernels.modules.copies import copy_module
from teleport_kernels.nodes_optimiser import Training, end_rounds_with, join_groups
from teleport_kernels.rounds import Rounds
from teleport_kernels.tensors import shown, size

INT64_MAX = 2**63 - 1

STATE_FORMAT = 1
"""The first number of the extra state. Then come n, the seed, the round, the local steps taken in
it, and the k active nodes. It is one tensor, since safetensors stores nothing else.
"""


class Nodes(nn.Module):
    """A model on n nodes, which is trained by D-SGD or, with `active`, by TELEPORTATION.

    It holds k copies of the model, whatever n is. A teleport only changes the node of each copy, so
    its buffers, frozen layers and optimiser state travel with it for free. Parameters that are
    frozen in `model` are held once, and cannot be unfrozen. One that is frozen later takes no step,
    and is still mixed. Buffers are not mixed.

    Source: Lian et al. 2017; Takezawa and Stich 2025, Algorithm 1.

    Args:
        model: The module to train. It is copied, and does not change.
        n: The number of nodes.
        graph: The graph of the k active nodes. Either its name in a suite, such as "ring",
            "one_peer_ring", "torus", "hypercube", "complete", "exponential",
            "one_peer_exponential" or "base-2", or a dict with the "name" and options. Or a matrix
            (k, k) as a `Mixing` or tensor, a list of matrices that are used in turns, or a function
            from the round to a matrix. Row i receives, and must sum to 1.
        active: The number k of active nodes, or the k nodes that are active first. By default as
            many as the matrix has rows, and all for a named graph. With `active=n`, the models swap
            their nodes in each round.
        seed: That of the draws of the active nodes.

    Raises:
        ValueError: If the graph is unknown or does not fit, or a parameter cannot be mixed.

    Example:
        >>> nodes = tk.Nodes(torch.nn.Linear(3, 1), 256, "base-2", active=4)
        >>> optimizer = nodes.optimizer(torch.optim.AdamW, lr=0.01)
        >>> optimizer.zero_grad()
        >>> for node, module in nodes.active.items():
        ...     module(torch.full((3,), node / 256)).square().sum().backward()
        >>> optimizer.step()
        >>> nodes.mean_model()
        Linear(in_features=3, out_features=1, bias=True)
    """

    _batched: BatchedPass | None = None

    def __init__(
        self,
        model: nn.Module,
        n: int,
        graph: Graph,
        *,
        active: int | Iterable[int] | None = None,
        seed: int = 0,
    ) -> None:
        super().__init__()
        if not isinstance(model, nn.Module):
            raise ValueError(
                f"model must be one torch module, got {shown(model)}: for a list of modules, use "
                "tk.GossipSGD"
            )
        if not size("n", n, INT64_MAX):
            raise ValueError("n must be at least 1, got 0")
        self._draw = _Draw(size("seed", seed, INT64_MAX))
        rounds = Rounds(int(n), graph, active, self._draw)
        for name, p in model.named_parameters():
            check_has_values(f'"{name}"', p)
        first = copy_module(model)
        self._held_once: list[Tensor] = [p for p in first.parameters() if not p.requires_grad]
        modules = [first, *(copy_module(first, self._held_once) for _ in range(rounds.k - 1))]
        self.models = nn.ModuleList(modules)
        """The k modules, in the order of the graph's rows."""
        self.training = model.training
        self._training = Training(Binding(modules, rounds.k, held_once=self._held_once), rounds)
        self._binding.update()

    @property
    def active(self) -> dict[int, nn.Module]:
        """The module of each active node, in the order of the graph's rows.

        Assign a list of k nodes to choose them, in place of those that were drawn.
        """
        if list(self.models) != self._binding.modules:
            raise ValueError(
                "a module of nodes.models was replaced: replace its layers, or wrap the model "
                "before you call tk.Nodes"
            )
        return dict(zip(self._rounds.active, self._binding.modules, strict=True))

    @active.setter
    def active(self, nodes: Iterable[int]) -> None:
        self._rounds.active = self._rounds.choose("active", nodes, self.round)

    @property
    def round(self) -> int:
        """The number of rounds that have ended."""
        return self._rounds.t

    @property
    def graph(self) -> Graph:
        """The graph. Assign another of the same size to use it from the next step on."""
        return self._rounds.matrices.graph

    @graph.setter
    def graph(self, graph: Graph) -> None:
        self._rounds.set_graph(graph)

    def optimizer[O: Optimizer](
        self,
        cls: Callable[..., O],
        *,
        params: Callable[[nn.Module], Iterable[Any]] | None = None,
        local_steps: int = 1,
        gossip_state: Iterable[str] = (),
        **options: Any,
    ) -> O:
        """Make the optimiser whose `step` takes the local steps, gossips and teleports.

        Each module gets the step that it would get alone, if the optimiser treats each parameter on
        its own. `torch.optim.SGD` uses the fused kernel, except with `dampening` or `maximize`.
        `step(active=nodes)` chooses the next active nodes. Any further optimiser, such as Muon
        beside AdamW, is a plain one of torch: step it before this one.

        Args:
            cls: The class of a torch optimiser.
            params: A function from one module to its parameters or groups of them. By default all.
                Parameters in no group are still mixed.
            local_steps: The number of calls of `step` in a round. Only the last one gossips and
                teleports.
            gossip_state: The keys of the optimiser's state that are gossiped too, such as
                "momentum_buffer" or "exp_avg". An optimiser with its own copy of the weights needs
                this, such as "z" of schedule-free SGD. An entry is mixed once all modules have it.
            **options: The arguments of `cls`, such as `lr`.

        Returns:
            An instance of `cls`.

        Raises:
            ValueError: If the nodes have an optimiser already, or `cls` is LBFGS.

        Example:
            >>> nodes = tk.Nodes(torch.nn.Linear(3, 1), 8, "ring")
            >>> def groups(module):
            ...     return [{"params": module.weight}, {"params": module.bias, "weight_decay": 0}]
            >>> len(nodes.optimizer(torch.optim.AdamW, params=groups, lr=0.01).param_groups)
            2
        """
        if self._training.has_optimiser:
            raise ValueError(
                "these nodes have an optimiser already, and a second would end each round twice: "
                "make a plain torch optimiser, and step it before the first"
            )
        if not callable(cls):
            raise ValueError(f"cls must be a class, such as torch.optim.AdamW, got {shown(cls)}")
        if params is not None and not callable(params):
            raise ValueError(
                f"params must be a function of one module, got {shown(params)}: use, for example, "
                "lambda module: module.head.parameters()"
            )
        if not size("local_steps", local_steps, INT64_MAX):
            raise ValueError("local_steps must be at least 1, got 0")
        keys = (
            [gossip_state] if isinstance(gossip_state, str) else list(dict.fromkeys(gossip_state))
        )
        modules = self._binding.modules
        optimizer = cls(
            join_groups(modules, params or nn.Module.parameters, self._held_once), **options
        )
        if isinstance(optimizer, torch.optim.LBFGS):
            raise ValueError(
                "LBFGS treats all its parameters as one vector, so it would couple the nodes: use "
                "an optimiser that treats each parameter on its own, such as AdamW"
            )
        end_rounds_with(optimizer, self._training, int(local_steps), keys)
        return optimizer

    def backward(self, loss: Callable[..., Tensor], inputs: Any, targets: Any = None) -> Tensor:
        """Compute the gradients of all active modules in one batched pass, by `torch.func.vmap`.

        It replaces `loss(module(inputs[a]), targets[a]).backward()` for each row a. Dropout draws
        for each node, and each BatchNorm has its own statistics. Only the hooks and plain
        attributes of the first module are used.

        Args:
            loss: A function from the output and the targets of one node to its loss.
            inputs: A tensor (k, batch, ...), in the order of `active`. A tuple or dict of such
                tensors gives the module's positional or keyword arguments.
            targets: A tensor (k, batch, ...), a tuple or dict of them, or None.

        Returns:
            The k losses, without gradient.

        Raises:
            ValueError: If a tensor has not k rows, a parameter has a hook, or `vmap` cannot batch
                the module.

        Example:
            >>> nodes = tk.Nodes(torch.nn.Linear(3, 2), 8, "ring")
            >>> inputs, labels = torch.randn(8, 16, 3), torch.randint(2, (8, 16))
            >>> nodes.backward(torch.nn.functional.cross_entropy, inputs, labels).shape
            torch.Size([8])
        """
        layout = self._binding.update()
        if self._batched is None or self._batched.layout is not layout:
            self._batched = BatchedPass(self._binding.modules, layout)
        return self._batched.backward(loss, inputs, targets)

    def mean_model(self) -> nn.Module:
        """Average the k modules.

        Returns:
            A new module like the given one, without the wrappers of `torch.compile` and
            `DataParallel`. It has the mean of all parameters and buffers, such as the statistics of
            BatchNorm. Buffers of integers are those of the first module.
        """
        return mean.mean_model(self._binding.modules)

    def consensus(self) -> tuple[dict[str, Any], Tensor]:
        """Compute the mean of the k modules, and the sum of their squared distances to it.

        Returns:
            The mean as a whole state dict of one of the modules, and the sum over the parameters
            that are mixed.
        """
        return mean.consensus(self._binding, None)

    def get_extra_state(self) -> Tensor:
        """Give `state_dict` the round and the active nodes.

        Returns:
            A vector of integers.
        """
        rounds = self._rounds
        numbers = STATE_FORMAT, rounds.n, self._draw.seed, rounds.t, self._training.steps_in_round
        return torch.tensor([*numbers, *rounds.active], device="cpu")

    def set_extra_state(self, state: Tensor) -> None:
        """Take the round and the active nodes from `load_state_dict`.

        Args:
            state: A result of `get_extra_state`.

        Raises:
            ValueError: If it is that of another n or k.
        """
        version, n, seed, t, steps, *active = state.tolist()
        rounds = self._rounds
        if version != STATE_FORMAT:
            raise ValueError(f"the state has format {version}: upgrade teleport_kernels")
        if (n, len(active)) != (rounds.n, rounds.k):
            raise ValueError(
                f"the state is that of {len(active)} active of {n} nodes, expected {rounds.k} of "
                f"{rounds.n}: make the nodes as they were, or new ones from their mean_model()"
            )
        rounds.active = rounds.choose("the active nodes of the state", active, t)
        self._draw.seed, rounds.t, self._training.steps_in_round = seed, t, steps

    def __getstate__(self) -> dict[str, Any]:
        return super().__getstate__() | {"_batched": None}  # type: ignore[no-untyped-call, no-any-return]

    def _load_from_state_dict(self, state_dict: Mapping[str, Any], prefix: str, *args: Any) -> None:
        """Refuse to load k different values into a parameter that is held once."""
        held_once = {id(p) for p in self._held_once}
        for key, p in self.models[0].state_dict(keep_vars=True).items():
            if id(p) in held_once:
                names = (f"{prefix}models.{row}.{key}" for row in range(self._rounds.k))
                values = [state_dict[name] for name in names if name in state_dict]
                if not all(x.is_set_to(values[0]) or torch.equal(x, values[0]) for x in values[1:]):
                    raise ValueError(
                        f'the stored modules differ in "{key}", which these nodes hold once: '
                        "freeze it in the nodes, and not in the model that they are made from"
                    )
        super()._load_from_state_dict(state_dict, prefix, *args)

    @property
    def _binding(self) -> Binding:
        return self._training.binding

    @property
    def _rounds(self) -> Rounds:
        return self._training.rounds


class _Draw:
    """Draws the active nodes from the seed and the round, in a time that does not grow with n."""

    def __init__(self, seed: int) -> None:
        self.seed = seed

    def __call__(self, n: int, k: int, t: int) -> list[int]:
        nodes: list[int] = (
            np.random.default_rng([self.seed, t]).choice(n, k, replace=False).tolist()
        )
        return nodes
