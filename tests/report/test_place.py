"""A report is only replaced by one that includes all its runs; any other is stored next to it."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pandas as pd
import pytest

import teleport_bench as tb
from teleport_bench.record.store import RECORDS_FILE, SUITE_FILE, Store, records_folder
from teleport_bench.report.folders import is_same_suite, place_of
from teleport_bench.suite.stored import from_json, to_json
from teleport_bench.suite.suite import Suite

CHANGES = [
    ("topology=star", 'topology = "ring"', 'topology = "star"', "topology=star"),
    ("lr=0.2", "lr = 0.1", "lr = 0.2", "lr=0.2"),
    ("rounds=4", "rounds = 8", "rounds = 4", "rounds=4"),
    ("grid.nodes=[8]", "nodes = [4, 6]", "nodes = [8]", "nodes=8"),
    ("grid.seed=[0]", "seed = [0, 1]", "seed = [0]", "seed=0"),
    ("grid.seed=[2,3]", "seed = [0, 1]", "seed = [2, 3]", "seed=2+3"),
    ("problem.dim=7", "dim = 5", "dim = 7", "problem.dim=7"),
    ("loss=0.1", "lr = 0.1", "lr = 0.1\nloss = 0.1", "loss=0.1"),
    ("grid.seed=[0,1,2]", "seed = [0, 1]", "seed = [1, 2, 0]", ""),
    ("grid.nodes=[4,6,8]", "nodes = [4, 6]", "nodes = [8, 6, 4]", ""),
    ("title=Another", "A tiny suite", "Another", ""),
]
"""An option, the same edit of a file, and the name of the folder inside that the report gets."""


@pytest.fixture
def tiny(write: Callable[..., Path], texts: dict[str, str]) -> Path:
    return write(texts["tiny"])


def report(suite: Suite, folder: Path) -> Path:
    """Place the report of a suite, as a run does; returns its folder."""
    place, note = place_of(suite, folder)
    assert (note is None) == (place == folder)
    place.mkdir(parents=True, exist_ok=True)
    Store(place).keep(to_json(suite))
    assert records_folder(place) == folder
    (folder / RECORDS_FILE).touch()
    return place


@pytest.mark.parametrize(("option", "was", "now", "name"), CHANGES)
def test_an_option_and_an_edited_file_lead_to_the_same_folder(
    option: str, was: str, now: str, name: str, tiny: Path, tmp_path: Path
) -> None:
    results = tmp_path / "out" / "tiny"
    assert report(Suite.load(str(tiny)), results) == results
    before = (results / SUITE_FILE).read_bytes()
    first = Suite.load(str(tiny), [option])
    assert place_of(first, results)[0] == results / name
    tiny.write_text(tiny.read_text().replace(was, now))
    assert report(Suite.load(str(tiny)), results) == results / name
    assert place_of(first, results)[0] == results / name
    assert ((results / SUITE_FILE).read_bytes() == before) == (results != results / name)


def test_no_configuration_replaces_the_report_of_another(tiny: Path, tmp_path: Path) -> None:
    """For any order of runs, an earlier report keeps all its runs."""
    text, results = tiny.read_text(), tmp_path / "out" / "tiny"
    methods = text.index("[[method]]")
    texts = [text.replace(was, now) for _, was, now, _ in CHANGES]
    texts += [text.replace("[1, 2]", values) for values in ("[1, 3]", "[2]", "[3, 2, 1]")]
    texts += [text[:methods] + text[text.index("[[method]]", methods + 1) :], text]
    placed: dict[Path, set[str]] = {}
    for each in [*texts, *reversed(texts)]:
        tiny.write_text(each)
        suite = Suite.load(str(tiny))
        ids = {run.spec.id for run in suite.all_runs()}
        place = report(suite, results)
        assert placed.get(place, set()) <= ids
        placed[place] = ids
    assert [*Store(results).reports()] == [results, *sorted(placed.keys() - {results})]


def test_a_configuration_without_results_is_replaced(tiny: Path, tmp_path: Path) -> None:
    Store(tmp_path).keep(to_json(Suite.load(str(tiny), ["lr=0.7"])))
    assert place_of(Suite.load(str(tiny)), tmp_path)[0] == tmp_path


def test_the_report_of_a_suite_that_cannot_be_loaded_is_kept(tiny: Path, tmp_path: Path) -> None:
    suite = Suite.load(str(tiny))
    (tmp_path / RECORDS_FILE).touch()
    for text, stays in ((to_json(suite).replace("dsgd", "of_a_plugin"), True), ("{", False)):
        (tmp_path / SUITE_FILE).write_text(text)
        assert (place_of(suite, tmp_path)[0] != tmp_path) == stays


def test_runs_with_other_settings_are_reported_next_to_the_first_report(
    tiny: Path, run: Callable[..., Any], bench: Callable[..., Any], tmp_path: Path
) -> None:
    results = tmp_path / "out" / "tiny"
    assert run(tiny).code == 0
    before = {path: path.read_bytes() for path in results.rglob("*.*") if path.suffix != ".xz"}
    done = run(tiny, "--set", "rounds=4")
    other = results / "rounds=4"
    assert (
        f"{results} keeps its report, which has other runs; the new one is in {other}" in done.err
    )
    assert done.out.splitlines()[-1] == f"The page: {other / 'index.html'}"
    assert {path: path.read_bytes() for path in before} == before
    assert "Run with --set rounds=4, which the texts do not mention" in (
        other / "tables" / "gap.md"
    ).read_text("utf-8")
    for folder, last in ((results, 8), (other, 4)):
        loaded = tb.load_results(folder)
        assert loaded.runs["rounds"].tolist() == [last] * 12
        assert bench("status", folder).code == 0
    assert "12 runs, 0 of them new" in run(tiny, "--set", "rounds=4").err
    done = bench("report", tiny, "--out", tmp_path / "out", "--check")
    assert (done.code, done.out.count("byte for byte")) == (0, 2)
    bench("report", "--index", tmp_path / "out")
    assert "tiny, rounds=4" in (tmp_path / "out" / "index.html").read_text("utf-8")


def test_merged_folders_keep_the_reports_of_both(
    tiny: Path, tmp_path: Path, bench: Callable[..., Any]
) -> None:
    here, there = tmp_path / "here" / "tiny", tmp_path / "there" / "tiny"
    for folder, options in ((here, []), (there, ["--set", "topology=star"])):
        done = bench("run", tiny, "--out", folder.parent, "--compile", "off", *options)
        assert done.code == 0, done.err
    ids = {record.id for folder in (here, there) for record in Store(folder).every()}
    table = (there / "tables" / "gap.md").read_bytes()
    before = (here / "tables" / "gap.md").read_bytes()
    for _ in range(2):
        merged = bench("merge", here, there)
        assert merged.code == 0, merged.err
        assert [*Store(here).reports()] == [here, here / "topology=star"]
        assert {record.id for record in Store(here).every()} == ids
        assert (here / "tables" / "gap.md").read_bytes() == before
        assert (here / "topology=star" / "tables" / "gap.md").read_bytes() == table


WITH_FILE = """
title = "Machines"
run = { nodes = 2, rounds = "1 s", lr = 0.05, problem = { name = "quadratic", dim = 2 } }
network = { compute = "machines.csv", latency = 0.01, stragglers = { share = 0.2, factor = 5 } }
method = [{ algorithm = "local_sgd" }]
"""


def test_what_loading_notes_in_a_network_does_not_make_another_suite() -> None:
    written = {"title": "T", "network": {"compute": [1, 2]}}
    notes = {"files": [{"file": "a.csv"}], "adds_named_latency": False}
    assert is_same_suite(written, written | {"network": written["network"] | notes})
    assert is_same_suite({"title": "T"}, {"title": "T", "network": notes})
    assert not is_same_suite(written, written | {"network": {"compute": [1, 3]} | notes})


def test_outdated_results_of_a_suite_with_a_file_stay_until_an_update_replaces_them(
    bench: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("s.toml").write_text(WITH_FILE)
    Path("machines.csv").write_text("node,compute (ms)\na,20\nb,35\n")
    # An earlier release, which noted no files and whose clock paid for other rounds.
    stored = json.loads(to_json(Suite.load("s.toml")))
    del stored["suite"]["network"]["files"]
    lengths = Suite.from_source("s", stored["suite"]).plan.lengths
    assert lengths
    stored["lengths"] = {key: [1.0, *rest] for key, (_, *rest) in lengths.items()}
    earlier = from_json(json.dumps(stored))
    tb.run_suite(earlier, progress=False)

    def faults_of(record: tb.Record, *_: object) -> list[str]:
        return ["the clock was wrong"] if record.spec["rounds"] == 1 else []

    def run(*words: str) -> tuple[int, bool]:
        outcome = bench("run", "s.toml", "--device", "cpu", *words)
        assert [*Path("results").rglob(SUITE_FILE)] == [Path("results/s", SUITE_FILE)]
        return tb.load_results("results/s").runs["rounds"].item(), "outdated" in outcome.err

    monkeypatch.setattr("teleport_bench.record.validity.faults_of", faults_of)
    assert run("--accept-outdated") == (1, True)
    assert run("--update") == (Suite.load("s.toml").planned()[0].spec.rounds, False)


SEARCH = """
title = "Search"
method = [{ algorithm = "dsgd" }]
run = { nodes = 4, rounds = 8, problem = "quadratic" }
table = [{ name = "t", values = ["distance_rows"] }]
tune = { lr = [0.001, 0.01], seeds = [100], extend = 0, metric = "distance_rows" }
"""


def test_a_paper_gets_the_runs_of_the_suite_file_as_it_is_now(bench, monkeypatch, tmp_path):
    def chosen(folder):
        return pd.read_csv(f"{folder}/tables/t.csv").lr.item()

    monkeypatch.chdir(tmp_path)
    Path("s.toml").write_text(SEARCH)
    for options in ([], ["--set", "tune.metric=consensus"]):
        assert bench("run", "s.toml", "--out", "out", *options).code == 0
    assert (chosen("out/s"), chosen("out/s/tune.metric=consensus")) == (0.01, 0.001)

    Path("s.toml").write_text(SEARCH.replace("0.001, 0.01", "0.01, 0.1"))
    assert bench("run", "s.toml", "--out", "out").code == 0
    assert bench("report", "s.toml", "--out", "out", "--to", "paper").code == 0
    assert (chosen("out/s"), chosen("paper/s")) == (0.01, 0.1)

    assert bench("report", "out/s", "--to", "stored").code == 0
    assert chosen("stored/s") == 0.01
    assert bench("report", "out/s/tune.metric=consensus", "--check").code == 0


def test_a_report_only_quotes_the_first_of_many_overrides(tiny):
    suite = tb.Suite.load(str(tiny), [f"rounds={rounds}" for rounds in range(1, 10)])
    assert "rounds=5 rounds=6 and 3 more in suite.json, which" in suite.note
