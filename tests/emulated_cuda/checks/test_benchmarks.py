"""The benchmarks time what their tables say, also where Triton cannot run."""

from __future__ import annotations

import importlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pandas as pd
import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from emulated_cuda.checks.comparison import small_run
from emulated_cuda.device.graphs import counts
from emulated_cuda.process import ROOT
from teleport_kernels.roofline import copier

pytestmark = pytest.mark.gpu

FUSED_TELEPORT = "--shape", "8x72", "--op", "fused_teleport", "--scale", "small"


@pytest.mark.slow
def test_one_run_compares_the_chip_with_the_scratch(
    bench: Callable[..., Any], tmp_path: Path
) -> None:
    done = bench("kernels", "--device", "cuda", *FUSED_TELEPORT, "--out", tmp_path)
    assert done.code == 0, done.err
    (folder,) = tmp_path.glob("kernels/*")
    ours = pd.read_csv(folder / "benchmark.csv").set_index("who").loc["teleport_kernels"]
    assert (ours["strategy"], ours["scratch_times_ours"] > 0) == ("on_chip", True)
    for name in ("times", "chip-or-scratch"):
        table = (folder / "tables" / f"{name}.md").read_text()
        assert "Emulated CUDA device" in table
        assert "backend triton" in table
        assert "WARNING" not in table


@pytest.mark.slow
def test_without_a_compiler_the_table_begins_with_the_cause(
    bench: Callable[..., Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CC", str(tmp_path / "missing"))
    monkeypatch.setenv("TRITON_CACHE_DIR", str(tmp_path))
    done = bench("kernels", "--device", "cuda", *FUSED_TELEPORT, "--out", tmp_path)
    assert done.code == 0, done.err
    (path,) = tmp_path.glob("kernels/*/tables/*.md")
    top, _, rest = path.read_text().partition("|")
    assert "in place of our kernels, since Triton fails" in top
    assert "backend reference" in rest


@pytest.mark.parametrize("n_values", [6, 7])
def test_the_copy_is_an_elementwise_kernel(n_values: int) -> None:
    called = []

    class Names(TorchDispatchMode):
        def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
            called.append(str(operator))
            return operator(*args, **kwargs or {})

    source, out = (torch.randn(n_values, device="cuda").bfloat16() for _ in range(2))
    copy = copier(source, out)
    with Names():
        copy()
    assert called == ["aten.mul.out"]
    assert torch.equal(out, source)


def test_timed_rounds_on_base_2_capture_no_graph(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(ROOT / "suites" / "bench")
    programs = importlib.import_module("round_programs")
    ours = programs.Ours(small_run(topology="base-2"), torch.device("cuda"))
    timer = programs.RoundTimer(ours, 4)
    before = counts.copy()
    for _ in range(3):
        timer()
    made = counts - before
    assert (made["captures"], made["replays"]) == (0, 3 * 5)
