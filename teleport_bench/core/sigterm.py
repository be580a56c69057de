"""Holds SIGTERM back until a training is saved. Schedulers send it before they kill a job.

A signal that was held back has its usual effect afterwards: the handler of before is called, or the
process ends. Only the main thread can handle signals, so in other threads nothing changes.
"""

from __future__ import annotations

import contextlib
import os
import signal
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any


@dataclass
class _State:
    may_hold: bool = False
    earlier_handler: Any = None
    """The handler that ours has replaced; None while the signal is not held."""
    is_pending: bool = False
    is_urgent: bool = False


_STATE = _State()


@contextlib.contextmanager
def holdable() -> Iterator[None]:
    """Allow `hold` in this block, and let a pending signal take effect at its end."""
    if _STATE.may_hold or not _is_main_thread():
        yield
        return
    _STATE.may_hold = True
    try:
        yield
    finally:
        _STATE.may_hold = False
        _release()


def hold() -> None:
    """Only note SIGTERM from now on, if this is called in a `holdable` block."""
    if not _STATE.may_hold or _STATE.earlier_handler is not None or not _is_main_thread():
        return
    handler = signal.getsignal(signal.SIGTERM)
    if handler not in (None, signal.SIG_IGN):  # Python could not restore a handler of C code
        _STATE.earlier_handler = handler
        signal.signal(signal.SIGTERM, _note)


def is_pending() -> bool:
    """Tell whether a signal waits for `deliver`."""
    return _STATE.is_pending and _is_main_thread()


def deliver() -> None:
    """Let a pending signal take effect. If the process lives on, hold the next one too."""
    if is_pending():
        _release()
        hold()


def send_urgently() -> None:
    """Send this process a SIGTERM that is not held back. Any thread may call this."""
    _STATE.is_urgent = True
    os.kill(os.getpid(), signal.SIGTERM)


def _note(*_: object) -> None:
    # A second signal is no more urgent: torchrun passes on the one that all have got from Slurm.
    _STATE.is_pending = True
    if _STATE.is_urgent:
        _release()


def _release() -> None:
    """Restore the earlier handler, and pass a pending signal on to it."""
    if _STATE.earlier_handler is not None:
        signal.signal(signal.SIGTERM, _STATE.earlier_handler)
        _STATE.earlier_handler = None
    if _STATE.is_pending:
        _STATE.is_pending = False
        signal.raise_signal(signal.SIGTERM)


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
