"""Machines with other files are refused, and told what differs."""

import os
import re
import socket
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch

import teleport_bench as tb
from teleport_bench.core import plugins
from teleport_bench.distributed import agreement
from teleport_bench.distributed.agreement import advise_on_tcp, check_agreement
from teleport_bench.distributed.node_code import fingerprint_of_components
from teleport_bench.record.fingerprint import Fingerprint, differences

HOST = re.escape(socket.gethostname())


def test_all_processes_name_those_that_differ_and_in_what(together):
    def one(wire):
        run = {"the data": "ab"[wire.rank % 2] * 64, f"the module of {wire.rank}": "its own"}
        with pytest.raises(tb.UserError) as refusal:
            check_agreement(wire, Fingerprint(run), print)
        return str(refusal.value)

    (message,) = set(together(one, 4))
    expected = rf"processes 1, 3 on {HOST} differ from process 0 on {HOST} in the data: use .*"
    assert re.fullmatch(expected, message)


def test_other_libraries_only_get_a_note(together):
    notes = []

    def one(wire):
        platform = {"the version of torch": f"2.1{wire.rank}"}
        check_agreement(wire, Fingerprint({}, platform), notes.append)

    together(one, 2)
    (note,) = notes
    assert "the version of torch (2.11 there, 2.10 in process 0)" in note


@pytest.mark.parametrize(("value", "size"), [("1\n", 2), ("0\n", 2), (None, 2), ("1\n", 1)])
def test_slow_start_is_reported_and_never_changed(value, size, together, tmp_path, monkeypatch):
    setting = tmp_path / agreement.SLOW_START.name
    if value:
        setting.write_text(value)
    monkeypatch.setattr(agreement, "SLOW_START", setting)
    advice, *others = together(advise_on_tcp, size)
    assert not any(others)
    if (value, size) == ("1\n", 2):
        assert advice.endswith("sudo sysctl -w net.ipv4.tcp_slow_start_after_idle=0")
    else:
        assert advice is None
    assert setting.read_text() == value if value else not setting.exists()


ALGORITHM = '''
import teleport_bench as tb
from helper_of_nodes import FACTOR


@tb.ALGORITHMS.register("scaled")
class Scaled(tb.Algorithm):
    """D-SGD with a scaled gradient."""

    def step(self, state, r):
        return {"x": r.sgd_mix(state["x"], FACTOR * r.gradient(state["x"]), None)}
'''


@pytest.mark.parametrize(
    ("edited", "named"),
    [
        ("scaled.py", "the code of the algorithm 'scaled'; scaled.py"),
        ("helper_of_nodes.py", "the module helper_of_nodes"),
        ("factor_of_nodes.py", "the module factor_of_nodes"),
        ("data_of_nodes.py", None),
    ],
)
def test_a_node_compares_its_plugins_and_their_imports_only(edited, named, tmp_path):
    files = {
        "scaled.py": ALGORITHM,
        "helper_of_nodes.py": "from factor_of_nodes import FACTOR\n",
        "factor_of_nodes.py": "FACTOR = 1.0\n",
        "data_of_nodes.py": "TARGET = 1.0\n",
    }
    entries = tb.ALGORITHMS.entries()

    def on_machine(folder, files):
        folder.mkdir()
        for name, text in files.items():
            (folder / name).write_text(text)
        with pytest.MonkeyPatch.context() as patch:
            patch.syspath_prepend(folder)
            try:
                tb.load_plugin(folder / "scaled.py")
                __import__("data_of_nodes")
                spec = tb.RunSpec(algorithm="scaled", nodes=2, problem="quadratic", lr=1, rounds=1)
                return fingerprint_of_components(spec.model_dump(mode="json")).run
            finally:
                for name in ("plugin scaled.py", *(Path(name).stem for name in files)):
                    sys.modules.pop(name, None)
                plugins.LOADED.pop("scaled.py", None)
                tb.ALGORITHMS.restore(entries)

    first = on_machine(tmp_path / "first", files)
    second = on_machine(tmp_path / "second", files | {edited: files[edited] + "OTHER = 1\n"})
    assert differences(first, second, ("", "")) == named


MODEL = '''
import torch
from torch import nn

import helper
import teleport_bench as tb


@tb.MODELS.register("mine")
def mine(input_shape, n_classes):
    """A trained layer on a frozen one."""
    frozen = nn.Linear(4, 4, bias=False).requires_grad_(False)
    frozen.weight.copy_(helper.SCALE * torch.load("weights.pt"))
    return nn.Sequential(frozen, nn.Tanh(), nn.Linear(4, n_classes))
'''

SUITE = """\
title = "Two machines"
method = [{ algorithm = "dsgd" }]

[run]
nodes = 2
lr = 0.1
rounds = 4
problem = { name = "classification", model = "mine", data = { name = "npz", source = "d" } }
"""


def test_launch_refuses_a_machine_with_other_data_weights_and_imports(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    processes = []
    for rank in range(2):
        folder = tmp_path / str(rank)
        folder.mkdir()
        x = np.random.default_rng(rank).normal(size=(200, 4)).astype("f")
        np.savez(folder / "d.npz", x=x, y=x[:, :2].argmax(1))
        torch.save(torch.eye(4) + rank, folder / "weights.pt")
        (folder / "helper.py").write_text(f"SCALE = {1 + rank}\n")
        (folder / "mine.py").write_text(MODEL)
        (folder / "s.toml").write_text(SUITE)
        world = {"RANK": rank, "WORLD_SIZE": 2, "MASTER_PORT": port}
        variables = {name: str(value) for name, value in world.items()}
        command = "-m teleport_bench launch s.toml --plugin mine.py --data . --patience 600"
        processes.append(
            subprocess.Popen(
                [sys.executable, *command.split()],
                cwd=folder,
                env=os.environ | variables | {"MASTER_ADDR": "127.0.0.1"},
                stderr=subprocess.PIPE,
                text=True,
            )
        )
    try:
        errors = [process.communicate(timeout=900)[1] for process in processes]
    finally:
        for process in processes:
            process.kill()
    assert [process.returncode for process in processes] == [2, 2], errors
    things = (
        r"the module helper; the file weights\.pt \(\w+ there, \w+ in process 0\); the data; "
        "the model's frozen or pretrained weights"
    )
    for error in errors:
        assert re.search(rf"process 1 on {HOST} differs from process 0 .* in {things}", error), (
            error
        )
