"""Time rounds of D-SGD on torch modules: `pytest suites/bench/test_training.py`.

A round is the forward and backward pass of all modules, the SGD step with momentum and weight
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
from torch.nn.functional import cross_entropy

import teleport_kernels as tk
from teleport_kernels.backends import cpu
from teleport_kernels.roofline import seconds

pytestmark = pytest.mark.filterwarnings(
    "ignore:Sparse",
    "ignore:Benchmark fixture was not used",  # if untimed
)

BATCH = 16
OPTIONS: dict[str, Any] = {"lr": 0.01, "momentum": 0.9, "weight_decay": 1e-3}
SAMPLE_SECONDS = 0.03


class Case(NamedTuple):
    """A model, the shape of a sample, and the numbers of classes and nodes."""

    make: Callable[[], nn.Module]
    shape: tuple[int, ...]
    classes: int = 10
    nodes: int = 16


def mlp(*widths: int, nodes: int = 16) -> Case:
    return Case(lambda: Classifier([], *widths), widths[:1], widths[-1], nodes)


MODELS = {
    "tiny": mlp(10, 8, 10),
    "20-8-2": mlp(20, 8, 2),
    "20-8-2x256": mlp(20, 8, 2, nodes=256),
    "64-64-64-10x64": mlp(64, 64, 64, 10, nodes=64),
    "784-32-10x64": mlp(784, 32, 10, nodes=64),
    "mlp": mlp(784, 256, 10),
    "lenet": Case(lenet_of_our_comparison, (3, 32, 32)),
    "resnet": Case(lambda: resnet(16, 16, 32, 64), (3, 32, 32)),
}


class Program(NamedTuple):
    """A round, and a function that returns the parameters of all nodes, (nodes, P)."""

    round: Callable[[], object]
    rows: Callable[[], Tensor]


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
    optimizer = torch.optim.SGD([p for layer in layers for p in layer], foreach=True, **OPTIONS)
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
    product = fastest_product(mixing, x, mixed)
    return Update(grads.zero_, lambda: optimizer.step() or x.copy_(product()))


def fastest_product(mixing: tk.Mixing, x: Tensor, out: Tensor) -> Callable[[], Tensor]:
    """Return the form of W x in plain torch that is fastest on these rows."""
    products = {name: prepare() for name, prepare in kernel_rivals.products(mixing, x).items()}
    calls = {name: functools.partial(product, out) for name, product in products.items()}
    best, _ = fastest({name: timer_of(call, x.device) for name, call in calls.items()})
    return calls[best]


def rows_of(models: Sequence[nn.Module]) -> Tensor:
    return torch.stack([nn.utils.parameters_to_vector(m.parameters()) for m in models]).detach()


def loop(models: Sequence[nn.Module], update: Update, inputs: Tensor, labels: Tensor) -> Program:
    """A forward and a backward pass for each module."""
    batches = list(zip(models, inputs, labels, strict=True))

    def train() -> None:
        update.zero_grad()
        for model, x, y in batches:
            cross_entropy(model(x), y).backward()
        update.step()

    return Program(train, lambda: rows_of(models))


def on_copies(
    update: Callable[[Sequence[nn.Module], tk.Mixing], Update],
    model: nn.Module,
    mixing: tk.Mixing,
    inputs: Tensor,
    labels: Tensor,
) -> Program:
    models = [copy.deepcopy(model) for _ in inputs]
    return loop(models, update(models, mixing), inputs, labels)


def of_nodes(
    model: nn.Module, mixing: tk.Mixing, inputs: Tensor, labels: Tensor, *, batched: bool
) -> Program:
    nodes = tk.Nodes(model, len(inputs), mixing)
    optimizer = nodes.optimizer(torch.optim.SGD, **OPTIONS)
    program = loop(list(nodes.models), Update(optimizer.zero_grad, optimizer.step), inputs, labels)

    def train() -> None:
        optimizer.zero_grad()
        nodes.backward(cross_entropy, inputs, labels)
        optimizer.step()

    return program._replace(round=train) if batched else program


def stacked(model: nn.Module, mixing: tk.Mixing, inputs: Tensor, labels: Tensor) -> Program:
    """No modules, but stacked tensors: `vmap`, one loss for all, fused SGD and the best product."""
    n = len(inputs)
    parameters, buffers = torch.func.stack_module_state([model] * n)
    optimizer = torch.optim.SGD(parameters.values(), fused=True, **OPTIONS)
    layers = [p.detach().view(n, -1) for p in parameters.values()]
    products = [fastest_product(mixing, x, cpu.new_rows(x, n)) for x in layers]
    forward = torch.func.vmap(functools.partial(torch.func.functional_call, model))

    def train() -> None:
        optimizer.zero_grad()
        outputs = forward((parameters, buffers), inputs)
        (n * cross_entropy(outputs.flatten(0, 1), labels.flatten())).backward()
        optimizer.step()
        for x, product in zip(layers, products, strict=True):
            x.copy_(product())

    return Program(train, lambda: torch.cat(layers, 1))


OURS: dict[str, Callable[..., Program]] = {
    "GossipSGD": functools.partial(on_copies, fused),
    "Nodes": functools.partial(of_nodes, batched=False),
    "Nodes.backward": functools.partial(of_nodes, batched=True),
}
USUAL = "by_layer"
PROGRAMS = OURS | {
    USUAL: functools.partial(on_copies, by_layer),
    "flat": functools.partial(on_copies, flat),
    "vmap": stacked,
}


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


def race(name: str, device: torch.device, races: Races, entrants: list[str]) -> Results:
    torch.manual_seed(0)
    make, shape, classes, n = MODELS[name]
    n = 3 if races.is_brief else n
    model, mixing = make().to(device), graph("ring", n).to(device)
    inputs = torch.randn(n, BATCH, *shape).to(device)
    labels = torch.randint(classes, (n, BATCH)).to(device)
    rounds, results = {}, []
    for who in entrants:
        rounds[who], rows = PROGRAMS[who](model, mixing, inputs, labels)
        rounds[who]()
        results.append(rows())
        torch.testing.assert_close(results[-1], results[0], rtol=0, atol=1e-4)
    if races.is_untimed:
        return {who: Result([], {}) for who in entrants}

    timers = {who: timer_of(call, device, brief=races.is_brief) for who, call in rounds.items()}
    times = in_turns(timers, races.turns)
    case = {
        "model": name,
        "nodes": n,
        "params": results[0].shape[1],
        "threads": torch.get_num_threads(),
    }

    def describe(who: str) -> dict[str, Any]:
        ratio = Ratio.of(times[USUAL], times[who]).facts("speedup") if USUAL in times else {}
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
            rival=who not in OURS,
            standard=model == "mlp",
        )
        for model in MODELS
        for who in PROGRAMS
    ],
)
def test_training(benchmark: Any, races: Races, model: str, who: str, device: torch.device) -> None:
    races.enter(benchmark, who, functools.partial(race, model, device, races))
