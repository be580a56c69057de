"""The commands that CI gives to our own programs are accepted. Runs are only planned."""

from __future__ import annotations

import re
import runpy
import shlex
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path, PurePosixPath
from typing import Any

import pytest
import release
import yaml

ROOT = Path(__file__).parents[1]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
OTHER_PROGRAMS = ("sed", "sudo", "uv", "pip")


def scripts() -> Iterator[str]:
    """Yield the shell scripts of the workflows and of cibuildwheel."""
    for path in sorted((ROOT / ".github/workflows").iterdir()):
        for job in yaml.safe_load(path.read_text("utf-8"))["jobs"].values():
            yield from (step["run"] for step in job["steps"] if "run" in step)
    yield PROJECT["tool"]["cibuildwheel"]["test-command"]


def commands() -> Iterator[list[str]]:
    """Yield the words of each command, with the program's name in place of the way to start it."""
    for script in scripts():
        for line in script.replace("\\\n", "").splitlines():
            program, *words = shlex.split(line, comments=True)
            if PurePosixPath(program).name == "python":
                program, *words = words[1:] if words[0] == "-m" else words
            if program == "make":
                yield from (["make.py", target] for target in words)
            else:
                yield [program.removeprefix(".venv/bin/"), *words]


def each_command_of(program: str) -> pytest.MarkDecorator:
    """Parametrise a test with the distinct arguments that CI gives to a program."""
    arguments = sorted({tuple(words) for name, *words in commands() if name == program})
    assert arguments, f"CI no longer starts {program}"
    return pytest.mark.parametrize("arguments", arguments, ids=" ".join)


@pytest.fixture
def plan(
    bench: Callable[..., Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Callable[..., None]:
    """Return a function that asserts that `teleport-bench` can plan a command."""
    monkeypatch.chdir(tmp_path)
    # timing a few rounds would take longer than the planning
    monkeypatch.setattr("teleport_bench.cli.dry_run.timed_seconds", lambda *_, **__: None)

    def plan(*arguments: str) -> None:
        done = bench(*arguments, "--dry-run")
        assert done.code == 0, done.err

    return plan


def test_every_program_is_tested_here_or_is_not_ours() -> None:
    programs = {program for program, *_ in commands()}.difference(OTHER_PROGRAMS)
    assert programs == {"make.py", "teleport-bench", "pytest", "tests/release.py"}


@each_command_of("teleport-bench")
def test_a_run_can_be_planned(arguments: tuple[str, ...], plan: Callable[..., None]) -> None:
    plan(*arguments)


@each_command_of("make.py")
def test_make_accepts_a_command(
    arguments: tuple[str, ...], plan: Callable[..., None], monkeypatch: pytest.MonkeyPatch
) -> None:
    make = runpy.run_path(str(ROOT / "make.py"))
    options = make["build_parser"]().parse_args(arguments)
    assert options.command in make["COMMANDS"]
    if options.command in ("bench", "paper"):
        action = make["COMMANDS"][options.command].action
        monkeypatch.setitem(action.__globals__, "run_bench", plan)
        action(options.arguments)
    else:
        assert not options.arguments, "nothing checks these arguments yet"


@each_command_of("pytest")
def test_pytest_accepts_its_options_and_finds_its_paths(
    arguments: tuple[str, ...], pytestconfig: pytest.Config
) -> None:
    options, unknown = pytestconfig._parser.parse_known_and_unknown_args(arguments)
    assert not unknown
    assert options.file_or_dir
    assert [path for path in options.file_or_dir if not (ROOT / path).exists()] == []


@each_command_of("tests/release.py")
def test_the_check_of_a_release_accepts_its_options_and_can_plan_its_run(
    arguments: tuple[str, ...], plan: Callable[..., None]
) -> None:
    assert release.build_parser().parse_args(arguments).dist == Path("dist")
    plan(*release.SHORT_DEMO)


def test_the_extras_that_ci_installs_exist() -> None:
    lists = re.findall(r"'\.\[(.*?)\]'", "\n".join(scripts()))
    extras = {extra for names in lists for extra in names.split(",")}
    assert "test" in extras
    assert extras <= PROJECT["project"]["optional-dependencies"].keys()
