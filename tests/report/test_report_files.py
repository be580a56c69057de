"""The files of a report: written, compared, and removed if an earlier report left them."""

import shutil

import pytest
from pages import REPORT_FILES, report

from teleport_bench.record import Record
from teleport_bench.report.folders import check
from teleport_bench.report.ownership import write
from teleport_bench.report.stored_reports import Report

FILES = [name for name in REPORT_FILES if not name.startswith("figures/")]


@pytest.fixture
def folder(finished_tables, tmp_path):
    """A copy of a finished run without figures, which would take most of the time."""
    shutil.copytree(finished_tables, tmp_path / "copy")
    return tmp_path / "copy" / "out" / "suite"


def test_report_restores_deleted_files(folder, bench):
    before = {name: (folder / name).read_bytes() for name in FILES}
    for name in FILES:
        (folder / name).unlink()
    (folder / "tables").rmdir()
    done = report(bench, folder)
    assert done.code == 0
    for text in ("A tiny suite", "TELEPORTATION, k=2", str(folder / "index.html")):
        assert text in done.out
    assert {name: (folder / name).read_bytes() for name in FILES} == before


def test_check_passes_after_a_run_without_the_suite_file_and_writes_nothing(folder, bench):
    (folder.parents[1] / "suite.toml").unlink()
    before = {p: p.stat().st_mtime_ns for p in folder.rglob("*")}
    done = report(bench, folder, "--check")
    assert done.code == 0
    assert f"{len(FILES)} files in {folder} follow from 12 records byte for byte" in done.out
    assert {p: p.stat().st_mtime_ns for p in folder.rglob("*")} == before


def test_check_notices_every_changed_byte(folder):
    files = {name: (folder / name).read_bytes() for name in FILES}
    assert check(folder, files) == []
    for name, content in files.items():
        middle = len(content) // 2
        other = bytes([content[middle] ^ 1])
        for damaged in (
            content[:-1],
            content + b"\n",
            content[:middle] + other + content[middle + 1 :],
        ):
            (folder / name).write_bytes(damaged)
            assert check(folder, files) == [f"{name}: differs"]
        (folder / name).write_bytes(content)


def test_check_notices_a_changed_number_in_a_record(folder, bench, unpack):
    path = min(unpack(folder).iterdir())
    record = Record.model_validate_json(path.read_bytes()).model_dump()
    record["curves"]["objective_gap"][-1] *= 1.01
    path.write_text(Record.model_validate(record).model_dump_json())
    done = report(bench, folder, "--check")
    assert done.code == 1
    assert "tables/gap.csv: differs" in done.out


def test_only_unedited_parts_of_an_earlier_report_are_removed(tmp_path):
    names = ("tables/old.md", "tables/edited.md", "figures/old.png", "claims.json", "samples.json")
    first = dict.fromkeys((*names, "index.html"), b"old")
    assert write(tmp_path, Report.EXPORT, first, is_whole=True) == []
    for name in ("mine.csv", "edited.md"):
        (tmp_path / "tables" / name).write_text("mine")
    second = {"tables/new.md": b"1", "index.html": b"new"}
    strays = [
        "claims.json",
        "figures/old.png",
        "tables/edited.md",
        "tables/mine.csv",
        "tables/old.md",
    ]
    assert check(tmp_path, second) == [
        "tables/new.md: is missing",
        "index.html: differs",
        *(f"{name}: does not belong to this report: remove it" for name in strays),
    ]
    assert write(tmp_path, Report.EXPORT, second) == []
    removed = write(tmp_path, Report.EXPORT, second, is_whole=True)
    assert removed == ["claims.json", "figures/old.png", "tables/old.md"]
    left = {path.relative_to(tmp_path).as_posix() for path in tmp_path.rglob("[!.]*.*")}
    assert left == {*second, "tables/mine.csv", "tables/edited.md", "samples.json"}
