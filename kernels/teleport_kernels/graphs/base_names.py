"""The names "base-2", "base-3" and so on. It needs no torch, so suites are checked without it."""

import re

BASE_NAME = re.compile(r"base-([1-9][0-9]{0,8})")


def base_degree(name: str) -> int | None:
    """Return N - 1, the degree of the graph "base-N"; None for any other name, or N below 2."""
    match = BASE_NAME.fullmatch(name)
    return int(match[1]) - 1 if match and int(match[1]) >= 2 else None
