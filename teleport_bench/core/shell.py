"""Commands that messages suggest, written for the shell of this system."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterable

_PLAIN_ON_WINDOWS = re.compile(r"[\w+=:./\\-]+")
"""Words that neither cmd nor PowerShell changes."""


def quote(word: str) -> str:
    """Quote an argument of a command.

    Args:
        word: The argument as the program should receive it.

    Returns:
        The argument for sh, or on Windows for cmd and PowerShell, which share double quotes.
    """
    if os.name != "nt":
        return shlex.quote(word)
    if _PLAIN_ON_WINDOWS.fullmatch(word):
        return word
    # backslashes are only special before a quote, which includes the closing one
    escaped = re.sub(r'(\\+)(?="|\Z)', r"\1\1", word)
    return '"' + escaped.replace('"', '""') + '"'


def join(words: Iterable[str]) -> str:
    """Return a command that a user can paste into the shell of this system."""
    return " ".join(map(quote, words))


def install_extra(extra: str) -> str:
    """Return the advice on how to install an optional extra, for an error message.

    It points to the checkout, because this project is not on PyPI, where its name could belong to
    another package.
    """
    return f'run pip install ".[{extra}]" in the checkout of teleport-bench'
