"""Commands for a folder of suites skip those that are too large or have no results, and say so."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from teleport_bench.cli import OK, execute
from teleport_bench.suite.catalog import TOO_LARGE_FOR_GROUPS
from teleport_bench.suite.sources import of_group

RESULTS = Path(__file__).parents[2] / "results"
LARGE = {name for name in TOO_LARGE_FOR_GROUPS if name.startswith("published/")}
REPRODUCED = {f"published/{path.parent.name}" for path in RESULTS.glob("published/*/suite.json")}


@pytest.fixture
def executed(monkeypatch):
    """The names of the suites that a command would execute; nothing is run."""
    names = []

    def note(_options, _setup, _name, suite, *_):
        names.append(suite.name)
        return OK

    monkeypatch.setattr(execute, "execute_suite", note)
    return names


def test_the_published_suites_that_run_together_are_the_small_ones(bench, executed, tmp_path):
    done = bench("run", "published", "--out", tmp_path)
    assert done.code == 0
    assert set(executed) == REPRODUCED - LARGE
    assert set(of_group("published")) == REPRODUCED | LARGE
    assert all(name in done.err for name in LARGE)
    assert "Claims" not in done.out  # these suites have none


def test_a_large_suite_runs_by_its_name_and_at_small_scale(bench, executed, tmp_path):
    bench("run", "published/qg_2021", "--out", tmp_path)
    assert executed == ["published/qg_2021"]
    assert not bench("run", "published", "--scale", "small", "--out", tmp_path).err
    assert {f"{name}-small" for name in LARGE} < set(executed)


def test_a_suite_without_its_data_is_named_again_at_the_end(bench, tmp_path):
    done = bench("run", "published", "--dry-run", "--out", tmp_path, "--data", tmp_path)
    assert done.code == 2
    assert "a9a was found" in done.err
    assert done.err.endswith("skipped for the errors above: published/proxskip_2022\n")
    assert "published/spectral_gap_neighbours: runs without a record" in done.out


@pytest.mark.parametrize(
    ("command", "file"), [("report", "index.html"), ("export", "runs.parquet")]
)
def test_suites_without_results_are_skipped_and_named(bench, tmp_path, command, file):
    name = "published/base_graph_consensus"
    (tmp_path / name).mkdir(parents=True)
    for stored in ("suite.json", "records.jsonl.xz"):
        shutil.copy(RESULTS / name / stored, tmp_path / name)
    done = bench(command, "published", "--out", tmp_path)
    assert done.code == 0
    assert list((tmp_path / name).rglob(file))
    assert [other for other in of_group("published") if other not in done.err] == [name]
