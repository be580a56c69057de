"""Decides before any training what happens to the outdated runs of a suite."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from teleport_bench.analysis.outdated import (
    ExecutionOf,
    Outdated,
    note_changed_data,
    outdated_records,
    outdated_runs,
)
from teleport_bench.analysis.tune import tuned_runs, tuning_runs
from teleport_bench.core.errors import UserError, counted, first_few
from teleport_bench.execution.exchange import returning_runs, take_back
from teleport_bench.execution.set_aside import set_aside
from teleport_bench.record import Records, Store
from teleport_bench.record.validity import Kind, Reason, name_causes
from teleport_bench.suite.suite import Suite


@dataclass(frozen=True)
class Review:
    """What is to be done about the stored runs of a suite."""

    outdated: Outdated | None = None
    """The runs of the suite that are outdated."""
    replaced: Mapping[str, list[Reason]] = field(default_factory=dict)
    """The reasons against each record that is to be set aside, by its stored id."""
    spared: frozenset[str] = frozenset()
    """The stored ids of outdated records that stay, unless a search comes to ask for their runs."""
    returning: Mapping[Path, Records] = field(default_factory=dict)
    """The runs that are current again, by the folder into which they were set aside."""
    accepted: frozenset[str] = frozenset()
    """The changes that the user has just accepted."""
    must_ask: bool = False
    """Whether nothing may be trained before the user has decided."""

    @property
    def changes_folder(self) -> bool:
        """Whether there is anything to write."""
        return bool(self.replaced or self.returning or self.accepted)

    @property
    def fate(self) -> str:
        """End a sentence on the runs that are set aside."""
        return "" if self.returning else ", and made again"

    @property
    def summary(self) -> str:
        """Say how many runs are replaced, and why."""
        verb = "is" if len(self.replaced) == 1 else "are"
        n_runs = counted(len(self.replaced), "stored run")
        return f"{n_runs} {verb} outdated by {name_causes(self.replaced.values(), 'and')}"


def review(
    suite: Suite,
    store: Store,
    records: Records,
    *,
    update: bool = False,
    accept_outdated: bool = False,
    execution_of: ExecutionOf | None = None,
    may_spare: bool = True,
) -> Review:
    """Judge the stored runs of a suite. This reads its data, and writes nothing.

    Args:
        suite: The suite.
        store: Its results folder.
        records: All records there, in which changes of the data are noted.
        update: Whether to also replace the runs that the user has not outdated.
        accept_outdated: Whether to keep the runs that an edit or an upgrade has outdated.
        execution_of: Says how each reported run is to be executed, if that matters.
        may_spare: Whether the caller can set runs aside later, which shards cannot.

    Raises:
        UserError: If both `update` and `accept_outdated` are given.
    """
    if update and accept_outdated:
        raise UserError(
            "--update repeats the outdated runs, and --accept-outdated keeps them: remove one"
        )
    note_changed_data(suite, records)
    outdated = outdated_runs(suite, records, execution_of)
    candidates = _candidates(suite, records, outdated)
    asking = [Kind.NAMESAKE] if accept_outdated else [Kind.NAMESAKE, Kind.UPGRADE]
    if outdated and outdated.of_kind(*asking) and not update:
        return Review(outdated, must_ask=True)
    repeated = [Kind.EXECUTION] if accept_outdated else [Kind.EXECUTION, Kind.EDIT]
    invalid = {
        key: reasons
        for key, reasons in candidates.items()
        if update or any(reason.kind in repeated for reason in reasons)
    }
    # The others may belong to another report, such as that of a run with --set.
    used = _used_ids(suite, records)
    replaced = {key: invalid[key] for key in invalid if key in used or not may_spare}
    current = records.without(invalid) if invalid else records
    returning = returning_runs(suite, store, current, execution_of)
    replaced |= {key: invalid[key] for each in returning.values() for key in each if key in invalid}
    changes = {r.change for reasons in candidates.values() for r in reasons if r.change}
    spared = frozenset(invalid.keys() - replaced.keys())
    accepted = frozenset(changes if accept_outdated else ())
    return Review(outdated, replaced, spared, returning, accepted)


def carry_out(decided: Review, store: Store, records: Records, note: Callable[[str], None]) -> None:
    """Act on a review of the records in a folder's combined file, which nobody else is writing.

    Raises:
        UserError: If the user has to decide first.
    """
    if decided.must_ask:
        store.keep_changes(records)
        raise ask_user(decided, store)
    if decided.accepted:
        records.accepted |= decided.accepted
        records.derived.clear()
        if decided.outdated:
            for run_id in decided.outdated.faults:
                records.changed_data.pop(run_id, None)
        note(f"accepted {counted(len(decided.accepted), 'change')}: the stored runs stay valid")
    if decided.replaced:
        target = set_aside(store, records, decided.replaced.keys())
        note(f"{decided.summary}: set aside in {target}{decided.fate}")
    for folder, returning in decided.returning.items():
        take_back(store, records, folder, returning)
        note(f"took back {counted(len(returning), 'run')} from {folder}, which are current again")
    store.keep_changes(records)


def ask_user(decided: Review, store: Store) -> UserError:
    """Return the error that says why the runs of a review cannot be used, and what to do."""
    outdated = decided.outdated
    assert outdated
    remedy = "keep them as they are with --accept-outdated (accept_outdated=True)"
    if outdated.of_kind(Kind.NAMESAKE):
        remedy = "load the same plugins as then, or choose another folder with --out"
    return UserError(
        "\n".join(
            [
                f"{store.folder} has {counted(len(outdated.faults), 'outdated run')} "
                f"({first_few(outdated.methods)}), so nothing was trained.",
                *outdated.reasons,
                f"Repeat them with --update (in Python update=True), or {remedy}.",
            ]
        )
    )


def _candidates(
    suite: Suite, records: Records, outdated: Outdated | None
) -> dict[str, list[Reason]]:
    """Return the reasons against each record that the suite uses or may come to use."""
    trials = tuning_runs(suite, records)
    is_searching = bool(trials) and (
        outdated is not None or not all(records.has_result(run.id) for run in trials)
    )
    if not (outdated or is_searching):
        return {}
    used = _used_ids(suite, records)
    # A search may choose any settings, but leaves the runs of other methods and sizes alone.
    searched = {_method_of(dict(run.spec)) for run in suite.tuning} if is_searching else set()
    candidates = {
        key: reasons
        for key, reasons in outdated_records(suite, records).items()
        if key in used or _method_of(records[key].spec) in searched
    }
    if outdated:  # only the suite knows how its runs must be executed
        for run_id in outdated.of_kind(Kind.EXECUTION, Kind.UPGRADE):
            candidates[records.stored_id(run_id) or run_id] = outdated.faults[run_id]
    return candidates


def _used_ids(suite: Suite, records: Records) -> set[str | None]:
    """Return the stored ids of the runs that a suite asks for, given the trials that it has."""
    runs = (*tuning_runs(suite, records), *tuned_runs(suite, records))
    return {records.stored_id(run.id) for run in runs}


def _method_of(settings: Mapping[str, Any]) -> tuple[str, int]:
    return settings["algorithm"]["name"], settings["nodes"]
