"""Writes paths so that results, which people share, do not name a user's home folder."""

import contextlib
from pathlib import Path


def portable(path: Path) -> str:
    """Name a path from the working directory if it lies there, or else from `~` if possible."""
    path = path.absolute()
    here, home = Path.cwd(), Path.home()
    # From above the home folder, a relative path would have its name.
    starts = [(home, "~")] if home.is_relative_to(here) else [(here, "."), (home, "~")]
    if home == here or not path.is_relative_to(home):
        starts.insert(0, (here, "."))
    for start, name in starts:
        with contextlib.suppress(ValueError):
            if start.name:  # all paths lie in the root
                return (name / path.relative_to(start)).as_posix()
    return path.as_posix()
