"""`source` may be a file or folder whose path begins at the suite."""

import numpy as np
import pandas as pd
import pytest

import teleport_bench as tb
from teleport_bench.data import load

pytestmark = pytest.mark.usefixtures("root")

SUITE = """
title = "Beside the suite"
method = [{{ algorithm = "dsgd", nodes = 2, rounds = "2 epochs", lr = 0.1 }}]
table = [{{ name = "t", values = ["test_accuracy_rows"] }}]
[run.problem]
name = "classification"
model = "logistic"
batch_size = 4
data = {{ name = "table", source = "{source}", target = "y" }}
"""


@pytest.fixture(autouse=True)
def _elsewhere(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def save(path, n_rows):
    path.parent.mkdir(parents=True, exist_ok=True)
    pd.DataFrame({"x": np.arange(n_rows) ** 2, "y": np.arange(n_rows) % 2}).to_csv(
        path, index=False
    )


def project(folder, source, n_rows):
    """Write a suite and its table, and return the former."""
    folder.mkdir()
    save(folder / source, n_rows)
    (folder / "suite.toml").write_text(SUITE.format(source=source))
    return folder / "suite.toml"


def n_training_rows(folder):
    results = tb.load_results(folder)
    (record,) = (results.records[run_id] for run_id in results.runs.index)
    return record.problem["data"]["train"]


@pytest.mark.parametrize("source", ["p.csv", "blood_test.csv", "../p.csv", "raw/2024/p.csv.gz"])
def test_a_file_is_found_from_the_suite_and_not_from_the_working_directory(run, tmp_path, source):
    save(tmp_path / "out" / "decoy" / "in" / source, 90)
    suite = project(tmp_path / "mine", source, 50)
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(tmp_path / "out" / "decoy" / "in")
        done = run(suite)
    assert done.code == 0, done.err
    assert n_training_rows(tmp_path / "out" / "suite") == 40
    assert str(tmp_path) not in (tmp_path / "out" / "suite" / "suite.json").read_text()


def test_two_suites_in_one_process_read_their_own_files_of_one_name(tmp_path):
    save(tmp_path / "p.csv", 30)
    suites = [tb.Suite.load(str(project(tmp_path / f"s{n}", "p.csv", n))) for n in (50, 100)]
    for suite, n_rows in zip(suites, (40, 80), strict=True):
        tb.run_suite(suite, suite.folder / "results", progress=False)
        assert n_training_rows(suite.folder / "results" / "suite") == n_rows
    assert (
        len(load(tb.DATA.resolve({"name": "table", "source": "p.csv", "target": "y"})).train) == 24
    )


def test_a_folder_of_results_finds_the_file_and_notices_its_change(bench, tmp_path):
    suite = project(tmp_path / "mine", "p.csv", 50)
    save(tmp_path / "p.csv", 30)
    tb.run_suite(suite, "mine/results", progress=False)
    assert "outdated" not in bench("report", "mine/results/suite").err
    save(tmp_path / "mine" / "p.csv", 100)
    assert "outdated" in bench("report", "mine/results/suite").err
    assert bench("run", "mine/results/suite").code == 0
    assert n_training_rows(tmp_path / "mine" / "results" / "suite") == 80


def test_workers_find_the_file(run, tmp_path):
    done = run(project(tmp_path / "mine", "p.csv", 50), "--executor", "processes:1")
    assert done.code == 0, done.err


def test_a_leading_dot_passes_over_the_data_folder(root, tmp_path):
    save(root / "p.csv", 50)
    save(tmp_path / "p.csv", 100)
    for source, n_rows in (("p.csv", 40), ("./p.csv", 80)):
        choice = tb.DATA.resolve({"name": "table", "source": source, "target": "y"})
        assert len(load(choice).train) == n_rows
