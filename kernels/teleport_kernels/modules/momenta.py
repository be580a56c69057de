"""The momenta of the active modules, as views of flat rows in the state of an optimiser."""

from __future__ import annotations

import operator
from collections.abc import Mapping, MutableMapping, Sequence
from typing import Any

from torch import Tensor

from teleport_kernels.modules.binding import Block
from teleport_kernels.modules.views import take_in

State = MutableMapping[Tensor, Any]

BUFFER = "momentum_buffer"
"""The key of torch's SGD."""

_buffer = operator.itemgetter(BUFFER)


class Momenta:
    """Keeps the momenta of some blocks in their rows. The state is the truth: users change it."""

    def __init__(self) -> None:
        self._blocks: list[Block] = []
        self._addresses: list[int] | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        return Momenta, ()  # copies of the views would not be views

    def collect(self, state: State, blocks: list[Block], nodes: Sequence[int] | None) -> None:
        """Bring the momenta of these modules, or of all, into the rows; zeros if missing."""
        is_known = nodes is None and blocks == self._blocks and self._addresses is not None
        if is_known and _addresses(state) == self._addresses:
            return
        for block in blocks:
            parameters, views = block.parameters_of(nodes), block.momenta.views
            for i in take_in(views, [state[p].get(BUFFER) for p in parameters]):
                state[parameters[i]] = state[parameters[i]] | {BUFFER: views[i].detach()}
        self._blocks, self._addresses = blocks, _addresses(state)


def move_state(
    state: State,
    holders: Sequence[Mapping[str, Tensor]],
    successors: Sequence[Mapping[str, Tensor]],
) -> None:
    """Hand the state of some modules' parameters, given by name, to those of other modules."""
    moved = [
        (successor[name], entry)
        for holder, successor in zip(holders, successors, strict=True)
        for name, p in holder.items()
        if (entry := state.pop(p, None)) and name in successor
    ]
    state.update(moved)


def _addresses(state: State) -> list[int] | None:
    try:
        return list(map(Tensor.data_ptr, map(_buffer, filter(None, state.values()))))
    except KeyError, TypeError, RuntimeError:  # a buffer was deleted, is None, or is sparse
        return None
