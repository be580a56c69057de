"""D-SGD as a plain loop of torch over separate modules: the reference for `tb.from_module`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map
from watched import Gradient, WatchedFleet

import teleport_bench as tb

BATCH = 2


class Compared(NamedTuple):
    """A run next to the loop."""

    difference: float
    """The largest difference of any parameter at any node."""
    movement: float
    """The largest change of a parameter in the loop, which shows that it trained."""
    at_once: bool
    """Whether the run computed its nodes by `vmap`."""


def as_double(tensor: Tensor) -> Tensor:
    return tensor.double() if tensor.is_floating_point() else tensor


def trained_values(model: nn.Module) -> Tensor:
    return torch.cat([p.detach().flatten() for p in model.parameters() if p.requires_grad])


def watched_run(spec: tb.RunSpec) -> tuple[WatchedFleet, list[Tensor]]:
    """Make a run, and note each round's sample ids, followed by the seeds of its modules."""
    choices: list[Tensor] = []

    def note(_round: int, _state: object, gradients: list[Gradient]) -> None:
        choices.extend(gradient.data.clone() for gradient in gradients)

    fleet = WatchedFleet([spec], note)
    fleet.advance()
    return fleet, choices


def ring_weights(nodes: int) -> Tensor:
    """Return W with equal weights for a node and its neighbours, without the package's graphs."""
    own = torch.eye(nodes, dtype=torch.bool)
    linked = (own | own.roll(1, 0) | own.roll(-1, 0)).double()
    return linked / linked.sum(1, keepdim=True)


def train_on_ring(
    models: Sequence[nn.Module],
    data: tuple[Any, Tensor],
    loss: Callable[[nn.Module, Any, Tensor], Tensor],
    choices: list[Tensor],
    *,
    lr: float,
    batch: int,
    weights: Any = None,
) -> None:
    """Train modules in place by D-SGD with a run's choices; `weights` multiply their losses."""
    weights = [1] * len(models) if weights is None else weights
    trained = [[p for p in model.parameters() if p.requires_grad] for model in models]
    optimizers = [torch.optim.SGD(parameters, lr) for parameters in trained]
    ring = ring_weights(len(models))
    for of_round in choices:
        for model, optimizer, drawn, w in zip(models, optimizers, of_round, weights, strict=True):
            inputs, targets = tree_map(lambda t, ids=drawn[:batch]: t[ids], data)
            optimizer.zero_grad()
            with torch.random.fork_rng(devices=[]):
                torch.manual_seed(int(drawn[-2]) << 31 | int(drawn[-1]))
                (w * loss(model, inputs, targets)).backward()
            optimizer.step()
        with torch.no_grad():
            for copies in zip(*trained, strict=True):
                mixed = torch.tensordot(ring.to(copies[0].dtype), torch.stack(copies), 1)
                for parameter, value in zip(copies, mixed, strict=True):
                    parameter.copy_(value)


def compare_with_loop(
    make: Callable[[], nn.Module],
    data: tuple[Any, Tensor],
    loop_loss: Callable[[nn.Module, Any, Tensor], Tensor],
    *,
    loss: Any = "cross_entropy",
    nodes: int = 4,
    rounds: int = 20,
    lr: float = 0.1,
    as_object: bool = False,
    precision: str = "ieee",
) -> Compared:
    """Train a module on a ring, once by a run and once by a loop with its batches and seeds.

    Args:
        make: Returns a new module, in the mode in which the loop trains it.
        data: Inputs and targets.
        loop_loss: Computes the loop's loss from a module, inputs and targets.
        loss: The run's loss.
        nodes: The number of nodes.
        rounds: The number of rounds.
        lr: The step size.
        as_object: Whether the run gets a module instead of a function that makes one.
        precision: The run's precision. With "float64", the loop converts modules and inputs.

    Returns:
        The comparison after the last round.
    """

    def same_module() -> nn.Module:
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(0)
            return make()

    held_out = tree_map(lambda tensor: tensor[:BATCH], data)
    module = same_module() if as_object else same_module
    problem = tb.from_module(
        module, data, held_out, validation=held_out, loss=loss, batch_size=BATCH
    )
    settings: Any = {"nodes": nodes, "rounds": rounds, "eval_every": max(1, rounds // 2), "lr": lr}
    spec = tb.RunSpec(
        algorithm="dsgd", topology="ring", problem=problem, precision=precision, **settings
    )
    fleet, choices = watched_run(spec)
    assert fleet.final is not None
    assert len(choices) == rounds

    models = [same_module() for _ in range(nodes)]
    if precision == "float64":
        models = [model.double() for model in models]
        data = tree_map(as_double, data)
    start = trained_values(models[0])
    train_on_ring(models, data, loop_loss, choices, lr=lr, batch=BATCH)
    expected = torch.stack([trained_values(model) for model in models])
    return Compared(
        difference=float((fleet.final - expected).abs().max()),
        movement=float((expected - start).abs().max()),
        at_once=fleet.problem.backend.in_torch.together(nodes, BATCH),
    )
