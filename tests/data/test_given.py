"""Data as users have them: tensors, torch's data sets, frames, and results of registered
functions."""

import numpy as np
import pandas as pd
import pytest
import torch
from PIL import Image
from torch.utils.data import Dataset as TorchDataset
from torch.utils.data import IterableDataset, TensorDataset

from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import DATA
from teleport_bench.data import Dataset, Samples, Split, dataset_of, load, samples_of

X = torch.arange(80.0).reshape(40, 2)
Y = torch.arange(40) % 4
TOKENS = np.arange(40 * 5).reshape(40, 5) % 7
PIXELS = np.arange(40 * 12, dtype=np.int64).astype(np.uint8).reshape(40, 3, 2, 2)


class Listed(TorchDataset):
    def __init__(self, items):
        self.items = items

    def __len__(self):
        return len(self.items)

    def __getitem__(self, i):
        return self.items[i]


class Endless(IterableDataset):
    def __iter__(self):
        return iter(())


@pytest.mark.parametrize(
    ("given", "inputs", "targets"),
    [
        ((X, Y), X, Y),
        (X, X, None),
        (TensorDataset(X, Y), X, Y),
        (TensorDataset(X), X, None),
        (TensorDataset(X, Y, X[:, 0]), (X, Y), X[:, 0]),
        (Listed([(x.numpy(), int(y)) for x, y in zip(X, Y, strict=True)]), X, Y),
        (Listed([{"a": x} for x in X]), {"a": X}, None),
        ((pd.DataFrame(X.numpy()), pd.Series(Y.numpy())), X, Y),
    ],
)
def test_samples_can_be_made_from_all_usual_types(given, inputs, targets):
    found, expected = samples_of(given), Samples(inputs, targets)
    assert found.digest() == expected.digest()


@pytest.mark.parametrize("mode", ["L", "RGB", "P"])
def test_images_with_a_class_become_a_split(mode):
    pictures = [Image.fromarray(p.transpose(1, 2, 0)).convert(mode) for p in PIXELS]
    split = samples_of(Listed(list(zip(pictures, Y.tolist(), strict=True))))
    assert isinstance(split, Split)
    assert split.images.shape == (40, 1 if mode == "L" else 3, 2, 2)
    if mode == "RGB":
        assert (split.images == PIXELS).all()
    assert (split.labels == Y.numpy()).all()
    assert isinstance(samples_of((torch.from_numpy(PIXELS), Y)), Split)


@pytest.mark.parametrize(
    ("given", "message"),
    [
        (None, r"got None, expected Samples, a pair"),
        ("file.csv", r"got a str, expected Samples"),
        (Endless(), r"without a length"),
        (Listed([]), r"of length 0"),
        (
            Listed([(torch.ones(2), 0), (torch.ones(3), 1)]),
            r"cannot be stacked into arrays .*pad or cut",
        ),
        (Listed([("text", 0)]), r"Samples: inputs"),
        (Listed([(Image.new("I;16", (2, 2)), 0)]), r"mode I;16, expected 8 bits"),
    ],
)
def test_values_without_samples_are_refused(given, message):
    with pytest.raises(UserError, match=message):
        samples_of(given)


def test_frames_must_have_the_same_columns_in_the_same_order():
    frame = pd.DataFrame(X.numpy(), columns=["a", "b"])
    assert len(dataset_of((frame, Y), (frame, Y)).test) == 40
    for other in (frame[["b", "a"]], frame.rename(columns={"b": "c"})):
        for train, test in (((frame, Y), (other, Y)), ((X, frame), (X, other))):
            with pytest.raises(UserError, match=r"the columns of test are .*, but those of train"):
                dataset_of(train, test)


def test_classes_without_training_samples_cause_a_warning():
    with pytest.warns(
        RuntimeWarning, match=r"no training sample of data has the class 4, but test"
    ):
        dataset_of((X, Y), (X, Y + 1))


def test_targets_must_have_the_rows_of_the_inputs_in_the_same_order():
    frame, labels = pd.DataFrame(X.numpy()), pd.Series(Y.numpy())
    with pytest.raises(UserError, match=r"another order: use .loc\[inputs.index\]"):
        samples_of((frame, labels[::-1]))
    with pytest.raises(UserError, match=r"columns have the rows of the inputs in another order"):
        dataset_of((frame, labels), columns={"who": labels[::-1]})
    expected = samples_of((frame, labels)).digest()
    assert samples_of((frame, labels[::-1].loc[frame.index])).digest() == expected
    assert samples_of((frame, labels.set_axis(range(40, 80)))).digest() == expected


@pytest.mark.parametrize(
    ("values", "message"),
    [
        (np.arange(60), r"'who' is int64 \(60,\), expected .* each of the 40"),
        (np.arange(30), r"'who' is int64 \(30,\)"),
        (["Ann", None] * 20, r"'who' has NoneType and str, expected a value of one type"),
        ([1.0, np.nan] * 20, r"'who' has NaN"),
    ],
)
def test_a_column_needs_a_value_for_each_sample(values, message):
    with pytest.raises(UserError, match=message):
        dataset_of((X, Y), columns={"who": values})


def test_missing_splits_are_taken_from_train_by_class():
    data = dataset_of((X, Y), held=0.2)
    assert [len(s) for s in (data.train, data.validation, data.test)] == [24, 8, 8]
    assert np.bincount(data.test.targets).tolist() == [2, 2, 2, 2]
    assert data.n_classes == 4
    rows = [row for s in (data.train, data.validation, data.test) for row in s.inputs.tolist()]
    assert sorted(rows) == X.tolist()
    assert len(dataset_of((X, Y), (X, Y)).test) == 40


@pytest.mark.parametrize("targets", [None, TOKENS], ids=["none", "next"])
def test_splits_of_a_text_are_taken_by_position(targets):
    data = dataset_of((TOKENS, targets), held=0.25)
    parts = np.concatenate([data.train.inputs, data.validation.inputs, data.test.inputs])
    assert (parts == TOKENS).all()


def test_quantities_do_not_count_as_classes():
    data = dataset_of((X, X[:, 0]))
    assert data.n_classes is None
    assert sorted(data.test.inputs.tolist()) == data.test.inputs.tolist() != X[-4:].tolist()


def test_a_single_sample_cannot_be_split():
    with pytest.raises(UserError, match="1 of 1 samples would be held out"):
        dataset_of((X[:1], Y[:1]))


@pytest.mark.parametrize(
    "given",
    [
        (X, Y),
        TensorDataset(X, Y),
        ((X, Y), (X, Y)),
        (TensorDataset(X, Y), TensorDataset(X, Y)),
        (Samples(X, Y), (X, Y), (X, Y)),
        {"train": (X, Y), "validation": (X, Y)},
        dataset_of((X, Y)),
    ],
    ids=["tensors", "torch", "pairs", "two", "three", "named", "whole"],
)
def test_registered_functions_can_return_all_supported_types(given):
    DATA.register("plain")(lambda: given)
    data = load({"name": "plain"})
    assert isinstance(data, Dataset)
    assert data.n_classes == 4
    assert data.train.inputs.shape[1:] == (2,)
