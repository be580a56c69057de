"""Without results of their own, commands read the published ones, or say where these are."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from teleport_bench.report.table import Table
from teleport_bench.suite import catalog, published, sources

ROOT = Path(__file__).parents[2]
NAME = "versus/trained"


@pytest.fixture
def installed(finished_tables, tmp_path, monkeypatch):
    """An empty working folder, and a package in which the tiny suite stands for a published one."""
    root = tmp_path / "published"
    shutil.copytree(finished_tables / "out" / "suite", root / NAME)
    suites = catalog.built_in() | {NAME: finished_tables / "suite.toml"}
    monkeypatch.setattr(sources, "built_in", lambda: suites)
    monkeypatch.setattr(published, "published_folder", lambda: root)
    monkeypatch.chdir(tmp_path)

    def files():
        return {path: path.stat().st_mtime_ns for path in root.rglob("*")}

    before = files()
    yield
    assert files() == before


def test_the_lists_name_the_committed_suites():
    if not (ROOT / ".git").exists():
        pytest.skip("needs a clone")
    command = ["git", "ls-files", "results/**/suite.json"]
    paths = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    names = {Path(path).parent.relative_to("results").as_posix() for path in paths.split()}
    assert {*published.SHIPPED, *published.ONLY_IN_REPOSITORY} == names


@pytest.mark.usefixtures("installed")
def test_only_the_author_of_a_table_is_asked_to_change_it(bench, monkeypatch):
    monkeypatch.setattr(Table, "misfit", lambda *_: "Show fewer columns.")
    assert "Show fewer columns." not in bench("report", NAME).err
    assert "Show fewer columns." in bench("run", NAME, "--device", "cpu").err


@pytest.mark.usefixtures("installed")
def test_a_report_takes_published_records_and_a_run_does_not(bench):
    assert "remove --check to write one" in bench("report", NAME, "--check").err
    checked = bench("run", NAME, "--check", "--seconds", "1e6")
    assert "Compared 12 of 12" in checked.out
    assert not Path("results").exists()
    for done in (checked, bench("report", NAME), bench("report", NAME, "--check")):
        assert done.code == 0, done.err
        assert f"using the published records, since results has no results of {NAME}" in done.err
    assert Path("results", NAME, "tables/gap.md").is_file()
    assert bench("export", NAME).out.startswith(str(Path("results", NAME, "parquet")))

    assert "12 runs, 12 of them new" in bench("run", NAME, "--device", "cpu").err
    assert "published" not in bench("report", NAME).err


@pytest.mark.usefixtures("installed")
def test_runs_from_finds_the_published_records(bench):
    table = '{ name = "own", values = ["objective_gap"] }'
    Path("mine.toml").write_text(f'title = "Mine"\nruns_from = "{NAME}"\ntable = [{table}]\n')
    assert "All runs are finished" in bench("run", "mine.toml", "--dry-run").out
    assert not Path("results").exists()
    assert f"using the published records of {NAME}" in bench("report", "mine.toml").err
    reported = Path("results/mine/tables/own.md").read_text("utf-8")
    assert bench("report", "mine.toml", "--check").code == 0

    done = bench("run", "mine.toml", "--out", "other")
    assert f"using 12 published records of {NAME}" in done.err
    assert "12 runs, 0 of them new" in done.err
    assert Path("other/mine/tables/own.md").read_text("utf-8") == reported
    assert "12 of them new" in bench("run", "mine.toml", "--rerun", "--device", "cpu").err


@pytest.mark.usefixtures("installed")
def test_a_folder_of_suites_takes_those_that_are_published(bench):
    done = bench("report", "versus", "--to", "paper")
    assert done.code == 0, done.err
    assert Path("paper", NAME, "tables/gap.tex").is_file()
    assert "results/versus of the repository" in done.err


@pytest.mark.usefixtures("installed")
@pytest.mark.parametrize("command", [["report"], ["run", "--check"]])
@pytest.mark.parametrize("name", ["versus/images", "when"])
def test_for_other_committed_suites_the_error_says_where_the_records_are(bench, command, name):
    done = bench(*command, name)
    assert done.code == 2
    assert f"Our records are in results/{name} of the repository" in done.err


def test_in_a_checkout_the_error_has_the_path(bench, out):
    assert str(ROOT / "results") in bench("report", "demo", "--out", out).err
    assert "Our records" not in bench("report", "versus/quick", "--out", out).err


def test_a_check_of_a_folder_skips_the_suites_that_were_never_run(bench, tmp_path):
    assert bench("report", "paper", "--check", "--out", tmp_path).code == 2
    assert bench("run", "paper/table2", "--device", "cpu", "--out", tmp_path).code == 0
    done = bench("report", "paper", "--check", "--out", tmp_path)
    assert (done.code, done.out.count("byte for byte")) == (0, 1)
