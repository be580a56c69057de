"""Conditions of a run: absent nodes, lost messages, Byzantine nodes, and the cost of links."""

from teleport_bench.core.moved import earlier

__getattr__ = earlier(__name__)
