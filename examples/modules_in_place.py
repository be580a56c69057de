"""Decentralized training of your own torch modules: by D-SGD, by TELEPORTATION, and with Adam.

Eight nodes have a model and data each. The kernels mix the models' parameters in place. Buffers,
such as the statistics of BatchNorm, stay at their node.

    pip install ./kernels
    python examples/modules_in_place.py
"""

from __future__ import annotations

import copy

import torch
from torch import Tensor, nn

import teleport_kernels as tk

NODES, ACTIVE, ROUNDS = 8, 4, 200


def ring(k: int) -> tk.Mixing:
    """Return the matrix by which each of k nodes averages itself and its two neighbours."""
    eye = torch.eye(k)
    return tk.Mixing.from_dense((eye + eye.roll(1, 0) + eye.roll(-1, 0)) / 3)


def train(method: str) -> tuple[float, float]:
    """Return the loss of the mean model, and the squared distance of the models to it."""
    torch.manual_seed(0)
    inputs = torch.randn(NODES, 64, 2)
    inputs += torch.randn(NODES, 1, 2)  # every node sees another part of the plane
    wanted = (inputs[..., :1] * inputs[..., 1:]).tanh()
    model = nn.Sequential(nn.Linear(2, 32), nn.Tanh(), nn.Linear(32, 1))
    models = nn.ModuleList(copy.deepcopy(model) for _ in range(NODES))

    def loss(node: int) -> Tensor:
        return nn.functional.mse_loss(models[node](inputs[node]), wanted[node])

    if method == "adam":
        adam = torch.optim.Adam(models.parameters(), lr=0.01)
        rows, mixing = tk.as_rows(models), ring(NODES)
        for _ in range(ROUNDS):
            adam.zero_grad()
            for node in range(NODES):
                loss(node).backward()
            adam.step()
            rows.gossip(mixing)
        mean, distance = rows.consensus()
    else:
        mixing = ring(ACTIVE if method == "teleportation" else NODES)
        optimizer = tk.GossipSGD(models, mixing, lr=0.03, momentum=0.9)
        for _ in range(ROUNDS):
            optimizer.zero_grad()
            for node in optimizer.active:
                loss(node).backward()
            optimizer.step()
        mean, distance = optimizer.consensus()

    model.load_state_dict(mean)
    return nn.functional.mse_loss(model(inputs), wanted).item(), distance.item()


if __name__ == "__main__":
    for method in ("dsgd", "teleportation", "adam"):
        loss, distance = train(method)
        print(f"{method}: loss of the mean model {loss:.4f}, distance to it {distance:.4f}")
