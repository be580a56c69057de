"""`run FOLDER` goes on with a stored suite whose file is gone."""

import json
import re
import shlex
import shutil
from pathlib import Path

import pytest

import teleport_bench as tb

STORED = Path(__file__).parents[1] / "released" / "stored"
pytestmark = pytest.mark.usefixtures("undrawn")


@pytest.fixture(autouse=True)
def _elsewhere(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def begun(bench, texts):
    """A folder with another name than its suite, which lacks the reported runs and its file."""
    Path("tuned.toml").write_text(texts["tuned"])
    assert bench("run", "tuned.toml", "--set", "rounds=4", "--out", "whole").code == 0
    assert bench("tune", "tuned.toml", "--set", "rounds=4", "--out", "out").code == 0
    Path("tuned.toml").unlink()
    return Path("out/tuned").rename("moved")


def test_a_folder_ends_as_its_suite_would_have(bench, begun):
    done = bench("run", begun)
    assert done.code == 0, done.err
    assert ", 12 of them new" in done.err
    assert not Path("results").exists()
    resumed, whole = (tb.load_results(folder).runs for folder in (begun, "whole/tuned"))
    assert resumed["objective_gap"].to_dict() == whole["objective_gap"].to_dict()
    assert ", 0 of them new" in bench("run", begun, "--update").err
    assert json.loads((begun / "suite.json").read_bytes())["overrides"] == ["rounds=4"]


def test_only_its_own_overrides_may_be_repeated(bench, begun):
    refused = bench("run", begun, "--set", "rounds=5")
    assert (refused.code, "cannot be changed by --set rounds=5" in refused.err) == (2, True)
    assert bench("run", begun, "--set", "rounds=4", "--dry-run").code == 0


def test_the_jobs_of_slurm_name_the_folder_and_not_a_built_in_suite(bench):
    assert bench("run", "demo", "--set", "rounds=1", "--set", "lr=0.1", "--shard", "1/99").code == 0
    Path("results/demo").rename("moved")
    scripts = bench("run", "moved", "--executor", "slurm", "--dry-run").out
    assert " run moved " in scripts
    assert " run demo " not in scripts


@pytest.mark.parametrize(
    "words", [["out/paper/best_k-small"], ["paper/best_k", "--scale", "small", "--out", "out"]]
)
def test_a_suite_that_is_no_longer_built_in_needs_no_new_run(bench, words):
    shutil.copytree(STORED / "0caa33e1" / "former", "out")
    done = bench("run", *words)
    assert done.code == 0, done.err
    assert ", 0 of them new" in done.err


def test_the_command_that_a_report_suggests_repairs_the_folder(bench):
    shutil.copytree(STORED / "early" / "folders-a76095d" / "lossy", "lossy")
    (command,) = re.findall(r"teleport-bench (run .*--update)", bench("report", "lossy").err)
    done = bench(*shlex.split(command))
    assert done.code == 0, done.err
    assert "--update" not in bench("report", "lossy").err
