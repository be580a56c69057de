"""The rules of Windows, imitated on any system: open files, drives, code pages and quotes."""

from __future__ import annotations

import io
import ntpath
import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path, PureWindowsPath
from types import ModuleType, SimpleNamespace

import pytest
from systems import needs_linux

import teleport_bench as tb
from teleport_bench import cli
from teleport_bench.core import files, heartbeats, shell

ROOT = Path(__file__).parents[2]


def pretend_windows(monkeypatch: pytest.MonkeyPatch, module: ModuleType, **attributes) -> None:
    """Change `os` for one module: pathlib would not work if the real one said "nt"."""
    monkeypatch.setattr(module, "os", SimpleNamespace(**vars(os) | {"name": "nt"} | attributes))


@pytest.fixture
def refusals(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Refuse to rename, replace or remove a file that is open. Returns the refused paths."""
    refused_paths = []

    def open_files() -> set[tuple[int, int]]:
        identities = set()
        for descriptor in Path("/proc/self/fd").iterdir():
            try:
                status = descriptor.stat()
            except FileNotFoundError:  # that of the listing itself
                continue
            identities.add((status.st_dev, status.st_ino))
        return identities

    def refusing(change: Callable[..., None]) -> Callable[..., None]:
        def checked(*paths, **options) -> None:
            for path in paths:
                try:
                    status = os.stat(path, dir_fd=options.get("dir_fd"))
                except FileNotFoundError:
                    continue
                if (status.st_dev, status.st_ino) in open_files():
                    refused_paths.append(str(path))
                    raise PermissionError(13, "Sharing violation", str(path))
            change(*paths, **options)

        return checked

    for name in ("replace", "rename", "unlink", "remove"):
        monkeypatch.setattr(os, name, refusing(getattr(os, name)))
    # Windows opens such a file in a way that deletes it when it is closed
    monkeypatch.setattr("tempfile.TemporaryFile", lambda **_: Path(os.devnull).open("wb"))  # noqa: SIM115
    pretend_windows(monkeypatch, files)
    pretend_windows(monkeypatch, heartbeats)
    monkeypatch.setattr(files, "IN_USE_PATIENCE_S", 0.0)
    return refused_paths


@needs_linux
def test_commands_never_rename_or_remove_an_open_file(
    refusals, run, bench, write, texts, tmp_path, monkeypatch
):
    suite, folder = write(texts["tiny"]), tmp_path / "out" / "tiny"
    monkeypatch.chdir(tmp_path)
    outcomes = [
        run(suite),
        run(suite, "--rerun"),
        run(suite, "--shard", "1/1", out=tmp_path / "shards"),
        bench("merge", tmp_path / "shards" / "tiny"),
        bench("report", suite, "--out", tmp_path / "out", "--check"),
    ]
    assert [outcome.err for outcome in outcomes if outcome.code] == []
    assert refusals == []
    assert len(tb.load_results(folder).records) == 12
    assert {path.name for path in folder.rglob(".*")} == {".lock", ".written.json", ".written.lock"}


@needs_linux
def test_a_write_waits_for_a_reader(refusals, tmp_path, monkeypatch):
    path = tmp_path / "runs.csv"
    path.write_bytes(b"old")
    monkeypatch.setattr(files, "IN_USE_PATIENCE_S", 600.0)
    with path.open("rb") as reader:
        writer = threading.Thread(target=files.write_atomically, args=(path, b"new"))
        writer.start()
        while writer.is_alive() and not refusals:
            writer.join(0.01)
        assert reader.read() == b"old"
    writer.join()
    assert path.read_bytes() == b"new"


@needs_linux
@pytest.mark.usefixtures("refusals")
def test_a_file_that_stays_open_is_named_and_kept(tmp_path):
    path = tmp_path / "runs.csv"
    path.write_bytes(b"old")
    with path.open("rb"), pytest.raises(PermissionError, match=r"runs\.csv is .* open in a prog"):
        files.write_atomically(path, b"new")
    assert [file.read_bytes() for file in tmp_path.iterdir()] == [b"old"]


def test_paths_have_forward_slashes_and_may_lead_to_another_drive(monkeypatch):
    monkeypatch.setattr(files, "os", SimpleNamespace(path=ntpath))
    monkeypatch.setattr(files, "Path", WindowsPath)
    folder = WindowsPath(r"C:\work\out\mine")
    assert files.path_from(folder, r"C:\work\mine.toml") == "../../mine.toml"
    assert files.path_from(folder, r"D:\suites\mine.toml") == "D:/suites/mine.toml"


class WindowsPath(PureWindowsPath):
    def absolute(self) -> WindowsPath:
        return self


def test_redirected_output_is_utf_8(monkeypatch):
    pretend_windows(monkeypatch, cli, environ={})
    redirected = io.TextIOWrapper(io.BytesIO(), "cp1252")
    stream = cli.SafeStream(redirected)
    stream.write("‖x‖ ± 1")
    stream.release()
    assert redirected.buffer.getvalue().decode("utf-8") == "‖x‖ ± 1"
    assert redirected.encoding == "cp1252"


WORDS = {
    r"C:\out\demo": r"C:\out\demo",
    "lr=0.1": "lr=0.1",
    "grid.seed=[0,1]": '"grid.seed=[0,1]"',
    "C:\\my results\\": '"C:\\my results\\\\"',
    'topology="ring"': '"topology=""ring"""',
    "a&b": '"a&b"',
    "": '""',
}


def test_suggested_commands_have_double_quotes(monkeypatch):
    pretend_windows(monkeypatch, shell)
    assert {word: shell.quote(word) for word in WORDS} == WORDS


def test_the_shell_of_this_system_reads_a_suggested_command():
    program = "import sys; print(ascii(sys.argv[1:]))"
    command = shell.join([sys.executable, "-c", program, *WORDS])
    output = subprocess.run(command, shell=True, capture_output=True, text=True, check=True).stdout
    assert output.strip() == ascii([*WORDS])


@pytest.mark.skipif(
    not ((ROOT / ".git").exists() and shutil.which("git")), reason="needs git and a clone"
)
def test_a_checkout_with_the_settings_of_git_for_windows_has_the_same_bytes():
    for name in ("results/README.md", "kernels/teleport_kernels/csrc/scratch.hpp"):
        checkout = ["git", "-c", "core.autocrlf=true", "cat-file", "--filters", f"HEAD:{name}"]
        content = subprocess.run(checkout, cwd=ROOT, capture_output=True, check=True).stdout
        assert b"\n" in content
        assert b"\r" not in content
