"""Results of the kernels, and reports of their stored timings, as values that JSON can hold."""

from __future__ import annotations

import lzma
import math
from pathlib import Path

import pandas as pd
import torch
from pinned_results import Values, command, numbers_of

import teleport_kernels as tk

TIMINGS = "kernels.json.xz"


def directed_ring() -> tk.Mixing:
    """Return a matrix of three nodes that is not symmetric, and whose weights are exact floats."""
    return tk.Mixing.from_dense((3 * torch.eye(3) + torch.eye(3).roll(1, 0)) / 4)


def stacked_kernels(_: Path) -> Values:
    """Call the four kernels on tensors of the shape (n, ...)."""
    w = directed_ring()
    source, target = torch.tensor([2, 0, 1]), torch.tensor([1, 0, 2])
    values = {}
    for shape in ((3,), (3, 2, 1, 2)):
        x = torch.arange(math.prod(shape)).reshape(shape) / 8
        momentum, out, moved, leaf = x + 1, x.clone(), x.clone(), x.clone().requires_grad_()
        tk.sgd_mix(x, x * x, w, lr=0.25, momentum=momentum, beta=0.5, weight_decay=0.125, out=out)
        tk.teleport_mix(moved, w, source=source, target=target, out=moved)
        (tk.gossip_mix(leaf, w) * x).sum().backward()
        results = dict(zip(("mean", "distance"), tk.consensus(x), strict=True))
        results |= {"step": out, "momentum": momentum, "teleport": moved, "gradient": leaf.grad}
        results["gossip"] = tk.gossip_mix(x, w)
        results["differences"] = tk.gossip_mix(x, w, differences=True)
        shapes = {name: [*result.shape] for name, result in results.items()}
        values[str(shape)] = numbers_of(results) | {"shapes": shapes}
    return values


def benchmark_json(release: Path) -> Values:
    """Let `kernels --json` write the CSV file, tables and figures of stored timings."""
    Path("benchmark.json").write_bytes(lzma.decompress((release / TIMINGS).read_bytes()))
    command("kernels", "--json", "benchmark.json", "--out", "out")
    (path,) = Path("out/kernels").glob("*/benchmark.csv")
    frame = pd.read_csv(path).astype(object).fillna("")
    times = frame.set_index(["op", "who", "graph", "params", "variant"])
    times = times[["seconds", "times_copy", "times_ours"]]
    files = sorted(each.relative_to(path.parent).as_posix() for each in path.parent.glob("*/*"))
    values = {str(name): row.to_dict() for name, row in times.iterrows()}
    return values | {"columns and files": dict.fromkeys([*frame, *files], True)}


def beta_of_rows(_: Path) -> Values:
    """Call `sgd_mix` with a tensor as `beta`, and mix constants inside `torch.func.grad`."""
    w = directed_ring()
    x = torch.arange(6.0).reshape(3, 2) / 8
    betas = torch.tensor([0.0, 0.5, 0.75])
    teleport = {"source": torch.tensor([2, 0, 1]), "target": torch.tensor([1, 0, 2])}
    cases = {
        "rows": {"beta": betas},
        "scalar": {"beta": betas[1]},
        "nesterov": {"beta": betas, "nesterov": True},
        "moved": {"beta": betas, **teleport},
    }
    values = {}
    for name, options in cases.items():
        momentum, out = x + 1, x.clone()
        tk.sgd_mix(x, x * x, w, lr=betas + 0.25, momentum=momentum, out=out, **options)
        values[name] = numbers_of({"out": out, "momentum": momentum})
    gradient = torch.func.grad(lambda y: (y * tk.gossip_mix(x, w)).sum())(x)
    return values | numbers_of({"constants": gradient})
