"""`rank` on a user's own task, with fixed options, ranges of places, references and curves."""

import tomllib
from pathlib import Path

import numpy as np
import pytest
import torch
from scipy.stats import ttest_rel

import teleport_bench as tb
from teleport_bench.benchmark.contestants import Contestant
from teleport_bench.benchmark.contests import plan_contests
from teleport_bench.benchmark.own_tasks import read_tasks
from teleport_bench.core.metrics import METRICS
from teleport_bench.report.ranks import Place, places
from teleport_bench.report.statistics import Result

TASK = """title = "Mine"
method = [{ algorithm = "dsgd" }, { algorithm = "local_sgd" }, { algorithm = "fedavg" }]
network = { name = "datacenter-v2", compute = "10 ms" }
grid = { seed = [0, 1, 2] }
table = [{ name = "gap", values = ["objective_gap"], methods = ["D-SGD"] }]
[run]
nodes = 4
rounds = "0.3 s"
eval_every = "0.1 s"
ending = "average"
accumulate = 1
problem = { name = "quadratic", dim = 3 }
metrics = ["objective_gap_rows"]
[tune]
strategy = "climb"
trials = 4
seeds = [100, 101, 102]
metric = "objective_gap_rows"
lr = { low = 0.01, high = 1.0, log = true }
"algorithm.local_steps" = [1, 2, 4]
active = [2, 4]
"""


@pytest.fixture(autouse=True)
def _elsewhere(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    Path("mine.toml").write_text(TASK)


def test_places_agree_with_paired_t_tests():
    rng = np.random.default_rng(0)
    scores = 0.8 - 0.004 * np.arange(8)[:, None] + rng.normal(0, 0.005, (8, 5))
    results = {str(i): [*map(Result, row)] for i, row in enumerate(scores)}
    results["diverged"] = [Result(-np.inf, censored=True)] * 5
    placed = places(results, METRICS["test_accuracy"])
    assert placed.pop("diverged") == (9, 9, 9)
    assert [*placed] == [str(i) for i in np.argsort(-scores.mean(1))]
    for position, (label, place) in enumerate(placed.items(), 1):
        tests = [ttest_rel(scores[int(label)], scores[int(o)]) for o in placed if o != label]
        signs = [np.sign(test.statistic) for test in tests if test.pvalue < 0.05]
        assert place == (position, 1 + signs.count(-1), 8 - signs.count(1))
    assert any(place.best < place.position < place.worst for place in placed.values())
    assert [str(Place(2, 1, 3)), str(Place(2, 2, 2))] == ["2 (1 to 3)", "2"]


@pytest.mark.parametrize(
    "written",
    [
        "choco_sgd:compressor={name='top_k', share=0.5},momentum=0.5, topology=ring",
        "choco_sgd:topology=ring,momentum=0.5,compressor.name=top_k,compressor.share=0.5",
        {"name": "choco_sgd", "compressor": {"name": "top_k", "share": 0.5}}
        | {"momentum": 0.5, "topology": "ring"},
    ],
)
def test_options_of_a_method_are_fixed_and_not_searched(written):
    (contest,) = plan_contests([written], read_tasks(["quadratic-v3"]), Path("ranking"))
    for run in contest.suite.tuning:
        assert run.spec.algorithm["compressor"]["share"] == 0.5
        assert (run.spec.momentum, run.spec.topology["name"]) == (0.5, "ring")
    searched = {"lr", "algorithm.consensus_lr", "accumulate", "schedule.decay"}
    assert set(contest.suite.tuning[0].tuned) == searched
    assert contest.out.name.startswith("choco_sgd-compressor-")


@pytest.mark.parametrize(
    ("written", "message"),
    [
        ("diloco:outer_rl=1", "outer_lr"),
        ("diloco:rounds=1000", "nor a setting that a method may choose"),
        ("diloco:outer_lr", "are written as in"),
        ("diloco:", "are written as in"),
        ("dilocco:outer_lr=1", "diloco"),
        ("diloco:outer_lr=-1", "cannot run the task"),
        ("teleportation:ending=none", "not all of its nodes would have a model"),
        ({"outer_lr": 1}, "needs a name"),
    ],
)
def test_wrong_options_are_refused(written, message):
    with pytest.raises(tb.UserError, match=message):
        tb.rank(written, "mine.toml")
    assert not Path("ranking").exists()


def test_variants_have_different_names_and_plain_methods_keep_theirs():
    written = ("dsgd", "dsgd:momentum=0.5", "dsgd:momentum=0.05", "dsgd:clip=0.5")
    names = [Contestant.read(each).name for each in written]
    assert (names[0], len(set(names))) == ("dsgd", 4)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('rounds = "0.3 s"', "rounds = 30", "ranked at equal time"),
        ('ending = "average"\n', "", 'set ending = "average"'),
        ("seed = [0, 1, 2]", "seed = [0]", "several seeds"),
        ("seed = [0, 1, 2]", "seed = [0, 1], momentum = [0.0, 0.5]", "only seeds"),
        ('"local_sgd" }', '"local_sgd", rounds = "9 s" }', "method 2 sets rounds"),
        ('metrics = ["objective_gap_rows"]\n', "", "the score is not recorded"),
        (TASK[TASK.index("[tune]") :], "lr = 0.1\nactive = 4\n", "equal tuning"),
    ],
)
def test_a_task_that_breaks_a_rule_is_refused(old, new, message):
    Path("mine.toml").write_text(TASK.replace(old, new))
    with pytest.raises(tb.UserError, match=message):
        tb.rank(tasks="mine.toml")


def test_two_tasks_need_two_names():
    with pytest.raises(tb.UserError, match="is taken"):
        read_tasks(["mine.toml", Path("mine.toml")])


def test_baselines_are_tuned_once_and_a_method_is_ranked_as_they_were(bench):
    outcome = bench("rank", "mine.toml", "--device", "cpu")
    assert outcome.code == 0, outcome.err
    assert "reference" in outcome.out
    stored = Path("ranking/baselines/mine/records.jsonl.xz")
    written = stored.stat().st_mtime_ns

    ranking = tb.rank(["local_sgd", "local_sgd:local_steps=2"], "mine.toml", progress=False)
    assert stored.stat().st_mtime_ns == written
    assert ranking.tables["scores"].rows[-1][1] == "reference"
    frame = ranking.to_frame().set_index("label")
    baseline, again = frame.loc["Local SGD"], frame.loc["Local SGD (repeated)"]
    assert (again.settings, again.scores, again["rank"]) == (
        baseline.settings,
        baseline.scores,
        baseline["rank"],
    )
    assert set(frame.settings["Local SGD, local_steps = 2"]) == {"lr"}
    assert frame.is_baseline["FedAvg"]
    assert frame["rank"].isna().to_dict() == {label: label == "FedAvg" for label in frame.index}
    placed = frame.dropna(subset="rank")
    assert ((placed.best_rank <= placed["rank"]) & (placed["rank"] <= placed.worst_rank)).all()

    runs = tb.load_results("ranking/baselines/mine").runs.query("method == 'D-SGD'")
    curve = [point for point in ranking.curves["mine"].points if point["method"] == "D-SGD"]
    assert len(curve) >= 4
    assert curve[-1]["mean"] == pytest.approx(runs.objective_gap_rows.mean(), rel=1e-4)
    assert curve[-1]["bytes_per_node"] == pytest.approx(runs.bytes_per_node.mean(), rel=1e-4)
    assert 0.28 < curve[-1]["time"] <= 0.3
    assert Path("ranking/figures/curves-mine.svg").is_file()
    assert 'id="curves-mine"' in Path("ranking/index.html").read_text("utf-8")


def test_a_method_waits_for_the_baselines_that_slurm_or_shards_execute(bench):
    command = ("rank", "mine.toml", "--method", "gossip_pga", "--device", "cpu")
    assert bench(*command, "--dry-run").code == 0
    assert bench(*command, "--shard", "1/2").code == 3
    assert not Path("ranking/methods").exists()
    tb.rank(tasks="mine.toml", progress=False)
    outcome = bench(*command, "--executor", "slurm:2", "--dry-run")
    assert "tune.start.dsgd.lr=" in outcome.out


def test_a_task_in_python_brings_its_module_and_data():
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(300, 5, generator=generator)
    parts = [(x, (x[:, 0] > 0).long()) for x in inputs.split(100)]
    train, validation, test = (torch.utils.data.TensorDataset(*part) for part in parts)
    task = tomllib.loads(TASK) | {"name": "signs", "method": [{"algorithm": "dsgd"}], "table": []}
    del task["run"]["metrics"]
    task["run"]["problem"] = tb.from_module(
        torch.nn.Linear(5, 2), train, test=test, validation=validation, batch_size=5
    )
    task["tune"]["metric"] = "validation_accuracy_rows"
    frame = tb.rank({"name": "local_sgd", "local_steps": 2}, task, progress=False).to_frame()
    assert frame.task.tolist() == ["signs", "signs"]
    assert frame.score.min() > 0.8
    assert "start" not in task["tune"]
