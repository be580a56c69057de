"""Time rounds of D-SGD on torch modules: `pytest suites/bench/test_training.py`.

A round is the forward and backward pass of each module, the SGD step with momentum and weight
decay, and the gossip on a ring. All entrants must first give the same parameters.
"""

from __future__ import annotations

import copy
import functools
import statistics
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import kernel_rivals
import pytest
import torch
from graphs import graph
from modules_of_the_field import Classifier, lenet_of_our_comparison, resnet
from races import Races, Result, Results, entrant
from timing import Ratio, fastest, in_turns
from torch import Tensor, nn

import teleport_kernels as tk
from teleport_kernels.backends import cpu
from teleport_kernels.roofline import seconds

pytestmark = pytest.mark.filterwarnings("ignore:Sparse")

NODES, BATCH = 16, 16
OPTIONS: dict[str, Any] = {"lr": 0.01, "momentum": 0.9, "weight_decay": 1e-3}
SAMPLE_SECONDS = 0.03

MODELS: dict[str, tuple[Callable[[], nn.Module], tuple[int, ...]]] = {
    "tiny": (lambda: Classifier([], 10, 8, 10), (10,)),
    "mlp": (lambda: Classifier([], 784, 256, 10), (784,)),
    "lenet": (lenet_of_our_comparison, (3, 32, 32)),
    "resnet": (lambda: resnet(16, 16, 32, 64), (3, 32, 32)),
}
"""Each with the shape of a sample."""


class Update(NamedTuple):
    """What a round does before and after the backward passes."""

    zero_grad: Callable[[], object]
    step: Callable[[], object]


def fused(models: Sequence[nn.Module], mixing: tk.Mixing) -> Update:
    optimizer = tk.GossipSGD(models, mixing, **OPTIONS)
    return Update(optimizer.zero_grad, optimizer.step)


def by_layer(models: Sequence[nn.Module], mixing: tk.Mixing) -> Update:
    """The usual loop: torch's SGD, and then an average of each layer."""
    layers = list(zip(*(model.parameters() for model in models), strict=True))
    optimizer = torch.optim.SGD([p for layer in layers for p in layer], **OPTIONS)
    W = mixing.dense().float()

    @torch.no_grad()
    def step() -> None:
        optimizer.step()
        for layer in layers:
            stacked = torch.stack(layer)
            torch._foreach_copy_(layer, (W @ stacked.flatten(1)).view_as(stacked).unbind())

    return Update(optimizer.zero_grad, step)


def flat(models: Sequence[nn.Module], mixing: tk.Mixing) -> Update:
    """Views of flat rows, which are never checked, with torch's fused SGD and its best product."""
    x = torch.stack([nn.utils.parameters_to_vector(m.parameters()) for m in models]).detach()
    x, grads, mixed = (cpu.new_rows(x, len(x)).copy_(x) for _ in range(3))  # huge pages, like ours
    x.grad = grads
    for model, row, grad_row in zip(models, x, grads, strict=True):
        nn.utils.vector_to_parameters(row, model.parameters())
        parts = grad_row.split([p.numel() for p in model.parameters()])
        for p, grad in zip(model.parameters(), parts, strict=True):
            p.grad = grad.view_as(p)
    optimizer = torch.optim.SGD([x], fused=True, **OPTIONS)
    products = {name: prepare() for name, prepare in kernel_rivals.products(mixing, x).items()}
    calls = {name: functools.partial(product, mixed) for name, product in products.items()}
    best, _ = fastest({name: timer_of(call, x.device) for name, call in calls.items()})
    return Update(grads.zero_, lambda: optimizer.step() or x.copy_(calls[best]()))


OURS = "GossipSGD"
UPDATES = {OURS: fused, "by_layer": by_layer, "flat": flat}


def timer_of(
    call: Callable[[], object], device: torch.device, *, brief: bool = False
) -> Callable[[], float]:
    """Return a timer of one call. Before short ones, an untimed call fills the caches."""
    once = min(seconds(call, device) for _ in range(2))

    def timer() -> float:
        if brief or once > SAMPLE_SECONDS:
            return seconds(call, device)
        call()
        return seconds(call, device, round(SAMPLE_SECONDS / once))

    return timer


def train(models: Sequence[nn.Module], update: Update, batches: Sequence[Sequence[Tensor]]) -> None:
    update.zero_grad()
    for model, (inputs, labels) in zip(models, batches, strict=True):
        nn.functional.cross_entropy(model(inputs), labels).backward()
    update.step()


def race(name: str, device: torch.device, races: Races, entrants: list[str]) -> Results:
    torch.manual_seed(0)
    make, shape = MODELS[name]
    n = 3 if races.is_brief else NODES
    initial, mixing = [make().to(device) for _ in range(n)], graph("ring", n).to(device)
    batches = [
        (torch.randn(BATCH, *shape).to(device), torch.randint(10, (BATCH,)).to(device))
        for _ in range(n)
    ]
    rounds, results = {}, []
    for who in entrants:
        models = copy.deepcopy(initial)
        rounds[who] = functools.partial(train, models, UPDATES[who](models, mixing), batches)
        rounds[who]()
        results.append(nn.utils.parameters_to_vector(nn.ModuleList(models).parameters()))
        torch.testing.assert_close(results[-1], results[0], rtol=0, atol=1e-4)
    if races.is_untimed:
        return {who: Result([], {}) for who in entrants}

    timers = {who: timer_of(call, device, brief=races.is_brief) for who, call in rounds.items()}
    times = in_turns(timers, races.turns)
    case = {"model": name, "params": len(results[0]) // n, "threads": torch.get_num_threads()}

    def describe(who: str) -> dict[str, Any]:
        ratio = Ratio.of(times[who], times[OURS]).facts("times_ours") if OURS in times else {}
        return case | {"who": who, "seconds": statistics.median(times[who])} | ratio

    return {who: Result(times[who], describe(who)) for who in entrants}


@pytest.mark.parametrize(
    ("model", "who"),
    [
        entrant(
            model,
            who,
            group=f"training-{model}",
            name=f"{model}-{who}",
            rival=who != OURS,
            standard=model == "mlp",
        )
        for model in MODELS
        for who in UPDATES
    ],
)
def test_training(benchmark: Any, races: Races, model: str, who: str, device: torch.device) -> None:
    races.enter(benchmark, who, functools.partial(race, model, device, races))
