"""Muon: momentum that is orthogonalised, matrix by matrix."""

import json
import math
import re
import warnings
from collections.abc import Iterator, Sequence
from typing import Annotated, Literal

import torch
from pydantic import Field, NonNegativeFloat
from torch import Tensor

from teleport_bench.core.absent import Absent
from teleport_bench.core.errors import TeleportRuntimeWarning, UserError, suggest_name
from teleport_bench.core.layers import Layers
from teleport_bench.core.registry import OPTIMIZERS
from teleport_bench.optimizers import Optimizer
from teleport_bench.optimizers.adamw import AdamW, Beta

QUINTIC = (3.4445, -4.7750, 2.0315)
"""Each iteration maps a singular value s to a s + b s^3 + c s^5, with these a, b and c."""

LEAST_NORM = 1e-7
"""A matrix with a smaller norm is divided by this instead."""

HEAD = re.compile(r"(?i)(.*[._])?(head|classifier)\.weight")
"""The usual names of a model's last layer."""

TABLE = re.compile(r"(?i)(.*\.)?(?!weight)[^.]*(pos|emb|token|wpe)[^.]*")
"""The usual names of a table of positions or tokens that is a plain `torch.nn.Parameter`."""


@OPTIMIZERS.register("muon")
class Muon(Optimizer):
    """Muon: each weight matrix steps along its momentum, with all singular values set to about 1.

        m <- beta m + (1 - beta) g
        u  = beta m + (1 - beta) g      or m, without nesterov
        x <- x - eta (s NewtonSchulz(u / ||u||_F) + lambda x)

    For matrices this is torch.optim.Muon with its defaults, except that lambda, the run's
    `weight_decay`, is 0 by default, and that the iteration is not rounded to bfloat16. Torch leaves
    all other tensors to its user. We treat a convolution as a matrix with a row for each output
    channel, and give vectors, such as biases, to AdamW with its defaults. As for AdamW, the state
    has the size of two models.

    As Muon's authors do, we also give embeddings and the last layer to AdamW. A model without any
    other matrix is refused. Another matrix that looks like the head or a table of positions gives a
    warning: add it to `adamw_layers`.

    Source: Jordan et al. 2024, https://kellerjordan.github.io/posts/muon/, and
    https://github.com/KellerJordan/Muon.

    Args:
        beta: The decay rate of the momentum m.
        nesterov: Whether the gradient is added to the momentum once more.
        iterations: The number of Newton-Schulz iterations.
        scale: The factor s for a matrix of A rows and B columns: sqrt(max(1, A / B)) if "original",
            or 0.2 sqrt(max(A, B)) if "match_rms_adamw", which suits the learning rates of AdamW.
        adamw_factor: The learning rate of AdamW, as a multiple of eta. It also scales AdamW's
            decay.
        hidden_only: Whether AdamW gets the weights of `torch.nn.Embedding`, and the last matrix
            that the model defines.
        adamw_layers: Further tensors for AdamW, by their names in the model's `state_dict`, such as
            a first convolution or a second head.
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
        hidden_only: Annotated[bool, Absent(False)] = True,
        adamw_layers: Annotated[list[str] | None, Absent(None)] = None,
    ) -> None:
        self.beta = beta
        self.nesterov = nesterov
        self.iterations = iterations
        self.scale = scale
        self.adamw_factor = adamw_factor
        self.hidden_only = hidden_only
        self.adamw_layers = adamw_layers or []
        self.adamw = AdamW()

    def direction(self, grad: Tensor, kept: Sequence[Tensor], step: Tensor) -> Tensor:
        directions = []
        layers = self.layers
        matrices = self.choose_matrices(layers)
        for name, g, m, v in zip(layers.names, *map(layers.split, (grad, *kept)), strict=True):
            if name in matrices:
                directions.append(self._of_matrices(g, m))
            else:
                direction = self.adamw.direction(g, (m, v), step.view(-1, *[1] * (g.ndim - 1)))
                directions.append(self.adamw_factor * direction)
        return layers.join(directions)

    def tb_check(self, layers: Layers) -> None:
        self.choose_matrices(layers)

    def tb_decayed(self, x: Tensor) -> Tensor:
        if self.adamw_factor == 1:
            return x
        layers = self.layers
        matrices = self.choose_matrices(layers)
        parts = zip(layers.names, layers.split(x), strict=True)
        return layers.join([p if name in matrices else self.adamw_factor * p for name, p in parts])

    def choose_matrices(self, layers: Layers) -> set[str]:
        """Name the tensors that are orthogonalised, and warn of any that seems not to be hidden.

        Args:
            layers: The tensors of the model.

        Returns:
            Their names.

        Raises:
            UserError: If `adamw_layers` has an unknown name, or `hidden_only` leaves no matrix.
        """
        for name in self.adamw_layers:
            if name not in layers.names:
                guess = suggest_name(name, layers.names)
                raise UserError(f"adamw_layers has '{name}', which the model does not train{guess}")
        matrices = [k for k, shape in zip(layers.names, layers.shapes, strict=True) if shape[1:]]
        chosen = set(matrices) - set(self.adamw_layers)
        if self.hidden_only:
            chosen -= {*layers.embeddings, *(layers.last_matrix or matrices[-1:])}
            if not chosen:
                remedy = "set hidden_only = false, or use" if matrices else "use"
                raise UserError(
                    f"muon finds no hidden matrix in this model, and would be AdamW: {remedy} adamw"
                )
            if outer := sorted(chosen.intersection(_outer_matrices(layers, matrices))):
                warnings.warn(
                    f"teleport_bench: muon orthogonalises '{outer[0]}', which looks like the "
                    "model's head or a table of positions, but hidden_only only knows "
                    "torch.nn.Embedding and the last matrix that a model defines: set adamw_layers "
                    f"= {json.dumps([*self.adamw_layers, *outer])}",
                    TeleportRuntimeWarning,
                    stacklevel=1,
                )
        return chosen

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


def _outer_matrices(layers: Layers, matrices: list[str]) -> Iterator[str]:
    """Yield the matrices that seem to be tables or the head, by their names, shapes and order."""
    shapes = dict(zip(layers.names, layers.shapes, strict=True))
    tables = {*layers.embeddings, *filter(TABLE.fullmatch, matrices)}
    yield from tables
    last = layers.last_matrix or matrices[-1:]
    if any(map(HEAD.fullmatch, last)):
        return
    others = [name for name in matrices if name not in tables]
    heads = [*filter(HEAD.fullmatch, others)]
    if not heads and tables.issuperset(last):
        # The head of a language model has a row for each token.
        heads = [name for name in others if shapes[name] in {shapes[table] for table in tables}]
        heads = heads[-1:] or others[-1:]
    yield from heads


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
