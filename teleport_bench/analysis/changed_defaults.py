"""Stops a suite from getting other results than its folder has, because a default has changed."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Iterator
from typing import Any

from teleport_bench.analysis.simulate import simulate_planned
from teleport_bench.conditions.named_networks import NAME
from teleport_bench.conditions.network import Network
from teleport_bench.core.errors import UserError
from teleport_bench.search.keys import AFTER_TRIALS, OF_LISTS
from teleport_bench.spec.run import canonical
from teleport_bench.suite.defaults import as_then, defaults_for
from teleport_bench.suite.keys import depends_on_network
from teleport_bench.suite.networks import networks_of, without_notes
from teleport_bench.suite.suite import Suite, plan_again

COMPARED_ROUNDS = 16
"""The rounds whose simulated costs show whether a default of the network matters."""


def lines_that_keep(stored: Suite, suite: Suite) -> list[str]:
    """Say what a suite must write out to get the results of one that had earlier defaults.

    Args:
        stored: The suite of a results folder.
        suite: The suite that is about to run into that folder.

    Returns:
        An instruction for each earlier default on which the results of both depend.
    """
    todays = defaults_for(stored.source, {})
    as_stored = as_then(suite.source, stored.source, stored.plan.rules.defaults)
    # An unchanged suite begins with the same trials, and so takes over the stored rules.
    kept = AFTER_TRIALS if without_notes(as_stored) == without_notes(stored.source) else ()
    return [
        _instruction(owner, key, value)
        for owner, values in stored.plan.rules.defaults.items()
        for key, value in values.items()
        if (owner != "tune" or key not in kept)
        and (owner != "network" or _uses_network(suite))
        and _depends_on(suite, owner, key, value)
        and _depends_on(stored, owner, key, todays[owner][key])
    ]


def _instruction(owner: str, key: str, value: Any) -> str:
    if owner == "network" and key.startswith(NAME):
        return f"write {canonical(value)} in place of {canonical(key.removeprefix(NAME))}"
    place = f"[{owner}]" if owner in ("run", "tune", "network") else f"the {owner}"
    return f"add {key} = {canonical(value)} to {place}"


def _uses_network(suite: Suite) -> bool:
    return depends_on_network(suite.source) or any(item.simulated for item in suite.spec.items)


def _depends_on(suite: Suite, owner: str, key: str, value: Any) -> bool:
    """Tell whether a suite may have other runs or simulated costs with another default."""
    rules = suite.plan.rules
    defaults = {**rules.defaults, owner: {**rules.defaults.get(owner, {}), key: value}}
    try:
        other = plan_again(suite, rules=dataclasses.replace(rules, defaults=defaults))
    except UserError:  # it is only valid with its own
        return True
    if {run.id for run in suite.all_runs()} != {run.id for run in other.all_runs()}:
        return True
    if owner == "tune" and key in AFTER_TRIALS:  # they only act after the listed trials
        has_list = any(len(run.space.step_sizes) > 1 for run in suite.planned())
        applies = has_list or key not in OF_LISTS
        return applies and getattr(suite.spec.tune, key) != getattr(other.spec.tune, key)
    return owner == "network" and [*_shown_costs(suite)] != [*_shown_costs(other)]


def _shown_costs(suite: Suite) -> Iterator[str]:
    """Yield the simulated costs of one run of each kind, on the networks that items show."""
    if not any(item.simulated for item in suite.spec.items):
        return
    runs = {
        (run.label, run.spec.algorithm, run.spec.nodes, canonical(run.network)): run
        for run in suite.planned()
    }
    for run in runs.values():
        for settings in networks_of(suite.spec, [run.network], decides_runs=False) or [{}]:
            with contextlib.suppress(UserError):  # the costs may depend on values
                rounds = [min(run.spec.rounds, COMPARED_ROUNDS)]
                costs = simulate_planned(run.spec, Network.model_validate(settings), rounds)
                yield repr(vars(costs))
