"""Rounds of decentralized learning as a user would write them, for test_rounds.py.

They start from the same parameters as the project's own rounds, and use the same random choices.
Images are normalised once, before the rounds are timed.
"""

from __future__ import annotations

import functools
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable

import torch
from torch import Tensor, nn
from torch.func import functional_call, grad, vmap
from torch.nn import functional as F

from teleport_bench import RunSpec
from teleport_bench.conditions.active_nodes import draw_holders
from teleport_bench.core.seeds import BLOCK
from teleport_bench.models import Chain, layers
from teleport_bench.problems import Member
from teleport_kernels import Mixing


def now(device: torch.device) -> float:
    """Return the time in seconds, after the device has finished its work."""
    if device.type == "cuda":
        torch.cuda.synchronize(device)
    return time.perf_counter()


def after_the_first(make_round: Callable[[int], None], rounds: int, device: torch.device) -> float:
    """Make the rounds 0, 1 and so on, and return the mean seconds of all but the first."""
    make_round(0)
    began = now(device)
    for t in range(1, rounds):
        make_round(t)
    return (now(device) - began) / (rounds - 1)


class Rival(ABC):
    """A run on a ring of at least three active nodes."""

    def __init__(self, spec: RunSpec, device: torch.device, dtype: torch.dtype = torch.float32):
        self.spec, self.device, self.dtype = spec, device, dtype
        self.rows, self.engine = spec.n_active, "torch"
        member = Member(spec.seed, spec.nodes, spec.n_active)
        self.problem = spec.resolve().problem.fleet([member], device)
        self.network: Chain = spec.resolve().problem.network
        self.teleports = spec.resolve().algorithm.activation != "all"
        inputs, self.labels = self.problem.sets.take("train", slice(None))
        self.inputs = inputs.to(dtype)
        self.start = self.problem.initial(spec.seed).to(dtype)

    def advance(self, rounds: int) -> tuple[float, Tensor]:
        """Make rounds from the start; return the seconds of one, and the (k, P) tokens."""
        self.reset()
        before = holders = ids = None

        def make_round(t: int) -> None:
            nonlocal before, holders, ids
            if t % BLOCK == 0:
                holders, ids = self._draw(t // BLOCK)
            here = holders[t % BLOCK]
            self.round(here, here if before is None else before, ids[t % BLOCK])
            before = here

        return after_the_first(make_round, rounds, self.device), flat(self.tokens(before))

    def _draw(self, block: int) -> tuple[Tensor, Tensor]:
        """Return the (BLOCK, k) holders and (BLOCK, k, batch) samples of a block."""
        spec = self.spec
        activation = spec.resolve().algorithm.activation
        holders = draw_holders(activation, spec.seed, spec.nodes, spec.n_active, block)
        ids = torch.from_numpy(self.problem.draw(0, block, holders)).to(self.device)
        return torch.from_numpy(holders.copy()).to(self.device), ids

    @abstractmethod
    def reset(self) -> None:
        """Set every node to the initial parameters."""

    @abstractmethod
    def round(self, holders: Tensor, before: Tensor, ids: Tensor) -> None:
        """Make a round. holders, before: the active nodes of this round and of the last one, (k,).
        ids: the samples, (k, batch)."""

    @abstractmethod
    def tokens(self, holders: Tensor) -> list[Tensor]:
        """Return (k, ...) for each parameter."""


class Loop(Rival):
    """One module and optimizer per node, whose state dictionaries are averaged with neighbours'."""

    def __init__(self, *arguments: object) -> None:
        super().__init__(*arguments)
        nodes = range(self.spec.nodes)
        self.models = [module(self.network).to(self.device, self.dtype) for _ in nodes]
        self.optimizers = [torch.optim.SGD(m.parameters(), lr=self.spec.lr) for m in self.models]

    def reset(self) -> None:
        for model in self.models:
            parts = parameters(self.network, self.start[None], model)
            model.load_state_dict({name: part[0] for name, part in parts.items()})

    def round(self, holders: Tensor, before: Tensor, ids: Tensor) -> None:
        models = [self.models[node] for node in holders.tolist()]
        if self.teleports:
            states = [self.models[node].state_dict() for node in before.tolist()]
            # read all before writing, since a node may be active in two consecutive rounds
            fetched = [{name: v.clone() for name, v in state.items()} for state in states]
            load(models, fetched)
        for node, model, batch in zip(holders.tolist(), models, ids, strict=True):
            self.optimizers[node].zero_grad()
            F.cross_entropy(model(self.inputs[batch]), self.labels[batch]).backward()
            self.optimizers[node].step()
        states = [model.state_dict() for model in models]
        rings = zip(states[-1:] + states[:-1], states, states[1:] + states[:1], strict=True)
        load(models, [{name: (a[name] + b[name] + c[name]) / 3 for name in a} for a, b, c in rings])

    def tokens(self, holders: Tensor) -> list[Tensor]:
        parts = zip(*(self.models[node].parameters() for node in holders.tolist()), strict=True)
        return [torch.stack(part).detach() for part in parts]


class Vmap(Rival):
    """Stacked parameters, and one vectorized gradient for all nodes."""

    def __init__(self, *arguments: object) -> None:
        super().__init__(*arguments)
        self.model = module(self.network).to(self.device, self.dtype)

        def loss(params: dict[str, Tensor], inputs: Tensor, labels: Tensor) -> Tensor:
            return F.cross_entropy(functional_call(self.model, params, (inputs,)), labels)

        self.gradient = vmap(grad(loss))

    def reset(self) -> None:
        rows = self.start.repeat(self.spec.nodes, 1)
        self.params = parameters(self.network, rows, self.model)

    def round(self, holders: Tensor, before: Tensor, ids: Tensor) -> None:
        x = self.params
        if self.teleports:
            x = {name: p[before] for name, p in x.items()}
        gradients = self.gradient(x, self.inputs[ids], self.labels[ids])
        y = {name: p - self.spec.lr * gradients[name] for name, p in x.items()}
        x = {name: (p.roll(1, 0) + p + p.roll(-1, 0)) / 3 for name, p in y.items()}
        if not self.teleports:
            self.params = x
            return
        for name, p in x.items():
            self.params[name][holders] = p

    def tokens(self, holders: Tensor) -> list[Tensor]:
        return [p[holders] for p in self.params.values()]


class Products:
    """Only the matrix products of a round of linear layers: forward, the gradient of the weights,
    and the gradient of the input, except in the first layer."""

    engine = "torch"

    def __init__(self, spec: RunSpec, device: torch.device) -> None:
        self.rows, self.device = spec.n_active, device
        problem = spec.resolve().problem
        linear = [layer for layer in problem.network.layers if isinstance(layer, layers.Linear)]
        self._products = list[tuple[Tensor, Tensor, Tensor]]()
        for i, layer in enumerate(linear):
            sizes = problem.batch_size, layer.inputs, layer.outputs
            x, A, dy = (
                torch.randn(self.rows, sizes[a], sizes[b], device=device)
                for a, b in ((0, 1), (1, 2), (0, 2))
            )
            for a, b in ((x, A), (x.mT, dy), (dy, A.mT))[: 3 if i else 2]:
                self._products.append((a, b, a @ b))

    def advance(self, rounds: int) -> tuple[float, Tensor]:
        """Make rounds, and return the seconds of one and the last product."""

        def multiply(_: int) -> None:
            for a, b, out in self._products:
                torch.bmm(a, b, out=out)

        return after_the_first(multiply, rounds, self.device), self._products[-1][-1]


def sgd_mix(
    x: Tensor,
    grad: Tensor,
    mixing: Mixing,
    *,
    lr: Tensor,
    momentum: Tensor,
    beta: float,
    out: Tensor | None = None,
    **_: object,
) -> Tensor:
    """Compute `teleport_kernels.sgd_mix` in torch."""
    momentum.mul_(beta).add_(grad)
    return torch.mm(matrix(mixing), x - lr[:, None] * momentum, out=out)


@functools.cache
def matrix(mixing: Mixing) -> Tensor:
    return mixing.dense().float()


def module(network: Chain) -> nn.Module:
    """Build the network from torch's own modules."""

    def translated(layer: layers.Layer) -> nn.Module:
        match layer:
            case layers.Linear():
                return nn.Linear(layer.inputs, layer.outputs)
            case layers.Conv2d():
                size, padding = layer.kernel, layer.padding
                return nn.Conv2d(layer.channels, layer.filters, size, padding=padding)
            case layers.GroupNorm():
                return nn.GroupNorm(layer.groups, layer.channels)
            case layers.MaxPool2d():
                return nn.MaxPool2d(layer.size)
            case layers.ReLU():
                return nn.ReLU()
            case layers.Flatten():
                return nn.Flatten()
        raise TypeError(f"no module of torch for {layer}")

    return nn.Sequential(*map(translated, network.layers))


def parameters(network: Chain, rows: Tensor, model: nn.Module) -> dict[str, Tensor]:
    """Split (rows, P) into the parameters of a module, (rows, ...) by name; its Linear is
    x A^T + b."""
    names = [name for name, _ in model.named_parameters()]
    parts = zip(names, network.views(rows), strict=True)
    return {name: (part.mT if part.ndim == 3 else part).contiguous() for name, part in parts}


def flat(parts: list[Tensor]) -> Tensor:
    """Join the parameters of a module, (rows, ...) each, to (rows, P) in the project's order."""
    return torch.cat([(p.mT if p.ndim == 3 else p).flatten(1) for p in parts], 1)


def load(models: Iterable[nn.Module], states: Iterable[dict[str, Tensor]]) -> None:
    for model, state in zip(models, states, strict=True):
        model.load_state_dict(state)
