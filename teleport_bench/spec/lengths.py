"""Converts lengths with units, such as `rounds = "900 s"` or "300 epochs", into rounds."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

from pydantic import BaseModel

from teleport_bench.conditions.faults import Away, Bursts
from teleport_bench.core.earlier_names import keep_earlier_names
from teleport_bench.core.errors import UserError, brief
from teleport_bench.core.quantities import BYTES, QUANTITY, SECONDS, quantity
from teleport_bench.core.registry import ALGORITHMS, PROBLEMS, Choice
from teleport_bench.core.strict_model import counts_rounds
from teleport_bench.costs.budgets import Unit
from teleport_bench.data.watched import forget_changed_data
from teleport_bench.spec.components import build_algorithm, build_problem
from teleport_bench.spec.planning import Planned, Planner
from teleport_bench.spec.settings import (
    CHOSEN_FROM,
    EVALUATIONS,
    MAX_COUNT,
    Settings,
    Stop,
    usual_eval_every,
)

UNITS: dict[Unit, Mapping[str, float]] = {
    "time": SECONDS,
    "bytes": BYTES,
    "gradients": {"gradient": 1, "gradients": 1},
    "batches": {"epoch": 1, "epochs": 1},
}
"""For each kind of cost, the units in which a length can be given."""

EXAMPLES = '"300 epochs", "100000 gradients", "50 MB" or "900 s"'

Equal = Literal["rounds", "epochs", "time", "bytes"]
"""What the runs of a suite have in common with D-SGD."""

UNIT_OF_EQUAL: dict[str, Unit] = {"epochs": "batches", "time": "time", "bytes": "bytes"}

AFTER_COSTS = (None, "schedule", "stop")
"""The parts of a run's settings whose lengths do not change what a round costs; None is the top."""

WHOLE_RUN = ("rounds", "eval_every", "eval_at")
"""The lengths that are counted as if the run ended there, with its `ending`."""

TYPICAL_ROUNDS = 2**10
"""With `equal`, the rounds over which costs are compared if `rounds` itself has a unit."""

PLACEHOLDER = 100
"""The rounds of a required length while it cannot be converted."""

EpochLength = Callable[[Choice, int], float]
"""A function of a problem and the number of nodes that returns how many batches make one epoch."""

_keys_in_rounds = functools.cache(counts_rounds)  # every validation of a run needs them


def gradients_per_epoch(problem: Choice, n_nodes: int) -> float:
    """Count the batches of all nodes together that make one pass over the data.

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
    for parent, model in _models_of(settings).items():
        table = settings if parent is None else settings.get(parent)
        if not isinstance(table, Mapping):
            continue
        for key in _keys_in_rounds(model):
            if table.get(key) is not None:
                yield parent, key, model.model_fields[key].annotation is float


def _models_of(settings: Mapping[str, Any]) -> dict[str | None, type[BaseModel]]:
    """Return the model of each part of the settings that may count rounds; None is the top."""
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
    return models


class SmallBudgetError(UserError):
    """A budget does not pay for a single round."""


class LengthError(UserError):
    """A length cannot be converted into rounds.

    Attributes:
        key: The dotted key of its setting.
    """

    def __init__(self, message: str, key: str = "rounds") -> None:
        super().__init__(message)
        self.key = key


class Length(NamedTuple):
    """A length with a unit."""

    amount: float
    """The seconds, bytes, gradients or epochs."""
    unit: Unit
    """The kind of cost; "batches" for epochs."""


def read_length(value: Any) -> Length | None:
    """Read a text such as "900 s"; return None for anything else."""
    for unit, factors in UNITS.items() if isinstance(value, str) else ():
        if (amount := quantity(value, factors)) is not None:
            return Length(amount, unit)
    return None


def _entries(value: Any) -> list[Any]:
    return list(value) if isinstance(value, list | tuple) else [value]


def _table_of(settings: Mapping[str, Any], parent: str | None) -> Any:
    return settings if parent is None else settings[parent]


def has_units(settings: Mapping[str, Any]) -> bool:
    """Tell whether a length in the settings of a run, not yet validated, is a number and a word."""
    values = (_table_of(settings, parent)[key] for parent, key, _ in lengths_of(settings))
    texts = (entry for value in values for entry in _entries(value) if isinstance(entry, str))
    return any((match := QUANTITY.fullmatch(text)) and match[2] for text in texts)


def seconds_in_schedule(schedule: Any) -> dict[str, Any]:
    """Return the options of a schedule that are times, which only a network turns into rounds."""

    def has_time(value: Any) -> bool:
        return any(length and length.unit == "time" for length in map(read_length, _entries(value)))

    if not isinstance(schedule, Mapping) or not any(map(has_time, schedule.values())):
        return {}
    lengths = {key: schedule[key] for _, key, _ in lengths_of({"schedule": schedule})}
    return {key: value for key, value in lengths.items() if has_time(value)}


def shortened(settings: Mapping[str, Any], share: float) -> dict[str, Any]:
    """Return the settings of a run, not yet validated, with a share of its length and schedule."""

    def scale(value: Any, *, is_fractional: bool) -> Any:
        if isinstance(value, list | tuple):
            return [scale(entry, is_fractional=is_fractional) for entry in value]
        if read_length(value) and (match := QUANTITY.fullmatch(value)):
            return f"{float(match[1]) * share:.12g} {match[2]}"
        return _scale(value, share, 1, is_fractional=is_fractional)

    short = dict(settings)
    for parent, key, is_fractional in lengths_of(settings):
        if parent in (None, "schedule"):
            if parent:
                short[parent] = dict(short[parent])
            table = _table_of(short, parent)
            table[key] = scale(table[key], is_fractional=is_fractional)
    return short


@dataclass
class Converted:
    """The settings of a run, with all lengths in rounds."""

    settings: dict[str, Any]
    """The settings, not yet validated."""

    written: dict[str, Any] = field(default_factory=dict)
    """By dotted key, the converted lengths as they were given."""

    depends_on_seed: bool = False
    """Whether another seed may get other rounds."""

    is_outdated: bool = False
    """Whether an earlier rule has converted them, and today's gives other rounds."""


class Converter:
    """Converts the lengths of runs into rounds, by the account of each run.

    Args:
        validate: Turns settings into a `RunSpec`.
        epoch_length: Counts the batches of an epoch.
        **planning: Further arguments of `Planner`.
    """

    def __init__(
        self,
        validate: Callable[[dict[str, Any]], Any],
        epoch_length: EpochLength = gradients_per_epoch,
        **planning: Any,
    ) -> None:
        self._planner = Planner(validate, **planning)
        self._epoch_length = epoch_length

    def in_rounds(
        self, settings: Mapping[str, Any], equal: Equal = "rounds", topology: Any = "ring"
    ) -> Converted:
        """Replace every length with a unit by a number of rounds, and apply a suite's `equal`.

        A budget gets the most rounds that it pays for, and epochs the nearest number. If the
        settings are invalid, the numbers are placeholders, so that validation reports those
        mistakes and no others.

        Args:
            settings: The settings of a run, not yet validated.
            equal: What the run should spend as much of as D-SGD does in `rounds` rounds. All
                lengths without a unit are scaled by the same factor.
            topology: The graph of that D-SGD.

        Returns:
            A copy of the settings with numbers of rounds.

        Raises:
            UserError: If a length cannot be converted.
        """
        converted = Converted(dict(settings))
        converted.settings |= {
            name: dict(settings[name]) for name, *_ in lengths_of(settings) if name
        }
        if equal != "rounds":
            self._make_equal(converted, UNIT_OF_EQUAL[equal], topology)
        # The length of an outage changes the costs of rounds, so it is converted first.
        lengths = sorted(lengths_of(converted.settings), key=lambda at: at[0] in AFTER_COSTS)
        for parent, key, is_fractional in lengths:
            table = _table_of(converted.settings, parent)
            given = table[key]
            name = f"{parent}.{key}" if parent else key
            convert = functools.partial(self._convert_length, converted, name, given, is_fractional)
            table[key] = (
                [*map(convert, given)] if isinstance(given, list | tuple) else convert(given)
            )
        return converted

    def _convert_length(
        self,
        converted: Converted,
        name: str,
        given: Any,
        is_fractional: bool,
        value: Any,
    ) -> Any:
        """Convert a value, or an entry of the list, that is given for the setting of this name."""
        length = read_length(value)
        if length is None:
            if isinstance(value, str) and (match := QUANTITY.fullmatch(value)) and match[2]:
                message = f"expected a number of rounds, or a length such as {EXAMPLES}"
                raise LengthError(f"{name}: {message}, got {brief(value)}", name)
            return value
        settings = converted.settings
        amount, unit = length
        # Only the whole run pays for its ending; a warm-up does not.
        planned_for = {k: v for k, v in settings.items() if k != "ending" or name in WHOLE_RUN}
        if unit == "batches":
            amount *= self._batches_per_epoch(settings)
        try:
            planned = self._plan(planned_for, unit, amount)
        except UserError as error:
            if not str(error):  # the suite has already reported the cause
                raise
            raise LengthError(f"{name} = {brief(value)}: {error}", name) from None
        converted.depends_on_seed |= planned.depends_on_seed
        converted.written[name] = given if isinstance(given, str) else str(list(given))
        if name == "rounds" and settings.get("eval_every") is None:
            converted.written["eval_every"] = f"{given} / {EVALUATIONS}"
        if name == "rounds":
            _set_budget(settings, planned, unit, f"rounds = {brief(value)}")
        rounds = planned.rounds
        if unit == "batches" or is_fractional:
            rounds = round(rounds, 6)  # so that float errors decide no tie
        if rounds > MAX_COUNT:
            raise UserError(
                f"{brief(value)} are {rounds:.3g} rounds, expected at most {MAX_COUNT:,}: set fewer"
            )
        return rounds if is_fractional else max(_whole(rounds, unit), 1 if amount else 0)

    def _plan(self, settings: Mapping[str, Any], unit: Unit, amount: float) -> Planned:
        """Return the rounds in which a run spends an amount, or placeholders if it is invalid."""
        planned = self._planner.plan(_deciding_costs(settings), unit, amount)
        if planned is not None:
            return planned
        declared = declared_batches(settings)
        if unit == "batches" and declared:
            return Planned(amount / declared, amount)
        return Planned(min(max(amount, 1), PLACEHOLDER) if amount else 0, amount)

    def _batches_per_epoch(self, settings: Mapping[str, Any]) -> float:
        """Return the batches of an epoch, or 1 if a setting that determines them is invalid."""
        if not declared_batches(settings):
            return 1.0
        try:
            problem = PROBLEMS.resolve(settings.get("problem", ""))
            build_problem(problem)
        except ValueError:
            return 1.0
        return self._epoch_length(problem, settings["nodes"])

    def _batches_in_round(self, settings: Mapping[str, Any], unit: Unit) -> int | None:
        """Return the batches by which `equal` scales a run's lengths if it has no account."""
        return declared_batches(settings)

    def _make_equal(self, converted: Converted, unit: Unit, topology: Any) -> None:
        """Scale all lengths without a unit, so that the run spends as much as D-SGD."""
        settings = converted.settings
        by_options = declared_batches(settings, from_options=True)
        declared = self._batches_in_round(settings, unit)
        lengths = [
            (parent, key, is_fractional)
            for parent, key, is_fractional in lengths_of(settings)
            if any(type(v) in (int, float) for v in _entries(_table_of(settings, parent)[key]))
        ]
        if not declared or not lengths:
            return
        n = settings["nodes"]
        has_rounds = type(settings.get("rounds")) is int and 0 < settings["rounds"] <= MAX_COUNT
        rounds = settings["rounds"] if has_rounds else TYPICAL_ROUNDS
        reference = _deciding_costs(settings)

        def plan() -> Planned:
            own = _deciding_costs(settings)
            planned = self._planner.plan_as_dsgd(own, unit, reference, topology, rounds)
            return planned or Planned(rounds * n / declared, rounds * n)

        planned = plan()
        fraction: tuple[float, float] = (planned.rounds, rounds)
        if unit == "batches" and math.isclose(planned.rounds * declared, rounds * n):
            fraction = n, declared  # the same, but ids depend on the last bit of a scaled float
            if has_rounds and rounds * n % declared and declared == by_options:
                raise UserError(
                    'equal = "epochs" needs rounds x nodes / (active x steps) to be an integer, '
                    f"but {rounds} x {n} / {declared} is not: change rounds"
                )
        converted.depends_on_seed |= planned.depends_on_seed
        if has_rounds and settings.get("eval_every") is None:
            settings["eval_every"] = usual_eval_every(rounds)
            lengths.append((None, "eval_every", False))
        for parent, key, is_fractional in lengths:
            table = _table_of(settings, parent)
            given = table[key]
            name = f"{parent}.{key}" if parent else key
            converted.written[name] = str(given) if isinstance(given, list) else given
            table[key] = _scale(given, *fraction, is_fractional=is_fractional)
        if has_rounds:
            planned = plan()  # outages may have become longer or shorter
            _set_budget(settings, planned, unit, f"the {unit} of {rounds} rounds of D-SGD")
            settings["rounds"] = max(1, _whole(round(planned.rounds, 9), unit))


def _whole(rounds: float, unit: Unit) -> int:
    """Round to the nearest number of rounds for epochs, and down for a budget."""
    return int(rounds + 0.5) if unit == "batches" else int(rounds)


def _set_budget(settings: dict[str, Any], planned: Planned, unit: Unit, what: str) -> None:
    """Check that a budget pays for a round, and add it to the settings if it cannot be planned."""
    if planned.amount and planned.rounds < 1 and unit != "batches":
        method = ALGORITHMS.resolve(settings["algorithm"])["name"]
        message = f"{what} does not pay for one round of {method}: set a larger budget"
        raise SmallBudgetError(message)
    if not planned.is_certain:
        settings["budget"] = {"amount": planned.amount, "unit": unit, "network": planned.network}


def _scale(value: Any, numerator: float, denominator: float, *, is_fractional: bool) -> Any:
    """Multiply a number of rounds, or a list of them, by a fraction; leave other values."""
    if isinstance(value, list):
        return [_scale(v, numerator, denominator, is_fractional=is_fractional) for v in value]
    if type(value) not in (int, float) or numerator == denominator:
        return value
    scaled = value * numerator / denominator
    if is_fractional or isinstance(value, float):
        return scaled
    return max(int(round(scaled, 6) + 0.5), min(value, 1))  # a positive number stays positive


def declared_batches(settings: Mapping[str, Any], *, from_options: bool = False) -> int | None:
    """Count the batches that a round draws; None if a setting that determines it is invalid."""
    nodes = settings.get("nodes")
    active = settings.get("active") or nodes
    if not (type(nodes) is int and type(active) is int and 0 < active <= nodes <= MAX_COUNT):
        return None
    try:
        choice = ALGORITHMS.resolve(settings.get("algorithm", ""))
        steps: int = build_algorithm(choice).local_steps
    except ValueError:
        return None
    accumulate = settings.get("accumulate", 1)
    if type(accumulate) is not int or not 0 < accumulate <= MAX_COUNT:
        return None
    return active * int(choice.get("local_steps", 1) if from_options else steps * accumulate)


def _deciding_costs(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings that can affect the costs of rounds, without lengths that have units."""
    ignored = ("rounds", "lr", "schedule", "eval_every", "eval_at", "stop", "metrics", "budget")
    deciding = {key: value for key, value in settings.items() if key not in ignored}
    for parent, key, _ in list(lengths_of(deciding)):
        assert parent is not None
        table = deciding[parent] = dict(deciding[parent])
        if any(isinstance(entry, str) for entry in _entries(table[key])):
            is_list = isinstance(table.pop(key), list | tuple)
            if _models_of(deciding)[parent].model_fields[key].is_required():
                table[key] = [PLACEHOLDER] if is_list else PLACEHOLDER
    return deciding


keep_earlier_names(__name__)
