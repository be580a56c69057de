"""The search "climb": where it starts, what it finds, and that it always makes the same choice."""

import copy
import json
import math
import pickle
import statistics
from pathlib import Path

import numpy as np
import pytest

import teleport_bench as tb
from teleport_bench.analysis.track import Track
from teleport_bench.analysis.tune import choose, tuned_runs, tuning_runs, tuning_stages
from teleport_bench.benchmark import contests
from teleport_bench.benchmark.tasks import Task, choose_tasks
from teleport_bench.core.spaces import contains
from teleport_bench.report.folders import open_report
from teleport_bench.search.keys import MethodTune, Tune
from teleport_bench.search.neighbours import Neighbours, start_from
from teleport_bench.search.strategies import make_strategy
from teleport_bench.suite.keys import set_nested

pytestmark = pytest.mark.usefixtures("undrawn")

SOURCE = {
    "title": "Climb",
    "network": {"name": "datacenter-v2", "compute": "10 ms"},
    "run": {"nodes": 4, "rounds": "1 s", "problem": {"name": "quadratic", "dim": 3}},
    "tune": {
        "strategy": "climb",
        "trials": 9,
        "seeds": [100, 101, 102, 103],
        "metric": "objective_gap",
        "lr": {"low": 0.01, "high": 1.0, "log": True},
        "momentum": [0.0, 0.9],
        "algorithm.local_steps": {"low": 1, "high": 8, "log": True, "integer": True},
        "active": [2, 4],
        "topology": ["one_peer_exponential", "ring"],
    },
}

FILE = """title = "Climb"
method = [{ algorithm = "local_sgd" }, { algorithm = "dsgd" }]
run = { nodes = 4, rounds = 20, problem = { name = "quadratic", dim = 3, draw_optimum = false } }
[tune]
strategy = "climb"
trials = 6
seeds = [100, 101, 102]
metric = "objective_gap"
lr = { low = 0.01, high = 1.0, log = true }
momentum = [0.0, 0.9]
"algorithm.local_steps" = [1, 2, 4]
"""

SIMPLER = {"lr": 0.02, "momentum": 0.9, "topology": "ring", "accumulate": 2}


def suite_of(*methods, run=(), grid=(), **tune):
    source = copy.deepcopy(SOURCE) | {"grid": dict(grid)}
    source["run"] |= run
    source["tune"] |= tune
    source["method"] = [m if isinstance(m, dict) else {"algorithm": m} for m in methods]
    return tb.Suite.from_source("climb", source)


def tune_by(suite, gap, make_record):
    """Follow a suite through its stages with made-up results; None diverges."""
    records = {}
    for stage in range(len(tuning_stages(suite, {}))):
        for run in tuning_stages(suite, records)[stage]:
            value = gap(run.spec)
            status = "diverged" if value is None else "finished"
            records[run.spec.id] = make_record(run.spec, status, objective_gap=value or 0.0)
    return records


def chosen_by_method(suite, records):
    choices = choose(suite, records)
    return {run.spec.algorithm["name"]: choices[run.cell].chosen for run in suite.planned()}


def search(space, loss, simpler=None, usual=(), **keys):
    """Climb on a function of a setting and a seed; return the choice and the pairs it has run."""
    tune = Tune.model_validate({"strategy": "climb", "metric": "objective_gap"} | keys)
    strategy = make_strategy(tune, MethodTune(usual=dict(usual)), space, None)
    runs = {}

    def mean(setting, seeds):
        pairs = [(json.dumps(setting), seed) for seed in seeds]
        runs.update({pair: loss(setting, pair[1]) for pair in pairs if pair not in runs})
        return statistics.fmean(runs[pair] for pair in pairs)

    races = strategy.races(simpler)
    heat = next(races)
    for _ in range(strategy.n_heats - 1):
        heat = races.send([sorted(r.trials, key=lambda s, r=r: mean(s, r.seeds)) for r in heat])
    (final,) = heat
    return min(final.trials, key=lambda setting: mean(setting, final.seeds)), runs


def noisy_bowl(target, noise):
    def loss(setting, seed):
        point = np.array([*setting.values()])
        rng = np.random.default_rng([seed, *(point * 1e6).astype(int)])
        return np.square(point - target).sum() + noise * rng.normal()

    return loss


def test_a_climb_beats_as_many_random_trials_on_a_noisy_bowl():
    space = {key: tb.Range(0, 1) for key in "abcde"}
    rng = np.random.default_rng(0)
    climbed, random = [], []
    for target in rng.random((8, 5)):
        loss, exact = noisy_bowl(target, 0.01), noisy_bowl(target, 0)
        best, runs = search(space, loss, trials=112, seeds=[*range(100, 109)])
        assert len({setting for setting, _ in runs}) == 112
        assert len(runs) < 210
        climbed.append(exact(best, 0))
        points = [dict(zip(space, p, strict=True)) for p in rng.random((len(runs), 5))]
        random.append(exact(min(points, key=lambda point: loss(point, 0)), 0))
    assert np.mean(climbed) < 0.5 * np.mean(random)


def test_a_setting_that_is_only_good_on_one_seed_is_not_chosen():
    def loss(setting, seed):
        return (0 if seed == 100 else 9) if setting["a"] > 0.7 else 1 + abs(setting["a"] - 0.3)

    best, _ = search({"a": tb.Range(0, 1)}, loss, trials=32, seeds=[*range(100, 105)])
    assert best["a"] == pytest.approx(0.3, abs=0.05)


def test_studies_are_independent_and_the_best_wins():
    space = {key: tb.Range(0, 1) for key in "abcde"}
    gains = []
    for target in np.random.default_rng(1).random((5, 5)):
        loss = noisy_bowl(target, 0)
        one, runs = search(space, loss, trials=12, seeds=[1, 2, 3, 4])
        three, more = search(space, loss, trials=12, seeds=[1, 2, 3, 4], studies=3)
        assert runs.keys() < more.keys()
        assert len({setting for setting, _ in more}) == 36
        gains.append(loss(one, 0) - loss(three, 0))
    assert min(gains) >= 0
    assert max(gains) > 0


def test_the_trials_never_change_since_stored_suites_depend_on_them():
    space = {"lr": tb.Range(0.01, 1, log=True), "momentum": [0.0, 0.5, 0.9], "topology": ["a", "b"]}
    space["algorithm.local_steps"] = tb.Range(1, 16, log=True, integer=True)

    def loss(setting, _):
        return abs(math.log(setting["lr"] * setting["algorithm.local_steps"] / 0.3))

    usual = {"algorithm.local_steps": 4}
    best, runs = search(space, loss, SIMPLER, usual, trials=24, seeds=[*range(100, 105)])
    assert best == {"algorithm.local_steps": 1, "lr": 0.358, "momentum": 0.0, "topology": "a"}
    assert len(runs) == 57

    keys = {"studies": 2, "free_studies": 1, "sweeps": 1, "pair_sweeps": 2}
    best, runs = search(space, loss, SIMPLER, usual, trials=24, seeds=[*range(100, 105)], **keys)
    assert best == {"algorithm.local_steps": 3, "lr": 0.102, "momentum": 0.0, "topology": "a"}
    assert len(runs) == 257


@pytest.mark.parametrize(
    ("method", "off", "usual"),
    [
        ("local_sgd", {"local_steps": 1, "lr": 0.02}, {"local_steps": 4, "lr": 0.01}),
        ("teleportation", {"active": 4, "topology": "ring", "accumulate": 2}, {"active": 4}),
        ("gossip_pga", {"every": 128, "lr": 0.02}, {"every": 6, "lr": 0.02}),
        (
            "diloco",
            {"outer_lr": 1, "outer_momentum": 0, "momentum": 0.9, "lr": 0.02, "compressor": "none"},
            # the effective step size 0.2, for four steps, Nesterov's momentum and the outer step
            {"outer_lr": 0.7, "outer_momentum": 0.9, "momentum": 0, "lr": 0.0143},
        ),
    ],
)
def test_a_climb_starts_with_options_off_and_as_usual(method, off, usual):
    run = suite_of(method).planned()[0]
    for expected, switched_off in ((off, True), (usual, False)):
        start = start_from(run.space, SIMPLER, run.strategy.own.usual, switched_off=switched_off)
        start = {key.removeprefix("algorithm."): value for key, value in start.items()}
        assert {key: start[key] for key in expected} == expected


def final_gaps(settings_by_method):
    written = [{"algorithm": {"name": name}} for name in settings_by_method]
    for each, settings in zip(written, settings_by_method.values(), strict=True):
        for key, value in settings.items():
            set_nested(each, key.split("."), value)
    source = {key: SOURCE[key] for key in ("title", "network", "run")} | {"method": written}
    specs = [each.spec for each in tb.Suite.from_source("plain", source).planned()]
    return [record.final("objective_gap") for record in tb.run_fleet(specs)]


@pytest.mark.parametrize("method", ["slowmo", "diloco", "moshpit"])
def test_the_plain_start_of_a_method_with_all_reduces_is_all_reduce_sgd(method):
    simpler = {"lr": 0.02, "momentum": 0.9, "accumulate": 2, "ending": "none"}
    run = suite_of(method, run={"ending": "average"}).planned()[0]
    assert run.strategy.own.simpler == "allreduce"
    start = start_from(run.space, simpler, run.strategy.own.usual, switched_off=True)
    expected, found = final_gaps({"allreduce": simpler, method: start})
    assert found == pytest.approx(expected, rel=1e-3)


def test_the_plain_start_of_streaming_diloco_is_the_tuned_diloco():
    options = {"local_steps": 5, "outer_lr": 1.4, "outer_momentum": 0.5, "compressor": "sign"}
    simpler = {"lr": 0.02, "momentum": 0.0, "accumulate": 2, "ending": "none"}
    simpler |= {f"algorithm.{key}": value for key, value in options.items()}
    run = suite_of("streaming_diloco", run={"ending": "average"}).planned()[0]
    start = start_from(run.space, simpler, run.strategy.own.usual, switched_off=True)
    expected, found = final_gaps({"diloco": simpler, "streaming_diloco": start})
    assert found == pytest.approx(expected, rel=1e-3)


@pytest.mark.parametrize("others", [("diloco", "allreduce"), ("diloco",), ("dsgd", "allreduce")])
def test_streaming_diloco_waits_for_the_nearest_method_that_it_contains(others, make_record):
    suite = suite_of("streaming_diloco", *others, run={"rounds": 10, "ending": "average"})

    def gap(spec):
        options = {"local_steps": 1, "fragments": 1} | dict(spec.algorithm)
        return options["fragments"] / options["local_steps"] + abs(math.log(spec.lr / 0.05))

    records = tune_by(suite, gap, make_record)
    chosen = chosen_by_method(suite, records)
    source = chosen["diloco" if "diloco" in others else "allreduce"]
    trials = [
        run.spec.seed
        for run in tuning_runs(suite, records)
        if run.label == "Streaming DiLoCo"
        and source.items() <= run.trial.items()
        and run.spec.algorithm["fragments"] == 1
    ]
    assert {*trials} == {100, 101, 102, 103}


def test_only_a_fixed_warmup_that_outlasts_the_run_gets_a_note():
    run = {"rounds": 10, "schedule": "trapezoid"}
    searched = suite_of("dsgd", run=run, **{"schedule.warmup": [16, 32]})
    fixed = suite_of("dsgd", run=run | {"schedule": {"name": "trapezoid", "warmup": 16}})
    noted = [any("is not over" in note for note in each.notes()) for each in (searched, fixed)]
    assert noted == [False, True]


@pytest.mark.parametrize(
    "starts", [{"diloco": "diloco"}, {"diloco": "exact_diffusion", "exact_diffusion": "diloco"}]
)
def test_no_climb_waits_for_itself(starts, make_record):
    methods = [{"algorithm": name, "tune": {"simpler": starts[name]}} for name in starts]
    suite = suite_of(*methods, run={"rounds": 10})
    chosen = chosen_by_method(suite, tune_by(suite, lambda spec: spec.lr, make_record))
    assert chosen.keys() == starts.keys()


@pytest.mark.parametrize(
    ("others", "expected"),
    [
        (("allreduce", "dsgd", "exact_diffusion"), "exact_diffusion"),
        (("allreduce", "dsgd"), "dsgd"),
        (("allreduce",), "allreduce"),
    ],
)
def test_nids_starts_from_the_nearest_method_of_its_suite(others, expected):
    suite = suite_of("nids", *others, run={"rounds": 10})
    tracks = [Track([run]) for run in suite.planned()]
    entrants = [track.entrant for track in tracks]
    assert tracks[0].strategy.source_of_start(entrants[0], entrants).algorithm == expected


def test_moshpit_gets_no_final_average_that_the_other_methods_lack():
    for run in ({}, {"ending": "none"}):
        assert "ending" not in suite_of("moshpit", run=run).source["method"][0]["tune"]
    (method,) = suite_of("moshpit", run={"ending": "average"}).source["method"]
    assert method["tune"]["ending"] == ["average", "none"]


def test_a_plugin_only_needs_its_defaults_and_the_off_of_its_range():
    class Damped(tb.ALGORITHMS["dsgd"].component):
        search_space = {"gamma": tb.Range(0.1, 1, off=1), "kind": ["a", "b"]}

        def __init__(self, *, gamma: float = 0.4, kind: str = "b") -> None:
            self.gamma, self.kind = gamma, kind

    tb.ALGORITHMS.register("damped")(Damped)
    (method,) = suite_of("damped").source["method"]
    assert method["tune"]["usual"] == {"algorithm.gamma": 0.4, "algorithm.kind": "b"}
    assert method["tune"]["algorithm.gamma"] == {"low": 0.1, "high": 1, "off": 1}
    (in_box,) = suite_of("damped", strategy="box").source["method"]
    assert in_box["tune"]["algorithm.gamma"] == {"low": 0.1, "high": 1}


@pytest.mark.parametrize("name", tb.ALGORITHMS.names())
def test_starts_and_neighbours_of_every_method_lie_in_its_space(name):
    run = suite_of(name, trials=2, run={"rounds": 10, "nodes": 16}, active=[2, 16]).planned()[0]
    grid = run.space
    for switched_off in (True, False):
        start = start_from(grid, SIMPLER, run.strategy.own.usual, switched_off=switched_off)
        near = Neighbours(grid, np.random.default_rng(0), [start]).draw(start, 8, 0.14)
        assert len({json.dumps(each) for each in [start, *near]}) == 9
        for setting in [start, *near]:
            drawn = grid.as_drawn(setting)
            assert 0.99 * grid.values["lr"].low < drawn.pop("lr") < 1.01 * grid.values["lr"].high
            assert all(contains(grid.values[key], value) for key, value in drawn.items())
        assert run.with_choice(start).spec.lr == start["lr"]


def test_a_method_is_never_worse_in_tuning_than_the_one_that_it_contains(make_record):
    suite = suite_of("local_sgd", "dsgd", "slowmo", "allreduce", run={"rounds": 10})

    def gap(spec):  # any option that is switched on does harm
        options = spec.algorithm.get("local_steps", 1) + spec.algorithm.get("slow_momentum", 0)
        return options + abs(math.log(spec.lr / 0.05)) / 10

    records = tune_by(suite, gap, make_record)
    scores = {run.spec.algorithm["name"]: gap(run.spec) for run in tuned_runs(suite, records)}
    assert scores["local_sgd"] <= scores["dsgd"]
    assert scores["slowmo"] <= scores["allreduce"]


def test_a_method_starts_from_the_simpler_one_at_its_own_grid_point(make_record):
    source = {"grid": {"problem.sigma2": [1.0, 2.0]}, "run": {"rounds": 10}}
    suite = suite_of("local_sgd", "dsgd", **source)
    records = tune_by(
        suite, lambda s: abs(math.log(s.lr * s.problem["sigma2"] ** 5 / 0.5)), make_record
    )
    of_dsgd = [run.spec for run in tuned_runs(suite, records) if run.label == "D-SGD"]
    local = [run.spec for run in tuning_runs(suite, records) if run.label != "D-SGD"]
    assert of_dsgd[0].lr != of_dsgd[1].lr
    for spec in of_dsgd:
        same = [s for s in local if (s.lr, s.problem) == (spec.lr, spec.problem)]
        assert {s.seed for s in same if s.algorithm["local_steps"] == 1} == {100, 101, 102, 103}


def test_rank_repeats_the_search_of_a_baseline_from_the_shipped_settings(make_record, monkeypatch):
    def gap(spec):
        return abs(math.log(spec.lr * spec.algorithm.get("local_steps", 1) / 0.3)) + spec.momentum

    (quadratic,) = choose_tasks(["quadratic-v3"])
    source = copy.deepcopy(quadratic.source)
    source["tune"] |= {"per_seed": False, "trials": 6, "stages": 2, "seeds": [100, 101, 102]}
    source["method"] = [{"algorithm": "dsgd"}, {"algorithm": "local_sgd"}]
    together = tb.Suite.from_source("task", source)
    chosen = chosen_by_method(together, tune_by(together, gap, make_record))

    entry = contests.baselines(quadratic)[0]
    shipped = type(entry)(
        **vars(entry) | {"method": "dsgd", "settings": chosen["dsgd"], "choices": []}
    )
    monkeypatch.setattr(contests, "baselines", lambda _: [shipped])
    changed = [
        f"tune.{k}={json.dumps(source['tune'][k])}"
        for k in ("per_seed", "trials", "stages", "seeds")
    ]
    load = tb.Suite.load
    monkeypatch.setattr(
        tb.Suite, "load", lambda name, sets, **options: load(name, [*changed, *sets], **options)
    )
    (contest,) = contests.plan_contests(["local_sgd"], [Task(quadratic.name, source)], Path("out"))
    alone = contest.suite
    assert alone.spec.tune.start == {"dsgd": chosen["dsgd"]}
    again = chosen_by_method(alone, tune_by(alone, gap, make_record))
    assert again == {"local_sgd": chosen["local_sgd"]}


@pytest.mark.parametrize("first_seed", [100, 200, 300])
def test_sweeps_end_where_no_single_change_is_better(first_seed):
    space = {"lr": [0.1, 0.2, 0.4, 0.8], "topology": [*"abcdefgh"], "clip": [1.0, 2.0, 3.0]}
    space["accumulate"] = tb.Range(1, 4, log=True, integer=True)

    def loss(setting, _):
        distances = abs(math.log2(setting["lr"] / 0.4)), setting["clip"], setting["accumulate"]
        return sum(distances) + (setting["topology"] != "f")

    keys = {"trials": 40, "stages": 1, "seeds": [first_seed + i for i in range(3)]}
    best = {"lr": 0.4, "topology": "f", "clip": 1.0, "accumulate": 1}
    plain, plain_runs = search(space, loss, **keys)
    swept, runs = search(space, loss, **keys, sweeps=4)
    assert swept == best != plain
    assert set(plain_runs) < set(runs)


def below_a_cliff(setting, _):
    """Falls with the step size, up to a limit that only two changes at once raise."""
    limits = {(0.9, 8): 0.5, (0.95, 32): 0.3}
    limit = limits.get((setting["momentum"], setting["schedule.warmup"]), 0.1)
    return 1 / setting["lr"] if setting["lr"] <= limit else 1000


@pytest.mark.parametrize("first_seed", [100, 200, 300])
def test_sweeps_of_pairs_cross_a_valley_and_end_just_below_the_limit_of_stability(first_seed):
    space = {"lr": tb.Range(0.1, 100, log=True), "momentum": [0.0, 0.5, 0.8, 0.9, 0.95, 0.99]}
    space["schedule.warmup"] = [0, 1, 2, 4, 8, 32]
    start = {"lr": 0.3, "momentum": 0.95, "schedule.warmup": 32}
    keys = {"trials": 24, "stages": 1, "seeds": [first_seed + i for i in range(3)], "sweeps": 3}
    single, single_runs = search(space, below_a_cliff, start, **keys)
    best, runs = search(space, below_a_cliff, start, **keys, pair_sweeps=3)
    assert single == start
    assert best == {"lr": pytest.approx(0.485, abs=0.015), "momentum": 0.9, "schedule.warmup": 8}
    assert set(single_runs) < set(runs)
    n_trials = len({setting for setting, _ in runs.keys() - single_runs.keys()})
    assert n_trials <= 3 * (24 * 3 // 4 + 18)


@pytest.mark.parametrize(
    "space",
    [
        {"lr": [0.1]},
        {"lr": [0.1, 0.2, 0.4]},
        {"lr": tb.Range(0.1, 1)},
        {"topology": ["a", {"name": "b"}], "clip": [1.0, 2.0]},
    ],
)
def test_sweeps_of_pairs_stay_in_any_space(space):
    _, runs = search(space, lambda *_: 1, trials=4, seeds=[1, 2, 3], pair_sweeps=2)
    tried = [json.loads(setting) for setting, _ in runs]
    assert all(contains(space[key], setting[key]) for setting in tried for key in space)


def test_a_free_study_finds_a_better_valley_far_from_the_start():
    space = {key: tb.Range(0, 1) for key in "abc"}
    start = dict.fromkeys("abc", 0.1)

    def loss(setting, _):
        near, far = (math.dist(setting.values(), [centre] * 3) for centre in (0.1, 0.75))
        return min(1 + 10 * near, 10 * far)

    def count_escapes(**keys):
        seeds = ([*range(first, first + 7)] for first in range(0, 200, 10))
        choices = [search(space, loss, start, trials=54, seeds=s, **keys)[0] for s in seeds]
        assert max(loss(choice, 0) for choice in choices) <= loss(start, 0)
        return sum(loss(choice, 0) < 1 for choice in choices)

    assert count_escapes(studies=2, free_studies=1) >= count_escapes(studies=2) + 3


def test_a_free_study_changes_nothing_without_a_start():
    keys = {"trials": 12, "seeds": [1, 2, 3, 4], "studies": 2}
    space, loss = {key: tb.Range(0, 1) for key in "ab"}, noisy_bowl([0.2, 0.7], 0.01)
    assert search(space, loss, **keys, free_studies=1) == search(space, loss, **keys)


def test_max_rise_excludes_a_trial_that_only_comes_back_after_it_has_diverged(tmp_path):
    # Here x is multiplied by 1 - lr in each round. A step size that falls from 8 passes exactly 1.
    problem = {"name": "quadratic", "dim": 1, "sigma2": 0.0, "zeta2": 0.0}
    run = {"nodes": 2, "rounds": 16, "eval_every": 1, "problem": problem}
    run["schedule"] = {"name": "trapezoid", "decay": 1.0}
    source = {"title": "Rise", "run": run, "method": [{"algorithm": "allreduce"}]}
    tune = {"lr": [0.1, 8.0], "seeds": [100], "metric": "objective_gap"}

    def reported(name, **more):
        suite = tb.Suite.from_source(name, source | {"tune": tune | more})
        tb.run_suite(suite, tmp_path, progress=False)
        suite, records = open_report(tmp_path / name)
        (planned,) = tuned_runs(suite, records)
        return planned.spec.lr, records[planned.spec.id].status

    assert reported("plain") == (8.0, "diverged")
    assert reported("watched", max_rise=100.0) == (0.1, "finished")
    with pytest.raises(tb.UserError, match="max_rise needs a loss or a gap"):
        reported("accuracy", max_rise=100.0, metric="validation_accuracy")


@pytest.mark.parametrize(("factor", "n_whole"), [(1, 3), (1 / 2, 4), (1 / 8, 5), (4, 5)])
def test_short_trials_choose_the_options_and_whole_runs_the_step_size(make_record, factor, n_whole):
    run = {"rounds": "10 s", "accumulate": 1, "schedule": {"name": "cosine", "warmup": 50}}
    lr = {"low": 0.001, "high": 10.0, "log": True}
    tune = {"short_trials": 0.1, "trials": 24, "lr": lr, "momentum": [0.0]}
    suite = suite_of("dsgd", "local_sgd", run=run, **tune)

    def is_short(spec):
        return spec.schedule["warmup"] == 5

    def on_short(spec):
        return math.log(spec.lr / 0.1) ** 2 + (spec.topology["name"] == "ring")

    def trials_of(records):
        runs = tuning_runs(suite, records)
        return [run.spec for run in runs if run.spec.algorithm["name"] == "dsgd"]

    first = tune_by(suite, lambda spec: on_short(spec) if is_short(spec) else 1.0, make_record)
    winner = next(spec for spec in trials_of(first) if not is_short(spec))
    assert winner.topology["name"] == "one_peer_exponential"

    def gap(spec):
        return on_short(spec) if is_short(spec) else math.log(spec.lr / winner.lr / factor) ** 2

    records = tune_by(suite, gap, make_record)
    whole = [spec for spec in trials_of(records) if not is_short(spec)]
    (reported, _) = tuned_runs(suite, records)
    assert reported.spec.lr == pytest.approx(factor * winner.lr, rel=0.01)
    assert len(whole) == n_whole
    assert {spec.varied(lr=1.0).id for spec in whole} == {winner.varied(lr=1.0).id}
    assert (winner.rounds, winner.seed) == (reported.spec.rounds, 100)
    short = [spec for spec in trials_of(records) if is_short(spec)]
    assert {s.rounds for s in short if s.topology == winner.topology} == {winner.rounds // 10}


@pytest.mark.parametrize(
    ("key", "remedy"),
    [
        ("algorithm.local_step", "did you mean 'algorithm.local_steps'"),
        ("clip", "'clip' in whole_runs has no effect unless you give it values in [tune]"),
        ("algorithm.outer_lr", None),  # from the algorithm's own space
        ("accumulate", None),  # from the climb
        ("active", None),  # for other methods
    ],
)
def test_a_key_of_whole_runs_that_nobody_searches_gets_a_warning(key, remedy):
    suite = suite_of("diloco", short_trials=0.5, whole_runs=[key, "lr"])
    warnings = [text for text in suite.search_warnings if "whole_runs" in text]
    assert [remedy in text for text in warnings] == ([True] if remedy else [])


def test_whole_runs_also_mend_the_settings_that_short_trials_get_wrong(make_record):
    run = {"rounds": "100 s", "schedule": {"name": "trapezoid", "warmup": 50}}
    keys = ["accumulate", "algorithm.local_steps", "schedule.decay", "momentum", "topology"]
    tune = {"short_trials": 0.1, "whole_runs": keys, "trials": 90, "schedule.decay": [1, 0.1, 0.5]}
    suite = suite_of("dsgd", run=run, **tune)

    def gap(spec):
        is_short = spec.schedule["warmup"] == 5
        batches, decay, momentum = (1, 0.1, 0.0) if is_short else (4, 1.0, 0.9)
        return (
            abs(math.log(spec.accumulate / batches))
            + abs(spec.schedule["decay"] - decay)
            + abs(spec.momentum - momentum)
            + ((spec.topology["name"] == "ring") == is_short)
        )

    records = tune_by(suite, gap, make_record)
    whole = [run.spec for run in tuning_runs(suite, records) if run.spec.schedule["warmup"] == 50]
    (chosen,) = (run.spec for run in tuned_runs(suite, records))
    assert gap(chosen) == 0
    assert [spec.accumulate for spec in whole] == [1, 2, 4, 8, 4, 4, 4, 4]
    assert chosen.lr / (1 - 0.9) == pytest.approx(whole[0].lr, rel=0.01)


@pytest.mark.parametrize(("whole_lists", "best"), [(False, "ring"), (True, "complete")])
def test_whole_lists_find_a_graph_beyond_a_worse_neighbour(make_record, whole_lists, best):
    on_short = {"complete": 2, "hypercube": 2, "ring": 1}
    on_whole = {"complete": 1, "hypercube": 3, "ring": 2}
    tune = {"short_trials": 0.1, "whole_runs": ["topology"], "whole_lists": whole_lists}
    suite = suite_of("dsgd", run={"rounds": 100}, topology=[*on_short], trials=24, **tune)

    def gap(spec):
        return (on_whole if spec.rounds == 100 else on_short)[spec.topology["name"]]

    (chosen,) = tuned_runs(suite, tune_by(suite, gap, make_record))
    assert chosen.spec.topology["name"] == best


def test_short_trials_that_pay_for_no_round_are_named():
    run = {"nodes": 4, "rounds": "2 s", "problem": "quadratic"}
    tune = {"strategy": "climb", "trials": 8, "seeds": [100, 101, 102], "metric": "objective_gap"}
    source = {"title": "Short", "run": run, "network": {"name": "datacenter-v2", "compute": 0.02}}
    source["method"] = [
        {"algorithm": "dsgd"},
        {"algorithm": {"name": "local_sgd", "local_steps": 20}},
    ]

    def load(share):
        short = {"lr": [0.1, 0.2], "short_trials": share}
        return tb.Suite.from_source("short", source | {"tune": tune | short})

    assert not load(0.5).search_warnings
    (warning,) = load(0.1).search_warnings
    assert "short_trials leaves too little of the budget for one round of Local SGD" in warning
    with pytest.raises(tb.UserError, match="one round of D-SGD; Local SGD"):
        load(0.001)


def test_short_trials_are_reported_and_resumed(write, bench, tmp_path):
    path = write(FILE.replace("trials = 6", "trials = 6\nshort_trials = 0.25"))
    assert bench("run", path, "--out", tmp_path).code == 0
    suite, records = open_report(tmp_path / path.stem)
    assert {run.spec.rounds for run in tuning_runs(suite, records)} == {5, 20}
    assert {run.spec.rounds for run in tuned_runs(suite, records)} == {20}
    table = (tmp_path / path.stem / "tables/tuned-settings.md").read_text("utf-8")
    assert "of 0.25 times the length" in table
    assert "over 1 tuning seed" in table
    assert "All runs are finished" in bench("run", path, "--out", tmp_path, "--dry-run").out


def test_diverged_runs_lose_and_nothing_is_chosen_if_all_diverge(make_record):
    suite = suite_of("dsgd", "local_sgd", run={"rounds": 10})
    records = tune_by(suite, lambda s: None if s.lr > 0.05 else 1 - s.lr, make_record)
    assert all(0 < each["lr"] <= 0.05 for each in chosen_by_method(suite, records).values())
    records = tune_by(suite, lambda _: None, make_record)
    assert chosen_by_method(suite, records) == {"dsgd": {}, "local_sgd": {}}


def test_accumulation_is_searched_if_the_budget_charges_it_and_skipped_beyond_that(make_record):
    for rounds, is_searched in ((10, False), ("1 MB", False), ("1 s", True), ("9 epochs", True)):
        space = suite_of("dsgd", trials=2, run={"rounds": rounds}).planned()[0].space.values
        assert ("accumulate" in space) == is_searched
    suite = suite_of("local_sgd", trials=24, run={"rounds": "0.1 s"})
    assert 4 <= len(suite.tuning) < 8
    records = tune_by(suite, lambda spec: 1 / spec.accumulate, make_record)
    (choice,) = choose(suite, records).values()
    assert choice.refused
    assert choice.chosen["accumulate"] * choice.chosen["algorithm.local_steps"] < 10


def test_a_budget_is_only_refused_if_it_pays_for_no_trial_at_all():
    method = {"algorithm": "dsgd", "accumulate": 1, "tune": {"topology": ["complete", "ring"]}}
    suite = suite_of(method, trials=24, run={"nodes": 64, "rounds": "15 ms"})
    assert {run.spec.topology["name"] for run in suite.tuning} == {"ring"}
    both = suite_of(method, trials=24, run={"rounds": "15 ms"}, grid={"nodes": [4, 64]})
    assert len({run.settings["topology.name"] for run in both.planned()}) == 1  # or tables split
    assert {run.spec.topology["name"] for run in both.tuning} == {"ring", "complete"}
    with pytest.raises(tb.UserError, match="does not pay for one round of dsgd"):
        suite_of(method, trials=24, run={"rounds": "1 ms"})


def test_a_method_without_momentum_does_not_search_nesterov():
    suite = suite_of("dsgd", {"algorithm": "dsgd", "momentum": 0, "label": "A"}, nesterov=[True])
    spaces = [run.space.values for run in suite.planned()]
    assert ["nesterov" in space for space in spaces] == [True, False]


def test_a_small_space_is_tried_once(make_record):
    source = {key: SOURCE[key] for key in ("title", "run", "network")}
    tune = {"strategy": "climb", "trials": 12, "seeds": [1, 2, 3, 4], "metric": "objective_gap"}
    source |= {"method": [{"algorithm": "dsgd", "accumulate": 1}]}
    suite = tb.Suite.from_source("small", source | {"tune": tune | {"lr": [0.4, 0.1, 0.2]}})
    records = tune_by(suite, lambda spec: abs(spec.lr - 0.2), make_record)
    assert len(tuning_runs(suite, records)) == len(records) <= 12
    assert chosen_by_method(suite, records) == {"dsgd": {"lr": 0.2}}


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("trials = 6\n", "", "a climb needs a number of trials"),
        ("[100, 101, 102]", "[100]", "needs at least 3, got 1: list more seeds"),
        ("trials = 6", "trials = 6\nstages = 3", "needs at least 4, got 3"),
        ('"climb"', '"clim"', "climb"),
        ('"climb"', '"box"\nstudies = 3', 'set strategy = "climb"'),
        ('"climb"', '"box"\npair_sweeps = 3', 'set strategy = "climb"'),
        ("trials = 6", "trials = 6\nfree_studies = 2", "set studies = 2 or more"),
        ('"climb"', '"box"\nshort_trials = 0.1', 'set strategy = "climb"'),
        ("trials = 6", "trials = 6\nshort_trials = 10", "short_trials"),
        ("trials = 6", 'trials = 6\nwhole_runs = ["momentum"]', "add short_trials"),
        ("trials = 6", "trials = 6\nwhole_lists = true", "add whole_runs"),
        ("trials = 6", 'trials = 6\nshort_trials = 0.1\nwhole_runs = ["momentun"]', "'momentum'"),
        ('"objective_gap"', '"rounds_to_target"\nshort_trials = 0.1', "would miss the target"),
        ("trials = 6", "trials = 6\nstart.dsgd = { lr = -1 }", "must be a positive number"),
        ("trials = 6", "trials = 6\nstart.dsgd = { momentun = 0.9 }", "momentum"),
        ("trials = 6", "trials = 6\nstart.sgd = { lr = 1 }", "dsgd"),
        ("log = true", "log = true, off = 3", "off must be 0 or a number in the range"),
        ('"local_sgd" }', '"teleportation", active = "best" }', "a climb chooses k itself"),
        ('"local_sgd" }', '"local_sgd", tune = { simpler = "x" } }', "allreduce"),
        ("[0.0, 0.9]", "[0.0, -0.9]", "momentum"),
    ],
)
def test_a_wrong_climb_is_refused(write, old, new, message):
    with pytest.raises(tb.UserError, match=message):
        tb.Suite.load(str(write(FILE.replace(old, new))))


@pytest.mark.parametrize(
    ("keys", "caption"),
    [
        ("", "1 local search with 6 trials"),
        (
            "studies = 2\nfree_studies = 1\npair_sweeps = 1",
            "2 local searches with 6 trials and 1 refinement pass",
        ),
    ],
)
def test_a_climb_is_reported_stored_and_resumed_from_any_stage(
    write, run, bench, tmp_path, keys, caption
):
    path = write(FILE + keys)
    assert run(path).code == 0
    folder = tmp_path / "out" / "tiny"
    assert f"The best of {caption}" in (folder / "tables/tuned-settings.md").read_text()
    assert "0 of them new" in run(path).err
    assert bench("report", path, "--out", tmp_path / "out", "--check").code == 0

    results = tb.load_results(folder)
    for method, trials in results.tuning.groupby("method"):
        finalists = trials.groupby("lr").objective_gap.agg(["mean", "size"]).query("size >= 3")
        assert results.runs[results.runs.method == method].lr.tolist() == [
            finalists["mean"].idxmin()
        ]

    suite, records = open_report(folder)
    ids = [each.spec.id for each in tuning_runs(suite, records)]
    assert len(set(ids)) == len(ids)
    for count in (0, 5, 11, len(ids) - 1):
        resumed = pickle.loads(pickle.dumps(open_report(folder)[0]))
        partial = {run_id: records[run_id] for run_id in ids[:count]}
        assert len(choose(resumed, partial)) < 2
        while missing := {r.spec.id for r in tuning_runs(resumed, partial)} - partial.keys():
            partial |= {run_id: records[run_id] for run_id in missing}
        assert chosen_by_method(resumed, partial) == chosen_by_method(suite, records)


def test_shards_and_processes_make_the_same_choice(write, run, bench, tmp_path):
    path = write(FILE)
    run(path, out=tmp_path / "whole")
    assert run(path, "--executor", "processes:2", out=tmp_path / "pool").code == 0
    scripts = run(path, "--executor", "slurm:2", "--dry-run", out=tmp_path / "new").out
    assert "tuning-9.sh" in scripts
    assert "tuning-10.sh" not in scripts
    codes = [run(path, "--shard", f"{i}/2").code for _ in range(10) for i in (1, 2)]
    assert (codes[0], *codes[-2:]) == (3, 0, 0)
    assert bench("merge", tmp_path / "out" / "tiny").code == 0
    whole, *others = (open_report(tmp_path / out / "tiny") for out in ("whole", "pool", "out"))
    for suite, records in others:
        assert set(records) == set(whole[1])
        assert chosen_by_method(suite, records) == chosen_by_method(*whole)


def test_a_logarithmic_range_is_switched_off_at_zero_below_its_low_end():
    mu = tb.Range(0.005, 0.9, log=True, off=0)

    class Tracking(tb.ALGORITHMS["dsgd"].component):
        search_space = {"mu": mu}

        def __init__(self, *, mu: float = 0.1) -> None:
            self.mu = mu

    tb.ALGORITHMS.register("tracking")(Tracking)
    run = suite_of("tracking").planned()[0]
    space, key = run.space, "algorithm.mu"
    start = start_from(space, SIMPLER, run.strategy.own.usual, switched_off=True)
    assert start[key] == 0
    assert key not in space.edges(start, 8)
    for value in (0, 0.005, 0.9):
        assert space.trial_at(space.shares_of(start | {key: value}))[key] == value
    near = Neighbours(space, np.random.default_rng(0), [start]).draw(start, 30, 0.14)
    values = {trial[key] for trial in near}
    assert 0 in values  # a change of another setting leaves the option off
    assert 0.005 <= min(values - {0}) <= max(values) <= 0.9
