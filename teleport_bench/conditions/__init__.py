"""Conditions of a run: absent nodes, lost messages, Byzantine nodes, and the cost of links."""

from teleport_bench.core.earlier_names import forward_names

__getattr__ = forward_names(__name__)
