"""Chooses the strategy by which the Triton backend computes a mix, and the sizes of its kernel.

Each strategy has a kernel of its name in triton_kernels/, except "two_launches": it writes all rows
after their steps to new memory, and mixes those. All give the same bits.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import NamedTuple

from torch import Tensor

from teleport_kernels.backends import sizes
from teleport_kernels.backends.sizes import Configuration
from teleport_kernels.layouts import PART_ROWS
from teleport_kernels.mixing import Mixing

UNROLL = 4
"""The number of neighbours that are read at once from a matrix in CSR form, that is, without the
padded layout.
"""

forced: ContextVar[str | None] = ContextVar("teleport_kernels.strategy", default=None)
"""The strategy that `force` has set."""


class Mix(NamedTuple):
    """What the choice depends on."""

    mixing: Mixing
    """The matrix W, (k, k)."""
    x: Tensor
    """The rows, (n, P), for their length, dtype and device."""
    steps: bool
    """Whether rows take an SGD step."""
    in_place: bool
    """Whether out is x."""
    moves: bool
    """Whether there is a source or a target."""

    @property
    def overwrites_any(self) -> bool:
        """Whether rows teleport in place, so that the result of any row may overwrite any other."""
        return self.in_place and self.moves


class Choice(NamedTuple):
    """A strategy, and how it divides a mix among thread blocks."""

    name: str
    """A key of `STRATEGIES`."""
    sizes: Configuration
    """The sizes that its kernel is compiled for; of two launches, the first."""
    parts: int = 1
    """The number of parts into which the rows are divided."""
    part_size: int = 0
    """The most rows of a part if they go through a scratch buffer, and else its distinct rows."""
    unroll: int = 1
    """The number of neighbours that are read at once."""


class Strategy(NamedTuple):
    """When a strategy is correct, and when it is expected to be faster than those after it."""

    supports: Callable[[Mix], bool] = lambda _: True
    pays: Callable[[Mix], bool] = lambda _: True


def _reads_each_row_once(mix: Mix) -> bool:
    table = mix.mixing.table()
    return table is not None and table.closed and not mix.overwrites_any


def _changes_no_input(mix: Mix) -> bool:
    return not mix.steps and not mix.in_place


def _fits_the_chip(mix: Mix) -> bool:
    tiles = mix.mixing.row_tiles
    return tiles is not None and (tiles.n_tiles == 1 or not mix.overwrites_any)


def _scratch_leaves_the_device_idle(mix: Mix) -> bool:
    scratch, device = _divide(mix, "scratch"), mix.x.device
    programs = sizes.programs(scratch.sizes, mix.x.shape[1], device, scratch.parts)
    return sizes.wants_two_launches(scratch.part_size, programs, device)


STRATEGIES = {
    "streamed": Strategy(_reads_each_row_once),
    "direct": Strategy(_changes_no_input),
    "on_chip": Strategy(_fits_the_chip),
    "two_launches": Strategy(pays=_scratch_leaves_the_device_idle),
    "scratch": Strategy(),
}
"""The strategies by name, in the order in which they are tried."""


def choose(mix: Mix, name: str | None = None) -> Choice:
    """Choose the first strategy that supports a mix and pays off. This never waits for a GPU.

    Args:
        mix: The matrix, and the form of the call.
        name: A strategy to take instead, whether it pays off or not.

    Returns:
        The strategy with its sizes.

    Raises:
        ValueError: If the named strategy does not support the mix.
    """
    if name is None:
        name = next(key for key, s in STRATEGIES.items() if s.supports(mix) and s.pays(mix))
    elif not STRATEGIES[name].supports(mix):
        others = ", ".join(key for key, s in STRATEGIES.items() if s.supports(mix))
        raise ValueError(f'the strategy "{name}" does not support this mix: use one of {others}')
    width, dtype = mix.x.shape[1], mix.x.dtype
    if name == "on_chip" and (tiles := mix.mixing.row_tiles):
        return Choice(name, sizes.on_chip(tiles.rows, width, dtype), tiles.n_tiles, tiles.rows)
    if name == "two_launches":
        form = PART_ROWS, PART_ROWS, width, dtype, mix.x.device
        steps = sizes.configuration(*form, staged=True, unroll=1, parts=mix.mixing.n_rows)
        return Choice(name, steps)
    return _divide(mix, name)


@contextlib.contextmanager
def force(name: str | None) -> Iterator[None]:
    """Let Triton compute all mixes in a `with` block by one strategy, for tests and benchmarks.

    Args:
        name: A key of `STRATEGIES`, or None for the usual choice.

    Raises:
        ValueError: If the name is unknown.
    """
    if name is not None and name not in STRATEGIES:
        raise ValueError(f'unknown strategy "{name}", expected one of {", ".join(STRATEGIES)}')
    token = forced.set(name)
    try:
        yield
    finally:
        forced.reset(token)


def _divide(mix: Mix, name: str) -> Choice:
    """Size "streamed", "direct" or "scratch"; divide the rows if that pays off and is safe."""
    mixing, width, device = mix.mixing, mix.x.shape[1], mix.x.device
    k, n_runs = mixing.n_rows, mixing.runs.numel() - 1
    staged, streamed = name == "scratch", name == "streamed"
    stepping = streamed and mix.steps
    table = mixing.table()
    unroll = table.unroll if table else UNROLL
    while stepping and unroll > sizes.STREAMED and unroll % 2 == 0:
        unroll //= 2  # all rows are read before momentum is written

    def divided(rows: int, runs: int, parts: int) -> Choice:
        form = rows, runs, width, mix.x.dtype, device
        c = sizes.configuration(
            *form, staged=staged, streamed=streamed, stepping=stepping, unroll=unroll, parts=parts
        )
        return Choice(name, c, parts, rows if staged else runs, unroll)

    whole = divided(k, n_runs, 1)
    if mix.overwrites_any or not sizes.wants_parts(whole.sizes, width, device, staged=staged):
        return whole
    if not staged:  # any rows form a part, since no other part reads what they write
        rows, runs = PART_ROWS, sizes.floor(max(1, PART_ROWS * n_runs // k))
        parts = -(-n_runs // runs)
    elif mixing.row_parts:
        rows, parts = mixing.row_parts.most_rows, len(mixing.row_parts.bounds) - 1
        runs = -(-n_runs // parts)
    else:
        return whole
    return divided(rows, runs, parts) if parts > 1 else whole
