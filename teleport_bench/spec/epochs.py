"""Converts lengths that are given in epochs, such as `rounds = "300 epochs"`, into rounds."""

from __future__ import annotations

import functools
import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from pydantic import BaseModel

from teleport_bench.conditions.faults import Away, Bursts
from teleport_bench.core.errors import UserError, brief
from teleport_bench.core.registry import ALGORITHMS, PROBLEMS, Choice
from teleport_bench.core.strict_model import counts_rounds
from teleport_bench.data.watched import forget_changed_data
from teleport_bench.spec.components import build_algorithm, build_problem
from teleport_bench.spec.settings import CHOSEN_FROM, MAX_COUNT, Settings, Stop

EPOCHS = re.compile(r"\s*(\d{1,12}(?:\.\d{1,12})?)\s*epochs?\s*")
"""A length in epochs; the group is their number."""

EpochLength = Callable[[Choice, int], float]
"""A function of a problem and the number of nodes that returns how many stochastic gradients make
one epoch.
"""

_keys_in_rounds = functools.cache(counts_rounds)  # every validation of a run needs them


def gradients_per_epoch(problem: Choice, n_nodes: int) -> float:
    """Count the stochastic gradients of all nodes together that make one pass over the data.

    Args:
        problem: The chosen problem. Its data set is loaded, unless its size is known without that.
        n_nodes: The number of nodes.

    Returns:
        The number, which need not be an integer.

    Raises:
        UserError: If the data set cannot be loaded, or the problem does not count epochs.
    """
    forget_changed_data(quick=True)
    epochs = build_problem(problem).epochs(n_nodes, 1)
    if not epochs > 0:
        raise UserError(f"the problem {problem['name']} has no epochs: set a number of rounds")
    return 1 / epochs


def lengths_of(settings: Mapping[str, Any]) -> Iterator[tuple[str | None, str, bool]]:
    """Find the settings of a run that count rounds, such as `rounds` and a schedule's `warmup`.

    Args:
        settings: The settings of a run, not yet validated.

    Yields:
        For each one that is given: the setting of which it is an option, or None; its key; and
        whether it may be a fraction of a round.
    """
    # The pydantic model of each part of the settings that may count rounds; None is the top level.
    models: dict[str | None, type[BaseModel]] = {
        None: Settings,
        "stop": Stop,
        "away": Away,
        "bursts": Bursts,
    }
    for setting, registry in CHOSEN_FROM.items():
        choice = settings.get(setting)
        if isinstance(choice, Mapping) and choice.get("name") in registry:
            models[setting] = registry.entry_of(choice).options
    for parent, model in models.items():
        table = settings if parent is None else settings.get(parent)
        if not isinstance(table, Mapping):
            continue
        for key in _keys_in_rounds(model):
            if table.get(key) is not None:
                yield parent, key, model.model_fields[key].annotation is float


def has_epochs(settings: Mapping[str, Any]) -> bool:
    """Tell whether any length in the settings of a run, not yet validated, is given in epochs."""
    for parent, key, _ in lengths_of(settings):
        value = (settings if parent is None else settings[parent])[key]
        if any(map(_is_in_epochs, value if isinstance(value, list | tuple) else [value])):
            return True
    return False


def in_rounds(
    settings: Mapping[str, Any], epoch_length: EpochLength = gradients_per_epoch
) -> dict[str, Any]:
    """Replace every length in epochs by the nearest number of rounds.

    In a round, each active node computes one gradient for each local step. An epoch is over when
    the batches of these gradients add up to the samples of all nodes.

    Args:
        settings: The settings of a run, not yet validated.
        epoch_length: Counts the gradients of an epoch.

    Returns:
        A copy with numbers of rounds. If the settings that determine an epoch are invalid, an epoch
        counts as one round, so that validation reports those mistakes and no others.

    Raises:
        UserError: If the size of the data is unknown, or a length has too many rounds.
    """
    rounds_per_epoch = _rounds_per_epoch(settings, epoch_length)
    converted = dict(settings)
    for parent, key, is_fractional in lengths_of(settings):
        table = converted
        if parent is not None:
            table = dict(converted[parent])
            converted[parent] = table
        table[key] = _convert(table[key], rounds_per_epoch, is_fractional=is_fractional)
    return converted


def _is_in_epochs(value: Any) -> bool:
    return isinstance(value, str) and EPOCHS.fullmatch(value) is not None


def _rounds_per_epoch(settings: Mapping[str, Any], epoch_length: EpochLength) -> float:
    """Return the rounds of an epoch, or 1 if a setting that determines them is invalid."""
    nodes = settings.get("nodes")
    active = settings.get("active") or nodes
    if not (type(nodes) is int and type(active) is int and 0 < active <= nodes <= MAX_COUNT):
        return 1.0
    try:
        problem = PROBLEMS.resolve(settings.get("problem", ""))
        build_problem(problem)
        algorithm = build_algorithm(ALGORITHMS.resolve(settings.get("algorithm", "")))
    except ValueError:
        return 1.0
    return epoch_length(problem, nodes) / (active * algorithm.local_steps)


def _convert(value: Any, rounds_per_epoch: float, *, is_fractional: bool) -> Any:
    """Convert a length in epochs, or each one in a list; leave all other values as they are."""
    if isinstance(value, list | tuple):
        return [_convert(entry, rounds_per_epoch, is_fractional=is_fractional) for entry in value]
    match = EPOCHS.fullmatch(value) if isinstance(value, str) else None
    if match is None:
        return value
    rounds = round(float(match[1]) * rounds_per_epoch, 6)  # so that float errors decide no tie
    if rounds > MAX_COUNT:
        raise UserError(
            f"{brief(value)} are {rounds:.3g} rounds, expected at most {MAX_COUNT:,}: set fewer"
        )
    if is_fractional:
        return rounds
    return max(int(rounds + 0.5), 1 if float(match[1]) else 0)
