"""Tells the methods of this package from those of users, and refuses attributes without effect."""

from teleport_bench.algorithms.base import Algorithm
from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import of_this_package

REMOVED_FLAGS = {
    "at_nodes": "rename it to supports_outages",
    "lossy": "rename it to supports_message_faults",
    "fixed": "rename it to needs_static_graph",
    "balanced": "rename it to needs_doubly_stochastic",
    "partial": "rename it to partial_participation",
    "ahead": "rename it to sends_ahead",
    "tb_gossips_momentum": "remove it, and pass is_gossiped=True if the step calls descend",
}
"""The flags that `Algorithm` once had, each with its remedy."""


def is_built_in(algorithm: Algorithm, *others: object) -> bool:
    """Tell whether an algorithm and some functions all belong to this package.

    These keep no hidden state between rounds, and need not be watched, which would take a fifth of
    the time of a short run.
    """
    parts = type(algorithm), algorithm.start, algorithm.step, *others
    return all(map(of_this_package, parts))


def refuse_removed_flags(algorithm: Algorithm) -> None:
    """Raise UserError for a flag that is no longer read, since the method would run without it."""
    for flag, remedy in REMOVED_FLAGS.items():
        if isinstance(getattr(algorithm, flag, None), bool):
            raise UserError(
                f"{type(algorithm).__name__} sets `{flag}`, which is no longer an attribute of "
                f"Algorithm: {remedy}. If the flag is your own, give it another name"
            )
