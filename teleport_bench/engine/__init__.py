"""Computes the training rounds of a *fleet*: a set of runs that are trained together.

The local models of all these runs are the rows of one tensor. An *engine* computes a round on that
tensor, in PyTorch, in C++ or as a CUDA graph.

- fleet.py: the training loop; read this first
- groups.py, stack.py, context.py: which runs share a fleet, and their rows and buffers
- round.py, native.py, cuda_graphs.py: the three engines
- draws.py: random choices, learning rates and matrices of each round
- exchange.py, neighbours.py, recovery.py: gossip with faults
- events.py, event_round.py: asynchronous methods
- recorder.py, tally.py: evaluations and costs
"""
