"""The tests find every planted bug."""

from __future__ import annotations

import ast
import shutil
import subprocess
from pathlib import Path

import mutations
import pytest
from emulated_cuda import process

from teleport_bench.core.libraries import ROUNDS
from teleport_kernels import build


def test_every_bug_can_be_planted() -> None:
    for bug in mutations.MUTATIONS:
        text = mutations.source(bug).read_text()
        assert text.count(bug.right) == 1, bug
        if bug.file.endswith(".py"):  # any test would fail at a syntax error
            ast.parse(text.replace(bug.right, bug.wrong), bug.name)


@pytest.mark.skipif(not shutil.which("g++"), reason="no g++ on this machine")
def test_the_bugs_in_cpp_compile(tmp_path: Path) -> None:
    """All are planted at once and no code is generated, so this only takes seconds."""
    libraries = build.MIX, ROUNDS
    for library in libraries:
        shutil.copytree(library.source.parent, tmp_path, dirs_exist_ok=True)
    for bug in mutations.MUTATIONS:
        if not bug.file.endswith(".py"):
            copy = tmp_path / Path(bug.file).name
            text = copy.read_text()
            assert text.count(bug.right) == 1, f"overlaps an earlier bug: {bug}"
            copy.write_text(text.replace(bug.right, bug.wrong))
    for library in libraries:
        command = ["g++", "-fsyntax-only", *build.FLAGS, *library.flags, library.source.name]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("test", sorted({bug.test for bug in mutations.MUTATIONS}))
def test_a_test_passes_without_a_bug_and_fails_with_each_of_its_bugs(test: str) -> None:
    if test.startswith(mutations.EMULATED) and (reason := process.missing_requirement()):
        pytest.skip(reason)
    assert not mutations.is_found(None, test)
    bugs = [bug for bug in mutations.MUTATIONS if bug.test == test]
    assert [bug.name for bug in bugs if not mutations.is_found(bug, test)] == []
