"""The examples in the docstrings of both packages run, and print what they show."""

from __future__ import annotations

import doctest
import importlib
from pathlib import Path
from typing import Any, cast

import numpy as np
import pytest
import torch

import teleport_bench as tb
import teleport_kernels as tk
from teleport_bench.algorithms import State

PREDEFINED = {"tb": tb, "tk": tk, "torch": torch, "np": np}
"""The names that an example may use without importing them."""

ROUND_EXAMPLES = [test for test in doctest.DocTestFinder().find(tb.Round) if test.examples]
"""The docstrings of `Round` and of its methods that have an example."""


def modules_with_examples() -> list[str]:
    """List the modules whose source has a doctest prompt, without importing the others."""
    names = []
    for package in (tb, tk):
        folder = Path(package.__path__[0])
        for path in sorted(folder.rglob("*.py")):
            if ">>> " in path.read_text("utf-8"):
                parts = path.relative_to(folder.parent).with_suffix("").parts
                names.append(".".join(parts).removesuffix(".__init__"))
    return names


@pytest.mark.parametrize("name", modules_with_examples())
def test_the_examples_of_a_module_run(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each docstring starts in an empty folder, with torch's global generator seeded."""
    docstrings = doctest.DocTestFinder().find(importlib.import_module(name), globs=PREDEFINED)
    with_examples = [docstring for docstring in docstrings if docstring.examples]
    assert with_examples, f"{name} has an example in a place where doctest does not look"

    flags = doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE
    runner = doctest.DocTestRunner(verbose=False, optionflags=flags)
    failures: list[str] = []
    for docstring in with_examples:
        folder = tmp_path / docstring.name
        folder.mkdir()
        monkeypatch.chdir(folder)
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(0)
            runner.run(docstring, out=failures.append)
    if failures:
        pytest.fail("".join(failures), pytrace=False)


@pytest.mark.parametrize("docstring", ROUND_EXAMPLES, ids=lambda d: d.name)
def test_the_steps_in_the_examples_of_a_round_train(docstring: doctest.DocTest) -> None:
    """These examples only define a function `step`, which doctest never calls."""
    names: dict[str, Any] = dict(PREDEFINED)
    for example in docstring.examples:
        exec(example.source, names)

    @tb.ALGORITHMS.register("example")
    class Example(tb.Algorithm):
        """The step of an example."""

        label = "Example"
        local_steps = 2
        compressor = tb.COMPRESSORS.build(tb.COMPRESSORS.resolve("qsgd"))

        def step(self, state: State, r: tb.Round) -> State:
            return cast(State, names["step"](state, r))

    spec = tb.RunSpec(algorithm="example", nodes=4, problem="quadratic", lr=0.05, rounds=40)
    gaps = tb.run(spec, compile="off").curves["objective_gap"]
    assert gaps[-1] < gaps[0] / 2
