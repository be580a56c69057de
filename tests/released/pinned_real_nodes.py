"""What `measure`, `launch` and `tb.Node` stored, as values that JSON can hold."""

from __future__ import annotations

import shutil
from pathlib import Path

import torch
from pinned_results import Values, command, content_of, frozen_module, numbers_of

import teleport_bench as tb
from teleport_bench.distributed.threads import Mailboxes, ThreadWire


def measured_files(release: Path) -> Values:
    """Run the suite that `measure` wrote, and launch a method with its tuned step size."""
    shutil.copytree(release / "measured", ".", dirs_exist_ok=True)
    command("run", "ours-measured.toml", "--device", "cpu")
    command("launch", "ours-measured.toml", "--method", "D-SGD", "--processes", 2)
    launched = tb.load_results("results/ours-measured-real").runs["objective_gap"].to_dict()
    return content_of(Path("results/ours-measured")) | {"launched": launched}


def launch_checkpoint(release: Path) -> Values:
    """Finish an interrupted `launch`. Its checkpoint is only used by the code that wrote it."""
    folder = shutil.copytree(release / "real", Path("out/real"))
    command("launch", "real.toml", "--out", "out", "--processes", 2)
    return content_of(folder)


def train_on_noise(folder: Path, rounds: int) -> Values:
    """Train on draws of torch's generator. There is one node, since threads would share it."""

    def train(wire: ThreadWire) -> Values:
        torch.manual_seed(0)
        module = frozen_module()
        node = tb.Node(module, wire=wire, checkpoints=folder, every=5, algorithm="dsgd", lr=0.05)
        began = node.round
        while node.round < rounds:
            x = (torch.rand(8, 3) < 0.5).float()
            node.step(lambda x=x: (module(x) - x[:, :1]).square().mean())
        node.close()
        return {"began": began} | numbers_of({"x": node.flat()})

    return Mailboxes(1).together(train)[0]


def node_generators(release: Path) -> Values:
    """Resume a node from a checkpoint that has the state of torch's generator."""
    return train_on_noise(shutil.copytree(release / "nodes/noise", Path("nodes")), 9)
