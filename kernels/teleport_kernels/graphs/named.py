"""Finds a graph by the name that it has in a suite."""

from __future__ import annotations

import difflib
import inspect
from collections.abc import Callable, Mapping
from typing import Any

from teleport_kernels.graphs import base_graphs, fixed
from teleport_kernels.graphs.base_names import base_degree
from teleport_kernels.mixing import Mixing
from teleport_kernels.tensors import shown

GRAPHS: dict[str, Callable[..., list[Mixing]]] = {
    "ring": fixed.ring,
    "one_peer_ring": fixed.one_peer_ring,
    "chain": fixed.chain,
    "star": fixed.star,
    "grid": fixed.grid,
    "torus": fixed.torus,
    "hypercube": fixed.hypercube,
    "complete": fixed.complete,
    "exponential": fixed.exponential,
    "one_peer_exponential": fixed.one_peer_exponential,
    "base": base_graphs.base,
    "simple_base": base_graphs.simple_base,
    "hyper_hypercube": base_graphs.hyper_hypercube,
}


def build_graph(choice: str | Mapping[str, Any], n: int) -> list[Mixing]:
    """Return the matrices of a period on n nodes, given a name or a dict of "name" and options."""
    options: dict[str, Any] = {"name": choice} if isinstance(choice, str) else dict(choice)
    name = str(options.pop("name", None))
    if degree := base_degree(name):
        if options.setdefault("degree", degree) != degree:
            raise ValueError(f'"{name}" has degree {degree}: remove the degree, or use "base"')
        name = "base"
    if name not in GRAPHS:
        names = [*GRAPHS, "base-2", "base-3"]
        guess = "".join(f'did you mean "{x}"? ' for x in difflib.get_close_matches(name, names, 1))
        raise ValueError(
            f"unknown graph {shown(name)}: {guess}Use one of {', '.join(names)} and so on, or a "
            "matrix"
        )
    _, *allowed = inspect.signature(GRAPHS[name]).parameters
    if unknown := options.keys() - allowed:
        raise ValueError(f'the graph "{name}" has the options {allowed}, got {shown([*unknown])}')
    return GRAPHS[name](n, **options)
