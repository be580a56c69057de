"""Results on data files that have changed since: in one process, and in results folders."""

import json
import shutil

import numpy as np
import pandas as pd
import pytest
from PIL import Image
from sklearn.datasets import dump_svmlight_file

import teleport_bench as tb
from teleport_bench.analysis.outdated import outdated_runs
from teleport_bench.core.data_folders import with_copies_in
from teleport_bench.core.registry import DATA
from teleport_bench.data import hub, load
from teleport_bench.record.store import CHANGED_DATA_FILE, Store
from teleport_bench.report.folders import open_report

X = np.random.default_rng(0).normal(size=(40, 3)).round(3)


@pytest.fixture(autouse=True)
def data(tmp_path, monkeypatch):
    folder = tmp_path / "data"
    folder.mkdir()
    monkeypatch.setenv("TELEPORT_BENCH_DATA", str(folder))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return folder


def write_libsvm(folder, y, name="set"):
    dump_svmlight_file(X, y, str(folder / name), zero_based=False)
    return {"name": "libsvm", "source": name}


def write_npz(folder, y):
    np.savez(folder / "set.npz", x=X, y=y)
    return {"name": "npz", "source": "set"}


def write_leaf(folder, y, first=20):
    parts = {"a": slice(first), "b": slice(first, None)}
    users = {name: {"x": X[ids].tolist(), "y": y[ids].tolist()} for name, ids in parts.items()}
    (folder / "set.json").write_text(json.dumps({"user_data": users}))
    return {"name": "leaf", "source": "set"}


def write_table(folder, y):
    (folder / "set").mkdir(exist_ok=True)
    pd.DataFrame(X, columns=[*"abc"]).assign(y=y).to_csv(folder / "set" / "all.csv")
    options = {"target": "y", "standardise": False, "validation": 0, "test": "train"}
    return {"name": "table", "source": "set"} | options


def spec(data, **settings):
    problem = {"name": "least_squares", "data": data}
    return tb.RunSpec(
        **{"algorithm": "dsgd", "nodes": 2, "problem": problem, "lr": 0.1, "rounds": 2} | settings
    )


def run_suite(out, data, *algorithms, problem=None, **options):
    run = {
        "nodes": 2,
        "rounds": 2,
        "lr": 0.1,
        "problem": {"name": "least_squares", "data": data} | (problem or {}),
    }
    methods = [{"algorithm": algorithm} for algorithm in algorithms]
    source = {
        "title": "t",
        "run": run,
        "method": methods,
        "table": [{"name": "gap", "values": ["objective_gap"]}],
    }
    return tb.run_suite(tb.Suite.from_source("s", source), out, progress=False, **options)


def outdated_methods(out):
    outdated = outdated_runs(*open_report(out / "s"))
    return outdated.methods if outdated else []


@pytest.mark.parametrize("write", [write_libsvm, write_npz, write_leaf, write_table])
def test_a_process_reads_a_changed_file_again(write, data):
    for factor in (1, 3):
        y = factor * X[:, 0]
        record = tb.run(spec(write(data, y)), "cpu")
        assert record.curves["objective"][0] == pytest.approx((y**2).mean() / 2)


def test_a_process_reads_changed_texts_and_images_again(data):
    (data / "novel").mkdir()
    for letter in "ab":
        (data / "novel" / "all.txt").write_text(letter * 400)
        text = DATA.resolve({"name": "text", "source": "novel", "length": 8})
        assert load(text).train.inputs[0, 0] == ord(letter)
    for grey in (10, 20):
        for i in range(8):
            (data / "photos" / str(i % 2)).mkdir(parents=True, exist_ok=True)
            Image.new("L", (4, 4), grey).save(data / "photos" / str(i % 2) / f"{i}.png")
        photos = DATA.resolve({"name": "hub", "source": "photos", "validation": 2})
        assert load(photos).train.images.max() == grey


def test_a_new_test_file_another_folder_and_more_samples_are_noticed(data, tmp_path, monkeypatch):
    choice = write_libsvm(data, X[:, 0])
    assert "test" not in tb.run(spec(choice), "cpu").problem["data"]
    write_libsvm(data, X[:, 1], "set.t")
    assert tb.run(spec(choice), "cpu").problem["data"]["test"] == 40
    batched = {"name": "least_squares", "data": choice, "batch_size": 2}
    assert spec(choice, problem=batched, rounds="1 epoch").rounds == 10
    (tmp_path / "set").write_text(2 * (data / "set").read_text())
    monkeypatch.setenv("TELEPORT_BENCH_DATA", str(tmp_path))
    assert spec(choice, problem=batched, rounds="1 epoch").rounds == 20


def test_a_changed_graph_file_gives_another_run(data):
    runs = []
    for links in ("0 1\n1 2\n", "0 1\n1 2\n2 0\n"):
        (data / "net.txt").write_text(links)
        graph = {"name": "graph", "edges": str(data / "net.txt")}
        runs.append(spec(None, problem="quadratic", nodes=3, topology=graph))
        assert tb.topology(graph, 3).matrix().count_nonzero() == 3 + 2 * links.count("\n")
    assert runs[0].id != runs[1].id


def test_runs_on_earlier_data_are_repeated(data, tmp_path, capsys):
    out = tmp_path / "out"
    choice = write_libsvm(data, X[:, 0])
    first = run_suite(out, choice, "dsgd").runs
    write_libsvm(data, 10 * X[:, 0])
    updated = run_suite(out, choice, "dsgd", "nids").runs
    assert "1 stored run is outdated by a change of the data" in capsys.readouterr().err
    assert "outdated" not in updated
    gap = first["objective_gap"].iloc[0]
    assert updated["objective_gap"].iloc[0] == pytest.approx(100 * gap, rel=1e-4)
    assert not (out / "s" / CHANGED_DATA_FILE).exists()


def test_a_later_run_on_other_data_marks_the_earlier_ones_unless_they_are_accepted(data, tmp_path):
    out = tmp_path / "out"
    run_suite(out, write_libsvm(data, X[:, 0]), "dsgd")
    with Store(out / "s") as store:  # dates count in seconds
        (record,) = store.every()
        made = record.made.model_copy(update={"date": "2020"})
        store.save(record.model_copy(update={"made": made}))
    choice = write_libsvm(data, 10 * X[:, 0])
    run_suite(out, choice, "dsgd", "nids", accept_outdated=True)
    assert outdated_methods(out) == []
    (out / "s" / "accepted-changes.json").unlink()  # as in a folder of an earlier release
    assert tb.load_results(out / "s").runs["outdated"].tolist() == ["the data have changed", ""]


def test_the_mark_needs_no_data_and_ends_if_the_file_is_restored(data, tmp_path):
    out = tmp_path / "out"
    run_suite(out, write_npz(data, X[:, 0]), "dsgd")
    choice = write_npz(data, X[:, 1])
    run_suite(out, choice, "nids")  # another report in the same folder
    shutil.rmtree(data)
    tb.load_results(out / "s").to_report(tmp_path / "elsewhere")
    assert "a change of the data" in (tmp_path / "elsewhere" / "tables" / "gap.md").read_text()

    data.mkdir()
    np.savez_compressed(data / "set.npz", y=X[:, 0], x=X)  # other bytes, but the same samples
    run_suite(out, choice, "dsgd")
    assert outdated_methods(out) == []
    assert not (out / "s" / "set-aside").exists()


@pytest.mark.parametrize("write", [write_npz, write_table])
def test_a_report_notices_a_changed_file_and_downloads_nothing(write, data, tmp_path, monkeypatch):
    monkeypatch.setattr(hub, "_download", lambda *_: pytest.fail("a report has downloaded data"))
    run_suite(tmp_path, write(data, X[:, 0]), "dsgd")
    write(data, X[:, 1])
    assert tb.load_results(tmp_path / "s").runs["outdated"].tolist() == ["the data have changed"]
    shutil.rmtree(data)
    assert "outdated" not in tb.load_results(tmp_path / "s").runs


def test_samples_that_move_to_another_client_are_a_change(data, tmp_path):
    by_user = {"partition": {"name": "by_column", "column": "user"}}
    for first, is_change in ((20, False), (10, True)):
        run_suite(tmp_path / "out", write_leaf(data, X[:, 0], first), "dsgd", problem=by_user)
        assert (tmp_path / "out" / "s" / "set-aside").exists() == is_change


SUITE = """
title = "Own data"
method = [{ algorithm = "dsgd" }]
run = { nodes = 2, rounds = 2, lr = 0.1, problem = { name = "least_squares", data = %s } }
"""


def test_a_report_finds_the_data_that_run_was_given_or_says_that_it_cannot(bench, tmp_path):
    given, suite, out = tmp_path / "given", tmp_path / "s.toml", tmp_path / "out"
    given.mkdir()
    write_npz(given, X[:, 0])
    suite.write_text(SUITE % '{ name = "npz", source = "set" }')
    with with_copies_in(tmp_path / "data"):  # `--data` sets the variable for the whole process
        assert bench("run", suite, "--out", out, "--data", given).code == 0
    assert "data" not in bench("report", suite, "--out", out).err.replace(str(tmp_path), "")
    write_npz(given, X[:, 1])
    assert "on data that have changed since" in bench("report", suite, "--out", out).err
    given.rename(tmp_path / "gone")
    assert "the data could not be compared" in bench("report", suite, "--out", out).err


def test_data_of_a_plugin_count_by_their_samples_also_in_a_report(tmp_path):
    path = tmp_path / "x.txt"
    np.savetxt(path, X)

    @DATA.register("mine")
    def mine():
        x = np.loadtxt(path)
        return x, x[:, 0]

    run_suite(tmp_path, "mine", "dsgd")
    for samples, is_outdated in ((X, False), (2 * X, True)):
        np.savetxt(path, samples, fmt="%.3f")
        assert ("outdated" in tb.load_results(tmp_path / "s").runs) == is_outdated


def test_borrowed_runs_are_outdated_once_their_source_has_other_data(bench, data, tmp_path):
    source, borrower, out = tmp_path / "s.toml", tmp_path / "b.toml", tmp_path / "out"
    source.write_text(SUITE % '{ name = "npz", source = "set" }')
    borrower.write_text('title = "B"\nruns_from = "s.toml"\n')

    def is_marked_without_the_data():
        (data / "set.npz").unlink()
        return "outdated" in tb.load_results(out / "b").runs

    for column, suites in ((0, [source]), (1, [source, borrower]), (0, [source])):
        write_npz(data, X[:, column])
        for suite in suites:
            assert bench("run", suite, "--out", out).code == 0
        if (out / "b").exists():  # the last run has taken older records back
            assert is_marked_without_the_data() == (suites == [source])
