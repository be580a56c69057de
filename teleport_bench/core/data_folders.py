"""The two folders in which the `source` of a data set is looked for.

Both are kept in the environment, so that all threads and child processes see them.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

DATA_VARIABLE = "TELEPORT_BENCH_DATA"
"""Names the folder with copies of data sets; `--data` sets it."""

SUITE_VARIABLE = "TELEPORT_BENCH_SUITE_FOLDER"
"""Names the folder of the suite's file while that suite is planned, run or reported."""


def suite_folder() -> Path:
    """Return where relative paths of data begin: at the suite, or else in the working directory."""
    return Path(os.environ.get(SUITE_VARIABLE, "")).absolute()


def beside_suite(folder: Path | None) -> contextlib.AbstractContextManager[None]:
    """Let relative paths of data begin in this folder within the block; None changes nothing."""
    return _naming(SUITE_VARIABLE, folder)


def with_copies_in(folder: Path | None) -> contextlib.AbstractContextManager[None]:
    """Look for data in a folder within the block, as after `--data`, if that folder exists."""
    exists = folder and os.path.isdir(folder)  # noqa: PTH112 - pathlib raises for a name too long
    return _naming(DATA_VARIABLE, folder if exists else None)


@contextlib.contextmanager
def _naming(variable: str, folder: Path | None) -> Iterator[None]:
    before = os.environ.get(variable)
    if folder is not None:
        os.environ[variable] = str(folder.absolute())
    try:
        yield
    finally:
        if before is None:
            os.environ.pop(variable, None)
        else:
            os.environ[variable] = before
