"""Writes paths so that results, which people share, do not name a user's home folder."""

import contextlib
import functools
import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

USUAL_HOMES = (r"/(?:home|Users)/[\w.@-]+", r"\w:\\+Users\\+[\w.@-]+")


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


def without_home(text: str) -> str:
    """Write the user's home folder as `~` in a text, and also that of another machine.

    A colleague's home folder on this machine stays, since `~` would lead elsewhere.
    """
    if "/" not in text and "\\" not in text:
        return text
    own = _spellings(_home())

    def replacement(match: re.Match[str]) -> str:
        return "~" if match[0] in own or not os.path.isdir(match[0]) else match[0]  # noqa: PTH112

    homes = "|".join([*map(re.escape, own), *USUAL_HOMES])
    return re.sub(rf"(?<![\w.~-])(?:{homes})(?![\w-]|\.\w)", replacement, text)


def may_have_home(content: bytes) -> bool:
    """Tell quickly whether `without_home` may change some JSON."""
    starts = ("/home/", "/Users/", "Users\\", *_spellings(_home()))
    return any(start.encode(errors="replace") in content for start in starts)


def without_homes(value: Any) -> Any:
    """Apply `without_home` to all strings in nested dicts and lists."""
    return _map_strings(without_home, value)


def with_homes(value: Any) -> Any:
    """Expand a `~` at the start of the paths in nested dicts and lists."""

    def expand(text: str) -> str:
        return f"{Path.home()}{text[1:]}" if text.startswith(("~/", "~\\")) else text

    return _map_strings(expand, value)


def _map_strings(function: Callable[[str], str], value: Any) -> Any:
    """Copy nested dicts and lists with other strings. Objects of other types stay as they are."""
    if type(value) is str:
        return function(value)
    if type(value) is dict:
        return {key: _map_strings(function, item) for key, item in value.items()}
    return [_map_strings(function, item) for item in value] if type(value) is list else value


def _home() -> str:
    return os.path.expanduser("~")  # noqa: PTH111 - a Path takes longer than searching a record


@functools.cache
def _spellings(home: str) -> list[str]:
    """Return how paths, JSON and error messages may write a home folder, the longest first."""
    folders = [folder for folder in (Path(home), Path(home).resolve()) if folder.name]
    texts = {text for f in folders for text in (str(f), f.as_posix(), repr(str(f))[1:-1])}
    return sorted(texts, key=len, reverse=True)
