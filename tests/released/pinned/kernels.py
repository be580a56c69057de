"""Calls of the kernels, and saved mixing matrices and optimisers."""

import math
import pickle

import torch

import teleport_kernels as tk
from pinned.common import numbers
from pinned.models import frozen_module


def stacked_kernels():
    """The four kernels on tensors of the shape (n, ...), with results of that shape."""
    w = tk.Mixing.from_dense((3 * torch.eye(3) + torch.eye(3).roll(1, 0)) / 4)
    source, target, found = torch.tensor([2, 0, 1]), torch.tensor([1, 0, 2]), {}
    for shape in ((3,), (3, 2, 1, 2)):
        x = torch.arange(math.prod(shape)).reshape(shape) / 8
        momentum, out, moved, leaf = x + 1, x.clone(), x.clone(), x.clone().requires_grad_()
        tk.sgd_mix(x, x * x, w, lr=0.25, momentum=momentum, beta=0.5, weight_decay=0.125, out=out)
        tk.teleport_mix(moved, w, source=source, target=target, out=moved)
        (tk.gossip_mix(leaf, w) * x).sum().backward()
        results = dict(
            zip(("mean", "distance"), tk.consensus(x), strict=False), gossip=tk.gossip_mix(x, w)
        )
        results |= {"step": out, "momentum": momentum, "teleport": moved, "gradient": leaf.grad}
        results["differences"] = tk.gossip_mix(x, w, differences=True)
        shapes = {name: [*result.shape] for name, result in results.items()}
        found[str(shape)] = numbers(results) | {"shapes": shapes}
    return found


def beta_of_rows():
    """`sgd_mix` with a `beta` for each row or in a scalar tensor, and a mix of constants in
    `grad`."""
    w = tk.Mixing.from_dense((3 * torch.eye(3) + torch.eye(3).roll(1, 0)) / 4)
    moved, found = {"source": torch.tensor([2, 0, 1]), "target": torch.tensor([1, 0, 2])}, {}
    betas = torch.tensor([0.0, 0.5, 0.75])
    cases = {
        "rows": {},
        "scalar": {"beta": betas[1]},
        "nesterov": {"nesterov": True},
        "moved": moved,
    }
    for name, own in cases.items():
        x = torch.arange(6.0).reshape(3, 2) / 8
        momentum, out = x + 1, x.clone()
        tk.sgd_mix(
            x, x * x, w, lr=betas + 0.25, momentum=momentum, out=out, **{"beta": betas} | own
        )
        found[name] = numbers({"out": out, "momentum": momentum})
    gradient = torch.func.grad(lambda y: (y * tk.gossip_mix(x, w)).sum())(x)
    return found | numbers({"constants": gradient})


def mixings(kept):
    saved, x = torch.load(kept / "mixing.pt", weights_only=True), torch.arange(18.0).reshape(6, 3)
    ways = {"torch.load": saved["whole"], "parts": tk.Mixing.from_tensors(saved["parts"])}
    ways["pickle"] = pickle.loads((kept / "mixing.pickle").read_bytes())
    return {
        way: dict(enumerate(tk.sgd_mix(tk.gossip_mix(x, w), x, w, lr=0.1).ravel().tolist()))
        for way, w in ways.items()
    }


def early_mixings(kept):
    """Matrices that were saved with `torch.save` or pickle load and mix."""
    found, x = {}, torch.arange(18.0).reshape(6, 3)
    for path in sorted(kept.glob("mixing-*")):
        if path.suffix == ".pickle":
            matrices = pickle.loads(path.read_bytes())
        elif path.stem.endswith("parts"):
            matrices = [tk.Mixing.from_tensors(torch.load(path, weights_only=True))]
        else:  # a76095d itself needed weights_only=False
            matrices = [torch.load(path, weights_only="a76095d" not in path.name)["mixing"]]
        found[path.name] = numbers({i: tk.gossip_mix(x, w) for i, w in enumerate(matrices)})
    return found


def gossip_sgd_state(kept):
    """A saved `GossipSGD.state_dict()` goes on with its round, its momenta and its draws."""
    saved = torch.load(kept / "gossip_sgd.pt", weights_only=True)
    modules = torch.nn.ModuleList(frozen_module().double() for _ in range(5))
    x, eye = torch.arange(120.0).double().sin().reshape(5, 8, 3), torch.eye(3).double()
    cycles = [own * eye + (1 - own) * eye.roll(1, 0) for own in (0.75, 0.5)]
    modules.load_state_dict(saved["modules"])
    optimizer = tk.GossipSGD(modules, cycles, 0.1, 0.5, weight_decay=0.125)
    optimizer.load_state_dict(saved["optimizer"])

    def describe():
        mean, distance = optimizer.consensus()
        state = optimizer.state_dict()["state"]
        found = {"round": optimizer.round, "active": optimizer.active, "distance": float(distance)}
        for node in optimizer.active:
            found[f"node {node}"] = numbers(dict(modules[node][2].named_parameters()))
        momenta = {i: entry["momentum_buffer"] for i, entry in state.items() if entry}
        return found | {"momenta": numbers(momenta), "mean": numbers(mean)}

    found = {"float64 as stored": describe(), "holders": []}
    for _ in range(4):
        found["holders"].append(optimizer.active)
        optimizer.zero_grad()
        for node in optimizer.active:
            (modules[node](x[node]) - x[node, :, :1]).square().mean().backward()
        optimizer.step()
    return found | {"float64 resumed": describe()}
