"""Optimization algorithms, one file each. A step reads like the pseudocode of its paper.

- round.py: what a step may call
- base.py: `Algorithm`, the class that a method extends
- teleportation.py, dsgd.py: the two main methods; read these first
- node_momentum.py, outer_step.py, global_mean.py, row_functions.py: parts that several methods
  share
- origin.py: tells built-in methods from a user's
"""

from teleport_bench.algorithms.base import Algorithm, Round, State
from teleport_bench.algorithms.round import Rate

__all__ = ["Algorithm", "Rate", "Round", "State"]
