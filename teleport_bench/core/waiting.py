"""Shows the progress of planning, reading and drawing. That of training is the `Meter`'s."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterable, Iterator
from contextvars import ContextVar

BAR = "{desc} {percentage:3.0f}%|{bar}| {elapsed}{postfix}"
"""The format of a progress bar, which fills the rest of the line."""

_is_shown = ContextVar("teleport_bench.waiting", default=False)


@contextlib.contextmanager
def showing_progress() -> Iterator[None]:
    """Let `with_progress` draw in this block and thread, if standard error is a terminal."""
    is_terminal = False
    with contextlib.suppress(AttributeError, ValueError):  # it may be missing or closed
        is_terminal = sys.stderr.isatty()
    token = _is_shown.set(is_terminal)
    try:
        yield
    finally:
        _is_shown.reset(token)


def with_progress[T](task: str, items: Iterable[T], total: int | None = None) -> Iterable[T]:
    """Return the items for a loop, with a bar that is removed at its end."""
    if not _is_shown.get():
        return items
    from tqdm import tqdm  # imported late, so that --help is quick

    bar: Iterable[T] = tqdm(
        items, task, total, leave=False, dynamic_ncols=True, miniters=1, bar_format=BAR
    )
    return bar
