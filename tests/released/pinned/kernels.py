"""Calls of the kernels, and saved mixing matrices."""

import math
import pickle

import torch

import teleport_kernels as tk
from pinned.common import numbers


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
