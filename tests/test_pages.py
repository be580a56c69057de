"""The examples of the tutorial and the guides work, in the order in which a reader meets them."""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
import tomllib
from collections.abc import Callable
from pathlib import Path

import matplotlib as mpl
import matplotlib.pyplot as plt
import pandas as pd
import pytest
import torch
from systems import needs_posix

import teleport_bench as tb
from teleport_bench.suite.catalog import built_in

DOCS = Path(__file__).parents[1] / "docs"
BLOCK = re.compile(r"^```(\w+)\n(.*?)^```", re.DOTALL | re.MULTILINE)
FILE = re.compile(r"# (more of )?([\w-]+\.(?:py|toml))\n")
"""The first line of a block that the reader saves as a file, or appends to one."""


@pytest.fixture
def follow(tmp_path, monkeypatch, bench):
    """Return a function that follows a page in an empty folder, and returns its Python names."""
    monkeypatch.chdir(tmp_path)
    mpl.use("agg")
    outputs = []

    def execute(line):
        program, *words = shlex.split(line, comments=True)
        if program == "teleport-bench":
            outcome = bench(*words)
            assert outcome.code == 0, (line, outcome.err)
            outputs.append(outcome.out)
        else:  # these need several machines
            assert program == "export" or "--nnodes=2" in words, line

    def follow_page(page: str, edit: Callable[[str], str] = str) -> dict:
        names = {"__name__": "script"}
        for language, block in BLOCK.findall(edit((DOCS / f"{page}.md").read_text("utf-8"))):
            if file := FILE.match(block):
                with Path(file[2]).open("a" if file[1] else "w", encoding="utf-8") as out:
                    out.write(block)
            elif language == "python":
                exec(compile(block, f"{page}.md", "exec"), names)
            elif language == "sh":
                for line in block.replace("\\\n", "").splitlines():
                    execute(line)
            elif language == "text":  # what the last command has printed
                assert " ".join(block.split()) in " ".join(outputs[-1].split())
            elif language == "latex":
                Path("paper.tex").write_text(block)
            else:
                assert language == "math", f"nothing executes this example:\n{block}"
        return names

    with torch.random.fork_rng(devices=[]):
        yield follow_page
    plt.close("all")


def means(suite, metric, *by):
    """Return the mean final metric of a page's suite, by method and further settings."""
    runs = tb.load_results(f"results/{suite}").runs
    assert set(runs["status"]) == {"finished"}
    return runs.groupby(["method", *by])[metric].mean()


def assert_the_paper_fits():
    """Typeset the tutorial's document, if LaTeX is installed."""
    if shutil.which("pdflatex"):
        subprocess.run(["pdflatex", "-interaction=batchmode", "paper.tex"], check=True)
        assert "Overfull" not in Path("paper.log").read_text(errors="replace")


def test_a_smaller_tutorial_ends_with_a_latex_table_and_a_pdf(follow):
    smaller = "--set rounds=10 --set nodes=16 --set grid.seed=[0,1] --set tune.lr=[0.2]"
    follow("tutorial", lambda page: page.replace("mine/results\n", f"mine/results {smaller}\n"))
    table, figure = re.findall(r"\{(mine/results/\S+)\}", Path("paper.tex").read_text())
    assert "TELEPORTATION" in Path(table).read_text()
    assert Path(figure).read_bytes().startswith(b"%PDF")
    assert_the_paper_fits()


@pytest.mark.slow
def test_the_tutorial_shows_what_it_says(follow):
    follow("tutorial")
    runs = tb.load_results("mine/results/suite").runs
    accuracy = runs.groupby(["topology", "method"])["test_accuracy_rows"].mean().unstack()
    lead = accuracy["TELEPORTATION"] - accuracy[["D-SGD", "D-SGD, GM"]].max(axis=1)
    assert lead["ring"] > 0.05
    assert lead.drop("ring").abs().max() < 0.01
    assert_the_paper_fits()


@needs_posix
def test_the_guide_run(follow):
    names = follow("guides/run")
    assert len(names["results"].runs) == 2 * 5
    assert Path("results/small/topology=torus/index.html").is_file()
    assert len(list(Path("kept/small/models").glob("*.pt"))) == 2 * 3


def test_the_guide_tune(follow):
    follow("guides/tune")
    for table in ("step-sizes", "tuned-settings", "tuning-cost"):
        assert Path(f"results/tuned/tables/{table}.md").is_file()
    assert means("tuned", "test_accuracy_rows").min() > 0.85
    assert len(means("searched", "objective_gap")) == 3
    tried = tb.load_results("results/active").tuning.query("nodes == 16")["active"]
    assert set(tried) == {1, 2, 4, 8, 16}


def test_the_guide_reports(follow):
    follow("guides/reports")
    assert Path("paper/report/figures/curves.pdf").is_file()
    assert Path("curves.pdf").is_file()
    assert pd.read_csv("results/report/tables/claims.csv")["holds"].item() == "2 of 2"


def test_the_guide_check(follow):
    """tests/cli/test_published.py has the check of published records."""
    follow("guides/check", lambda page: re.sub(r"(?m)^teleport-bench run versus.*\n", "", page))
    assert len(means("mine", "objective_gap")) == 2


def test_the_guide_network(follow):
    follow("guides/network")
    rounds = means("timed", "rounds")
    assert rounds.nunique() == 2
    assert rounds.max() <= 300
    assert len(pd.read_csv("results/faults/tables/accuracy.csv")) == 2 * 4
    gradients = means("stragglers", "gradients")
    assert gradients["AD-PSGD"] > 2 * gradients["D-SGD"]


def test_the_guide_models(follow):
    names = follow("guides/models")
    assert names["record"].final("test_rmse") < 0.6 * names["y"].std()
    assert names["record"].made.gradients == "C++" or torch.cuda.is_available()
    assert Path("sines.pt").is_file()
    assert means("clinics", "test_loss_rows").max() < 0.5  # guessing the mean has 1
    gap = means("convex", "objective_gap")
    assert gap["NIDS"] < 1e-6 * gap["D-SGD"]


def test_the_data_of_the_guide_models_are_valid_choices():
    page = (DOCS / "guides/models.md").read_text("utf-8")
    choices = re.findall(r"^\| [^|]+ \| `(\{.*\})` \|$", page, re.MULTILINE)
    assert len(choices) == 6
    for choice in choices:
        assert tb.DATA.resolve(tomllib.loads(f"data = {choice}")["data"])


@pytest.mark.slow
def test_the_guide_new_method(follow):
    follow("guides/new-method")
    assert means("damping", "bytes_per_node").nunique() == 1
    for table in ("ranking/tables/quadratic-v3.md", "my-ranking/tables/my-task.md"):
        assert "Damped D-SGD" in Path(table).read_text("utf-8")
    assert "damped" in set(tb.rank("damped", "quadratic").to_frame()["method"])


@needs_posix
@pytest.mark.slow
def test_the_guide_distributed(follow, bench):
    follow("guides/distributed")
    assert len(means("ours-measured-real", "test_accuracy_rows")) == 1
    assert bench("run", "ours.toml", "--device", "cpu", "--out", "simulated").code == 0
    real, simulated = (tb.load_results(f"{out}/ours").runs for out in ("results", "simulated"))
    assert real["train_loss"].equals(simulated["train_loss"])


def test_the_guide_teleportation(follow):
    names = follow("guides/teleportation")
    assert names["teleportation"].final("consensus") < names["dsgd"].final("consensus")


def test_the_guide_benchmarks(follow):
    """tests/speed runs its commands of pytest, and tests/emulated_cuda the command for a GPU."""
    left_out = re.compile(r"(?m)^(pytest |.* --device cuda ).*\n")
    follow("guides/benchmarks", lambda page: left_out.sub("", page))
    (path,) = Path("out/kernels").glob("*-partial/benchmark.csv")
    assert pd.read_csv(path)["times_ours"].count() == 2 * 2


def test_every_guide_has_a_test():
    for page in (DOCS / "guides").glob("*.md"):
        assert f"test_the_guide_{page.stem.replace('-', '_')}" in globals()


def test_every_page_is_in_the_menu_of_the_site():
    menu = re.findall(r'= "(\S+\.md)"', (DOCS.parent / "zensical.toml").read_text("utf-8"))
    assert {page.relative_to(DOCS).as_posix() for page in DOCS.rglob("*.md")} <= set(menu)


def test_the_readme_of_the_suites_has_every_folder_and_program():
    readme = (DOCS.parent / "suites" / "README.md").read_text("utf-8")
    assert [name for name in built_in() if f"`{name.partition('/')[0]}`" not in readme] == []
    bench = DOCS.parent / "suites" / "bench"
    named = re.findall(r"`(\w+\.py)`", (bench / "README.md").read_text("utf-8"))
    assert set(named) == {path.name for path in bench.glob("*.py")}
