"""Commands only replace or delete files that they wrote, and write nothing private."""

import contextlib
import itertools
import lzma
import os
import re
import shutil
from pathlib import Path

import pytest

import teleport_bench as tb
from teleport_bench.core.paths import without_home
from teleport_bench.report import build, ownership
from teleport_bench.report.file_names import files_of_results, parts_in
from teleport_bench.report.ownership import refuse_foreign
from teleport_bench.report.stored_reports import Report, stored_report

ROOT = Path(__file__).parents[2]
MINE = b"<!doctype html>\n<h1>My own work</h1>\n"


def plant(folder, *names):
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(MINE)


def files_in(folder):
    paths = (path for path in folder.rglob("*") if path.is_file())
    return {path.relative_to(folder).as_posix(): path.read_bytes() for path in paths}


def assert_refused(done, folder, name):
    assert done.code == 2
    assert f"has {name}, which teleport-bench did not write" in done.err
    assert files_in(folder) == {name: MINE}


@pytest.mark.parametrize(
    "name",
    ["runs.csv", "index.html", "suite.json", "tables/gap.float.tex", "figures/curves.png"],
)
def test_a_first_run_refuses_to_replace_a_users_file(tmp_path, texts, write, run, name):
    suite = write(texts["figures"])
    folder = tmp_path / "out" / suite.stem
    plant(folder, name)
    assert_refused(run(suite), folder, name)
    assert_refused(run(suite, "--shard", "1/2"), folder, name)
    with pytest.raises(tb.UserError, match="did not write"):
        tb.run_suite(suite, tmp_path / "out")
    assert files_in(folder) == {name: MINE}


def test_a_run_keeps_the_users_other_files_and_announces_all_of_its_own(
    tmp_path, texts, write, run
):
    suite = write(texts["tuned"])
    folder = tmp_path / "out" / suite.stem
    names = ["notes.md", "figures/mine.png", "runs/metrics.jsonl", "runs/config.json"]
    names += [".film.download.part", "runs/.log.part", "checkpoints/best/.owner", "models/a.pt"]
    plant(folder, *names)
    for name in names:
        os.utime(folder / name, (0, 0))
    for options in ((), ("--rerun",)):
        assert run(suite, "--keep", "mean", *options).code == 0
    files = files_in(folder)
    assert [files.get(name) for name in names] == [MINE] * len(names)
    never_foreign = (
        ".lock",
        ".written.",
        "models/",
        "set-aside/",
    )  # named by a run's id, or by a free number
    ours = {name for name in files.keys() - names if not name.startswith(never_foreign)}
    assert ours <= {*files_of_results(tb.Suite.load(str(suite)))}


@pytest.mark.parametrize(
    ("words", "name"),
    [
        ("report {suite} --out {out} --to {to}", "suite/index.html"),
        ("report {suite} --out {out} --to {to} --only gap", "suite/tables/gap.tex"),
        ("report {suite} --out {out} --to {to} --only finals", "suite/figures/finals.pdf"),
        ("merge {to}/merged {out}/suite", "merged/runs.csv"),
        ("theory --out {to} --nodes 8", "theory/figures/best-k.svg"),
    ],
)
def test_commands_replace_their_own_files_and_no_others(finished, tmp_path, bench, words, name):
    places = {"suite": finished / "suite.toml", "out": finished / "out", "to": tmp_path}
    words = [word.format(**places) for word in words.split()]
    plant(tmp_path, name)
    done = bench(*words)
    assert done.code == 2
    assert "did not write" in done.err
    assert files_in(tmp_path) == {name: MINE}

    (tmp_path / name).unlink()
    assert bench(*words).code == 0
    written = files_in(tmp_path)
    assert bench(*words).code == 0
    assert files_in(tmp_path).keys() == written.keys()


@pytest.mark.parametrize("words", [("--index",), ("all", "--out")])
def test_the_index_spares_a_users_home_page(finished_tables, tmp_path, bench, words):
    site = shutil.copytree(finished_tables / "out", tmp_path / "site")
    plant(site, "index.html")
    before = files_in(site)
    assert "did not write" in bench("report", *words, site).err
    assert files_in(site) == before
    (site / "index.html").unlink()
    assert bench("report", *words, site).code == 0
    refuse_foreign(site, Report.OVERVIEW, ["index.html"])


@pytest.mark.parametrize("name", ["index.html", "tables/scores.tex", "figures/ranks.svg"])
def test_rank_refuses_before_it_trains(tmp_path, bench, name):
    plant(tmp_path, name)
    done = bench("rank", "--method", "dsgd", "quadratic-v3", "--out", tmp_path)
    assert_refused(done, tmp_path, name)


def test_the_leaderboard_spares_a_users_readme(tmp_path, bench):
    plant(tmp_path / "leaderboard", "README.md")
    done = bench("run", "leaderboard", "--out", tmp_path)
    assert_refused(done, tmp_path / "leaderboard", "README.md")


def test_an_export_only_replaces_an_export(finished_tables, tmp_path):
    results = tb.load_results(finished_tables / "out" / "suite")
    results.runs[["method", "seed"]].to_parquet(tmp_path / "curves.parquet")
    with pytest.raises(tb.UserError, match=r"has curves\.parquet, which"):
        results.to_parquet(tmp_path)
    (tmp_path / "curves.parquet").unlink()
    assert results.to_parquet(tmp_path) == results.to_parquet(tmp_path)


def test_a_users_page_does_not_get_the_files_that_it_links_removed(finished_tables, tmp_path):
    plant(tmp_path, "figures/mine.png", "claims.json")
    (tmp_path / "index.html").write_text('<!doctype html><a href="figures/mine.png">')
    before = files_in(tmp_path)
    with pytest.raises(tb.UserError, match="did not write"):
        tb.load_results(finished_tables / "out" / "suite").to_report(tmp_path)
    assert files_in(tmp_path) == before


@pytest.mark.parametrize(
    ("sign", "report"),
    [
        ("suite.json", Report.SUITE),
        ("baselines.json", Report.LEADERBOARD),
        ("benchmark.csv", Report.BENCHMARK),
        ("ranking/tables/scores.csv", Report.RANKING),
    ],
)
def test_the_folders_of_every_release_keep_their_names_and_their_kind(sign, report):
    paths = [*(ROOT / "tests/released").rglob(sign)] or [*(ROOT / "results").rglob(sign)]
    assert paths
    for plugin in (ROOT / "tests/released/plugins").glob("*.py"):
        tb.load_plugin(plugin)
    for folder in (path.parents[sign.count("tables/")] for path in paths):
        assert stored_report(folder) is report
        refuse_foreign(folder, report, [*parts_in(folder), sign.removeprefix("ranking/")])
        with pytest.raises(tb.UserError, match=f"has {report.value}, so an exported report"):
            refuse_foreign(folder, Report.EXPORT, [])


def test_a_new_table_does_not_take_a_users_name_in_the_folder_of_a_suite(
    finished_tables, tmp_path, bench
):
    project = shutil.copytree(finished_tables, tmp_path / "copy")
    folder, suite = project / "out" / "suite", project / "suite.toml"
    plant(folder, "tables/mine.tex")
    with suite.open("a") as file:
        file.write('\n[[table]]\nname = "mine"\nvalues = ["consensus"]\n')
    before = files_in(folder)
    for command in ("run", "report"):
        assert "has tables/mine.tex, which" in bench(command, suite, "--out", project / "out").err
        assert files_in(folder) == before


def test_an_export_spares_typed_and_edited_tables_and_its_earlier_items(
    finished_tables, tmp_path, bench
):
    def export(*words):
        suite, out = finished_tables / "suite.toml", finished_tables / "out"
        return bench("report", suite, "--out", out, "--to", tmp_path, *words)

    table = tmp_path / "suite/tables/gap.tex"
    table.parent.mkdir(parents=True)
    table.write_text("typed by hand")
    assert "has tables/gap.tex, which teleport-bench did not write" in export("--only", "gap").err
    assert table.read_text() == "typed by hand"
    table.unlink()
    assert export("--only", "gap").code == 0
    written = table.read_bytes()
    assert "gap." not in export("--only", "step-sizes").err
    table.write_bytes(written.replace(b"\n", b"\r\n"))  # as git does on Windows
    assert export().code == 0
    table.write_bytes(written + b"% checked\n")
    before = files_in(tmp_path)
    for words in (("--only", "gap"), ()):
        assert "has tables/gap.tex, which somebody has edited" in export(*words).err
        assert files_in(tmp_path) == before


def test_a_kill_at_any_write_leaves_no_file_that_looks_foreign(tmp_path, monkeypatch):
    def version(number):
        names = ["index.html", "tables/a.csv", f"tables/only-{number}.csv"]
        return dict.fromkeys(names, f"version {number}".encode())

    write_atomically = ownership.write_atomically
    for first, second in itertools.product(range(6), repeat=2):
        folder = tmp_path / f"{first}-{second}"
        ownership.write(folder, Report.EXPORT, version(0), is_whole=True)
        for number, n_writes in enumerate((first, second), 1):
            count = itertools.count()

            def dying(path, content, count=count, n_writes=n_writes):
                if next(count) == n_writes:
                    raise KeyboardInterrupt
                write_atomically(path, content)

            with monkeypatch.context() as patch, contextlib.suppress(KeyboardInterrupt):
                patch.setattr(ownership, "write_atomically", dying)
                ownership.write(folder, Report.EXPORT, version(number), is_whole=True)
        ownership.write(folder, Report.EXPORT, version(3), is_whole=True)
        assert {name: text for name, text in files_in(folder).items() if name[0] != "."} == version(
            3
        )


TASK = """
title = "Task"
network = { name = "home", compute = "21 ms" }
grid.seed = [0, 1, 2]
method = [{ algorithm = "dsgd" }]

[run]
nodes = 4
rounds = "0.3 s"
ending = "average"
metrics = ["objective_gap_rows"]
problem = { name = "quadratic", dim = 4 }

[tune]
lr = { low = 0.02, high = 1.0, log = true }
trials = 4
seeds = [100, 101, 102]
metric = "objective_gap_rows"
"""


@pytest.fixture
def project(tmp_path, monkeypatch, texts):
    monkeypatch.chdir(tmp_path)
    for name in ("first", "second"):
        Path(f"{name}.toml").write_text(TASK)
    Path("tiny.toml").write_text(texts["tiny"])


@pytest.mark.usefixtures("project", "undrawn")
def test_a_ranking_owns_only_its_own_tables_and_no_folder_of_a_suite(bench):
    assert bench("rank", "first.toml", "--out", "paper").code == 0
    plant(Path("paper"), "tables/second.csv")
    before = files_in(Path("paper"))
    assert "has tables/second.csv, which" in bench("rank", "second.toml", "--out", "paper").err
    assert files_in(Path("paper")) == before

    suite = Path("paper/baselines/first")
    assert "has the results of a suite" in bench("rank", "first.toml", "--out", suite).err
    assert files_in(Path("paper")) == before


@pytest.mark.usefixtures("project", "undrawn")
@pytest.mark.parametrize("order", ["run rank", "rank run", "run report rank", "rank run report"])
def test_commands_share_an_output_folder_and_every_page_is_reachable(bench, order):
    arguments = {"run": "tiny.toml", "rank": "first.toml", "report": "all"}
    for command in order.split():
        assert bench(command, arguments[command], "--out", "out").code == 0
    reached = [Path("out/index.html").resolve()]
    for page in reached:
        links = re.findall(r'href="([^"#]+\.html)', page.read_text("utf-8"))
        reached += {(page.parent / link).resolve() for link in links}.difference(reached)
    assert {*reached} == {*Path("out").resolve().rglob("*.html")}
    assert "scores.csv" in reached[0].read_text("utf-8")


@pytest.mark.parametrize("style", [(), ("--style", "column=single")])
def test_a_slow_report_spares_a_run_that_finished_meanwhile(
    tmp_path, texts, write, run, bench, monkeypatch, style
):
    suite = write(texts["tiny"])
    assert run(suite).code == 0
    folder = tmp_path / "out" / suite.stem
    after_run = {}

    def slowly(results):
        monkeypatch.undo()
        suite.write_text(texts["tiny"].replace("seed = [0, 1]", "seed = [0, 1, 2]"))
        assert run(suite).code == 0
        after_run.update(files_in(folder))
        return build.build_from(results)

    monkeypatch.setattr(build, "build_from", slowly)
    done = bench("report", suite, "--out", tmp_path / "out", *style)
    assert done.code == 2
    assert "run this command again" in done.err
    assert files_in(folder) == after_run
    assert len(tb.load_results(folder).runs) == 18


FAILING = """
import teleport_bench as tb
from teleport_bench.algorithms.base import Algorithm

@tb.ALGORITHMS.register("failing")
class Failing(Algorithm):
    def step(self, state, r):
        raise OSError(f"cannot use {__file__}")
"""


def test_results_do_not_name_the_home_folder(tmp_path, texts, run, monkeypatch):
    project = tmp_path / "alice" / "project"
    project.mkdir(parents=True)
    monkeypatch.chdir(project)
    for variable in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(variable, str(project.parent))
    (project / "plugin.py").write_text(FAILING)
    (project / "mine.toml").write_text(texts["tiny"].replace('"dsgd"', '"failing"'))
    done = run(project / "mine.toml", "--plugin", project / "plugin.py")
    assert done.code == 1
    files = files_in(tmp_path / "out" / "mine")
    files["records"] = lzma.decompress(files["records.jsonl.xz"])
    assert b"cannot use ~" in files["records"]
    assert [name for name, content in files.items() if b"alice" in content] == []


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("No such file: '/home/bob/data/a.csv'", "No such file: '~/data/a.csv'"),
        ("in /Users/bob.k", "in ~"),
        (r"'C:\\Users\\bob\\a.csv' or C:\Users\bob\a", r"'~\\a.csv' or ~\a"),
        ("https://example.org/home/page", "https://example.org/home/page"),
    ],
)
def test_home_folders_of_other_machines_are_hidden_too(text, expected):
    assert without_home(text) == expected


def test_a_suite_that_another_process_stores_meanwhile_is_not_foreign(
    tmp_path, finished_tables, monkeypatch
):
    def look_and_be_overtaken(folder):
        stored = stored_report(folder)
        shutil.copy(finished_tables / "out" / "suite" / "suite.json", folder)
        return stored

    monkeypatch.setattr(ownership, "stored_report", look_and_be_overtaken)
    refuse_foreign(tmp_path, Report.SUITE, ["suite.json"])
    assert stored_report(tmp_path) is Report.SUITE
