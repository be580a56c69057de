"""One interface for the two kinds of model: built-in layers, and modules of torch."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor

from teleport_bench.core.earlier_names import OfBackend
from teleport_bench.core.errors import UserError
from teleport_bench.models.footprint import Footprint
from teleport_bench.models.module import ModuleRows
from teleport_bench.native.graph import Program

Statistics = Mapping[str, Tensor]
"""The running statistics of a module's layers, (models, ..) by buffer."""


def compile_error(reason: str) -> UserError:
    """Return the error for `compile = true` on a model that `torch.compile` cannot speed up."""
    return UserError(f"compile = true has no effect, since {reason}: remove it")


class Backend(OfBackend, ABC):
    """Computes the model of a supervised problem for many parameter vectors, (models, parameters).

    Training, evaluation and cost estimates go through this interface, and so need not know whether
    the model consists of built-in layers or is a torch module.
    """

    capturable: bool = False
    """Whether a CUDA graph may replay `gradients`, which then must not use the host."""

    def native_program(self) -> Program | None:
        """Translate the model and its loss for the C++ library; None if that is not possible."""
        return None

    def is_program_outdated(self) -> bool:
        """Tell whether a variable that the module reads has changed since its translation."""
        return False

    def describe_gradients(self, device: torch.device, rows: int, *, compiled: bool) -> str | None:
        """Say how the gradients of a torch module are computed, and what prevents a faster way.

        Args:
            device: The device of the run.
            rows: The number of models that are trained together.
            compiled: Whether the run may use C++.

        Returns:
            A short text, such as "C++"; None for a model of built-in layers.
        """
        return None

    @property
    def module_rows(self) -> ModuleRows | None:
        """The model if it is a torch module, which supports any loss; otherwise None."""
        return None

    @property
    def input_shape(self) -> tuple[int, ...] | None:
        """The shape to which a sample is converted for the model; None to leave it unchanged."""
        return None

    @property
    def footprint(self) -> Footprint | None:
        """The measured costs of a sample; None if they follow from the layers."""
        return None

    @property
    def has_statistics(self) -> bool:
        """Whether evaluation needs running statistics, as with BatchNorm."""
        return False

    def libraries(self) -> dict[str, str]:
        """Return the versions of the libraries that define the model's layers, by name."""
        return {}

    def check(self) -> None:
        """Raise UserError if the model fails on the data. The run's device is not yet known."""

    def prepare(self, device: torch.device) -> None:
        """Get the model ready to be trained on a device. Raises UserError if it fails there."""

    def check_compile(self) -> None:
        """Raise UserError if the option `compile = true` cannot apply to the model."""
        raise compile_error("the layers of the model are built in")

    @abstractmethod
    def operations(self) -> int:
        """Estimate the floating-point operations of the gradient on one sample."""

    @abstractmethod
    def sample_size(self) -> int:
        """Estimate how many numbers an evaluation holds for one sample of one row."""

    @abstractmethod
    def memory(self, rows: int, device: torch.device, *, compiled: bool) -> int:
        """Estimate the memory of the model, and of the larger of a gradient and an evaluation.

        Args:
            rows: The number of models.
            device: The device on which they are computed.
            compiled: Whether the compiled engine will be used.

        Returns:
            Bytes, without the samples and the models themselves.
        """

    def statistics(self, x: Tensor, batches: Callable[[], Any]) -> Statistics:
        """Compute the running statistics of every model.

        Args:
            x: Models, (models, parameters).
            batches: Yields the training inputs, batch by batch.

        Returns:
            The statistics; empty unless the model `has_statistics`.
        """
        return {}

    @abstractmethod
    def gradients(
        self,
        x: Tensor,
        inputs: Any,
        targets: Any,
        seeds: Sequence[int] | None,
        statistics: Statistics | None,
    ) -> Tensor:
        """Compute the gradient of every model's loss on one batch, by torch.

        Args:
            x: Models, (models, parameters).
            inputs: (models, batch, ..) in training, else (batch, ..), the same for all models.
            targets: As the inputs.
            seeds: The seeds of each model's random numbers in training; None in evaluation mode.
            statistics: The running statistics, in evaluation mode.

        Returns:
            The gradients, (models, parameters).
        """

    @abstractmethod
    def losses(self, x: Tensor, inputs: Any, targets: Any, seeds: Sequence[int]) -> Tensor:
        """Compute the loss that `gradients` differentiates in training, (models,)."""

    @abstractmethod
    def means(
        self, x: Tensor, inputs: Any, targets: Any, measures: Sequence[str], statistics: Statistics
    ) -> Tensor:
        """Compute metrics of every model on one batch, in evaluation mode.

        Args:
            x: Models, (models, parameters).
            inputs: (batch, ..), the same for all models.
            targets: As the inputs.
            measures: The names of the metrics; "loss" is the problem's loss.
            statistics: The running statistics of the models.

        Returns:
            The mean of each metric over the batch, (models, measures).
        """

    @abstractmethod
    def state_dicts(self, x: Tensor, statistics: Statistics) -> list[dict[str, Any]]:
        """Convert models to the form in which they are saved.

        Args:
            x: Models, (models, parameters).
            statistics: Their running statistics.

        Returns:
            A `state_dict` on the CPU for each model.
        """

    def threads(
        self, device: torch.device, rows: int, samples: int
    ) -> AbstractContextManager[None]:
        """Choose how many threads torch uses for one call of the model.

        Args:
            device: The device of the call.
            rows: The number of models that it computes.
            samples: The number of samples for each.

        Returns:
            The context in which to make the call; by default it changes nothing.
        """
        return nullcontext()
