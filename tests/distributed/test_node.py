"""A node in the user's own training loop."""

from __future__ import annotations

import gc
import runpy
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import teleport_bench as tb
from teleport_bench.core.errors import UserError
from teleport_bench.distributed.connections import PeerError
from teleport_bench.distributed.threads import Mailboxes

EXAMPLE = Path(__file__).parents[2] / "examples" / "real_nodes.py"
Together = Callable[..., list[Any]]


def line(slope: float = 0.0) -> nn.Linear:
    module = nn.Linear(1, 1)
    nn.init.constant_(module.weight, slope)
    nn.init.zeros_(module.bias)
    return module


def towards(module: nn.Linear, target: float) -> Callable[[], torch.Tensor]:
    """Return 1/2 (w - target)^2, whose gradient is w - target."""
    return lambda: 0.5 * (module.weight - target).square().sum()


def test_the_example_learns_all_digits_and_resumes(together: Together, tmp_path: Path) -> None:
    main = runpy.run_path(str(EXAMPLE))["main"]
    options = {"checkpoints": tmp_path, "every": 10}
    accuracy = together(lambda wire: main(60, wire=wire, **options), 4)
    assert min(accuracy) > 0.6
    assert len(set(accuracy)) == 1, "all have the mean model"
    (tmp_path / "node2-60.pt").unlink()  # one was killed before it had kept the last round
    rounds = []

    def again(wire: Any) -> None:
        module = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))
        optimizer = torch.optim.Adam(module.parameters(), lr=3e-3)
        given = options | {"algorithm": "teleportation", "active": 2}
        rounds.append(tb.Node(module, optimizer, wire=wire, **given).round)

    together(again, 4)
    assert rounds == [50] * 4


def test_a_restart_changes_no_bit(together: Together, tmp_path: Path) -> None:
    def train(wire: Any, rounds: int, **options: Any) -> list[float]:
        module = line(7.0 * (wire.rank == 0))
        settings = {"algorithm": "gradient_tracking", "lr": 0.3, "topology": "ring"}
        node = tb.Node(module, wire=wire, **settings, **options)
        while node.round < rounds:
            node.step(towards(module, float(wire.rank)))
        return node.flat().tolist()

    whole = together(lambda wire: train(wire, 30), 3)
    together(lambda wire: train(wire, 17, checkpoints=tmp_path, every=5), 3)
    assert together(lambda wire: train(wire, 30, checkpoints=tmp_path, every=5), 3) == whole
    assert whole[0][0] == pytest.approx(1.0, abs=0.05), "the mean of the nodes' minima"
    with pytest.raises(UserError, match="another algorithm, other settings"):
        together(lambda wire: tb.Node(line(), wire=wire, lr=0.2, checkpoints=tmp_path), 3)


def test_dsgd_with_an_optimizer_of_torch_is_its_equation(together: Together) -> None:
    def train(wire: Any) -> float:
        module = line(1.0 + wire.rank)  # all start from process 0
        node = tb.Node(module, torch.optim.SGD(module.parameters(), lr=0.5), wire=wire)
        node.step(towards(module, 4.0 * wire.rank))
        assert node.loss == pytest.approx(0.5 * (1 - 4 * wire.rank) ** 2)
        return module.weight.item()

    # both start at 1: 1 - 0.5 (1 - 0) = 0.5 and 1 - 0.5 (1 - 4) = 2.5, then their mean
    assert together(train, 2) == [1.5, 1.5]


def test_mistakes_are_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    wire, module = Mailboxes(1).wire(0), line()
    sgd = torch.optim.SGD(module.parameters(), lr=0.1)
    for words, arguments in {
        "d2' makes its own steps: pass lr": {"optimizer": sgd, "algorithm": "d2"},
        "needs an optimizer of torch, or lr": {},
        "your optimizer already has lr": {"optimizer": sgd, "lr": 1.0},
        "nodes follows from": {"lr": 0.1, "nodes": 3},
        "every must be a positive": {"lr": 0.1, "every": 0},
        "belongs into `schedule`": {"optimizer": sgd, "scheduler": "cosine"},
    }.items():
        with pytest.raises(UserError, match=words):
            tb.Node(module, wire=wire, **arguments)
    with pytest.raises(UserError, match="float32 on the CPU, got"):
        tb.Node(line().half(), wire=wire, lr=0.1)
    monkeypatch.delenv("RANK", raising=False)
    with pytest.raises(UserError, match="start the script with `teleport-bench spawn"):
        tb.Node(module, lr=0.1)


def test_the_average_is_summed_in_float64(together: Together) -> None:
    def averaged(wire: Any) -> float:
        module = line()
        slopes = [2.0**24, 1.0, 1.0, -(2.0**24)]
        node = tb.Node(module, wire=wire, lr=0.0)
        nn.init.constant_(module.weight, slopes[wire.rank])
        node.average()
        return module.weight.item()

    assert together(averaged, 4) == [0.5] * 4


EARLIER_STATES: dict[str, Callable[..., dict[str, torch.Tensor]]] = {
    "d2": lambda x, c: {"x": x, "z": x + c},
    "dcd": lambda x, pull: {"x": x, "s": x + pull},
    "choco_sgd": lambda x, lead, pull: {"x": x, "h": x - lead, "s": x - lead + pull},
    "gradient_tracking": lambda x, mixed_y, g, **_: {"x": x, "mixed_y": mixed_y, "g": g},
}
"""The tensors that version 0.2 kept, from the present ones."""


@pytest.mark.parametrize("name", EARLIER_STATES)
def test_earlier_checkpoints_resume(name: str, together: Together, tmp_path: Path) -> None:
    def train(wire: Any) -> float:
        module = line()
        node = tb.Node(module, wire=wire, algorithm=name, lr=0.1, checkpoints=tmp_path, every=4)
        while node.round < 7:
            node.step(towards(module, wire.rank**2))
        return module.weight.item()

    expected = together(train, 5)
    for path in tmp_path.glob("*.pt"):
        checkpoint = torch.load(path, weights_only=True)
        del checkpoint["format"], checkpoint["layout"], checkpoint["schedulers"]
        checkpoint["state"] = EARLIER_STATES[name](**checkpoint["state"])
        torch.save(checkpoint, path)
    assert together(train, 5) == pytest.approx(expected, rel=1e-5)


def test_an_earlier_checkpoint_of_allreduce_keeps_its_momentum(
    together: Together, tmp_path: Path
) -> None:
    def train(wire: Any) -> float:
        module = line()
        settings = {"algorithm": "allreduce", "lr": 0.1, "momentum": 0.9}
        node = tb.Node(module, wire=wire, checkpoints=tmp_path, every=4, **settings)
        while node.round < 7:
            node.step(towards(module, wire.rank**2))
        return module.weight.item()

    expected = together(train, 3)
    for rank in range(3):  # each node had the momentum of its own gradients, w - rank^2
        path = tmp_path / f"node{rank}-4.pt"
        checkpoint = torch.load(path, weights_only=True)
        del checkpoint["format"], checkpoint["layout"], checkpoint["schedulers"]
        checkpoint["state"]["momentum"][0, 0] += (5 / 3 - rank**2) * (1 + 0.9 + 0.9**2 + 0.9**3)
        torch.save(checkpoint, path)
    resumed = together(train, 3)
    assert resumed == pytest.approx(expected, rel=1e-5)
    assert len(set(resumed)) == 1


def test_a_lost_neighbour_causes_an_error_at_once(together: Together) -> None:
    def train(wire: Any) -> None:
        module = line()
        node = tb.Node(module, wire=wire, lr=0.1)
        for _ in range(10):
            if wire.rank == 1 and node.round == 5:
                raise KeyboardInterrupt
            node.step(towards(module, 1.0))

    errors = []

    def noted(wire: Any) -> None:
        try:
            train(wire)
        except PeerError as error:
            errors.append(str(error))

    with pytest.raises(KeyboardInterrupt):
        together(noted, 3)
    assert errors == ["process 1 is gone"] * 2


def test_the_garbage_collector_waits_for_no_thread_of_an_unclosed_node(monkeypatch) -> None:
    """It may run anywhere, also where `threading` holds the lock that joining a thread needs."""
    joined = []
    monkeypatch.setattr(threading.Thread, "join", lambda thread, *_: joined.append(thread))
    earlier = set(threading.enumerate())
    node = tb.Node(line(), lr=0.1, wire=Mailboxes(1).wire(0))
    (drawing,) = set(threading.enumerate()) - earlier
    del node
    deadline = time.monotonic() + 60
    while drawing.is_alive() and time.monotonic() < deadline:
        gc.collect()  # which spares the node for as long as its thread draws
        time.sleep(0.01)
    assert not drawing.is_alive()
    assert not joined
