"""Waits until all processes have started, or lets all of them give up together.

The store is only polled, since torch prints a stack trace when one of its own waits times out.
"""

from __future__ import annotations

import json
import time
import uuid
from collections.abc import Iterable
from typing import Any

import torch.distributed as dist

from teleport_bench.core.errors import counted
from teleport_bench.distributed.connections import PeerError

POLL = 0.02
"""Seconds between two looks into the store."""

LINGER = 3.0
"""The most seconds that process 0 waits for the others to read the outcome. It may host the store,
whose end would give them a stack trace.
"""

COMPLETE = "complete"
"""The outcome if all processes have come. Any other is the text of an error."""

REMEDY = "start all processes together, or allow more `patience`"


def meet(store: Any, rank: int, size: int, greeting: Any, patience: float) -> tuple[Any, list[Any]]:
    """Wait for all processes; return a store for this start, and each process's greeting.

    torchrun may keep one store across restarts, and each machine counts restarts separately, so
    stale keys cannot be recognised by a counter. Instead every process announces a fresh random
    name, and process 0 answers it with the key prefix of the present start.
    """
    deadline = time.monotonic() + patience
    try:
        start = _learn_prefix(store, rank, patience)
        shared = dist.PrefixStore(start, store)  # type: ignore[attr-defined]
        shared.set(f"process/{rank}", json.dumps(greeting))
        missing = list(range(size))
        while (missing := _lacking(shared, "process", missing)) and time.monotonic() < deadline:
            if shared.check(["outcome"]):
                break
            if rank == 0:
                _answer_names(store, start, missing)
            time.sleep(POLL)
        proposal = COMPLETE
        if missing:
            listed = ", ".join(map(str, missing[:5])) + (" .." if len(missing) > 5 else "")
            proposal = (
                f"{len(missing)} of {counted(size, 'process')} (number {listed}) did not start "
                f"within {patience:g} s: {REMEDY}"
            )
        # The first proposal holds for all, so that nobody connects to a process that has given up.
        outcome = shared.compare_set("outcome", "", proposal).decode()
        greeted = range(size) if outcome == COMPLETE else ()
        greetings = [json.loads(shared.get(f"process/{i}")) for i in greeted]
        shared.add(f"left/{rank}", 1)
        if rank == 0:
            _linger(shared, size)
    except RuntimeError:
        raise PeerError("process 0 has ended before all had started: see its last output") from None
    if outcome != COMPLETE:
        raise PeerError(outcome)
    return shared, greetings


def _learn_prefix(store: Any, rank: int, patience: float) -> str:
    """Announce this process, and return the key prefix with which process 0 answers."""
    name = uuid.uuid4().hex
    if rank == 0:
        return name
    deadline = time.monotonic() + patience
    store.set(f"came/{rank}", name)
    while not store.check([f"start/{name}"]):
        if time.monotonic() > deadline:
            raise PeerError(
                f"process 0 did not start within {patience:g} s, or had already given up: {REMEDY}"
            )
        time.sleep(POLL)
    prefix: str = store.get(f"start/{name}").decode()
    return prefix


def _answer_names(store: Any, prefix: str, ranks: Iterable[int]) -> None:
    """Tell the key prefix to those of some processes that have announced themselves."""
    for rank in ranks:
        if store.check([f"came/{rank}"]):
            store.set(f"start/{store.get(f'came/{rank}').decode()}", prefix)


def _linger(shared: Any, size: int) -> None:
    """Wait a moment, until the processes that have come no longer read the store."""
    deadline = time.monotonic() + LINGER
    reading = [rank for rank in range(size) if shared.check([f"process/{rank}"])]
    while (reading := _lacking(shared, "left", reading)) and time.monotonic() < deadline:
        time.sleep(POLL)


def _lacking(shared: Any, key: str, ranks: Iterable[int]) -> list[int]:
    """Return those of some processes that have not set a key."""
    return [rank for rank in ranks if not shared.check([f"{key}/{rank}"])]
