"""Where a training stands: its round, its graph, and the nodes that hold the k models."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable
from numbers import Integral

import torch

from teleport_kernels.graphs.sequence import Graph, Matrices
from teleport_kernels.mixing import Mixing
from teleport_kernels.tensors import shown, size

type Draw = Callable[[int, int, int], list[int]]
"""Takes n, k and the round, and returns k distinct nodes."""


class Rounds:
    """The rounds of D-SGD or TELEPORTATION on n nodes.

    Args:
        n: The number of nodes.
        graph: That of the active nodes.
        active: k, or the first k nodes; None for as many as the matrices have rows.
        draw: Draws the active nodes that the user does not choose.
    """

    def __init__(
        self, n: int, graph: Graph, active: int | Iterable[int] | None, draw: Draw
    ) -> None:
        self.n, self.t, self._draw = n, 0, draw
        is_count = isinstance(active, Integral)
        first = None if active is None or is_count else _integers("active", active)
        k = size("active", active, n) if is_count else n if first is None else len(first)
        if not k:
            raise ValueError("active must be at least one node, got none")
        self.matrices = Matrices(graph, k)
        self.k = self.matrices.size
        if not 1 <= self.k <= n or (is_count and self.k != k):
            expected = f"the {k} active nodes" if is_count else f"at most {n} nodes"
            raise ValueError(f"the matrix has {self.k} rows, expected one for each of {expected}")
        # As in a suite, active=n is TELEPORTATION with k = n, whose models swap their nodes.
        self.teleports = self.k < n or is_count
        self.active = self.choose("active", first, 0)

    def mixing(self) -> Mixing:
        """Return the matrix of this round."""
        return self.matrices(self.t)

    def set_graph(self, graph: Graph) -> None:
        """Use another graph of the same size from this round on."""
        matrices = Matrices(graph, self.k, self.t)
        if matrices.size != self.k:
            raise ValueError(
                f"the matrix has {matrices.size} rows, expected one for each of the {self.k} "
                "active nodes"
            )
        self.matrices = matrices

    def successors(self, nodes: Iterable[int] | None) -> list[int]:
        """Return the active nodes of the next round."""
        return self.choose("active", nodes, self.t + 1)

    def advance(self, successors: list[int]) -> None:
        """End the round."""
        self.active = successors
        self.t += 1

    def choose(self, name: str, nodes: Iterable[int] | None, t: int) -> list[int]:
        """Return the k active nodes of round t: the given ones after a check, or else a draw."""
        n, k = self.n, self.k
        if nodes is None:
            return self._draw(n, k, t) if self.teleports else list(range(n))
        chosen = _integers(name, nodes)
        if not self.teleports and chosen != list(range(n)):
            raise ValueError(
                f"{name} must be 0..{n - 1}, since the matrix has a row for each node, got "
                f"{shown(chosen)}: to teleport, use a matrix with fewer rows, or pass active={n}"
            )
        if len(chosen) != k or len({node for node in chosen if 0 <= node < n}) != k:
            raise ValueError(
                f"{name} must be {k} distinct nodes in 0..{n - 1}, one for each row of the matrix, "
                f"got {shown(chosen)}"
            )
        return chosen


def refuse_capture() -> None:
    """Refuse a step inside a CUDA graph, whose replays would skip all that Python does in it."""
    if torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing():  # type: ignore[no-untyped-call]
        raise RuntimeError(
            "this step cannot be captured into a CUDA graph, which would repeat one matrix and one "
            "teleport: capture only the forward and backward passes, and step after each replay"
        )


def _integers(name: str, nodes: object) -> list[int]:
    try:
        return list(map(operator.index, nodes))  # type: ignore[call-overload]
    except TypeError:
        raise ValueError(f"{name} must be a list of integers, got {shown(nodes)}") from None
