"""The one check that every way must pass: it has to compute what plain torch computes."""

from __future__ import annotations

import functools
import operator
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor
from torch.utils._pytree import tree_map

from teleport_bench.core.errors import first_line
from teleport_bench.gradients.comparison import first_difference, perturbed, tolerance_factor
from teleport_bench.gradients.examine import Examined
from teleport_bench.models.plain import Tree, copied
from teleport_bench.models.seeding import seeding_all

LOSS_ERROR = 2e-5
"""Relative error of a loss that rounding may explain."""

SEEDS = (0, 5 << 31 | 7)
"""The seeds of the two models with which a module is tested. C++ gets a seed in two halves."""

NUDGE = 1e-5
"""A relative change of the parameters that has a larger effect than any rounding."""


class Trial(NamedTuple):
    """A test case for a module: some parameter vectors, with a training batch for each."""

    x: Tensor
    """(models, parameters)."""
    inputs: Tree
    """(models, batch, ..)."""
    targets: Tree
    evaluates: bool = True
    """Whether the loss in evaluation mode is compared too."""

    @property
    def seeds(self) -> tuple[int, ...]:
        """The seed of each model's random numbers."""
        return SEEDS[: len(self.x)]

    def batch(self, row: int | slice) -> tuple[Tree, Tree]:
        """Return the inputs and targets of some models."""
        inputs, targets = tree_map(operator.itemgetter(row), (self.inputs, self.targets))
        return inputs, targets

    def first(self) -> Trial:
        """Return the test case of the first model alone."""
        return Trial(self.x[:1], *self.batch(slice(1)), self.evaluates)


class Results(NamedTuple):
    """What a way computes for a `Trial`."""

    gradients: Tensor
    """(models, parameters)."""
    losses: Tensor | None = None
    """(models,), in training mode; None if the way never computes them."""
    evaluated: Tensor | None = None
    """(models,): the loss on the first batch in evaluation mode, if the trial asks for it."""


class Way(ABC):
    """A way to compute the gradients of a module for many models.

    Implement `results` and `describe`, and `obstacle` for what a comparison could miss, such as a
    hook that the test values do not trigger. Then list the way in `choose.py`.
    """

    name: ClassVar[str]
    """Its key in `Plan.rejected`."""

    def __init__(self, model: Examined) -> None:
        self.model = model

    def obstacle(self) -> str | None:
        """Say why this way cannot or should not compute the module, if a fact rules it out."""
        return None

    @abstractmethod
    def results(self, trial: Trial) -> Results:
        """Compute a test case as a run would."""

    def difference(self, reference: Reference) -> str | None:
        """Say what this way computes differently from plain torch, if anything."""
        try:
            result = reference.difference(self.results)
        except MemoryError, torch.OutOfMemoryError:
            raise
        except Exception as error:  # the module is the user's
            return self.explain(error)
        return result and f"in {self.name}, {result} is not that of plain torch"

    def explain(self, error: Exception) -> str:
        """Turn an error during the comparison into an obstacle."""
        return f"it fails in the comparison with plain torch ({first_line(error)})"

    @abstractmethod
    def describe(self, rows: int, rounds: float) -> str:
        """Say how a run of this many rounds computes the gradients of this many models."""


class Reference:
    """The results of `loss(module(x), y).backward()` on a separate module, which was never called.

    Args:
        model: The examined module.
        trial: The test case; by default the examined batches, at parameters that have moved.
    """

    def __init__(self, model: Examined, trial: Trial | None = None) -> None:
        self._model = model
        self.twin = model.network.twin(model.device)
        if trial is None:
            initial = model.network.prepared.initial.to(model.device).expand(len(SEEDS), -1)
            trial = Trial(perturbed(initial), model.inputs, model.targets)
        gradients, losses = self._train(trial)
        evaluated = self._evaluate(trial) if trial.evaluates else None
        self._trial = trial._replace(evaluates=evaluated is not None)
        self._expected = Results(gradients, losses, evaluated)

    def difference(
        self, compute: Callable[[Trial], Results], *, rounds_alike: bool = False
    ) -> str | None:
        """Name a result, such as "the loss", in which a way differs from plain torch.

        Args:
            compute: Computes the test case, or its first models.
            rounds_alike: Whether it calls the same kernels as plain torch, so that no input of a
                ReLU can end up on the other side of zero.

        Returns:
            The name; None if all results agree up to rounding.
        """
        actual = compute(self._trial._replace(x=self._trial.x.clone()))  # it may change them
        rows = len(actual.gradients)
        network = self._model.network
        factor = tolerance_factor(network.module)
        compared = actual.gradients, self._expected.gradients[:rows], network.shapes, factor
        name = first_difference(*compared)
        if name and not rounds_alike:
            name = first_difference(*compared, spread=self._spread[:rows])
        if name:
            return f"the gradient of {name}"
        losses = {
            "the loss": (actual.losses, self._expected.losses),
            "the loss in evaluation mode": (actual.evaluated, self._expected.evaluated),
        }
        for name, (of_way, of_torch) in losses.items():
            if of_way is None or of_torch is None:
                continue
            if not torch.allclose(
                of_way, of_torch[:rows], LOSS_ERROR * factor, 1e-6, equal_nan=True
            ):
                return name
        return None

    @functools.cached_property
    def _spread(self) -> Tensor:
        """How far plain torch's own gradients move if the parameters are nudged, (models, P).

        In a large network, rounding puts the inputs of some ReLUs on the other side of zero, which
        changes the gradient although both computations are right. A nudge in one of two opposite
        directions moves them there too.
        """
        x = self._trial.x
        nudge = NUDGE * x * torch.randn(x.shape, generator=torch.Generator().manual_seed(1)).to(x)
        up, down = (self._train(self._trial._replace(x=x + step))[0] for step in (nudge, -nudge))
        return (up - self._expected.gradients).abs_() + (down - self._expected.gradients).abs_()

    def _train(self, trial: Trial) -> tuple[Tensor, Tensor]:
        """Return the gradients and the losses in training mode."""
        model = self._model
        losses = []
        gradients = torch.empty_like(trial.x)
        for row, seed in enumerate(trial.seeds):
            self.twin.load(trial.x[row], {}, training=True)
            with seeding_all(model.device, seed):
                arguments = model.task.loss, *trial.batch(row), gradients[row]
                losses.append(self.twin.differentiate(*arguments))
        return gradients, torch.stack(losses)

    def _evaluate(self, trial: Trial) -> Tensor | None:
        """Return the losses in evaluation mode; None if that fails, which an evaluation reports."""
        model = self._model
        inputs, targets = trial.batch(0)
        losses = []
        with suppress(Exception), torch.no_grad():
            for parameters in trial.x:
                self.twin.load(parameters, model.network.prepared.statistics(), training=False)
                with seeding_all(model.device, 0):
                    losses.append(model.task.loss(self.twin(inputs), copied(targets)))
        self.twin.set_mode(training=True)  # `eval` may have merged an adapter into frozen weights
        return torch.stack(losses) if len(losses) == len(trial.x) else None
