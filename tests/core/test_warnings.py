"""One filter selects all of our warnings, and filters for earlier releases still apply."""

from __future__ import annotations

import ast
import warnings
from pathlib import Path
from typing import Any

import pytest
import torch

import teleport_bench as tb
import teleport_kernels as tk
from teleport_bench.distributed.threads import Mailboxes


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
        ({"category": RuntimeWarning}, ["schedule"]),
        ({"category": UserWarning}, ["own graph"]),
    ],
)
def test_filters_select_warnings(ignored: dict[str, Any], shown: list[str]) -> None:
    with warnings.catch_warnings(record=True, action="always") as caught:
        warnings.filterwarnings("ignore", **ignored)
        tb.RunSpec(
            algorithm="allreduce", topology="star", nodes=4, problem="quadratic", lr=1, rounds=1
        )
        tb.Node(torch.nn.Linear(1, 1), lr=0.1, schedule="cosine", wire=Mailboxes(1).wire(0))
    assert len(caught) == len(shown)
    assert all(words in str(warning.message) for words, warning in zip(shown, caught, strict=True))
