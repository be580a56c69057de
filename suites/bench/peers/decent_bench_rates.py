"""Time D-SGD of decent-bench and of this package: 64 nodes on a ring, 64 features, batches of 16.
`python suites/bench/peers/decent_bench_rates.py` measures those that this Python has.

Logistic regression: decent-bench has two classes and this package ten, whose gradient takes ten
times as many products. MLP 64-64-10: the same network and batches, with gradients in float32.
decent-bench has no MLP: here it gets the fastest gradient that we could write in NumPy. It mixes in
float64. The time is the CPU time of one thread, which depends little on other programs.
"""

from __future__ import annotations

import functools
import importlib.util
import os
import sys
from importlib.metadata import version
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).parents[1]))
from timing import Turns, in_turns, timed

os.environ |= {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}  # before NumPy is imported

NODES, FEATURES, BATCH, SAMPLES = 64, 64, 16, 50
HIDDEN, CLASSES = 64, 10


def decent_bench(model: str) -> float:
    """Return the gradients per second of DGD in decent-bench."""
    import networkx as nx
    import numpy as np
    from decent_array import interoperability as iop
    from decent_bench.agents import Agent
    from decent_bench.algorithms.p2p import DGD
    from decent_bench.costs import LogisticRegressionCost
    from decent_bench.networks import P2PNetwork

    iop.set_backend("numpy")
    rng = np.random.default_rng(0)
    sizes = np.cumsum([FEATURES * HIDDEN, HIDDEN, HIDDEN * CLASSES, CLASSES])

    class MLP(LogisticRegressionCost):
        def __init__(self, *arguments: Any, **options: Any) -> None:
            super().__init__(*arguments, **options)
            self.x = rng.standard_normal((SAMPLES, FEATURES), np.float32)
            self.y = np.eye(CLASSES, dtype=np.float32)[rng.integers(CLASSES, size=SAMPLES)]

        @property
        def shape(self) -> tuple[int, ...]:
            return (int(sizes[-1]),)

        def gradient(self, x: Any, *_: Any, **__: Any) -> Any:
            A, a, B, b = np.split(iop.to_numpy(x).astype(np.float32), sizes[:-1])
            A, B = A.reshape(FEATURES, HIDDEN), B.reshape(HIDDEN, CLASSES)
            chosen = self._sample_batch_indices("batch")
            inputs = self.x[chosen]
            hidden = np.maximum(inputs @ A + a, 0)
            scores = hidden @ B + b
            d = np.exp(scores - scores.max(1, keepdims=True))
            d = (d / d.sum(1, keepdims=True) - self.y[chosen]) / BATCH
            below = (d @ B.T) * (hidden > 0)
            parts = inputs.T @ below, below.sum(0), hidden.T @ d, d.sum(0)
            return iop.from_numpy(np.concatenate([part.ravel() for part in parts]))

    def agent() -> Agent:
        labels = rng.integers(2, size=SAMPLES)
        labels[:2] = 0, 1
        data = [(rng.standard_normal(FEATURES), np.array([label])) for label in labels]
        pairs = [(iop.from_numpy(x), iop.from_numpy(y)) for x, y in data]
        cost = (MLP if model == "mlp" else LogisticRegressionCost)(pairs, batch_size=BATCH)
        return Agent(cost, state_snapshot_period=10**6)

    agents = [agent() for _ in range(NODES)]
    start = rng.standard_normal(agents[0].cost.shape) / 8
    method = DGD(step_size=0.01, x0=iop.from_numpy(start))
    network = P2PNetwork(nx.cycle_graph(NODES), agents)
    method.run(network, 5)
    rounds = 300
    return NODES * rounds / timed(lambda: method.run(network, rounds))[0]


def teleport_bench(model: str) -> float:
    """Return the gradients per second of D-SGD in this package."""
    import torch

    import teleport_bench as tb

    digits = {"name": "classification", "data": "digits", "batch_size": BATCH}
    digits["model"] = {"name": "mlp", "hidden": [HIDDEN]} if model == "mlp" else model
    rounds = 2_000
    spec = tb.RunSpec(
        algorithm="dsgd", nodes=NODES, problem=digits, lr=0.01, rounds=rounds, eval_every=rounds
    )
    torch.set_num_threads(1)
    tb.run(spec, compile="on")
    return NODES * rounds / timed(lambda: tb.run(spec, compile="on"))[0]


if __name__ == "__main__":
    packages = [f for f in (decent_bench, teleport_bench) if importlib.util.find_spec(f.__name__)]
    for model in ("logistic", "mlp"):
        timers = {measure.__name__: functools.partial(measure, model) for measure in packages}
        for package, rates in in_turns(timers, Turns(5)).items():
            rates.sort()
            print(
                f"{package} {version(package)}, {model}: {rates[2]:,.0f} gradients a CPU "
                f"second ({rates[0]:,.0f} to {rates[-1]:,.0f}), one thread"
            )
