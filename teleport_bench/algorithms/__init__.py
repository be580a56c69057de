"""Optimization algorithms, one file each. A step reads like the pseudocode of its paper."""

from teleport_bench.algorithms.base import Algorithm, Round, State
from teleport_bench.algorithms.round import Rate

__all__ = ["Algorithm", "Rate", "Round", "State"]
