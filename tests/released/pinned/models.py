"""Stored models, and checkpoints of `tb.Node`."""

import shutil
from pathlib import Path

import torch

import teleport_bench as tb
from pinned.common import numbers
from pinned.runs import (
    BASE,
    STREAMING,
)
from teleport_bench.distributed.threads import Mailboxes

NODES = {  # with None the node has Adam and a scheduler of torch
    "adam": None,
    "choco_sgd": {"algorithm": "choco_sgd", "lr": 0.05, "momentum": 0.5},
    "float64 d2": {"algorithm": "d2", "lr": 0.05, "topology": "complete"},
}
NEW_NODES = {
    "fused": {
        "algorithm": "teleportation",
        "active": 2,
        "lr": 0.05,
        "momentum": 0.5,
        "form": "fused",
    },
    "streaming": STREAMING | {"lr": 0.02, "accumulate": 2},
    "ending": {"algorithm": "overlap_sgp", "lr": 0.05, "rounds": 9, "ending": "average"},
}


def frozen_module():
    module = torch.nn.Sequential(torch.nn.Linear(3, 2), torch.nn.Tanh(), torch.nn.Linear(2, 1))
    module[0].requires_grad_(False)
    with torch.no_grad():
        for parameter in module.parameters():
            parameter.copy_(torch.arange(parameter.numel()).cos().view_as(parameter))
    return module


def train_frozen(folder):
    x = torch.arange(120.0).sin().reshape(40, 3)
    pair = (x, x[:, :1] * 0.5)
    problem = tb.from_module(frozen_module, train=pair, test=pair, loss="mse", batch_size=4)
    record = tb.run(tb.RunSpec(**BASE | {"problem": problem, "nodes": 2}), "cpu", keep="rows")
    return tb.save_models(record, folder)


def kept_models(kept):
    """Stored and new models of a module with frozen parameters load whole, and strictly."""
    stored = sorted((p for p in kept.glob("models/*.pt") if "frozen" not in p.name), key=mean_first)
    found = {}
    for origin, paths in {"stored": stored, "new": train_frozen("models")}.items():
        for i, path in enumerate(paths):
            (module := frozen_module()).load_state_dict(tb.load_state_dict(path))
            found[f"{origin} {i}"] = numbers(module.state_dict())
            found[f"{origin} {i}, by torch"] = numbers(torch.load(path, weights_only=True))
    return found


def mean_first(path):
    return len(path.name), path.name


def train_node(name, folder, rounds):
    """Two nodes train until a round; returns the round at which they began, and their mean."""

    def train(wire):
        module = frozen_module().double() if "float64" in name else frozen_module()
        x = torch.arange(24.0).reshape(8, 3).sin().to(module[0].weight) + wire.rank
        own = (NODES | NEW_NODES)[name]
        if own is None:
            adam = torch.optim.Adam(module[2].parameters(), 0.05)
            own = {"optimizer": adam, "scheduler": torch.optim.lr_scheduler.StepLR(adam, 3, 0.5)}
        node = tb.Node(module, wire=wire, checkpoints=folder, every=5, **own)
        began = node.round
        while node.round < rounds:
            node.step(lambda: (module(x) - x[:, :1]).square().mean())
            if "scheduler" in own:
                own["scheduler"].step()
        node.average()
        node.close()
        return {"began": began} | numbers({"x": node.flat()})

    torch.optim.SGD([torch.zeros(1)], 1.0)  # threads must not import the same modules at once
    tb.RunSpec(**BASE)
    return Mailboxes(2).together(train)[0]


def node_checkpoints(kept):
    folder = shutil.copytree(kept / "nodes", Path("nodes"))
    return {name: train_node(name, folder / name.replace(" ", "-"), 9) for name in NODES}


def new_node_checkpoints(kept):
    folder = shutil.copytree(kept / "nodes", Path("nodes"))
    return {name: train_node(name, folder / name, 9) for name in NEW_NODES}


def train_on_noise(folder, rounds):
    """One node, since threads would share the global generator, which its checkpoint has."""

    def train(wire):
        torch.manual_seed(0)
        module = frozen_module()
        node = tb.Node(module, wire=wire, checkpoints=folder, every=5, algorithm="dsgd", lr=0.05)
        began = node.round
        while node.round < rounds:
            x = (torch.rand(8, 3) < 0.5).float()
            node.step(lambda x=x: (module(x) - x[:, :1]).square().mean())
        node.close()
        return {"began": began} | numbers({"x": node.flat()})

    return Mailboxes(1).together(train)[0]


def node_generators(kept):
    return train_on_noise(shutil.copytree(kept / "nodes", Path("nodes")), 9)
