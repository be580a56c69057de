"""Finds the results of other suites beside those of a suite, or in the package."""

from __future__ import annotations

import os
from pathlib import Path

from teleport_bench.record import Records, Store
from teleport_bench.record.store import SUITE_FILE
from teleport_bench.record.validity import CHECKSUMS, Inputs, changes_of_inputs
from teleport_bench.suite.keys import Scale
from teleport_bench.suite.published import shipped_results
from teleport_bench.suite.sources import suite_name
from teleport_bench.suite.suite import Suite


def output_folder(suite: Suite, folder: Path) -> Path:
    """Find the output folder, as given by `--out`, in which a suite has its results.

    Args:
        suite: The suite. Its name, such as "paper/figure2", is the path of its results within the
            output folder.
        folder: Its results folder, or the folder of one of the reports in it.

    Returns:
        The output folder, as an absolute path.
    """
    out = Store(folder.absolute()).folder
    for _ in suite.name.split("/"):
        out = out.parent
    return out


def published_in_place_of(name: str, scale: Scale, out: Path) -> Path | None:
    """Return the folder of a suite's results that come with the package, if `out` has none."""
    if scale != "full" or os.path.lexists(out / name / SUITE_FILE):
        return None
    return shipped_results(name)


def published_to_borrow(suite: Suite, folder: Path) -> Path | None:
    """Return the folder of the published results if a suite's `runs_from` leads to these."""
    name = suite.spec.runs_from
    if not name:
        return None
    return published_in_place_of(name, _scale_of(suite), output_folder(suite, folder))


def _scale_of(suite: Suite) -> Scale:
    return "small" if suite.scale_note else "full"


def records_to_borrow(suite: Suite, folder: Path) -> Records:
    """Read the records that `runs_from` names: in the same output folder, or else published."""
    return store_to_borrow(suite, folder).read()


def store_to_borrow(suite: Suite, folder: Path) -> Store:
    """Return the store that has the records of `records_to_borrow`."""
    assert suite.spec.runs_from
    out = output_folder(suite, folder)
    return Store(folder_to_borrow(suite.spec.runs_from, _scale_of(suite), out))


def folder_to_borrow(name: str, scale: Scale, out: Path) -> Path:
    """Return the results folder of a `runs_from`: in an output folder, or else the published."""
    return published_in_place_of(name, scale, out) or out / suite_name(name, scale)


def note_changes_of_source(suite: Suite, folder: Path, records: Records) -> None:
    """Note in borrowed records what the runs of their source have found out about the data."""
    with_inputs = records.with_any_key(*CHECKSUMS, "weights")
    if not with_inputs or published_to_borrow(suite, folder):
        return
    store = store_to_borrow(suite, folder)
    source = store.read()
    records.accepted |= source.accepted
    asides = [aside.read() for aside in store.set_aside()]
    for run_id in filter(source.__contains__, with_inputs):
        ours, theirs = records[run_id], source[run_id]
        then, now = Inputs.of(ours), Inputs.of(theirs)
        if ours.made == theirs.made and run_id in source.changed_data:
            records.changed_data[run_id] = source.changed_data[run_id]
        # This suite may also have trained the run itself, on data that the source has yet to see.
        elif theirs.made.date >= ours.made.date or any(each.get(run_id) == ours for each in asides):
            for version, reason in changes_of_inputs(then, now).items():
                if reason.change not in records.accepted:
                    records.changed_data[run_id] = version
