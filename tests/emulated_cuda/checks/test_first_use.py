"""Runs finish where Triton is installed but cannot work, and resume in another process."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch

import teleport_bench as tb
import teleport_kernels as tk
from emulated_cuda import process
from emulated_cuda.checks.comparison import small_run
from emulated_cuda.checks.test_ops import circulant
from emulated_cuda.device import graphs
from teleport_bench.models.seeding import seeded
from teleport_kernels import backends

pytestmark = pytest.mark.gpu


def test_the_trial_chooses_triton_and_leaves_the_generator_alone(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(backends, "_defaults", {})
    before = torch.get_rng_state()
    assert backends.choose(torch.device("cuda", 0)) == "triton"
    assert torch.equal(torch.get_rng_state(), before)


def test_a_kernel_with_other_bits_is_not_used(monkeypatch: pytest.MonkeyPatch) -> None:
    from teleport_kernels.backends import triton

    expected = tb.run(small_run())
    mix = triton.mix

    def off_by_a_bit(x: Any, mixing: Any, out: Any, *rest: Any) -> None:
        mix(x, mixing, out, *rest)
        out.view(torch.int32)[0, 0] ^= 1

    monkeypatch.setattr(triton, "mix", off_by_a_bit)
    monkeypatch.setattr(backends, "_defaults", {})
    with pytest.warns(RuntimeWarning, match="does not have the bits of the reference") as warned:
        record = tb.run(small_run())
    assert [w.message for w in warned if "teleport_kernels" in str(w.message)] == [
        warned[0].message
    ]
    assert record.curves == expected.curves


def test_without_the_package_triton_a_run_warns_and_has_the_same_curves(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    expected = tb.run(small_run())
    monkeypatch.setattr(backends, "_has_triton", lambda: False)
    monkeypatch.setattr(backends, "_defaults", {})
    launches = graphs.counts["triton launches"]
    with pytest.warns(RuntimeWarning, match="pip install triton"):
        record = tb.run(small_run())
    assert graphs.counts["triton launches"] == launches
    assert record.curves == expected.curves


def test_a_first_use_during_a_capture_postpones_the_trial(monkeypatch: pytest.MonkeyPatch) -> None:
    """The trial waits for the device, which would spoil the user's capture."""
    monkeypatch.setattr(backends, "_defaults", {})
    mixing = tk.Mixing.from_dense(circulant(6, [0, 1, 3]))
    x = torch.randn(6, 72)
    arguments = x.cuda(), mixing.to("cuda")
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        result = tk.gossip_mix(*arguments)
    graph.replay()
    assert torch.equal(result.cpu(), tk.gossip_mix(x, mixing, backend="reference"))
    assert backends._defaults == {}
    tk.gossip_mix(*arguments)
    assert backends._defaults == {result.device: "triton"}


def test_a_full_device_does_not_count_against_triton(monkeypatch: pytest.MonkeyPatch) -> None:
    def run_out_of_memory(*_: Any, **__: Any) -> None:
        raise torch.OutOfMemoryError("CUDA out of memory")

    monkeypatch.setattr(backends, "_defaults", {})
    device = torch.device("cuda", 0)
    with monkeypatch.context() as full_device:
        full_device.setattr(tk.mixing.Table, "to", run_out_of_memory)
        with pytest.raises(torch.OutOfMemoryError):
            backends.choose(device)
    assert backends.choose(device) == "triton"


def test_a_module_whose_creation_initialises_cuda_is_seeded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Torch only lists the generators of the GPUs once CUDA has been used."""
    generators = torch.cuda.default_generators

    def initialise_and_draw() -> list[float]:
        torch.cuda.default_generators = generators
        return torch.rand(3, device="cuda").tolist()

    expected = seeded(initialise_and_draw, 5)
    monkeypatch.setattr(torch.cuda, "default_generators", ())
    assert seeded(initialise_and_draw, 5) == expected


FIRST_RUN = """
import os, sys, warnings
import teleport_bench as tb
from emulated_cuda.checks.comparison import small_run

if "no compiler" in sys.argv:
    os.environ["PATH"] = ""
    os.environ.pop("CC", None)
with warnings.catch_warnings(record=True) as warned:
    warnings.simplefilter("ignore")
    warnings.filterwarnings("always", "teleport_kernels")
    print(tb.run(small_run()).status, tb.run(small_run("d2")).status)
for warning in warned:
    print(warning.message)
"""


@pytest.mark.parametrize(
    ("machine", "cause"), [("no compiler", "C compiler"), ("sm_61", "requires .target sm_70")]
)
def test_runs_finish_with_one_warning(machine: str, cause: str, tmp_path: Path) -> None:
    variables = {"EMULATED_CUDA_SM": "61"}
    if machine == "no compiler":
        variables = {"TRITON_CACHE_DIR": str(tmp_path)}
    statuses, warning = process.run("-c", FIRST_RUN, machine, **variables).splitlines()
    assert statuses == "finished finished"
    assert "mixing on CUDA in plain torch" in warning
    assert cause in warning


TWO_FLEETS = """
import contextlib, pathlib, sys, torch
from emulated_cuda.checks.comparison import small_run
from teleport_bench.execution.runs import execute_fleet
from teleport_bench.record import checkpoint

checkpoint.EVERY = 0
folder, device, rounds = pathlib.Path(sys.argv[1]), torch.device("cuda"), []

def interrupt(tick):
    rounds.append(tick.round)
    if tick.round > 70:
        raise KeyboardInterrupt

if not any(folder.iterdir()):  # the first process: a fleet has loaded Triton before
    execute_fleet([small_run()], device, lambda _: None, True)
with contextlib.suppress(KeyboardInterrupt):
    execute_fleet([small_run(rounds=140, eval_every=35)], device, interrupt, True, folder, print)
print(rounds[0])
"""


def test_the_second_fleet_of_a_process_resumes_in_another(tmp_path: Path) -> None:
    assert process.run("-c", TWO_FLEETS, tmp_path) == "0\n"
    assert int(process.run("-c", TWO_FLEETS, tmp_path)) >= 64
