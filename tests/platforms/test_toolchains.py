"""The C++ from other compilers, for other processors and systems, run on x86-64 Linux.

Mixing must have the bits of this machine's library, which other tests compare with torch, and
gradients must be those of torch. A lane is skipped if its programs are missing; Debian has them as
g++-11, g++-aarch64-linux-gnu with qemu-user, and g++-mingw-w64-x86-64-posix with wine.
"""

from __future__ import annotations

import dataclasses
import os
import platform
import shutil
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest
import torch
from torch.nn import functional as F

from teleport_bench import native
from teleport_bench.core.libraries import NATIVE, ROUNDS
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


def run_numbers(toolchain: Toolchain, libraries: list[Path], folder: Path) -> Output:
    """Link numbers.cpp with the libraries, run it, and return the words of its lines."""
    windows = toolchain.system == build.WINDOWS
    program = folder / ("numbers.exe" if windows else "numbers")
    options = ["-std=c++17", "-w", "-pthread", f"-I{build.CSRC}", f"-I{NATIVE}", "-o", program]
    options += ["-static"] if windows else []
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
    rows = zip(numbers["parameters"].view(3, -1), numbers["gradients"].view(3, -1), strict=True)
    for parameters, gradient in rows:
        kernel, shift, weight, bias = parameters.requires_grad_().split([36, 4, 320, 5])
        hidden = F.max_pool2d(F.conv2d(images, kernel.view(4, 1, 3, 3), shift, padding=1).relu(), 2)
        loss = F.cross_entropy(hidden.flatten(1) @ weight.view(64, 5) + bias, labels)
        (expected,) = torch.autograd.grad(loss, parameters)
        torch.testing.assert_close(gradient, expected, rtol=1e-5, atol=1e-6)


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
