"""Notes on algorithms that ignore a suite's topology, or do not converge under its conditions."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from teleport_bench.conditions.network import Network
from teleport_bench.core.errors import UserError
from teleport_bench.spec.cautions import (
    describe_clipping,
    describe_ignored_topologies,
    describe_missed_minimum,
    describe_waiting,
    topology_names,
)
from teleport_bench.spec.components import build_algorithm
from teleport_bench.spec.run import RunSpec
from teleport_bench.suite.keys import SuiteSpec, depends_on_network
from teleport_bench.suite.networks import networks_of
from teleport_bench.suite.plan import SuitePlan
from teleport_bench.suite.points import TABLES


def notes_on_methods(suite: SuiteSpec, specs: Sequence[RunSpec]) -> Iterator[str]:
    """Find runs whose algorithm does not go with a setting that the suite gives it.

    Args:
        suite: The keys of the suite.
        specs: Its reported runs.

    Yields:
        A note for the user on each such algorithm and setting.
    """
    examples = {(spec.algorithm, spec.message_losses, spec.clip): spec for spec in specs}.values()
    some_use_topology = any(not build_algorithm(spec.algorithm).graph for spec in examples)
    for spec in examples:
        # Nobody expects an all-reduce or a server to follow the graphs that others are compared on.
        is_central = some_use_topology and build_algorithm(spec.algorithm).communication != "gossip"
        requested = _shared_topologies(suite, skip_default=some_use_topology, skip_grid=is_central)
        notes = describe_ignored_topologies(spec, requested), describe_missed_minimum(spec)
        yield from filter(None, (*notes, describe_clipping(spec)))


def wrong_waiting(suite: SuiteSpec, plan: SuitePlan, source: Mapping[str, Any]) -> list[str]:
    """Describe the runs that would wait for slow machines of a network, unlike their method."""
    examples = {run.spec.algorithm: run.spec for run in plan.reported}.values()
    varied = (run.network for run in plan.reported)
    messages = []
    for settings in networks_of(suite, varied, decides_runs=depends_on_network(source)):
        with contextlib.suppress(UserError):  # an invalid network is reported where it is used
            network = Network.model_validate(settings)
            messages += [describe_waiting(spec, network) for spec in examples]
    return [*dict.fromkeys(filter(None, messages))]


def _shared_topologies(suite: SuiteSpec, *, skip_default: bool, skip_grid: bool) -> list[str]:
    """Return the names of the topologies that a suite gives to several algorithms at once.

    With `skip_default`, a ring in [run] does not count: comparisons with all-reduce usually spell
    out that default. With `skip_grid`, the graphs of [grid] do not. A topology for a single
    algorithm gets its note when the method is expanded.
    """
    if overrides := topology_names(_topologies_in(suite.set)):
        return overrides
    choices: list[Any] = []
    if any("topology" not in method for method in suite.method):
        in_run = topology_names(_topologies_in(suite.run))
        choices += [name for name in in_run if name != "ring" or not skip_default]
        choices += [] if skip_grid else _topologies_in_grid(suite.grid)
    for method in suite.method:
        grid = method.get("grid", {})
        if any("algorithm" in table for table in (suite.grid, suite.set, grid)):
            choices += _topologies_in(method) + _topologies_in_grid(grid)
    return topology_names(choices)


def _topologies_in(settings: Mapping[str, Any]) -> list[Any]:
    """Return the values of the keys that choose a topology."""
    return [settings[key] for key in ("topology", "topology.name") if key in settings]


def _topologies_in_grid(grid: Mapping[str, Any]) -> list[Any]:
    """Return the topologies of a grid's lists, and of its tables of settings that go together."""
    lists = [*_topologies_in(grid), *map(_topologies_in, grid.get(TABLES, ()))]
    return [choice for choices in lists for choice in choices]
