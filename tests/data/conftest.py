"""A folder for copies of hub data sets, with empty caches and no hub."""

from __future__ import annotations

import itertools
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import datasets
import pytest
from hub_copies import Make, columns, pictures, save

from teleport_bench.data import decoding, hub
from teleport_bench.data.watched import forget_changed_data


@pytest.fixture(autouse=True, scope="session")
def _same_temporary_names(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Reuse the names of removed temporary folders: `datasets` compiles 65 patterns for the files
    of each new folder, which takes most of the time of a small test."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tempfile, "tempdir", str(tmp_path_factory.mktemp("temporary")))
        patch.setattr(tempfile, "_get_candidate_names", lambda: map(str, itertools.count()))
        yield


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, silent_port: int) -> Path:
    """The folder in TELEPORT_BENCH_DATA; caches are empty, and the hub cannot be reached."""
    folder = tmp_path / "data"
    folder.mkdir()
    monkeypatch.setenv("TELEPORT_BENCH_DATA", str(folder))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")  # of processes that a test starts
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    monkeypatch.setattr("huggingface_hub.constants.ENDPOINT", f"http://127.0.0.1:{silent_port}")
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))
    forget_changed_data()
    return folder


@pytest.fixture
def make(root: Path) -> Make:
    """Write a set in the hub's layout, 20 training and 6 test images unless told otherwise."""

    def make(
        name: str = "org/tiny",
        train: datasets.Dataset | None = None,
        test: datasets.Dataset | None = None,
        under: Path = root,
    ) -> Path:
        folder = under / name
        (folder / "data").mkdir(parents=True)
        train = train or columns(pictures(20), [i % 3 for i in range(20)])
        test = test or columns(pictures(6, seed=1), [0, 1, 2, 2, 1, 0])
        save(train, folder / "data" / "train-00000-of-00001.parquet")
        save(test, folder / "data" / "test-00000-of-00001.parquet")
        return folder

    return make


@pytest.fixture
def decodes(monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    """The folders that were decoded so far."""
    folders: list[Path] = []
    decode = hub.decode

    def counted(folder: Path, *rest: Any) -> decoding.Splits:
        folders.append(folder)
        return decode(folder, *rest)

    monkeypatch.setattr(hub, "decode", counted)
    return folders


@pytest.fixture
def nothing_is_printed(capfd, monkeypatch) -> Iterator[None]:
    """Check that libraries print no progress bar and no warning."""
    monkeypatch.delitem(sys.modules, "ipykernel", raising=False)  # a notebook would get a bar
    yield
    assert capfd.readouterr().err == ""
