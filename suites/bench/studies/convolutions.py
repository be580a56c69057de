"""Times a gradient of convolutional networks on 32 images, and writes a table.

    python suites/bench/studies/convolutions.py [--against CHECKOUT] [--threads N] [NAME ..]

It compares this checkout with the faster of plain torch and torch in `channels_last`, and with
another checkout, whose C++ must be compiled. They take turns, and the table has the
medians of their ratios. Each thread computes one model. A second table has the passes of the
convolutions.
"""

from __future__ import annotations

import argparse
import copy
import functools
import math
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path

import torch
from tabulate import tabulate
from torch import Tensor, nn
from torch.nn import functional as F

import teleport_bench as tb
from teleport_bench.models import Chain, classifiers, layers
from teleport_bench.models.as_layers import ChainModule  # the name that all releases have
from teleport_bench.native.calls import Rows

sys.path.append(str(Path(__file__).parents[1]))
from timing import Ratio, Timer, Turns, in_turns, timed

SHAPE, BATCH, PAIRS = (3, 32, 32), 32, 7


def three_stages(shape: tuple[int, ...], n_classes: int) -> nn.Module:
    """Build a LeNet of three padded 5 x 5 convolutions, each with GroupNorm and pooling."""
    stages = []
    for channels, filters in ((shape[0], 32), (32, 32), (32, 64)):
        stages += [nn.Conv2d(channels, filters, 5, padding=2), nn.GroupNorm(2, filters)]
        stages += [nn.ReLU(inplace=True), nn.MaxPool2d(2)]
    return nn.Sequential(*stages, nn.Flatten(), nn.Linear(64 * 4 * 4, n_classes))


MODELS = {
    "VGG-11, an eighth of the width": functools.partial(classifiers.vgg11, width=8),
    "VGG-11, a quarter": functools.partial(classifiers.vgg11, width=16),
    "VGG-11, all of it": classifiers.vgg11,
    "ResNet-20 with GroupNorm": classifiers.resnet20,
    "ResNet-20 with BatchNorm": functools.partial(classifiers.resnet20, norm="batch"),
    "LeNet with GroupNorm, 5 x 5": three_stages,
    "LeNet-5": classifiers.lenet,
}


class Residual(nn.Sequential):
    """A block of the built-in ResNet, whose shortcut has no parameters."""

    def forward(self, x: Tensor) -> Tensor:
        y = super().forward(x)
        if added := (y.shape[1] - x.shape[1]) // 2:
            x = F.pad(x[:, :, ::2, ::2], (0, 0, 0, 0, added, added))
        return y + x


def as_module(layer: layers.Layer) -> nn.Module:
    """Write a built-in layer as a user of torch would."""
    match layer:
        case layers.Conv2d():
            return nn.Conv2d(
                layer.channels, layer.filters, layer.kernel, layer.stride, layer.padding
            )
        case layers.GroupNorm():
            return nn.GroupNorm(layer.groups, layer.channels)
        case layers.Linear():
            return nn.Linear(layer.inputs, layer.outputs)
        case layers.MaxPool2d():
            return nn.MaxPool2d(layer.size)
        case layers.Residual():
            return Residual(*map(as_module, layer.body))
        case layers.GlobalAvgPool2d():
            return nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten())
    return nn.ReLU(inplace=True) if isinstance(layer, layers.ReLU) else nn.Flatten()


class Case:
    """A model with a batch of random images."""

    def __init__(self, name: str) -> None:
        torch.manual_seed(0)
        self.model = MODELS[name](SHAPE, 10)
        is_chain = isinstance(self.model, Chain)
        self.module = nn.Sequential(*map(as_module, self.model.layers)) if is_chain else self.model
        self.images, self.labels = torch.randn(BATCH, *SHAPE), torch.randint(10, (BATCH,))

    def fleet(self) -> tuple[tb.FleetProblem, Tensor, Tensor, Tensor]:
        """Return a fleet of one model for each thread, with its parameters, nodes and batches."""
        module = ChainModule(self.model) if isinstance(self.model, Chain) else self.model
        nodes = torch.get_num_threads()
        train = self.images.repeat(nodes, 1, 1, 1), self.labels.repeat(nodes)
        test = self.images[:4], self.labels[:4]
        problem = tb.from_module(module, train, test, validation=0, batch_size=BATCH)
        run = tb.RunSpec(algorithm="dsgd", nodes=nodes, problem=problem, lr=1, rounds=1).resolve()
        fleet = run.problem.fleet([run.member], torch.device("cpu"))
        batches = torch.from_numpy(fleet.draw(0, 0, run.holders(0))[0])
        return fleet, fleet.initial(0).repeat(nodes, 1), torch.arange(nodes), batches

    def in_project(self) -> Timer:
        """Compute as a run does: in C++ or, in an earlier version, perhaps in torch."""
        fleet, x, nodes, batches = self.fleet()
        gradients = functools.partial(fleet.gradient, x, nodes, batches)
        if fleet.compile(Rows(nodes)):
            gradients = fleet.call(x, x.clone(), nodes, batches)
        return lambda: seconds_of(gradients) / len(x)

    def in_torch(self, layout: torch.memory_format) -> Timer:
        module = copy.deepcopy(self.module).to(memory_format=layout)
        images = self.images.to(memory_format=layout)
        parameters = list(module.parameters())

        def gradient() -> None:
            torch.autograd.grad(F.cross_entropy(module(images), self.labels), parameters)

        return lambda: seconds_of(gradient)


def seconds_of(function: Callable[[], object]) -> float:
    """Time calls for about 50 ms, after one that fills the caches as a run does."""
    clock = time.thread_time if torch.get_num_threads() == 1 else time.perf_counter
    once, _ = timed(function, time.perf_counter)
    calls = math.ceil(0.05 / once)
    return timed(lambda: [function() for _ in range(calls)], clock)[0] / calls


@contextmanager
def other_checkout(folder: Path, program: str = __file__) -> Iterator[Callable[[str], float]]:
    """Start a program on the package in a folder, and yield a function that times a model."""
    path = os.pathsep.join(map(str, (folder, folder / "kernels")))
    command = [sys.executable, program, "--serve", "--threads", str(torch.get_num_threads())]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, env=os.environ | {"PYTHONPATH": path}, **pipes) as process:

        def seconds(name: str) -> float:
            print(name, file=process.stdin, flush=True)
            return float(process.stdout.readline())

        yield seconds


def serve() -> None:
    """Answer each name of a model on the standard input with the seconds of its gradient."""
    timer_of = functools.lru_cache(1)(lambda name: Case(name).in_project())
    for line in sys.stdin:
        print(timer_of(line.strip())(), flush=True)


def measure(name: str, other: Callable[[str], float] | None) -> dict[str, str]:
    """Return a model's row of the first table."""
    case = Case(name)
    timers = [
        case.in_project(),
        *map(case.in_torch, (torch.contiguous_format, torch.channels_last)),
    ]
    if other:
        timers.append(functools.partial(other, name))
    ours, *others = in_turns(dict(enumerate(timers)), Turns(PAIRS)).values()
    ratios = [Ratio.of(each, ours).median for each in others]
    row = {"model": name, "ms": f"{1e3 * statistics.median(ours):.3g}"}
    row["speed-up over plain torch"] = f"{min(ratios[:2]):.1f}"
    return row | ({"over the other checkout": f"{ratios[2]:.2f}"} if other else {})


def measure_passes(name: str) -> dict[str, str]:
    """Return a model's row of the second table."""
    import convolution_passes  # it uses internals that another checkout may not have

    fleet, x, _, _ = Case(name).fleet()
    graph = fleet.backend.native_program().training
    return {"model": name} | convolution_passes.shares(graph, x[0], BATCH)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("names", nargs="*", help="parts of the names of models; by default all")
    parser.add_argument("--against", type=Path, help="the folder of another checkout")
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--out", type=Path, help="a file for the tables")
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    torch.set_num_threads(arguments.threads)
    if arguments.serve:
        return serve()
    names = [name for name in MODELS if any(part in name for part in arguments.names or [""])]
    with other_checkout(arguments.against) if arguments.against else nullcontext() as other:
        tables = [[measure(name, other) for name in names]]
    if arguments.threads == 1:
        tables.append([measure_passes(name) for name in names])
    text = "\n\n".join(tabulate(rows, "keys", "github", disable_numparse=True) for rows in tables)
    print(text)
    if arguments.out:
        arguments.out.write_text(text + "\n", "utf-8")
    return None


if __name__ == "__main__":
    main()
