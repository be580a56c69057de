"""Only complete copies are read: files missing from the hub's cache are fetched or listed."""

from __future__ import annotations

import hashlib
import json
import shutil
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

import pytest
from hub_copies import Make, columns, pictures, save, tiny

from teleport_bench.core.errors import UserError

pytestmark = pytest.mark.usefixtures("root", "nothing_is_printed")

COMMIT = "0123456789abcdef" * 2 + "01234567"

CARD = """---
configs:
- config_name: other
  data_files: [{split: train, path: other/train-*}]
- config_name: mine
  data_files:
  - {split: validation, path: mine/validation-*}
  - {split: train, path: mine/train-*}
  - {split: test, path: mine/test-*}
---
"""


class Hub:
    """A hub with one repository, org/tiny, on a port of this machine."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.fetched = folder, list[str]()
        self.refusal: tuple[int, str, str] | None = None
        hub = self

        class Answer(BaseHTTPRequestHandler):
            def log_message(self, *_: object) -> None:
                pass

            def do_HEAD(self) -> None:
                path = unquote(urlsplit(self.path).path)
                status, content, headers = hub.answer(path, self.command)
                self.send_response(status)
                for name, value in headers.items():
                    self.send_header(name, value)
                self.send_header("Content-Length", str(len(content)))
                self.end_headers()
                if self.command == "GET":
                    self.wfile.write(content)

            do_GET = do_HEAD  # noqa: N815

        self.server = ThreadingHTTPServer(("127.0.0.1", 0), Answer)
        self.address = f"http://127.0.0.1:{self.server.server_port}"

    def names(self) -> list[str]:
        files = (path for path in self.folder.rglob("*") if path.is_file())
        return sorted(path.relative_to(self.folder).as_posix() for path in files)

    def answer(self, path: str, command: str) -> tuple[int, bytes, dict[str, str]]:
        if self.refusal:
            status, kind, words = self.refusal
            return status, b"{}", {"X-Error-Code": kind, "X-Error-Message": words}
        if path.startswith(f"/datasets/org/tiny/resolve/{COMMIT}/"):
            name = path.split(f"{COMMIT}/")[1]
            if name not in self.names():
                return 404, b"", {"X-Error-Code": "EntryNotFound", "X-Repo-Commit": COMMIT}
            content = (self.folder / name).read_bytes()
            if command == "GET":
                self.fetched.append(name)
            tag = hashlib.sha1(content).hexdigest()
            return 200, content, {"ETag": f'"{tag}"', "X-Repo-Commit": COMMIT}
        if path.startswith(f"/api/datasets/org/tiny/tree/{COMMIT}"):
            tree = [
                {"type": "file", "path": name, "size": 1, "oid": "0" * 40} for name in self.names()
            ]
            return 200, json.dumps(tree).encode(), {"Content-Type": "application/json"}
        info = {
            "id": "org/tiny",
            "sha": COMMIT,
            "siblings": [{"rfilename": n} for n in self.names()],
        }
        return 200, json.dumps(info).encode(), {"Content-Type": "application/json"}


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    """A hub with a set of two configurations, whose training images are in 4 of 5 parts."""
    folder = tmp_path / "repository"
    for subset in ("mine", "other"):
        (folder / subset).mkdir(parents=True)
        for split, parts in (("train", 4), ("test", 1), ("validation", 1)):
            for i in range(parts):
                table = columns(pictures(5, seed=len(split) + 10 * i), [0, 1, 0, 1, 0])
                save(table, folder / subset / f"{split}-{i:05}-of-{parts:05}.parquet")
    (folder / "README.md").write_text(CARD)
    (folder / "picture.bin").write_text("of no use")
    hub = Hub(folder)
    thread = threading.Thread(target=hub.server.serve_forever, args=(0.01,))
    thread.start()
    monkeypatch.setattr("huggingface_hub.constants.ENDPOINT", hub.address)
    template = f"{hub.address}/{{repo_id}}/resolve/{{revision}}/{{filename}}"
    for module in ("constants", "file_download"):  # older versions have it in both
        name = f"huggingface_hub.{module}.HUGGINGFACE_CO_URL_TEMPLATE"
        monkeypatch.setattr(name, template, raising=False)
    resolve = socket.getaddrinfo

    def only_here(host: str, *rest: Any, **options: Any) -> Any:
        assert host == "127.0.0.1", f"{host} is no server of this test"
        return resolve(host, *rest, **options)

    monkeypatch.setattr(socket, "getaddrinfo", only_here)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    yield hub
    hub.server.shutdown()
    thread.join()
    hub.server.server_close()


NEEDED = ["README.md", *(f"mine/train-{i:05}-of-00004.parquet" for i in range(4))]
NEEDED.append("mine/test-00000-of-00001.parquet")


@pytest.fixture
def offline(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    def offline(value: bool = True) -> None:
        hub.refusal = (503, "", "closed") if value else None  # older clients ask it all the same
        monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", value)

    return offline


def cached(tmp_path: Path) -> Path:
    return tmp_path / "hub" / "datasets--org--tiny" / "snapshots" / COMMIT


def test_only_the_files_of_the_subset_and_its_splits_are_fetched(
    hub: Hub, root: Path, offline: Callable[..., None]
) -> None:
    (root / "tiny").mkdir()  # without data files
    data = tiny(subset="mine")
    assert (len(data.train), len(data.validation), len(data.test)) == (15, 5, 5)
    assert sorted(hub.fetched) == sorted(NEEDED)
    offline()
    assert tiny(subset="mine").checksum == data.checksum
    with pytest.raises(UserError, match="no copy of the data set org/tiny was found"):
        tiny(subset="other")


@pytest.mark.parametrize("has_list", [True, False])
def test_missing_files_are_fetched_or_listed(
    hub: Hub, offline: Callable[..., None], tmp_path: Path, has_list: bool
) -> None:
    whole = tiny(subset="mine").checksum
    hub.fetched.clear()
    lost = cached(tmp_path) / NEEDED[2]
    lost.resolve().unlink()
    lost.unlink()
    for decoded in (tmp_path / "cache" / "teleport-bench" / "data").iterdir():
        decoded.unlink()
    trees = sys.modules.get("huggingface_hub._tree_cache")  # older versions keep no lists
    if trees and not has_list:
        (cached(tmp_path).parents[1] / "trees" / f"{COMMIT}.json").unlink()
        trees._IN_MEMORY_TREE_CACHE.clear()
    offline()
    with pytest.raises(UserError, match=f"lacks 1 files, such as {NEEDED[2]}"):
        tiny(subset="mine")
    offline(False)
    assert tiny(subset="mine").checksum == whole
    assert hub.fetched == [NEEDED[2]]


@pytest.mark.parametrize(
    ("refusal", "words"),
    [
        ((401, "RepoNotFound", "Invalid username or password."), "Repository Not Found .*org/tiny"),
        ((403, "GatedRepo", "Access to dataset org/tiny is restricted."), "is restricted"),
        ((404, "RevisionNotFound", "Invalid rev id: main"), "Revision Not Found"),
    ],
)
def test_a_refusal_quotes_the_hub(hub: Hub, refusal: tuple[int, str, str], words: str) -> None:
    hub.refusal = refusal
    with pytest.raises(UserError, match=f"the hub refuses the data set org/tiny: .*{words}"):
        tiny(subset="mine")


@pytest.mark.parametrize("where", ["hub", "cache"])
def test_a_data_set_with_a_script_is_refused(
    hub: Hub, where: str, tmp_path: Path, offline: Callable[..., None]
) -> None:
    if where == "cache":
        tiny(subset="mine")
        (cached(tmp_path) / "tiny.py").write_text("raise SystemExit")
        for decoded in (tmp_path / "cache" / "teleport-bench" / "data").iterdir():
            decoded.unlink()
        offline()
    else:
        (hub.folder / "tiny.py").write_text("raise SystemExit")
    with pytest.raises(UserError, match=r"needs its script tiny\.py, which is never executed"):
        tiny(subset="mine")


def test_a_misspelt_split_or_subset_is_reported_before_data_are_fetched(hub: Hub) -> None:
    with pytest.raises(UserError, match="no split 'trian'; did you mean 'train'"):
        tiny(subset="mine", train="trian")
    with pytest.raises(UserError, match=r"no configuration 'yours'.*'mine'"):
        tiny(subset="yours")
    assert hub.fetched == ["README.md"]


def test_a_copy_that_may_lack_files_is_only_read_if_the_user_names_it(
    make: Make, tmp_path: Path, root: Path
) -> None:
    """If the hub is offline, and neither a list nor numbered parts show which files are missing."""
    stored, folder = make(under=tmp_path / "blobs"), cached(tmp_path)
    folder.mkdir(parents=True)
    (folder.parents[1] / "refs").mkdir()
    (folder.parents[1] / "refs" / "main").write_text(COMMIT)
    for path in (stored / "data").iterdir():
        (folder / f"{path.name.partition('-')[0]}.parquet").symlink_to(path)
    with pytest.raises(UserError, match=f"{COMMIT} may be incomplete.*--data"):
        tiny()
    shutil.copytree(folder, root / "tiny")
    assert len(tiny().train) == 15
