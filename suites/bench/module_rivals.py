"""Ways in which users train many copies of a module themselves, for the benchmarks.

All run D-SGD on a ring, from the parameters and with the batches of the project's own run.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable

import torch
from rivals import after_the_first
from torch import Tensor, nn
from torch.func import functional_call, grad, replace_all_batch_norm_modules_, vmap

import teleport_bench as tb


class ModuleRival(ABC):
    """The run of a spec, with modules that `make` returns."""

    engine = "torch"

    def __init__(self, spec: tb.RunSpec, make: Callable[[], nn.Module], device: torch.device):
        run = spec.resolve()
        self.device = device
        self.rows = spec.nodes
        self.lr = spec.lr
        self.problem = run.problem
        self.fleet = run.problem.fleet([run.member], device)
        self.module = make().to(device)
        self.start = self.in_order(self.fleet.initial(0)[None])[0]
        self.choices = torch.from_numpy(self.fleet.draw(0, 0, run.holders(0))).to(device)
        """For each round and node, the batch's samples, followed by the seed of any dropout."""

    def in_order(self, x: Tensor) -> Tensor:
        """Return the project's parameter vectors in the order of the module."""
        names = [name for name, _ in self.module.named_parameters()]
        states = self.fleet.state_dicts(x)
        rows = [torch.cat([state[name].flatten() for name in names]) for state in states]
        return torch.stack(rows).to(self.device)

    def advance(self, rounds: int) -> tuple[float, Tensor]:
        """Make rounds from the start; return the seconds of one, and the models, (n, P)."""
        self.reset()

        def make_round(t: int) -> None:
            self.round(self.choices[t % len(self.choices)])

        return after_the_first(make_round, rounds, self.device), self.models()

    def batches(self, choices: Tensor) -> tuple[Tensor, Tensor]:
        """Return the inputs and the targets of one node's batch, or of all."""
        return self.fleet.sets.take("train", choices[..., : self.problem.batch_size])

    @abstractmethod
    def reset(self) -> None:
        """Set every node to the initial parameters."""

    @abstractmethod
    def round(self, choices: Tensor) -> None:
        """Make a round with the random choices of all nodes."""

    @abstractmethod
    def models(self) -> Tensor:
        """Return the parameters of all nodes, (n, P)."""


class Loop(ModuleRival):
    """One module and optimizer per node, whose states are averaged with the neighbours'."""

    seeded = False
    """Whether dropout has the masks of the project's run. That is compared, but not timed."""

    def __init__(self, spec: tb.RunSpec, make: Callable[[], nn.Module], device: torch.device):
        super().__init__(spec, make, device)
        self.copies = [make().to(device) for _ in range(spec.nodes)]
        self.optimizers = [torch.optim.SGD(copy.parameters(), lr=self.lr) for copy in self.copies]

    def reset(self) -> None:
        for copy in self.copies:
            nn.utils.vector_to_parameters(self.start.clone(), copy.parameters())

    def round(self, choices: Tensor) -> None:
        for copy, optimizer, of_node in zip(self.copies, self.optimizers, choices, strict=True):
            if self.seeded:
                high, low = of_node[-2:].tolist()
                torch.manual_seed(high << 31 | low)
            optimizer.zero_grad()
            inputs, targets = self.batches(of_node)
            self.problem.loss_of(copy(inputs), targets).backward()
            optimizer.step()
        states = [copy.state_dict() for copy in self.copies]
        rings = zip(states[-1:] + states[:-1], states, states[1:] + states[:1], strict=True)
        mixed = [{name: (a[name] + b[name] + c[name]) / 3 for name in a} for a, b, c in rings]
        for copy, state in zip(self.copies, mixed, strict=True):
            copy.load_state_dict(state)

    def models(self) -> Tensor:
        vectors = [nn.utils.parameters_to_vector(copy.parameters()) for copy in self.copies]
        return torch.stack(vectors).detach()


class Vmap(ModuleRival):
    """Stacked parameters, one vectorised gradient for all nodes, and a dense mixing matrix."""

    def __init__(self, spec: tb.RunSpec, make: Callable[[], nn.Module], device: torch.device):
        super().__init__(spec, make, device)

        def loss(parameters: dict[str, Tensor], inputs: Tensor, targets: Tensor) -> Tensor:
            return self.problem.loss_of(functional_call(self.module, parameters, inputs), targets)

        self.gradients = vmap(grad(loss), randomness="different")
        self.mixing = ring(spec.nodes, device)
        replace_all_batch_norm_modules_(self.module)  # vmap cannot update running statistics

    def reset(self) -> None:
        nn.utils.vector_to_parameters(self.start.clone(), self.module.parameters())
        self.stacked = {
            name: parameter.detach().expand(self.rows, *parameter.shape).clone()
            for name, parameter in self.module.named_parameters()
        }

    def round(self, choices: Tensor) -> None:
        gradients = self.gradients(self.stacked, *self.batches(choices))
        self.stacked = {
            name: (self.mixing @ (values - self.lr * gradients[name]).flatten(1)).view_as(values)
            for name, values in self.stacked.items()
        }

    def models(self) -> Tensor:
        return torch.cat([values.flatten(1) for values in self.stacked.values()], dim=1)


class FlatLoop(ModuleRival):
    """The fastest plain loop that we know: nothing is copied, and one product mixes all nodes.

    The parameters of the nodes' modules are views of a matrix. There are two such sets of modules,
    and each round mixes the matrix of one into that of the other.
    """

    channels_last = False

    def __init__(self, spec: tb.RunSpec, make: Callable[[], nn.Module], device: torch.device):
        super().__init__(spec, make, device)
        self.mixing = ring(spec.nodes, device)
        self.matrices = list(torch.empty(2, spec.nodes, len(self.start), device=device))
        self.copies = [[self._on_row(make(), row) for row in matrix] for matrix in self.matrices]

    def _on_row(self, module: nn.Module, row: Tensor) -> nn.Module:
        """Let the parameters of a module use the memory of a vector."""
        module.to(self.device)
        if self.channels_last:
            module.to(memory_format=torch.channels_last)
        parts = row.split([parameter.numel() for parameter in module.parameters()])
        for parameter, part in zip(module.parameters(), parts, strict=True):
            parameter.data = part.as_strided(parameter.shape, parameter.stride())
        return module

    def reset(self) -> None:
        nn.utils.vector_to_parameters(self.start.clone(), self.module.parameters())
        for copy in self.copies[0]:
            copy.load_state_dict(self.module.state_dict())

    def round(self, choices: Tensor) -> None:
        for copy, inputs, targets in zip(self.copies[0], *self.batches(choices), strict=True):
            if self.channels_last:
                inputs = inputs.to(memory_format=torch.channels_last)
            parameters = list(copy.parameters())
            loss = self.problem.loss_of(copy(inputs), targets)
            gradients = torch.autograd.grad(loss, parameters, materialize_grads=True)
            with torch.no_grad():
                torch._foreach_sub_(parameters, gradients, alpha=self.lr)
        torch.mm(self.mixing, self.matrices[0], out=self.matrices[1])
        self.matrices.reverse()
        self.copies.reverse()

    def models(self) -> Tensor:
        vectors = [torch.cat([p.flatten() for p in copy.parameters()]) for copy in self.copies[0]]
        return torch.stack(vectors).detach()


class ChannelsLastLoop(FlatLoop):
    """The same loop, with images and convolutions in torch's memory format `channels_last`."""

    channels_last = True

    def reset(self) -> None:
        if not any(parameter.ndim == 4 for parameter in self.module.parameters()):
            raise NotImplementedError("the module has no convolution of images")
        super().reset()


def ring(nodes: int, device: torch.device) -> Tensor:
    """Return the mixing matrix of a ring of at least three nodes."""
    identity = torch.eye(nodes, device=device)
    return (identity + identity.roll(1, 0) + identity.roll(-1, 0)) / 3
