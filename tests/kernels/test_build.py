"""Libraries are compiled once for each level of processors, and identified by their sources."""

from __future__ import annotations

import os
import platform
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from systems import needs_posix

from teleport_bench.core.libraries import ROUNDS
from teleport_kernels import build
from teleport_kernels import compile as compile_command
from teleport_kernels.build import Library

ROOT = Path(__file__).parents[2]
pytestmark = pytest.mark.skipif(not shutil.which("g++"), reason="no g++ on this machine")


@pytest.fixture
def library(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Library:
    monkeypatch.delenv("CXX", raising=False)
    source = tmp_path / "answer.cpp"
    source.write_text('#include "answer.hpp"\nextern "C" int answer() { return ANSWER; }\n')
    (tmp_path / "answer.hpp").write_text("#define ANSWER 42\n")
    return Library(source, includes=(tmp_path / "answer.hpp",), optional=("--no-such-flag",))


@needs_posix  # Windows keeps the library that was loaded
def test_a_library_is_compiled_once_until_its_sources_change(library: Library) -> None:
    with pytest.raises(OSError, match=r"not been compiled: run .* -m teleport_kernels\.compile"):
        library.load()
    path = library.compile(build.level())
    written = path.stat().st_mtime_ns
    assert library.compile(build.level()).stat().st_mtime_ns == written
    assert library.load().answer() == 42
    before = library.identity()

    library.includes[0].write_text("#define ANSWER 43\n")
    with pytest.raises(OSError, match="has changed since it was compiled"):
        library.load()
    library.compile(build.level())
    assert library.load().answer() == 43
    assert library.identity() != before
    assert [file.suffix for file in sorted(path.parent.iterdir())] == [path.suffix, ".cpp", ".hpp"]


@pytest.mark.skipif(platform.machine() not in ("x86_64", "AMD64"), reason="needs g++ for x86-64")
def test_each_processor_loads_the_library_for_its_level(
    library: Library, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("platform.machine", lambda: "x86_64")
    compiled = {path.name.partition("-")[2][:9] for path in build.compile_all([library])}
    assert compiled == {"x86-64-v3", "x86-64-v4"}
    for capability, level in (("AVX2", "v3"), ("AVX512", "v4")):
        monkeypatch.setattr("torch.backends.cpu.get_cpu_capability", lambda name=capability: name)
        assert level in library.identity()
    monkeypatch.setattr("torch.backends.cpu.get_cpu_capability", lambda: "DEFAULT")
    with pytest.raises(OSError, match="needs a processor with AVX2"):
        library.load()


@pytest.mark.parametrize("command", ["no-such-compiler", "false"])
def test_a_compiler_that_fails_leaves_only_its_reason(
    command: str, library: Library, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CXX", command)
    with pytest.raises((OSError, subprocess.CalledProcessError)):
        library.compile(build.level())
    assert [file.suffix for file in library.source.parent.glob("answer-*")] == [build.FAILED]
    with pytest.raises(OSError, match=command):
        library.load()


def test_the_error_of_the_compiler_is_shown_with_a_remedy_that_works(
    library: Library, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(compile_command, "entry_points", lambda **_: [])
    monkeypatch.setattr(build, "MIX", library)
    monkeypatch.setenv("CXX", "g++ -Dint=no_such_type")
    assert compile_command.main() == 1
    assert "no_such_type" in capsys.readouterr().err
    with pytest.raises(OSError, match=r"(?s)error: .*no_such_type.* -m teleport_kernels\.compile$"):
        library.load()

    monkeypatch.delenv("CXX")
    assert compile_command.main() == 0
    assert library.load().answer() == 42
    assert not list(library.source.parent.glob(f"*{build.FAILED}"))


def test_cxx_may_have_arguments(library: Library, monkeypatch: pytest.MonkeyPatch) -> None:
    library.includes[0].write_text("")
    monkeypatch.setenv("CXX", "g++ '-DANSWER=7'")
    library.compile(build.level())
    assert library.load().answer() == 7


def test_an_installation_without_a_compiler_warns_of_slow_rounds(tmp_path: Path) -> None:
    """As in a checkout whose C++ cannot be compiled; pip runs `hatch_build.py`."""
    copy = tmp_path / "kernels"
    shutil.copytree(ROOT / "kernels", copy, ignore=shutil.ignore_patterns("*.so", "*.dll", "*.pyc"))
    shutil.copytree(ROOT / "teleport_bench/core", tmp_path / "teleport_bench/core")
    shutil.copytree(ROOT / "teleport_bench/native/csrc", tmp_path / "teleport_bench/native/csrc")
    done = subprocess.run(
        [sys.executable, "-I", "-S", copy / "hatch_build.py"],
        env=os.environ | {"PATH": "", "CXX": ""},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 1
    assert "no C++ compiler was found" in done.stderr
    assert "rounds run in torch" in done.stderr


def test_structures_are_read_from_the_source_with_their_sizes(tmp_path: Path) -> None:
    path = tmp_path / "sizes.cpp"
    path.write_text(
        """#include <cstdint>
struct Pair {
    int64_t a, b;  // one; two
    double half() const { return a / 2.0; }
    const float *x, *y;
};
struct All {
    Pair pair;
    int32_t few;
    void (*call)(const void*, int64_t);
};
extern "C" const int64_t* sizes() { static int64_t n[] = {sizeof(Pair), sizeof(All)}; return n; }
"""
    )
    library = Library(path)
    library.compile(build.level())
    pair, both = library.structures("Pair", "All")
    assert [name for name, _ in pair._fields_] == ["a", "b", "x", "y"]
    assert [name for name, _ in both._fields_] == ["pair", "few", "call"]
    sizes = library.load().sizes
    build.check_sizes(sizes, pair, both)
    with pytest.raises(ImportError, match="All has 48 bytes in Python and 32 in C"):
        build.check_sizes(sizes, both)


def test_only_the_scratch_is_local_to_a_thread() -> None:
    """Its header says why: Clang 14 would lose values in registers."""
    files = {path for each in (build.MIX, ROUNDS) for path in (each.source, *each.includes)}
    assert [path.name for path in files if "thread_local" in path.read_text()] == ["scratch.hpp"]


def test_the_compiler_finds_the_level_that_torch_will_ask_for(monkeypatch):
    if shutil.which("g++") and build.level() in build._levels():
        assert build.level() in build._levels_here()
        if build.level() != build.ANY:  # with AVX-512, small batches take it too
            assert build.LEVELS["AVX2"] in build._levels_here()
    monkeypatch.setenv("CXX", "no-such-compiler")
    assert build._levels_here() == build._levels()
