"""The results of a suite in Python: frames, tables, figures and Parquet, and runs of suites."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pandas as pd
import pytest
import torch

import teleport_bench as tb
from teleport_bench.engine.fleet import Fleet


@pytest.fixture(scope="module")
def results(finished: Path) -> Any:
    return tb.load_results(finished / "out" / "suite")


def test_runs_and_curves_are_tidy_frames(results: Any) -> None:
    runs, curves = results.runs, results.curves
    assert list(runs)[:8] == [
        *("method", "algorithm", "topology", "nodes", "active", "lr", "seed", "status")
    ]
    assert len(runs) == len(results.suite.planned())
    assert set(runs["status"]) == {"finished"}
    for key, run in runs.iterrows():
        record = results.records[key]
        assert run["objective_gap"] == record.final("objective_gap")
        mine = curves[curves["id"] == key]
        assert mine["objective_gap"].tolist() == record.curves["objective_gap"]
        assert set(mine["method"]) == {run["method"]}
    assert len(results.tuning) == 0
    assert repr(results) == f"<Results of suite: {len(runs)} runs, {len(runs)} finished>"


def test_settings_that_differ_within_a_method_have_a_column(hand: Any, tmp_path: Path) -> None:
    from teleport_bench.report.loaded_results import LoadedResults

    def edit(source: Any) -> None:
        source["grid"]["problem.zeta2"] = [0.5, 8.0]
        source["table"] = []

    suite, records = hand(edit=edit)
    loaded = LoadedResults(suite, records, tmp_path)
    assert set(loaded.runs["problem.zeta2"]) == {0.5, 8.0}

    values = ["best", 0.5, True, 3]  # as options of components have them
    loaded.runs["option"] = (values * len(loaded.runs))[: len(loaded.runs)]
    stored = pd.read_parquet(loaded.to_parquet()[0])["option"].tolist()
    assert stored[:4] == ["best", "0.5", "True", "3"]


def test_tables_and_figures_equal_those_of_the_report(results: Any, finished: Path) -> None:
    folder = finished / "out" / "suite"
    for path in (folder / "tables").glob("*.csv"):
        pd.testing.assert_frame_equal(results.table(path.stem).to_frame(), pd.read_csv(path))
        assert results.table(path.stem).caption in str(results.table(path.stem))
    name = results.figures[0]
    figure = results.figure(name)
    assert figure._repr_svg_() == (folder / "figures" / f"{name}.svg").read_text()
    shown = results._repr_html_()
    assert "<table" in shown
    assert name in shown
    with pytest.raises(tb.UserError, match=r"no figure 'x'\. Known: "):
        results.figure("x")


def test_a_report_is_written_into_any_folder(results: Any, tmp_path: Path) -> None:
    folder, page = results.folder, results.to_report(tmp_path / "paper")
    assert page.read_bytes() == (folder / "index.html").read_bytes()
    written = {path.relative_to(page.parent): path for path in page.parent.rglob("[!.]*.*")}
    assert len(written) > 3
    for name, path in written.items():
        assert path.read_bytes() == (folder / name).read_bytes()


def test_a_folder_is_exported_as_parquet(bench: Any, finished: Path, results: Any) -> None:
    done = bench("export", finished / "suite.toml", "--out", finished / "out")
    paths = [Path(line) for line in done.out.splitlines()]
    assert [path.name for path in paths] == ["runs.parquet", "curves.parquet"]
    pd.testing.assert_frame_equal(pd.read_parquet(paths[0]), results.runs)
    pd.testing.assert_frame_equal(pd.read_parquet(paths[1]), results.curves)
    shutil.rmtree(paths[0].parent)  # other tests count the files of this folder


SOURCE: dict[str, Any] = {
    "title": "Small",
    "run": {"rounds": 20, "problem": {"name": "quadratic", "dim": 3}},
    "grid": {"nodes": [4]},
    "method": [{"algorithm": "dsgd"}],
    "tune": {"lr": [0.1, 0.2], "seeds": [100], "extend": 0, "metric": "objective_gap"},
    "table": [{"name": "gap", "values": ["objective_gap"]}],
}


def test_a_suite_saves_the_trained_models_of_reported_runs(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    suite = tb.Suite.from_source("small", SOURCE)
    options: Any = {"progress": False, "keep": "rows"}
    tb.run_suite(suite, tmp_path, progress=False)
    tb.run_suite(suite, tmp_path, **options)
    assert "small: the models of 1 run were not kept; use rerun=True" in capsys.readouterr().err
    results = tb.run_suite(suite, tmp_path, rerun=True, **options)
    assert capsys.readouterr().err == ""
    (run,) = results.runs.index
    files = sorted(path.name for path in (tmp_path / "small" / "models").iterdir())
    nodes = results.runs["nodes"].item()
    assert files == [*(f"{run}-{i}.pt" for i in range(nodes)), f"{run}.pt"]
    mean, *rows = (torch.load(tmp_path / "small" / "models" / name)["x"] for name in files[::-1])
    torch.testing.assert_close(torch.stack(rows).mean(0), mean)


def test_a_suite_is_run_from_python(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ended = []

    class Seen:
        def on_point(self, spec: Any, point: Any) -> None: ...

        def on_record(self, record: Any) -> None:
            ended.append(record.id)

    suite = tb.Suite.from_source("small", SOURCE)
    with monkeypatch.context() as patch:
        patch.setattr(Fleet, "advance", lambda *_: (_ for _ in ()).throw(KeyboardInterrupt))
        stopped = tb.run_suite(suite, tmp_path, progress=False)
    assert stopped.runs["status"].tolist() == ["missing"]
    results = tb.run_suite(suite, tmp_path, progress=False, callbacks=[Seen()])
    assert sorted(ended) == sorted([*results.tuning.index, *results.runs.index])
    assert results.runs["lr"].item() in (0.1, 0.2)
    assert (tmp_path / "small" / "tables" / "gap.md").is_file()
    again = tb.run_suite(suite, tmp_path, progress=False, callbacks=[Seen()])
    assert len(ended) == 3
    pd.testing.assert_frame_equal(again.runs, results.runs)
    other = tb.Suite.from_source(
        "small", SOURCE | {"title": "Another", "run": SOURCE["run"] | {"rounds": 5}}
    )
    beside = tb.run_suite(other, tmp_path, progress=False)
    assert beside.folder == tmp_path / "small" / "rounds=5"
    pd.testing.assert_frame_equal(tb.load_results(tmp_path / "small").runs, results.runs)


@pytest.mark.parametrize(("overrides", "scale"), [((), "small"), (("lr=0.2",), "full")])
def test_a_table_has_the_notes_of_its_file(
    overrides: Any, scale: Any, write: Any, texts: Any, tmp_path: Path
) -> None:
    path = write(texts["tiny"] + "[small.run]\nrounds = 4\n")
    results = tb.run_suite(tb.Suite.load(str(path), overrides, scale), tmp_path, progress=False)
    for name, table in results.tables.items():
        assert table.notes[-1] == results.suite.note
        assert table.markdown() == (results.folder / "tables" / f"{name}.md").read_text("utf-8")
    assert results.tables
