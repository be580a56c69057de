"""Tuning with equally many quasi-random trials: spaces, stages, and what is stored."""

import copy
import json
import pickle

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from scipy.stats import qmc

import teleport_bench as tb
from teleport_bench.analysis.tune import choose, tuned_runs, tuning_stages
from teleport_bench.core.spaces import edge_of, quasi_random, share_of
from teleport_bench.report.folders import open_report
from teleport_bench.search.box import draw
from teleport_bench.search.space import SampledSpace

pytestmark = pytest.mark.usefixtures("undrawn")

SOURCE = {
    "title": "Search",
    "network": {"name": "home-v1", "compute": "10 ms"},
    "run": {"nodes": 4, "rounds": "1 s", "problem": {"name": "quadratic", "dim": 3}},
    "grid": {"seed": [0, 1]},
    "method": [{"algorithm": "dsgd"}, {"algorithm": "teleportation"}],
    "tune": {
        "strategy": "box",
        "trials": 8,
        "seeds": [100],
        "metric": "objective_gap",
        "lr": {"low": 0.01, "high": 1.0, "log": True},
        "momentum": [0.0, 0.9],
        "algorithm": {"local_steps": {"low": 1, "high": 8, "log": True, "integer": True}},
        "active": [2, 4],
        "topology": ["one_peer_exponential", "ring"],
    },
}

FILE = """title = "Stages"
method = [{ algorithm = "dsgd" }, { algorithm = "local_sgd" }]
network = { name = "home-v1", compute = "10 ms" }
run = { nodes = 4, rounds = "1 s", problem = { name = "quadratic", dim = 3 } }
[tune]
trials = 9
stages = 3
strategy = "box"
seeds = [100]
metric = "objective_gap"
lr = { low = 0.01, high = 1.0, log = true }
"algorithm.local_steps" = [1, 2, 4]
"""


def suite_of(*methods, **tune):
    source = copy.deepcopy(SOURCE)
    source["tune"] |= tune
    source["method"] = [m if isinstance(m, dict) else {"algorithm": m} for m in methods]
    return tb.Suite.from_source("search", source)


def space_of(method, **tune):
    return suite_of(method, **tune).planned()[0].space.values


def test_the_points_cover_the_cube_as_evenly_as_scipy_s_scrambled_ones():
    points = quasi_random(64, 5)
    assert (np.sort((points * 64).astype(int), axis=0) == np.arange(64)[:, None]).all()
    scrambled = [qmc.discrepancy(qmc.Sobol(5, seed=seed).random(64)) for seed in range(5)]
    assert qmc.discrepancy(points) < 1.5 * np.mean(scrambled)
    assert (quasi_random(16, 3) == points[:16, :3]).all()


def test_the_points_never_change_since_stored_suites_depend_on_them():
    assert quasi_random(4, 2).round(6).tolist() == [
        [0.986327, 0.433856],
        [0.486327, 0.933856],
        [0.236327, 0.183856],
        [0.736327, 0.683856],
    ]


@given(st.floats(0, 1), st.booleans())
def test_a_value_lies_in_its_range_and_leads_back_to_its_coordinate(share, log):
    values = tb.Range(0.03, 7, log=log)
    assert 0.03 <= values.at(share) <= 7
    assert share_of(values, values.at(share)) == pytest.approx(share, abs=0.005)


def test_all_integers_of_a_range_are_equally_likely():
    drawn = [tb.Range(1, 4, integer=True).at(share) for share in (np.arange(400) + 0.5) / 400]
    assert np.bincount(drawn).tolist() == [0, 100, 100, 100, 100]


def test_all_methods_get_equally_many_trials_within_the_budget():
    suite = suite_of("dsgd", "choco_sgd", "teleportation", "scaffold")
    network = tb.Network(**SOURCE["network"])
    for label in {run.label for run in suite.planned()}:
        trials = [run.spec for run in suite.tuning if run.label == label]
        assert len({spec.id for spec in trials}) == 8
        for spec in trials:
            within, beyond = tb.simulate(spec, network, [spec.rounds, spec.rounds + 1]).time
            assert within <= 1 < beyond
    assert suite.notes() == []


def test_a_method_only_searches_the_settings_and_graphs_that_it_has():
    assert set(space_of("dsgd")) == {"lr", "momentum", "topology"}
    assert set(space_of("fedavg")) == {"lr", "active", "algorithm.local_steps", "momentum"}
    shared = {"lr": tb.Range(0.01, 1.0, log=True), "momentum": [0.0, 0.9]}
    assert space_of("extra") == shared | {"topology": ["ring"]}
    assert space_of("relaysgd")["topology"] == ["double_binary_trees", "ring"]
    assert space_of("relaysgd")["lr"] == tb.Range(0.04, 4.0, log=True)


def test_what_a_method_sets_or_lists_overrides_its_declared_space():
    choco = {"name": "choco_sgd", "compressor": "sign"}
    space = space_of({"algorithm": choco, "momentum": 0.5, "tune": {"lr": [0.1, 0.2]}})
    assert set(space) == {"lr", "topology", "algorithm.consensus_lr"}
    assert space["lr"] == [0.1, 0.2]


@pytest.mark.parametrize("name", tb.ALGORITHMS.names())
def test_every_built_in_method_declares_a_space_whose_trials_are_valid(name):
    assert tb.ALGORITHMS[name].component.search_space is not None
    source = copy.deepcopy(SOURCE) | {"method": [{"algorithm": name}], "grid": {"seed": [0]}}
    source["run"]["rounds"] = 10
    assert len(tb.Suite.from_source("valid", source).tuning) == 8


def test_without_a_space_the_settings_that_the_step_uses_are_searched():
    @tb.ALGORITHMS.register("plain")
    class Plain(tb.Algorithm):
        label = "Plain"
        needs_static_graph = False

        def step(self, state, r):
            return {"x": r.mix(state["x"], r.gradient(state["x"]))}

    trials = [run.spec for run in suite_of("plain").tuning]
    assert len({spec.lr for spec in trials}) == 8
    assert {(spec.momentum, spec.topology["name"]) for spec in trials} == {
        (0, "one_peer_exponential"),
        (0, "ring"),
    }


def test_a_range_of_step_sizes_is_divided_by_what_momentum_adds():
    trials = [run.spec for run in suite_of("dsgd", trials=32).tuning]
    for momentum in (0, 0.9):
        effective = [spec.lr / (1 - momentum) for spec in trials if spec.momentum == momentum]
        assert 0.0099 < min(effective) < 0.02
        assert 0.5 < max(effective) < 1.01


@pytest.mark.parametrize(
    ("declared", "message"),
    [
        ({"gama": [1]}, "did you mean 'gamma'"),
        ({"lr": [1]}, "lr_scale can multiply"),
        ({"nodes": [2]}, "neither one of its options"),
        ({"gamma": (0.1, 1)}, r"tb.Range\(low, high\)"),
        ({"gamma": []}, "list of the values"),
        ({"gamma": ["much"]}, "gamma"),
        (["gamma"], "set a dict"),
    ],
)
def test_a_wrong_space_is_refused(declared, message):
    @tb.ALGORITHMS.register("wrong")
    class Wrong(tb.ALGORITHMS["dsgd"].component):
        search_space = declared

        def __init__(self, *, gamma: float = 1.0):
            pass

    with pytest.raises(tb.UserError, match=message):
        suite_of("wrong")


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        (
            'trials = 9\nstages = 3\nstrategy = "box"\n',
            "",
            "line 8: a range of lr needs a number of trials",
        ),
        ("trials = 9", "trials = 2", "line 7: .*3 stages need at least as many trials"),
        ("low = 0.01", "low = 0", "needs low > 0"),
        ("low = 0.01", "low = 2", "low < high"),
        ("low = 0.01,", "", "has the keys low and high"),
        ("nodes = 4,", "nodes = 4, lr = 0.1,", r"line 4: \[tune\] chooses lr"),
    ],
)
def test_a_wrong_search_is_refused(write, old, new, message):
    with pytest.raises(tb.UserError, match=message):
        tb.Suite.load(str(write(FILE.replace(old, new))))


def test_stages_find_a_minimum_that_as_many_plain_trials_miss():
    space = {key: tb.Range(0, 1) for key in "abcde"}
    targets = np.random.default_rng(0).random((20, 5))

    def distance(trials, target):
        points = np.array([[*trial.values()] for trial in trials])
        return np.square(points - target).sum(1)

    plain, staged = [], []
    for target in targets:
        cube = SampledSpace(space)
        plain.append(distance(draw(cube, range(64)), target).min())
        trials = draw(cube, range(16))
        for stage in (1, 2, 3):
            best = trials[distance(trials, target).argmin()]
            trials += draw(cube, range(16 * stage, 16 * stage + 16), best, (2 / 3) ** stage)
        staged.append(distance(trials, target).min())
    assert np.mean(staged) < 0.4 * np.mean(plain)


def test_edges_are_only_named_where_the_space_could_be_wider():
    steps = tb.Range(1, 16, log=True, integer=True)
    space = {"lr": tb.Range(0.01, 1, log=True), "momentum": [0.0, 0.5, 0.9], "steps": steps}
    grid = SampledSpace(space | {"active": [2, 4, 8]})
    assert grid.edges({"lr": 0.1, "momentum": 0.0, "steps": 1, "active": 8}, 8) == {}
    assert grid.edges({"lr": 0.09, "momentum": 0.9, "steps": 16, "active": 2}, 8) == {
        "lr": "high",
        "momentum": "high",
        "steps": "high",
        "active": "low",
    }
    as_many_steps_as_nodes = {"lr": 0.1, "momentum": 0.0, "steps": 16, "active": 4}
    assert grid.edges(as_many_steps_as_nodes, 16) == {"steps": "high"}
    assert edge_of(["ring", "star"], "ring") is None


def test_all_nodes_are_no_edge_for_an_option_that_its_algorithm_declares_to_count_nodes():
    grid = SampledSpace({"algorithm.group_size": [2, 4, 8]})
    largest, edge = {"algorithm.group_size": 8}, {"algorithm.group_size": "high"}
    moshpit, other = tb.ALGORITHMS.resolve("moshpit"), tb.ALGORITHMS.resolve("dsgd")
    assert grid.edges(largest, 8, moshpit) == {}
    assert grid.edges(largest, 16, moshpit) == edge
    assert grid.edges(largest, 8, other) == edge


def test_the_best_trial_of_all_stages_is_reported_and_stored_for_good(write, run, bench, tmp_path):
    path = write(FILE)
    assert run(path).code == 0
    folder = tmp_path / "out" / "tiny"
    results = tb.load_results(folder)
    for method, trials in results.tuning.groupby("method"):
        assert len(trials) == 9
        best = trials.loc[trials.objective_gap.idxmin()]
        assert results.runs[results.runs.method == method].lr.tolist() == [best.lr]
    assert "The best of 9 quasi-random trials" in (folder / "tables/tuned-settings.md").read_text()
    assert "20 runs, 0 of them new" in run(path).err
    assert bench("report", path, "--out", tmp_path / "out", "--check").code == 0

    # Neither another space nor other costs change the runs of a stored suite.
    suite, records = open_report(folder)
    ids = [each.spec.id for each in tuned_runs(suite, records)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tb.ALGORITHMS["dsgd"].component, "search_space", {"momentum": [0.5]})
        patch.setattr("teleport_bench.spec.planning.Planner._compute", None)
        suite, again = open_report(folder)
        assert len(again) == len(records) == 20
        copied = pickle.loads(pickle.dumps(suite))
        assert [each.spec.id for each in tuned_runs(copied, again)] == ids
    assert json.loads((folder / "suite.json").read_text())["suite"]["tune"]["declared"] is False


def test_a_stage_waits_for_the_one_before(write, run, tmp_path):
    path = write(FILE)
    run(path)
    suite, records = open_report(tmp_path / "out" / "tiny")
    first, second, _ = tuning_stages(suite, records)
    partial = {each.spec.id: records[each.spec.id] for each in [*first, *second[:3]]}
    assert [*map(len, tuning_stages(suite, partial))] == [6, 6, 3]
    assert choose(suite, partial) == {}


def test_shards_reach_the_same_runs_as_one_process(write, run, bench, tmp_path):
    path = write(FILE)
    run(path, out=tmp_path / "whole")
    codes = [run(path, "--shard", f"{i}/2").code for _ in range(4) for i in (1, 2)]
    assert codes[0] == 3
    assert codes[-2:] == [0, 0]
    assert bench("merge", tmp_path / "out" / "tiny").code == 0
    whole, merged = (open_report(tmp_path / out / "tiny")[1] for out in ("whole", "out"))
    assert set(whole) == set(merged)
    scripts = run(path, "--executor", "slurm:2", "--dry-run", out=tmp_path / "new").out
    assert all(f"{job}.sh" in scripts for job in ("tuning", "tuning-2", "tuning-3", "reported"))


def test_a_setting_that_changes_the_problem_is_refused():
    with pytest.raises(tb.UserError, match=r"problem.sigma2 cannot be tuned.*list it in \[grid\]"):
        suite_of("dsgd", **{"problem.sigma2": [0.0, 1.0]})


@pytest.mark.parametrize(
    ("table", "shown"),
    [
        ({}, []),
        ({"rename": {"algorithm.outer_lr": "outer"}}, ["algorithm.outer_lr"]),
        ({"columns": ["method", "lr", "topology", "objective_gap"]}, ["topology"]),
    ],
)
def test_the_options_of_many_methods_do_not_push_results_off_a_table(table, shown, tmp_path):
    source = copy.deepcopy(SOURCE)
    source["method"] = [{"algorithm": "dsgd"}, {"algorithm": "diloco"}]
    source["tune"]["trials"] = 1
    source["table"] = [{"name": "gaps", "values": ["objective_gap"]} | table]
    built = tb.run_suite(tb.Suite.from_source("search", source), tmp_path, progress=False).table(
        "gaps"
    )
    assert built.keys[built.keys.index("lr") + 1 : built.keys.index("objective_gap")] == shown
    if "columns" not in table:
        assert "tuned-settings" in built.markdown()
        assert built.to_frame()["algorithm.outer_momentum"].eq("none").tolist() == [True, False]


@pytest.mark.parametrize("log", [False, True])
@pytest.mark.parametrize("ends", [(0.999, 0.9999), (0.99, 0.999), (1, 1.001), (1e3, 1010)])
def test_a_narrow_range_gets_enough_digits(ends, log):
    trials = draw(SampledSpace({"beta": tb.Range(*ends, log=log)}), range(32))
    assert len(trials) == 32
    assert all(ends[0] <= trial["beta"] <= ends[1] for trial in trials)


@pytest.mark.parametrize("ends", [(0.9, 0.9999), (0.9, 1), (0.95, 0.99), (1, 1.2), (-1, 1)])
def test_other_ranges_keep_three_digits(ends):
    assert tb.Range(*ends).digits == 3


def test_an_option_that_no_method_searches_gives_a_warning(write, tmp_path):
    assert not tb.Suite.load(str(write(FILE))).search_warnings
    with pytest.warns(tb.TeleportWarning, match="line 12: .*did you mean 'local_steps'"):
        tb.run_suite(write(FILE.replace("local_steps", "local_step")), tmp_path, progress=False)
    assert "local_steps is not searched" in suite_of("dsgd").search_warnings[0]
    nested = suite_of("choco_sgd", "local_sgd", **{"algorithm.compressor.bit": [2, 4]})
    assert "compressor.bit is not searched" in nested.search_warnings[0]


@pytest.mark.parametrize(
    ("setting", "method", "n_warnings"),
    [
        ('ending = "average"', '{ name = "allreduce" }', 1),
        ('topology = { name = "chain" }', '"relaysgd"', 1),
        ('ending = "none"', '"diloco"', 0),
        ('ending = "average"', '"diloco", ending = "average"', 0),
        ('ending = "average"', '"diloco", tune = { ending = ["none"] }', 0),
    ],
)
def test_a_declared_space_that_overrides_run_gives_a_warning(write, setting, method, n_warnings):
    text = FILE.replace('"dsgd"', method).replace("nodes = 4,", f"nodes = 4, {setting},")
    warnings = tb.Suite.load(str(write(text))).search_warnings
    assert len(warnings) == n_warnings
    assert all(each.startswith(f"line 4: [run] {setting.split()[0]} ") for each in warnings)


def test_our_own_tasks_give_no_such_warnings():
    suite = tb.Suite.load("leaderboard/quadratic-v3", ['method=[{algorithm="allreduce"}]'])
    assert not suite.search_warnings


def test_a_later_stage_skips_invalid_trials_and_the_report_says_why(write, run, bench, tmp_path):
    path = write("""title = "Invalid"
method = [{ algorithm = "dsgd" }]
[run]
nodes = 16
rounds = 30
problem = { name = "quadratic", zeta2 = 100.0, draw_optimum = false }
nesterov = true
[tune]
seeds = [100]
metric = "objective_gap"
trials = 8
strategy = "box"
stages = 4
lr = { low = 0.01, high = 1.0, log = true }
momentum = [0.0, 0.5, 0.7, 0.9]
""")
    assert run(path).code == 0
    folder = tmp_path / "out" / "tiny"
    (choice,) = choose(*open_report(folder)).values()
    assert choice.n_tried == 8 - len(choice.refused) < 8
    assert "needs momentum" in (folder / "tables/tuned-settings.md").read_text()
    assert bench("status", folder).code == 0
    assert bench("report", path, "--out", folder.parent, "--check").code == 0


@pytest.mark.parametrize(
    ("declared", "momenta", "expected"),
    [
        ({"optimizer": ["adamw"]}, [0.0, 0.9], {("adamw", 0, False)}),
        (
            {"optimizer": ["sgd", {"name": "adamw"}], "nesterov": [True]},
            [0.5, 0.9],
            {("adamw", 0, False), ("sgd", 0.5, True), ("sgd", 0.9, True)},
        ),
        ({"nesterov": [True]}, [0.0, 0.9], {("sgd", 0, False), ("sgd", 0.9, True)}),
    ],
)
def test_momentum_is_only_searched_where_it_has_an_effect(declared, momenta, expected):
    @tb.ALGORITHMS.register("mine")
    class Mine(tb.ALGORITHMS["dsgd"].component):
        search_space = declared

    trials = suite_of("mine", momentum=momenta).tuning
    specs = [trial.spec for trial in trials]
    assert {(s.optimizer["name"], s.momentum, s.nesterov) for s in specs} == expected
    grid = trials[0].space
    for best in (run.trial for run in trials):
        assert len(draw(grid, range(8, 12), best, 0.5)) == 4
        if not best.get("momentum"):
            assert "momentum" not in grid.edges(best, 4)


@pytest.mark.parametrize("word", ["search", "best"])
def test_a_box_tries_each_of_its_trials_with_each_k(word, make_record):
    method = {"algorithm": "teleportation", "active": word}
    source = copy.deepcopy(SOURCE) | {"method": [method]}
    source["run"]["rounds"] = 10
    source["tune"]["stages"] = 2
    suite = tb.Suite.from_source("k", source)
    records = {}
    for stage in range(2):
        runs = tuning_stages(suite, records)[stage]
        assert sorted(run.spec.active for run in runs) == [1] * 4 + [2] * 4 + [4] * 4
        for run in runs:
            gap = abs(run.spec.active - 2) + run.spec.lr
            records[run.id] = make_record(run.spec, objective_gap=gap)
    lowest = min(record.spec["lr"] for record in records.values())
    reported = {(r.spec.active, r.spec.lr, r.spec.share) for r in tuned_runs(suite, records)}
    assert reported == {(2, lowest, None)}
