"""Gives the plan in a suite that an earlier release pickled the attributes of today's."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import Any

from teleport_bench.core.spaces import Space
from teleport_bench.legacy.rules import EARLIER_RULES, Rules
from teleport_bench.search.active_nodes import SearchForK, candidate_settings
from teleport_bench.search.keys import MethodTune
from teleport_bench.search.races import Trial
from teleport_bench.search.strategies import make_strategy


class TuningGrid:
    """Receives what `PlannedRun.tuning_grid` had, in which a trial was a tuple of positions."""

    lr: Sequence[float] = ()
    others: Mapping[str, list[Any]] = MappingProxyType({})
    space: Space = MappingProxyType({})

    def trial_of(self, positions: Sequence[int]) -> Trial:
        """Return the values at these positions in the lists of `others`."""
        pairs = zip(self.others.items(), positions, strict=False)
        return Trial({key: values[position] for (key, values), position in pairs})


def upgrade_plan(suite_state: dict[str, Any]) -> bool:
    """Change the plan in the state of an unpickled suite in place; tell whether that was needed."""
    plan = vars(suite_state["plan"])
    if "rules" in plan:
        return False
    plan["rules"] = Rules(
        candidates=suite_state.get("candidates", "powers_of_two"),
        tuning_version=plan.pop("tuning_rules", EARLIER_RULES),
        counts_idle_nodes=not plan["lengths"],  # as in suite.json, which omits empty ones
        adds_named_latency=True,
        guesses_spaces=True,
        tie_tolerance=0.0,
    )
    return True


def upgrade_runs(suite: Any) -> None:
    """Change the runs of an upgraded plan in place, for a suite that cannot be planned again."""
    plan = suite.plan
    runs = [*plan.reported, *plan.tuning]
    first_grid = TuningGrid()  # the first releases only tuned the step size, for all methods
    first_grid.lr = suite.spec.tune.lr if suite.spec.tune else ()
    for run in runs:
        vars(run).setdefault("tuning_grid", first_grid)
        vars(run)["variants"] = run.variants or {(): run.spec}
    for origin in {id(run.origin): run.origin for run in runs if run.origin}.values():
        specs = defaultdict(list)
        for (_, seeds, is_whole), planned in vars(origin).pop("_planned").items():
            for run in planned:
                specs[_trial_of(run), seeds, is_whole].append(run.spec)
        trials = {key: [*{spec.id: spec for spec in each}.values()] for key, each in specs.items()}
        vars(origin).update(
            rules=plan.rules, epoch_lengths=plan.epoch_lengths, lengths=plan.lengths, trials=trials
        )
    for run in runs:
        grid = run.tuning_grid
        trial = _trial_of(run)
        variants = {grid.trial_of(at).without("lr"): spec for at, spec in run.variants.items()}
        vars(run).update(trial=trial, variants=variants)
        if trial:
            method = suite.spec.method[run.origin.index] if run.origin else {}
            own = MethodTune.model_validate(method.get("tune", {}))
            values = grid.space or {**({"lr": grid.lr} if grid.lr else {}), **grid.others}
            strategy = make_strategy(suite.spec.tune, own, values, None)
            if run.search:
                largest = max(each.spec.active for each in plan.tuning if each.cell == run.cell)
                candidates = candidate_settings(run.spec.nodes, run.search, largest)
                strategy = SearchForK.around(strategy, candidates)
            vars(run)["strategy"] = strategy


def _trial_of(run: Any) -> Trial:
    grid = run.tuning_grid
    trial: Trial = grid.trial_of(vars(run).get("positions", ()))
    return (
        trial
        | ({"lr": run.spec.lr} if grid.lr else {})
        | ({"active": run.spec.active} if run.search else {})
    )
