"""Files that could be read in several ways: each is read as it is meant, or refused."""

import json
import zipfile

import numpy as np
import pandas as pd
import pytest
import torch
from PIL import Image
from torch import nn

import teleport_bench as tb
from teleport_bench.core.registry import DATA, MODELS
from teleport_bench.data import load
from teleport_bench.record.corrections import faults_of

pytestmark = pytest.mark.usefixtures("root")

X = np.random.default_rng(0).normal(size=(60, 3)).round(2)
LINES = "1 1:2\n-1 2:3\n"


def choice(name, **options):
    return DATA.resolve({"name": name, "source": "set"} | options)


def spec(problem, nodes=1, rounds=1):
    return tb.RunSpec(algorithm="dsgd", nodes=nodes, problem=problem, lr=0.01, rounds=rounds)


def built(problem):
    return spec(problem).resolve().problem


def earlier_faults(record, **data):
    """The corrections that would mark a record if the last release had made it."""
    made = record.made.model_copy(update={"code": record.made.code | {"corrections": 2}})
    problem = record.problem | {"data": record.problem["data"] | data}
    return " ".join(
        faults_of(record.model_copy(update={"made": made, "problem": problem}), record.id)
    )


def write_leaf(path, users):
    path.parent.mkdir(parents=True, exist_ok=True)
    user_data = {name: {"x": x, "y": y} for name, (x, y) in users.items()}
    path.write_text(json.dumps({"user_data": user_data}))


def write_sets(folder, names):
    for size, name in enumerate(names, 2):
        write_leaf(folder / "set" / name, {"u": ([[1.0]] * size, [0] * size)})


@pytest.mark.parametrize(
    "names",
    [
        ("train.json", "test.json"),
        ("train.json", "test.json", "val.json"),
        ("mytrain.json", "mytest.json"),
        ("data/all_data_0_train_9.json", "data/all_data_0_test_9.json", "all_data/all_data_0.json"),
        ("Train/a.json", "Test/a.json"),
        ("train_data/a.json", "test_data/a.json"),
        ("test_run/train/a.json", "test_run/test/a.json"),
    ],
)
def test_leaf_sets_are_known_by_the_names_of_files_or_folders(root, names):
    write_sets(root, names)
    data = DATA.build(choice("leaf"))
    assert {part: len(arrays.targets) for part, arrays in data.parts().items()} == {
        "train": 2,
        "test": 3,
    }


@pytest.mark.parametrize(
    ("names", "message"),
    [
        (("all.json", "test.json"), "none that is named after the set train"),
        (("train.json", "test.json", "all.json"), "all.json .* neither train nor test"),
    ],
)
def test_leaf_files_of_an_unclear_set_are_refused(root, names, message):
    write_sets(root, names)
    with pytest.raises(tb.UserError, match=message):
        DATA.build(choice("leaf"))


def test_leaf_scores_only_the_next_character(root):
    users = {"u": (["abab", "baba"] * 10, ["c", "a"] * 10)}
    for part in ("train", "test"):
        write_leaf(root / "set" / f"{part}.json", users)
    model = {"name": "gpt", "width": 8, "layers": 1, "heads": 1}
    problem = {"name": "supervised", "model": model, "loss": "next_token", "data": choice("leaf")}
    record = tb.run(spec(problem), "cpu", keep="mean")
    module = MODELS.build(built(problem).model, (5,), 3)
    module.load_state_dict(record.state_dict())
    scores = module(torch.tensor([[0, 1, 0, 1], [1, 0, 1, 0]]))[:, -1]
    expected = nn.functional.cross_entropy(scores, torch.tensor([2, 0])).item()
    assert record.final("test_loss") == pytest.approx(expected, rel=1e-5)
    assert "not the next one" in earlier_faults(record)
    assert "test.json" not in earlier_faults(record)
    assert "test.json" in earlier_faults(record, test=2, validation=2)


@pytest.mark.parametrize("name", ["leaf", "npz", "table"])
@pytest.mark.parametrize("labels", [np.arange(60) % 2, np.linspace(0.5, 9, 60)])
def test_every_client_keeps_a_sample_for_training(root, name, labels):
    users = np.minimum(np.arange(60), 25)
    write_leaf(
        root / "set.json",
        {str(u): (X[users == u].tolist(), labels[users == u].tolist()) for u in range(26)},
    )
    np.savez(root / "set.npz", x=X, y=labels, user=users)
    (root / "rows").mkdir()
    pd.DataFrame({"x": X[:, 0], "y": labels, "user": users}).to_csv(root / "rows" / "all.csv")
    options = {
        "leaf": {},
        "npz": {"client": "user"},
        "table": {"source": "rows", "target": "y", "client": "user", "limit": 30},
    }
    data = load(choice(name, **options[name]))
    assert len(set(data.columns["user"])) == 26
    assert (len(data.train), len(data.validation), len(data.test)) == (
        30 if name == "table" else 48,
        6,
        6,
    )
    if data.n_classes:
        assert data.test.targets.sum() == data.validation.targets.sum() == 3


@pytest.mark.parametrize("name", ["table", "npz"])
@pytest.mark.parametrize(
    ("labels", "positive"),
    [
        ((1, 2, 3), 1),
        ((5, -1, 10), 5),
        (("10", "2", "9"), 10),
        (("oak", "elm", "fir"), "oak"),
        (("oak", "elm", "fir"), 2),
        (("1", "x", "y"), 1),
    ],
)
def test_positive_names_labels_as_the_file_writes_them(root, name, labels, positive):
    y = np.resize(labels, 60)
    np.savez(root / "set.npz", x=X, y=y)
    (root / "rows").mkdir()
    pd.DataFrame({"x": X[:, 0], "y": y}).to_parquet(root / "rows" / "all.parquet")
    options = {"source": "rows", "target": "y", "test": "train", "validation": 0}
    data = choice(name, **(options if name == "table" else {}))
    problem = {"name": "logistic_regression", "data": data, "positive": [positive], "l2": 1}
    assert built(problem).train.targets.tolist() == [1, -1, -1] * 20
    assert ("positive" in earlier_faults(tb.run(spec(problem), "cpu"))) == (name == "table")


def test_positive_names_the_folders_of_images(root):
    for label in (1, 2, 10):
        (root / "set" / str(label)).mkdir(parents=True)
        for i in range(4):
            Image.new("L", (2, 2), label).save(root / "set" / str(label) / f"{i}.png")
    problem = {"name": "logistic_regression", "data": choice("hub", validation=3), "positive": [1]}
    inputs, targets = built(problem).train
    assert set(np.rint(255 * inputs[targets > 0, 0])) == {1}


def test_positive_is_refused_for_labels_that_were_scaled(root):
    (root / "set").mkdir()
    pd.DataFrame({"x": X[:, 0], "y": [1.0, 2.0, 3.0] * 20}).to_csv(root / "set" / "all.csv")
    problem = {"name": "logistic_regression", "data": choice("table", target="y"), "positive": [1]}
    with pytest.raises(tb.UserError, match="classes = true"):
        tb.run(spec(problem))
    labelled = problem | {"data": choice("table", target="y", classes=True)}
    assert built(labelled).train.targets.mean() == pytest.approx(-1 / 3)


IMAGES = np.random.default_rng(0).random((20, 8, 8, 3), np.float32)


@pytest.mark.parametrize(("model", "shape"), [("resnet20", (3, 8, 8)), ("mlp", (8, 8, 3))])
@pytest.mark.parametrize("name", ["npz", "leaf"])
def test_convolutions_get_the_channels_of_float_images_first(root, name, model, shape):
    np.savez(root / "set.npz", x=IMAGES, y=np.arange(20) % 2)
    write_leaf(root / "set.json", {"u": (IMAGES.tolist(), [0, 1] * 10)})
    data = built({"name": "classification", "model": model, "data": choice(name)}).dataset
    assert data.input_shape == shape
    as_saved = data.train.inputs if model == "mlp" else data.train.inputs.transpose(0, 2, 3, 1)
    assert np.array_equal(as_saved, load(choice(name)).train.inputs)


class Permutes(nn.Module):
    def forward(self, x):
        return x.permute(0, 3, 1, 2)


@pytest.mark.parametrize(("first", "shape"), [(nn.Identity, (3, 8, 8)), (Permutes, (8, 8, 3))])
def test_a_module_gets_the_layout_that_it_takes(first, shape):
    module = nn.Sequential(first(), nn.Conv2d(3, 2, 8), nn.Flatten())
    assert (
        built(
            tb.from_module(module, train=(IMAGES, np.arange(20) % 2), test=None)
        ).dataset.input_shape
        == shape
    )


def test_several_labels_get_no_softmax(root):
    several = (X > 0).astype(np.float32)
    np.savez(root / "set.npz", x=X, y=several.astype(np.uint8))
    from_file = {"name": "classification", "model": "logistic", "data": choice("npz")}

    def given(targets, **options):
        return tb.from_module(nn.Linear(3, 3), train=(X, targets), test=None, **options)

    for problem in (
        from_file,
        given(several.astype(int)),
        given(several, loss=nn.CrossEntropyLoss()),
        given(several, loss=nn.BCEWithLogitsLoss(), metrics=["accuracy"]),
    ):
        with pytest.raises(tb.UserError, match="up to 3 labels"):
            spec(problem).check()
    with pytest.raises(tb.UserError, match="for probabilities"):
        spec(given(X**2)).check()
    spec(given(several, loss=nn.BCEWithLogitsLoss())).check()
    spec(given(np.eye(3)[X.argmax(1)])).check()


@pytest.mark.parametrize(
    ("texts", "values"),
    [
        (["10", "-2", "9"], [10, -2, 9]),
        ([b"1.5", b"20.0", b"3e2"], [1.5, 20, 300]),
        (["1,5", "20,25", " 3"], [1.5, 20.25, 3]),
        (["+", "-", "+"], [0, 1, 0]),
    ],
)
def test_npz_targets_that_are_numbers_in_strings_keep_their_values(root, texts, values):
    np.savez(root / "set.npz", x=X[:3], y=texts)
    assert DATA.build(choice("npz")).train.targets.tolist() == values


@pytest.mark.parametrize(
    ("arrays", "message"),
    [
        ((X, X[:, 0], X, X[:, 1]), "4 arrays without names"),
        ((X[:, 0], X), "first looks like targets"),
        ((X, [*X[1:, 0].astype(str), "unknown"]), "unknown in row 60 .* numbers elsewhere"),
        ((X, ["a", "b", "c"] * 20), "3 classes as targets"),
    ],
)
def test_unclear_arrays_are_refused(root, arrays, message):
    np.savez(root / "set.npz", *arrays)
    with pytest.raises(tb.UserError, match=message):
        spec({"name": "least_squares", "data": choice("npz")}).check()


def write_zip(path, members):
    path.parent.mkdir(exist_ok=True)
    with zipfile.ZipFile(path, "w") as archive:
        for name, content in members.items():
            archive.writestr(name, content)


def test_a_zip_archive_has_one_data_file(root):
    notes = {"set/": "", "README.txt": "Hello", "__MACOSX/._set": "x", "set/.DS_Store": "x"}
    write_zip(root / "set.zip", notes | {"set/set": LINES})
    assert DATA.build(choice("libsvm")).train.targets.tolist() == [1, -1]
    write_zip(root / "set.zip", {"set.t": LINES, "set": LINES})
    write_zip(root / "rows" / "all.csv.zip", {"a.csv": "x,y\n1,2\n", "b.csv": "x,y\n3,4\n"})
    write_zip(root / "users.zip", {"train.json": "{}", "test.json": "{}"})
    for data in (
        choice("libsvm"),
        choice("table", source="rows", target="y"),
        choice("leaf", source="users.zip"),
    ):
        with pytest.raises(tb.UserError, match=r"has 2 files .* unpack it"):
            DATA.build(data)
    with pytest.raises(ValueError, match="has 2 files"):
        tb.topology("graph", 2, edges=str(root / "set.zip"))


@pytest.mark.parametrize("test", ["a9a (1).t", "a9a.t (1)", "a9a.t (1).txt"])
def test_names_may_be_those_that_browsers_give(root, test):
    for name in ("a9a (1)", test):
        (root / name).write_text(LINES)
    assert DATA.build(choice("libsvm", source="a9a (1)")).test is not None


def test_folders_may_have_any_plain_name(root):
    (root / "Ann's rows [2024], new").mkdir()
    pd.DataFrame(X, columns=[*"xyz"]).to_csv(root / "Ann's rows [2024], new" / "all.csv")
    assert len(load(choice("table", source="Ann's rows [2024], new", target="y")).train) == 48
