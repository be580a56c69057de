"""make.py installs on every machine that has torch, and names the others beforehand."""

from __future__ import annotations

import os
import re
import runpy
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

import pytest

ROOT = Path(__file__).parents[2]
make = SimpleNamespace(**runpy.run_path(str(ROOT / "make.py")))


class Machine(NamedTuple):
    uv_platform: str
    target: str
    installs: str  # "pinned" or "nothing"
    libc: tuple[str, str] = ("", "")
    macos: str = ""


GLIBC = ("glibc", "2.28")
MACHINES = [
    Machine("x86_64-manylinux_2_28", "linux-x86_64", "pinned", GLIBC),
    Machine("aarch64-manylinux_2_28", "linux-aarch64", "pinned", GLIBC),
    Machine("x86_64-pc-windows-msvc", "win-amd64", "pinned"),
    Machine("aarch64-apple-darwin", "macosx-arm64", "pinned", macos="14.0"),
    Machine("aarch64-apple-darwin", "macosx-arm64", "nothing", macos="13.0"),
    Machine("aarch64-apple-darwin", "macosx-arm64", "nothing", macos="11.0"),
    Machine("x86_64-apple-darwin", "macosx-x86_64", "nothing", macos="15.0"),
    Machine("aarch64-pc-windows-msvc", "win-arm64", "nothing"),
    Machine("i686-pc-windows-msvc", "win32", "nothing"),
    Machine("x86_64-unknown-linux-musl", "linux-x86_64", "nothing"),
    Machine("x86_64-manylinux_2_17", "linux-x86_64", "nothing", ("glibc", "2.17")),
]
each_machine = pytest.mark.parametrize(
    "machine",
    MACHINES,
    ids=lambda machine: "-".join(filter(None, (machine.uv_platform, machine.macos))),
)


@each_machine
def test_only_machines_without_wheels_are_refused(machine: Machine) -> None:
    reason = make.why_no_torch(machine.target, machine.libc, machine.macos)
    assert (reason is not None) == (machine.installs == "nothing")


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("uv"), reason="needs uv, and its index of packages")
@each_machine
def test_the_index_has_the_wheels_that_are_expected(machine: Machine) -> None:
    def resolves(*options: str) -> bool:
        command = ["uv", "pip", "compile", "pyproject.toml", "--extra", "test", *options]
        command += ["--only-binary", ":all:", "--python", sys.executable]
        command += ["--python-platform", machine.uv_platform]
        macos = {"MACOSX_DEPLOYMENT_TARGET": machine.macos} if machine.macos else {}
        process = subprocess.run(
            command, cwd=ROOT, env=os.environ | macos, capture_output=True, text=True, check=False
        )
        assert not process.returncode or "No solution found" in process.stderr, process.stderr
        return not process.returncode

    assert resolves("-c", "constraints.txt") == (machine.installs == "pinned")
    if machine.installs != "pinned":
        assert resolves() == (machine.installs == "unpinned")


@pytest.mark.parametrize(
    ("cores", "gib", "workers"), [(2, 24, 2), (16, 64, 16), (16, 13, 4), (8, 1, 1)]
)
def test_the_workers_fit_the_cores_and_the_memory(
    cores: int, gib: int, workers: int, pytestconfig: pytest.Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("teleport_bench.core.machine.cores", lambda: cores)
    monkeypatch.setattr("teleport_bench.core.machine.free_memory", lambda: gib * 2**30)
    count_workers = pytestconfig.hook.pytest_xdist_auto_num_workers
    monkeypatch.delenv("PYTEST_XDIST_AUTO_NUM_WORKERS", raising=False)
    assert count_workers(config=pytestconfig) == workers
    monkeypatch.setenv("PYTEST_XDIST_AUTO_NUM_WORKERS", "5")
    assert count_workers(config=pytestconfig) == 5


def test_the_makefile_has_every_command() -> None:
    (names,) = re.findall(r"^COMMANDS := (.*)", (ROOT / "Makefile").read_text(), re.MULTILINE)
    assert names.split() == list(make.COMMANDS)


def test_nothing_installs_this_project_by_its_name() -> None:
    """It is not on PyPI, where the name could belong to anybody."""
    by_name = re.compile(r"teleport-bench\[|pip install ['\"]?teleport-(bench|kernels)")
    folders = ("teleport_bench", "kernels", "docs", "examples", "suites")
    paths = [*ROOT.glob("*.md"), *(path for name in folders for path in (ROOT / name).rglob("*"))]
    texts = (path for path in paths if path.suffix in (".py", ".md", ".toml", ".ipynb"))
    assert [path for path in texts if by_name.search(path.read_text("utf-8"))] == []


def write_wheel(folder: Path, name: str, metadata: str = "", main: str = "") -> None:
    with zipfile.ZipFile(folder / f"{name}-2.0-py3-none-any.whl", "w") as wheel:
        about = f"{name}-2.0.dist-info"
        header = f"Metadata-Version: 2.1\nName: {name}\nVersion: 2.0\n"
        wheel.writestr(f"{about}/METADATA", header + metadata)
        wheel.writestr(f"{about}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        wheel.writestr(f"{about}/RECORD", "")
        wheel.writestr(f"{name}/__main__.py", main)


BACKEND = """
import shutil
from pathlib import Path

def build_editable(folder, *_, **__):
    return Path(shutil.copy("teleport_bench-2.0-py3-none-any.whl", folder)).name

build_wheel = build_editable
"""


def test_other_versions_are_installed_with_a_note_if_the_pinned_ones_do_not_exist(
    tmp_path: Path,
) -> None:
    """With pip, on a stand-in for this project, whose index only has another torch."""
    shutil.copy(ROOT / "make.py", tmp_path)
    (tmp_path / "kernels").mkdir()
    (tmp_path / "kernels" / "hatch_build.py").touch()
    (tmp_path / "backend.py").write_text(BACKEND)
    (tmp_path / "pyproject.toml").write_text(
        '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]\n'
    )
    (tmp_path / "constraints.txt").write_text("torch==1.0\n")
    index = tmp_path / "index"
    index.mkdir()
    write_wheel(index, "torch")
    write_wheel(tmp_path, "teleport_bench", "Requires-Dist: torch\n", "print('ran'); exit(7)")
    offline = {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": index.as_uri(), "PYTHONPATH": "", "PATH": ""}

    def run(*arguments: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, tmp_path / "make.py", *arguments]
        return subprocess.run(
            command, env=os.environ | offline, capture_output=True, text=True, check=False
        )

    strict = run("--pinned", "bench")
    assert strict.returncode == 1
    assert "The installation failed" in strict.stderr
    first, second = run("bench"), run("bench")
    for process in (first, second):
        assert process.returncode == 7, process.stderr
        assert process.stdout.endswith("ran\n")
        assert make.UNPINNED in process.stderr
    assert "Installing the dependencies and compiling the C++" in first.stdout
    assert "Installing" not in second.stdout
    assert "trying others" in first.stdout
    assert "trying others" not in second.stdout


def test_clean_spares_results(tmp_path):
    kept = ["out/versus/trained/records.jsonl.xz", "out/kernels/gpu/a.json", ".benchmarks/a.json"]
    for name in [*kept, "out/site/index.html", "dist/a.whl"]:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    shutil.copy(ROOT / "make.py", tmp_path)
    subprocess.run([sys.executable, "make.py", "clean"], cwd=tmp_path, check=True)
    left = {path.relative_to(tmp_path).as_posix() for path in tmp_path.rglob("*") if path.is_file()}
    assert left == {*kept, "make.py"}
