"""A user's own table is found, and has a short name in reports."""

import pandas as pd
import pytest

import teleport_bench as tb


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("TELEPORT_BENCH_DATA", str(tmp_path))
    (tmp_path / "sensors").mkdir()
    rows = pd.DataFrame({"x": range(60), "kind": [0, 1] * 30, "room": [0, 1, 2] * 20})
    rows.to_csv(tmp_path / "sensors/all.csv", index=False)
    return tmp_path


def suite_on(*data):
    return {
        "title": "Own data",
        "method": [{"algorithm": "dsgd"}],
        "run": {
            "nodes": 2,
            "rounds": 2,
            "problem": {"name": "classification", "model": "logistic"},
        },
        "grid": {"problem.data": list(data)},
        "tune": {"lr": [0.1, 1.0], "seeds": [100], "extend": 0, "metric": "validation_accuracy"},
        "table": [{"name": "t", "values": ["test_accuracy"], "rows": ["problem.data"]}],
    }


@pytest.mark.parametrize(
    ("other", "titles"),
    [
        ("digits", ["sensors", "Digits"]),
        (
            {"name": "table", "source": "sensors", "target": "room"},
            ["sensors (target kind)", "sensors (target room)"],
        ),
    ],
)
def test_a_table_is_called_by_its_source(folder, other, titles):
    own = {"name": "table", "source": "sensors", "target": "kind"}
    tb.run_suite(suite_on(own, other), out=folder / "out", progress=False)
    (tables,) = (folder / "out").rglob("tables")
    rows = (tables / "t.md").read_text("utf-8").splitlines()[4:6]
    assert [row.split("|")[1].strip() for row in rows] == titles
    assert "= none" not in (tables / "step-sizes.md").read_text("utf-8")


def test_a_single_file_is_a_source(folder):
    (folder / "sensors/all.csv").rename(folder / "all.csv")
    own = {"name": "table", "source": "all.csv", "target": "kind"}
    results = tb.run_suite(suite_on(own), out=folder / "out", progress=False)
    assert {record.status for record in results.records.values()} == {"finished"}
