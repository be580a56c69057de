"""The function that all nodes minimise together, and its minimum by Newton's method."""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np

from teleport_bench.core.errors import UserError
from teleport_bench.data.array_files import Matrix
from teleport_bench.problems.convex.losses import Floats, LogisticLoss, SampleLoss

MAX_FACTORISED = 512
"""The most features for which the Hessian is always formed. With more, conjugate gradients use only
its products.
"""

MAX_FALLBACK = 4096
"""The most features, or else samples, for which a matrix is factorised if iterations fail."""

NO_MINIMUM = (
    "logistic regression has no minimum on these data, since {}: set the problem's option l2, as "
    "in l2 = 1e-4"
)
SEPARABLE = NO_MINIMUM.format("a hyperplane separates the classes in all or some samples")

MAX_NEWTON_STEPS = 100

NEAR = 1e-10
"""Newton's method counts as near the minimum if its next step promises a decrease below this
fraction of the initial loss.
"""

REFINEMENTS = 3
"""The number of full Newton steps that are taken once the minimum is near. Each squares the error,
until only rounding remains.
"""

ACCURATE = 1e-13
"""The relative error of f* at which no further step is taken."""

MAX_FURTHER_STEPS = 20

MAX_HALVINGS = 60
"""Limit on the steps of a line search."""


@dataclass(frozen=True, eq=False)
class Objective:
    """f(x) = sum_j c_j loss(a_j^T x, b_j) + l2/2 ||x||^2, evaluated in float64."""

    loss: SampleLoss
    """The loss of one sample."""
    inputs: Matrix
    """The features a_j of all samples, (N, d), dense or sparse."""
    targets: Floats
    """The target b_j of each sample, (N,)."""
    weights: Floats
    """How much each sample counts in f: the factors c_j, (N,), which sum to 1."""
    l2: float
    """The coefficient of the regulariser."""

    def value(self, x: Floats) -> float:
        """Return f(x)."""
        losses = self.loss.value(self.inputs @ x, self.targets)
        return float(self.weights @ losses + self.l2 / 2 * (x @ x))

    def gradient(self, x: Floats) -> Floats:
        """Return the gradient of f at x, (d,)."""
        slopes = self.loss.slope(self.inputs @ x, self.targets)
        gradient: Floats = self.inputs.T @ (self.weights * slopes) + self.l2 * x
        return gradient

    def gap(self, x: Floats) -> float:
        """Return f(x) - f*, also where it is far below the rounding error of f.

        The gradient vanishes at x*, so the gap is the height of f above its tangent there: a sum
        of terms that are not negative.
        """
        offset = x - self.minimiser
        heights = self._above_tangent(self.inputs @ offset)
        return float(self.weights @ heights + self.l2 / 2 * (offset @ offset))

    @functools.cached_property
    def minimum(self) -> float:
        """The smallest value f*."""
        return self.value(self.minimiser)

    @functools.cached_property
    def minimiser(self) -> Floats:
        """The point x* of the minimum, (d,); the one with the least norm if there are several.

        Raises:
            UserError: If f has no minimum, or Newton's method does not find it.
        """
        x: Floats = np.zeros(self.inputs.shape[1])
        may_be_separable = isinstance(self.loss, LogisticLoss) and not self.l2
        if may_be_separable:
            self._check_features()
        for _ in range(MAX_NEWTON_STEPS):
            gradient = self.gradient(x)
            step = self._newton_step(x, gradient)
            decrease = float(gradient @ step)
            if decrease <= NEAR * self._initial_value:
                return self._refine(self._with_least_norm(x - step))
            x = self._search_line(x, step, decrease)
            if may_be_separable and (self.targets * (self.inputs @ x) > 0)[self.weights > 0].all():
                raise UserError(SEPARABLE)
        raise self._not_found_error()

    @functools.cached_property
    def smoothness(self) -> float:
        """The Lipschitz constant L of the gradient: the largest eigenvalue of any Hessian."""
        from scipy.sparse.linalg import eigsh

        n_features = self.inputs.shape[1]
        origin = np.zeros(n_features)  # where both losses have their largest curvature
        if n_features <= MAX_FACTORISED:
            return float(np.linalg.eigvalsh(self._hessian(origin))[-1])
        start = np.cos(np.arange(n_features))  # ARPACK's own start would be random
        eigenvalues = eigsh(self._hessian_operator(origin), k=1, v0=start, tol=1e-10)[0]
        return float(eigenvalues[0])

    @functools.cached_property
    def _above_tangent(self) -> Callable[[Floats], Floats]:
        """Each sample's loss above its tangent at x*, by the change of its prediction."""
        return self.loss.above_tangent(self.inputs @ self.minimiser, self.targets)

    @functools.cached_property
    def _initial_value(self) -> float:
        return self.value(np.zeros(self.inputs.shape[1]))

    def _not_found_error(self) -> UserError:
        return UserError(
            f"Newton's method has not found the minimum with l2 = {self.l2:g}: set a larger l2, or "
            "scale the features to similar sizes"
        )

    def _check_features(self) -> None:
        """Raise UserError if f falls forever along one feature, as for a word of only one class.

        Sparse data nearly always have such a feature, and this needs no solver.
        """
        signed = self.inputs * (self.targets * (self.weights > 0))[:, None]
        speaks_for = np.asarray((signed > 0).sum(0)) > 0
        speaks_against = np.asarray((signed < 0).sum(0)) > 0
        if n_features := int((speaks_for != speaks_against).sum()):
            reason = f"each of {n_features:,} features" if n_features > 1 else "one feature"
            raise UserError(NO_MINIMUM.format(f"{reason} predicts the class wherever it is not 0"))

    def _search_line(self, x: Floats, step: Floats, decrease: float) -> Floats:
        """Take a Newton step, halved until f falls enough (Armijo's backtracking line search)."""
        value = self.value(x)
        length = 1.0
        for _ in range(MAX_HALVINGS):
            if self.value(x - length * step) <= value - 1e-4 * length * decrease:
                break
            length /= 2
        return x - length * step

    def _refine(self, x: Floats) -> Floats:
        """Take full Newton steps from a point near the minimum, and check that they shrink."""
        step = np.zeros_like(x)
        for _ in range(REFINEMENTS):
            step = self._newton_step(x, self.gradient(x))
            x = x - step
        if self.l2:
            return self._converge(x)
        # On separable samples, every step adds about 1 to their margins, which lowers the
        # curvature there by a factor e.
        before = self.loss.curvature(self.inputs @ (x + step))
        after = self.loss.curvature(self.inputs @ x)
        if ((after < 0.9 * before) & (self.weights > 0)).any():
            raise UserError(SEPARABLE)
        return x

    def _converge(self, x: Floats) -> Floats:
        """Take further steps while they matter, as they do if f* is far below the initial loss."""
        for _ in range(MAX_FURTHER_STEPS):
            gradient = self.gradient(x)
            step = self._newton_step(x, gradient)
            decrease = float(gradient @ step)
            if decrease <= ACCURATE * (self.value(x) + NEAR * self._initial_value):
                return x
            x = self._search_line(x, step, decrease)
        raise self._not_found_error()

    def _newton_step(self, x: Floats, gradient: Floats) -> Floats:
        """Solve H(x) step = gradient. A factorised Hessian gives the step of least norm."""
        if len(x) > MAX_FACTORISED:
            step, has_converged = self._solve_iteratively(x, gradient)
            n_samples = len(self.targets)
            if not has_converged and self.l2 and n_samples <= MAX_FALLBACK < len(x):
                return self._solve_by_samples(x, gradient)
            if has_converged or len(x) > MAX_FALLBACK:
                return step
        step, null_space = self._solve_scaled(self._hessian(x), gradient)
        return step if self.l2 else step - null_space @ (null_space.T @ step)

    def _solve_by_samples(self, x: Floats, gradient: Floats) -> Floats:
        """Solve H(x) step = gradient with an (N, N) matrix, by Woodbury's identity; l2 is not 0."""
        curvatures = self.weights * self.loss.curvature(self.inputs @ x)
        rows = self.inputs * np.sqrt(curvatures)[:, None]
        gram = rows @ rows.T + self.l2 * np.eye(len(curvatures))
        step: Floats = (gradient - rows.T @ np.linalg.solve(gram, rows @ gradient)) / self.l2
        return step

    def _solve_iteratively(self, x: Floats, gradient: Floats) -> tuple[Floats, bool]:
        """Solve H(x) step = gradient by conjugate gradients, and tell whether they have converged.

        H is scaled to a unit diagonal, so that the sizes of the features do not matter.
        """
        from scipy.sparse import diags_array
        from scipy.sparse.linalg import aslinearoperator, cg

        scale = self._scale(x)
        scaling = aslinearoperator(diags_array(scale))
        # Iterating on the rounding error of the gradient would diverge if H is singular.
        noise = np.finfo(np.float64).eps * np.sqrt(len(x) * self._initial_value)
        solution, failure = cg(
            scaling @ self._hessian_operator(x) @ scaling,
            scale * gradient,
            rtol=1e-8,
            atol=0 if self.l2 else noise,
            maxiter=(2 if min(self.inputs.shape) <= MAX_FALLBACK else 10) * len(x),
        )
        return scale * solution, not failure

    def _scale(self, x: Floats) -> Floats:
        """Return 1 / sqrt of the Hessian's diagonal at x, (d,), with 0 for unused features."""
        curvatures = self.weights * self.loss.curvature(self.inputs @ x)
        if isinstance(self.inputs, np.ndarray):  # without a copy of the inputs
            diagonal = np.einsum("ij,ij,i->j", self.inputs, self.inputs, curvatures) + self.l2
        else:
            diagonal = self.inputs.power(2).T @ curvatures + self.l2
        scale: Floats = 1 / np.sqrt(np.where(diagonal > 0, diagonal, np.inf))
        return scale

    def _with_least_norm(self, x: Floats) -> Floats:
        """Remove the part of x that changes no prediction, which scaled iterations may add."""
        from scipy.sparse.linalg import lsqr

        if self.l2 or len(x) <= MAX_FACTORISED:
            return x
        origin = np.zeros_like(x)
        # Only a regular Hessian lets an arbitrary vector be recovered from its product.
        scale = self._scale(origin)
        probe = np.cos(np.arange(len(x)))
        product = self._hessian_operator(origin) @ (scale * probe)
        recovered, _ = self._solve_iteratively(origin, product)
        if (np.abs(recovered - scale * probe) <= 1e-5 * scale).all():
            return x
        used = self.inputs if self.weights.all() else self.inputs[self.weights > 0]
        limits = {"atol": 1e-14, "btol": 1e-14, "conlim": 0, "iter_lim": 10 * len(x)}
        shortest, _, n_iterations = lsqr(used, used @ x, **limits)[:3]
        if n_iterations < limits["iter_lim"]:
            return np.asarray(shortest)
        if len(x) > MAX_FALLBACK:
            return x
        null_space = self._solve_scaled(self._hessian(origin), origin)[1]
        unseen: Floats = null_space @ (null_space.T @ x)
        return x - unseen

    @staticmethod
    def _solve_scaled(hessian: Floats, gradient: Floats) -> tuple[Floats, Floats]:
        """Return a solution of H step = gradient, and an orthonormal basis of H's null space.

        H is scaled to a unit diagonal first, so that a feature with small values is not mistaken
        for one that is zero.
        """
        diagonal = hessian.diagonal()
        scale = 1 / np.sqrt(np.where(diagonal > 0, diagonal, 1))
        eigenvalues, vectors = np.linalg.eigh(hessian * scale * scale[:, None])
        is_null = eigenvalues <= len(hessian) * np.finfo(np.float64).eps * eigenvalues[-1]
        vectors = scale[:, None] * vectors
        basis = vectors[:, ~is_null]
        step = basis @ (basis.T @ gradient / eigenvalues[~is_null])
        return step, np.linalg.qr(vectors[:, is_null])[0]

    def _hessian(self, x: Floats) -> Floats:
        """Return the Hessian at x, (d, d)."""
        curvatures = self.weights * self.loss.curvature(self.inputs @ x)
        product = self.inputs.T @ (self.inputs * curvatures[:, None])
        dense = product if isinstance(product, np.ndarray) else product.toarray()
        hessian: Floats = dense + self.l2 * np.eye(len(x))
        return hessian

    def _hessian_operator(self, x: Floats) -> Any:
        """Return the Hessian at x as a linear operator of SciPy, which is never formed."""
        from scipy.sparse.linalg import LinearOperator

        curvatures = self.weights * self.loss.curvature(self.inputs @ x)
        transposed = self.inputs.T

        def multiply(vector: Floats) -> Floats:
            product: Floats = transposed @ (curvatures * (self.inputs @ vector)) + self.l2 * vector
            return product

        return LinearOperator((len(x), len(x)), multiply, dtype=np.float64)
