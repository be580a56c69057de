"""LIBSVM, .npz and LEAF files: what is read from them, and how bad ones are refused."""

from __future__ import annotations

import bz2
import gzip
import json
import lzma
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from scipy import sparse

import teleport_bench as tb
from teleport_bench.core.data_folders import DATA_VARIABLE
from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import DATA, clear_component_caches
from teleport_bench.data import array_files, load
from teleport_bench.data.array_files import ArrayData

LINES = "+1 1:0.1 3:2 \n-1 2:-1e-3 # a comment\n\n-1\n"
INPUTS = [[0.1, 0, 2], [0, -1e-3, 0], [0, 0, 0]]


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv(DATA_VARIABLE, str(tmp_path))
    clear_component_caches()
    return tmp_path


def write(path: Path, content: bytes | str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content.encode() if isinstance(content, str) else content)


def read(name: str, **options: Any) -> ArrayData:
    return DATA.build(DATA.resolve({"name": name, "source": "set"} | options))


def train(name: str, problem: dict[str, Any], **options: Any) -> tb.Record:
    problem = problem | {"data": {"name": name, "source": "set"} | options, "batch_size": 4}
    return tb.run(tb.RunSpec(algorithm="dsgd", nodes=3, problem=problem, lr=0.2, rounds=40))


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("set", LINES),
        ("set.txt", LINES.replace("\n", "\r\n").encode("utf-8-sig")),
        ("set", LINES.replace("\n", "\r").replace(" ", "\t").encode("utf-16")),
        ("set.bz2", bz2.compress(LINES.encode())),
        ("set.gz", gzip.compress(LINES.encode(), mtime=0)),
        ("set.xz", lzma.compress(LINES.encode())),
        ("set/only_file", LINES),
        ("set", "1 qid:7 0:0.1 2:2\n-1 qid:7 1:-1e-3\n-1 qid:8"),
    ],
    ids=["plain", "windows", "utf16", "bz2", "gz", "xz", "folder", "from_zero"],
)
def test_a_libsvm_file_stays_sparse_and_exact(folder: Path, name: str, content: Any) -> None:
    write(folder / name, content)
    data = read("libsvm")
    assert sparse.issparse(data.train.inputs)
    assert data.train.inputs.toarray().tolist() == INPUTS
    assert data.train.targets.tolist() == [1, -1, -1]
    assert data.test is None


def test_a_libsvm_test_file_is_found_and_gets_the_same_features(folder: Path) -> None:
    write(folder / "set", LINES)
    write(folder / "set.t", "1 2:5\n")
    assert read("libsvm").test.inputs.toarray().tolist() == [[0, 5, 0]]
    assert read("libsvm", features=5).test.inputs.shape == (1, 5)
    with pytest.raises(UserError, match="has 3 features, which is more than features = 2"):
        read("libsvm", features=2)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("1 1:1\n-1 3:1 2:1\n", "line 2: the index 2 comes after 3"),
        ("1 1:1\n-1 2:0,5\n", "line 2: a feature is '2:0,5'"),
        ("1 1:1\n-1 2:1 3", "line 2: a feature is '3'"),
        ("1 9999999999:1\n", "line 1: the index 9999999999 is too large"),
        ("label,a\n1,2\n", "line 1: the target is 'label,a'.* the data set 'table'"),
        ("<!DOCTYPE html>\n", "line 1: the target is '<!DOCTYPE'"),
        ("1 1:1\n1\n1 2:nan\n", "the inputs of sample 3 have NaN"),
        ("", "has no features"),
        (bytes(range(128, 256)), "not in UTF-8"),
    ],
)
def test_a_bad_libsvm_file_is_refused_with_its_line(
    folder: Path, content: Any, message: str
) -> None:
    write(folder / "set", content)
    with pytest.raises(UserError, match=message):
        read("libsvm")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_only_the_first_lines_are_read_on_request(folder: Path, encoding: str) -> None:
    write(folder / "set", "".join(f"{i} 1:1\n" for i in range(40_000)).encode(encoding))
    assert read("libsvm", lines=9_000).train.targets.tolist() == list(range(9_000))
    with pytest.raises(UserError, match="has 40,000 lines, fewer than lines = 40,001"):
        read("libsvm", lines=40_001)


def test_an_incomplete_download_is_refused(folder: Path) -> None:
    write(folder / "set.bz2", bz2.compress(LINES.encode())[:-9])
    with pytest.raises(UserError, match="download it again"):
        read("libsvm")


@pytest.mark.parametrize(
    ("name", "remedy"), [("libsvm", "csie.ntu.edu.tw"), ("npz", "savez"), ("leaf", "TalwalkarLab")]
)
def test_a_missing_file_says_where_to_get_it(
    name: str, remedy: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(UserError, match=f"no copy of the data set set was found at .*{remedy}"):
        read(name)
    monkeypatch.delenv(DATA_VARIABLE)
    with pytest.raises(UserError, match=f"{remedy}.* with --data"):
        read(name)


@pytest.mark.parametrize("labels", [(-1, 1), (1, 2), (0, 1)])
def test_a_classifier_learns_from_a_libsvm_file(folder: Path, labels: tuple[int, int]) -> None:
    write(folder / "set", f"{labels[0]} 1:1\n{labels[1]} 2:1\n" * 30)
    record = train("libsvm", {"name": "classification", "model": "logistic"})
    assert record.final("test_accuracy") == 1
    assert record.problem["data"].items() >= {"train": 48, "test": 6, "classes": 2}.items()


def test_integer_targets_keep_their_values_for_regression(folder: Path) -> None:
    write(folder / "set", "3 1:1\n7 2:1\n" * 30)
    problem = {"name": "supervised", "model": "logistic", "loss": "mse"}
    problem |= {"data": {"name": "libsvm", "source": "set"}}
    targets = tb.PROBLEMS.build(tb.PROBLEMS.resolve(problem)).dataset.train.targets
    assert set(targets.tolist()) == {3.0, 7.0}


def test_sparse_inputs_that_are_too_large_for_a_model_are_refused(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(array_files, "free_memory", lambda: 2**20)
    write(folder / "set", "1 1:1\n-1 100000:1\n" * 10)
    with pytest.raises(UserError, match=r"'logistic_regression' .* keep them sparse"):
        load(DATA.resolve({"name": "libsvm", "source": "set"}))


X = np.arange(40.0).reshape(20, 2) / 7
Y = np.arange(20) % 2


@pytest.mark.parametrize(
    ("arrays", "options"),
    [
        ({"X": X, "y": Y}, {}),
        ({"A": X, "b": Y[:, None]}, {}),
        ({"arr_0": X, "arr_1": Y.astype(bool)}, {}),
        ({"train_features": X, "train_labels": np.array(["no", "yes"])[Y]}, {}),
        ({"u_train": X, "v_train": Y, "x": -X}, {"inputs": "u", "targets": "v"}),
    ],
)
def test_arrays_are_found_by_their_names(
    folder: Path, arrays: dict[str, Any], options: dict[str, str]
) -> None:
    np.savez_compressed(folder / "set.npz", **arrays)
    data = read("npz", **options)
    assert np.array_equal(data.train.inputs, X)
    assert np.array_equal(data.train.targets, Y)


def test_an_npz_file_has_sets_of_images_with_their_channels_last(folder: Path) -> None:
    images = np.random.default_rng(0).integers(256, size=(20, 6, 5, 3), dtype=np.uint8)
    sets = {"train": slice(12), "val": slice(12, 15), "test": slice(15, 20)}
    arrays = {f"{part}_images": images[ids] for part, ids in sets.items()}
    arrays |= {f"{part}_labels": Y[ids, None].astype(np.uint8) for part, ids in sets.items()}
    np.savez(folder / "set.npz", **arrays)
    dataset = load(DATA.resolve({"name": "npz", "source": "set"}))
    assert (len(dataset.train), len(dataset.validation)) == (12, 3)
    assert np.array_equal(dataset.test.images, images[15:].transpose(0, 3, 1, 2))


def test_an_npz_file_has_clients_and_another_the_test_set(folder: Path) -> None:
    np.savez(folder / "set.npz", x=X, y=Y, site=np.array(list("abc"))[np.arange(20) % 3])
    np.savez(folder / "other.npz", x=X[:4], y=Y[:4])
    problem = {"name": "least_squares", "partition": {"name": "by_column", "column": "site"}}
    record = train("npz", problem, client="site", test="other")
    assert record.problem["data"].items() >= {"train": 20, "test": 4}.items()


@pytest.mark.parametrize(
    ("arrays", "message"),
    [
        ({"u": X, "y": Y}, r"no training inputs among its arrays \(u, y\)"),
        ({"x": X}, "no targets for 'x'"),
        ({"x": X, "data": X, "y": Y}, "only one can be used"),
        ({"x": X, "y": Y[1:]}, "20 inputs and 19 targets"),
        ({"x": X, "y": Y, "x_test": X[:, :1], "y_test": Y}, r"have the shape \(1,\)"),
        ({"x": X.astype(object), "y": Y}, "it has Python objects"),
        ({"x": X.astype(str), "y": Y}, "expected numbers"),
        ({"x": np.where(X[4, 1] == X, np.inf, X), "y": Y}, "sample 5 have NaN or infinity"),
    ],
)
def test_bad_arrays_are_refused(folder: Path, arrays: dict[str, Any], message: str) -> None:
    np.savez(folder / "set.npz", **arrays)
    with pytest.raises(UserError, match=message):
        read("npz")


def test_a_damaged_npz_file_is_refused(folder: Path) -> None:
    path = folder / "set.npz"
    np.savez(path, x=X, y=Y)
    content = path.read_bytes()
    write(path, content[:300] + b"?" + content[301:])
    with pytest.raises(UserError, match="'x' cannot be read"):
        read("npz")
    write(path, content[:300])
    with pytest.raises(UserError, match="is incomplete"):
        read("npz")


def leaf_file(**samples: tuple[list[Any], list[Any]]) -> str:
    user_data = {user: {"x": x, "y": y} for user, (x, y) in samples.items()}
    sizes = [len(y) for _, y in samples.values()]
    return json.dumps({"users": list(samples), "num_samples": sizes, "user_data": user_data})


def test_the_users_of_leaf_files_become_the_nodes(folder: Path) -> None:
    inputs = np.eye(4)[:3].tolist()
    users = {user: ([inputs[i]] * 10 * (i + 1), [i] * 10 * (i + 1)) for i, user in enumerate("abc")}
    data = folder / "set" / "data"
    write(data / "train" / "0.json", leaf_file(a=users["a"], b=users["b"], idle=([], [])))
    write(data / "train" / "1.json", leaf_file(c=users["c"]))
    write(data / "test" / "0.json", leaf_file(a=(inputs, [0.0, 1.0, 2.0])))
    write(data / "all_data" / "all.json", leaf_file(**users))
    partition = {"name": "by_column", "column": "user"}
    problem = {"name": "classification", "model": "logistic", "partition": partition}
    record = train("leaf", problem, shape=[1, 2, 2])
    assert sorted(record.problem["label_histogram"]) == [[0, 0, 27], [0, 18, 0], [9, 0, 0]]
    assert record.problem["data"].items() >= {"test": 3, "shape": [1, 2, 2]}.items()
    assert record.final("test_accuracy") == 1


def test_leaf_texts_are_sequences_with_their_next_characters(folder: Path) -> None:
    write(
        folder / "set.json", leaf_file(**dict.fromkeys("uvw", (["abé", "béa"] * 9, ["a", "b"] * 9)))
    )
    data = read("leaf")
    assert data.train.inputs[:2].tolist() == [[0, 1, 2, 0], [1, 2, 0, 1]]
    model = {"name": "gpt", "width": 8, "layers": 1, "heads": 1}
    record = train("leaf", {"name": "supervised", "model": model, "loss": "next_token"})
    assert record.final("test_accuracy") == 1


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (leaf_file(u=([[1]], [1]))[:-3], "cannot be read as JSON"),
        ('[{"x": 1, "y": 1}]', "has no user_data.* the data set 'table'"),
        ('{"users": ["v"], "user_data": {}}', "user 'v' has no lists x and y"),
        (leaf_file(u=([[1], [2]], [1])), "2 inputs and 1 targets"),
        (leaf_file(u=([[1], [2, 3]], [1, 0])), "expected equally many numbers"),
        (leaf_file(u=([["1", "Mon", "a tweet"]], [1])), "user 'u': x begins with"),
        (leaf_file(u=([[1]], [1]), v=([[1, 2]], [1])), r"user 'v' has numbers \(2,\)"),
        (leaf_file(u=([[None]], [1])), "NaN or infinity"),
        (leaf_file(u=([], [])), "has no samples"),
    ],
)
def test_a_bad_leaf_file_is_refused(folder: Path, content: str, message: str) -> None:
    write(folder / "set.json", content)
    with pytest.raises(UserError, match=message):
        read("leaf")
