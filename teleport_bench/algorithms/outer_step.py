"""What the DiLoCo methods share: the outer step, and the error feedback of its messages."""

from typing import Annotated, Any

import torch
from pydantic import Field, PlainValidator
from torch import Tensor

from teleport_bench.algorithms.base import Algorithm, Round, State
from teleport_bench.compressors.usual import USUAL_COMPRESSORS
from teleport_bench.core.absent import Absent
from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import COMPRESSORS, Choice

UNCOMPRESSED = "none"

OUTER_COMPRESSORS = [UNCOMPRESSED, *USUAL_COMPRESSORS]
"""The values of `compressor` that a search tries."""

ERROR = "compression_error"
"""The name in the state of what a node's messages have left out so far."""


def _resolve_compressor(choice: Any) -> Choice | str:
    return UNCOMPRESSED if choice in (None, UNCOMPRESSED) else COMPRESSORS.resolve(choice)


OuterCompressor = Annotated[Choice | str, PlainValidator(_resolve_compressor), Absent(UNCOMPRESSED)]
ErrorDecay = Annotated[float, Field(ge=0, le=1), Absent(1.0)]
OuterMomentum = Annotated[float, Field(ge=0, lt=1)]


def outer_step(
    r: Round, z: Tensor, u: Tensor, mean: Tensor, lr: float, mu: float
) -> tuple[Tensor, Tensor]:
    """Return z and its momentum u after Nesterov's step for the gradient z - mean."""
    u = r.combine((mu, u), (1, z), (-1, mean))
    # z - lr (z - mean + mu u), written so that exactly the mean remains for lr = 1 and mu = 0
    return r.combine((1 - lr, z), (lr, mean), (-lr * mu, u)), u


class WithErrorFeedback(Algorithm):
    """A method that can compress its outer gradients d. The state then has the `ERROR` e.

        c  = C(rho e + d)
        e <- rho e + d - c

    The decay rho is that of the code of MuLoCo, https://github.com/facebookresearch/MuLoCo.
    """

    tb_error_decay: float | None = None
    """rho; None without compression."""

    def tb_choose_compressor(self, choice: Choice | str, error_decay: float) -> None:
        """Apply the options `compressor` and `error_decay`."""
        if choice != UNCOMPRESSED:
            self.compressor = COMPRESSORS.build(COMPRESSORS.resolve(choice))
            self.tb_error_decay = error_decay
            vars(self)["needs_common_start"] = True  # only movements are averaged
        elif error_decay != 1:
            raise UserError(
                f"error_decay = {error_decay} has no effect without compression: remove it, or "
                'set compressor = "top_k", for example'
            )

    def start(self, x: Tensor, *, momentum: bool) -> State:
        error = {} if self.tb_error_decay is None else {ERROR: torch.zeros_like(x)}
        return super().start(x, momentum=momentum) | error

    def tb_compress(self, r: Round, z: Tensor, y: Tensor, error: Tensor) -> tuple[Tensor, Tensor]:
        """Return the message c for the outer gradient z - y, and the new error."""
        assert self.tb_error_decay is not None
        unsent = r.combine((1, z), (-1, y), (self.tb_error_decay, error))
        message = r.compress(unsent)
        return message, r.combine((1, unsent), (-1, message))
