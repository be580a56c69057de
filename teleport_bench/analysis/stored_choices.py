"""The form in which suite.json keeps the runs and the choices of a finished search.

With it a folder opens without repeating the decisions, which is slow and needs the very code that
made them. A checksum ties it to the keys of the suite and to the results of these runs. If anything
has changed, it is ignored, and the decisions are repeated.
"""

from __future__ import annotations

import base64
import contextlib
import dataclasses
import functools
from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import Any

from teleport_bench.legacy.dependence import later_rules
from teleport_bench.record import Records
from teleport_bench.search.choice import Tuned
from teleport_bench.search.races import Score, Trial
from teleport_bench.spec.run import RunSpec, canonical, id_of
from teleport_bench.suite.keys import OF_RUNS, depends_on_network
from teleport_bench.suite.plan import PlannedRun, first_of_searches
from teleport_bench.suite.suite import Suite

CHECKSUM = "checksum"
"""The one key of the stored choices that does not stand for a configuration."""

ID_BYTES = 6

DAMAGED = (LookupError, TypeError, ValueError, AttributeError)
"""The errors of reading stored choices that were edited, or whose records are missing."""

Stages = list[list[PlannedRun]]
"""The tuning runs of each stage."""


class RecordedRun(PlannedRun):
    """A tuning run of a stored search. Its settings are read from its record, once asked for.

    Its `trial` is empty, since only those of the finalists are stored.
    """

    _spec_of: Callable[[str], RunSpec]

    @classmethod
    def like(cls, run: PlannedRun, run_id: str, spec_of: Callable[[str], RunSpec]) -> RecordedRun:
        """Return the run with an id, in the configuration of another run."""
        recorded = cls.__new__(cls)
        shared = (field.name for field in dataclasses.fields(run) if field.name != "spec")
        vars(recorded).update({name: getattr(run, name) for name in shared})
        vars(recorded).update(id=run_id, trial=Trial(), _spec_of=spec_of)
        return recorded

    @functools.cached_property
    def spec(self) -> RunSpec:
        """The settings of the run."""
        return self._spec_of(self.id)


def _read_spec(records: Records, validated: dict[str, RunSpec], run_id: str) -> RunSpec:
    """Return the settings of a record. Runs that differ in rate and seed are validated once."""
    settings = records[run_id].spec
    own = {key: settings[key] for key in ("lr", "seed")}
    shared = canonical(settings | dict.fromkeys(own))
    if shared not in validated:
        validated[shared] = RunSpec.model_validate(settings)
    return validated[shared].varied(**own)


def _by_key(suite: Suite) -> dict[str, PlannedRun]:
    """Return a run of each search, by a short key that does not depend on labels."""
    return {
        id_of(
            {"method": run.origin and run.origin.index, "of": run.search_key[len(run.label) :]}
        ): run
        for run in first_of_searches(suite.planned())
    }


def to_stored(
    suite: Suite, stages: Stages, choices: Mapping[str, Tuned], records: Records
) -> dict[str, Any]:
    """Return a search as JSON values; nothing unless all of its runs have results."""
    ids = {run.id for runs in stages for run in runs}
    is_finished = all(map(records.has_result, ids)) and ids
    # The record of a run whose id has changed does not have today's settings.
    if not is_finished or not ids.isdisjoint(records.renamed()):
        return {}
    packed: dict[str, list[bytes]] = defaultdict(lambda: [b""] * len(stages))
    for stage, runs in enumerate(stages):
        for run in runs:
            packed[run.search_key][stage] += bytes.fromhex(run.id)
    entries = {
        key: {"runs": b" ".join(map(base64.b64encode, packed[run.search_key])).decode()}
        | _choice_as_json(choices[run.search_key])
        for key, run in _by_key(suite).items()
        if run.search_key in choices
    }
    return entries | {CHECKSUM: _checksum(suite, entries, ids, records)}


def from_stored(suite: Suite, records: Records) -> tuple[Stages, dict[str, Tuned]] | None:
    """Return the search that is stored with a suite; None if there is none that fits."""
    if not suite.plan.choices:
        return None
    first_runs = _by_key(suite)
    with contextlib.suppress(*DAMAGED):
        entries = {**suite.plan.choices}
        checksum = entries.pop(CHECKSUM)
        ids = {key: [*map(_unpack, entries[key]["runs"].split(" "))] for key in entries}
        all_ids = {run_id for stages in ids.values() for stage in stages for run_id in stage}
        if checksum != _checksum(suite, entries, all_ids, records) or ids.keys() - first_runs:
            return None
        first_runs = {key: run for key, run in first_runs.items() if key in entries}
        spec_of = functools.partial(_read_spec, records, {})
        stages: Stages = [
            [
                RecordedRun.like(run, run_id, spec_of)
                for run, of_run in zip(first_runs.values(), of_stage, strict=True)
                for run_id in of_run
            ]
            for of_stage in zip(*map(ids.get, first_runs), strict=True)
        ]
        return stages, {
            run.search_key: _choice_from_json(entries[key], run, suite)
            for key, run in first_runs.items()
        }
    return None


def adopt_choices(suite: Suite, content: Mapping[str, Any]) -> None:
    """Give a newly planned suite the choices of a parsed suite.json, if they are its own.

    Its search begins with other runs if the rounds of a budget have been corrected since.
    """
    with contextlib.suppress(*DAMAGED):
        stored = content["choices"]
        entries = (stored[key] for key in stored if key != CHECKSUM)
        first_ids = {run_id for each in entries for run_id in _unpack(each["runs"].split(" ")[0])}
        if first_ids == {run.id for run in suite.tuning}:
            suite.plan.choices = stored
            # Later trials are not planned now, but `report --check` needs their rounds.
            if suite.plan.lengths:
                suite.plan.lengths.update(content["lengths"] | suite.plan.lengths)


def _unpack(text: str) -> list[str]:
    packed = base64.b64decode(text)
    return [packed[i : i + ID_BYTES].hex() for i in range(0, len(packed), ID_BYTES)]


def _checksum(suite: Suite, entries: Mapping[str, Any], ids: set[str], records: Records) -> str:
    """Hash stored choices with all that they follow from. Raises KeyError for a missing record."""
    keys = (*OF_RUNS, "network") if depends_on_network(suite.source) else OF_RUNS
    methods = [method | {"label": None} for method in suite.spec.method]
    return id_of(
        {
            "suite": {key: suite.source.get(key) for key in keys} | {"method": methods},
            "rules": later_rules(suite),
            "choices": entries,
            "results": records.digest_of_results(sorted(ids)),
        }
    )


def _choice_as_json(choice: Tuned) -> dict[str, Any]:
    trials = [*choice.finalists]
    keys = sorted(trials[0])
    content = {
        "keys": keys,
        "finalists": [[trial[key] for key in keys] for trial in trials],
        # Only a run that missed its target has a second number.
        "scores": [
            [score and ([*score] if score.closeness else score.value) for score in by_seed]
            for by_seed in choice.finalists.values()
        ],
        "chosen": None if choice.best is None else trials.index(choice.best),
        "tried": choice.n_tried,
        "scored": choice.n_scored,
    }
    rare = {"unit": choice.unit, "refused": choice.refused, "slack": choice.slack}
    return content | {key: value for key, value in rare.items() if value}


def _choice_from_json(content: Mapping[str, Any], run: PlannedRun, suite: Suite) -> Tuned:
    assert suite.spec.tune
    trials = [Trial(zip(content["keys"], values, strict=True)) for values in content["finalists"]]
    scores = ([*map(_score_from_json, by_seed)] for by_seed in content["scores"])
    return Tuned(
        finalists=dict(zip(trials, scores, strict=True)),
        best=None if content["chosen"] is None else trials[content["chosen"]],
        metric=suite.spec.tune.metric,
        space=run.space.extended_to(trials),
        given_lr=run.spec.lr,
        n_tried=content["tried"],
        n_scored=content["scored"],
        unit=content.get("unit"),
        refused=tuple(content.get("refused", ())),
        slack=content.get("slack", 0.0),
    )


def _score_from_json(score: Any) -> Score | None:
    if score is None:
        return None
    return Score(*score) if isinstance(score, list) else Score(score)
