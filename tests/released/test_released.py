"""What worked with the pinned release still works: its interface, its results, its stored files.

The release is commit 87ffead4; pin.py pins another one. Additions are allowed: names, flags, keys,
choices, optional arguments, metrics, columns and files.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from pinned_interface import Promise, broken, interface
from pinned_results import EXPECTED, RUNS, STORED, USES, Values, final_values, write_suites

import teleport_bench as tb

pytestmark = pytest.mark.usefixtures("undrawn")

CORRECTED = {
    "run teleportation, objective_gap": (
        "The gap of a quadratic left out the weight decay, which is a part of the objective."
    ),
    "run teleportation, gradient_norm2": (
        "The gradient of a quadratic left out the weight decay, so it was not 0 at the minimum."
    ),
}
"""The values that differ from the release on purpose, each with its reason. A correction also needs
an entry in teleport_bench/record/corrections.py, so that stored runs are marked."""

TOLERANCE = 2e-4  # relative: for other processors, and for torch in place of C++

PROMISES = dict(map(json.loads, EXPECTED.read_text("utf-8").splitlines()))
VALUES = PROMISES.pop("values")


def differences(released: Any, today: Any, place: str) -> Iterator[tuple[str, str]]:
    """Yield the place and a description of each released value that differs today."""
    if isinstance(released, dict) and isinstance(today, dict):
        for key, value in released.items():
            yield from differences(value, today.get(key, "missing"), f"{place}, {key}")
    elif isinstance(released, float) and isinstance(today, int | float):
        if not math.isclose(released, today, rel_tol=TOLERANCE, abs_tol=1e-9):
            yield place, f"was {released:.7g}, is {today:.7g}"
    elif released != today:
        yield place, f"was {released!r}, is {today!r}"


def assert_as_released(name: str, today: Values) -> None:
    """Assert that exactly the corrected values differ."""
    changed = dict(differences(VALUES[name], today, name))
    assert {place: how for place, how in changed.items() if place not in CORRECTED} == {}
    assert changed.keys() == {place for place in CORRECTED if place.startswith(f"{name}, ")}


def test_the_interface_only_grows() -> None:
    today = interface(tb.load_results(STORED / "short"))
    reasons = {name: broken(promise, today.get(name)) for name, promise in PROMISES.items()}
    assert {name: reason for name, reason in reasons.items() if reason} == {}


@pytest.mark.parametrize("run", RUNS)
def test_a_run_keeps_its_id_and_its_results(run: str) -> None:
    assert_as_released(f"run {run}", final_values(run))


@pytest.mark.parametrize("use", USES)
def test_what_the_release_stored_can_be_used(
    use: Callable[[], Values], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))  # not the user's style
    write_suites()
    assert_as_released(use.__name__, use())


@pytest.mark.parametrize(
    ("change", "is_break"),
    [
        ({"default": "2"}, True),
        ({"choices": ["a"]}, True),
        ({"required": ["x", "y"]}, True),
        ({"order": ["y", "x"]}, True),
        ({"choices": ["a", "b", "c"], "required": [], "order": ["x", "y", "z"]}, False),
    ],
)
def test_breaks_are_told_from_additions(change: Promise, is_break: bool) -> None:
    released = {"default": "1", "choices": ["a", "b"], "required": ["x"], "order": ["x", "y"]}
    assert bool(broken(released, released | change)) == is_break
