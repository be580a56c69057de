"""The momenta of the active modules, as views of flat rows in the state of an optimiser."""

from __future__ import annotations

from collections.abc import Mapping, MutableMapping, Sequence
from typing import Any

from torch import Tensor

from teleport_kernels.modules.views import Block, Rows, take_in

State = MutableMapping[Tensor, Any]

BUFFER = "momentum_buffer"
"""The key of torch's SGD."""


class MomentumRows:
    """A row of momenta for each of k tokens. The state is the truth: users load and clear it."""

    def __init__(self, blocks: Sequence[Block], k: int) -> None:
        self.rows = Rows(blocks, k)
        self.views = self.rows.views_of(range(k))
        self._addresses: list[int] | None = None

    def collect(self, state: State, active: Sequence[Tensor]) -> None:
        """Bring the momenta of the active modules' parameters into the rows; zeros if missing."""
        if self._addresses is not None and _addresses(state) == self._addresses:
            return
        for i in take_in(self.views, [state[p].get(BUFFER) for p in active]):
            state[active[i]] = state[active[i]] | {BUFFER: self.views[i].detach()}
        self._addresses = _addresses(state)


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
        if (entry := state.pop(p, None))
    ]
    state.update(moved)


def _addresses(state: State) -> list[int] | None:
    try:
        return [entry[BUFFER].data_ptr() for entry in state.values() if entry]
    except KeyError, AttributeError:  # a buffer was deleted, or set to None
        return None
