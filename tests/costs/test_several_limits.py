"""Of several limits of a budget, the first that is reached ends the run."""

import random
import sys

import pytest

import teleport_bench as tb
from teleport_bench.cli import main
from teleport_bench.report.results import ReportedRun
from teleport_bench.spec.lengths import shortened
from teleport_bench.spec.planning import Planner
from teleport_bench.suite.keys import depends_on_network, override
from teleport_bench.suite.other_network import without_time

MACHINES = {"compute": 0.1, "upload": "2 kB/s", "latency": 0.01}
NETWORK = tb.Network(**MACHINES)
RUN = {"nodes": 8, "problem": {"name": "quadratic", "dim": 25}, "lr": 0.05}
BUDGET = "5 s or 96 gradients"
CLIMB = {"seeds": [7, 8, 9], "metric": "objective_gap", "trials": 8, "strategy": "climb"}
METHODS = [
    {"algorithm": "dsgd"},
    {"algorithm": "dsgd", "away": {"share": 0.3, "spell": 2}},
    {"algorithm": "teleportation", "active": 3, "ending": "average"},
    {"algorithm": "fedavg", "active": 2, "accumulate": 2},
]


def a_source(rounds=BUDGET, method=METHODS[0], **keys):
    run = RUN | {"rounds": rounds}
    return {"title": "Limits", "network": MACHINES, "run": run, "method": [method]} | keys


def plan(source):
    return tb.Suite.from_source("limits", source).planned()


@pytest.mark.parametrize("seed", range(12))
def test_the_named_limit_ends_the_run_and_none_is_exceeded(seed):
    draw = random.Random(seed)
    amounts = {"time": draw.randint(2, 8), "gradients": draw.randint(40, 200)}
    amounts["bytes"] = draw.randint(1000, 4000)
    words = {"time": "s", "gradients": "gradients", "bytes": "B"}
    units = draw.sample([*amounts], draw.randint(2, 3))
    limits = [f"{amounts[unit]} {words[unit]}" for unit in units]
    (run,) = plan(a_source(" or ".join(limits), METHODS[seed % 4], grid={"seed": [seed]}))
    alone = [tb.with_budget(run.spec, NETWORK, limit) for limit in limits]
    assert run.id == min(alone, key=lambda spec: spec.rounds).id

    def exceeded(record):
        spent = {"gradients": record.final("gradients"), "bytes": record.final("bytes_per_node")}
        spent["time"] = tb.simulate(record, NETWORK).time[-1]
        return {unit for unit in units if spent[unit] > amounts[unit] + 1e-6}

    record = tb.run(run.spec)
    assert not exceeded(record)
    longer = tb.run(run.spec.varied(rounds=run.spec.rounds + 1))
    assert ReportedRun.of(run, record).limit in exceeded(longer)


def test_no_limit_is_named_unless_one_of_several_has_ended_the_run():
    target = {"stop": {"metric": "objective_gap", "value": 1e9}}
    changes = [{"rounds": "5 s"}, {"lr": 1e20}, target]
    for change in changes:
        (run,) = plan(a_source(method=METHODS[0] | change))
        assert ReportedRun.of(run, tb.run(run.spec)).limit is None
        assert ReportedRun.of(run, None).limit is None


def test_every_length_takes_limits():
    schedule = {"name": "cosine", "warmup": "5 s or 2 epochs"}
    spec = tb.RunSpec(algorithm="dsgd", **RUN, rounds="1 MB or 7 epochs", schedule=schedule)
    assert spec.rounds == 7
    spec = tb.with_budget(spec, NETWORK, BUDGET, eval_every="1 MB or 0.7 s")
    assert (spec.rounds, spec.eval_every, spec.schedule["warmup"]) == (12, 3, 2)
    assert shortened({"rounds": BUDGET}, 0.5) == {"rounds": "2.5 s or 48 gradients"}
    source = a_source(1)
    override(source, f"rounds={BUDGET}")
    assert plan(source)[0].spec.rounds == 12


def test_a_limit_that_is_out_of_reach_is_no_mistake():
    (run,) = plan(a_source("1000 days or 96 gradients", METHODS[1]))  # too long to be played
    assert run.spec.rounds < 30
    (silent,) = plan(a_source("1 kB or 1 s", METHODS[0] | {"nodes": 1}))
    assert silent.spec.rounds == 10


def test_a_limit_of_time_depends_on_the_network():
    source = a_source(1, grid={"rounds": [BUDGET, "48 gradients or 5 s"]})
    assert depends_on_network(source)
    assert len({*map(int, without_time(source)["grid"]["rounds"])}) == 2


@pytest.mark.parametrize(
    ("rounds", "message"),
    [
        ("5 s or 1 min", "same cost twice: keep only"),
        ("5 s or 96", "needs a number and a unit"),
        ("5 or 96 gradients", "needs a number and a unit"),
        ("5 s or", "a length such as"),
        ("5 s and 96 gradients", 'join limits with "or"'),
        ("5 s, 96 gradients", 'join limits with "or"'),
        (["5 s", "96 gradients"], 'join limits with "or"'),
        ("5 s or 7 gradients", "raise the limit on gradients"),
    ],
)
def test_mistakes_come_with_a_remedy(rounds, message):
    with pytest.raises(tb.UserError, match=message):
        plan(a_source(rounds))
    with pytest.raises(tb.UserError, match=message):
        tb.with_budget(tb.RunSpec(algorithm="dsgd", **RUN, rounds=1), NETWORK, rounds)


def test_the_cost_of_a_target_needs_a_single_limit():
    method = METHODS[0] | {"stop": {"metric": "objective_gap", "value": 0.1}}
    tune = {"seeds": [9], "metric": "rounds_to_target", "lr": [0.1, 0.2]}
    source = a_source(method=method, tune=tune)
    del source["run"]["lr"]
    with pytest.raises(tb.UserError, match="several limits: keep one"):
        plan(source)


def test_the_limit_follows_the_choice_of_tuning():
    (run,) = plan(a_source("5 s or 200 gradients", tune=CLIMB))
    for accumulate, limit in [(1, "time"), (4, "gradients")]:
        chosen = run.with_choice({"accumulate": accumulate, "lr": 0.01})
        assert ReportedRun.of(chosen, tb.run(chosen.spec)).limit == limit


def test_a_folder_names_the_limits_without_planning_again(tmp_path, monkeypatch):
    source = a_source(tune=CLIMB | {"short_trials": 0.5}, grid={"seed": [0, 1]})
    source["method"].append({"algorithm": "teleportation", "active": 1})
    folder = tb.run_suite(source, tmp_path, progress=False).folder
    monkeypatch.delattr(Planner, "_compute")  # which may need the data set
    results = tb.load_results(folder)
    assert results.runs["limit"].tolist() == ["gradients"] * 2 + ["time"] * 2
    assert results.table("results").to_frame()["limit"].tolist() == ["gradients", "time"]
    assert main(["report", folder.name, "--out", str(tmp_path), "--check"]) == 0


@pytest.mark.parametrize(("most", "rounds", "limit"), [(5, 5, "rounds"), (20, 12, "gradients")])
def test_rounds_can_be_one_of_the_limits(most, rounds, limit):
    (run,) = plan(a_source(f"5 s or {most} rounds or 96 gradients"))
    assert run.id == plan(a_source(rounds))[0].id
    assert ReportedRun.of(run, tb.run(run.spec)).limit == limit


def test_ctrl_c_while_settings_are_serialised_stays_an_interrupt():
    def press(frame, event, _):
        if event == "call" and frame.f_back.f_code.co_name == "model_dump_json":
            raise KeyboardInterrupt

    (run,) = plan(a_source())
    sys.setprofile(press)
    try:
        with pytest.raises(KeyboardInterrupt):
            run.spec.model_dump_json()
    finally:
        sys.setprofile(None)
