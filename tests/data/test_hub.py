"""Data sets of the Hugging Face hub: where they are found, and how they are divided."""

from __future__ import annotations

import itertools
import json
import os
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hub_copies import Make, columns, pictures, save, tiny
from PIL import Image

from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import DATA
from teleport_bench.data import decoding, hub, source
from teleport_bench.record import Store

pytestmark = pytest.mark.usefixtures("root", "nothing_is_printed")


@pytest.mark.parametrize("shape", [(4, 5), (4, 5, 3)])
def test_images_are_the_pixels_of_the_source_channels_first_in_its_order(
    make: Make, shape: tuple[int, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(decoding, "BATCH", 100)
    train, test = pictures(250, shape), pictures(7, shape, seed=1)
    labels, test_labels = [i % 4 for i in range(250)], [3, 3, 1, 0, 2, 0, 1]
    make(train=columns(train, labels), test=columns(test, test_labels))
    data = tiny()
    expected = np.stack(train).reshape(250, 4, 5, -1).transpose(0, 3, 1, 2)
    place = {image.tobytes(): i for i, image in enumerate(expected)}
    ids = [[place[image.tobytes()] for image in s.images] for s in (data.train, data.validation)]
    assert sorted(ids[0] + ids[1]) == list(range(250))
    for split, found in zip((data.train, data.validation), ids, strict=True):
        assert found == sorted(found)
        assert split.labels.tolist() == [labels[i] for i in found]
        assert split.images.dtype == np.uint8
        assert split.labels.dtype == np.int64
    assert (data.test.images == np.stack(test).reshape(7, 4, 5, -1).transpose(0, 3, 1, 2)).all()
    assert data.test.labels.tolist() == test_labels
    assert data.n_classes == 4
    assert data.input_shape == ((3, 4, 5) if len(shape) == 3 else (1, 4, 5))


def test_columns_splits_and_configurations_are_chosen_by_name(root: Path) -> None:
    folder = root / "org" / "tiny"
    for subset, seed in (("one", 0), ("two", 1)):
        (folder / subset).mkdir(parents=True)
        for split in ("fit", "held"):
            table = columns(pictures(9, seed=seed), [0, 1, 2] * 3)
            table = table.rename_columns({"image": "img", "label": "fine"})
            save(table, folder / subset / f"{split}-0.parquet")
    (folder / "README.md").write_text(
        "---\nconfigs:\n"
        + "".join(
            f"- config_name: {s}\n  data_files:\n"
            f"  - split: fit\n    path: {s}/fit-*\n  - split: held\n    path: {s}/held-*\n"
            for s in ("one", "two")
        )
        + "---\n"
    )
    names = {"image": "img", "label": "fine", "train": "fit", "test": "held"}
    for subset, seed in (("one", 0), ("two", 1)):
        data = tiny(**names, subset=subset)
        assert (data.test.images[:, 0] == np.stack(pictures(9, seed=seed))).all()
    with pytest.raises(UserError, match=r"three.*\[.*one.*two"):
        tiny(**names, subset="three")


def test_folders_of_image_files_are_read(root: Path) -> None:
    images = pictures(12)
    for split, (i, image) in itertools.product(("train", "test"), enumerate(images)):
        folder = root / "tiny" / split / ("cat", "dog")[i % 2]
        folder.mkdir(parents=True, exist_ok=True)
        Image.fromarray(image).save(folder / f"{i:02}.png")
    data = tiny()
    found = {image.tobytes(): int(c) for image, c in zip(*vars(data.test).values(), strict=True)}
    assert found == {image.tobytes(): i % 2 for i, image in enumerate(images)}


@pytest.mark.parametrize(("validation", "n"), [(5, 5), (1, 1), (0.25, 5), (19, 19)])
def test_validation_is_a_number_or_a_share_of_the_training_images(
    make: Make, validation: float, n: int
) -> None:
    make()
    data = tiny(validation=validation)
    assert (len(data.train), len(data.validation), len(data.test)) == (20 - n, n, 6)


def test_a_limit_only_reduces_the_training_images(
    make: Make,
) -> None:
    make(train=columns(pictures(100), [i % 2 for i in range(80)] + [2] * 20))
    data, small = tiny(validation=10), tiny(validation=10, limit=20)
    assert np.bincount(data.validation.labels).tolist() == [4, 4, 2]
    assert np.bincount(small.train.labels).tolist() == [8, 8, 4]
    assert {i.tobytes() for i in small.train.images} < {i.tobytes() for i in data.train.images}
    assert (small.validation.images == data.validation.images).all()
    assert (small.test.images == data.test.images).all()
    assert tiny(validation=10, limit=90).checksum == data.checksum


@pytest.mark.parametrize(
    "options", [{"validation": 20}, {"validation": 0.99}, {"validation": 0.01}, {"limit": 16}]
)
def test_more_images_than_exist_are_refused(make: Make, options: dict[str, Any]) -> None:
    make()
    with pytest.raises(UserError, match=r"at most the 20 of the split 'train'"):
        tiny(**options)


def test_data_are_read_on_systems_that_refuse_links(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refused(*_: object) -> None:
        raise OSError(22, "A required privilege is not held by the client")

    make()
    monkeypatch.setattr(Path, "symlink_to", refused)
    assert len(tiny().train) == 15


@pytest.mark.parametrize("name", ["org/tiny", "tiny"])
def test_a_folder_is_found_by_the_id_or_its_last_part(make: Make, name: str) -> None:
    folder = make(name)
    said = tiny().describe()
    assert said["source"] == "org/tiny"
    assert len(str(said["files"])) == 64
    assert str(folder) not in json.dumps(said)
    assert "revision" not in said


@pytest.fixture
def snapshot(make: Make, tmp_path: Path) -> Path:
    """The set in the cache of the hub's client, and its revision."""
    copy, commit = tmp_path / "hub" / "datasets--org--tiny", "0123456789abcdef" * 2 + "01234567"
    stored = make(under=tmp_path / "blobs")
    folder = copy / "snapshots" / commit
    (copy / "refs").mkdir(parents=True)
    (copy / "refs" / "main").write_text(commit)
    (folder / "data").mkdir(parents=True)
    for blob in (stored / "data").iterdir():
        (folder / "data" / blob.name).symlink_to(blob)
    return folder


def test_the_cache_of_the_hub_is_used_without_the_hub(snapshot: Path) -> None:
    said = tiny().describe()
    assert (said["source"], said["revision"]) == ("org/tiny", snapshot.name)
    assert "files" not in said


@pytest.mark.usefixtures("snapshot")
def test_the_folder_of_the_user_is_preferred_to_the_cache_of_the_hub(
    make: Make, decodes: list[Path]
) -> None:
    folder = make()
    tiny()
    assert decodes == [folder]


@pytest.mark.parametrize("given", ["nothing", "no such folder", "a folder without it"])
def test_without_a_copy_the_error_names_both_remedies(
    given: str, root: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if given == "nothing":
        monkeypatch.delenv("TELEPORT_BENCH_DATA")
    elif given == "no such folder":
        root.rmdir()
    else:
        (root / "tiny").mkdir()
    with pytest.raises(UserError) as raised:
        tiny()
    said = str(raised.value)
    for part in ("--data", "TELEPORT_BENCH_DATA", "DIR/tiny", "DIR/org/tiny", "HF_HUB_OFFLINE"):
        assert part in said
    assert "https://huggingface.co/datasets/org/tiny" in said
    assert ("has no data files" in said) == (given == "a folder without it")
    assert not (tmp_path / "cache").exists()


@pytest.mark.parametrize("offline", [pytest.param(True, marks=pytest.mark.slow), False])
def test_an_unreachable_hub_is_reported_at_once(
    offline: bool,
    silent_port: int,
    write: Callable[..., Path],
    texts: dict[str, str],
    tmp_path: Path,
) -> None:
    suite = write(texts["digits"].replace('"digits"', '"fashion_mnist"'), "offline")
    environment = os.environ | {
        "HF_HOME": str(tmp_path / "home"),
        "HF_HUB_OFFLINE": str(int(offline)),
        "HF_ENDPOINT": f"http://127.0.0.1:{silent_port}",
    }
    command = [sys.executable, "-m", "teleport_bench", "run", str(suite), "--device", "cpu"]
    done = subprocess.run(
        [*command, "--out", tmp_path / "out"],
        env=environment,
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )
    assert done.returncode == 2
    (line,) = done.stderr.splitlines()
    assert "zalando-datasets/fashion_mnist" in line
    assert "--data" in line


def test_there_is_a_time_limit_for_the_hub(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
        address = f"http://127.0.0.1:{silent.getsockname()[1]}"
        monkeypatch.setattr("huggingface_hub.constants.ENDPOINT", address)
        monkeypatch.setattr(hub, "HUB_TIMEOUT", 0.2)
        with pytest.raises(UserError, match=r"cannot be downloaded from the hub .*time"):
            tiny()


def test_listing_reads_no_data() -> None:
    names = ("mnist", "fashion_mnist", "cifar10", "hub", "dirichlet_groups")
    code = (
        "import sys; from teleport_bench.cli import main\n"
        f"for name in {names}: main(['list', name])\n"
        "print(sorted({'datasets', 'huggingface_hub', 'PIL'} & set(sys.modules)))"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.splitlines()[-1] == "[]"
    for name in names:
        assert f"\n  {name} " in done.stdout


def test_a_suite_uses_the_folder_in_the_option_data(
    make: Make,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    run: Callable[..., Any],
    write: Callable[..., Path],
    texts: dict[str, str],
) -> None:
    monkeypatch.setenv("TELEPORT_BENCH_DATA", "elsewhere")
    make("tiny", under=tmp_path / "mine")
    choice = '{ name = "hub", source = "org/tiny", validation = 5 }'
    suite = write(texts["digits"].replace('"digits"', choice), "mine")
    done = run(suite, "--data", tmp_path / "mine", "--set", "problem.batch_size=2")
    assert done.code == 0, done.err
    record = next(Store(tmp_path / "out" / "mine").every())
    text = json.dumps(record.model_dump(mode="json"))
    assert '"source": "org/tiny"' in text
    assert str(tmp_path) not in text


@pytest.mark.parametrize("name", ["mnist", "fashion_mnist", "cifar10"])
def test_built_in_sets_check_their_size(
    make: Make, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    table = columns(pictures(20, (28, 28)), [i % 10 for i in range(20)])
    if name == "cifar10":
        table = columns(pictures(20, (32, 32, 3)), [i % 10 for i in range(20)])
        table = table.rename_column("image", "img")
    make(name, table, table)
    expected = "50000 and 10000" if name == "cifar10" else "60000 and 10000"
    with pytest.raises(UserError, match=f"got 20 training and 20 test .* expected {expected}"):
        DATA.build(DATA.resolve(name))
    shape = (3, 32, 32) if name == "cifar10" else (1, 28, 28)
    monkeypatch.setitem(hub.SIZES, name, (20, 20, shape))
    data = DATA.build(DATA.resolve({"name": name, "validation": 10}))
    assert (data.name, data.n_classes, data.input_shape) == (name, 10, shape)

    assert "shrink" not in DATA.resolve({"name": name, "shrink": 1})  # ids stay the same
    choice = DATA.resolve({"name": name, "validation": 10, "shrink": 4})
    small = DATA.build(choice)
    assert hub.image_format(choice) == (small.input_shape, 10)
    assert small.input_shape == (shape[0], shape[1] // 4, shape[2] // 4)
    square = data.test.images[3, 0, 4:8, 8:12]
    assert small.test.images[3, 0, 1, 2] == round(square.mean())
    assert np.array_equal(small.train.labels, data.train.labels)


@pytest.mark.parametrize(
    "options",
    [
        {"source": ""},
        {"source": "a\nb"},
        {"size": 0},
        {"validation": -1},
        {"validation": 1.5},
        {"validation": -0.1},
        {"limit": 0},
    ],
)
def test_invalid_options_are_refused_before_anything_is_read(
    options: dict[str, Any],
) -> None:
    with pytest.raises(ValueError, match=next(iter(options))):
        DATA.resolve({"name": "hub", "source": "org/tiny"} | options)


def test_the_error_for_a_user_without_a_home_folder_explains_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("TELEPORT_BENCH_DATA", "~nosuchuser/x")
    with pytest.raises(UserError, match=r"'~nosuchuser/x', but this user has no home folder"):
        tiny()


@pytest.mark.parametrize("given", ["../toy", "./toy", "a/b/toy", "toy.csv"])
@pytest.mark.usefixtures("root")
def test_a_path_is_not_looked_for_on_the_hub(given: str) -> None:
    with pytest.raises(UserError, match=r"does not exist\. Give its path relative to the suite"):
        hub.read(source.Source(given))
