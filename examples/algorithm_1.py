"""Algorithm 1 of TELEPORTATION on the rows of all n nodes, with one call of a kernel in each round.

pip install ./kernels
python examples/algorithm_1.py
"""

from collections.abc import Callable, Sequence
from itertools import pairwise

import torch
from torch import Tensor

import teleport_kernels as tk

Gradient = Callable[[Tensor, Tensor], Tensor]
"""Takes k models, (k, P), and their nodes, (k,), and returns the gradients on these nodes' data."""


def teleportation(
    x: Tensor, gradient: Gradient, W: tk.Mixing, lr: float, active: Sequence[Tensor]
) -> Tensor:
    """Train x, (n, P), in place, and return the k models. `active` has the nodes of each round."""
    for nodes, successors in pairwise([*active, active[-1]]):
        # the active nodes take a step and gossip, and the next ones receive the results
        tk.sgd_mix(x, gradient(x[nodes], nodes), W, lr=lr, source=nodes, target=successors, out=x)
    return x[active[-1]]


if __name__ == "__main__":
    torch.manual_seed(0)
    n, k, n_params = 100, 8, 50
    minima = 3 + torch.randn(n, n_params)  # node i has the loss |x - minima[i]|^2 / 2
    eye = torch.eye(k)
    ring = tk.Mixing.from_dense((eye + eye.roll(1, 0) + eye.roll(-1, 0)) / 3)
    active = [torch.randperm(n)[:k] for _ in range(500)]
    models = teleportation(torch.zeros(n, n_params), lambda x, i: x - minima[i], ring, 0.02, active)
    print(f"mean squared error: {(models - minima.mean(0)).square().mean():.4f}")
