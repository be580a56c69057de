"""Damaged or hostile results are refused, count as missing, or are escaped."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from systems import make_pipe

from teleport_bench import UserError
from teleport_bench.record.corrections import LATEST
from teleport_bench.report.items.claim_tables import summary
from teleport_bench.report.statistics import Result, compare, summarise

Texts = dict[str, str]


Damage = Callable[[Path], object]


def of_records(change: Callable[[dict[str, Any]], dict[str, Any]]) -> Damage:
    def damage(folder: Path) -> None:
        for path in (folder / "runs").iterdir():
            path.write_text(json.dumps(change(json.loads(path.read_text()))))

    return damage


def of_made(**changes: Any) -> Damage:
    return of_records(lambda record: record | {"made": record["made"] | changes})


def of_suite(change: Callable[[dict[str, Any]], object]) -> Damage:
    def damage(folder: Path) -> None:
        path = folder / "suite.json"
        path.write_text(json.dumps(change(json.loads(path.read_text()))))

    return damage


def link(folder: Path, to: Path) -> None:
    if folder.is_dir():
        shutil.rmtree(folder)
    folder.unlink(missing_ok=True)
    folder.symlink_to(to)


def curves(**changes: Any) -> Damage:
    return of_records(lambda record: record | {"curves": record["curves"] | changes})


REFUSED: dict[str, tuple[Damage, str]] = {
    "a suite that is a list": (lambda f: (f / "suite.json").write_text("[]"), "cannot be read"),
    "a suite of deep lists": (lambda f: (f / "suite.json").write_text("[" * 10**5), "be read"),
    "a suite of other keys": (of_suite(lambda _: {"name": "x", "suite": {}}), "title: is missing"),
    "a table that is a path": (
        of_suite(lambda s: json.loads(json.dumps(s).replace('"gap"', '"../../gap"'))),
        "table.0.name: string should match pattern",
    ),
    "a title that clears the screen": (
        of_suite(lambda s: s | {"suite": s["suite"] | {"title": "\x1b[2J"}}),
        "suite.title: remove the control characters",
    ),
    "a suite that is elsewhere": (
        lambda f: link(f / "suite.json", Path("/")),
        "is a link",
    ),
    "tables that are elsewhere": (lambda f: link(f / "tables", f.parent), "is a link to another"),
    "a suite that is a pipe": (
        lambda f: ((f / "suite.json").unlink(), make_pipe(f / "suite.json")),
        "has no results",
    ),
    "a page that is a folder": (
        lambda f: ((f / "index.html").unlink(), (f / "index.html").mkdir()),
        "Is a directory; choose another folder with --out",
    ),
    "records of a later schema": (
        of_records(lambda r: r | {"schema_version": 99}),
        "has schema version 99, but this teleport-bench only reads",
    ),
}


@pytest.fixture
def hostile(finished_tables: Path, tmp_path: Path, unpack: Callable[[Path], Path]) -> Path:
    """A copy of finished results for a test to damage: tmp_path/out/suite."""
    shutil.copytree(finished_tables / "out", tmp_path / "out")
    unpack(tmp_path / "out" / "suite")
    return tmp_path / "out" / "suite"


@pytest.mark.parametrize(("damage", "words"), REFUSED.values(), ids=REFUSED)
def test_a_hostile_results_folder_is_refused(
    hostile: Path, bench: Callable[..., Any], damage: Damage, words: str
) -> None:
    damage(hostile)

    def outside() -> list[Path]:
        return sorted(p for p in hostile.parent.parent.rglob("*") if hostile not in p.parents)

    before = outside()
    done = bench("report", "suite", "--out", hostile.parent)
    assert done.code == 2
    assert words in done.err
    assert outside() == before


UNREAD: dict[str, Damage] = {
    "links": lambda f: [link(p, f / "suite.json") for p in (f / "runs").iterdir()],
    "links to records": lambda f: [
        (p.rename(f / p.name), p.symlink_to(f / p.name)) for p in list((f / "runs").iterdir())
    ],
    "pipes": lambda f: [(p.unlink(), make_pipe(p)) for p in list((f / "runs").iterdir())],
    "deep lists": lambda f: [p.write_text("[" * 10**5) for p in (f / "runs").iterdir()],
    "settings of another run": of_records(lambda r: r | {"spec": r["spec"] | {"lr": 7.0}}),
    "a histogram of words": of_records(lambda r: r | {"problem": {"label_histogram": [["x"]]}}),
    "data that are a word": of_records(lambda r: r | {"problem": {"data": "x"}}),
    "plugins that are a list": of_made(code={"plugins": ["x"]}),
    "no environment": of_made(environment={}),
    "no axes": of_records(lambda r: r | {"curves": {"rounds": [0, 8]}}),
    "less than no rounds": curves(rounds=[0.0, 0.0, -1.0]),
    "gradients beyond number": curves(gradients=[0.0, 0.0, 1e308]),
    "a target reached before the start": of_records(lambda r: r | {"reached_at": -5}),
}


@pytest.mark.parametrize("damage", UNREAD.values(), ids=UNREAD)
def test_invalid_records_count_as_missing(
    hostile: Path, bench: Callable[..., Any], damage: Damage
) -> None:
    damage(hostile)
    done = bench("report", "suite", "--out", hostile.parent)
    assert done.code == 0, done.err
    assert "12 reported runs: 12 missing." in (hostile / "index.html").read_text()


HOSTILE = "<script>alert(1)</script>"


def test_texts_of_records_are_escaped_and_add_no_columns(
    hostile: Path, bench: Callable[..., Any]
) -> None:
    tables = (hostile / "tables" / "gap.md").read_bytes()
    code = {"version": HOSTILE, "commit": HOSTILE, "plugins": {HOSTILE: HOSTILE}}
    for damage in (
        of_made(code=code | {"corrections": LATEST, "own": [HOSTILE]}),
        of_made(environment={"id": HOSTILE, "device": HOSTILE, "processor": HOSTILE}),
        of_made(date=HOSTILE, phases={HOSTILE: 1e308}),
        curves(label=[0.0, 0.0, 0.0], cell=[0.0, 0.0, 0.0], status=[0.0, 0.0, 0.0]),
    ):
        damage(hostile)
    assert bench("report", "suite", "--out", hostile.parent).code == 0
    page = (hostile / "index.html").read_text()
    assert re.findall(r'<script(?! type="text/plain")', page) == ["<script"]  # the page's own
    assert page.count("&lt;script") > 5
    assert (hostile / "tables" / "gap.md").read_bytes() == tables


def test_errors_of_failed_runs_are_escaped_on_the_page(
    hostile: Path, bench: Callable[..., Any]
) -> None:
    of_records(lambda r: r | {"status": "failed", "curves": {}, "error": HOSTILE})(hostile)
    assert bench("report", "suite", "--out", hostile.parent).code == 1
    page = (hostile / "index.html").read_text()
    assert re.findall(r'<script(?! type="text/plain")', page) == ["<script"]  # the page's own
    assert f"failed: {HOSTILE}" in page.replace("&lt;", "<").replace("&gt;", ">")


def test_values_too_large_to_add_up_are_infinite() -> None:
    found = summarise([Result(1.7e308)] * 2)
    assert found.text("{:.3g}") == "inf ± inf"
    assert compare([Result(1.7e308)] * 2, [Result(-1.7e308)] * 2, "higher").exceeds() is not False


@pytest.mark.parametrize("content", ["[]", '{"claims": 3}', '{"claims": [{}]}', "[" * 10**5])
def test_damaged_claim_files_are_refused(tmp_path: Path, content: str) -> None:
    (tmp_path / "claims.json").write_text(content)
    with pytest.raises(UserError, match=r"claims.json cannot be read .*report the suite again"):
        summary([tmp_path])


def test_a_run_that_starts_at_its_target_has_no_round_time(
    texts: Texts, write: Callable[..., Path], run: Callable[..., Any], tmp_path: Path
) -> None:
    text = texts["tiny"].replace('["objective_gap", "consensus"]', '["round_time"]')
    stop = '\nstop = { metric = "objective_gap", value = 1e9, window = 1 }'
    done = run(write(text.replace("rounds = 8", f"rounds = 8{stop}")))
    assert done.code == 0, done.err
    (row, *_) = (tmp_path / "out" / "tiny" / "tables" / "details.csv").read_text().splitlines()[1:]
    assert row.startswith("D-SGD,4,0.1,,,0,")
