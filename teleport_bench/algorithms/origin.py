"""Tells the methods of this package from those of users."""

from teleport_bench.algorithms.base import Algorithm
from teleport_bench.core.registry import of_this_package


def is_built_in(algorithm: Algorithm, *others: object) -> bool:
    """Tell whether an algorithm and some functions all belong to this package.

    These keep no hidden state between rounds, and need not be watched, which would take a fifth of
    the time of a short run.
    """
    parts = type(algorithm), algorithm.start, algorithm.step, *others
    return all(map(of_this_package, parts))
