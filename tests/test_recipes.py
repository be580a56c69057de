"""The steps of CONTRIBUTING.md and the recipes, followed in a copy of the project."""

from __future__ import annotations

import itertools
import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
PAGE = (ROOT / "CONTRIBUTING.md").read_text() + (ROOT / "docs/project/recipes.md").read_text()
FILES = {
    body.partition("\n")[0].removeprefix("# "): body.partition("\n")[2]
    for body in re.findall(r"```(?:python|toml)\n(# \S+\n.*?)```", PAGE, re.DOTALL)
}
ADDED = re.findall(r"^# at the end of (\S+)\n(.*?)^```", PAGE, re.DOTALL | re.MULTILINE)
ENTRIES = re.findall(r"^# in (\w+) of (\S+\.py).*\n(.*)$", PAGE, re.MULTILINE)
COMMANDS = [
    line for block in re.findall(r"```sh\n(.*?)```", PAGE, re.DOTALL) for line in block.splitlines()
]


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The packages and suites, with the additions of the recipes."""
    folder = tmp_path_factory.mktemp("project")
    for name in ("teleport_bench", "kernels", "tests"):
        ignored = shutil.ignore_patterns("__pycache__")
        shutil.copytree(ROOT / name, folder / name, ignore=ignored)
    shutil.copy(ROOT / "pyproject.toml", folder)  # it has the settings of pytest
    for name, content in FILES.items():
        assert not (folder / name).exists()
        assert (folder / name).parent.is_dir()
        (folder / name).write_text(content)
    for name, content in ADDED:
        with (folder / name).open("a") as file:
            file.write(f"\n\n{content}")
    for table, name, entry in ENTRIES:
        before = (folder / name).read_text()
        assert before.count(f"\n{table} = {{\n") == 1
        after = before.replace(f"\n{table} = {{\n", f"\n{table} = {{\n    {entry}\n")
        (folder / name).write_text(after)
    return folder


def test_the_first_algorithm_passes_the_tests_of_algorithms(project: Path) -> None:
    assert list(FILES) == ["teleport_bench/algorithms/two_gossips.py"]
    (command,) = (line for line in COMMANDS if line.startswith("pytest tests/algorithms "))
    done = subprocess.run(
        [sys.executable, "-m", *shlex.split(command, comments=True), "-q", "-rp"],
        cwd=project,
        env=os.environ | {"PYTHONPATH": f"{project}{os.pathsep}{project / 'kernels'}"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert set(re.findall(r"PASSED \S+::test_(\w+)", done.stdout)) >= {
        "engines_agree_and_rounds_are_replayed_and_captured",
        "a_step_size_of_zero_changes_nothing",
        "settings_that_an_algorithm_does_not_support_are_refused",
        "simulated_bytes_equal_the_recorded_ones",
        "without_noise_algorithms_converge_like_gradient_descent",
    }


def test_the_kernel_of_the_recipe_works(project: Path) -> None:
    assert (len(ADDED), len(ENTRIES)) == (3, 2)
    program = """
import sys, torch, teleport_kernels as tk
sys.path.append("tests/kernels")
from test_catalog import operands
from teleport_kernels.catalog import OPS
for dtype in (torch.float64, torch.bfloat16):
    given = operands(dtype)
    W, x = given.mixing.dense().double(), given.x.double()
    expected = (W * torch.cdist(x, x) ** 2).sum(1)
    for backend in ("cpu", "reference"):
        found = OPS["disagreement"].call(given, backend=backend)
        torch.testing.assert_close(found.double(), expected, rtol=1e-5, atol=0)
"""
    environment = os.environ | {"PYTHONPATH": str(project / "kernels")}
    command = [sys.executable, "-c", program]
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_the_files_named_in_the_recipes_exist() -> None:
    for name in re.findall(r"[\w./-]+\.(?:py|cpp|md)", PAGE):
        if name in FILES or Path(name).stem == "NAME":
            continue
        assert any((ROOT / place / name).is_file() for place in PLACES), name
    for line in COMMANDS:
        words = shlex.split(line, comments=True)
        program, *arguments = itertools.dropwhile(lambda word: "=" in word, words)
        assert program in ("git", "make", "python", "pytest")
        if program == "pytest":
            assert all((ROOT / path).exists() for path in arguments if "/" in path)


PLACES = (
    "",
    "teleport_bench/report",
    "kernels/teleport_kernels",
    "kernels/teleport_kernels/backends",
    "kernels/teleport_kernels/csrc",
    "teleport_bench",
    "tests/kernels",
    "docs",
    "docs/project",
)
