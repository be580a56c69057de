"""The C++ from other compilers, for other processors and systems, run on x86-64 Linux.

Mixing must have the bits of this machine's library, which other tests compare with torch, and
gradients must be those of torch. A lane is skipped if its programs are missing; Debian has them as
g++-11, g++-aarch64-linux-gnu with qemu-user, and g++-mingw-w64-x86-64-posix with wine.
"""

from __future__ import annotations

import ctypes
import dataclasses
import functools
import os
import platform
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pytest
import torch
from language_models import LanguageModel
from torch import nn
from torch.nn import functional as F

from teleport_bench import native
from teleport_bench.core.libraries import NATIVE, ROUNDS
from teleport_bench.native.graph import Graph
from teleport_bench.native.module_graph import trace
from teleport_bench.native.network import _network_of
from teleport_bench.native.plan import Step, plan_of
from teleport_bench.problems.losses import next_token
from teleport_kernels import build

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        (sys.platform, platform.machine()) != ("linux", "x86_64") or not shutil.which("g++"),
        reason="needs x86-64 Linux with g++",
    ),
    pytest.mark.skipif(not native.available(), reason="no C++ compiler on this machine"),
]

Output = list[list[str]]
FLOAT16 = "3"  # as in mixing.hpp


class Toolchain(NamedTuple):
    compiler: str
    level: str
    system: str = "linux"
    emulator: tuple[str, ...] = ()


HOST = Toolchain("g++", build.level())
TOOLCHAINS = {
    "g++ 11": Toolchain("g++-11", "x86-64-v3"),
    "arm64": Toolchain(
        "aarch64-linux-gnu-g++",
        build.ANY,
        emulator=("qemu-aarch64", "-L", "/usr/aarch64-linux-gnu"),
    ),
    "windows": Toolchain("x86_64-w64-mingw32-g++-posix", "x86-64-v3", build.WINDOWS, ("wine",)),
}


SEED = 7  # of the dropout


class EveryLayer(nn.Module):
    """Has each kind of layer that C++ computes for modules."""

    def __init__(self) -> None:
        super().__init__()
        self.images = nn.Sequential(
            *(nn.Conv2d(1, 14, 3, padding=1), nn.BatchNorm2d(14, track_running_stats=False)),
            *(
                nn.Tanh(),
                nn.Conv2d(14, 35, 3, padding=1),
                nn.Tanh(),
                nn.Conv2d(35, 4, 5, padding=2),
            ),
            *(nn.GroupNorm(2, 4), nn.ReLU(), nn.MaxPool2d(2)),
            *(nn.Conv2d(4, 6, 1, stride=2), nn.SiLU(), nn.MaxPool2d(2, 1, 1), nn.AvgPool2d(2, 1)),
            *(nn.Flatten(), nn.Dropout(0.2), nn.Linear(24, 21), nn.GELU()),
        )
        self.pooled = nn.Sequential(
            *(nn.Conv2d(1, 84, 5, padding=4), nn.MaxPool2d(3, 2)),
            *(nn.AvgPool2d(5), nn.Flatten(), nn.Linear(84, 21)),
        )
        self.block = nn.Sequential(nn.LayerNorm(21), nn.Tanh(), nn.Linear(21, 21), nn.Sigmoid())
        self.scores = nn.Sequential(nn.LeakyReLU(), nn.Linear(21, 5), nn.LogSoftmax(1))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.images(x) + self.pooled(x)
        return self.scores(x - self.block(x).softmax(1))


def transformer() -> nn.Module:
    return LanguageModel(attention="head_by_head", activation="gated", head_width=13, dropout=0.2)


def as_source(namespace: str, graph: Graph) -> str:
    """Return C++ source that builds the structs that the library gets for a graph."""
    plan = plan_of(graph, backward=True)
    network = _network_of(graph, backward=True)
    forward, backward, dropouts = network.arrays

    def numbers(struct: ctypes.Structure) -> str:
        names = (name for name, kind in struct._fields_ if kind is not ctypes.c_void_p)
        return ", ".join(str(getattr(struct, name)) for name in names)

    def constants(step: Step) -> str:
        values = np.frombuffer(step.operation.constants, np.float32)
        return f"new float[{len(values)}]{{{', '.join(map(str, values))}}}"

    lines = [f"namespace {namespace} {{ constexpr int PARAMETERS = {graph.n_params};"]
    for name, steps, layers in (
        ("ahead", plan.forward, forward),
        ("back", plan.backward, backward),
    ):
        functions = [f"teleport_{step.function}" for step in steps]
        lines += [f'extern "C" void {each}(const Layer&, const Pass&);' for each in functions]
        entries = (
            f"{{{f}, {numbers(layer)}, {constants(step)}}}"
            for f, layer, step in zip(functions, layers, steps, strict=True)
        )
        lines.append(f"const Layer {name}[] = {{{', '.join(entries)}}};")
    loss = "teleport_loss_gradient_cross_entropy"
    arguments = "const Vector*, int64_t, const Vector*, Vector, Vector*, const float*"
    lines.append(f'extern "C" void {loss}({arguments});')
    lines.append(f"const Dropout dropouts[] = {{{', '.join(map(numbers, dropouts))}}};")
    fields = [(name, kind) for name, kind in network._fields_ if kind is not ctypes.c_void_p]
    lines.append("Network planned_network() { Network net{};")
    lines += [f"net.{name} = {getattr(network, name)};" for name, _ in fields]
    lines.append("net.forward = ahead, net.backward = back, net.dropouts = dropouts;")
    lines.append(f"net.loss_gradient = {loss}, net.learn = teleport_learn; return net; }} }}")
    return "\n".join(lines)


@functools.cache
def planned_network() -> str:
    """Return the header that numbers.cpp includes."""
    images = torch.zeros(2, 1, 8, 8), torch.zeros(2, dtype=torch.int64)
    tokens = (torch.zeros(2, 13, dtype=torch.int64) for _ in range(2))
    of_images = as_source("images", trace(EveryLayer(), F.cross_entropy, *images).loss)
    assert "forward_winograd_4_3" in of_images
    assert "forward_winograd_4_5" in of_images
    assert "forward_pooled_convolution" in of_images
    lines = [
        f"constexpr int SEED = {SEED};",
        'extern "C" void teleport_learn(Learner&, int64_t, const float*, float*, const float*);',
        of_images,
        as_source("text", trace(transformer(), next_token, *tokens).loss),
    ]
    convex = (NATIVE / "convex.hpp").read_text()
    lines += re.findall(r"^struct (?:Sliced|Convex) \{.*?^\};", convex, re.DOTALL | re.MULTILINE)
    lines.append('extern "C" void teleport_convex(const Convex*);')
    return "\n".join(lines) + "\n"


def run_numbers(toolchain: Toolchain, libraries: list[Path], folder: Path) -> Output:
    """Link numbers.cpp with the libraries, run it, and return the words of its lines."""
    windows = toolchain.system == build.WINDOWS
    program = folder / ("numbers.exe" if windows else "numbers")
    options = ["-std=c++17", "-w", "-pthread", f"-I{build.CSRC}", f"-I{NATIVE}", "-o", program]
    options += [f"-I{folder}", *(["-static"] if windows else [])]
    (folder / "planned_network.hpp").write_text(planned_network())
    source = Path(__file__).with_name("numbers.cpp")
    subprocess.run([toolchain.compiler, source, *libraries, *options], check=True)
    wine = {"WINEPREFIX": str(folder / "wine"), "WINEDEBUG": "-all"}
    with (folder / "output").open("w") as output:  # Wine's server would keep a pipe open
        command = [*toolchain.emulator, program]
        subprocess.run(command, env=os.environ | wine, stdout=output, check=True)
    return [line.split() for line in (folder / "output").read_text().splitlines()]


@pytest.fixture(scope="module")
def host_output(tmp_path_factory: pytest.TempPathFactory) -> Output:
    libraries = [library.path(HOST.level) for library in (build.MIX, ROUNDS)]
    return run_numbers(HOST, libraries, tmp_path_factory.mktemp("host"))


def hashes(output: Output, *, float16: bool) -> Output:
    return [line for line in output if line[0] == "mix" and (float16 or line[1] != FLOAT16)]


def assert_gradients_of_torch(output: Output) -> None:
    numbers = {
        name: torch.tensor([float(word) for word in words], dtype=torch.float64)
        for name, *words in output
        if name != "mix"
    }
    images, labels = numbers["pixels"].view(-1, 1, 8, 8) / 256, numbers["labels"].long()
    text = numbers["text"].view(-1, 14).long()
    cases = {
        "images": (EveryLayer().double(), F.cross_entropy, images, labels),
        "text": (transformer().double(), next_token, text[:, :-1], text[:, 1:]),
    }
    for name, (module, loss, inputs, targets) in cases.items():
        rows = (numbers[f"{name}_{part}"].view(3, -1) for part in ("parameters", "gradients"))
        for parameters, gradient in zip(*rows, strict=True):
            nn.utils.vector_to_parameters(parameters, module.parameters())
            torch.manual_seed(SEED)
            value = loss(module(inputs), targets)
            parts = torch.autograd.grad(value, [*module.parameters()], materialize_grads=True)
            expected = torch.cat([part.flatten() for part in parts])
            torch.testing.assert_close(gradient, expected, rtol=1e-4, atol=1e-5)
    assert numbers["halves_of_the_least_float"].tolist() == [0, 2**-127]

    model = numbers["convex_model"].requires_grad_()
    margins = numbers["convex_inputs"].view(-1, len(model)) @ model
    (expected,) = torch.autograd.grad(-F.logsigmoid(margins).mean(), model)
    torch.testing.assert_close(numbers["convex_gradient"], expected, rtol=1e-13, atol=1e-15)


def test_the_gradients_of_this_machine_are_those_of_torch(host_output: Output) -> None:
    assert_gradients_of_torch(host_output)


@pytest.mark.parametrize("toolchain", TOOLCHAINS.values(), ids=TOOLCHAINS)
def test_another_toolchain_has_the_same_bits(
    toolchain: Toolchain, host_output: Output, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for program in (toolchain.compiler, *toolchain.emulator[:1]):
        if not shutil.which(program):
            pytest.skip(f"{program} is missing")
    monkeypatch.setenv("CXX", toolchain.compiler)
    libraries = []
    for library in (build.MIX, ROUNDS):
        copy = dataclasses.replace(library, source=Path(shutil.copy(library.source, tmp_path)))
        libraries.append(copy.compile(toolchain.level, toolchain.system))
    output = run_numbers(toolchain, libraries, tmp_path)

    # g++ has _Float16 from version 12 on, and for ARM64 from 13 on; without it, torch mixes
    float16 = all(any(line[1] == FLOAT16 for line in lines) for lines in (output, host_output))
    assert len(hashes(output, float16=False)) == 15
    assert hashes(output, float16=float16) == hashes(host_output, float16=float16)
    assert_gradients_of_torch(output)
