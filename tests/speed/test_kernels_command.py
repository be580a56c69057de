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
from teleport_bench.report.benchmarks.kernels import build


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


def test_own_cases_have_a_time_a_bandwidth_and_two_ratios(bench, tmp_path, monkeypatch):
    """Also if an installed plugin of pytest has an option --device, as pytest-playwright does."""
    (tmp_path / "other.py").write_text("def pytest_addoption(parser): parser.addoption('--device')")
    (package := tmp_path / "other-1.dist-info").mkdir()
    (package / "METADATA").write_text("Metadata-Version: 2.1\nName: other\nVersion: 1\n")
    (package / "entry_points.txt").write_text("[pytest11]\nother = other\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    cases = "--shape", "40x33", "1x1", "--topology", "star", "--dtype", "float64", "float16"
    done = bench("kernels", *cases, "--scale", "small", "--out", tmp_path)
    assert done.code == 0, done.err
    assert "torch.compile was left out" in done.out
    assert "backend cpu" in " ".join(done.out.split())
    (path,) = tmp_path.glob("kernels/*-partial/benchmark.csv")
    frame = pd.read_csv(path)
    assert frame["who"].value_counts().to_dict() == {"teleport_kernels": 20, "eager": 20}
    assert (frame[["seconds", "gb_per_s", "times_copy"]] > 0).all(axis=None)
    assert (frame.query("who == 'eager'")["times_ours"] > 0).all()


def test_without_the_cpp_each_table_begins_with_the_cause(bench, tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(
        "from teleport_kernels import build\nbuild.level = lambda: 'another processor'\n"
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    case = "--shape", "4x100", "--op", "gossip_mix", "--scale", "small"
    assert bench("kernels", *case, "--device", "cpu", "--out", tmp_path).code == 0
    (path,) = tmp_path.glob("kernels/*-partial/tables/*.md")
    top, _, rest = path.read_text("utf-8").partition("|")
    assert "in place of our kernels, since the C++ is missing" in top
    assert "backend cpu without its C++" in rest


def test_a_case_on_the_chip_is_compared_with_the_scratch():
    case = {"op": "sgd_mix", "variant": "teleport", "graph": "ring", "dtype": "float32"}
    case |= {"who": "teleport_kernels", "backend": "triton", "rows": 16, "params": 100}
    case |= {"chosen": True, "seconds": 2e-6, "gb_per_s": 16, "scratch_seconds": 3e-6}
    for name, ratio in {"times_copy": 3.0, "scratch_times_ours": 1.5}.items():
        case |= {name: ratio, f"{name}_range": [ratio, ratio]}
    (_, table), _ = build(pd.DataFrame([case]), {"gpu": "T4", "torch": "2", "triton": "3"})
    assert table.rows == [["sgd_mix, teleport", "ring", "16 x 100", "float32", "3.00", "1.50"]]
    assert table.notes[0].startswith("T4; torch 2; backend triton 3.")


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
    (path,) = tmp_path.glob("kernels/*-partial/[!.]*")
    assert (done.code, str(path) in done.err) == (1, True)
    machine, failure, *_ = map(json.loads, path.read_text().splitlines())
    assert machine["machine"]["torch"] == torch.__version__
    assert "not equal" in failure["error"]


def test_a_trial_spares_the_measurement_and_names_only_our_code(tmp_path, bench, monkeypatch):
    project = tmp_path / "private-project"
    project.mkdir()
    monkeypatch.chdir(project)
    git = ["git", "-c", "user.name=a", "-c", "user.email=a@example.org"]
    subprocess.run([*git, "init", "-q", "-b", "unpublished-idea"], check=True)
    subprocess.run([*git, "commit", "-q", "--allow-empty", "-m", "Begin"], check=True)
    (project / "ledger.py").write_text("raise SystemExit('a file of the user was executed')")
    words = [
        "kernels",
        "--device",
        "cpu",
        "--scale",
        "small",
        "--shape",
        "4x64",
        "--op",
        "gossip_mix",
        "--out",
        "out",
    ]
    assert bench(*words).code == 0

    (samples,) = project.glob("out/kernels/*/benchmark.json")
    assert samples.parent.name.endswith("-small-partial")
    content = json.loads(samples.read_bytes())
    assert content["commit_info"]["version"] == tb.__version__
    assert "private-project" not in str(content)
    assert "unpublished-idea" not in str(content)

    assert bench("kernels", "--json", samples, "--out", "again").code == 0
    assert [path.name[-6:] for path in project.glob("again/kernels/*")] == ["-small"]

    (samples.parent / "tables/mine.md").write_text("my own table")
    done = bench(*words)
    assert "did not write" in done.err
    assert "Timing" not in done.out
