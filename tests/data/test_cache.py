"""Decoded data sets are cached, only for this user."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import datasets
import numpy as np
import pytest
from hub_copies import Make, cached_files, columns, pictures, save, tiny
from systems import needs_posix

from teleport_bench.core import files
from teleport_bench.data import decoding

pytestmark = pytest.mark.usefixtures("root", "nothing_is_printed")


def test_a_copy_in_another_folder_is_the_same_set_and_a_changed_file_is_not(
    make: Make, tmp_path: Path, decodes: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = make()
    (folder / ".git").mkdir()
    first = tiny()
    shutil.copytree(folder, tmp_path / "other" / "tiny")
    (tmp_path / "other" / "tiny" / ".git" / "index").write_text("changes")
    monkeypatch.setenv("TELEPORT_BENCH_DATA", str(tmp_path / "other"))
    assert tiny().describe() == first.describe()
    assert (tiny(limit=7).test.images == first.test.images).all()
    assert len(decodes) == 1
    table = columns(pictures(20, seed=9), [i % 3 for i in range(20)])
    save(table, tmp_path / "other" / "tiny" / "data" / "train-00000-of-00001.parquet")
    assert tiny().checksum != first.checksum
    assert len(decodes) == 2


def test_other_columns_have_another_cache_entry(make: Make, decodes: list[Path]) -> None:
    def table(n: int) -> datasets.Dataset:
        both = columns(pictures(n), [i % 3 for i in range(n)])
        return both.add_column("coarse", [i % 2 for i in range(n)])

    make(train=table(20), test=table(6))
    assert tiny().n_classes == 3
    assert tiny(label="coarse").n_classes == 2
    assert len(decodes) == 2


@pytest.mark.parametrize("harm", ["pixel", "short", "folder"])
def test_a_damaged_cache_is_decoded_again(
    make: Make, tmp_path: Path, decodes: list[Path], harm: str
) -> None:
    make()
    first = tiny()
    (path,) = cached_files(tmp_path)
    held = path.read_bytes()
    harmed = {
        "pixel": held[:300] + bytes([held[300] ^ 1]) + held[301:],
        "short": held[:-1],
    }
    path.unlink()
    if harm == "folder":
        path.mkdir()
    else:
        path.write_bytes(harmed[harm])
    assert tiny().checksum == first.checksum
    assert len(decodes) == 2
    if harm != "folder":
        assert path.read_bytes() == held
        tiny()
        assert len(decodes) == 2


def test_data_are_read_without_a_writable_cache(
    make: Make, tmp_path: Path, decodes: list[Path]
) -> None:
    (tmp_path / "cache").write_text("a file where the folder should be")
    make()
    assert tiny().checksum == tiny().checksum
    assert len(decodes) == 2


READ = """
import sys
from teleport_bench.core.registry import DATA
print(DATA.build(DATA.resolve({"name": "hub", "source": "org/tiny", "validation": 5})).checksum)
"""


def test_two_processes_may_decode_the_same_set_at_once(make: Make, tmp_path: Path) -> None:
    make()
    # both wait inside the decoder until the other is there
    meet = f"""
import pathlib, time
from teleport_bench.data import hub
decode = hub.decode
def wait(*arguments):
    here = pathlib.Path({str(tmp_path)!r})
    (here / sys.argv[1]).touch()
    while len(list(here.glob("process-*"))) < 2:
        time.sleep(0.01)
    return decode(*arguments)
hub.decode = wait
"""
    code = READ.replace("import sys\n", "import sys\n" + meet)
    processes = [
        subprocess.Popen(
            [sys.executable, "-c", code, f"process-{i}"], stdout=subprocess.PIPE, text=True
        )
        for i in range(2)
    ]
    printed = [process.communicate()[0].strip() for process in processes]
    assert [process.returncode for process in processes] == [0, 0]
    assert len(cached_files(tmp_path)) == 1
    assert printed == [tiny().checksum] * 2


def test_files_of_a_killed_process_are_neither_read_nor_kept(
    make: Make, tmp_path: Path, decodes: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The files are those that exist when the process is killed; here it is killed while it
    writes."""
    make()
    write, begun = np.savez, list[Path]()

    def killed_after_half(file: Any, *arrays: Any) -> None:
        write(file, *arrays[:2])
        file.flush()
        (unfinished,) = cached_files(tmp_path)
        begun.append(unfinished.rename(tmp_path / unfinished.name))
        raise OSError

    with monkeypatch.context() as patch:
        patch.setattr(np, "savez", killed_after_half)
        expected = tiny().checksum
    left = begun[0].rename(tmp_path / "cache" / "teleport-bench" / "data" / begun[0].name)
    assert tiny().checksum == expected
    assert len(decodes) == 2
    assert left.exists()  # it might be that of a process that still writes
    long_ago = time.time() - 2 * files.ABANDONED_AFTER
    os.utime(left, (long_ago, long_ago))
    (sound,) = set(cached_files(tmp_path)) - {left}
    sound.unlink()
    assert tiny().checksum == expected
    assert cached_files(tmp_path) == [sound]


@needs_posix
def test_only_its_user_can_write_a_cache(make: Make, tmp_path: Path) -> None:
    before = os.umask(0)
    try:
        make()
        tiny()
    finally:
        os.umask(before)
    (path,) = cached_files(tmp_path)
    assert path.stat().st_mode & 0o777 == 0o600
    for folder in (path.parent, path.parent.parent, tmp_path / "cache"):
        assert folder.stat().st_mode & 0o777 == 0o700


@pytest.mark.parametrize(("rights", "what"), [(0o620, "file"), (0o602, "folder")])
@needs_posix
def test_a_cache_that_others_can_write_is_not_read(
    make: Make, tmp_path: Path, decodes: list[Path], rights: int, what: str
) -> None:
    make()
    expected = tiny().checksum
    (path,) = cached_files(tmp_path)
    (path if what == "file" else path.parent).chmod(rights | 0o100)
    assert tiny().checksum == expected
    assert len(decodes) == 2
    assert not (path.stat().st_mode | path.parent.stat().st_mode) & 0o022  # written anew
    tiny()
    assert len(decodes) == 2


@needs_posix
def test_a_cache_of_another_user_is_neither_read_nor_written(
    make: Make, tmp_path: Path, decodes: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    make()
    expected = tiny().checksum
    (path,) = cached_files(tmp_path)
    held = path.stat()
    monkeypatch.setattr(os, "geteuid", lambda: held.st_uid + 1)
    assert tiny().checksum == expected
    assert len(decodes) == 2
    assert path.stat().st_mtime_ns == held.st_mtime_ns
    assert cached_files(tmp_path) == [path]


def test_a_relative_path_for_the_cache_is_replaced_by_the_home_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    for value in ("relative", "./x", ""):
        monkeypatch.setenv("XDG_CACHE_HOME", value)
        assert decoding.cache_folder() == tmp_path / "home" / ".cache" / "teleport-bench" / "data"


def test_data_are_read_without_a_home_folder(
    make: Make, decodes: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    def homeless() -> Path:
        raise RuntimeError("Could not determine home directory.")

    make()
    monkeypatch.delenv("XDG_CACHE_HOME")
    monkeypatch.setattr(Path, "home", homeless)
    assert tiny().checksum == tiny().checksum
    assert len(decodes) == 2
