"""Convergence rates of D-SGD and TELEPORTATION, the best number of active nodes, spectral gaps.

The bounds are upper bounds on an average of ||grad f||^2 over T rounds, up to a constant factor.
For static graphs they are Proposition 1 and Theorem 1 of Takezawa and Stich 2025, "the paper".
Those do not cover graphs that change, for which we put p / tau in the place of p.

The symbols are:

    L        the smoothness of the objective f_i of each of the n nodes
    sigma2   the variance of a stochastic gradient
    zeta2    the mean of ||grad f_i - grad f||^2 over the nodes
    r0       f(x0) - min f
    D, V     L r0, and sigma2 + zeta2
    p, tau   the topology contracts by 1 - p over tau rounds (`topologies.rounds.Consensus`);
             a static graph has tau = 1 and the spectral gap p = 1 - ||W - J||_2^2
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from fractions import Fraction
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from teleport_bench.core.errors import ComponentError, UserError
from teleport_bench.core.registry import TOPOLOGIES, Choice, component_cache
from teleport_bench.spec.theory import ONES, Constants
from teleport_bench.topologies import Topology, topology
from teleport_bench.topologies.rounds import Consensus, best_window
from teleport_kernels import Mixing
from teleport_kernels.graphs.fixed import sides

Floats = NDArray[np.float64]


@np.errstate(divide="ignore")  # there is no bound if p = 0
def dsgd_bound(
    p: ArrayLike, n: ArrayLike, T: ArrayLike, c: Constants = ONES, tau: ArrayLike = 1
) -> Floats:
    """Evaluate the bound of D-SGD: Proposition 1 of the paper, due to Koloskova et al. 2020.

    With q = p / tau it is

        sqrt(D sigma2 / (n T)) + (D^2 (q sigma2 + zeta2) (1 - q) / (q T)^2)^(1/3) + D / (q T)

    Args:
        p: The contraction of the topology on n nodes over tau rounds.
        n: The number of nodes.
        T: The number of rounds.
        c: The constants of the problem.
        tau: The number of rounds to which p refers.

    Returns:
        The bound, broadcast over p, n, T and tau.
    """
    p, n, T, tau = (np.asarray(v, dtype=float) for v in (p, n, T, tau))
    D = c.L * c.r0
    rate = p / tau
    consensus_term = np.cbrt(D**2 * (rate * c.sigma2 + c.zeta2) * (1 - rate) / (rate * T) ** 2)
    bound: Floats = np.sqrt(D * c.sigma2 / (n * T)) + consensus_term + D / (rate * T)
    return bound


@np.errstate(divide="ignore")
def teleportation_bound(
    p: ArrayLike, k: ArrayLike, n: float, T: ArrayLike, c: Constants = ONES, tau: ArrayLike = 1
) -> Floats:
    """Evaluate the bound of TELEPORTATION: Theorem 1 of the paper.

    With q = p / tau it is

        sqrt(D (sigma2 + (1-(k-1)/(n-1)) zeta2) / (k T))
            + (D^2 V (1 - q) / (q T^2))^(1/3) + D / (q T)

    Nodes are drawn anew in each round, so heterogeneity acts like noise: it drives the models apart
    in proportion to 1 / q, and not to 1 / q^2 as in D-SGD.

    Args:
        p: The contraction of the topology on k nodes over tau rounds.
        k: The number of active nodes.
        n: The number of nodes. It may be infinite.
        T: The number of rounds.
        c: The constants of the problem.
        tau: The number of rounds to which p refers.

    Returns:
        The bound, broadcast over p, k, T and tau.
    """
    p, k, T, tau = (np.asarray(v, dtype=float) for v in (p, k, T, tau))
    D = c.L * c.r0
    V = c.sigma2 + c.zeta2
    rate = p / tau
    inactive_share = 1.0 if math.isinf(n) else (n - k) / max(n - 1, 1)
    sampling_term = np.sqrt(D * (c.sigma2 + inactive_share * c.zeta2) / (k * T))
    consensus_term = np.cbrt(D**2 * V * (1 - rate) / (rate * T**2))
    bound: Floats = sampling_term + consensus_term + D / (rate * T)
    return bound


THEOREM_2_ROOTS = {"ring": (7, 5), "exponential": (3, 1)}
"""For each topology, the roots that Theorem 2 of the paper takes of T V / D. The smaller result is
its number of active nodes. V is noise plus heterogeneity, and D = L (f(x0) - min f).
"""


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
    # a root that is an integer must not be rounded up because of its last bit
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
    """The number of active nodes."""

    bound: float
    """The bound of TELEPORTATION with this k."""


def best_k(
    graph: str | Choice, n: int, T: float, c: Constants = ONES, among: Iterable[int] | None = None
) -> Best:
    """Find the number of active nodes for which the bound of TELEPORTATION is smallest.

    Args:
        graph: The topology on the active nodes, as a name or with options.
        n: The number of nodes.
        T: The number of rounds.
        c: The constants of the problem.
        among: The values of k to compare, by default the powers of two up to n. Those for which the
            topology does not exist are skipped.

    Returns:
        The best k, the smallest of equally good ones, and its bound.

    Raises:
        UserError: If the topology exists for none of the values.
    """
    candidates = sorted(consensus(graph, powers_of_two(n) if among is None else among).items())
    if not candidates:
        raise UserError(
            f"the topology {graph} does not exist for any of these numbers of active nodes: use "
            "other ones"
        )
    bounds = [float(teleportation_bound(p, k, n, T, c, tau)) for k, (tau, p) in candidates]
    best = min(range(len(candidates)), key=bounds.__getitem__)
    return Best(candidates[best][0], bounds[best])


def consensus(graph: str | Choice, sizes: Iterable[int]) -> dict[int, Consensus]:
    """Return how fast a graph mixes, for each number of nodes in `sizes` at which it exists.

    The consensus error shrinks by a factor 1 - p over tau rounds; the values are these tau and p.
    """
    choice = TOPOLOGIES.resolve(graph)
    by_size = {size: _consensus(choice, size) for size in sizes}
    return {size: rate for size, rate in by_size.items() if rate is not None}


@component_cache(maxsize=4096)
def _consensus(choice: Choice, n: int) -> Consensus | None:
    """Return how fast a topology mixes on n nodes; None if it does not exist on that many."""
    try:
        graph = topology(choice, n)
    except ComponentError:  # the graph exists, but is invalid
        raise
    except UserError:
        return None
    by_fourier = consensus_by_fourier(graph.mixings) if isinstance(graph, Topology) else None
    return by_fourier or graph.consensus()


def consensus_by_fourier(mixings: Iterable[Mixing]) -> Consensus | None:
    """Compute how fast a graph mixes in O(n log n), if it looks the same from every node.

    This applies if all matrices are invariant under the shifts of one a x b grid that wraps around,
    as those of the ring, the torus, and the exponential and complete graphs are. Such matrices are
    normal and share their eigenvectors, the characters of Z_a x Z_b. So the norm of their product
    is the largest product of the moduli of their eigenvalues.

    Args:
        mixings: The matrices of a period.

    Returns:
        The best tau with its p, or None if the matrices are not of this kind.
    """
    mixings = list(mixings)
    n = mixings[0].n_rows
    period = len(mixings)
    for shape in dict.fromkeys([(1, n), sides(n)]):
        candidates = (_convolution_kernel(W, shape) for W in mixings)
        kernels = [kernel for kernel in candidates if kernel is not None]
        if len(kernels) < period:
            continue
        moduli = np.array([np.abs(np.fft.fft2(kernel)).ravel()[1:] for kernel in kernels])
        with np.errstate(divide="ignore"):
            logs = np.log(np.where(moduli > 1e-12, moduli, 0.0))

        def windows(tau: int, logs: Floats = logs) -> list[float]:
            log_norms = logs.reshape(period // tau, tau, n - 1).sum(1).max(1, initial=-np.inf)
            # 0 if nothing contracts: rounding would give a slightly different number
            gaps = np.maximum(-np.expm1(2 * log_norms), 0.0)
            gaps[gaps < 1e-15 * n] = 0.0
            by_window: list[float] = gaps.tolist()
            return by_window

        return best_window(period, windows)
    return None


def _convolution_kernel(mixing: Mixing, shape: tuple[int, int]) -> Floats | None:
    """Return W[i, j] as a function of j - i on an (a, b) grid, or None if it is not one."""
    rows = mixing.rows.numpy()
    cols = mixing.indices.numpy()
    weights = mixing.weights.numpy()
    grid = zip(np.unravel_index(cols, shape), np.unravel_index(rows, shape), shape, strict=True)
    shift = np.ravel_multi_index(tuple((c - r) % size for c, r, size in grid), shape)
    n = mixing.n_rows
    kernel = np.zeros(n)
    kernel[shift] = weights
    same_in_all_rows = np.isin(np.bincount(shift, minlength=n), (0, n)).all()
    if not same_in_all_rows or np.abs(kernel[shift] - weights).max() > 1e-12:
        return None
    return kernel.reshape(shape)


class Scaling(NamedTuple):
    """Asymptotic rates of a topology: of its spectral gap, the best k, and the error bound."""

    gap: Callable[[Floats], Floats]
    """The spectral gap p_k as a function of large k; p_k / tau_k for a graph that changes."""

    best_k: Fraction | None
    """The best number k of active nodes grows as T to this power, up to logarithms, where T is the
    number of rounds. None if all n nodes are best.
    """
    bound: Fraction
    """The error bound at the best k is proportional to T to this power, up to logarithms, as long
    as that k is below n.
    """


SCALINGS = {
    "ring": Scaling(lambda k: 8 * np.pi**2 / (3 * k**2), Fraction(1, 7), Fraction(-4, 7)),
    "torus": Scaling(lambda k: 8 * np.pi**2 / (5 * k), Fraction(1, 5), Fraction(-3, 5)),
    "exponential": Scaling(
        lambda k: 4 * np.log2(k) / (1 + np.log2(k)) ** 2, Fraction(1, 3), Fraction(-2, 3)
    ),
    "base": Scaling(lambda k: 1 / np.log2(k), Fraction(1, 3), Fraction(-2, 3)),
    "complete": Scaling(np.ones_like, None, Fraction(-1)),
}
"""How the spectral gap, the best k and the bound scale, for topologies with a known gap.

The base graph reaches exact consensus after tau_k = log2 k rounds if its degree is 1 and k is a
power of two, as the candidates of a search are. For degree d and any k it needs at most 2 log_(d+1)
k + 2 rounds (Takezawa et al. 2023).
"""


class Exponents(NamedTuple):
    """Numerical estimates of how the best k and the error bound scale with the rounds T."""

    best_k: float | None
    """The exponent of T in the best k, or None if a larger k is always better."""

    bound: float
    """The exponent of T in the bound at the best k."""


DECADES = 30.0, 60.0
"""The range of log10(T), for T rounds, over which exponents are fitted. T must be huge before
logarithmic factors stop distorting the fit.
"""


def exponents(name: str, decades: tuple[float, float] = DECADES) -> Exponents:
    """Measure how the best k and its bound grow with T, for infinitely many nodes.

    All constants of the problem are 1, and the gap is that of large k. If p = 1, the bound falls
    with every k, and there is no best k.

    Args:
        name: A topology of `SCALINGS`.
        decades: The range of log10(T) over which the slopes are fitted.

    Returns:
        The slopes of log k and of the log of the bound against log T.
    """
    T = np.logspace(*decades, 31)
    k = np.geomspace(2, 10.0 ** (decades[1] / 2), 100_001)
    p = np.minimum(SCALINGS[name].gap(k), 1.0)
    # On the complete graph more active nodes are always better, so there is no finite best k.
    exact = bool((p == 1).all())
    if exact:
        k = np.full_like(k, math.inf)
    bounds = [teleportation_bound(p, k, math.inf, t) for t in T]
    best = np.array([bound.argmin() for bound in bounds])
    smallest = np.array([bound[i] for bound, i in zip(bounds, best, strict=True)])

    def slope(values: Floats) -> float:
        return float(np.polyfit(np.log(T), np.log(values), 1)[0])

    return Exponents(None if exact else slope(k[best]), slope(smallest))
