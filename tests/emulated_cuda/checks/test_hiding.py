"""Tests without the mark `gpu` see no device, so that they pass on a machine that has one."""

import subprocess
import sys

import pytest
import torch

from teleport_bench.execution.device import pick_device


def test_an_unmarked_test_runs_on_the_cpu() -> None:
    assert pick_device("auto").type == "cpu"
    assert torch.cuda.device_count() == 0


def test_its_processes_do_too() -> None:
    program = "import torch; assert not torch.cuda.is_available()"
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.gpu
def test_a_marked_test_after_it_has_the_device() -> None:
    assert pick_device("auto").type == "cuda"
