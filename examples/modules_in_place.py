"""Decentralized training of your own torch module: by D-SGD, by TELEPORTATION, and with Adam.

pip install ./kernels
python examples/modules_in_place.py
"""

import torch
from torch import nn
from torch.nn.functional import mse_loss

import teleport_kernels as tk

NODES, ACTIVE, ROUNDS = 8, 4, 200


def train(method: str) -> tuple[float, float]:
    """Return the loss of the mean model, and the squared distance of the models to it."""
    torch.manual_seed(0)
    inputs = torch.randn(NODES, 64, 2)
    inputs += torch.randn(NODES, 1, 2)  # every node sees another part of the plane
    wanted = (inputs[..., :1] * inputs[..., 1:]).tanh()
    model = nn.Sequential(nn.Linear(2, 32), nn.Tanh(), nn.Linear(32, 1))

    nodes = tk.Nodes(model, NODES, "ring", active=ACTIVE if method == "teleportation" else None)
    optimizer: torch.optim.Optimizer
    if method == "adam":
        optimizer = nodes.optimizer(torch.optim.Adam, lr=0.01)
    else:
        optimizer = nodes.optimizer(torch.optim.SGD, lr=0.03, momentum=0.9)
    for _ in range(ROUNDS):
        optimizer.zero_grad()
        active = list(nodes.active)
        nodes.backward(mse_loss, inputs[active], wanted[active])
        optimizer.step()

    _, distance = nodes.consensus()
    return mse_loss(nodes.mean_model()(inputs), wanted).item(), distance.item()


if __name__ == "__main__":
    for method in ("dsgd", "teleportation", "adam"):
        loss, distance = train(method)
        print(f"{method}: loss of the mean model {loss:.4f}, distance to it {distance:.4f}")
