"""The base class of optimisers, which turn a gradient into the direction of a step."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import ClassVar

from torch import Tensor

from teleport_bench.core.layers import Layers


class Optimizer(ABC):
    """The base class of optimisers, which turn a gradient g into a direction d.

    The step is x <- x - eta (d + lambda x), where lambda is the run's `weight_decay`, decoupled
    from the gradient. Each model has its own optimiser state, which is never mixed. Like a momentum
    buffer, it moves from node to node with the model, unless the algorithm decides otherwise.

    Example:
        >>> class Adagrad(tb.Optimizer):
        ...     vectors = 1
        ...
        ...     def direction(self, grad, kept, step):
        ...         (squares,) = kept
        ...         squares += grad**2
        ...         return grad / (squares.sqrt() + 1e-10)
        >>> Adagrad().direction(torch.tensor([[3.0, -4.0]]), [torch.zeros(1, 2)], torch.ones(1, 1))
        tensor([[ 1., -1.]])
    """

    vectors: ClassVar[int]
    """Number of tensors, each as large as the parameters, that it keeps between steps."""

    captured: ClassVar[bool | None] = None
    """Whether CUDA graphs may replay `direction`.

    It must then depend only on its arguments and on constant options. None means True for the
    classes of this package, and False for others.
    """

    layers: Layers
    """The tensors of the model. A run sets it before its first step, and so after `__init__`."""

    @abstractmethod
    def direction(self, grad: Tensor, kept: Sequence[Tensor], step: Tensor) -> Tensor:
        """Update the optimiser's state, and return the direction of the step.

        Args:
            grad: The gradients g, (models, parameters).
            kept: The state: `vectors` tensors (models, parameters), which are zero before a model's
                first step. Update them in place.
            step: The number of each model's step, from 1, (models, 1).

        Returns:
            The directions d, (models, parameters) of float32.

        Example:
            >>> adamw = tb.OPTIMIZERS["adamw"].component()
            >>> moments = [torch.zeros(1, 2), torch.zeros(1, 2)]
            >>> adamw.direction(torch.tensor([[3.0, -4.0]]), moments, torch.ones(1, 1)).round()
            tensor([[ 1., -1.]])
        """

    def tb_check(self, layers: Layers) -> None:  # noqa: B027
        """Raise UserError before a run if the optimiser does not fit its model; by default it does.

        Args:
            layers: The tensors of the model.

        Example:
            >>> tb.OPTIMIZERS["adamw"].component().tb_check(tb.Layers.of({"bias": (1,)}))
        """

    def tb_decayed(self, x: Tensor) -> Tensor:
        """Return what the weight decay lambda multiplies, for layers with their own learning rates.

        Args:
            x: The parameters, (models, parameters).

        Returns:
            x itself by default; otherwise a new tensor with each layer scaled like its learning
            rate.

        Example:
            >>> muon = tb.OPTIMIZERS["muon"].component(adamw_factor=0.5, hidden_only=False)
            >>> muon.layers = tb.Layers.of({"weight": (1, 2), "bias": (1,)})
            >>> muon.tb_decayed(torch.ones(1, 3)).tolist()
            [[1.0, 1.0, 0.5]]
        """
        return x
