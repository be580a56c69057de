"""Commands that answer a question without a rerun: `--dry-run`, `compare`, the index and live
pages."""

from __future__ import annotations

import re
import shutil
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pandas as pd
import pytest

from teleport_bench.cli import execute
from teleport_bench.report import overview, ownership


def test_a_dry_run_prints_the_missing_runs_and_writes_no_file(
    tiny: Path, run: Callable[..., Any], out: Path, finished: Path, bench: Callable[..., Any]
) -> None:
    done = run(tiny, "--dry-run")
    assert done.code == 0
    assert [line.split()[-1] for line in done.out.splitlines() if line.startswith("all ")] == ["12"]
    assert "iB of memory" in done.out
    assert "from a few timed rounds" in done.out
    assert not out.exists()
    done = bench("run", finished / "suite.toml", "--out", finished / "out", "--dry-run")
    assert "All runs are finished" in done.out
    done = bench("run", "paper/table2", "--out", out, "--dry-run")
    assert done.out.startswith("paper/table2 has only theory, and no runs")


def test_a_dry_run_of_a_finished_suite_only_counts_a_new_method(
    texts: dict[str, str], write: Callable[..., Path], run: Callable[..., Any]
) -> None:
    assert run(write(texts["tuned"])).code == 0
    done = run(write(texts["tuned"] + '[[method]]\nalgorithm = "allreduce"\n'), "--dry-run")
    assert done.code == 0
    (row,) = [line.split()[1:] for line in done.out.splitlines() if line.startswith("all ")]
    assert row == ["12", "4"]  # 2 n x 2 seeds, with 3 step sizes in tuning


def test_compare_prints_changes_and_equal_metrics(
    tiny: Path, run: Callable[..., Any], tmp_path: Path, finished: Path, bench: Callable[..., Any]
) -> None:
    assert run(tiny, "--set", "lr=0.2", out=tmp_path / "new").code == 0
    done = bench("compare", finished / "out" / "suite", tmp_path / "new" / "tiny")
    assert done.code == 0
    assert max(map(len, done.out.splitlines())) <= 80
    assert "lr was not there and is 0.2" in " ".join(done.out.split())
    (row, *_) = [line for line in done.out.splitlines() if line.startswith("D-SGD, n = 4")]
    assert "×" in row
    assert "[" in row
    same = bench("compare", *[finished / "out" / "suite"] * 2)
    assert "first and second" in same.out
    assert "×" not in same.out.partition("What changed")[0]


SWEEP = """
title = "A sweep"
method = [{ algorithm = "teleportation", label = "Ours" }]
run = { nodes = 8, rounds = 5, problem = "quadratic" }
table = [{ name = "gap", values = ["objective_gap"] }]
"""


@pytest.mark.parametrize(
    "sweep", ["active = [2, 3, 4], lr = [0.1]", "active = [2], lr = [0.01, 0.02, 0.04]"]
)
def test_compare_has_a_row_for_each_swept_k_and_learning_rate(sweep, write, run, bench, tmp_path):
    suite = write(f"{SWEEP}grid = {{ {sweep} }}")
    assert run(suite, out=tmp_path / "old").code == 0
    assert run(suite, "--set", "rounds=9", out=tmp_path / "new").code == 0
    done = bench("compare", tmp_path / "old" / suite.stem, tmp_path / "new" / suite.stem)
    (summary,) = (line for line in done.out.splitlines() if line.startswith("first and second"))
    assert re.findall(r"\d+", summary) == ["0", "3", "0", "0"]  # equal, changed, and unmatched


def test_the_table_of_learning_rates_names_a_swept_k(write, run, out):
    tune = 'tune = { lr = [0.01, 0.1], seeds = [100], metric = "objective_gap" }'
    suite = write(f"{SWEEP}grid = {{ active = [2, 4] }}\n{tune}")
    assert run(suite).code == 0
    assert pd.read_csv(out / suite.stem / "tables/step-sizes.csv")["active"].tolist() == [2, 4]


def test_the_links_of_the_index_lead_to_pages_also_in_a_clone(
    finished: Path, tmp_path: Path, bench: Callable[..., Any]
) -> None:
    not_committed = shutil.ignore_patterns("*.html", "*.pdf", "*.png", "*.tex")
    shutil.copytree(finished / "out" / "suite", tmp_path / "all" / "a", ignore=not_committed)
    assert "href" not in overview.index(tmp_path / "all")
    assert bench("report", "--index", tmp_path / "all").code == 0
    for folder in (tmp_path / "all", tmp_path / "all" / "a"):
        page = (folder / "index.html").read_text("utf-8")
        links = re.findall(r'<a [^>]*href="([^"#]+)', page)
        assert links
        assert [link for link in links if not (folder / link).is_file()] == []


def test_the_index_links_every_suite_and_its_claims(
    finished: Path, tmp_path: Path, bench: Callable[..., Any]
) -> None:
    for name in ("a", "b/c"):
        shutil.copytree(finished / "out" / "suite", tmp_path / "all" / name)
    assert bench("report", "--index", tmp_path / "all").code == 0
    page = (tmp_path / "all" / "index.html").read_text("utf-8")
    for link in ("a/index.html", "b/c/index.html", "b/c/figures/curves.svg"):
        assert f'"{link}"' in page
    assert bench("report", "--index", tmp_path / "all", "--check").code == 0
    (tmp_path / "all" / "index.html").write_text("old")
    assert bench("report", "--index", tmp_path / "all", "--check").code == 1
    done = bench("report", "--index", tmp_path / "all" / "a" / "tables")
    assert done.code == 2
    assert "has no results" in done.err


def test_a_page_is_updated_until_the_run_has_ended(
    finished: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(execute, "MIN_PAUSE", 0.01)
    folder = tmp_path / "suite"
    shutil.copytree(finished / "out" / "suite", folder)
    page = folder / "index.html"
    page.unlink()
    written = threading.Event()
    write = ownership.write

    def watched(*arguments: Any, **options: Any) -> Any:
        result = write(*arguments, **options)
        written.set()
        return result

    monkeypatch.setattr(ownership, "write", watched)
    with execute.refreshing_report(folder):
        assert written.wait(60)
        assert 'http-equiv="refresh"' in page.read_text("utf-8")
    assert page.read_bytes() == (finished / "out" / "suite" / "index.html").read_bytes()
