"""pytest-benchmark gets the time of one call, and its options work on the benchmarks.

A made-up clock replaces the real one, so that no test depends on the speed of the machine.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
CASE = "gossip_mix-ring-64x25450-float32"

CLOCK = """
import os, sys
sys.path.append("suites/bench")
import kernel_rivals
import teleport_kernels as tk
from teleport_kernels import roofline

now = 0.0

def taking(variable, mix=tk.gossip_mix):
    def call(*arguments, **options):
        global now
        now += float(os.environ[variable])
        return mix(*arguments, **options)
    return call

def seconds(call, device, repeat=1):
    began = now
    for _ in range(repeat):
        call()
    return (now - began) / repeat or 1e-3

rival = taking("OTHER_SECONDS")
kernel_rivals.gossip = lambda i: {"made up": lambda: lambda out: rival(i.x, i.mixing, out)}
tk.gossip_mix, roofline.seconds = taking("KERNEL_SECONDS"), seconds
"""


@pytest.fixture
def start(tmp_path):
    """Start pytest in the checkout, where our gossip and its rival take the given seconds."""
    (tmp_path / "made_up_clock.py").write_text(CLOCK)

    def start(*words, kernel=3e-4, other=7e-4):
        variables = {k: v for k, v in os.environ.items() if not k.startswith("PYTEST_")}
        variables |= {"PYTHONPATH": str(tmp_path), "OMP_NUM_THREADS": "1"}
        variables |= {"KERNEL_SECONDS": str(kernel), "OTHER_SECONDS": str(other)}
        command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider"]
        command += ["-p", "made_up_clock", f"--benchmark-storage={tmp_path / 'saved'}", *words]
        done = subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, text=True)
        return done.returncode, done.stdout + done.stderr

    return start


def test_saved_times_are_of_one_call_and_only_a_slower_kernel_fails(start, tmp_path):
    case = "--benchmark-only", "-k", CASE
    code, text = start(*case, "--benchmark-autosave", "--benchmark-min-rounds=17")
    assert code == 0, text
    assert f"benchmark '{CASE}': 2 tests" in text
    (path,) = tmp_path.glob("saved/*/*.json")
    ours, rival = json.loads(path.read_text())["benchmarks"]
    for entry, seconds in ((ours, 3e-4), (rival, 7e-4)):
        assert entry["extra_info"]["calls_a_round"] > 1
        assert entry["stats"]["rounds"] == 17
        assert entry["stats"]["median"] == entry["extra_info"]["seconds"] == pytest.approx(seconds)
    assert rival["extra_info"]["times_ours"] == pytest.approx(7 / 3, rel=1e-4)

    compare = *case, "-m", "not rival", "--benchmark-compare", "--benchmark-compare-fail=min:50%"
    code, text = start(*compare, other=21e-4)
    assert code == 0, text
    code, text = start(*compare, kernel=9e-4)
    assert code != 0
    assert "Performance has regressed" in text


def test_the_standard_set_keeps_its_names(start):
    _, text = start("--benchmark-only", "--collect-only", "--device", "cpu")
    assert "teleport_kernels: backend cpu on the CPU" in text
    names = {line for line in text.splitlines() if "::" in line}
    assert names == set(Path(__file__).with_name("standard_set.txt").read_text().splitlines())


def test_disabled_benchmarks_are_only_checked(start):
    code, text = start(
        "suites/bench", "-m", "standard", "-k", f"{CASE} or ring-16-", "--benchmark-disable"
    )
    assert code == 0, text
    assert "4 passed" in text
    assert "Median" not in text


def test_plain_pytest_collects_the_quick_tests_and_no_benchmark(start):
    code, text = start("--collect-only")
    assert code == 0, text
    assert "tests/kernels/test_ops.py" in text
    assert "suites/bench" not in text
    assert "tests/test_wheel.py" not in text


def test_a_numbered_gpu_has_the_cases_of_any_gpu(start):
    _, text = start("suites/bench/test_kernels.py", "--collect-only", "--device=cuda:1")
    assert "gossip_mix-ring-64x1048576-float32-teleport_kernels" in text
