"""The choice of k: the search within 2T rounds, and separate runs of every k."""

from __future__ import annotations

import json
import math
import tomllib

import pytest

from teleport_bench import Suite
from teleport_bench.analysis.tune import choose, step_sizes
from teleport_bench.core.errors import UserError
from teleport_bench.record import Store
from teleport_bench.report.items import search
from teleport_bench.search.active_nodes import candidate_settings

pytestmark = pytest.mark.usefixtures("undrawn")

SEARCH = """\
title = "A search"

[run]
rounds = 70
topology = "ring"
problem = { name = "quadratic", dim = 5 }

[grid]
nodes = [5, 9]
seed = [0, 1]

[[method]]
algorithm = "dsgd"

[[method]]
algorithm = "teleportation"
active = "search"

[[method]]
algorithm = "teleportation"
active = 2

[tune]
lr = [0.05, 0.1]
seeds = [100, 101]
extend = 0
metric = "objective_gap"

[[table]]
name = "gap"
values = ["objective_gap"]
pivot = "nodes"

[small.run]
rounds = 8

[small.grid]
nodes = [5]
"""


def make(**changes) -> Suite:
    return Suite.from_source("searching", tomllib.loads(SEARCH) | changes)


def test_the_candidates_are_those_of_lemma_1_and_n():
    assert [c["active"] for c in candidate_settings(25, "search")] == [1, 2, 4, 8, 25]
    assert [c["active"] for c in candidate_settings(100, "search")] == [1, 2, 4, 8, 16, 32, 100]
    for n in range(1, 140):
        found = candidate_settings(n, "search")
        lemma = [2**j for j in range(math.floor(math.log2(n + 1)))]
        assert [c["active"] for c in found] == sorted({*lemma, n}), n
        assert all(any(best / 4 < k <= best for k in lemma) for best in range(1, n)), n
        powers = [2**j for j in range(n.bit_length())]
        assert [c["active"] for c in candidate_settings(n, "best")] == sorted({*powers, n}), n
        shares = [(c["share"]["first"], c["active"], c["share"]["among"]) for c in found[:-1]]
        assert "share" not in found[-1]
        taken = [node for first, k, _ in shares for node in range(first, first + k)]
        assert taken == list(range(len(taken))), n  # disjoint, without a gap
        assert all(among == len(taken) <= n for *_, among in shares), n


def test_a_graph_that_does_not_exist_on_n_nodes_ends_the_search_with_a_power_of_two():
    cubic = {"name": "random_regular", "degree": 3}
    suite = make(method=[{"algorithm": "teleportation", "active": "search", "topology": cubic}])
    assert {run.spec.active for run in suite.tuning if run.spec.nodes == 9} == {1, 2, 4, 8}
    assert any("k = 9 is not tried" in note for note in suite.notes())


def test_the_candidates_can_end_with_a_power_of_two():
    *shared, largest = candidate_settings(25, "search", largest=16)
    assert [c["share"] for c in shared] == [{"first": k - 1, "among": 15} for k in (1, 2, 4, 8)]
    assert largest == {"active": 16}


@pytest.fixture
def records(make_record):
    """Make records of all tuning runs from a function (k, lr, seed) -> score or status."""

    def records(suite, score):
        made = {}
        for run in suite.tuning:
            value = score(run.spec.n_active, run.spec.lr, run.spec.seed)
            finals = {} if isinstance(value, str) else {"objective_gap": value}
            status = value if isinstance(value, str) else "finished"
            made[run.spec.id] = make_record(run.spec, status, **finals)
        return made

    return records


def searched(suite):
    return next(cell for cell, label, s in suite.cells() if "searched" in label and s.nodes == 9)


def test_the_best_pair_of_k_and_step_size_is_chosen(records):
    suite = make()
    scores = {(4, 0.1): 1.0, (9, 0.05): 0.5}
    found = choose(suite, records(suite, lambda k, lr, _: scores.get((k, lr), 2.0)))
    choice = found[searched(suite)]
    assert (choice.active, choice.lr) == (9, 0.05)
    assert choice.scores == {0.05: 0.5, 0.1: 1.0}  # the best of any k
    assert choice.by_active[4] == {0.05: 2.0, 0.1: 1.0}
    fixed = [c for cell, c in found.items() if "searched" not in cell]
    assert {(c.active, c.lr) for c in fixed} == {(None, 0.05)}
    reported = suite.reported(step_sizes(found))
    mine = {(r.spec.n_active, r.spec.lr) for r in reported if r.cell == searched(suite)}
    assert mine == {(9, 0.05)}
    assert all(r.spec.share is None for r in reported)


def test_ties_go_to_the_smaller_k_and_then_to_the_smaller_step_size(records):
    suite = make()
    choice = choose(suite, records(suite, lambda k, *_: 1.0 if k in (2, 4) else 3.0))
    assert (choice[searched(suite)].active, choice[searched(suite)].lr) == (2, 0.05)


def test_a_diverged_k_is_only_excluded_at_that_step_size(records):
    suite = make()
    bad = {(9, 0.1, 101): "diverged"}
    made = records(suite, lambda k, lr, s: bad.get((k, lr, s), 1 / k + (lr == 0.05)))
    choice = choose(suite, made)[searched(suite)]
    assert (choice.active, choice.lr) == (4, 0.1)
    assert choice.by_active[9] == {0.05: 1 / 9 + 1, 0.1: None}
    assert choice.failures == {}


def test_runs_that_reach_their_target_sooner_are_better(make_record):
    stop = {"metric": "objective_gap", "value": 0.1}
    run = tomllib.loads(SEARCH)["run"] | {"stop": stop}
    tune = tomllib.loads(SEARCH)["tune"] | {"metric": "rounds_to_target"}
    method = [{"algorithm": "dsgd"}]
    suite = make(run=run, tune=tune, method=method, grid={"nodes": [5]})
    reached = {(0.05, 100): 60, (0.05, 101): 60, (0.1, 100): 5, (0.1, 101): None}

    def made(reached):
        return {
            r.spec.id: make_record(r.spec, objective_gap=r.spec.lr).model_copy(
                update={"reached_at": reached[r.spec.lr, r.spec.seed]}
            )
            for r in suite.tuning
        }

    (choice,) = choose(suite, made(reached)).values()
    assert choice.scores == {0.05: 60.0, 0.1: 72.5}  # one of two censored: (5 + 2 x 70) / 2
    assert choice.lr == 0.05
    (none,) = choose(suite, made(dict.fromkeys(reached))).values()
    assert none.scores == {0.05: 140.0, 0.1: 140.0}
    assert none.lr == 0.05  # whose metric is closer to the target


def test_a_suite_can_combine_a_search_with_an_exhaustive_one_and_a_fixed_k():
    methods = [METHOD, METHOD | {"active": "best"}, METHOD | {"active": 1}]
    assert {run.label for run in make(method=methods).planned()} == {
        "TELEPORTATION, k searched",
        "TELEPORTATION, best k",
        "TELEPORTATION, k=1",
    }


def test_a_search_needs_tuning():
    source = tomllib.loads(SEARCH)
    del source["tune"]
    source["run"]["lr"] = 0.1
    with pytest.raises(UserError, match=r'active = "search" needs tuning'):
        Suite.from_source("searching", source)


def test_a_fixed_k_is_not_searched_for():
    assert {r.spec.n_active for r in make(set={"active": 2}, method=[METHOD]).planned()} == {2}
    assert make(set={"active": 2}, method=[METHOD]).exhaustive is None


METHOD = {"algorithm": "teleportation", "active": "search"}


@pytest.fixture(scope="module")
def tuned(tmp_path_factory, bench):
    """The folder of a suite that was tuned by the search and by separate runs of every k."""
    folder = tmp_path_factory.mktemp("tuned")
    (folder / "searching.toml").write_text(SEARCH)
    done = bench(
        *("tune", folder / "searching.toml", "--out", folder / "out"),
        *("--device", "cpu", "--exhaustive"),
    )
    assert done.code == 0, done.err
    return folder, done


def test_tune_only_makes_the_tuning_runs(tuned):
    folder, done = tuned
    assert "Learning rates" in done.out
    assert "The search for k within 2T rounds" in done.out
    assert "missing" not in done.out
    records = Store(folder / "out/searching").every()
    assert {record.spec["seed"] for record in records} == {100, 101}


def test_the_search_takes_2t_rounds_and_separate_runs_take_m_plus_1_times_t(tuned):
    folder, _ = tuned
    found = json.loads((folder / "out/searching/search.json").read_text())
    by_n = {f["nodes"]: f for f in found}
    assert [by_n[n]["rounds"] for n in (5, 9)] == [140, 140]
    assert [by_n[n]["alone_rounds"] for n in (5, 9)] == [3 * 70, 4 * 70]
    assert [by_n[n]["most_active"] for n in (5, 9)] == [5, 9]
    for f in found:
        assert set(f["alone"]) >= set(f["scores"])  # with 5 nodes, k = 4 only runs alone
        largest = max(f["scores"], key=int)
        assert f["alone"][largest] == f["scores"][largest]  # it is alone in both
        assert f["alone"]["1"] != f["scores"]["1"]


def test_run_does_not_repeat_the_runs_of_tune(tuned, bench):
    folder, _ = tuned
    where = (folder / "searching.toml", "--out", folder / "out", "--device", "cpu")
    before = dict(Store(folder / "out/searching").read())
    done = bench("run", *where)
    assert done.code == 0, done.err
    after = dict(Store(folder / "out/searching").read())
    assert after.items() >= before.items()
    assert {after[key].spec["seed"] for key in after.keys() - before.keys()} == {0, 1}
    page = (folder / "out/searching/index.html").read_text()
    assert "The search for k within 2T rounds" in page
    assert bench("report", folder / "searching.toml", "--out", folder / "out", "--check").code == 0


def test_tune_without_anything_to_choose_is_refused(bench, write, texts, tmp_path):
    done = bench("tune", write(texts["tiny"]), "--out", tmp_path)
    assert done.code == 2
    assert "has no [tune]" in done.err


def test_two_candidates_at_one_node_are_detected():
    suite = make()
    specs = [r.spec for r in suite.tuning if r.search and r.spec.nodes == 9 and r.spec.seed == 100]
    one = next(s for s in specs if s.n_active == 4)
    clash = one.model_copy(update={"active": 2})
    with pytest.raises(RuntimeError, match="two candidates"):
        search.count_rounds([one, clash])


def test_small_scale_is_the_same_plan_with_other_settings(tmp_path, write, bench):
    path = write(SEARCH, "searching")
    suite = Suite.load(str(path), scale="small")
    assert suite.name == "searching-small"
    assert {r.spec.rounds for r in suite.all_runs()} == {8}
    assert (
        suite.scale_note == "Small scale: rounds = 8 instead of 70; nodes = [5] instead of [5, 9]."
    )
    assert Suite.load(str(path)).scale_note is None
    assert Suite.load(str(path), ["rounds=9"], "small").planned()[0].spec.rounds == 9
    done = bench("run", path, "--scale", "small", "--out", tmp_path / "out", "--device", "cpu")
    assert done.code == 0, done.err
    assert step_sizes(choose(suite, {})) == {}
    assert (tmp_path / "out/searching-small/index.html").exists()
    assert bench("report", path, "--scale", "small", "--out", tmp_path / "out", "--check").code == 0


def test_a_search_without_separate_runs_has_no_regret() -> None:
    found = search.SearchResult("TELEPORTATION", 8, {}, 0.1, {1: 0.5}, 1, 10, 1, 10)
    assert found.regret is None
