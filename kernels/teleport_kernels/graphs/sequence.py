"""The matrix of each round, from whatever the user gave as a graph."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from teleport_kernels.graphs.checks import describe_wrong_sum
from teleport_kernels.graphs.named import build_graph
from teleport_kernels.mixing import Mixing
from teleport_kernels.tensors import shown

type Matrix = Mixing | Tensor
type Graph = str | Mapping[str, Any] | Matrix | Sequence[Matrix] | Callable[[int], Matrix]

_checked: weakref.WeakKeyDictionary[Mixing, dict[torch.device, Mixing]]
_checked = weakref.WeakKeyDictionary()
"""The matrices whose rows sum to 1, each with its copies on other devices."""


def averaging_matrix(matrix: Any) -> Mixing:
    """Return a matrix as a `Mixing`, and refuse it unless its rows sum to 1."""
    if not isinstance(matrix, Mixing):
        if not hasattr(matrix, "shape"):
            raise ValueError(
                f"a mixing matrix must be a Mixing or a tensor, got {shown(matrix)}: "
                "use Mixing.from_dense(W)"
            )
        matrix = Mixing.from_dense(matrix)
    if matrix not in _checked:
        if fault := describe_wrong_sum(matrix, "row"):
            raise ValueError(
                f"{fault}, so each gossip would scale the models: divide each row by its sum, as "
                "in W / W.sum(1, keepdim=True)"
            )
        _checked[matrix] = {}
    mixing: Mixing = matrix
    return mixing


def on_device(mixing: Mixing, device: torch.device) -> Mixing:
    """Return a result of `averaging_matrix` on a device. It is copied only once."""
    if mixing.device == device:
        return mixing
    copies = _checked.setdefault(mixing, {})
    if device not in copies:
        copies[device] = mixing.to(device, non_blocking=mixing.device.type == "cpu")
    return copies[device]


class Matrices:
    """The matrices of all rounds, (k, k). A named graph is built on `size` nodes."""

    def __init__(self, graph: Graph, size: int, first_round: int = 0) -> None:
        self.graph = graph
        self._period: list[Mixing] = []
        self._latest: tuple[int, Mixing] | None = None
        """A function's latest round and matrix. It may draw at random, so it is asked once."""
        if isinstance(graph, str | Mapping):
            self._period = build_graph(graph, size)
        elif not callable(graph):
            listed = graph if isinstance(graph, Sequence) else [graph]
            self._period = list(map(averaging_matrix, listed))
        matrices = [self._of_round(first_round)] if callable(graph) else self._period
        sizes = sorted({each.n_rows for each in matrices})
        if len(sizes) != 1:
            raise ValueError(
                f"all matrices must have the same number of rows, got {shown(sizes)}: give them a "
                "row for each active node"
            )
        self.size = sizes[0]

    def __call__(self, t: int) -> Mixing:
        """Return the matrix of round t."""
        mixing = self._of_round(t)
        if mixing.n_rows != self.size:
            raise ValueError(
                f"the matrix of round {t} has {mixing.n_rows} rows, expected {self.size}: give it "
                "a row for each active node"
            )
        return mixing

    def _of_round(self, t: int) -> Mixing:
        if not callable(self.graph):
            return self._period[t % len(self._period)]
        if self._latest is None or self._latest[0] != t:
            self._latest = t, averaging_matrix(self.graph(t))
        return self._latest[1]
