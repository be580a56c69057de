"""Data sets: their content, how they are divided into three splits, and that this never changes."""

import dataclasses
import json
import tracemalloc

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import DATA
from teleport_bench.data import Dataset, Split, load, split_by_class
from teleport_bench.data.dataset import stratified

SHA256 = {
    "digits": "ff0aa4f9348e65fdb6981ae3818e76b9cd28f4a5887f68304fc55e3fa64e7516",
    "mnist5k": "113c021b9b8b1ce7e90f757e5103f533828c35b8361fa9c3bfb668e8cf03c7ec",
}
SHAPE = {"digits": (1, 8, 8), "mnist5k": (1, 28, 28)}
NAMES = sorted(SHA256)


@pytest.fixture(params=NAMES)
def dataset(request):
    return load({"name": request.param})


def splits(dataset):
    return dataset.train, dataset.validation, dataset.test


def test_the_checksum_never_changes_between_releases(dataset):
    assert dataset.checksum == SHA256[dataset.name]


def test_the_scale_is_the_white_of_the_images(dataset):
    assert dataset.scale == max(split.images.max() for split in splits(dataset))


@pytest.mark.parametrize("part", ["train", "validation", "test"])
@pytest.mark.parametrize("what", ["pixel", "label", "order"])
def test_the_checksum_changes_with_every_part(part, what):
    data = load({"name": "digits"})
    split = getattr(data, part)
    images, labels = split.images.copy(), split.labels.copy()
    if what == "pixel":
        images[-1, 0, -1, -1] ^= 1
    elif what == "label":
        labels[-1] = (labels[-1] + 1) % 10
    else:
        images, labels = images[::-1], labels[::-1]
    changed = dataclasses.replace(data, **{part: Split(images, labels)})
    assert changed.checksum != data.checksum


def test_the_description_names_the_sizes_and_the_checksum(dataset):
    said = dataset.describe()
    assert said == {
        "name": dataset.name,
        "train": len(dataset.train.labels),
        "validation": len(dataset.validation.labels),
        "test": len(dataset.test.labels),
        "classes": 10,
        "shape": list(SHAPE[dataset.name]),
        "sha256": SHA256[dataset.name],
    }


def test_a_data_set_is_read_once_per_process():
    assert load({"name": "digits"}) is load({"name": "digits"})


@settings(deadline=None)
@given(
    labels=st.lists(st.integers(0, 4), min_size=1, max_size=150),
    validation=st.floats(0, 0.4),
    test=st.floats(0, 0.4),
    seed=st.integers(0, 2**32),
)
def test_a_split_keeps_class_shares_and_has_every_sample_once(labels, validation, test, seed):
    labels = np.array(labels)
    ids = np.arange(len(labels), dtype=np.uint8).reshape(-1, 1, 1, 1)  # each image is its id
    parts = split_by_class(ids, labels, validation, test, seed)
    again = split_by_class(ids, labels, validation, test, seed)
    found = [part.images.ravel() for part in parts]
    assert sorted(np.concatenate(found).tolist()) == list(range(len(labels)))
    for part, same, held in zip(parts, again, found, strict=True):
        assert (np.diff(held.astype(int)) > 0).all()  # in the order of the source
        assert (part.labels == labels[held]).all()
        assert (same.images == part.images).all()
    for c in np.unique(labels):
        m = int((labels == c).sum())
        assert (parts[1].labels == c).sum() == round(m * validation)
        assert (parts[2].labels == c).sum() == round(m * test)


def test_another_seed_gives_another_split():
    labels = np.repeat(np.arange(5), 50)
    ids = np.arange(250, dtype=np.uint8).reshape(-1, 1, 1, 1)
    first, second = (split_by_class(ids, labels, 0.2, 0.2, seed)[2].images for seed in (0, 1))
    assert first.tolist() != second.tolist()


@settings(deadline=None)
@given(
    labels=st.lists(st.integers(0, 6), min_size=1, max_size=120).map(np.array),
    seed=st.integers(0, 2**32),
    data=st.data(),
)
def test_a_stratified_sample_has_the_requested_size_and_class_shares(labels, seed, data):
    size = data.draw(st.integers(0, len(labels)))
    ids = stratified(labels, size, np.random.default_rng(seed))
    assert len(ids) == size
    assert (np.diff(ids) > 0).all()
    assert set(ids.tolist()) <= set(range(len(labels)))
    exact = np.bincount(labels, minlength=7) * size / len(labels)
    assert (np.abs(np.bincount(labels[ids], minlength=7) - exact) < 1).all()
    assert ids.tolist() == stratified(labels, size, np.random.default_rng(seed)).tolist()


@settings(deadline=None, max_examples=20)
@given(n=st.integers(1, 2500), channels=st.sampled_from([1, 3]), seed=st.integers(0, 2**32))
def test_mean_and_std_are_over_all_training_images(n, channels, seed):
    rng = np.random.default_rng(seed)
    most = rng.integers(2, 256, (channels, 1, 1))
    images = rng.integers(0, most, (n, channels, 2, 3), dtype=np.uint8)
    train, other = (Split(each, np.zeros(n, np.int64)) for each in (images, 255 - images))
    data = Dataset("any", train, other, other, n_classes=1, scale=100.0)
    mean, std = data.mean_std
    assert mean.dtype == std.dtype == np.float32
    x = images / 100
    np.testing.assert_allclose(mean, x.mean((0, 2, 3)), rtol=1e-6)
    np.testing.assert_allclose(std, x.std((0, 2, 3)), rtol=1e-6)


def test_mean_and_std_need_no_copy_of_the_images_as_floats():
    images = np.broadcast_to(np.arange(256, dtype=np.uint8), (60_000, 3, 4, 256))
    split = Split(images, np.zeros(60_000, np.int64))
    tracemalloc.start()
    mean, _ = Dataset("many", split, split, split, n_classes=1).mean_std
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert mean == pytest.approx(0.5)
    assert peak < images.size / 4  # bytes: float64 would be eight times images.size


# What a data set must be


def some(n=6, n_classes=3, shape=(1, 2, 4), seed=0):
    rng = np.random.default_rng(seed)
    return rng.integers(256, size=(n, *shape), dtype=np.uint8), np.arange(n) % n_classes


PARTS = ("train", "validation", "test")


def mine(images=None, labels=None, part="train", **options):
    """Make a data set in which one split has these images and labels."""
    x, y = some()
    splits = {name: Split(x, y) for name in PARTS}
    splits[part] = Split(x if images is None else images, y if labels is None else labels)
    return Dataset(**({"name": "mine", "n_classes": 3} | splits | options))


@given(
    kind=st.sampled_from(["i1", "u1", "i2", ">i2", "u4", ">i4", "i8", ">i8", "u8", ">u8"]),
    layout=st.sampled_from(["C", "F", "reversed", "strided", "read-only", "mapped", "channels"]),
    part=st.sampled_from(PARTS),
    shape=st.sampled_from([(1, 2, 4), (3, 5, 2), (2, 1, 1)]),
)
def test_the_order_in_memory_and_the_integer_type_of_labels_do_not_matter(
    kind, layout, part, shape, tmp_path_factory
):
    x, y = some(shape=shape)
    images, labels = x.copy(), y.astype(kind)
    if layout == "F":
        images = np.asfortranarray(x)
    elif layout == "reversed":
        images, labels = x[::-1].copy()[::-1], labels[::-1].copy()[::-1]
    elif layout == "strided":
        images, labels = np.repeat(x, 2, axis=0)[::2], np.repeat(labels, 2)[::2]
    elif layout == "channels":
        images = np.ascontiguousarray(x.transpose(0, 2, 3, 1)).transpose(0, 3, 1, 2)
    elif layout == "mapped":
        path = tmp_path_factory.mktemp("mapped") / "images.npy"
        np.save(path, x)
        images = np.load(path, mmap_mode="r")
    elif layout == "read-only":
        images.flags.writeable = labels.flags.writeable = False
    rest = {name: Split(x, y) for name in PARTS}
    data = Dataset("mine", **(rest | {part: Split(images, labels)}), n_classes=np.int32(3))
    split = getattr(data, part)
    assert (split.images == x).all()
    assert split.labels.tolist() == y.tolist()
    assert (split.images.dtype, split.labels.dtype) == (np.uint8, np.dtype("=i8"))
    for array in (split.images, split.labels):
        assert type(array) is np.ndarray
        assert array.flags.c_contiguous
        assert array.flags.writeable  # as torch wants it
    assert data.checksum == Dataset("mine", **rest, n_classes=3).checksum
    json.dumps(data.describe())


def test_later_changes_of_the_caller_s_arrays_do_not_change_a_data_set():
    x, y = some()
    data = mine(x, y)
    before = data.train.images.copy(), data.train.labels.copy()
    x[:], y[:] = 7, 7
    assert (data.train.images == before[0]).all()
    assert (data.train.labels == before[1]).all()


X, Y = some()
WRONG_IMAGES = [
    (X.astype(np.int64), r"images are int64 \(6, 1, 2, 4\), expected uint8 .*from 0 to 255"),
    (X / 255, r"images are float64"),
    (X.tolist(), r"images are a list"),
    (torch.from_numpy(X), r"images are a Tensor"),
    (np.ma.masked_array(X), r"images are a masked array of uint8"),
    (X[:, 0], r"images are uint8 \(6, 2, 4\), expected"),
    (X[:, :, :, :0], r"images are uint8 \(6, 1, 2, 0\), expected"),
    (np.zeros((6, 28, 28, 1), np.uint8), r"use images.transpose\(0, 3, 1, 2\)"),
    (np.zeros((6, 32, 48, 3), np.uint8), r"use images.transpose\(0, 3, 1, 2\)"),
    (X[:5], r"got 5 images and 6 labels, expected a label for each image"),
]
WRONG_LABELS = [
    (Y.astype(float), r"labels are float64 \(6,\), expected integers \(N,\): use an array"),
    (torch.from_numpy(Y), r"labels are a Tensor"),
    (np.ma.masked_array(Y), r"labels are a masked array of int64"),
    (Y[:, None], r"labels are int64 \(6, 1\)"),
    (Y + 1, r"targets has values 1\.\.3, expected 0\.\.2 for n_classes = 3: use targets - 1"),
    (Y - 1, r"targets has values -1\.\.1, expected 0\.\.2"),
    (Y.astype(np.uint64) << np.uint64(63), r"labels are uint64"),
]


@pytest.mark.parametrize(
    ("images", "labels", "message"),
    [(x, None, message) for x, message in WRONG_IMAGES]
    + [(None, y, message) for y, message in WRONG_LABELS],
)
def test_errors_about_images_and_labels_name_the_data_set_and_the_split(images, labels, message):
    for part in PARTS:
        with pytest.raises(UserError, match=rf"^mine, {part}: .*{message}"):
            mine(images, labels, part)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"name": 3}, r"name: .* string, got 3"),
        ({"name": ""}, r"name: .*, got ''"),
        ({"n_classes": 3.5}, r"n_classes: .* integer, .* got 3\.5"),
        ({"n_classes": True}, r"n_classes: expected a number, got True"),
        ({"n_classes": None}, r"mine: set n_classes"),
        ({"n_classes": "3"}, r"n_classes: expected a number, got '3'"),
        ({"n_classes": 0}, r"n_classes: .* equal to 1, got 0"),
        ({"n_classes": 10**12}, r"n_classes: .* equal to 65536, got 1000000000000"),
        ({"n_classes": 2}, r"mine, train: targets has values 0\.\.2, expected 0\.\.1 for"),
        ({"scale": 0}, r"scale: .* greater than 0, got 0"),
        ({"scale": float("nan")}, r"scale: .*, got nan"),
        ({"scale": float("inf")}, r"scale: .*, got inf"),
        ({"scale": "255"}, r"scale: expected a number, got '255'"),
        ({"origin": None}, r"origin: expected a table, got None"),
        ({"origin": {"year": 1998}}, r"origin\.year: .* string, got 1998"),
        ({"origin": {"sha256": "0"}}, r"origin has sha256, which records use"),
        ({"test": (X, Y)}, r"mine, test: got a tuple, expected a Split"),
        ({"validation": None}, r"mine, validation: got None, expected a Split"),
        ({"train": Split(None, Y)}, r"mine, train: images are None"),
        ({"test": Split(X[:0], Y[:0])}, r"mine, test has no samples"),
        ({"train": Split(X[:0], Y[:0])}, r"mine, train has no samples"),
        (
            {"test": Split(X.reshape(6, 1, 4, 2), Y)},
            r"train are inputs uint8 \(1, 2, 4\), .*, those of test inputs uint8 \(1, 4, 2\)",
        ),
    ],
)
def test_inconsistent_splits_are_refused(options, message):
    with pytest.raises(UserError, match=message):
        mine(**options)


def test_one_sample_in_each_split_is_enough():
    split = Split(X[:1], Y[:1])
    assert mine(train=split, validation=split, test=split).describe()["train"] == 1


@pytest.mark.parametrize("given", [None, "mine", Dataset], ids=repr)
def test_the_error_names_a_function_that_returns_no_data_set(given):
    name = f"returns_{type(given).__name__.lower()}"
    DATA.register(name)(lambda: given)
    with pytest.raises(UserError, match=rf"'{name}': got .*, expected Samples"):
        load({"name": name})


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"labels": Y[:5]}, r"split_by_class: got 6 images and 5 labels"),
        ({"labels": Y.tolist()}, r"labels are a list"),
        ({"images": torch.from_numpy(X)}, r"images are a Tensor"),
        ({"validation": float("nan")}, r"got the shares validation = nan and test = 0\.2"),
        ({"validation": 0.9}, r"at most 1 together"),
        ({"test": -0.1}, r"at least 0"),
        ({"test": "0.2"}, r"test = '0\.2', expected numbers"),
    ],
)
def test_a_split_by_class_takes_labelled_images_and_shares(change, message):
    arguments = {"images": X, "labels": Y, "validation": 0.2, "test": 0.2, "seed": 0}
    with pytest.raises(UserError, match=message):
        split_by_class(**(arguments | change))
