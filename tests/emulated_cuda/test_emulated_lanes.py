"""Runs tests on the emulated device, each lane in a process of its own."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from emulated_cuda import process

MISSING = process.missing_requirement()
pytestmark = pytest.mark.skipif(MISSING is not None, reason=MISSING or "")

CHECKS = "tests/emulated_cuda/checks"
FIRST_LANE = f"{CHECKS}/test_ops.py", f"{CHECKS}/test_optimiser.py", f"{CHECKS}/test_runs.py"
EXAMPLES = (
    "tests/test_readme.py::test_the_python_example_prints_what_the_readme_says",
    "tests/test_pages.py::test_a_smaller_tutorial_ends_with_a_latex_table_and_a_pdf",
    "tests/test_pages.py::test_the_guide_models",
    "tests/test_pages.py::test_the_guide_teleportation",
    "tests/test_examples.py",
)
"""Tests of examples that choose no device. checks/test_commands.py has those with plugins."""


def assert_tests_pass(*arguments: str, **variables: str) -> None:
    """Run pytest on the emulated device."""
    options = "-q", "-p", "no:cacheprovider", "-p", "no:xdist"
    output = process.run("-m", "pytest", *options, *arguments, **variables)
    assert re.search(r"\d+ passed", output), output


def test_the_ops_and_every_algorithm() -> None:
    """The one lane of `make extended`."""
    assert_tests_pass(*FIRST_LANE)


@pytest.mark.slow
def test_modules_commands_and_limits() -> None:
    assert_tests_pass(CHECKS, *(f"--ignore={path}" for path in FIRST_LANE))


@pytest.mark.slow
def test_the_examples_of_the_docs() -> None:
    assert_tests_pass(*EXAMPLES, "-m", "not slow", TEST_DEVICE="cuda")


@pytest.mark.slow
def test_the_properties_of_the_ops() -> None:
    """This test has the mark `gpu`, but is not a step of `make gpu`."""
    test = "tests/kernels/test_lanes.py::test_every_property_holds_in_the_lane[cuda]"
    assert_tests_pass(test, "-m", "gpu", TEST_SCALE="small")


@pytest.mark.slow
def test_make_gpu_runs_to_its_end(tmp_path: Path) -> None:
    """Its first steps are the tests marked `gpu`, at small sizes."""
    output = process.run("suites/bench/gpu.py", tmp_path, "--small")
    lines = [json.loads(line) for line in (tmp_path / "results.jsonl").read_text().splitlines()]
    steps = {line["step"] for line in lines if "verdict" in line}
    assert steps == {line["step"] for line in lines if line.get("outcome") == "passed"}
    assert len(steps) >= 10
    summary = (tmp_path / "summary.md").read_text()
    assert summary in output
    assert "Emulated CUDA device" in summary


@pytest.mark.slow
def test_many_random_cases() -> None:
    assert_tests_pass(CHECKS, "-m", "slow")


@pytest.mark.slow
@pytest.mark.parametrize("capability", ["75", "80", "100"])
def test_ops_for_other_gpus(capability: str) -> None:
    assert_tests_pass(
        f"{CHECKS}/test_ops.py", f"{CHECKS}/test_limits.py", EMULATED_CUDA_SM=capability
    )
