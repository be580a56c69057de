"""Count the operations and bytes of a captured round, on a machine without a CUDA device.

    python suites/bench/studies/traffic.py vgg11 resnet20 lenet

The same round runs on the CPU, with the layers of a GPU, and torch's dispatcher reports every
operation below autograd. Views move nothing; every other operation is assumed to read its tensors
and write its result once. Convolutions may move more.
"""

from __future__ import annotations

import collections
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from teleport_bench import RunSpec
from teleport_bench.engine.cuda_graphs import GraphEngine
from teleport_bench.engine.fleet import Fleet
from teleport_bench.models import layers

sys.path.append(str(Path(__file__).parents[1]))
from round_programs import noise

FREE = ("_unsafe_view", "new_empty", "empty_like")
"""Operations that use no memory, in addition to views."""


class Traffic(TorchDispatchMode):
    """Counts operations, and the bytes of their tensors, by name."""

    def __init__(self) -> None:
        super().__init__()
        self.calls = collections.Counter[str]()
        self.bytes = collections.Counter[str]()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        returns = func._schema.returns
        name = func._schema.name.partition("::")[2]
        view = returns and all(r.alias_info and not r.alias_info.is_write for r in returns)
        if view or name in FREE:
            return result
        moved = [t for t in tree_leaves((args, kwargs, result)) if isinstance(t, torch.Tensor)]
        self.calls[name] += 1
        self.bytes[name] += sum(t.nbytes for t in moved)
        return result


def count(model: Any, *, rows: int = 8, batch: int = 32) -> Traffic:
    """Count the operations of a round of D-SGD with momentum."""
    size = (1, 28, 28) if model == "lenet" else (3, 32, 32)
    problem = {"name": "classification", "model": model, "data": noise(size), "batch_size": batch}
    spec = RunSpec(algorithm="dsgd", nodes=rows, problem=problem, lr=0.1, momentum=0.9, rounds=3)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(layers, "GROUPED", ("cpu",))
        fleet = Fleet([spec])
        engine = GraphEngine(fleet.context)
        with fleet.context.draws.drawing(0):
            fleet.context.draws.take()
            state = engine.advance(fleet.start(), 0, 0, 2)
            engine._spare = torch.empty_like(state["x"])
            with Traffic() as traffic:
                engine._round(2)
    return traffic


def main(models: list[str]) -> None:
    for model in models:
        traffic = count(model)
        total = sum(traffic.bytes.values())
        print(f"{model}: {traffic.calls.total()} operations, {total / 1e9:.2f} GB")
        for name, size in traffic.bytes.most_common():
            print(f"  {size / 1e9:6.2f} GB  {traffic.calls[name]:3}  {name}")


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
