"""`teleport-bench kernels` times a user's own cases, and keeps what has finished."""

import json
import os
import signal
import subprocess
import sys

import pandas as pd
import pytest
import torch
from systems import needs_posix

import teleport_bench as tb
from teleport_bench.cli import INTERRUPTED
from teleport_bench.cli.kernel_cases import chosen_cases
from teleport_bench.cli.parser import build_parser
from teleport_bench.cli.speed import _with_later_races


def cases_of(*words):
    return chosen_cases(build_parser().parse_args(["kernels", *words]), torch.device("cpu"))


def test_each_combination_is_one_case():
    shapes = "--shape", "64x25450", "64 × 25,450", "--shape", "8X1_000"
    cases = cases_of(*shapes, "--topology", "ring", "star", "--op", "fused_teleport", "consensus")
    assert [
        (case["shape"], case["op"], case["graph"], case["matrix"].n_rows) for case in cases
    ] == [
        ((64, 25450), "sgd_mix", "ring", 8),
        ((64, 25450), "sgd_mix", "star", 8),
        ((64, 25450), "consensus", "-", 64),
        ((8, 1000), "sgd_mix", "ring", 8),
        ((8, 1000), "sgd_mix", "star", 8),
        ((8, 1000), "consensus", "-", 8),
    ]


@pytest.mark.parametrize(
    ("text", "choice"),
    [
        *((name, name) for name in ("base", "base-3", "complete", "dynamic_regular")),
        ('{ name = "random_regular", degree = 6 }', {"name": "random_regular", "degree": 6}),
        ('{ name = "graph", edges = "edges.csv" }', "ring"),
    ],
)
def test_a_topology_is_that_of_a_suite(text, choice, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "edges.csv").write_text("".join(f"{i},{(i + 1) % 130}\n" for i in range(130)))
    (case,) = cases_of("--shape", "130x4", "--op", "sgd_mix", "--topology", text)
    torch.testing.assert_close(case["matrix"].dense(), tb.topology(choice, 130).matrix(0))


@pytest.mark.parametrize(
    ("words", "message"),
    [
        *(
            (("--shape", text), "as in --shape 64x25450")
            for text in ("64", "0x5", "8x2,5", "2x3x4")
        ),
        (("--shape", "1000000x1000000000"), "choose a smaller one"),
        (("--topology", "rign"), "ring"),
        (
            (
                "--topology",
                '{name = "random_regular", degree = 3}',
                "--shape",
                "56x4",
                "--op",
                "teleport_mix",
            ),
            "7 of the 56",
        ),
        (("--op", "mix"), "gossip_mix"),
        (("--dtype", "int8"), "float32"),
        (("--json", "x.json", "--op", "sgd_mix"), "--op has no effect"),
    ],
)
def test_a_wrong_case_is_refused_at_once(bench, tmp_path, words, message):
    done = bench("kernels", *words, "--out", tmp_path)
    assert (done.code, [*tmp_path.iterdir()]) == (2, [])
    assert message in done.err


def test_own_cases_have_a_time_a_bandwidth_and_two_ratios(bench, tmp_path):
    cases = "--shape", "40x33", "1x1", "--topology", "star", "--dtype", "float64", "float16"
    done = bench("kernels", *cases, "--scale", "small", "--out", tmp_path)
    assert done.code == 0, done.err
    assert "torch.compile was left out" in done.out
    (path,) = tmp_path.glob("kernels/*-partial/benchmark.csv")
    frame = pd.read_csv(path)
    assert frame["who"].value_counts().to_dict() == {"teleport_kernels": 20, "eager": 20}
    assert (frame[["seconds", "gb_per_s", "times_copy"]] > 0).all(axis=None)
    assert (frame.query("who == 'eager'")["times_ours"] > 0).all()


def test_only_a_whole_race_replaces_an_earlier_one():
    def file(stage, groups):
        return {"benchmarks": [{"group": group, "stage": stage} for group in groups]}

    joined = _with_later_races(file(1, "aabbcc"), file(2, "aab"))
    assert joined["benchmarks"] == file(2, "aa")["benchmarks"] + file(1, "bbcc")["benchmarks"]


@needs_posix
def test_ctrl_c_reports_the_finished_cases(tmp_path):
    command = [sys.executable, "-m", "teleport_bench", "kernels", "--out", tmp_path]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    variables = os.environ | {"PYTHONUNBUFFERED": "1"}
    with subprocess.Popen(
        [*command, "--scale", "small"], env=variables, process_group=0, **pipes
    ) as process:
        shown = ""
        while "." * 6 not in shown and (letter := process.stdout.read(1)):
            shown += letter
        os.killpg(process.pid, signal.SIGINT)
        _, said = process.communicate()
    assert process.returncode == INTERRUPTED, said
    assert "the cases that had finished" in said
    (path,) = tmp_path.glob("kernels/*-partial/benchmark.csv")
    assert len(pd.read_csv(path)) >= 6


def test_a_wrong_result_is_kept_with_the_machine_and_not_timed(bench, tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(
        "from teleport_kernels.backends import cpu\n"
        "cpu.repeater = lambda *_: lambda *_: True  # only the first call computes anything\n"
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    case = "--shape", "4x1000", "--topology", "ring", "--op", "gossip_mix"
    done = bench("kernels", *case, "--device", "cpu", "--out", tmp_path)
    (path,) = tmp_path.glob("kernels/*-partial/*")
    assert (done.code, str(path) in done.err) == (1, True)
    machine, failure, *_ = map(json.loads, path.read_text().splitlines())
    assert machine["machine"]["torch"] == torch.__version__
    assert "not equal" in failure["error"]
