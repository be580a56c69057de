"""The device "auto" keeps runs on the CPU if their gradients are computed there anyway."""

import pytest

import teleport_bench as tb
from teleport_bench.record import Store

pytestmark = pytest.mark.gpu

CONVEX = {"name": "least_squares", "data": "digits"}
SUITE = """
title = "Two problems"
method = [{ algorithm = "dsgd" }]
run = { nodes = 4, rounds = 2, lr = 0.1 }
grid = { problem = ["quadratic", { name = "least_squares", data = "digits" }] }
"""


def on_gpu(records):
    return {r.spec["problem"]["name"]: "CUDA" in r.made.environment["device"] for r in records}


@pytest.mark.parametrize("device", ["auto", "cuda"])
def test_a_convex_problem_only_gets_the_gpu_on_request(device):
    shared = {"algorithm": "dsgd", "nodes": 4, "rounds": 2, "lr": 0.1}
    specs = [tb.RunSpec(problem=problem, **shared) for problem in ("quadratic", CONVEX)]
    expected = {"quadratic": True, "least_squares": device == "cuda"}
    assert on_gpu(tb.run_fleet(specs, device)) == expected


@pytest.mark.usefixtures("undrawn")
@pytest.mark.parametrize("executor", ["local", "processes"])
def test_a_suite_says_so_and_does_the_same(executor, bench, write, tmp_path):
    command = "run", write(SUITE), "--out", tmp_path, "--executor", executor
    assert "The CPU, not the GPU, would execute 1 fleet" in bench(*command, "--dry-run").out
    assert "not the GPU" not in bench(*command, "--dry-run", "--device", "cuda").out
    done = bench(*command)
    assert done.code == 0, done.err
    records = Store(tmp_path / "tiny").read().values()
    assert on_gpu(records) == {"quadratic": True, "least_squares": False}
