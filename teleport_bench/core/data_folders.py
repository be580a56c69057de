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


@contextlib.contextmanager
def beside_suite(folder: Path | None) -> Iterator[None]:
    """Let relative paths of data begin in this folder within the block; None changes nothing."""
    before = os.environ.get(SUITE_VARIABLE)
    if folder is not None:
        os.environ[SUITE_VARIABLE] = str(folder.absolute())
    try:
        yield
    finally:
        if before is None:
            os.environ.pop(SUITE_VARIABLE, None)
        else:
            os.environ[SUITE_VARIABLE] = before
