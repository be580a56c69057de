"""Each suite in tests/bad_suites/ is refused with a place and a remedy, and leaves nothing behind.

Each file there is a suite with one mistake. Its first line is a comment with the line and the key
with which the message begins, and then its remedy; `..` stands for any text.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

SUITES = sorted((Path(__file__).parents[1] / "bad_suites").glob("*.toml"))


@pytest.mark.parametrize("path", SUITES, ids=lambda path: path.stem)
def test_a_bad_suite_is_refused_with_a_remedy_and_leaves_nothing_behind(
    path: Path, run: Callable[..., Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    expected = path.read_text().partition("\n")[0].removeprefix("# ")
    done = run(path)
    assert done.code == 2
    assert done.out == ""
    assert done.err.startswith(f"teleport-bench: {path}")
    said = done.err.removeprefix(f"teleport-bench: {path}").strip(" ,:\n")
    parts = re.split(r" ?\.\. ?", expected)
    assert re.fullmatch(".*".join(map(re.escape, [*parts, ""])), said), said  # one line
    assert len(said) < 1000
    assert not list(tmp_path.iterdir())
