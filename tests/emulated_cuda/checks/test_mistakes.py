"""Mistakes that only users of a GPU can make get an error that says what is wrong."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

import teleport_bench as tb
import teleport_kernels as tk
from emulated_cuda.checks.comparison import small_run
from teleport_bench.problems.adapted import adapted
from teleport_kernels.backends import cpu

pytestmark = pytest.mark.gpu


def test_a_device_that_does_not_exist() -> None:
    with pytest.raises(tb.UserError, match=r"'cuda:2' does not exist: .* finds 2 CUDA devices"):
        tb.run(small_run(), "cuda:2")


@pytest.mark.parametrize(("device", "gpus"), [("cuda", 2), ("cuda:1", 1)])
def test_more_processes_than_gpus(
    device: str,
    gpus: int,
    bench: Callable[..., Any],
    write: Callable[..., Path],
    texts: dict[str, str],
    tmp_path: Path,
) -> None:
    options = "--out", tmp_path, "--device", device, "--executor", "processes:3"
    done = bench("run", write(texts["tiny"]), *options)
    assert done.code != 0
    assert f"3 processes need a GPU each, but there are {gpus}" in done.err


def test_a_topology_whose_matrix_is_on_the_gpu() -> None:
    @tb.TOPOLOGIES.register("on_the_gpu")
    def on_the_gpu(n_nodes: int) -> tb.Topology:
        """No edges."""
        return tb.Topology([tk.Mixing.identity(n_nodes).to("cuda")])

    with pytest.raises(tb.UserError, match=r"W is on cuda:0, expected the CPU"):
        tb.run(small_run(topology="on_the_gpu"))


def test_the_cpu_backend_for_tensors_on_the_gpu() -> None:
    x = torch.ones(2, 3, device="cuda")
    mixing = tk.Mixing.identity(2).to("cuda")
    with pytest.raises(ValueError, match="is for CPU tensors, got tensors on cuda:0"):
        tk.gossip_mix(x, mixing, backend="cpu")
    with pytest.raises(ValueError, match="needs tensors on the CPU, got them on cuda:0"):
        cpu.prepare(x, mixing, x)


@pytest.mark.parametrize(
    ("rows", "device", "message"), [(3, "cuda", "rows"), (2, "cpu", "cpu"), (2, "cuda:1", "cuda:1")]
)
def test_a_matrix_that_does_not_fit(rows: int, device: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        tk.gossip_mix(torch.ones(2, 3, device="cuda"), tk.Mixing.identity(rows).to(device))


def test_an_error_of_a_loss_that_has_nothing_to_do_with_devices_is_kept() -> None:
    loss = adapted(torch.matmul)
    with pytest.raises(RuntimeError, match="shapes cannot be multiplied"):
        loss(torch.ones(2, 3, device="cuda"), torch.ones(2, 3, device="cuda"))
