"""Problems that the nodes minimise: f(x) = (1/n) sum_i f_i(x), where only node i has f_i.

- base.py: the interfaces; read this first
- quadratic.py, consensus.py, convex/: problems with a known minimum
- classification.py, from_module.py: the problems of supervised learning
- learning.py, fleet_learning.py, samplers.py: their batches and gradients
- backend.py, chain_backend.py, module_backend.py: built-in layers, or any module
- evaluation.py, scorer.py, losses.py: their metrics
"""

from teleport_bench.problems.base import FleetProblem, Member, Problem, worlds_of

__all__ = ["FleetProblem", "Member", "Problem", "worlds_of"]
