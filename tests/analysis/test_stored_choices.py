"""A finished search is stored with its results, and never gives a wrong result in silence."""

import json
import shutil
import tomllib

import pytest
import torch

import teleport_bench as tb
from teleport_bench.analysis import tune
from teleport_bench.analysis.tune import check_choices, choose
from teleport_bench.record import Store
from teleport_bench.report.folders import open_report

pytestmark = pytest.mark.usefixtures("undrawn")

WIDTH = "teleport_bench.search.climb.FIRST_WIDTH"
START = """title = "Stored"
run = { nodes = 4, rounds = 20, problem = { name = "quadratic", dim = 3 } }
grid = { seed = [0, 1], "problem.sigma2" = [2.0, 1.0] }
table = [{ name = "gap", values = ["objective_gap"] }]
tune.seeds = [100, 101, 102]
"""
METHODS = 'method = [{ algorithm = "local_sgd" }, { algorithm = "dsgd" }]\n'
GAP = 'tune.metric = "objective_gap"\n'
TRIALS = """tune.trials = 6
tune.lr = { low = 0.01, high = 10.0, log = true }
tune.schedule = ["constant", { name = "cosine", warmup = 2 }]
"""
FILES = {
    "climb": START + METHODS + GAP + TRIALS + 'tune.strategy = "climb"\n',
    "box": START + METHODS + GAP + TRIALS + "tune.stages = 2\ntune.runners_up = true\n",
    "k": START + GAP + 'method = [{ algorithm = "teleportation", active = "search" }]\n'
    "tune.lr = [0.1, 50.0]\n",
    "target": START.replace("20,", '"80 gradients", stop = { metric = "distance", value = 1.0 },')
    + METHODS
    + 'tune.metric = "rounds_to_target"\ntune.lr = [0.001, 0.3]\ntune.momentum = [0.0, 0.5]\n',
}


@pytest.fixture
def finished(tmp_path):
    """Run one of the files; return its path and its folder."""

    def finished(name="climb"):
        path = tmp_path / "tiny.toml"
        path.write_text(FILES[name])
        return path, tb.run_suite(path, tmp_path / "out", compile="off", progress=False).folder

    return finished


def edit(folder, change):
    content = json.loads((folder / "suite.json").read_text())
    change(content)
    (folder / "suite.json").write_text(json.dumps(content))


def shown(folder):
    results = tb.load_results(folder)
    tables = {name: table.markdown() for name, table in results.tables.items()}
    return results.runs.to_csv(), results.tuning.to_csv(), tables


def first_entry(content):
    return next(each for each in content["choices"].values() if isinstance(each, dict))


@pytest.mark.parametrize("name", FILES)
def test_a_folder_shows_the_same_with_and_without_its_choices(name, finished, monkeypatch):
    _, folder = finished(name)
    assert check_choices(*open_report(folder)) == []
    decide, decided = tune._decide, []
    monkeypatch.setattr(tune, "_decide", lambda *args: decided.append(args[0]) or decide(*args))
    stored = shown(folder)
    assert not any(suite.spec.table for suite in decided)  # only the variant with each k alone
    edit(folder, lambda content: content.pop("choices"))
    assert shown(folder) == stored
    assert any(suite.spec.table for suite in decided)
    assert check_choices(*open_report(folder)) == []


def test_results_outlive_a_change_of_the_search_and_the_check_names_it(
    finished, bench, monkeypatch
):
    path, folder = finished()
    before = shown(folder)
    monkeypatch.setattr(WIDTH, 0.3)
    assert shown(folder) == before
    assert "0 of them new" in bench("run", path, "--out", folder.parent).err
    path.write_text(FILES["climb"].replace('"dsgd" }', '"dsgd", label = "Gossip" }'))
    assert bench("report", path, "--out", folder.parent).code == 0
    assert set(tb.load_results(folder).runs["status"]) == {"finished"}
    checked = bench("report", path, "--out", folder.parent, "--check")
    assert checked.code == 1
    assert "suite.json: tuning now has other trials or choices for Local SGD" in checked.out
    assert bench("run", path, "--out", folder.parent, "--update").code == 0
    assert bench("report", path, "--out", folder.parent, "--check").code == 0


@pytest.mark.parametrize(
    "change",
    [
        lambda content: first_entry(content)["finalists"][0].__setitem__(0, 0.123),
        lambda content: first_entry(content).update(runs="?"),
        lambda content: content["choices"].pop("checksum"),
        lambda content: content["choices"].update(other=3),
        lambda content: content["suite"]["tune"].update(metric="distance"),
    ],
    ids=["choice", "runs", "checksum", "entry", "metric"],
)
def test_choices_that_were_edited_or_belong_to_another_suite_are_ignored(change, finished):
    _, folder = finished("target")
    edit(folder, change)
    (fault,) = check_choices(*open_report(folder))
    assert "do not fit" in fault
    with_choices = shown(folder)
    edit(folder, lambda content: content.pop("choices"))
    assert with_choices == shown(folder)


def test_the_records_decide_if_they_have_changed(finished):
    _, folder = finished("k")
    suite, records = open_report(folder)
    cell, choice = next(iter(choose(suite, records).items()))
    loser = next(k for k in choice.by_active if k != choice.active)
    runs = [run for run in suite.tuning if run.cell == cell and run.spec.lr == choice.lr]
    for run in runs:
        if run.spec.active == loser:
            curves = records[run.id].curves | {"objective_gap": [1.0, 0.0]}
            records[run.id] = records[run.id].model_copy(update={"curves": curves})
    Store(folder).write(records)
    assert choose(*open_report(folder))[cell].active == loser
    Store(folder).write(records.without([runs[0].id]))
    assert cell not in choose(*open_report(folder))


def test_a_second_call_keeps_the_rounds_of_later_trials(tmp_path):
    source = tomllib.loads(FILES["box"].replace("20,", '"80 gradients",'))
    source["tune"]["algorithm.local_steps"] = {"low": 1, "high": 9, "integer": True}
    path = tmp_path / "suite/suite.json"
    texts = []
    for _ in range(2):
        tb.run_suite(source, tmp_path, compile="off", progress=False)
        texts.append(path.read_text())
    assert texts[0] == texts[1]


def test_merged_shards_store_the_same_choices(finished, bench):
    path, folder = finished("k")
    expected = json.loads((folder / "suite.json").read_text())["choices"]
    shutil.rmtree(folder)
    for shard in ("1/2", "2/2") * 5:  # they meet after the list, and after each of three extensions
        bench("run", path, "--out", folder.parent, "--shard", shard, "--compile", "off")
    assert bench("merge", folder).code == 0
    assert json.loads((folder / "suite.json").read_text())["choices"] == expected


def test_the_trials_of_a_users_module_are_read_from_their_records(tmp_path):
    data = torch.ones(40, 2), torch.ones(40, 1)
    problem = tb.from_module(torch.nn.Linear(2, 1), data, data, loss="mse", batch_size=2)
    source = {"title": "Module", "method": [{"algorithm": "dsgd"}]}
    source["run"] = {"nodes": 2, "rounds": 2, "problem": problem}
    source["tune"] = {"lr": [0.01, 0.1], "seeds": [100], "extend": 0, "metric": "train_loss"}
    results = tb.run_suite(source, tmp_path, compile="off", progress=False)
    assert results.suite.plan.choices
    assert results.tuning["status"].tolist() == ["finished"] * 2
    assert [*results.tuning.index] == [run.id for run in results.suite.tuning]
