"""Finds the results of other suites beside those of a suite."""

from __future__ import annotations

from pathlib import Path

from teleport_bench.record import Records, Store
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


def records_to_borrow(suite: Suite, folder: Path) -> Records:
    """Read the records of the suite that `runs_from` names, in the same output folder."""
    assert suite.spec.runs_from
    name = suite_name(suite.spec.runs_from, "small" if suite.scale_note else "full")
    return Store(output_folder(suite, folder) / name).read()
