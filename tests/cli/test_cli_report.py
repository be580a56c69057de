"""The command `report`: what it rebuilds, compares and refuses."""

import pytest
from written import boom, records

from teleport_bench.algorithms.teleportation import Teleportation
from teleport_bench.report.folders import open_report, with_current_items


def interrupt(*_, **__):
    raise KeyboardInterrupt


def test_a_report_with_failed_runs_has_exit_code_1(tiny, run, bench, out, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(Teleportation, "step", boom)
        run(tiny)
    done = bench("report", tiny, "--out", out)
    assert done.code == 1
    assert "8 runs failed" in done.err


@pytest.mark.parametrize("command", ["run", "report"])
def test_an_interrupted_report_has_the_exit_code_of_an_interrupted_run(
    tiny, run, bench, out, monkeypatch, command
):
    run(tiny)
    monkeypatch.setattr("teleport_bench.report.build.build_from", interrupt)
    try:
        code = bench(command, tiny, "--out", out).code
    except KeyboardInterrupt:
        pytest.fail("Ctrl-C shows a traceback")
    assert code == 130


def test_report_of_a_suite_without_results_has_a_remedy(tiny, bench, out):
    done = bench("report", tiny, "--out", out)
    assert done.code == 2
    assert f"{out / 'tiny'} has no results" in done.err
    assert "run the suite first" in done.err
    assert not out.exists()


def test_report_uses_the_present_tables_of_the_file(tiny, run, bench, out, texts):
    assert run(tiny).code == 0
    before = records(out)
    tiny.write_text(texts["tiny"].replace('name = "gap"', 'name = "final"\ncaption = "Today"'))
    done = bench("report", tiny, "--out", out, "--check")
    assert done.code == 1
    assert "tables/final.md: is missing" in done.out
    assert "tables/gap.md: does not belong to this report" in done.out
    assert "suite.json: differs" in done.out
    done = bench("report", tiny, "--out", out)
    assert done.code == 0, done.err
    assert "Today" in done.out
    assert "removed files" in done.err
    assert "tables/gap.csv, tables/gap.float.tex, tables/gap.md, tables/gap.tex" in done.err
    assert {p.name.split(".")[0] for p in (out / "tiny" / "tables").iterdir()} == {
        "final",
        "details",
    }
    assert records(out) == before
    assert bench("report", tiny, "--out", out, "--check").code == 0
    tiny.unlink()
    done = bench("report", tiny, "--out", out, "--check")
    assert done.code == 0
    assert f"the file {tiny} does not exist" in done.err
    assert bench("report", "tiny", "--out", out, "--check").code == 0
    tiny.write_text("title = 3")
    assert f"{tiny}, line 1" in bench("report", tiny, "--out", out).err


def test_a_report_keeps_its_runs_and_lists_changes_of_the_file(tiny, run, bench, out, texts):
    assert run(tiny).code == 0
    page = (out / "tiny" / "index.html").read_bytes()
    stored, _ = open_report(out / "tiny")
    for old, new, words in (
        ("seed = [0, 1]", "seed = [0, 2]", "grid.seed was [0, 1] and is [0, 2]"),
        ('algorithm = "dsgd"', 'algorithm = "d2"', "method.0.algorithm was 'dsgd' and is 'd2'"),
        ("rounds = 8", "rounds = 8\nloss = 0.5", "run.loss was not there and is 0.5"),
        ("lr = 0.1", "lr = 0.2", "run.lr was 0.1 and is 0.2"),
    ):
        tiny.write_text(texts["tiny"].replace(old, new))
        suite, note = with_current_items(stored, str(tiny), "full")
        assert suite is stored
        assert f"{tiny} has changed since it was run: {words}" in note
    for check in ((), ("--check",)):
        done = bench("report", tiny, "--out", out, *check)
        assert done.code == 0
        assert note in done.err
    assert (out / "tiny" / "index.html").read_bytes() == page


def test_report_applies_what_set_changed(tiny, run, bench, out):
    assert run(tiny, "--set", "rounds=4").code == 0
    assert bench("report", tiny, "--out", out, "--check").code == 0


def test_a_report_keeps_its_style(tiny, run, bench, out, texts, monkeypatch):
    tiny.write_text(
        texts["tiny"]
        + '[[figure]]\nname = "curves"\ny = "objective_gap"\ncolumns = "nodes"\n'
        + 'style = { width = 5.0 }\n[style]\nfont_size = 7\nspread = "sd"\n'
    )
    users = tiny.parent / "config" / "teleport-bench" / "style.toml"
    users.parent.mkdir(parents=True)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(users.parents[1]))
    assert run(tiny).code == 0
    before = records(out)
    users.write_text('titles = false\nspread = "none"\n')  # the suite wins over the user's file
    style = ("--style", "column=single", "--style", "formats=svg")
    assert bench("report", tiny, "--out", out, *style).code == 0
    assert records(out) == before, "no run is made again"
    figures = out / "tiny" / "figures"
    assert {p.suffix for p in figures.iterdir()} == {".svg", ".csv"}
    svg = (figures / "curves.svg").read_text("utf-8")
    assert 'width="239.1' in svg  # --style wins over the figure's own
    assert "7px" in svg
    assert "nodes n = 4" not in svg
    assert (
        (figures / "curves.csv")
        .read_text()
        .startswith("nodes,method,rounds,mean,min,max,seeds,low")
    )
    users.unlink()
    assert bench("report", tiny, "--out", out, "--check").code == 0, (
        "it is checked as it was written"
    )


@pytest.mark.parametrize(
    ("style", "words"),
    [
        ("colum=single", "unknown key 'colum'; did you mean 'column'?"),
        ("width=400", "width: "),
        ("colours.D-SGD=red", "colours.D-SGD: "),
        ("there/is/none.toml", "existing file"),
    ],
)
def test_an_invalid_style_is_refused(tiny, bench, style, words):
    done = bench("run", tiny, "--style", style)
    assert done.code == 2
    assert words in done.err


def test_all_results_of_a_folder_are_rebuilt_and_checked(tiny, run, bench, out):
    run(tiny)
    assert bench("report", "all", "--out", out).code == 0
    assert bench("report", "all", "--out", out, "--check").code == 0
    stray = out / "tiny" / "tables" / "old.md"
    stray.write_text("x")
    done = bench("report", "all", "--out", out)
    assert "tables/old.md in" in done.err
    wrong = bench("report", "all", "--out", out, "--check").out
    assert f"{out / 'tiny'}: tables/old.md: does not belong" in wrong


@pytest.mark.usefixtures("undrawn")
def test_a_report_in_another_folder_does_not_change_the_results(finished, bench, tmp_path):
    out, suite = finished / "out", finished / "suite.toml"
    before = {path: path.read_bytes() for path in out.rglob("*") if path.is_file()}
    call = ("report", suite, "--out", out, "--style", "column=single", "--style", "formats=pdf")
    assert bench(*call, "--to", tmp_path / "all").code == 0
    written = tmp_path / "all" / "suite"
    assert {path.suffix for path in (written / "figures").iterdir()} == {".pdf", ".svg", ".csv"}
    assert (written / "tables" / "gap.md").is_file()
    assert not (written / "suite.json").exists()
    done = bench(*call, "--to", tmp_path / "one", "--only", "curves")
    figures = tmp_path / "one" / "suite" / "figures"
    assert {path.stem for path in figures.parent.rglob("[!.]*.*")} == {"curves"}
    assert {*done.out.split()} == {str(path) for path in figures.iterdir()}
    for item in figures.iterdir():
        assert item.read_bytes() == (written / "figures" / item.name).read_bytes()
    assert bench(*call, "--to", tmp_path / "one", "--only", "gap").code == 0
    assert (figures.parent / "tables" / "gap.tex").is_file()
    for options, words in (
        (("--to", tmp_path, "--only", "curve"), "did you mean 'curves'?"),
        (("--only", "curves"), "add --to DIR"),
        (("--to", tmp_path, "--check"), "remove --to or --check"),
    ):
        done = bench(*call, *options)
        assert done.code == 2
        assert words in done.err
    assert {path: path.read_bytes() for path in out.rglob("*") if path.is_file()} == before
