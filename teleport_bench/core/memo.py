"""A cache for computations whose arguments are too large to be keys, or cannot be hashed."""

from __future__ import annotations

from collections.abc import Callable, Hashable

from teleport_bench.core.registry import component_cache


class Memo[T]:
    """Keeps the latest `maxsize` answers, until a component is replaced."""

    def __init__(self, maxsize: int) -> None:
        self._slot: Callable[[Hashable], list[T]] = component_cache(maxsize)(lambda _key: [])

    def get(
        self, key: Hashable, compute: Callable[[], T], *, keeps: Callable[[T], bool] | None = None
    ) -> T:
        """Return the answer for a key. A new one is computed, and kept unless `keeps` says no."""
        if slot := self._slot(key):
            return slot[0]
        answer = compute()
        if keeps is None or keeps(answer):
            slot.append(answer)
        return answer
