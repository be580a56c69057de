"""The strategies by name. Each has a file, an entry here and its name in `Tune.strategy`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from teleport_bench.core.spaces import Space
from teleport_bench.search.box import Box
from teleport_bench.search.climb import Climb
from teleport_bench.search.grid import Grid
from teleport_bench.search.keys import MethodTune, Tune
from teleport_bench.search.strategy import Strategy
from teleport_bench.spec.settings import ALL_NODES

STRATEGIES: dict[str, type[Strategy[Any]]] = {"box": Box, "climb": Climb}
"""The strategies that choose some `trials`."""


def strategy_of(tune: Tune | Mapping[str, Any]) -> type[Strategy[Any]]:
    """Return the strategy that a `[tune]` asks for. A parsed one may still have mistakes."""
    keys = vars(tune) if isinstance(tune, Tune) else tune
    if keys.get("trials") is None:
        return Grid
    return STRATEGIES.get(str(keys.get("strategy")), Climb)


def make_strategy(tune: Tune, own: MethodTune, values: Space, n_nodes: Any) -> Strategy[Any]:
    """Return the strategy of a method with these values to try, on so many nodes."""
    active = values.get("active")
    if isinstance(active, list) and ALL_NODES in active and type(n_nodes) is int:
        counts = [n_nodes if k == ALL_NODES else k for k in active if k != n_nodes]
        values = {**values, "active": counts}
    kind = strategy_of(tune) if values else Grid  # nothing can be drawn from an empty space
    return kind(tune, own, kind.make_space(values, n_nodes))
