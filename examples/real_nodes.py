"""Your own training loop on real nodes: each process has a module, an optimiser and its data.

Two of the nodes are active in each round, and hand their models to the nodes of the next one. If
the script is restarted after a node was lost, it resumes from the last round that all nodes have
saved.

    teleport-bench spawn --processes 4 --max-restarts 3 examples/real_nodes.py
"""

from __future__ import annotations

from typing import Any

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.nn import functional as F

import teleport_bench as tb


def main(rounds: int = 300, **options: Any) -> float:
    """Train, and return the accuracy of the mean model on the digits of all nodes."""
    images, labels = map(torch.tensor, load_digits(return_X_y=True))
    images, labels = images.float() / 16, labels.long()

    module = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))
    optimizer = torch.optim.Adam(module.parameters(), lr=3e-3)
    node = tb.Node(module, optimizer, algorithm="teleportation", active=2, **options)
    print(f"node {node.rank} goes on from round {node.round}")
    mine = torch.arange(len(labels)) % node.size == node.rank  # a part of the samples each
    x, y = images[mine], labels[mine]
    while node.round < rounds:
        batch = torch.randint(len(x), (32,))
        node.step(lambda: F.cross_entropy(module(x[batch]), y[batch]))  # noqa: B023 - called at once
    node.average()
    node.close()

    return float((module(images).argmax(1) == labels).float().mean())


if __name__ == "__main__":
    print(f"accuracy {main(checkpoints='checkpoints'):.3f}")
