"""`rank` does not trust a task, or its earlier results, more than `run` would."""

import re
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch

import teleport_bench as tb
from teleport_bench.benchmark.contests import plan_contests
from teleport_bench.benchmark.own_tasks import read_tasks
from teleport_bench.record import Store

OUT = Path("ranking")
DIGITS = {"name": "classification", "model": "logistic", "data": "digits"}
TABLE = DIGITS | {"data": {"name": "table", "source": "mine", "target": "y"}}


@pytest.fixture(autouse=True)
def _elsewhere(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TELEPORT_BENCH_DATA", str(tmp_path))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def task(problem="quadratic", metric="objective_gap", methods=("dsgd",), **tune):
    run = {"nodes": 4, "rounds": "0.2 s", "eval_every": "0.1 s", "ending": "average"}
    search = {"strategy": "climb", "trials": 2, "seeds": [100, 101, 102], "lr": [0.1, 0.2]}
    return {
        "title": "Mine",
        "method": [{"algorithm": name} for name in methods],
        "network": {"name": "datacenter-v2", "compute": "10 ms"},
        "run": run | {"accumulate": 1, "problem": problem},
        "grid": {"seed": [0, 1]},
        "tune": search | {"metric": metric} | tune,
    }


def register(name, *, mixes=True, **members):
    def step(_, state, r):
        update = r.sgd_mix if mixes else r.sgd_step
        return state | {"x": update(state["x"], r.gradient(state["x"]), state.get("momentum"))}

    members |= {"step": step, "needs_static_graph": False, "__module__": __name__, "label": name}
    tb.ALGORITHMS.register(name)(type("Mine", (tb.Algorithm,), members))


def scores(methods, written, out=OUT):
    frame = tb.rank(methods, written, out, progress=False).to_frame()
    return dict(zip(frame.method, frame.scores, strict=True))


def write_table(noise):
    x = np.random.default_rng(0).normal(size=(200, 4))
    y = (x[:, 0] + noise * x[:, 3] > 0).astype(int)
    Path("mine").mkdir(exist_ok=True)
    pd.DataFrame(x[:, :3], columns=[*"abc"]).assign(y=y).to_csv("mine/rows.csv", index=False)


def test_baselines_follow_a_changed_file_and_are_not_reused_without_it():
    mine = task(TABLE, "validation_accuracy_rows")
    write_table(noise=0)
    before = scores(None, mine)
    write_table(noise=5)
    assert scores(None, mine) == scores(None, mine, "fresh") != before
    shutil.rmtree("mine")
    with pytest.raises(tb.UserError, match="mine"):
        scores(None, mine)


def test_a_module_that_changes_in_place_gives_other_runs():
    inputs = torch.randn(40, 3, generator=torch.Generator().manual_seed(0))
    data = torch.utils.data.TensorDataset(inputs, (inputs[:, 0] > 0).long())
    model = torch.nn.Linear(3, 2)
    problem = tb.from_module(model, data, test=data, validation=data, batch_size=5)

    def run_ids():
        (mine,) = read_tasks([task(problem, "validation_accuracy_rows")])
        return {run.spec.id for run in mine.load().all_runs()}

    before = run_ids()
    assert run_ids() == before
    torch.nn.init.zeros_(model.weight)
    assert run_ids().isdisjoint(before)


def test_baselines_with_other_pretrained_weights_are_made_again():
    @tb.MODELS.register("from_file")
    def from_file(_input_shape, n_classes):
        base = torch.nn.Linear(64, 4).requires_grad_(False)
        base.load_state_dict(torch.load("base.pt"))
        return torch.nn.Sequential(torch.nn.Flatten(), base, torch.nn.Linear(4, n_classes))

    def rank(value):
        torch.save({"weight": torch.full((4, 64), value), "bias": torch.ones(4)}, "base.pt")
        return scores(None, task(DIGITS | {"model": "from_file"}, "validation_accuracy_rows"))

    rank(0.1)
    rank(0.0)
    (folder,) = Path().glob("*/baselines/*")
    then, now = (
        {record.made.code["weights"] for record in Store(each).every()}
        for each in (folder / "set-aside" / "1", folder)
    )
    assert len(then) == len(now) == 1
    assert then != now


def test_the_data_of_all_tasks_are_checked_before_the_first_runs():
    second = task(TABLE, "validation_accuracy_rows") | {"name": "second"}
    write_table(noise=0)
    second["run"]["nodes"] = 1000
    with pytest.raises(tb.UserError):
        tb.rank(None, [task(), second])
    assert not OUT.exists()


@pytest.mark.parametrize(
    ("problem", "metric", "score"),
    [
        ("quadratic", "objective_gap", "objective_gap_rows"),
        ("quadratic", "distance", "distance_rows"),
        (DIGITS, "validation_accuracy", "test_accuracy_rows"),
    ],
)
def test_a_task_tunes_and_scores_by_the_models_of_the_nodes(problem, metric, score):
    (mine,) = read_tasks([task(problem, metric)])
    suite = mine.load()
    assert (mine.score, suite.spec.tune.metric) == (score, f"{metric}_rows")
    assert score in suite.planned()[0].spec.resolve().known_metrics()


def test_a_method_without_messages_gets_the_score_of_its_own_models():
    register("alone", mixes=False, search_space={"ending": ["none"]})
    frame = tb.rank("alone", task(), progress=False).to_frame().set_index("method")
    row = frame.loc["alone"]
    run = {"algorithm": "alone", "nodes": 4, "problem": "quadratic", "lr": row.settings["lr"]}
    run |= {"rounds": int(row.rounds), "metrics": ["objective_gap_rows"]}
    records = [tb.run(tb.RunSpec(**run, seed=seed)) for seed in (0, 1)]
    assert row.scores == pytest.approx([each.final("objective_gap_rows") for each in records])
    assert row.score > np.mean([each.final("objective_gap") for each in records])


@pytest.mark.parametrize("method", ["alone", "dsgd:ending=none", "moshpit"])
def test_a_score_that_only_the_mean_model_has_needs_the_final_average(method):
    register("alone", mixes=False, search_space={"ending": ["average", "none"]})
    tasks = read_tasks([task(metric="gradient_norm2", methods=("dsgd", "allreduce"))])
    with pytest.raises(tb.UserError, match="mean model, which no node then has") as error:
        plan_contests([method], tasks, OUT)
    assert plan_contests([str(error.value).rpartition("--method ")[2]], tasks, OUT)


def test_a_name_may_have_dots_spaces_and_accents():
    name = "tâche 2.v1"
    tb.rank(None, task() | {"name": name}, progress=False)
    links = re.findall(
        r'href="((?:tables|figures)/[^"]*)"', (OUT / "index.html").read_text("utf-8")
    )
    assert {f"tables/{name}.tex", f"figures/curves-{name}.svg"} <= set(links)
    assert all((OUT / link).is_file() for link in links)


@pytest.mark.parametrize(
    "name", ["a/b", "..", "", "50%", "a#b", "nul", "x" * 65, 3, "settings-dsgd"]
)
def test_a_name_that_no_file_can_have_is_refused_before_any_run(name):
    with pytest.raises(tb.UserError, match="name"):
        tb.rank("dsgd", task() | {"name": name})
    assert [*Path().iterdir()] == []


def test_a_copy_of_dsgd_without_a_space_gets_its_score():
    register("mine")
    ranking = tb.rank(
        "mine", task(momentum=[0.0, 0.5], topology=["ring", "complete"]), progress=False
    )
    frame = ranking.to_frame().set_index("method")
    assert frame.settings["mine"] == frame.settings["dsgd"]
    assert frame.score["mine"] == pytest.approx(frame.score["dsgd"], rel=1e-4)


def test_the_ranking_on_a_task_that_no_longer_exists_is_not_replaced():
    folder = OUT / "methods" / "mine" / "leaderboard" / "quadratic-v1"
    folder.mkdir(parents=True)
    (folder / "suite.json").touch()
    assert plan_contests(["dsgd"], read_tasks(["quadratic"]), OUT)  # records alone are safe
    (OUT / "tables").mkdir()
    (OUT / "tables" / "quadratic-v1.csv").touch()
    with pytest.raises(tb.UserError, match=r"ranking on quadratic-v1, .* another folder"):
        tb.rank("dsgd", "quadratic", OUT)
