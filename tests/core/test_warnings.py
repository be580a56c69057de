"""One filter selects all of our warnings, and filters for earlier releases still apply."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
import warnings
from pathlib import Path
from typing import Any

import pytest

import teleport_bench as tb
import teleport_kernels as tk


def test_every_warning_has_a_class_of_ours() -> None:
    others = []
    for package in (tb, tk):
        for path in Path(package.__file__).parent.rglob("*.py"):
            source = path.read_text("utf-8")
            for node in ast.walk(ast.parse(source)) if "warnings.warn" in source else ():
                if isinstance(node, ast.Call) and ast.unparse(node.func) == "warnings.warn":
                    category = "".join(map(ast.unparse, node.args[1:2]))
                    if category not in ("TeleportRuntimeWarning", "TeleportUserWarning"):
                        others.append(f"{path}:{node.lineno}")
    assert others == []


@pytest.mark.parametrize(
    ("ignored", "shown"),
    [
        ({"category": tb.TeleportWarning}, []),
        ({"message": "teleport_bench: "}, []),
        ({"category": RuntimeWarning}, ["gets none of"]),
        ({"category": UserWarning}, ["own graph"]),
    ],
)
def test_filters_select_warnings(ignored: dict[str, Any], shown: list[str]) -> None:
    with warnings.catch_warnings(record=True, action="always") as caught:
        warnings.filterwarnings("ignore", **ignored)
        spec = tb.RunSpec(
            algorithm="allreduce", topology="star", nodes=4, problem="quadratic", lr=1, rounds=1
        )
        compute = [{"share": 0.99, "value": 1.0}, {"share": 0.01, "value": 9.0}]
        tb.simulate(spec, tb.Network(compute=compute))
    assert len(caught) == len(shown)
    assert all(words in str(warning.message) for words, warning in zip(shown, caught, strict=True))


PLUGIN = """
import warnings
import teleport_bench as tb

@tb.SCHEDULES.register("mine")
def mine(rounds):
    warnings.warn("of the plugin", FutureWarning)
    warnings.warn("teleport_bench: of ours", tb.TeleportWarning)
    return lambda t: 1.0
"""

SUITE = """
title = "Warns"
run = { nodes = 4, problem = "quadratic", lr = 0.1, rounds = 2, schedule = "mine" }
method = [{ algorithm = "dsgd" }]
"""


def test_the_command_line_prints_warnings_as_messages(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(PLUGIN)
    (tmp_path / "s.toml").write_text(SUITE)
    words = "-m teleport_bench run s.toml --plugin mine.py --device cpu --executor processes:1"
    command = [sys.executable, *words.split()]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
    assert "teleport-bench: of ours\n" in done.stderr
    assert "teleport-bench: FutureWarning: of the plugin (mine.py:7)" in done.stderr
    assert not re.search(r"\.py:\d+: |warnings\.warn", done.stderr)


def test_a_command_leaves_the_form_of_warnings_to_its_caller(bench: Any) -> None:
    before = warnings.formatwarning
    assert bench("--version").code == 0
    assert warnings.formatwarning is before
