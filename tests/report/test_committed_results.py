"""Committed results: today's code makes the same files from their records."""

from __future__ import annotations

from importlib.metadata import version
from pathlib import Path

import pytest

from teleport_bench.analysis.tune import tuned_runs, tuning_runs
from teleport_bench.record.records import Records
from teleport_bench.report import overview
from teleport_bench.report.build import build_from
from teleport_bench.report.folders import check, open_report
from teleport_bench.report.results import Results
from teleport_bench.report.stored_costs import StoredCosts
from teleport_bench.suite.suite import Suite

RESULTS = Path(__file__).parents[2] / "results"
SUITES = [path.relative_to(RESULTS).as_posix() for path in overview.suite_folders(RESULTS)]
EXTENDED = {
    *("byzantine", "compression", "conditions", "demo", "directed", "paper/table2"),
    *("paper/fig3_cifar10", "paper/fig3_fashion_mnist", "scale/million"),
}
"""Suites with all other kinds of tables, figures and claims. The rest takes two minutes more."""


def _marks(suite: str) -> list[pytest.MarkDecorator]:
    return [] if suite in EXTENDED else [pytest.mark.slow]


Opened = tuple[Suite, Records]


@pytest.fixture(
    scope="module",
    params=[pytest.param(suite, marks=_marks(suite)) for suite in SUITES],
)
def committed(request: pytest.FixtureRequest) -> Opened:
    """A committed suite and its records."""
    return open_report(RESULTS / request.param)


def test_results_are_committed() -> None:
    assert set(SUITES) > EXTENDED


def test_every_run_of_today_s_suite_has_a_committed_record(committed: Opened) -> None:
    suite, records = committed
    name = suite.name.removesuffix("-small")
    today = Suite.load(name, scale="small" if suite.scale_note else "full")
    assert today.name == suite.name
    # suite.json sorts the keys of grids
    now, stored = ({run.spec.id: run.spec for run in s.all_runs()} for s in (today, suite))
    assert now.keys() == stored.keys()
    tuned = {run.spec.id for run in tuning_runs(suite, records)}
    reported = {run.spec.id for run in tuned_runs(suite, records)}
    assert set(records) >= tuned | reported
    # versus/trained also keeps learning rates that its lists no longer reach
    assert set(records) == tuned | reported or name == "versus/trained"
    distinct = {(run.cell, run.spec.lr, run.spec.seed) for run in suite.planned()}
    assert len(distinct) == len(suite.planned())
    states = {key: record.status for key, record in records.items()}
    assert {states[key] for key in reported} <= {"finished", "diverged"}
    assert {states[key] for key in tuned} <= {"finished", "diverged"}
    assert not any(record.made.code["dirty"] for record in records.values())


def test_tables_figures_and_page_follow_from_the_records(committed: Opened) -> None:
    suite, records = committed
    pinned = (RESULTS.parent / "constraints.txt").read_text("utf-8").split()
    if any(
        f"{name}=={version(name)}" not in pinned for name in ("matplotlib", "seaborn", "pandas")
    ):
        pytest.skip("plotting libraries of other versions than the pinned ones draw other bytes")
    stored, used = StoredCosts.of(records), StoredCosts()
    # An eighth of the costs is computed again. All of them would take many minutes.
    used._stored = {key: curves for key, curves in stored._stored.items() if key[0] not in "01"}
    _, files = build_from(Results.of(suite, records, used))
    assert check(RESULTS / suite.name, files) == []
    assert not stored.contradicts(used)
    # With stale costs, each reader of the published records would wait for their simulation.
    assert not used.files() or stored._stored.keys() == used._used.keys()


def test_the_index_names_every_suite_and_links_the_pages_that_were_made() -> None:
    page = overview.index(RESULTS)
    for name in SUITES:
        assert name in page
        assert (f'href="{name}/index.html"' in page) == (RESULTS / name / "index.html").exists()
