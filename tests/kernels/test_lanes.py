"""Every backend passes the same tests, each in a separate process, which isolates TRITON_INTERPRET
and the damage of a wrong kernel."""

from __future__ import annotations

import importlib.util
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import handful
import pytest
import torch
from forked import call_in_a_process

from teleport_kernels.catalog import OPS

HERE = Path(__file__).parent
HAS_TRITON = importlib.util.find_spec("triton") is not None
needs_triton = pytest.mark.skipif(not HAS_TRITON, reason="the package triton is missing")
needs_gpu = pytest.mark.skipif(not torch.cuda.is_available(), reason="no CUDA device")

LANES = {
    "cpu without a compiler": {"TELEPORT_KERNELS_BACKEND": "cpu", "TEST_CPP": "missing"},
    "reference": {"TELEPORT_KERNELS_BACKEND": "reference"},
    "interpreter": {"TELEPORT_KERNELS_BACKEND": "triton", "TRITON_INTERPRET": "1"},
    "cuda": {"TEST_DEVICE": "cuda"},
}
BACKENDS = {
    "cpu without a compiler": "cpu reference",
    "reference": "reference",
    "interpreter": "triton",
    "cuda": "triton",
}
"""The backends that a call passes through in each lane."""


def in_a_process(
    *command: str | Path, lane: str = "", timeout: float = 600, **environment: str
) -> subprocess.CompletedProcess[str]:
    clean = {k: v for k, v in os.environ.items() if not k.startswith(("TRITON", "TELEPORT_KERN"))}
    return subprocess.run(
        [sys.executable, *map(str, command)],
        env=clean | LANES.get(lane, {}) | environment,
        capture_output=True,
        text=True,
        timeout=timeout,
        check=False,
    )


@pytest.mark.parametrize(
    "lane",
    [
        "cpu without a compiler",
        "reference",
        pytest.param("interpreter", marks=needs_triton),
        pytest.param("cuda", marks=[pytest.mark.gpu, needs_triton, needs_gpu]),
    ],
)
def test_every_property_holds_in_the_lane(lane: str) -> None:
    quiet = ("-W", "ignore::RuntimeWarning", "-p", "no:cacheprovider", "-p", "no:xdist")
    command = "-m", "pytest", "-q", *quiet, HERE / "test_ops.py"
    done = in_a_process(*command, lane=lane, TEST_BACKENDS=BACKENDS[lane])
    assert done.returncode == 0, done.stdout[-5000:] + done.stderr


def test_a_handful_of_mixes_has_the_reference_s_bits_in_cpp(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # else all of the memory between rows that lie far apart would be written
    monkeypatch.setattr(torch.utils.deterministic, "fill_uninitialized_memory", False)
    assert [*handful.wrong("cpu")] == []


def mix_in_the_interpreter() -> None:
    os.environ |= LANES["interpreter"]  # Triton reads it when it is imported
    assert [*handful.wrong("triton")] == []


@needs_triton
def test_a_handful_of_mixes_has_the_reference_s_bits_in_triton() -> None:
    call_in_a_process(mix_in_the_interpreter)


@needs_triton
@pytest.mark.parametrize(
    "target",
    [
        pytest.param("sm_75", marks=pytest.mark.slow),
        pytest.param("sm_80", marks=pytest.mark.slow),
        "sm_90",
        pytest.param("sm_100", marks=pytest.mark.slow),
        pytest.param("sm_120", marks=pytest.mark.slow),
        pytest.param("gfx942", marks=pytest.mark.slow),
    ],
)
def test_every_kernel_compiles_to_the_required_machine_code(target: str) -> None:
    done = in_a_process(HERE / "compile_lane.py", target)
    assert done.returncode == 0, done.stderr
    facts: list[dict[str, Any]] = [json.loads(line) for line in done.stdout.splitlines()]
    assert {row["op"] for row in facts} == OPS.keys()
    for row in facts:
        check(row)


def check(row: dict[str, Any]) -> None:
    """Check the machine code of a kernel against the requirements of the design."""
    assert row["wide"] >= row["row_accesses"], f"rows are not read 16 bytes at a time: {row}"
    assert row["spills"] == 0, f"registers spill to memory: {row}"
    stepping = row.get("stepping", False)  # as rows are read
    most_registers = 255 if stepping else 128
    if (row["target"], row["op"]) == ("gfx942", "sgd_mix") and row["graph"].startswith("complete"):
        most_registers = 170  # a known weakness on AMD, where fewer programs fit than intended
    assert row["registers"] <= most_registers, f"too few programs fit: {row}"
    if "each" in row:
        assert not row["late"], f"a thread reads after it has written: {row}"
        enough = 0.7 * row["reads"] if row["closed"] else min(4, row["reads"])
        is_wide = row["dtype"] == "fp64" and row["graph"] in ("1 complete 15", "8 complete 1")
        if is_wide or (row["target"], row["graph"]) == ("sm_80", "identity 64"):
            enough = 3  # a known weakness: the assembler has run out of registers
        lacks_bf16 = stepping and (row["target"], row["dtype"]) == ("sm_75", "bf16")
        if lacks_bf16:  # a T4 has no instruction that rounds to it
            enough = 0.5 * row["reads"]
        assert row["before"] >= enough, f"a thread waits for each neighbour: {row}"
        most = 25 if lacks_bf16 else 21 if stepping else 5.9
        if row["dtype"] == "fp64":  # half as many values an access
            most *= 1.7 if row["target"] == "sm_120" else 1.6
        if row["graph"] == "1 complete 1" and row["dtype"] in ("bf16", "fp16"):
            most += 1  # a single node bears the whole cost of the loop
        assert row["each"] <= most, f"too much is computed: {row}"
    if row["op"] != "consensus" or row["target"] != "gfx942":  # AMD divides by multiply-adds
        assert row["fused"] == 0, f"a multiply-add rounds once: {row}"


@pytest.mark.slow
@needs_triton
def test_every_size_of_a_launch_compiles_to_the_required_machine_code() -> None:
    done = in_a_process(HERE / "compile_lane.py", "--every", "sm_90", timeout=3600)
    assert done.returncode == 0, done.stderr
    for line in done.stdout.splitlines():
        check(json.loads(line))
