"""Plans how many rounds a run gets for a budget, and remembers the answers for stored suites."""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Callable, Hashable, Mapping
from typing import Any, NamedTuple

from teleport_bench.algorithms import Algorithm
from teleport_bench.algorithms.origin import is_built_in
from teleport_bench.conditions.named_networks import lost_settings
from teleport_bench.conditions.network import Network, as_in_ids, from_ids
from teleport_bench.core.errors import UserError
from teleport_bench.core.memo import Memo
from teleport_bench.core.registry import ALGORITHMS, BuiltIn
from teleport_bench.core.strict_model import SettingsError
from teleport_bench.costs.account import Account
from teleport_bench.costs.budgets import SAMPLED, Spending, Unit
from teleport_bench.spec.checks import check_signatures
from teleport_bench.spec.components import build_algorithm
from teleport_bench.spec.settings import MAX_COUNT
from teleport_bench.steps.calls import CallsByRound
from teleport_bench.steps.facts import FIRST_ROUNDS, StepFacts
from teleport_bench.steps.rehearsal import PROBED_ROUNDS, Doubt
from teleport_bench.topologies import needs_labels

MAX_SAVINGS = 100
"""A step whose costs depend on its values gets at most so many times the rounds that its budget
would pay for at the highest rehearsed costs. This ends a run that no longer spends anything.
"""

ASSUMED_ROUNDS = 10**6
"""The `Round.n_rounds` of a step while its rounds are planned."""

UNKNOWN_TOTAL = (
    "reads r.n_rounds, but a budget cannot tell that number in advance, since the step's costs "
    "depend on it or on values: set a number of rounds, or decide by r.t alone"
)

LIKE_DSGD = ("nodes", "problem", "precision", "seed", "away")
"""The settings that the D-SGD of a suite's `equal` has in common with the run."""

DECLARED = ("activation", "communication", "momentum_buffer", "sends_ahead", "asynchronous")
"""The attributes of an algorithm that the account and the clock read."""

HOOKS = ("graphs", "relays", "physical_graph", "holders", "finishes", "finishing", "count_clients")
"""The methods of an algorithm that they call, besides `carried`."""


class Planned(NamedTuple):
    """The rounds for a budget."""

    rounds: float
    """The rounds that it pays for, with a fraction of the next one."""
    amount: float
    """The budget."""
    is_certain: bool = True
    """Whether the costs are known in advance. If not, `rounds` is only a limit."""
    depends_on_seed: bool = False
    """Whether another seed may get other rounds."""
    network: dict[str, Any] | None = None
    """For a budget of time: the settings of the network."""


class Planner:
    """Finds the rounds that budgets pay for.

    Args:
        validate: Turns settings into a `RunSpec`.
        network: Returns the network, if a budget of time needs it. Its lists must never change.
        stored: The answers so far, by a hash of their question. New ones are added. A suite stores
            them, so that its results open with the same runs, and without data sets.
    """

    def __init__(
        self,
        validate: Callable[[dict[str, Any]], Any],
        network: Callable[[], Network | None] = lambda: None,
        stored: dict[str, list[Any]] | None = None,
    ) -> None:
        self._validate = validate
        self._network = network
        self._stored = stored

    def plan(
        self, settings: Mapping[str, Any], unit: Unit, amount: float, horizon: float = math.inf
    ) -> Planned | None:
        """Plan the rounds in which a run spends an amount.

        Args:
            settings: Those of its settings that costs can depend on, not yet validated.
            unit: The kind of cost.
            amount: The budget.
            horizon: A number of rounds that another limit keeps the run from reaching. It may be
                returned in place of any larger number.

        Returns:
            The rounds; None if the settings are invalid.

        Raises:
            UserError: If the budget cannot be planned.
        """
        return self._remembered(settings, unit, amount, lambda _: amount, horizon)

    def plan_as_dsgd(
        self,
        settings: Mapping[str, Any],
        unit: Unit,
        reference: Mapping[str, Any],
        topology: Any,
        rounds: int,
    ) -> Planned | None:
        """Plan the rounds in which a run spends as much as D-SGD does in some rounds.

        Args:
            settings: Those of its settings that costs can depend on, not yet validated.
            unit: The kind of cost.
            reference: The settings from which D-SGD takes its nodes, problem and outages.
            topology: The graph of D-SGD.
            rounds: The rounds of D-SGD.

        Returns:
            The rounds; None if the settings are invalid.

        Raises:
            UserError: If the budget cannot be planned.
        """
        if unit == "batches" and settings.get("active") in (None, settings.get("nodes")):
            # Outages cost this run and D-SGD the same share of their gradients.
            settings = {key: value for key, value in settings.items() if key != "away"}
            reference = settings
        dsgd = {key: reference[key] for key in LIKE_DSGD if key in reference and key != "seed"}
        dsgd |= {"algorithm": BuiltIn("dsgd")} | (
            {} if unit == "batches" else {"topology": topology}
        )

        def spent_by_dsgd(seed: int) -> float:
            if unit == "batches" and not dsgd.get("away"):
                return float(rounds * dsgd["nodes"])
            try:
                run = self._validate(dsgd | {"seed": seed, "lr": 0.1, "rounds": 1}).resolve()
            except UserError as error:
                raise UserError(
                    f"equal compares with D-SGD on the suite's graph: {error}"
                ) from None
            account = run.account(n_params=1 if unit == "batches" else None)
            return Spending(account, unit, self._network_for(unit)).after(rounds)

        return self._remembered(settings, unit, [dsgd, rounds], spent_by_dsgd)

    def _network_for(self, unit: Unit) -> Network | None:
        network = self._network() if unit in ("time", "bytes") else None
        if network is None and unit == "time":
            raise UserError(
                "a budget of time needs machines: add a [network] to the suite, or in Python use "
                "tb.with_budget(spec, network, budget), which converts the spec's schedule and "
                "takes other settings in seconds, as in eval_every=.."
            )
        return network

    def _remembered(
        self,
        settings: Mapping[str, Any],
        unit: Unit,
        budget: Any,
        amount: Callable[[int], float],
        horizon: float = math.inf,
    ) -> Planned | None:
        """Look up or compute the rounds for a budget, whose amount is a function of the seed."""
        # Only outages make epochs differ noticeably between seeds; others can share a fleet.
        depends_on_seed = unit != "batches" or bool(settings.get("away"))
        if not depends_on_seed:
            settings = {key: value for key, value in settings.items() if key != "seed"}
        network = self._network_for(unit)
        if network and unit == "time" and not network.in_seconds and not isinstance(budget, list):
            raise UserError(
                "the network counts time in messages, not in seconds: give it a latency, a "
                "bandwidth or a name"
            )
        asked = [settings, unit, budget, *([horizon] if horizon < math.inf else [])]
        key = None
        answer = None
        if unit == "bytes" and not (network and network.links):
            is_simple = network is not None and network.form == "simple"
            written = _BY_FORM["simple" if is_simple else "fused"] if _moves(settings) else _NONE
        else:
            written = _WrittenNetwork.of(network)
        for machines, text in written.forms:  # noqa: B007 - the last one is returned
            if self._stored is None:
                continue
            question = f"{_to_json(asked)[:-1]}, {text}]"
            key = hashlib.sha256(question.encode()).hexdigest()[:16]
            if (answer := self._stored.get(key)) is not None:
                break
        if answer is None:
            answer = self._compute(settings, unit, amount, written, horizon)
            if answer is None:
                return None
            if self._stored is not None and key is not None:
                self._stored[key] = answer
        rounds, planned_amount, is_certain = answer
        return Planned(rounds, planned_amount, is_certain, depends_on_seed, machines)

    def _compute(
        self,
        settings: Mapping[str, Any],
        unit: Unit,
        amount_of: Callable[[int], float],
        written: _WrittenNetwork,
        horizon: float,
    ) -> list[Any] | None:
        """Return the rounds, the amount, and whether they are certain; None for a mistake."""
        network = written.network
        has_sizes = unit in ("time", "bytes")
        try:
            spec = self._validate({**settings, "lr": 0.1, "rounds": 1})
        except SettingsError:
            return None
        try:
            run = spec.varied(rounds=ASSUMED_ROUNDS).resolve()
        except UserError:
            if has_sizes:
                raise
            return None  # such as a graph that does not exist, which is reported with the others
        n_params = run.problem.planned_n_params if has_sizes else 1
        amount = amount_of(spec.seed)
        facts = run.examine(n_params)
        # a user's step may fail on a made-up width, or decide by it
        if not has_sizes and run.has_users_code and (facts.first.error or facts.first.read_sizes):
            n_params = run.problem.planned_n_params
            facts = run.examine(n_params)

        def spending(calls: CallsByRound) -> Spending:
            return Spending(run.account(calls, n_params), unit, network)

        def rounds_of(calls: CallsByRound, most: float) -> float:
            account = run.account(calls, n_params)

            def plan() -> float:
                return Spending(account, unit, network).rounds_for(amount, most)

            # A user's hooks and other components may change the account in any way.
            if run.has_users_code and (is_built_in(run.algorithm) or _has_hooks(run.algorithm)):
                return plan()
            key = _what_decides_costs(account), written.digest, unit, amount, most
            return _ROUNDS.get(key, plan)

        if run.has_users_code:  # which says more than the error of the rehearsal
            check_signatures(run.spec)
        is_checked = has_sizes and run.has_users_code
        if is_checked:  # first, since a run that sends nothing else would never end
            run.users_code(facts).check_messages(PROBED_ROUNDS)
        rounds, is_certain = _rounds_for(facts, unit, rounds_of, horizon)
        if rounds == horizon > MAX_COUNT:  # never reached, and too many rounds to rehearse
            return [rounds, amount, is_certain]
        total = min(max(int(rounds), 1), MAX_COUNT)
        if is_checked and is_certain:
            run.users_code(facts).check_messages(total)
        if "n_rounds" in (facts.calls.seen(total) if is_certain else facts.first).used:
            planned = spec.varied(rounds=total).resolve().examine(n_params)
            spent = (spending(each.calls).after(total) for each in (facts, planned))
            if not is_certain or not math.isclose(*spent):
                raise UserError(f"the step of '{spec.algorithm['name']}' {UNKNOWN_TOTAL}")
        return [rounds, amount, is_certain]


def _to_json(value: Any) -> str:
    return json.dumps(value, sort_keys=True, default=repr)


class _WrittenNetwork(NamedTuple):
    """A network, and what stands for it in the questions of a `Planner`."""

    network: Network | None
    forms: list[tuple[dict[str, Any] | None, str]]
    """Each result of `_as_written`, with its JSON."""
    digest: bytes
    """A hash of all its settings."""

    @classmethod
    def of(cls, network: Network | None) -> _WrittenNetwork:
        """Write a network, or None. It may list n^2 latencies, so each object is written once."""

        def write_forms() -> list[tuple[dict[str, Any] | None, str]]:
            return [(machines, _to_json(machines)) for machines in _as_written(network)]

        def write() -> _WrittenNetwork:
            digest = hashlib.sha256(network.model_dump_json().encode() if network else b"").digest()
            return cls(network, _FORMS.get(digest, write_forms), digest)

        return _WRITTEN.get(id(network), write)  # which keeps the network alive, and so its id


_WRITTEN: Memo[_WrittenNetwork] = Memo(4)

_FORMS: Memo[list[tuple[dict[str, Any] | None, str]]] = Memo(16)
"""By a network's digest, since each race validates it again, and `json` is ten times slower."""

_ROUNDS: Memo[float] = Memo(4096)
"""The rounds that budgets pay for."""


_NONE = _WrittenNetwork(None, [(None, "null")], b"")
"""No network: without `links`, the bytes of models that stay at their nodes depend on none."""

# Earlier releases counted two hops in either form, and stored that answer without a network.
_BY_FORM = {
    "fused": _WrittenNetwork(None, [*_NONE.forms, (None, '"fused"')], b"fused"),
    "simple": _WrittenNetwork(Network(form="simple"), [*_NONE.forms, ({}, '"simple"')], b"simple"),
}
"""All that the bytes of teleporting models depend on, on a network without `links`."""


def _moves(settings: Mapping[str, Any]) -> bool:
    """Tell whether the models of a run teleport, given settings that may still have mistakes."""
    try:
        return build_algorithm(ALGORITHMS.resolve(settings["algorithm"])).activation != "all"
    except KeyError, ValueError:
        return False


def _as_written(network: Network | None) -> list[dict[str, Any] | None]:
    """List the settings by which a suite may have stored a network's budgets; today's are last.

    Earlier releases left out a default that overrides a name, and the ids of their runs show that.
    """
    if network is None:
        return [None]
    short = as_in_ids(network)
    overrides = {key: getattr(network, key) for key in lost_settings(from_ids(short))}
    return [short, short | overrides] if overrides else [short]


def _has_hooks(method: Algorithm) -> bool:
    """Tell whether an algorithm chooses its graphs, or which nodes work."""
    return any(
        getattr(getattr(method, hook), "__func__", None) is not getattr(Algorithm, hook)
        for hook in HOOKS
    )


def _what_decides_costs(account: Account) -> Hashable:
    """Return a key that is equal for runs whose rounds cost the same on one network.

    Tuning tries many values of options that only scale vectors. So an option only counts by its
    effect on the calls, unless it may also decide the graphs or which nodes work. The same
    holds for the problem, apart from the size of its vectors.
    """
    run = account.run
    method = run.algorithm
    is_plain = account.is_foreseen and not _has_hooks(method)
    needs_problem = not is_plain or needs_labels(run.spec.topology)
    ignored = {"algorithm", "momentum"} | (set() if needs_problem else {"problem"})
    settings = run.spec.model_dump_json(exclude=ignored)
    calls = account.calls
    return (
        hashlib.sha256(settings.encode()).digest(),  # a network may list n^2 latencies
        type(method),
        None if is_built_in(method) else calls,  # the same only within a family of steps
        None if is_plain else run.spec.algorithm,
        (*calls.kinds, *calls.indices(0, len(calls))) if account.is_foreseen else None,
        run.spec.momentum > 0,
        run.carried,
        run.fetched_on_return,
        account.vector,
        *(getattr(method, name) for name in DECLARED),
    )


def _rounds_for(
    facts: StepFacts, unit: Unit, rounds_of: Callable[[CallsByRound, float], float], horizon: float
) -> tuple[float, bool]:
    """Return the rounds that a budget pays for and True, or else a limit on them and False."""
    examined = FIRST_ROUNDS
    answers = []
    if not facts.calls.seen(examined).doubt:
        answers = [rounds_of(facts.calls, horizon)]
        # A step may only begin to read its values in a late round.
        examined = int(answers[0]) + 1 if answers[0] < math.inf else SAMPLED
    seen = facts.calls.seen(examined)
    if seen.doubt:
        # A horizon would hide that the alternatives differ, and real rounds may cost more than all.
        alternatives = facts.alternatives(max(examined, PROBED_ROUNDS))
        answers = [rounds_of(calls, math.inf) for calls in alternatives]
    if not answers:  # only the batches are known, and what the step has spent before its error
        answers = [rounds_of(facts.calls, math.inf), *([] if unit == "batches" else [math.inf])]
    if min(answers) == math.inf and horizon < math.inf:  # another limit ends the run
        return horizon, not seen.doubt
    if min(answers) == math.inf and seen.error:
        raise UserError(
            f"the step {Doubt.FAILS.value} ({seen.error}), so that its costs are unknown: mend "
            "that, or set a number of rounds"
        )
    if min(answers) == math.inf:
        raise UserError(f"the run spends no {unit}, and so would never end: set rounds")
    if len(set(answers)) == 1:
        return answers[0], True
    return min(max(min(max(answers), MAX_SAVINGS * min(answers)), 1), MAX_COUNT), False
