"""Texts and tables of the hub and of folders: how they become tokens, inputs, classes and
clients."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import datasets
import numpy as np
import pandas as pd
import pytest
from hub_copies import save

from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import DATA
from teleport_bench.data import Dataset, Samples
from teleport_bench.data.text import encoded

pytestmark = pytest.mark.usefixtures("nothing_is_printed")

TEXT = "".join(chr(97 + i % 26) for i in range(1000)) + "\nÆther"
FRAME = pd.DataFrame(
    {
        "area": np.arange(40.0),
        "rooms": np.arange(40) % 5,
        "town": ["Ulm", "Bonn"] * 20,
        "price": np.arange(40.0) ** 2,
        "sold": ["yes", "no", "no", "yes"] * 10,
    }
)


def made(name: str, **options: Any) -> Dataset[Samples]:
    built: Dataset[Samples] = DATA.build(
        DATA.resolve({"source": "org/tiny", "name": name} | options)
    )
    return built


@pytest.fixture
def folder(root: Path) -> Path:
    """The copy org/tiny."""
    place = root / "org" / "tiny"
    place.mkdir(parents=True)
    return place


def test_a_text_file_is_cut_into_stretches_by_position(folder: Path) -> None:
    (folder / "book.txt").write_text(TEXT, encoding="utf-8")
    data = made("text", length=10, validation=7)
    parts = (data.train, data.validation, data.test)
    assert [len(part) for part in parts] == [86, 7, 7]
    joined = np.concatenate([part.inputs.ravel() for part in parts])
    assert bytes(joined.tolist()) == TEXT.encode()[:1000]
    assert data.train.targets is None
    assert data.n_classes == 256
    assert "files" in data.origin


def test_characters_are_numbered_by_the_training_texts(folder: Path) -> None:
    (folder / "train.txt").write_text("abæ" * 20, encoding="utf-8")
    (folder / "test.txt").write_text("bac" * 20, encoding="utf-8")
    data = made("text", tokens="characters", length=3)
    assert data.n_classes == 4
    assert data.train.inputs[0].tolist() == [1, 2, 3]
    assert data.test.inputs[0].tolist() == [2, 1, 0]
    assert encoded("æ").tolist() == [195, 166]


def test_texts_have_classes_and_clients_from_columns(folder: Path) -> None:
    frame = pd.DataFrame({"said": ["good", "bad film"] * 10, "stars": [5, 1] * 10})
    frame["who"] = [f"critic {i % 4}" for i in range(20)]
    frame.to_json(folder / "train.jsonl", orient="records", lines=True)
    options = {"column": "said", "label": "stars", "client": "who", "length": 6, "validation": 4}
    data = made("text", **options)
    assert data.n_classes == 2
    for row, target in zip(data.train.inputs, data.train.targets, strict=True):
        assert bytes(row.tolist()) == (b"good\0\0" if target else b"bad fi")
    assert data.columns["who"].shape == (12,)
    joined = made("text", **options | {"label": None, "length": 4})
    assert set(joined.columns["who"]) <= set(frame["who"])


@pytest.mark.parametrize("kind", ["csv", "json", "parquet"])
def test_a_table_becomes_numbers_with_mean_zero(folder: Path, kind: str) -> None:
    if kind == "json":
        FRAME.to_json(folder / "all.json", orient="records", lines=True)
    else:
        getattr(FRAME, f"to_{kind}")(folder / f"all.{kind}", index=False)
    data = made("table", target="price", inputs=["area", "rooms", "town"], validation=0.2)
    assert data.n_classes is None
    assert data.input_shape == (4,)
    for values in (data.train.inputs, data.train.targets):
        np.testing.assert_allclose(values.mean(0), 0, atol=1e-6)
        np.testing.assert_allclose(values.std(0), 1, atol=1e-6)
    raw = made("table", target="price", inputs=["area", "town"], standardise=False)
    assert (raw.train.inputs[:, 0] ** 2 == raw.train.targets).all()
    assert (raw.train.inputs[:, 1] == raw.train.inputs[:, 0] % 2).all()


def test_a_table_may_have_classes_and_clients(folder: Path) -> None:
    FRAME.to_csv(folder / "train.csv", index=False)
    FRAME[:8].to_csv(folder / "test.csv", index=False)
    data = made("table", target="sold", client="town", limit=12, standardise=False)
    assert (data.n_classes, len(data.train), len(data.test)) == (2, 12, 8)
    assert data.test.targets.tolist() == [1, 0, 0, 1] * 2
    assert data.input_shape == (3,)
    assert (
        data.columns["town"] == np.array(["Ulm", "Bonn"])[data.train.inputs[:, 0].astype(int) % 2]
    ).all()


def test_classes_with_names_keep_the_order_of_the_data_set(folder: Path) -> None:
    features = datasets.Features(
        {"x": datasets.Value("float32"), "y": datasets.ClassLabel(names=["zebra", "ant"])}
    )
    rows = {"x": [0.0, 1.0] * 10, "y": [0, 1] * 10}
    save(datasets.Dataset.from_dict(rows, features), folder / "train.parquet")
    data = made("table", target="y", standardise=False)
    assert (data.train.inputs[:, 0] == data.train.targets).all()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (
            {"name": "table", "target": "prize"},
            r"no column 'prize'; did you mean 'price'.*'target'",
        ),
        (
            {"name": "table", "target": "price", "inputs": ["are"]},
            r"no column 'are'.*'inputs\[0\]'",
        ),
        ({"name": "table", "target": "price", "test": "held"}, r"has no split 'held'"),
        ({"name": "table", "target": "price", "inputs": ["gap"]}, r"'gap' lacks 39 values: fill"),
        ({"name": "table", "target": "price", "inputs": ["key"]}, r"'key' has 40 different texts"),
        ({"name": "table", "target": "gap", "classes": True}, r"'gap' lacks 39 values"),
        ({"name": "table", "target": "price", "inputs": ["price"]}, r"have the target 'price'"),
        ({"name": "table", "target": "price", "categories": ["twn"]}, r"has 'twn'.*mean 'town'"),
        ({"name": "text"}, r"no column 'text'.*'column'"),
        ({"name": "text", "column": "area"}, r"'area' has 0.0, expected texts"),
        ({"name": "text", "column": "town", "label": "share"}, r"'share' has quantities, such as"),
        ({"name": "text", "column": "town", "length": 999}, r"no text has 999 tokens"),
    ],
)
def test_errors_name_columns_that_do_not_fit(
    folder: Path, monkeypatch: pytest.MonkeyPatch, options: dict[str, Any], message: str
) -> None:
    monkeypatch.setattr("teleport_bench.data.tabular.columns.MAX_CATEGORIES", 30)
    more = {"gap": [1.0] + [None] * 39, "key": [f"{i}" + "a" for i in range(40)]}
    more["share"] = [i / 7 for i in range(40)]
    FRAME.assign(**more).to_csv(folder / "train.csv", index=False)
    with pytest.raises(UserError, match=message):
        made(**options)
