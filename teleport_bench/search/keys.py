"""The keys of `[tune]`, and of the `tune` of a method."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Annotated, Any, Final, Literal

from pydantic import AfterValidator, Field, NonNegativeInt, PositiveFloat, model_validator

from teleport_bench.core.absent import Absent
from teleport_bench.core.errors import UserError, brief, suggest_name
from teleport_bench.core.field_types import MetricName, distinct
from teleport_bench.core.metrics import METRICS, TO_TARGET
from teleport_bench.core.seeds import seed_for
from teleport_bench.core.spaces import is_number, is_range_table, read_range
from teleport_bench.core.strict_model import StrictModel, error_at
from teleport_bench.spec.run import RunSpec, canonical, flatten
from teleport_bench.spec.settings import explain_key

Search = Literal["search", "best"]
"""How tuning chooses the number of active nodes k, written as a method's `active`.

"search" is the paper's procedure: as many powers of two as fit share the network for T rounds, and
then k = n runs for another T. "best" runs n and every power of two below it separately."""

Simplest = Literal["dsgd", "allreduce"]
"""The algorithms whose climbs start from no other method."""

Simpler = Literal[Simplest, "diloco", "exact_diffusion"]
"""The algorithms from whose tuned settings the climbs of other methods can start. Each can only
start from those before it, so that no two wait for each other."""

STAND_INS: dict[str, Simplest] = {"diloco": "allreduce", "exact_diffusion": "dsgd"}
"""The start of a climb that cannot have the tuned settings of one of these algorithms."""

OF_ALL: Final = "all"
"""The key of `start` with the one setting from which every method starts."""

TUNING_SEEDS = [1_000_001, 1_000_002, 1_000_003, 1_000_004, 1_000_005]
"""The default seeds of tuning. They lie far from those that people report, so that adding a
reported seed never changes them."""

ENOUGH_SEEDS = 5
"""With fewer tuning seeds, chance may decide a choice, and with it a verdict or a claim."""

OF_LISTS = ("extend", "margin")
"""The keys that only apply if all listed learning rates are tried."""

AFTER_TRIALS = (*OF_LISTS, "runners_up")
"""The keys that only act once the first trials have run."""

DERIVED_SEEDS = 2**31  # a bound that every generator accepts

MAX_TRIALS = 4096  # upper limit on the trials of a quasi-random search

MAX_STAGES = 16

MAX_STUDIES = 16

RISE_CHECKS = 8  # evaluations of a trial that `max_rise` watches

NOT_TUNED = {
    "algorithm": "make each algorithm a [[method]]",
    "algorithm.name": "make each algorithm a [[method]]",
    "nodes": "list its values in [grid]",
    "seed": "list the seeds of the tuning runs as seeds in [tune]",
    "eval_every": "it does not change how a run learns",
    "eval_at": "it does not change how a run learns",
    "metrics": "name the metric that decides as metric in [tune]",
    "share": "the search for k sets it",
    "storage": "it does not change how a run learns",
    "budget": "it follows from rounds",
    "losses": "tune message_loss instead",
}
"""The settings that cannot be tuned, each with a reason or a remedy."""


class TunedValues(StrictModel):
    """Lists of the values that tuning tries, for the learning rate and for any other setting."""

    lr: Annotated[list[PositiveFloat], AfterValidator(distinct)] = Field(
        default=[], min_length=1, validate_default=False
    )
    """The learning rates to try. Any other setting can have such a list too, under its dotted key,
    as in `momentum = [0.0, 0.9]` or `"algorithm.local_steps" = [1, 4]`. With `trials`, each may be
    a range instead: `{ low = 0.01, high = 1.0, log = true }`, or with `integer = true`."""
    others: dict[str, list[Any] | dict[str, Any]] = {}
    """The lists of the other settings, which a suite writes next to `lr`, and all ranges."""

    @property
    def by_key(self) -> dict[str, Any]:
        """The list or range of each tuned setting, with the learning rate, by dotted key."""
        return ({"lr": self.lr} if self.lr else {}) | self.others

    @model_validator(mode="before")
    @classmethod
    def _gather_others(cls, data: Any) -> Any:
        """Move the lists of settings other than `lr` into `others`, under dotted keys."""
        if not isinstance(data, dict):
            return data
        if "others" in data:
            raise error_at(("others", f"unknown key 'others'{cls._suggest_key('others', data)}"))
        has_list = not is_range_table(data.get("lr"))
        settings = [key for key in data if is_tuned_setting(key) and not (key == "lr" and has_list)]
        others = by_dotted_key({key: data[key] for key in settings})
        if mistakes := list(mistakes_in_lists(others)):
            raise error_at(*mistakes)
        return {key: data[key] for key in data if key not in settings} | {"others": others}

    @classmethod
    def _suggest_key(cls, key: str, data: Mapping[str, Any]) -> str:  # noqa: ARG003
        if key in Tune.model_fields.keys() - cls.model_fields.keys():
            return ", which is the same for all methods: set it in [tune]"
        keys = {*cls.model_fields, *RunSpec.model_fields} - {"others", *NOT_TUNED}
        explanation = "" if key in NOT_TUNED else explain_key(key)
        return explanation or suggest_name(key, keys)


class MethodTune(TunedValues):
    """What tuning tries for one method, and where a local search starts."""

    simpler: Simpler | None = None
    """The method from whose tuned settings a local search starts. By default it is "diloco" for
    Streaming DiLoCo, "exact_diffusion" for NIDS, "allreduce" for other methods with an all-reduce
    or a server, and else "dsgd". With `per_seed` or `short_trials`, it is one of the last two."""
    usual: Annotated[dict[str, Any], AfterValidator(by_dotted_key)] = {}
    """The usual values of searched options, by dotted key, from which a second local search starts.
    By default they are the defaults of the algorithm."""


class Tune(TunedValues):
    """Tuning: each configuration of the suite tries every combination of values, on separate seeds.

    The combination with the best mean final metric is chosen, unless one of its runs diverges or
    `margin` prefers a safer one. Ties go to the smaller number of active nodes, then to the smaller
    learning rate, and then to the value that is listed first. Scores within a relative 1e-12 of
    each other are tied.
    """

    seeds: Annotated[list[NonNegativeInt], AfterValidator(distinct)] = Field(
        default=TUNING_SEEDS, min_length=1
    )
    """The seeds of the tuning runs, which must differ from the reported seeds. A verdict from fewer
    than five says so."""
    metric: MetricName
    """The metric whose final value decides."""
    extend: Annotated[int, Field(ge=0, le=MAX_STAGES), Absent(0)] = 3
    """How many learning rates tuning may add beyond each end of a list, at the ratio of its last
    two. It adds one while that end is the best, or beats its neighbour, and a lower one if all have
    diverged. A list of one learning rate stays as it is. It does not go with `trials`."""
    margin: Annotated[float, Field(ge=0, le=1), Absent(0.0)] = 0.01
    """If the next higher learning rate after the best one has diverged, the best one may diverge on
    a reported seed. Tuning then takes the best one without such a neighbour, if that loses less
    than this share of the progress since round 0. With 0, the best score always wins. It does not
    go with `trials`."""
    trials: Annotated[int, Field(gt=0, le=MAX_TRIALS)] | None = None
    """The number of combinations that each method tries, in place of all. A method searches the
    settings of `[tune]` that it has, and the `search_space` of its algorithm."""
    strategy: Literal["box", "climb"] = "climb"
    """How the `trials` are chosen. "climb" starts from good guesses, and changes one or two
    settings at a time, with a new seed in each stage. "box" draws quasi-random trials from a
    shrinking box, and runs each with all seeds, which favours methods with few hyperparameters."""
    stages: Annotated[int, Field(gt=0, le=MAX_STAGES)] = 1
    """The number of stages among which the `trials` are divided. The first covers the whole space,
    and later ones search around the best trial so far. A local search needs one seed more than it
    has stages, and by default has as many stages as its seeds allow."""
    per_seed: bool = False
    """Whether each reported seed gets a local search of its own, on tuning seeds that are derived
    from it and from `seeds`. The spread over the seeds then includes the variance of tuning."""
    studies: Annotated[int, Field(gt=0, le=MAX_STUDIES)] = 1
    """The number of independent local searches, each with all `trials`. The best of their results
    on all seeds is chosen. Three help methods with many settings."""
    free_studies: NonNegativeInt = 0
    """So many of the `studies` do not start from the choice of the simpler method. One of three
    helps a method whose best setting is far from that choice."""
    sweeps: Annotated[int, Field(ge=0, le=MAX_STAGES)] = 0
    """How often a local search finally tries every single change of its best setting, in at most
    half as many further trials each time. Three help if one step in a list changes the score a
    lot."""
    pair_sweeps: Annotated[int, Field(ge=0, le=MAX_STAGES)] = 0
    """How often a local search then changes one or two settings of its best one, and tunes the
    learning rate of these changes, in about as many further trials each time. Three help if the
    best learning rate lies just below the limit of stability, which other settings move."""
    short_trials: Annotated[float, Field(gt=0, lt=1)] | None = None
    """For costly runs: the share of their length that the trials of a local search get, such as
    0.1. Only the settings in `whole_runs` of its winner are then tuned on whole runs, with the
    first seed."""
    whole_runs: Annotated[list[str], Field(min_length=1, max_length=MAX_STAGES)] = ["lr"]
    """After `short_trials`: the dotted keys that are tuned again on whole runs, in this order. Each
    is halved or doubled, or moves along its list, while that helps, in at most four further runs.
    Add those whose best value depends on the length, such as "accumulate" or "schedule.decay"."""
    whole_lists: bool = False
    """Whether `whole_runs` tries every value of a list that is not of numbers, such as all graphs,
    at one run for each. Otherwise it moves along the list as it is written, and stops at a worse
    neighbour."""
    start: dict[Literal[Simpler, "all"], dict[str, Any]] = {}
    """Tuned settings of the `simpler` methods from which local searches start, if the suite does
    not tune these itself, as in `start.dsgd = { lr = 0.1, momentum = 0.9 }`. With `per_seed`, they
    may be given for each reported seed, as in `start.dsgd.0 = { lr = 0.1 }`. `start.all` is one
    setting from which every method starts instead."""
    max_rise: Annotated[float, Field(gt=1)] | None = None
    """If set, trials are also evaluated while they run, and one counts as diverged if its `metric`
    is ever above so many times its first value. On a quadratic, a learning rate that decays can
    bring a run back from any height. Such a trial may win, and then diverge when it is reported."""
    declared: bool = True
    """Whether a search with `trials` adapts the settings to each algorithm and adds its
    `search_space`. If false, all methods search exactly what the suite lists."""
    runners_up: bool = True
    """Whether to account for the chance that other tuning seeds would have chosen differently.
    Every choice that wins in at least 5 % of the resamples of the tuning seeds is then also run on
    the reported seeds, and verdicts and claims cover all of them. With `trials` or with one seed,
    the default is false."""

    @model_validator(mode="before")
    @classmethod
    def _with_defaults_of_trials(cls, data: Any) -> Any:
        """Switch off what needs lists or seeds, and give a climb all stages that it can have."""
        if not isinstance(data, dict):
            return data
        seeds = data.get("seeds", TUNING_SEEDS)
        if type(trials := data.get("trials")) is not int:
            has_one_seed = isinstance(seeds, list) and len(seeds) == 1
            return {"runners_up": False} | data if has_one_seed else data
        defaults: dict[str, Any] = dict.fromkeys(OF_LISTS, 0) | {"runners_up": False}
        if data.get("strategy", "climb") == "climb" and isinstance(seeds, list):
            defaults["stages"] = max(1, min(len(seeds) - 1, trials // 2, MAX_STAGES))
        return defaults | data

    @model_validator(mode="after")
    def _has_trials_for_stages(self) -> Tune:
        if self.stages > (self.trials or 1):
            message = f"{self.stages} stages need at least as many trials: set more trials"
            raise error_at(("stages", message))
        return self

    @model_validator(mode="after")
    def _tries_whole_lists(self) -> Tune:
        if self.trials and (key := next((key for key in OF_LISTS if getattr(self, key)), None)):
            message = (
                f"{key} needs a list of which all values are tried, but trials only tries some: "
                "remove one of the two"
            )
            raise error_at((key, message))
        return self

    @model_validator(mode="after")
    def _has_metric_that_may_rise(self) -> Tune:
        if self.max_rise and (self.metric in TO_TARGET or METRICS[self.metric].sign > 0):
            message = f"max_rise needs a loss or a gap as the metric, got {self.metric}: remove it"
            raise error_at(("max_rise", message))
        return self

    @model_validator(mode="after")
    def _has_settings_for_whole_runs(self) -> Tune:
        if self.whole_runs != ["lr"] and not self.short_trials:
            message = "whole_runs follows short trials: add short_trials = 0.1, or remove it"
            raise error_at(("whole_runs", message))
        if self.whole_lists and self.whole_runs == ["lr"]:
            message = 'whole_lists needs a list to try: add whole_runs = ["topology", "lr"]'
            raise error_at(("whole_lists", message))
        if unknown := [key for key in self.whole_runs if not is_tuned_setting(key)]:
            remedy = suggest_name(unknown[0], RunSpec.model_fields)
            raise error_at(("whole_runs", f"there is no setting {brief(unknown[0])}{remedy}"))
        return self

    @model_validator(mode="after")
    def _suits_strategy(self) -> Tune:
        if self.trials is None and self.strategy == "climb" and "strategy" in self.model_fields_set:
            raise error_at(("strategy", "a climb needs a number of trials: add trials = 56"))
        if not self.climbs:
            is_set = {"studies": self.studies > 1, "sweeps": self.sweeps, "start": self.start}
            is_set |= {"free_studies": self.free_studies, "pair_sweeps": self.pair_sweeps}
            is_set |= {"short_trials": self.short_trials, "per_seed": self.per_seed}
            if key := next((key for key in is_set if is_set[key]), None):
                remedy = 'set strategy = "climb"' if self.trials else "add trials = 56"
                raise error_at((key, f"{key} belongs to a climb: {remedy}"))
            return self
        if self.short_trials and self.metric in TO_TARGET:
            message = "a short trial would miss the target of a whole run: remove short_trials"
            raise error_at(("short_trials", message))
        if self.free_studies > self.studies:
            message = f"free_studies counts among the studies: set studies = {self.free_studies}"
            raise error_at(("free_studies", f"{message} or more"))
        if len(self.seeds) < (needed := max(self.stages, 2) + 1):
            message = (
                f"a climb has two seeds in its first stage and a new one in each later stage, so "
                f"it needs at least {needed}, got {len(self.seeds)}: list more seeds, or set "
                'strategy = "box"'
            )
            raise error_at(("seeds", message))
        if self.per_seed and self.runners_up:
            message = "with per_seed, intervals already include the variance of tuning"
            raise error_at(("runners_up", f"{message}: remove runners_up"))
        for name, start in self.start.items():
            if is_by_seed(start) and not self.per_seed:
                raise error_at(("start", f"{name} has a start for each seed: add per_seed = true"))
            for settings in start.values() if is_by_seed(start) else [start]:
                _check_start(name, settings)
        return self

    def for_seed(self, reported: int) -> Tune:
        """Return the keys of the climb that `per_seed` gives to a reported seed."""
        seeds = [seed_for(seed, "tuning", reported=reported) % DERIVED_SEEDS for seed in self.seeds]
        starts = {
            name: start.get(str(reported), {}) if is_by_seed(start) else start
            for name, start in self.start.items()
        }
        return self.model_copy(update={"seeds": seeds, "start": starts})

    @property
    def climbs(self) -> bool:
        """Whether there are `trials`, which a climb chooses."""
        return self.trials is not None and self.strategy == "climb"

    @property
    def deciding_seeds(self) -> list[int]:
        """The seeds on which the last comparison is made."""
        return self.seeds[:1] if self.short_trials else self.seeds

    def too_few_seeds(self, least: int = ENOUGH_SEEDS) -> int:
        """Return the number of deciding seeds if it is below `least`, and otherwise 0.

        With `per_seed` it is 0, since the spread of the results then shows the luck of tuning.
        """
        n_seeds = len(self.deciding_seeds)
        return n_seeds if n_seeds < least and not self.per_seed else 0

    @property
    def study_seeds(self) -> list[int]:
        """The seed of each climb's own random choices. Other tuning seeds give other climbs."""
        return [seed_for(self.seeds[0], "study", study=study) for study in range(self.studies)]

    def points_of_stage(self, stage: int) -> range:
        """Return the numbers of the trials in a stage; both count from 0."""
        n_trials = self.trials or 0
        return range(stage * n_trials // self.stages, (stage + 1) * n_trials // self.stages)


def is_by_seed(start: Mapping[str, Any]) -> bool:
    """Tell whether a start has a table of settings under each reported seed."""
    return bool(start) and all(
        str(key).isdecimal() and isinstance(settings, dict) for key, settings in start.items()
    )


def _check_start(name: str, settings: Mapping[str, Any]) -> None:
    """Raise a validation error if a start has an unknown setting, or an invalid learning rate."""
    if unknown := [key for key in settings if not is_tuned_setting(key)]:
        remedy = suggest_name(unknown[0], RunSpec.model_fields)
        raise error_at(("start", f"{name} has no setting {brief(unknown[0])}{remedy}"))
    if "lr" in settings and not (is_number(settings["lr"]) and settings["lr"] > 0):
        message = f"lr of {name} must be a positive number, got {brief(settings['lr'])}"
        raise error_at(("start", message))


def is_setting(key: str) -> bool:
    """Tell whether a dotted key begins with a setting of a run."""
    first = key.partition(".")[0]
    return first in RunSpec.model_fields or first in RunSpec.earlier_names


def is_tuned_setting(key: str) -> bool:
    """Tell whether a key of `tune` is a setting. `seed` and `metrics` are typos of its own keys."""
    return is_setting(key) and key not in ("seed", "metrics")


def by_dotted_key(table: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Flatten the tables in a `tune` into dotted keys, except for ranges and starting points."""
    starts = {key: table[key] for key in ("start", "usual") if key in table}
    spaces = {key: table[key] for key in table if key not in starts}
    return flatten(spaces, prefix, is_leaf=is_range_table) | starts


def mistakes_in_lists(lists: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Check the lists and ranges to tune. The values themselves are checked with the runs.

    Args:
        lists: What the suite has under each dotted key.

    Yields:
        The key and a message for each mistake.
    """
    for key, values in lists.items():
        if key in NOT_TUNED:
            yield key, f"{key} cannot be tuned: {NOT_TUNED[key]}"
        elif is_range_table(values):
            try:
                read_range(values)
            except UserError as error:
                yield key, str(error)
        elif not isinstance(values, list | tuple) or not values:
            yield key, f"expected a list of the values to try, got {brief(values)}"
        elif len({canonical(value) for value in values}) < len(values):
            yield key, f"expected each value once, got {brief(values)}"
