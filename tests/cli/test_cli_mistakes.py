"""Mistakes in commands and their input are explained, and leave no files."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

Texts = dict[str, str]


Words = list[str]


COMMANDS: dict[str, tuple[list[str], Words]] = {
    "a scale that there is not": (
        ["run", "{suite}", "--scale", "tiny"],
        ["invalid choice: 'tiny'"],
    ),
    "data that are a file": (["run", "{suite}", "--data", "{suite}"], ["--data needs a folder"]),
    "data that are not there": (["run", "{suite}", "--data", "{no}"], ["is not a folder"]),
    "a compile mode": (["run", "{suite}", "--compile", "maybe"], ["invalid choice: 'maybe'"]),
    "a profile that is a folder": (
        ["run", "{suite}", "--profile", "{here}"],
        ["cannot write the trace to {here}: Is a directory; choose another file"],
    ),
    "two suites": (["run", "{suite}", "{suite}"], ["unrecognized arguments"]),
    "a results folder for a suite": (["run", "{here}/out/suite/suite.json"], ["unknown suite"]),
    "a text for a suite": (
        ["run", "{here}/notes.toml"],
        ["notes.toml is not TOML: ", "at line 2,"],
    ),
    "a name that no file can have": (["run", "a\0b.toml"], ["cannot read suite", "embedded null"]),
    "a report into a file": (["report", "{suite}", "--out", "{suite}"], ["has no results"]),
    "a report at another scale": (["report", "{suite}", "--scale", "small"], ["has no results"]),
    "a theory of too many nodes": (["theory", "--nodes", "100000000"], ["nodes.0", "1048576"]),
    "a theory of words": (["theory", "--sigma2", "big"], ["sigma2: ", "number", "got 'big'"]),
    "a theory of no number": (["theory", "--zeta2", "nan"], ["zeta2: ", "finite", "got nan"]),
    "a theory into a file": (["theory", "--nodes", "4", "--out", "{suite}"], ["cannot write"]),
    "a plugin that is a folder": (
        ["list", "--plugin", "{here}"],
        ["a plugin must be a Python file"],
    ),
    "a suite that is not there": (["run", "{no}.toml"], ["cannot read suite {no}.toml: No such"]),
    "an unknown suite": (
        ["run", "demmo"],
        ["unknown suite 'demmo'; did you mean 'demo'?", ".toml"],
    ),
    "more nodes than samples": (
        ["run", "{here}/digits.toml", "--set", "grid.nodes=[4,2000]"],
        ["1079 training samples", "2000 nodes", "use at most 1079 nodes"],
    ),
    "one node that differs from others": (
        ["run", "{here}/single.toml"],
        ["a single node cannot have heterogeneity", "zeta2 = 0"],
    ),
    "an unknown command": (["rnu"], ["rnu", "run"]),
    "an unknown option": (["run", "demo", "--rnuds"], ["--rnuds"]),
    "no suite": (["run"], ["SUITE"]),
    "data of a name too long": (["run", "demo", "--data", "x" * 300], ["x" * 300]),
    "results of a name too long": (["report", "demo", "--out", "x" * 300], ["x" * 300]),
    "the GPU of a Mac": (["run", "{suite}", "--device", "mps"], ["not supported", "--device cpu"]),
    "the device of another machine": (["env", "--device", "gpu"], ["unknown device 'gpu'"]),
    **{
        f"the device {device!r}": (
            ["run", "{suite}", "--device", device],
            [f"unknown device '{device}'", "cpu, cuda"],
        )
        for device in ("cpu:x", "", "cuda:-1", "cuda:²", "tpu")
    },
    "no samples of a benchmark": (["kernels", "--json", "{no}"], ["is not what `pytest suites/"]),
    "other JSON for a benchmark": (["rounds", "--json", "{here}/x.json"], ["AttributeError"]),
    "a benchmark on no device": (["kernels", "--device", "gpu"], ["unknown device 'gpu'"]),
}


@pytest.mark.parametrize(("arguments", "words"), COMMANDS.values(), ids=COMMANDS)
def test_a_mistake_in_a_command_is_explained(
    texts: Texts,
    write: Callable[..., Path],
    bench: Callable[..., Any],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    arguments: list[str],
    words: Words,
) -> None:
    monkeypatch.chdir(tmp_path)
    path = write(texts["tiny"])
    write(texts["digits"], "digits")
    write(texts["tiny"].replace("[4, 6]", "[1]").replace("[1, 2]", "[1]"), "single")
    (tmp_path / "notes.toml").write_text("# Notes\nA suite is a TOML file.\n")
    (tmp_path / "x.json").write_text('{"benchmarks": [], "machine_info": 3}')
    names = {"suite": str(path), "here": str(tmp_path), "no": str(tmp_path / "no")}
    before = sorted(tmp_path.rglob("*"))
    done = bench(*(argument.format(**names) for argument in arguments))
    assert done.code == 2
    for word in words:
        assert word.format(**names) in done.err
    assert sorted(tmp_path.rglob("*")) == before


def test_a_folder_of_suites_may_end_in_a_slash(bench: Callable[..., Any], tmp_path: Path) -> None:
    done = bench("report", "when/", "--out", tmp_path)
    assert f"{tmp_path / 'when'}" in done.err
    assert "has no results" in done.err


@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a GPU")
def test_cuda_without_a_gpu_is_refused_with_a_remedy(run, tiny) -> None:
    done = run(tiny, "--device", "cuda")
    assert done.code == 2
    assert "the device 'cuda' does not exist" in done.err
    assert "use --device cpu" in done.err


def test_all_mistakes_in_a_suite_are_reported_together(texts, write, run):
    text = texts["tiny"].replace("rounds = 8", "rounds = 0").replace("lr = 0.1", "lr = -1")
    path = write(text)
    lines = run(path).err.splitlines()
    assert sorted(lines) == sorted(set(lines))
    assert any("rounds" in line and str(path) in line for line in lines)
    assert any("lr" in line and str(path) in line for line in lines)


@pytest.mark.parametrize(
    "place",
    [
        ".",
        "tiny",
        "tiny/runs",
        "tiny/tables",
        "tiny/figures",
        "tiny/suite.json/folder",
        "tiny/index.html/folder",
    ],
)
def test_an_output_folder_that_cannot_be_written_is_refused(tmp_path, texts, write, run, place):
    path, out = write(texts["figures"]), tmp_path / "out"
    in_the_way = out / place
    in_the_way.parent.mkdir(parents=True, exist_ok=True)
    in_the_way.write_text("in the way")
    done = run(path)
    assert done.code == 2
    assert "cannot write" in done.err
    assert str(out) in done.err
    assert "--out" in done.err
    assert in_the_way.read_text() == "in the way"


def test_bad_input_shows_no_traceback_in_a_separate_process(tmp_path, texts, write):
    path = write(texts["tiny"].replace('"dsgd"', '"dsdg"'))
    done = subprocess.run(
        [sys.executable, "-m", "teleport_bench", "run", path, "--out", tmp_path / "out"],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 2
    assert "did you mean 'dsgd'?" in done.stderr
    assert "Traceback" not in done.stderr
    assert not (tmp_path / "out").exists()
