"""Stochastic gradient descent, the default optimiser."""

from collections.abc import Sequence

from torch import Tensor

from teleport_bench.core.registry import OPTIMIZERS
from teleport_bench.optimizers import Optimizer


@OPTIMIZERS.register("sgd")
class SGD(Optimizer):
    """Stochastic gradient descent, with the run's `momentum`, `nesterov` and `weight_decay`.

    The kernel `tk.sgd_mix` applies all three while it gossips, so this class only passes the
    gradient on. Weight decay is added to the gradient, as in torch.optim.SGD.
    """

    vectors = 0

    def direction(self, grad: Tensor, kept: Sequence[Tensor], step: Tensor) -> Tensor:
        return grad
