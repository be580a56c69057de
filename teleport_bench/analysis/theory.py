"""Convergence rates of D-SGD and TELEPORTATION, the best number of active nodes, spectral gaps.

The bounds are upper bounds on an average of ||grad f||^2 over T rounds, up to a constant factor.
For static graphs they are Proposition 1 and Theorem 1 of Takezawa and Stich 2025. For graphs that
change, which those do not cover, we put p / tau in the place of p.

Symbols: f_i is L-smooth on each of n nodes, sigma2 the variance of a stochastic gradient, zeta2 the
mean of ||grad f_i - grad f||^2 over the nodes, r0 = f(x0) - min f, D = L r0, V = sigma2 + zeta2,
and p_k the spectral gap 1 - ||W - J||_2^2 of the topology on k nodes. Graphs that change from round
to round contract by 1 - p over tau rounds (`topologies.spectrum.Consensus`); for a static graph tau
= 1.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from fractions import Fraction
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from teleport_bench.core.errors import ComponentError, UserError
from teleport_bench.core.registry import TOPOLOGIES, Choice, remember
from teleport_bench.spec.settings import ONES, Constants
from teleport_bench.topologies import Topology, topology
from teleport_bench.topologies.fixed import sides
from teleport_bench.topologies.rounds import Consensus, best_window
from teleport_kernels import Mixing

Floats = NDArray[np.float64]


@np.errstate(divide="ignore")  # there is no bound if p = 0
def dsgd_bound(
    p: ArrayLike, n: ArrayLike, T: ArrayLike, c: Constants = ONES, tau: ArrayLike = 1
) -> Floats:
    """Bound D-SGD after T rounds on n nodes that contract by 1 - p_n over tau rounds, p = p_n;
    arguments are broadcast:

    sqrt(D sigma2 / (n T)) + (D^2 (q sigma2 + zeta2) (1 - q) / (q T)^2)^(1/3) + D / (q T),

    where q = p / tau. This is Proposition 1 of the paper, which is due to Koloskova et al. 2020.
    """
    p, n, T, tau = (np.asarray(v, dtype=float) for v in (p, n, T, tau))
    D, rate = c.L * c.r0, p / tau
    agreement = np.cbrt(D**2 * (rate * c.sigma2 + c.zeta2) * (1 - rate) / (rate * T) ** 2)
    bound: Floats = np.sqrt(D * c.sigma2 / (n * T)) + agreement + D / (rate * T)
    return bound


@np.errstate(divide="ignore")
def teleportation_bound(
    p: ArrayLike, k: ArrayLike, n: float, T: ArrayLike, c: Constants = ONES, tau: ArrayLike = 1
) -> Floats:
    """Bound TELEPORTATION after T rounds with k of n nodes active, which contract by 1 - p_k over
    tau rounds, p = p_k; p, k, T and tau are broadcast:

    sqrt(D (sigma2 + (1-(k-1)/(n-1)) zeta2) / (k T)) + (D^2 V (1 - q) / (q T^2))^(1/3) + D / (q T),

    where q = p / tau. This is Theorem 1 of the paper. n may be infinite. Nodes are drawn anew, so
    heterogeneity acts like noise: it drives the models apart in proportion to 1 / q, and not to
    1 / q^2 as in D-SGD.
    """
    p, k, T, tau = (np.asarray(v, dtype=float) for v in (p, k, T, tau))
    D, V, rate = c.L * c.r0, c.sigma2 + c.zeta2, p / tau
    left_out = 1.0 if math.isinf(n) else (n - k) / max(n - 1, 1)
    sampling = np.sqrt(D * (c.sigma2 + left_out * c.zeta2) / (k * T))
    agreement = np.cbrt(D**2 * V * (1 - rate) / (rate * T**2))
    bound: Floats = sampling + agreement + D / (rate * T)
    return bound


THEOREM_2_ROOTS = {"ring": (7, 5), "exponential": (3, 1)}
"""The roots of T V / D of which Theorem 2 takes the smaller one as k, by topology."""


def theorem_2_k(name: str, n: int, T: float, c: Constants = ONES) -> int:
    """Return the number of active nodes with which Theorem 2 of the paper gets its rate.

    Args:
        name: "ring" or "exponential", the two topologies of the theorem.
        n: The number of nodes.
        T: The number of rounds.
        c: The constants of the problem.

    Returns:
        With a = T V / D: max{1, min{ceil(a^(1/7)), ceil(a^(1/5)), n}} on the ring, and
        max{1, min{ceil(a^(1/3)), ceil(a), n}} on the exponential graph.
    """
    a = T * (c.sigma2 + c.zeta2) / (c.L * c.r0)
    # a whole root must not be rounded up because of its last bit
    roots: list[int] = [
        math.ceil(a ** (1 / degree) * (1 - 1e-12)) for degree in THEOREM_2_ROOTS[name]
    ]
    return max(1, min(*roots, n))


def powers_of_two(n: int) -> list[int]:
    """Return 1, 2, 4, .. up to n."""
    return [2**j for j in range(n.bit_length())]


class Best(NamedTuple):
    """The number of active nodes with the smallest bound, and that bound."""

    k: int
    bound: float


def best_k(
    graph: str | Choice, n: int, T: float, c: Constants = ONES, among: Iterable[int] | None = None
) -> Best:
    """Find the k with the smallest bound after T rounds on n nodes; of equal ones the smallest.

    among: the values of k to compare, by default the powers of two; values without a graph of this
    kind are omitted.
    """
    found = sorted(consensus(graph, powers_of_two(n) if among is None else among).items())
    if not found:
        raise UserError(
            f"the topology {graph} does not exist for any of these numbers of active nodes: use "
            "other ones"
        )
    bounds = [float(teleportation_bound(p, k, n, T, c, tau)) for k, (tau, p) in found]
    best = min(range(len(found)), key=bounds.__getitem__)
    return Best(found[best][0], bounds[best])


def consensus(graph: str | Choice, sizes: Iterable[int]) -> dict[int, Consensus]:
    """Return tau and p by number of nodes, for all sizes at which the graph exists."""
    choice = TOPOLOGIES.resolve(graph)
    every = {size: _consensus(choice, size) for size in sizes}
    return {size: one for size, one in every.items() if one is not None}


@remember(maxsize=4096)
def _consensus(choice: Choice, n: int) -> Consensus | None:
    try:
        graph = topology(choice, n)
    except ComponentError:  # the graph exists, but is invalid
        raise
    except UserError:
        return None
    quick = consensus_by_fourier(graph.mixings) if isinstance(graph, Topology) else None
    return quick or graph.consensus()


def consensus_by_fourier(mixings: Iterable[Mixing]) -> Consensus | None:
    """Compute tau and p of matrices that are invariant under the shifts of one a x b grid that
    wraps around (ring, torus, exponential, complete), in O(n log n); return None for any other.

    These matrices have the same eigenvectors, the characters of Z_a x Z_b, and are normal: the norm
    of a product is the largest product of moduli of eigenvalues.
    """
    mixings = list(mixings)
    n, period = mixings[0].n_rows, len(mixings)
    for shape in dict.fromkeys([(1, n), sides(n)]):
        kernels = [kernel for W in mixings if (kernel := _kernel(W, shape)) is not None]
        if len(kernels) < period:
            continue
        moduli = [np.abs(np.fft.fft2(kernel)).ravel()[1:] for kernel in kernels]
        with np.errstate(divide="ignore"):
            logs = np.log(np.where(np.greater(moduli, 1e-12), moduli, 0.0))

        def windows(tau: int, logs: Floats = logs) -> list[float]:
            together = logs.reshape(period // tau, tau, n - 1).sum(1).max(1, initial=-np.inf)
            # 0 if nothing contracts: rounding would give a slightly different number
            gaps = np.maximum(-np.expm1(2 * together), 0.0)
            gaps[gaps < 1e-15 * n] = 0.0
            found: list[float] = gaps.tolist()
            return found

        return best_window(period, windows)
    return None


def _kernel(mixing: Mixing, shape: tuple[int, int]) -> Floats | None:
    """Return W[i, j] as a function of the difference j - i on the grid, (a, b); None if it depends
    on more."""
    rows, cols, weights = mixing.rows.numpy(), mixing.indices.numpy(), mixing.weights.numpy()
    grid = zip(np.unravel_index(cols, shape), np.unravel_index(rows, shape), shape, strict=True)
    shift = np.ravel_multi_index(tuple((c - r) % size for c, r, size in grid), shape)
    n = mixing.n_rows
    kernel = np.zeros(n)
    kernel[shift] = weights
    complete = np.isin(np.bincount(shift, minlength=n), (0, n)).all()
    if not complete or np.abs(kernel[shift] - weights).max() > 1e-12:
        return None
    return kernel.reshape(shape)


class Scaling(NamedTuple):
    """How the spectral gap of a topology grows with k, and the best k and its bound with T."""

    gap: Callable[[Floats], Floats]
    """p_k for large k; p_k / tau_k for a graph that changes."""
    best_k: Fraction | None
    """Exponent of T in the best k, up to logarithms; None if all n nodes are best."""
    bound: Fraction
    """Exponent of T in the bound at the best k while that is below n, up to logarithms."""


SCALINGS = {
    "ring": Scaling(lambda k: 8 * np.pi**2 / (3 * k**2), Fraction(1, 7), Fraction(-4, 7)),
    "torus": Scaling(lambda k: 8 * np.pi**2 / (5 * k), Fraction(1, 5), Fraction(-3, 5)),
    "exponential": Scaling(
        lambda k: 4 * np.log2(k) / (1 + np.log2(k)) ** 2, Fraction(1, 3), Fraction(-2, 3)
    ),
    "base": Scaling(lambda k: 1 / np.log2(k), Fraction(1, 3), Fraction(-2, 3)),
    "complete": Scaling(np.ones_like, None, Fraction(-1)),
}
"""Topologies whose gap is known in closed form. The base graph's: tau_k = log2 k rounds to exact
consensus for degree 1 and k a power of two, among which a search chooses; at most 2 log_(d+1) k + 2
for degree d and any k (Takezawa et al. 2023)."""


class Exponents(NamedTuple):
    best_k: float | None
    bound: float


DECADES = 30.0, 60.0
"""Decades of T in which exponents are measured; they are large, since logarithms vanish slowly."""


def exponents(name: str, decades: tuple[float, float] = DECADES) -> Exponents:
    """Measure the exponents of T in the best k and in its bound, for infinitely many nodes.

    They are slopes over 10^decades[0] <= T <= 10^decades[1], for the gap of large k and constants
    of 1. If p = 1, the bound falls with every k, and there is no best k.
    """
    T = np.logspace(*decades, 31)
    k = np.geomspace(2, 10.0 ** (decades[1] / 2), 100_001)
    p = np.minimum(SCALINGS[name].gap(k), 1.0)
    exact = bool((p == 1).all())
    if exact:
        k = np.full_like(k, math.inf)
    found = [teleportation_bound(p, k, math.inf, t) for t in T]
    best = np.array([bound.argmin() for bound in found])
    least = np.array([bound[i] for bound, i in zip(found, best, strict=True)])

    def slope(values: Floats) -> float:
        return float(np.polyfit(np.log(T), np.log(values), 1)[0])

    return Exponents(None if exact else slope(k[best]), slope(least))
