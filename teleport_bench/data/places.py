"""Where the `source` of a data set may be on this machine: under --data, or beside the suite."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

from pydantic import Field

from teleport_bench.core.data_folders import DATA_VARIABLE, suite_folder
from teleport_bench.core.errors import UserError
from teleport_bench.data.watched import watch_suite_folder

Id = Annotated[str, Field(pattern=r"^[^\x00-\x1f]+$")]
"""The `source` of a data set: a path, or an id on the hub."""

PART = r'\w[^/\\:*?"<>|\x00-\x1f]*'
NAME = re.compile(rf"{PART}(/{PART})?")
"""A source such as `org/set` or `a9a (1)`, which cannot lead out of --data."""


def local_paths(source: str, *, also_last_part: bool = False) -> Iterator[Path]:
    """Yield the paths at which a source may be, in the order in which they count.

    Args:
        source: Only a `NAME` is looked for under --data, so `./x.csv` is the file beside the suite.
        also_last_part: Whether `org/set` may also be `set` under --data.

    Raises:
        UserError: If --data begins with the home folder of an unknown user.
    """
    root = os.environ.get(DATA_VARIABLE)
    if root and NAME.fullmatch(source):
        expanded = os.path.expanduser(root)  # noqa: PTH111 - pathlib takes ./~ for ~
        if expanded.startswith("~"):
            raise UserError(
                f"--data or {DATA_VARIABLE} is {root!r}, but this user has no home folder: remove "
                "~, or write ./ before it"
            )
        yield Path(expanded, source)
        if also_last_part and "/" in source:
            yield Path(expanded, source.rpartition("/")[2])
    watch_suite_folder()
    yield suite_folder() / os.path.expanduser(source)  # noqa: PTH111 - as above
