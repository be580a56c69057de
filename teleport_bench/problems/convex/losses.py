"""The losses of linear models, as functions of a sample's prediction z = a^T x and its target."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.floating[Any]]


class SampleLoss(ABC):
    """A convex loss of a prediction z and a target b. All methods work elementwise on arrays."""

    @abstractmethod
    def value(self, z: Floats, b: Floats) -> Floats:
        """Return the loss."""

    @abstractmethod
    def slope(self, z: Floats, b: Floats) -> Floats:
        """Return the derivative of the loss with respect to z."""

    @abstractmethod
    def curvature(self, z: Floats) -> Floats:
        """Return the second derivative, which is largest at z = 0."""

    @abstractmethod
    def above_tangent(self, z: Floats, b: Floats) -> Callable[[Floats], Floats]:
        """Return the function change -> loss(z + change) - loss(z) - slope(z) change.

        It is accurate also for a tiny change.
        """


class SquaredLoss(SampleLoss):
    """1/2 (z - b)^2."""

    def value(self, z: Floats, b: Floats) -> Floats:
        return 0.5 * (z - b) ** 2

    def slope(self, z: Floats, b: Floats) -> Floats:
        return z - b

    def curvature(self, z: Floats) -> Floats:
        return np.ones_like(z)

    def above_tangent(self, z: Floats, b: Floats) -> Callable[[Floats], Floats]:
        return lambda change: 0.5 * change**2


class LogisticLoss(SampleLoss):
    """log(1 + exp(-b z)), for the targets -1 and +1."""

    def value(self, z: Floats, b: Floats) -> Floats:
        loss: Floats = np.logaddexp(0, -b * z)
        return loss

    def slope(self, z: Floats, b: Floats) -> Floats:
        with np.errstate(over="ignore"):  # dividing by infinity gives the right limit, 0
            slope: Floats = b / (-1 - np.exp(b * z))
        return slope

    def curvature(self, z: Floats) -> Floats:
        odds = np.exp(-np.abs(z))
        curvature: Floats = odds / (1 + odds) ** 2
        return curvature

    def above_tangent(self, z: Floats, b: Floats) -> Callable[[Floats], Floats]:
        error_probability = -b * self.slope(z, b)
        loss = self.value(z, b)

        def height(change: Floats) -> Floats:
            shift = -b * change
            # Subtracting two losses would leave an error of 1e-16, however small the change is.
            rise = np.log1p(error_probability * np.expm1(shift.clip(-1, 1)))
            far = np.flatnonzero(np.abs(shift) > 1)  # indexing by a mask takes much longer
            rise[far] = self.value(z[far] + change[far], b[far]) - loss[far]
            excess: Floats = np.maximum(rise - error_probability * shift, 0)
            return excess

        return height
