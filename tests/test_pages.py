"""The pages of docs/ work as described: files, commands and programs, in the order of each page."""

from __future__ import annotations

import re
import shlex
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from teleport_bench.core import plugins
from teleport_bench.suite.catalog import built_in

DOCS = Path(__file__).parents[1] / "docs"
PAGES = ["start", "run", "tables", "figures", "claims", "tune", "costs", "conditions", "convex"]
PAGES += ["asynchronous", "measure"]
"""Other pages have their own tests: extend, modules, python, data, cluster, nodes, recipes and
benchmark.
"""

FIRST_SUITE = re.findall(
    r"```toml\n(# my-suite.*?)```", (DOCS / "start.md").read_text(), re.DOTALL
)[0]
"""The suite that the reader of docs/start.md has written, and that other pages extend."""

SUITE = """
title = "Small"
[run]
nodes = 4
rounds = 5
lr = 0.1
problem = { name = "quadratic", dim = 3 }
[[method]]
algorithm = "dsgd"
[[table]]
name = "gap"
values = ["objective_gap"]
"""
"""A small suite in place of the demo."""


@pytest.fixture(autouse=True)
def _as_before(monkeypatch: pytest.MonkeyPatch, restored: None) -> None:  # noqa: ARG001
    monkeypatch.setattr(plugins, "LOADED", {})


@pytest.mark.parametrize(
    "name", [PAGES[0], *(pytest.param(page, marks=pytest.mark.extended) for page in PAGES[1:])]
)
def test_the_commands_and_programs_of_a_page_work(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bench: Callable[..., Any]
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "demo.toml").write_text(SUITE)
    (tmp_path / "my-suite.toml").write_text(_quick(FIRST_SUITE))
    shutil.copytree(DOCS.parent / "results/paper/fig4", tmp_path / "results/paper/fig4")
    for folder in ("out", "results"):
        assert bench("run", "demo.toml", "--out", folder).code == 0
    done = 0
    for language, block in re.findall(
        r"^```(\w+)\n(.*?)^```", (DOCS / f"{name}.md").read_text(), re.DOTALL | re.MULTILINE
    ):
        if match := re.match(r"# (more of )?([\w-]+\.(?:py|toml))\n", block):
            with (tmp_path / match[2]).open("a" if match[1] else "w") as file:
                file.write(_quick(block))
        elif language == "python":
            exec(compile(block, f"{name}.md", "exec"), {})
        elif language == "sh":
            for line in block.splitlines():
                if line.startswith("teleport-bench"):
                    line = re.sub(
                        r"--only \S+",
                        "--only gap",
                        re.sub(" (demo|versus/quick) ", " demo.toml ", line),
                    )
                    words = shlex.split(line, comments=True)[1:]
                    outcome = bench(*words)
                    assert outcome.code == 0, (line, outcome.err)
                    done += 1
    assert done
    if name == "start":
        figure = (tmp_path / "results/my-suite/figures/own-models.svg").read_text()
        assert "Two gossips" in figure


def test_the_start_page_links_to_all_other_pages() -> None:
    index = (DOCS / "start.md").read_text().partition("## Where to go from here")[2]
    linked = set(re.findall(r"\]\(([\w/]+\.md)\)", index))
    pages = {path.relative_to(DOCS).as_posix() for path in DOCS.rglob("*.md")}
    assert linked == pages - {"start.md"}


def test_the_readme_of_the_suites_describes_all_built_in_suites() -> None:
    readme = (DOCS.parent / "suites" / "README.md").read_text()
    assert set(re.findall(r"^\| `([\w/-]+)` \|", readme, re.MULTILINE)) == set(built_in())
    for program in re.findall(r"`(suites/\S+\.py)`", readme):
        assert (DOCS.parent / program).is_file(), program


def _quick(suite: str) -> str:
    """Return a suite with 10 rounds and one seed."""
    quick = re.sub(r"^rounds = .*", "rounds = 10", suite, flags=re.MULTILINE)
    return re.sub(r"^seed = .*", "seed = [0]", quick, flags=re.MULTILINE)
