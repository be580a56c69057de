"""Mistakes in the arguments of `run_fleet` raise before anything runs."""

from __future__ import annotations

from typing import Any

import pytest

import teleport_bench as tb


@pytest.mark.parametrize(
    ("third", "remedy"), [("off", 'write compile="off"'), (None, "leave it out"), (True, "leave")]
)
def test_the_third_argument_must_be_a_function(third: Any, remedy: str) -> None:
    spec = tb.RunSpec(algorithm="dsgd", nodes=4, problem="quadratic", lr=0.1, rounds=5)
    with pytest.raises(tb.UserError, match=f"must be a function, got {third!r}: {remedy}"):
        tb.run_fleet([spec], "cpu", third)
