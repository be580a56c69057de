"""Gives a results folder the current records of others, in place of missing or outdated ones.

The others are its own `set-aside/N`, the suite that `runs_from` names, and the folders of `merge`.
"""

from collections.abc import Callable
from pathlib import Path

from teleport_bench.analysis.other_suites import published_to_borrow, records_to_borrow
from teleport_bench.analysis.outdated import (
    ExecutionOf,
    note_changed_data,
    note_changed_files,
    outdated_records,
    outdated_runs,
)
from teleport_bench.analysis.tune import tuned_runs, tuning_runs
from teleport_bench.core.errors import counted
from teleport_bench.execution.set_aside import restore_models, set_aside, set_models_aside
from teleport_bench.record import Records, Store
from teleport_bench.record.store import check_mergeable, merge
from teleport_bench.suite.suite import Suite


def returning_runs(
    suite: Suite, store: Store, current: Records, execution_of: ExecutionOf | None
) -> dict[Path, Records]:
    """Find the runs of a suite that were set aside, and that are current again.

    Args:
        suite: The suite.
        store: Its results folder.
        current: The records there that are not outdated, which need no replacement.
        execution_of: Says how each reported run is to be executed, if that matters.

    Returns:
        Their records, by the folder that has them.
    """
    asides = store.set_aside()
    if not asides or all(map(current.has_result, _ids_of(suite, current))):
        return {}
    offers: dict[Path, Records] = {}
    joined = current.without(current.failed)
    for aside in asides:
        records = aside.read()
        records.accepted = {*current.accepted}
        note_changed_data(suite, records)
        useless = {*outdated_records(suite, records), *records.failed, *joined}
        offers[aside.folder] = records.without(useless)
        joined.take(offers[aside.folder])
    # Only now is it known which trials a search asks for, and how runs must have been executed.
    outdated = outdated_runs(suite, joined, execution_of)
    wanted = _ids_of(suite, joined).difference(outdated.faults if outdated else ())
    stored_ids = {*filter(None, map(joined.stored_id, wanted))}
    returning = {folder: records.of(stored_ids & {*records}) for folder, records in offers.items()}
    return {folder: records for folder, records in returning.items() if records}


def take_back(store: Store, records: Records, folder: Path, returning: Records) -> None:
    """Copy runs and their models from a folder of `set-aside` into the combined file."""
    set_models_aside(store, returning.keys())  # those of a process that was killed
    restore_models(store, Store(folder), returning.keys())
    for run_id in returning:
        records.changed_data.pop(run_id, None)
    returning.changed_data.clear()  # its notes on other runs are about other records
    records.take(returning)
    store.write(records)


def borrow(suite: Suite, store: Store, records: Records, note: Callable[[str], None]) -> None:
    """Copy the records that the suite lacks from the one that `runs_from` names.

    A valid one also takes the place of an outdated one. Outdated ones are judged like its own.
    """
    source = records_to_borrow(suite, store.folder)
    note_changed_data(suite, source)
    note_changed_data(suite, records)
    offered = {run_id for run_id in _ids_of(suite, source) if source.has_result(run_id)}
    if superseded := _superseded(suite, records, source.of(offered)):
        set_aside(store, records, superseded)
    if missing := [run_id for run_id in sorted(offered) if not records.has_result(run_id)]:
        if published_to_borrow(suite, store.folder):
            taken = counted(len(missing), "published record")
            note(f"using {taken} of {suite.spec.runs_from}; --rerun trains the runs here")
        records.take(source.of(missing))
        store.write(records)
        for text in store.faults.unreported(lost=False):
            note(text)


def merge_current(
    suite: Suite, store: Store, records: Records, folder: Path
) -> tuple[int, set[str]]:
    """Merge a folder into another. Of two records of a run, a current one beats an outdated one.

    Args:
        suite: The suite of the folder that is merged.
        store: The results folder that receives its records.
        records: All records there, to which the new ones are added.
        folder: The other folder.

    Returns:
        The number of records that were copied, and the ids of the outdated ones that were not.

    Raises:
        UserError: As `check_mergeable`, before anything is written.
    """
    other = Store(folder).read()
    superseded: set[str] = set()
    skipped: set[str] = set()
    if any(records[key].made != other[key].made for key in records.differing(other)):
        other.accepted |= records.accepted
        for each in (records, other):
            note_changed_files(suite, each, folder)
        superseded = _superseded(suite, records, other)
        skipped = _superseded(suite, other, records)
        other = other.without(skipped)
    check_mergeable(store, records.without(superseded), folder, other)
    if superseded:
        set_aside(store, records, superseded)
    return merge(store, records, folder, other), skipped


def _superseded(suite: Suite, records: Records, others: Records) -> set[str]:
    """Return the stored ids of the outdated records of whose runs the others have a current one."""
    valid = others.without([*outdated_records(suite, others), *others.failed])
    return outdated_records(suite, records).keys() & {*map(records.stored_id, valid)}


def _ids_of(suite: Suite, records: Records) -> set[str]:
    return {run.id for run in (*tuning_runs(suite, records), *tuned_runs(suite, records))}
