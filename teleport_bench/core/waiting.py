"""Shows the progress of planning, reading and drawing. That of training is the `Meter`'s."""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Iterable, Iterator
from contextvars import ContextVar
from typing import TypeVar

T = TypeVar("T")

BAR = "{desc} {percentage:3.0f}%|{bar}| {elapsed}{postfix}"
"""The format of a progress bar, which fills the rest of the line."""

DELAY = 0.5
"""The seconds after which a loop gets its bar."""
REFRESH = 0.25
"""The seconds between two drawings of that bar."""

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


def with_progress(task: str, items: Iterable[T], total: int | None = None) -> Iterable[T]:
    """Return the items for a loop, with a bar that is removed at its end."""
    return _with_bar(task, items, total) if _is_shown.get() else items


def _with_bar(task: str, items: Iterable[T], total: int | None) -> Iterator[T]:
    """Yield the items, while a thread draws their bar: its clock also runs during a slow item."""
    from tqdm import tqdm  # imported late, so that --help is quick

    bar = tqdm(
        items, task, total, leave=False, dynamic_ncols=True, miniters=0, bar_format=BAR, delay=DELAY
    )
    n_done = 0
    ended = threading.Event()

    def draw() -> None:
        while not ended.wait(REFRESH):
            bar.miniters = 0  # tqdm raises it by itself
            bar.update(n_done - bar.n)

    thread = threading.Thread(target=draw, daemon=True)
    thread.start()
    try:
        for item in items:
            yield item
            n_done += 1
    finally:
        ended.set()
        thread.join()
        bar.close()
