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


def stacked_kernels(_: Path) -> Values:
    """Call the four kernels on tensors of the shape (n, ...)."""
    w = tk.Mixing.from_dense((3 * torch.eye(3) + torch.eye(3).roll(1, 0)) / 4)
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
