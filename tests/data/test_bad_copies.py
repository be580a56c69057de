"""Copies of hub data sets that are odd, damaged or hostile."""

from __future__ import annotations

import gc
import io
import itertools
import shutil
import tarfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import datasets
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hub_copies import (
    CELL,
    GREY,
    Make,
    bomb,
    cached_files,
    columns,
    encoded,
    pictures,
    png,
    save,
    stored,
    tiny,
    write_parquet,
)
from PIL import Image
from systems import needs_posix

from teleport_bench.core.errors import UserError
from teleport_bench.data import decoding, hub
from teleport_bench.data.source import Source

pytestmark = pytest.mark.usefixtures("root", "nothing_is_printed")


BROKEN = {"bytes": GREY["bytes"][:-30], "path": None}


@pytest.mark.parametrize(
    ("cell", "message"),
    [
        (png("L", (4, 5)), r"train: the image of row 12 is L 4x5, but that of row 0 is L 4x4"),
        (
            png("RGB", (4, 4)),
            r"train: the image of row 12 is RGB 4x4, but that of row 0 is L 4x4",
        ),
        (png("P", (4, 4)), r"train, row 12: the image has mode 'P'; expected L .* or RGB"),
        (png("I;16", (4, 4)), r"train, row 12: the image has mode 'I;16'"),
        (BROKEN, r"train, row 12: the image cannot be decoded"),
        ({"bytes": b"not an image", "path": None}, r"row 12: the image cannot be decoded"),
        (None, r"train, row 12 has no image"),
    ],
)
def test_the_error_names_an_image_unlike_the_others(
    make: Make, tmp_path: Path, cell: Any, message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(decoding, "BATCH", 10)
    make(train=stored([GREY] * 12 + [cell] + [GREY] * 5))
    with pytest.raises(UserError, match=message):
        tiny()
    assert not (tmp_path / "cache").exists()


def test_training_and_test_images_must_have_the_same_shape(make: Make) -> None:
    make(test=columns(pictures(6, (5, 4)), [0, 1, 2] * 2))
    with pytest.raises(
        UserError, match=r"train are inputs uint8 \(1, 4, 5\), .* test inputs uint8 \(1, 5, 4\)"
    ):
        tiny()


@pytest.mark.parametrize(
    ("labels", "message"),
    [
        ([0, 2] * 10, r"the labels of 'train' are 0, 2, expected 0 to 2 without gaps"),
        ([1, 2] * 10, r"the labels of 'train' are 1, 2, expected 0 to 2"),
        ([-1, 0] * 10, r"the labels of 'train' are -1, 0, expected 0 to 0"),
        ([0, 1] * 10, r"'test' has labels 2, which 'train' does not have, expected 0 to 1"),
        (list(range(0, 40, 2)), r"0, 2, 4, .*22, \.\., expected 0 to 38"),
    ],
)
def test_labels_must_be_0_to_c_minus_1_without_gaps(
    make: Make, labels: list[int], message: str
) -> None:
    make(train=columns(pictures(20), labels))
    with pytest.raises(UserError, match=message):
        tiny()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"image": "img"}, r"no column 'img'.*Known: image, label; .* option 'image'"),
        ({"label": "labels"}, r"no column 'labels'; did you mean 'label'\?.* option 'label'"),
        ({"train": "training"}, r"no split 'training'; did you mean 'train'\? Known: test, train"),
        ({"image": "label"}, r"cannot be read as a data set"),
    ],
)
def test_the_error_for_an_unknown_name_lists_the_existing_ones(
    make: Make, options: dict[str, str], message: str
) -> None:
    make()
    with pytest.raises(UserError, match=message):
        tiny(**options)


def test_the_error_names_a_split_without_rows(make: Make) -> None:
    folder = make()
    path = folder / "data" / "train-00000-of-00001.parquet"
    save(columns(pictures(1), [0]).select([]), path)
    with pytest.raises(UserError, match="has no rows"):
        tiny()


ODD_NAMES = [
    *("run?", "run*", "run[s]", "[!x]uns", "a::b", "zip:::x", "two words", "%72un", "~", "-x"),
    *("{a,b}", "#1", "été", "a\\b", "$HOME", "a\nb"),
]


def test_a_folder_with_any_name_is_read_without_its_neighbours(
    make: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    here = make("tiny", under=tmp_path / "written").parent  # by `datasets`, with the same trouble
    expected, roots = np.stack(pictures(6, seed=1)), tmp_path / "roots"
    other = columns(pictures(30, (7, 7)), [0, 1, 2] * 10)
    make("tiny", train=other, test=other, under=roots / "runs")
    for neighbour in ("run", "a", "b", "x"):
        shutil.copytree(roots / "runs", roots / neighbour)
    monkeypatch.chdir(roots)
    for name in ODD_NAMES:
        here = here.rename(roots / name)
        _, test = decoding.decode(here / "tiny", Source("tiny"))
        assert (test.images[:, 0] == expected).all()
        for root in (str(here), f"./{name}"):  # all but the first one from the cache
            monkeypatch.setenv("TELEPORT_BENCH_DATA", root)
            assert (tiny().test.images[:, 0] == expected).all()
    (entry,) = cached_files(tmp_path)  # under the fingerprint of what was read
    monkeypatch.setenv("TELEPORT_BENCH_DATA", str(roots / "runs"))
    assert tiny().input_shape == (1, 7, 7)
    assert entry in cached_files(tmp_path)


def test_files_and_folders_inside_may_have_any_name(make: Make) -> None:
    folder, place, file = make(), "data", "train-00000-of-00001.parquet"
    expected = tiny().checksum
    for name in ("d[a]ta", "da?a", "d*", "two words", "%64ata", "~", "-x", "été"):
        (folder / place).rename(folder / name)
        (folder / name / file).rename(folder / name / f"{name}-train-0.parquet")
        place, file = name, f"{name}-train-0.parquet"
        assert tiny().checksum == expected


@pytest.mark.parametrize("name", ["a::train.parquet", "a\ntrain.parquet"])
def test_file_names_that_datasets_would_misread_are_refused(make: Make, name: str) -> None:
    folder = make()
    shutil.copy(folder / "data" / "train-00000-of-00001.parquet", folder / name)
    with pytest.raises(UserError, match=r"a file name with .* cannot be read: rename"):
        tiny()


def test_the_name_of_the_temporary_folder_may_look_like_a_pattern(
    make: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "tmp[1]").mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "tmp[1]"))
    make()
    assert len(tiny().train) == 15


CARD = """---
configs:
- config_name: default
  data_files:
  - split: train
    path: {}
  - split: test
    path: data/test-*
---
"""


PLACES = [
    *("../other/data/train-00000-of-00001.parquet", "data/../../other/data/train-*"),
    *("'{root}/other/data/train-*'", "[data/train-*, ../other/data/train-*]"),
    *("http://127.0.0.1:{port}/train.parquet", "hf://datasets/org/other/train.parquet"),
    *("zip://*.parquet::data.zip", "file://{root}/other/data/train-00000-of-00001.parquet"),
]


@pytest.mark.parametrize("name", ["README.md", ".huggingface.yaml"])
def test_a_card_that_names_data_elsewhere_is_refused(
    make: Make, root: Path, name: str, silent_port: int
) -> None:
    make("other")
    card = make("tiny") / name
    for path in PLACES:
        text = CARD.format(path.format(root=root, port=silent_port))
        card.write_text(text if name == "README.md" else text.replace("---\n", ""))
        with pytest.raises(
            UserError, match=r"refers to the data '.*', but only files in its own folder"
        ):
            tiny()


@pytest.mark.parametrize("kind", ["absolute", "relative", "address", "text"])
def test_a_cell_that_names_a_file_is_refused(
    root: Path, tmp_path: Path, kind: str, monkeypatch: pytest.MonkeyPatch, silent_port: int
) -> None:
    Image.fromarray(pictures(1)[0]).save(tmp_path / "a.png")
    monkeypatch.chdir(tmp_path)
    path = {"relative": "a.png", "address": f"http://127.0.0.1:{silent_port}/a.png"}.get(kind)
    path = path or str(tmp_path / "a.png")
    cell = {"bytes": None, "path": path}
    images = pa.array([path] * 4) if kind == "text" else pa.array([cell] * 4, CELL)
    write_parquet(root / "tiny", images)
    with pytest.raises(UserError, match=r"has the file name '.*' instead of an image"):
        tiny(validation=1)


def test_names_in_a_metadata_file_refer_to_its_folder(root: Path) -> None:
    for split in ("train", "test"):
        folder = root / "tiny" / split
        folder.mkdir(parents=True)
        for i, image in enumerate(pictures(6)):
            Image.fromarray(image).save(folder / f"{i}.png")
        lines = "".join(f"{i}.png,{i % 2}\n" for i in range(6))
        (folder / "metadata.csv").write_text("file_name,label\n" + lines)
    assert (tiny(validation=1).test.images[:, 0] == np.stack(pictures(6))).all()
    Image.fromarray(pictures(1)[0]).save(root / "x.png")
    (root / "tiny" / "train" / "metadata.csv").write_text(
        f"file_name,label\n../../x.png,0\n{lines}"
    )
    with pytest.raises(UserError, match=r"tiny cannot be read|instead of an image"):
        tiny(validation=1)
    gc.collect()  # warns if the metadata file was left open


@needs_posix
def test_the_fingerprint_includes_the_targets_of_links(
    make: Make, tmp_path: Path, decodes: list[Path]
) -> None:
    folder = make()
    first = tiny()
    (folder / "data").rename(tmp_path / "elsewhere")
    (folder / "data").symlink_to(tmp_path / "elsewhere")
    assert tiny().describe() == first.describe()
    assert len(decodes) == 1
    table = columns(pictures(20, seed=9), [i % 3 for i in range(20)])
    save(table, tmp_path / "elsewhere" / "train-00000-of-00001.parquet")
    assert tiny().checksum != first.checksum


@needs_posix
def test_errors_name_broken_and_circular_links(make: Make) -> None:
    folder = make()
    link = folder / "train-1.parquet"
    link.symlink_to("/nowhere")
    with pytest.raises(
        UserError, match=r"train-1.parquet is a link to /nowhere, which does not exist"
    ):
        tiny()
    link.unlink()
    link.symlink_to(folder)
    with pytest.raises(UserError, match=rf"{link} is the same folder as {folder}: remove"):
        tiny()


def test_a_folder_that_changes_while_it_is_read_is_not_cached(
    make: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = make()
    decode = hub.decode

    def changed(*arguments: Any) -> decoding.Splits:
        splits = decode(*arguments)
        (folder / "new.txt").touch()
        return splits

    monkeypatch.setattr(hub, "decode", changed)
    with pytest.raises(UserError, match="changed while it was read: run the command again"):
        tiny()
    assert not (tmp_path / "cache").exists()


KINDS = ("PNG", "JPEG", "WEBP", "TIFF")


@pytest.mark.parametrize("turned", [False, True])
def test_images_are_turned_by_their_exif_orientation(make: Make, turned: bool) -> None:
    image, cells = Image.fromarray(np.arange(288, dtype=np.uint8).reshape(8, 12, 3)), []
    for tag, kind in itertools.product((5, 6, 7, 8) if turned else (1, 2, 3, 4), KINDS):
        exif, file = Image.Exif(), io.BytesIO()
        exif[274] = tag
        image.save(file, kind, exif=exif)
        cells.append({"bytes": file.getvalue(), "path": None})
    make(train=stored(cells), test=stored(cells))
    expected = [np.array(datasets.Image().decode_example(c)).transpose(2, 0, 1) for c in cells]
    data = tiny(validation=1)
    assert data.input_shape == ((3, 12, 8) if turned else (3, 8, 12))
    assert (data.test.images == np.stack(expected)).all()


IMAGES = {
    "lists": (pa.array([[GREY]] * 4), r"the column 'image' has List"),
    "numbers": (pa.array(range(4)), r"the column 'image' has Value\('int64'\), expected images"),
    "empty": (pa.array([{"bytes": b"", "path": None}] * 4, CELL), r"train, row 0 has no image"),
    "null": (pa.array([None] * 4, CELL), r"train, row 0 has no image"),
    "no type": (pa.array([None] * 4), r"row 0 has no image|cannot be read"),
    "bytes": (pa.array([b"no image"] * 4), r"row 0: the image cannot be decoded; expected one of"),
    "gif": (pa.array([encoded("GIF")] * 4), r"cannot be decoded; expected one of PNG, JPEG, WEBP"),
    "bomb": (pa.array([bomb(30_000)] * 4), r"cannot be decoded .*exceeds limit"),
    "large": (pa.array([bomb(11_000)] * 4), r"cannot be decoded|may be decoded"),
    "no pixels": (pa.array([bomb(0)] * 4), r"row 0: the image cannot be decoded"),
    "grey with alpha": (pa.array([encoded("PNG", "LA")] * 4), r"has mode 'LA'; expected L"),
    "pages": (
        pa.array([encoded("TIFF", save_all=True, append_images=[Image.new("L", (4, 4))])] * 4),
        r"row 0: the file has several images",
    ),
}


@pytest.mark.parametrize(("images", "message"), IMAGES.values(), ids=IMAGES)
def test_the_error_names_a_column_without_images(
    root: Path, images: pa.Array, message: str
) -> None:
    folder = write_parquet(root / "tiny", images)
    with pytest.raises(UserError, match=rf"(?s)^{folder}.*{message}") as raised:
        tiny(validation=1)
    assert "0x" not in str(raised.value)
    assert "\n" not in str(raised.value)
    assert len(str(raised.value)) < 600


LABELS = {
    "doubles": (pa.array([0.0, 1.0] * 2), r"are double with 0 missing, expected an integer"),
    "texts": (pa.array(["cat", "dog"] * 2), r"are string with 0 missing"),
    "gaps": (pa.array([0, None] * 2), r"are int64 with 2 missing"),
    "lists": (pa.array([[0]] * 4), r"are list<element: int64>"),
    "null": (pa.array([None] * 4), r"are null with 4 missing"),
    "1e9": (pa.array([0, 0, 1, 10**9]), r"are 0, 1, 1000000000, expected"),
    "largest": (pa.array([0, 0, 0, 2**63 - 1]), r"are 0, 9223372036854775807, expected"),
    "unsigned": (pa.array([0, 0, 0, 2**64 - 1], pa.uint64()), r"the label 18446744073709551615"),
}


@pytest.mark.parametrize(("labels", "message"), LABELS.values(), ids=LABELS)
def test_the_error_names_labels_that_are_not_class_numbers(
    root: Path, labels: pa.Array, message: str
) -> None:
    write_parquet(root / "tiny", label=labels)
    with pytest.raises(UserError, match=message):
        tiny(validation=1)


ALIASES = "a0: &a0 [1, 1]\n" + "".join(
    f"a{i}: &a{i} [*a{i - 1}, *a{i - 1}]\n" for i in range(1, 50)
)


MERGES = "a0: &a0 {k: 1}\n" + "".join(
    f"a{i}: &a{i}\n  <<: [*a{i - 1}, *a{i - 1}]\n" for i in range(1, 50)
)


CARDS = {
    "unfinished": "configs: [\n",
    "exponential": ALIASES,
    "exponential merges": MERGES,
    "its own part": "configs: &a [*a]\n",
    "deep": "configs: " + "[" * 300 + "]" * 300 + "\n",
    "a long number": f"a: {'9' * 5000}\n",
    "code": "a: !!python/object/apply:os.getcwd []\n",
    "configs": "configs: 5\n",
    "duplicate splits": CARD.format("data/train-*").replace("split: test", "split: train")[4:-4],
}


@pytest.mark.parametrize("text", CARDS.values(), ids=CARDS)
def test_hostile_cards_are_refused_with_a_message(make: Make, text: str) -> None:
    folder = make()
    (folder / "README.md").write_text(f"---\n{text}---\n# A set\n")
    began = time.process_time()
    with pytest.raises(UserError, match=rf"^{folder}[ /:]") as raised:
        tiny()
    assert time.process_time() - began < 20
    assert "\n" not in str(raised.value)


def test_a_card_in_another_encoding_is_refused(make: Make) -> None:
    folder = make()
    (folder / "README.md").write_bytes(b"---\n\xff\n---\n")
    with pytest.raises(
        UserError, match=r"README.md: cannot read the YAML of the card: .*can't decode"
    ):
        tiny()


def test_the_error_for_a_missing_or_unknown_configuration_names_the_option(make: Make) -> None:
    entry = "- config_name: {0}\n  data_files:\n  - split: train\n    path: data/train-*\n"
    text = "".join(entry.format(name) for name in ("one", "two"))
    (make() / "README.md").write_text(f"---\nconfigs:\n{text}---\n")
    known = r"\['one', 'two'\] with the option 'subset'"
    with pytest.raises(UserError, match=rf"the data set has several configurations; .*{known}"):
        tiny()
    with pytest.raises(UserError, match=rf"no configuration 'three'; .*{known}"):
        tiny(subset="three")


def test_other_kinds_of_files_and_scripts_are_neither_read_nor_executed(root: Path) -> None:
    kinds = {
        "csv": (f"image,label\n{root}/csv/test.csv,0\n", "has data in test.csv, expected images"),
        "json": ('[{"image": [1], "label": 0}]', "has data in test.json, expected images"),
        "txt": ("nothing", "has data in test.txt, expected images"),
        "h5": ("nothing", "has no data files among test.h5; train.h5: add"),
    }
    for end, (text, message) in kinds.items():
        (root / end).mkdir()
        for split in ("train", "test"):
            (root / end / f"{split}.{end}").write_text(text)
        with pytest.raises(UserError, match=rf"{end}.* {message}"):
            tiny(source=end)
    (root / "tiny").mkdir()
    (root / "tiny" / "tiny.py").write_text("raise SystemExit(3)")
    with pytest.raises(UserError, match=r"needs its script tiny.py, which is never executed"):
        tiny()


def test_the_error_names_folders_of_images_without_classes(root: Path) -> None:
    for split, image in itertools.product(("train", "test"), enumerate(pictures(4))):
        (root / "tiny" / split).mkdir(parents=True, exist_ok=True)
        Image.fromarray(image[1]).save(root / "tiny" / split / f"{image[0]}.png")
    with pytest.raises(UserError, match=r"the column 'label'; make a folder for each class"):
        tiny()


def test_shards_of_tar_are_read(root: Path) -> None:
    (root / "tiny").mkdir()
    for split in ("train", "test"):
        with tarfile.open(root / "tiny" / f"{split}-0.tar", "w") as file:
            for i, (end, data) in itertools.product(range(6), (("png", None), ("cls", "1"))):
                held = GREY["bytes"] if data is None else str(i % 2).encode()
                entry = tarfile.TarInfo(f"{i}.{end}")
                entry.size = len(held)
                file.addfile(entry, io.BytesIO(held))
    assert tiny(image="png", label="cls", validation=1).test.labels.tolist() == [0, 1] * 3
    (root / "tiny" / "train-0.tar").write_bytes(b"x" * 2000)
    with pytest.raises(UserError, match="tiny cannot be read as a data set"):
        tiny(image="png", label="cls")


@pytest.mark.parametrize("harm", ["nothing", "half", "middle", "pointer"])
def test_damaged_files_are_refused_with_a_message(root: Path, harm: str) -> None:
    folder = write_parquet(root / "tiny")
    path = folder / "train.parquet"
    held = path.read_bytes()
    pointer = b"version https://git-lfs.github.com/spec/v1\noid sha256:0\nsize 1\n"
    middle = held[:8] + bytes(i ^ 0x5A for i in held[8:120]) + held[120:]
    path.write_bytes({"nothing": b"", "half": held[:200], "middle": middle}.get(harm, pointer))
    with pytest.raises(UserError, match=rf"{folder} cannot be read as a data set: [^\n]*$"):
        tiny(validation=1)


@pytest.mark.parametrize("name", ["a-train.parquet", "train-1.parquet"])
def test_a_shard_without_rows_is_accepted(root: Path, name: str) -> None:
    folder = write_parquet(root / "tiny")
    expected = tiny(validation=1).checksum
    pq.write_table(pq.read_table(folder / "train.parquet").slice(0, 0), folder / name)
    assert tiny(validation=1).checksum == expected


def test_images_that_do_not_fit_into_memory_are_not_decoded(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    make()
    monkeypatch.setattr(decoding, "max_bytes", lambda: 20 * 4 * 5)
    tiny()
    make("other", train=columns(pictures(21), [i % 3 for i in range(21)]))
    with pytest.raises(UserError, match=r"train, row 20: with this image of 5x4 pixels the split"):
        tiny(source="other")


def test_a_lack_of_memory_is_explained(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    def none(*_: object) -> None:
        raise MemoryError

    folder = make()
    monkeypatch.setattr(decoding, "_read_labels", none)
    with pytest.raises(UserError, match=rf"{folder} cannot be read as a data set: MemoryError"):
        tiny()


def test_the_command_line_shows_one_line_for_a_bad_folder(
    root: Path, run: Callable[..., Any], write: Callable[..., Path], texts: dict[str, str]
) -> None:
    write_parquet(root / "tiny", pa.array([encoded("GIF")] * 4))
    choice = '{ name = "hub", source = "org/tiny", validation = 1 }'
    done = run(write(texts["digits"].replace('"digits"', choice)))
    assert done.code == 2
    assert done.err.count("\n") == 1
    assert "tiny, train, row 0: the image cannot be decoded" in done.err
