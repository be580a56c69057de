"""Whole reports: equal bytes from equal records, with runs without a result shown as such."""

import html
import os
import subprocess
import sys
import tomllib

import pytest
from pages import ONE_FIGURE, REPORT_FILES, Page, assert_image, of, rows_of

from teleport_bench import Suite
from teleport_bench.record.store import RECORDS_FILE
from teleport_bench.report.build import build
from teleport_bench.report.folders import open_report
from teleport_bench.report.latex import latex


def test_a_run_writes_tables_and_figures_in_every_form_and_nothing_else(folder):
    written = {p.relative_to(folder).as_posix() for p in folder.rglob("*") if p.is_file()}
    assert written == {
        ".lock",  # it stays; only its lock matters
        ".written.json",
        ".written.lock",
        "suite.json",
        RECORDS_FILE,
        *REPORT_FILES,
    }


def test_two_builds_have_the_same_bytes_for_any_order_of_records(finished_tables):
    folder = finished_tables / "out" / "suite"
    suite, records = open_report(folder)
    _, again = build(suite, dict(reversed([*records.items()])))
    assert again == {name: (folder / name).read_bytes() for name in again}
    assert "tables/gap.md" in again


def test_another_process_with_another_hash_seed_makes_the_same_bytes(folder):
    command = [sys.executable, "-m", "teleport_bench", "report", "suite", "--check"]
    environment = os.environ | {"PYTHONHASHSEED": "12345", "TZ": "Asia/Tokyo", "LC_ALL": "C"}
    done = subprocess.run(
        [*command, "--out", folder.parent],
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.stderr == ""
    assert done.returncode == 0, done.stdout


@pytest.mark.parametrize("status", ["diverged", "failed", None])
def test_one_bad_seed_replaces_the_number_everywhere(hand, status):
    suite, records = hand(of("D-SGD", 4, 1, status))
    _, files = build(suite, records)
    word = status or "missing"
    rows = rows_of(files["tables/gap.md"].decode())
    assert rows[2] == ["D-SGD", f"{word} (1 of 2)", "1.5 ± 0.707"]
    line = files["tables/gap.csv"].decode().splitlines()[1]
    assert line.split(",")[:4] == ["D-SGD", "", "", "1"]
    assert f"{word} (1 of 2)" in files["tables/gap.tex"].decode()
    page = Page(files["index.html"].decode())
    (item,) = [item for item in page.items if item.startswith("D-SGD, n = 4")]
    assert item.startswith("D-SGD, n = 4, learning rate 0.1, seed 1")
    assert ("seen after round 8" in item) == (status == "diverged")
    reason = {"failed": "failed: RuntimeError: boom"}.get(word, word)
    assert any(text.startswith(f"1 run {reason}") for text in page.texts)
    (count,) = [text for text in page.texts if "12 reported runs" in text]
    assert f"1 {word}" in count
    assert "11 finished" in count


@pytest.mark.parametrize("status", ["failed", None])
def test_a_report_of_no_finished_run_at_all_can_be_built(hand, status):
    source = {"figure": [ONE_FIGURE], "style": {}}
    suite, records = hand(lambda _: status, edit=lambda s: s.update(source))
    _, files = build(suite, records)
    word = status or "missing"
    assert [row[1:] for row in rows_of(files["tables/gap.md"].decode())[2:]] == [[word] * 2] * 3
    assert f"12 reported runs: 12 {word}" in files["index.html"].decode()
    assert_image(files["figures/finals.png"])


def test_a_report_of_a_tuned_suite_without_any_record_can_be_built(texts):
    source = tomllib.loads(texts["tuned"]) | {"figure": [ONE_FIGURE]}
    _, files = build(Suite.from_source("tuned", source), {})
    page = files["index.html"].decode()
    assert "12 reported runs: 12 missing; 36 tuning runs: 36 missing." in page
    assert_image(files["figures/finals.png"])
    assert files["tables/gap.csv"].decode().startswith("method")


@pytest.mark.usefixtures("undrawn")
def test_a_page_begins_with_the_result_the_first_figure_and_the_verdicts(hand):
    """The headings name the metrics, since the same sentence is one claim for each metric."""

    def edit(source):
        source["figure"] = [ONE_FIGURE]
        source["claim"] = [
            {"name": "lower", "text": "It is lower.", "source": "derived", "also": ["consensus"]}
            | {"metric": "objective_gap", "better": "TELEPORTATION, k=2", "than": "D-SGD"}
        ]
        source["grid"]["seed"] = [0, 1, 2, 3, 4]

    suite, records = hand(lambda run: 1.0 + (run.label == "D-SGD"), edit=edit)
    page = build(suite, records)[1]["index.html"].decode().partition("<body>")[2]
    places = [
        *("<h1>A tiny suite", "Holds in both cases:</b> It is lower (f(x̄) − f*)."),
        *('<figure id="finals">', '<h3 id="claim-lower">'),
        "holds</span><br>It is lower (f(x̄) − f*).",
        *('<h3 id="claim-lower-consensus">', "open</span>", "<br>It is lower (consensus"),
        *('id="tables."', "30 reported runs: 30 finished."),
    ]
    at = [page.find(text) for text in places]
    assert -1 not in at, places[at.index(-1)]
    assert at == sorted(at)
    assert "Runs without a result" not in page


def test_a_record_deleted_after_the_run_is_reported_as_missing(
    write, texts, run, bench, tmp_path, unpack
):
    path, folder = write(texts["tiny"]), tmp_path / "out" / "tiny"
    run(path)
    min(unpack(folder).iterdir()).unlink()
    assert bench("report", path, "--out", folder.parent, "--check").code == 1
    bench("report", path, "--out", folder.parent)
    assert "missing (1 of 2)" in (folder / "tables" / "gap.md").read_text()
    assert "12 reported runs: 11 finished, 1 missing" in (folder / "index.html").read_text()
    assert bench("report", path, "--out", folder.parent, "--check").code == 0


SCALE = "Small scale: n to 6, not the paper's"


def test_all_results_at_small_scale_are_marked(hand):
    def edit(source):
        source["scale_note"] = SCALE
        source["duration"] = {"two cores": "1 s"}
        source["figure"] = [ONE_FIGURE]
        claim = {"name": "c", "text": "t", "source": "paper", "metric": "objective_gap"}
        source["claim"] = [claim | {"better": "TELE*", "than": "D-SGD"}]

    _, files = build(*hand(edit=edit))
    for name, content in files.items():
        if name.endswith((".md", ".tex", ".svg", ".json")):
            assert (latex(SCALE) if ".float." in name else SCALE) in content.decode(), name
    page = Page(files["index.html"].decode())
    shown = [text.strip() for text in page.texts if text.strip()]
    assert shown[shown.index("A tiny suite") + 1] == html.unescape(SCALE)  # after the title
    assert "two cores: 1 s" in "".join(page.texts)


@pytest.mark.usefixtures("undrawn")
def test_results_at_full_scale_do_not_mention_scales(hand):
    _, files = build(*hand(edit=lambda source: source.update(figure=[ONE_FIGURE])))
    assert not [name for name, content in files.items() if b"mall scale" in content]
