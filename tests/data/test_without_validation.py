"""`validation = 0`: all training samples are trained on, and no validation metric exists."""

from __future__ import annotations

import numpy as np
import pytest
import torch

import teleport_bench as tb
from teleport_bench.core.registry import DATA
from teleport_bench.data import Samples, load


def spec_of(data, **problem):
    settings = {"name": "classification", "model": "logistic", "data": data} | problem
    return tb.RunSpec(algorithm="dsgd", nodes=4, problem=settings, lr=0.1, rounds=4)


def sizes(data):
    dataset = load(DATA.resolve(data))
    return len(dataset.train), len(dataset.validation), len(dataset.test)


@pytest.fixture
def rows(tmp_path, monkeypatch):
    """A table of 40 rows without a test split."""
    (tmp_path / "rows").mkdir()
    lines = [f"{i % 7},{i % 3},{i % 2}\n" for i in range(40)]
    (tmp_path / "rows" / "train.csv").write_text("a,b,label\n" + "".join(lines))
    monkeypatch.setenv("TELEPORT_BENCH_DATA", str(tmp_path))
    return {"name": "table", "source": "rows", "target": "label", "validation": 0}


def test_the_validation_samples_are_trained_on_and_the_test_set_stays():
    usual = load(DATA.resolve("digits"))
    without = load(DATA.resolve({"name": "digits", "validation": 0}))
    assert len(without.train) == len(usual.train) + len(usual.validation)
    assert np.array_equal(without.test.images, usual.test.images)
    assert DATA.resolve("digits") == {"name": "digits"}  # stored runs keep their ids


@pytest.mark.parametrize("engine", ["off", "auto"])
@pytest.mark.parametrize("rotated", [False, True])
def test_a_run_has_all_metrics_except_those_of_validation(engine, rotated):
    data = {"name": "digits", "validation": 0}
    if rotated:
        data = {"name": "rotated", "data": data, "angles": 2}
    record = tb.run(spec_of(data, eval_samples=100), device="cpu", compile=engine)
    assert record.status == "finished", record.error
    assert record.problem["data"]["validation"] == 0
    assert "test_accuracy" in record.curves
    assert "validation_accuracy" not in record.curves


def test_a_table_without_a_test_split_is_only_tested_on_its_training_rows_on_request(rows):
    with pytest.raises(tb.UserError, match=r'has no test split.*test = "train"'):
        sizes(rows)
    assert sizes(rows | {"test": "train"}) == (40, 0, 40)
    assert tb.run(spec_of(rows | {"test": "train"}), compile="off").status == "finished"


def test_a_module_is_trained_without_validation():
    inputs = torch.linspace(-1, 1, 20)[:, None]
    data = (inputs, 3 * inputs)
    problem = tb.from_module(torch.nn.Linear(1, 1), data, data, validation=0, loss="mse")
    record = tb.run(tb.RunSpec(algorithm="dsgd", nodes=2, problem=problem, lr=0.1, rounds=2))
    assert record.problem["data"]["train"] == 20
    assert "validation_loss" not in record.curves


def test_tuning_by_a_validation_metric_is_refused_without_the_data():
    data = {"name": "cifar10", "validation": 0}
    problem = {"name": "classification", "model": "lenet", "data": data}
    source = {
        "title": "No validation",
        "run": {"nodes": 4, "rounds": 4, "problem": problem},
        "method": [{"algorithm": "dsgd"}],
        "tune": {"lr": [0.1, 0.2], "seeds": [100], "extend": 0, "metric": "validation_accuracy"},
    }
    with pytest.raises(tb.UserError, match="does not report 'validation_accuracy', since its data"):
        tb.Suite.from_source("none", source)


def test_an_empty_validation_set_that_nobody_asked_for_is_refused():
    samples = Samples(np.zeros((8, 2)), np.arange(8) % 2)
    empty = Samples(np.zeros((0, 2)), np.zeros(0, int))
    DATA.register("forgot")(lambda: tb.Dataset("forgot", samples, empty, samples, n_classes=2))
    with pytest.raises(tb.UserError, match="validation has no samples"):
        spec_of("forgot").check()
