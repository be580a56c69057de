"""Muon: momentum that is orthogonalised, matrix by matrix."""

import math
from collections.abc import Sequence
from typing import Annotated, Literal

import torch
from pydantic import Field, NonNegativeFloat
from torch import Tensor

from teleport_bench.core.registry import OPTIMIZERS
from teleport_bench.optimizers import Optimizer
from teleport_bench.optimizers.adamw import AdamW, Beta

QUINTIC = (3.4445, -4.7750, 2.0315)
"""Each iteration maps a singular value s to a s + b s^3 + c s^5, with these a, b and c."""

LEAST_NORM = 1e-7
"""A matrix with a smaller norm is divided by this instead."""


@OPTIMIZERS.register("muon")
class Muon(Optimizer):
    """Muon: each weight matrix steps along its momentum, with all singular values set to about 1.

        m <- beta m + (1 - beta) g
        u  = beta m + (1 - beta) g      or m, without nesterov
        x <- x - eta (s NewtonSchulz(u / ||u||_F) + lambda x)

    For matrices this is torch.optim.Muon with its defaults, except that lambda, the run's
    `weight_decay`, is 0 by default, and that the iteration is not rounded to bfloat16. Torch leaves
    all other tensors to its user. We treat a convolution as a matrix with a row for each output
    channel, and give vectors, such as biases, to AdamW with its defaults. Embeddings and the last
    layer count as matrices, and a problem without layers as one vector. As for AdamW, the state has
    the size of two models.

    Source: Jordan et al. 2024, https://kellerjordan.github.io/posts/muon/.

    Args:
        beta: The decay rate of the momentum m.
        nesterov: Whether the gradient is added to the momentum once more.
        iterations: The number of Newton-Schulz iterations.
        scale: The factor s for a matrix of A rows and B columns: sqrt(max(1, A / B)) if "original",
            or 0.2 sqrt(max(A, B)) if "match_rms_adamw", which suits the step sizes of AdamW.
        adamw_factor: The step size of the vectors, as a multiple of eta.
    """

    vectors = 2

    def __init__(
        self,
        *,
        beta: Beta = 0.95,
        nesterov: bool = True,
        iterations: Annotated[int, Field(gt=0, lt=100)] = 5,
        scale: Literal["original", "match_rms_adamw"] = "original",
        adamw_factor: NonNegativeFloat = 1.0,
    ) -> None:
        self.beta = beta
        self.nesterov = nesterov
        self.iterations = iterations
        self.scale = scale
        self.adamw_factor = adamw_factor
        self.adamw = AdamW()

    def direction(self, grad: Tensor, kept: Sequence[Tensor], step: Tensor) -> Tensor:
        directions = []
        for g, m, v in zip(*map(self.layers.split, (grad, *kept)), strict=True):
            if g.ndim > 2:
                directions.append(self._of_matrices(g, m))
            else:
                g_flat, *moments = (x.view(len(x), -1) for x in (g, m, v))
                direction = self.adamw.direction(g_flat, moments, step)
                directions.append(self.adamw_factor * direction.view(g.shape))
        return self.layers.join(directions)

    def _of_matrices(self, g: Tensor, m: Tensor) -> Tensor:
        """Update the momentum of one layer, and return its direction; (models, rows, ...) each."""
        m.mul_(self.beta).add_((1 - self.beta) * g)
        u = (self.beta * m + (1 - self.beta) * g if self.nesterov else m).flatten(2)
        _, rows, columns = u.shape
        if self.scale == "original":
            factor = math.sqrt(max(1, rows / columns))
        else:
            factor = 0.2 * math.sqrt(max(rows, columns))
        return factor * _orthogonalised(u, self.iterations).reshape(g.shape)


def _orthogonalised(u: Tensor, iterations: int) -> Tensor:
    """Move the singular values of matrices, (models, rows, columns), towards 1."""
    if u.shape[1] > u.shape[2]:  # the smaller Gram matrix is cheaper
        return _orthogonalised(u.mT, iterations).mT
    a, b, c = QUINTIC
    u = u.contiguous()
    u = u / torch.linalg.matrix_norm(u, keepdim=True).clamp(min=LEAST_NORM)
    for _ in range(iterations):
        gram = u @ u.mT
        u = a * u + (b * gram + c * (gram @ gram)) @ u
    return u
