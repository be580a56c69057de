"""Torch modules as users bring them, and a loop over such modules, for test_rounds.py."""

from __future__ import annotations

import importlib
import sys
from pathlib import Path
from typing import Any

import torch
from rivals import now
from torch import Tensor, nn

import teleport_bench as tb
from teleport_bench.core.registry import DATA
from teleport_bench.data import Samples

LR, BATCH = 0.05, 16
sys.path.append(str(Path(__file__).parents[2] / "examples"))


def mlp(between: type[nn.Module] = nn.ReLU) -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 64), between(), nn.Linear(64, 10))


def other_mlp() -> nn.Module:
    """A network that runs in torch, since the C++ library lacks one of its layers."""
    return mlp(nn.Tanh)


def cnn() -> nn.Module:
    """A small network for 28 x 28 pixels. With ReLU it would run in C++."""
    return nn.Sequential(
        *(nn.Conv2d(1, 8, 3, padding=1), nn.GroupNorm(2, 8), nn.SiLU(), nn.MaxPool2d(2)),
        *(nn.Conv2d(8, 16, 3, padding=1), nn.GroupNorm(4, 16), nn.SiLU(), nn.MaxPool2d(2)),
        *(nn.Flatten(), nn.Linear(16 * 7 * 7, 10)),
    )


class Recurrent(nn.Module):
    """Reads an image of 28 x 28 pixels line by line."""

    def __init__(self, kind: type[nn.RNNBase] = nn.GRU) -> None:
        super().__init__()
        self.lines, self.scores = kind(28, 32, batch_first=True), nn.Linear(32, 10)

    def forward(self, x: Tensor) -> Tensor:
        return self.scores(self.lines(x[:, 0])[0][:, -1])


def lstm() -> nn.Module:
    return Recurrent(nn.LSTM)


def gpt() -> nn.Module:
    return importlib.import_module("language_model").GPT()


MODULES = {
    "recognised": mlp,
    "mlp": other_mlp,
    "cnn": cnn,
    "gru": Recurrent,
    "lstm": lstm,
    "gpt": gpt,
}


def spec(problem: Any, nodes: int) -> tb.RunSpec:
    return tb.RunSpec(algorithm="dsgd", nodes=nodes, lr=LR, rounds=1, problem=problem)


def problem_of(make: Any, **options: Any) -> Any:
    """Return a module's problem: random bytes in the example's batches, or digits."""
    if make is gpt:
        tokens = Samples(torch.randint(256, (512, 64), generator=torch.Generator().manual_seed(0)))
        options |= {"loss": "next_token", "batch_size": 8}
        return tb.from_module(make, tokens, tokens, validation=tokens, **options)
    data = DATA.build(DATA.resolve("digits" if make in (mlp, other_mlp) else "mnist5k"))
    options |= {"validation": data.validation, "batch_size": BATCH}
    return tb.from_module(make, data.train, data.test, **options)


class Loop:
    """One module and optimizer per node, whose states are averaged with neighbours' on a ring."""

    engine = "torch"

    def __init__(self, run: tb.RunSpec, make: Any, device: torch.device) -> None:
        self.device, self.problem = device, run.resolve().problem
        self.fleet = self.problem.fleet([run.resolve().member], device)
        self.models = [make().to(device) for _ in range(run.nodes)]
        self.optimizers = [torch.optim.SGD(m.parameters(), lr=LR) for m in self.models]
        self.rows = run.nodes
        self.holders = run.resolve().holders(0)
        self.start = self.in_order(self.fleet.initial(0)[None])[0]

    def in_order(self, x: Tensor) -> Tensor:
        """Return rows of a fleet with their parameters in the order of the module."""
        names = [name for name, _ in self.models[0].named_parameters()]
        rows = [
            torch.cat([state[n].flatten() for n in names]) for state in self.fleet.state_dicts(x)
        ]
        return torch.stack(rows).to(self.device)

    def advance(self, rounds: int) -> tuple[float, Tensor]:
        for model in self.models:
            nn.utils.vector_to_parameters(self.start.clone(), model.parameters())
        ids = torch.from_numpy(self.fleet.draw(0, 0, self.holders)).to(self.device)
        began = now(self.device)
        for t in range(rounds):
            for model, optimizer, batch in zip(
                self.models, self.optimizers, ids[t % len(ids)], strict=True
            ):
                optimizer.zero_grad()
                inputs, targets = self.fleet.sets.take("train", batch)
                self.problem.loss_of(model(inputs), targets).backward()
                optimizer.step()
            states = [model.state_dict() for model in self.models]
            rings = zip(states[-1:] + states[:-1], states, states[1:] + states[:1], strict=True)
            mixed = [{name: (a[name] + b[name] + c[name]) / 3 for name in a} for a, b, c in rings]
            for model, state in zip(self.models, mixed, strict=True):
                model.load_state_dict(state)
        taken = now(self.device) - began
        vectors = [nn.utils.parameters_to_vector(m.parameters()) for m in self.models]
        return taken, torch.stack(vectors).detach()
