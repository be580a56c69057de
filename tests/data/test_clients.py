"""Sequences of several clients: each client is trained on, and gives its share of held-out sets."""

import numpy as np
import pytest
from torch import nn

import teleport_bench as tb
from teleport_bench.data import dataset_of, load


def numbered(sizes):
    """Return sequences of (client, place), and the client of each."""
    owners = np.repeat(np.arange(len(sizes)), sizes)
    return np.stack([owners, np.concatenate([np.arange(size) for size in sizes])], 1), owners


def counts(samples):
    return np.bincount(samples.inputs[:, 0]).tolist()


def test_each_client_gives_the_end_of_its_sequence():
    rows, owners = numbered([100, 20, 1, 2, 50])
    data = dataset_of(rows, held=17, columns={"author": owners})
    assert counts(data.test) == counts(data.validation) == [10, 2, 0, 0, 5]
    assert data.columns["author"].tolist() == data.train.inputs[:, 0].tolist()
    parts = (data.train, data.validation, data.test)
    assert np.concatenate([p.inputs[p.inputs[:, 0] == 1, 1] for p in parts]).tolist() == [
        *range(20)
    ]


def test_a_limit_keeps_every_client():
    rows, owners = numbered([2, 100, 100])
    data = dataset_of(rows, rows, rows, limit=11, columns={"author": owners})
    assert counts(data.train) == [1, 5, 5]


@pytest.mark.parametrize("owners", [np.zeros(40, int), np.arange(40)])
def test_one_client_or_one_for_each_sample_gives_the_end_of_the_whole_sequence(owners):
    rows, _ = numbered([40])
    assert dataset_of(rows, columns={"c": owners}).test.inputs[:, 1].tolist() == [36, 37, 38, 39]


def test_a_module_trains_on_every_client_of_its_partition():
    rows, owners = numbered([10] * 10)
    problem = tb.from_module(
        lambda: nn.Embedding(10, 10),
        rows,
        rows,
        loss="next_token",
        columns={"line": np.arange(100), "author": owners},
        partition_by={"name": "by_column", "column": "author"},
    )
    assert counts(load(problem["data"]).train) == [9] * 10


def test_texts_of_all_authors_are_in_every_set(tmp_path, monkeypatch):
    monkeypatch.setenv("TELEPORT_BENCH_DATA", str(tmp_path))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    (tmp_path / "plays").mkdir()
    lines = "".join(f"{author},{author * 40}\n" for author in "abcdefghij") * 20
    (tmp_path / "plays" / "train.csv").write_text("author,text\n" + lines)
    choice = {"name": "text", "source": "plays", "client": "author", "length": 16, "limit": 30}
    data = load(tb.DATA.resolve(choice))
    for part in (data.train, data.validation, data.test):
        assert bytes(np.unique(part.inputs)).strip() == b"abcdefghij"
