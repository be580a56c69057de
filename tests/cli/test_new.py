"""`new` writes a comparison, and the command that it prints runs it."""

import shlex
import tomllib
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from PIL import Image
from systems import needs_posix

import teleport_bench as tb
from teleport_bench.analysis.tune import tuned_runs, tuning_runs
from teleport_bench.record import Store
from teleport_bench.report.folders import load_records

pytestmark = needs_posix  # the printed commands are split as a POSIX shell does

SHORTER = ("--set", "rounds=20", "--set", "eval_every=10", "--set", "tune.extend=0")


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


@pytest.fixture(autouse=True)
def patients(_in_empty_folder):
    """A table as people have it: with ids, names, categories and a gap."""
    rng = np.random.default_rng(0)
    age = rng.uniform(20, 90, 400).round(1)
    frame = pd.DataFrame({"id": range(400), "name": [f"P{i}x" for i in range(400)], "age": age})
    frame["sex"] = rng.choice(["f", "m"], 400)
    frame["risk"] = np.where(age > 55, "high", "low")
    frame["days"] = age / 10 + rng.normal(0, 0.1, 400)
    frame.loc[3, "age"] = np.nan
    frame.to_csv("patients.csv", index=False)
    return frame


def commands_in(done):
    assert done.code == 0, done.err
    lines = [line for line in done.out.splitlines() if "teleport-bench run" in line]
    return [shlex.split(line)[1:] for line in lines]


def data_of(folder):
    return tomllib.loads(Path(folder, "suite.toml").read_text("utf-8"))["run"]["problem"]["data"]


def run_to_verdict(bench, command, *more):
    """Run a printed command, check what it leaves, and return its reported runs."""
    done = bench(*command, *more)
    assert done.code == 0, done.err
    verdict = done.out.partition("TELEPORTATION against the best D-SGD:")[2]
    assert all(word in verdict for word in ("ring", "Base-2", "gradients", "bytes"))
    assert "tuning seed" not in verdict
    folder = Path(command[-1], "suite")
    assert (folder / "index.html").is_file()
    assert (folder / "figures" / "curves.pdf").is_file()
    assert (folder / "tables" / "summary.tex").read_text("utf-8").count(r"\begin{tabular}") == 1
    return tb.load_results(folder).runs


def test_a_table_of_classes_ends_in_a_verdict(bench):
    done = bench("new", "my study", "--data", "patients.csv", "--target", "risk")
    assert all(word in done.out for word in ("400", "2 classes", "'id'", "'name'", "age"))
    assert data_of("my study")["inputs"] == ["age", "sex", "days"]
    (command,) = commands_in(done)
    assert run_to_verdict(bench, command)["test_accuracy_rows"].min() > 0.7


def test_a_table_of_numbers_ends_in_a_verdict_on_the_user_s_method_too(bench):
    done = bench("new", "lazy", "--data", "patients.csv", "--target", "days", "--method")
    runs = run_to_verdict(bench, *commands_in(done))
    assert "lazy" in set(runs["method"])
    assert runs["test_rmse_rows"].max() < 0.5  # guessing the mean has 1


def test_a_folder_of_photos_ends_in_a_verdict(bench):
    rng = np.random.default_rng(0)
    for index in range(100):
        pixels = rng.integers(128, size=(6 + index % 3, 8, 3), dtype=np.uint8)
        pixels[..., index % 2] += 100
        Path("photos", "rg"[index % 2]).mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).save(f"photos/{'rg'[index % 2]}/{index}.png")
    (command,) = commands_in(bench("new", "mine", "--data", "photos/"))
    assert data_of("mine") == {"name": "hub", "source": "../photos", "size": 8}
    assert run_to_verdict(bench, command, *SHORTER)["test_accuracy_rows"].mean() > 0.8


@pytest.mark.parametrize("data", ["digits", "points.npz"])
def test_built_in_data_and_arrays_give_valid_suites(bench, data):
    np.savez("points.npz", x=np.random.default_rng(0).normal(size=(99, 3)), y=np.arange(99) % 3)
    (command,) = commands_in(bench("new", "mine", "--data", data))
    assert bench(*command, "--dry-run").code == 0


def test_with_method_no_published_run_is_trained_again(bench):
    commands = commands_in(bench("new", "lazy", "--method"))
    tb.load_plugin("lazy/method.py")
    for command, nodes in zip(commands, (16, 256), strict=True):
        suite = tb.Suite.load(command[1])
        assert {run.spec.nodes for run in suite.planned()} == {nodes}
        graphs = {run.spec.topology["name"] for run in suite.planned()}
        assert ("exponential" in graphs) == (nodes == 256)
        records = load_records(suite, Store(Path(command[-1], suite.name)))
        missing = {run.label for run in tuning_runs(suite, records) if run.id not in records}
        assert missing == {"lazy"}
        finished = [run for run in tuned_runs(suite, records) if run.id in records]
        assert len(finished) == sum(run.label != "lazy" for run in suite.planned())


def test_the_method_of_the_template_passes_the_check(bench):
    assert bench("new", "lazy", "--method").code == 0
    assert bench("check", "--plugin", "lazy/method.py").code == 0


@pytest.mark.parametrize("name", ["suite.toml", "model.py"])
def test_no_file_is_overwritten(bench, name):
    Path("mine").mkdir()
    Path("mine", name).write_text("my work")
    done = bench("new", "mine", "--data", "patients.csv", "--target", "risk")
    assert done.code == 2
    assert {path.name: path.read_text() for path in Path("mine").iterdir()} == {name: "my work"}


@pytest.mark.parametrize(
    ("words", "remedy"),
    [
        ("", "add --data"),
        ("--method --target risk", "add --data"),
        ("--data patients.csv", "--target"),
        ("--data patients.csv --target rsk", "did you mean 'risk'"),
        ("--data patient.csv --target risk", "does not exist"),
        ("--data patients.csv --target risk --option limit=3", "at least 16"),
        ("--data patients.csv --target risk --option decimal", "KEY=VALUE"),
        ("--data patients.csv --target risk --option decmal=,", "did you mean 'decimal'"),
    ],
)
def test_a_mistake_has_a_remedy_and_leaves_nothing(bench, words, remedy):
    done = bench("new", "mine", *words.split())
    assert done.code == 2
    assert remedy in done.err
    assert not Path("mine").exists()


def test_an_option_that_an_error_asks_for_can_be_given(bench):
    rows = "".join(f"{i % 7 + 1}.250;{i % 2}\n" for i in range(50))
    Path("doses.csv").write_text(f"dose;cured\n{rows}")
    words = ("new", "mine", "--data", "doses.csv", "--target", "cured")
    assert "--option" in bench(*words).err
    assert bench(*words, "--option", "decimal=.").code == 0
    assert data_of("mine")["decimal"] == "."


def test_names_with_quotes_and_braces_stay_text(bench, patients):
    patients.rename(columns={"risk": 'r"{{x}}'}).to_csv("it's {1}.csv", index=False)
    done = bench("new", "{a}*", "--data", "it's {1}.csv", "--target", 'r"{{x}}', "--method")
    (command,) = commands_in(done)
    assert bench(*command, "--dry-run").code == 0
