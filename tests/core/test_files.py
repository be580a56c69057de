"""Files are written completely or not at all."""

import os
from pathlib import Path

import pytest

from teleport_bench.core.files import write_atomically


def fail(*_, **__):
    raise OSError(28, "No space left on device")


def interrupt(*_, **__):
    raise KeyboardInterrupt


@pytest.mark.parametrize("raises", [fail, interrupt])
@pytest.mark.parametrize(("target", "name"), [(os, "fsync"), (Path, "replace")])
@pytest.mark.parametrize("old", [b"what was there", None])
def test_a_failed_write_keeps_the_old_file_and_leaves_no_other(
    tmp_path, monkeypatch, target, name, raises, old
):
    path = tmp_path / "folder" / "record.json"
    path.parent.mkdir()
    if old is not None:
        path.write_bytes(old)
    with monkeypatch.context() as patch:
        patch.setattr(target, name, raises)
        with pytest.raises((OSError, KeyboardInterrupt)):
            write_atomically(path, b"something new")
    assert (path.read_bytes() if path.exists() else None) == old
    assert list(path.parent.iterdir()) == ([path] if old is not None else [])


def test_a_file_is_synced_before_it_replaces_the_old_one(tmp_path, monkeypatch):
    path = tmp_path / "record.json"
    path.write_bytes(b"old")
    seen = []
    fsync = os.fsync

    def watch(handle):
        seen.append((path.read_bytes(), os.fstat(handle).st_size))
        fsync(handle)

    monkeypatch.setattr(os, "fsync", watch)
    write_atomically(path, b"the new one")
    assert seen == [(b"old", len(b"the new one"))]
    assert path.read_bytes() == b"the new one"
    assert list(tmp_path.iterdir()) == [path]


def test_a_write_creates_the_folder_and_a_readable_file(tmp_path):
    path = tmp_path / "a" / "b" / "file"
    write_atomically(path, b"\x00\xff")
    assert path.read_bytes() == b"\x00\xff"


@pytest.mark.parametrize("umask", [0o077, 0o022, 0o002])
def test_a_new_file_has_the_permissions_that_open_gives(tmp_path, umask):
    before = os.umask(umask)
    try:
        write_atomically(tmp_path / "ours", b"")
        (tmp_path / "plain").write_bytes(b"")
    finally:
        os.umask(before)
    assert (tmp_path / "ours").stat().st_mode == (tmp_path / "plain").stat().st_mode
