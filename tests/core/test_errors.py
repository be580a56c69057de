"""Errors as a terminal shows them."""

from __future__ import annotations

import pickle
import sys
import warnings
from types import SimpleNamespace

from teleport_bench import UserError
from teleport_bench.core.errors import TeleportUserWarning, show_warnings_as_messages
from teleport_bench.report.table import Table


def test_a_terminal_is_sent_no_control_characters() -> None:
    name = "a\x1b[2J\rb\x9b\x07ü"
    shown = r"a\x1b[2J\rb\x9b\x07ü"
    error = UserError(f"no column {name}\nbut others")
    assert str(error) == str(pickle.loads(pickle.dumps(error))) == f"no column {shown}\nbut others"
    assert shown in repr(Table("t", "", ["m"], ["m"], [[name]]))


def test_a_warning_erases_the_status_line_of_a_terminal(monkeypatch) -> None:
    monkeypatch.setattr(warnings, "formatwarning", warnings.formatwarning)  # restores it
    monkeypatch.setattr(sys, "stderr", SimpleNamespace(isatty=lambda: True))
    show_warnings_as_messages()
    text = warnings.formatwarning("late", TeleportUserWarning, "file.py", 1)
    assert text == "\r\033[Kteleport-bench: late\n"
