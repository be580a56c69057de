"""`Replica`, which views one process's copy of the user's module as a flat vector."""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Callable, Iterable, Iterator

import torch
from torch import Tensor, nn

from teleport_bench.core.errors import TeleportUserWarning, UserError
from teleport_bench.distributed.collectives import (
    all_gather,
    broadcast,
    delivering,
    first_to_differ,
    mean_over,
)
from teleport_bench.distributed.connections import Wire

Layout = dict[str, tuple[int, ...]]
"""The names and shapes of the parameters in a flat vector, in their order."""


class Replica:
    """Reads and writes the parameters and gradients of a module, and steps its optimiser.

    Parameters are looked up by name, so the user may replace them between two rounds.

    Args:
        module: The user's module.
        optimizer: The user's optimiser, if there is one.

    Raises:
        UserError: If the module has no trainable parameters, or if they are not all float32 or all
            float64, on the CPU.
    """

    def __init__(self, module: nn.Module, optimizer: torch.optim.Optimizer | None) -> None:
        self.module = module
        self.optimizer = optimizer
        self.accumulate = 1
        """The number of calls of the loss over which `backward` averages."""
        trained = (parameter for parameter in module.parameters() if parameter.requires_grad)
        is_double = next(trained, torch.empty(0, dtype=torch.float32)).dtype == torch.float64
        self.dtype = torch.float64 if is_double else torch.float32
        """The type of all parameters that nodes average."""
        self.layout: Layout = {}
        """The names and shapes of the parameters that nodes average: all that were trainable at the
        start of some round.
        """
        self._parameters: dict[str, nn.Parameter] = {}
        self.layout = self.current_layout()

    def current_layout(self) -> Layout:
        """Inspect the module again, and return the parameters that must be averaged from now on.

        A parameter that was frozen later stays among them, since its copies may still differ.
        """
        self._parameters = dict(self.module.named_parameters())
        layout = {}
        for name, parameter in self._parameters.items():
            if not parameter.requires_grad and name not in self.layout:
                continue
            if parameter.dtype != self.dtype or parameter.device.type != "cpu":
                raise UserError(
                    "the parameters of a node must stay all float64 or all float32 on the CPU, got "
                    f"{parameter.dtype} on {parameter.device} for '{name}': convert the whole "
                    "module before you create the node"
                )
            layout[name] = tuple(parameter.shape)
        if not layout:
            raise UserError("the module has no parameters to train: set requires_grad for some")
        return layout

    def flat(self) -> Tensor:
        """Return a copy of the averaged parameters as one vector, (parameters,)."""
        return torch.cat([self._parameters[name].detach().reshape(-1) for name in self.layout])

    def load(self, x: Tensor) -> None:
        """Copy a flat vector, (parameters,), into the module's averaged parameters."""
        with torch.no_grad():
            for parameter, part in self._parts(x):
                parameter.copy_(part)

    def backward(self, loss: Callable[[], Tensor]) -> Tensor:
        """Clear the gradients, compute a loss and its gradients, and return the loss.

        Raises:
            UserError: If the function unfreezes a parameter, which only active nodes would notice.
        """
        self.module.zero_grad()
        if self.optimizer is not None:
            self.optimizer.zero_grad()  # it may have parameters outside of the module
        shares = []
        with torch.enable_grad():
            for _ in range(self.accumulate):
                share = loss() if self.accumulate == 1 else loss() / self.accumulate
                share.backward()  # type: ignore[no-untyped-call]
                shares.append(share.detach())
        for name, parameter in self._parameters.items():
            if parameter.grad is not None and name not in self.layout:
                raise UserError(
                    f"'{name}' was unfrozen inside the function of the loss, so it would not be "
                    "mixed: set requires_grad before node.step, in all processes"
                )
        return torch.stack(shares).sum(0)

    def gradient(self) -> Tensor:
        """Return the gradients as one dense, flat vector, with zeros where there is none."""
        parts = []
        for name in self.layout:
            parameter = self._parameters[name]
            dense = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
            parts.append(dense.to_dense().reshape(-1))
        return torch.cat(parts)

    def skipped(self, gradient: Tensor) -> Tensor | None:
        """Find the parameters that a torch optimiser would skip: frozen, or without a gradient.

        Args:
            gradient: The direction of a step, (1, parameters).

        Returns:
            A boolean mask, (parameters,), or None if all parameters take the step.
        """
        is_skipped = [_is_skipped(parameter, part) for parameter, part in self._parts(gradient[0])]
        if not any(is_skipped):
            return None
        sizes = [self._parameters[name].numel() for name in self.layout]
        return torch.tensor(is_skipped).repeat_interleave(torch.tensor(sizes))

    @property
    def needs_closure(self) -> bool:
        """Whether the optimiser evaluates the loss itself, as L-BFGS does."""
        if self.optimizer is None:
            return False
        closure = inspect.signature(type(self.optimizer).step).parameters.get("closure")
        return closure is not None and closure.default is inspect.Parameter.empty

    def step(self, x: Tensor, gradient: Tensor, loss: Callable[[], Tensor]) -> Tensor:
        """Take a step of the user's optimiser.

        Args:
            x: The parameters before the step, (parameters,).
            gradient: The gradient, (parameters,), which the algorithm may have changed.
            loss: Computes the loss, for an optimiser that evaluates it itself.

        Returns:
            The parameters after the step, (parameters,).
        """
        assert self.optimizer is not None
        self.load(x)
        if self.needs_closure:
            self.optimizer.step(lambda: float(self.backward(loss)))
            return self.flat()
        for parameter, part in self._parts(gradient):
            parameter.grad = self._as_gradient(parameter, part)
        self.optimizer.step()
        return self.flat()

    def _as_gradient(self, parameter: Tensor, part: Tensor) -> Tensor | None:
        """Give a part of a flat gradient the form that autograd would: None, sparse or dense."""
        if _is_skipped(parameter, part):
            return None
        local = parameter.grad
        if local is not None and torch.equal(local.to_dense(), part):
            return local
        was_sparse = local is not None and local.is_sparse
        if was_sparse or isinstance(self.optimizer, torch.optim.SparseAdam):
            return part.to_sparse(1)
        return part.clone()

    def _parts(self, x: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield each averaged parameter with its slice of a flat vector, (parameters,)."""
        parameters = [self._parameters[name] for name in self.layout]
        parts = torch.split(x, [parameter.numel() for parameter in parameters])
        for parameter, part in zip(parameters, parts, strict=True):
            yield parameter, part.view(parameter.shape)


def _is_skipped(parameter: Tensor, part: Tensor) -> bool:
    """Whether a parameter is frozen, or has no gradient either here or from other nodes."""
    return not parameter.requires_grad or (parameter.grad is None and not part.any())


def copy_from_first(module: nn.Module, wire: Wire, names: Iterable[str]) -> None:
    """Give parameters the values that they have in process 0. All processes must call it.

    Args:
        module: The module of this process.
        wire: The connections of this process.
        names: The parameters to copy, frozen or not. They are only sent if they differ.

    Raises:
        UserError: If the processes have other parameters, or have frozen different ones.
    """
    parameters = dict(module.named_parameters())
    structure = [(name, p.shape, p.dtype, p.requires_grad) for name, p in parameters.items()]
    other = first_to_differ(wire, [repr(structure).encode()])
    if other:
        raise UserError(
            f"the modules of processes 0 and {other} differ in the names, shapes or dtypes of "
            "their parameters, or in which are frozen: build the same module in all processes"
        )
    copied = [parameters[name] for name in names]
    if first_to_differ(wire, map(_bytes_of, copied)):
        with torch.no_grad():
            for parameter in copied:
                parameter.copy_(broadcast(wire, parameter.detach().cpu()))


def average_buffers(module: nn.Module, wire: Wire, *, has_trained: bool) -> None:
    """Replace the buffers of floating point in which the processes differ by their mean.

    Args:
        module: The module of this process. Only the buffers of its `state_dict` count.
        wire: The connections of this process. All processes must call this function.
        has_trained: Whether this process has updated its buffers. If any has, only those count.
    """
    saved = module.state_dict().keys()
    buffers = [x for name, x in module.named_buffers() if name in saved and x.is_floating_point()]
    if not buffers:
        return
    with delivering(wire), torch.no_grad():  # a script may exit right afterwards
        trained = all_gather(wire, torch.tensor(has_trained)).nonzero().flatten().tolist()
        for buffer in buffers:
            if first_to_differ(wire, [_bytes_of(buffer)]):
                own = buffer.to("cpu", torch.float64).reshape(-1)
                buffer.copy_(mean_over(wire, own, trained or range(wire.size)).view_as(buffer))


def warn_if_buffers_differ(module: nn.Module, wire: Wire) -> None:
    """Warn if the buffers of the processes differ, since rounds do not exchange them.

    Args:
        module: The module of this process.
        wire: The connections of this process. All processes must call this function.
    """
    other = first_to_differ(wire, map(_bytes_of, module.buffers()))
    if other and wire.rank == 0:
        warnings.warn(
            f"teleport_bench: the buffers of the module differ between processes 0 and {other}, "
            "and stay so until `average`. If they should be equal, build the module with the same "
            "seed, or load the same state, in all processes.",
            TeleportUserWarning,
            stacklevel=3,
        )


def _bytes_of(tensor: Tensor) -> bytes:
    dense = tensor.detach().cpu().to_dense().contiguous()
    return dense.view(-1).view(torch.uint8).numpy().tobytes()
