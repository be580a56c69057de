"""Tuning to a target under a budget, and stored suites that were tuned by earlier rules."""

import json

import pytest
from earlier_rules import with_rules

import teleport_bench as tb
from teleport_bench.analysis.outdated import outdated_runs
from teleport_bench.analysis.tune import choose
from teleport_bench.legacy.rules import EARLIER_RULES
from teleport_bench.report.folders import open_report

pytestmark = [
    pytest.mark.usefixtures("undrawn"),
    pytest.mark.filterwarnings("ignore:.*changes the budget"),
]

STEPS = "algorithm.local_steps"


def source(rounds="4 s", equal="rounds", **tune):
    stop = {"metric": "objective_gap", "value": 0.02, "window": 1, "every": 1}
    problem = {"name": "quadratic", "zeta2": 10.0}
    lists = {"lr": [0.1, 0.2], STEPS: [1, 4, 16]}
    return {
        "title": "Target",
        "equal": equal,
        "network": {"compute": "10 ms", "latency": 0.001},
        "run": {"nodes": 8, "rounds": rounds, "problem": problem, "stop": stop},
        "method": [{"algorithm": "local_sgd"}],
        "tune": {"seeds": [100], "extend": 0, "metric": "rounds_to_target"} | lists | tune,
    }


@pytest.mark.parametrize(
    ("rounds", "equal", "unit", "of_step", "of_gossip"),
    [
        ("4 s", "rounds", "s", 0.01, 0.001),
        (400, "time", "s", 0.01, 0.001),
        ("3200 gradients", "rounds", "gradients", 8, 0),
        ("400 epochs", "rounds", "epochs", 1, 0),
        (400, "epochs", "epochs", 1, 0),
        ("80 kB", "rounds", "B", 0, 2 * 4 * 50),
    ],
)
def test_the_cheapest_trial_that_arrives_wins(rounds, equal, unit, of_step, of_gossip, tmp_path):
    suite = tb.Suite.from_source("t", source(rounds, equal))
    trials = tb.run_suite(suite, tmp_path, progress=False).tuning
    arrived = trials[~trials.censored.astype(bool)]
    assert 0 < len(arrived) < len(trials)
    costs = arrived.rounds_to_target * (of_step * arrived[STEPS] + of_gossip)
    (choice,) = choose(*open_report(tmp_path / "t")).values()
    assert choice.chosen == arrived.loc[costs.idxmin(), ["lr", STEPS]].to_dict()
    assert choice.scores[choice.lr] == pytest.approx(costs.min())
    assert f"{costs.min():.4g} {unit} " in (tmp_path / "t/tables/step-sizes.md").read_text()


def test_one_miss_is_worse_than_arriving_late_with_every_seed(tmp_path):
    suite = tb.Suite.from_source("t", source("0.11 s", seeds=[1, 2, 3, 4], **{STEPS: [1]}))
    stored = tb.run_suite(suite, tmp_path, progress=False).records
    records = {}
    for spec in (run.spec for run in suite.tuning):
        reached_at = spec.rounds if spec.lr == 0.2 else None if spec.seed == 1 else 1
        records[spec.id] = stored[spec.id].model_copy(update={"reached_at": reached_at})
    (choice,) = choose(suite, records).values()
    assert choice.lr == 0.2


@pytest.mark.parametrize(
    "written",
    [
        source(),
        source(
            5,
            metric="objective_gap",
            strategy="box",
            trials=4,
            stages=2,
            lr={"low": 0.1, "high": 0.101},
        ),
    ],
    ids=["target", "narrow range"],
)
def test_results_of_earlier_rules_stay_whole_and_marked_until_an_update(written, tmp_path):
    def run(rules=(), **options):
        suite = with_rules(tb.Suite.from_source("t", written), **dict(rules))
        return set(tb.run_suite(suite, tmp_path, progress=False, **options).records)

    earlier = run({"tuning_version": EARLIER_RULES})
    assert json.loads((tmp_path / "t/suite.json").read_text())["rules"] == {"tuning_version": 1}
    assert set(outdated_runs(*open_report(tmp_path / "t")).faults) == earlier
    assert run(accept_outdated=True) == earlier
    assert run(update=True) != earlier
    assert outdated_runs(*open_report(tmp_path / "t")) is None
