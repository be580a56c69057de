"""A folder keeps its results when a default changes, and `run` names the line that keeps them."""

import copy
import json

import pytest

import teleport_bench as tb
from teleport_bench.suite.stored import from_json, to_json

pytestmark = pytest.mark.usefixtures("undrawn")

RUN = {"nodes": 8, "rounds": 6, "lr": 0.1, "problem": {"name": "quadratic", "draw_optimum": True}}
SUITE = {"name": "s", "title": "S", "run": RUN, "method": [{"algorithm": "allreduce"}]}
MACHINES = {"compute": 0.01, "latency": 0.02}
TIMED = {"table": [{"name": "t", "values": ["time"]}]}
TOKENS = {"method": [{"algorithm": "teleportation", "active": 4}]}
MLP = {"name": "classification", "model": "mlp", "data": "digits"}
LISTED = {"name": "by_class", "classes": [[0, 8, 9], *([label] for label in range(1, 8))]}
TUNE = {"trials": 4, "seeds": [100, 101, 102], "metric": "objective_gap"}
TUNE["lr"] = {"low": 0.01, "high": 1.0}

CASES = {
    "add draw_optimum = false to the problem 'quadratic'": (
        {"run": RUN | {"problem": "quadratic"}},
        {"run": RUN | {"problem": {"name": "quadratic", "draw_optimum": False}}},
    ),
    'add all_reduce = "ring" to [network]': (
        {"run": RUN | {"rounds": "2 s"}, "network": MACHINES},
        {"network": MACHINES | {"all_reduce": "ring"}},
    ),
    'add form = "simple" to [network]': (TOKENS | TIMED, {"network": {"form": "simple"}}),
    'write "wide_area-v1" in place of "wide_area"': (
        {"run": RUN | {"rounds": "2 s"}, "network": {"name": "wide_area", "compute": 0.01}},
        {"network": {"name": "wide_area-v1", "compute": 0.01}},
    ),
    'add strategy = "box" to [tune]': (
        {"run": {key: RUN[key] for key in RUN if key != "lr"}, "tune": TUNE},
        {"tune": TUNE | {"strategy": "box"}},
    ),
    "add exchange = \"locked\" to the algorithm 'ad_psgd_async'": (
        {"method": [{"algorithm": "ad_psgd_async"}]},
        {"method": [{"algorithm": {"name": "ad_psgd_async", "exchange": "locked"}}]},
    ),
    "add hidden_only = false to the optimizer 'muon'": (
        {"run": RUN | {"problem": MLP, "optimizer": "muon"}},
        {"run": RUN | {"problem": MLP, "optimizer": {"name": "muon", "hidden_only": False}}},
    ),
    "add equal_shards = true to the partition 'by_class'": (
        {"run": RUN | {"problem": MLP | {"partition": LISTED}}},
        {"run": RUN | {"problem": MLP | {"partition": LISTED | {"equal_shards": True}}}},
    ),
}
"""By the instruction: the keys of a suite of 0.7.0, and those that the instruction changes."""


def run(suite, out):
    return tb.run_suite(copy.deepcopy(suite), out, compile="off", progress=False)


def as_format_1(folder, keys):
    """Turn a folder into one that 0.7.0 has written for a suite that lacks some defaults."""
    path = folder / "suite.json"
    content = json.loads(path.read_text())
    source = {key: value for key, value in keys.items() if key != "name"}
    if "tune" in keys:  # its search spaces are stored
        source = content["suite"]
        del source["tune"]["strategy"]
    old = {"name": "s", "suite": source, "lengths": content.get("lengths", {})}
    path.write_text(json.dumps(old))


def numbers(results):
    frame = results.runs.select_dtypes("number").drop(columns="round_time", errors="ignore")
    return frame.to_json(), [results.table(t.name).markdown() for t in results.suite.spec.table]


@pytest.mark.parametrize("instruction", CASES)
def test_a_folder_of_an_earlier_default_keeps_its_results(instruction, tmp_path):
    unchanged = SUITE | CASES[instruction][0]
    upgraded = unchanged | CASES[instruction][1]
    expected = numbers(run(upgraded, tmp_path))
    as_format_1(tmp_path / "s", unchanged)
    records = (tmp_path / "s/records.jsonl.xz").read_bytes()

    assert numbers(tb.load_results(tmp_path / "s")) == expected
    with pytest.raises(tb.UserError, match="To start anew") as refusal:
        run(unchanged, tmp_path)
    assert f"To keep them, {instruction}. " in str(refusal.value)
    assert numbers(run(upgraded, tmp_path)) == expected
    assert numbers(tb.load_results(tmp_path / "s")) == expected
    assert (tmp_path / "s/records.jsonl.xz").read_bytes() == records
    assert numbers(run(unchanged, tmp_path / "anew")) != expected


@pytest.mark.filterwarnings("ignore:.*Tuning algorithm.compressor")
def test_a_search_whose_spaces_have_grown_does_not_start_anew(tmp_path):
    keys = {
        "run": {key: RUN[key] for key in RUN if key != "lr"},
        "tune": TUNE | {"strategy": "box"},
    }
    suite = SUITE | keys | {"method": [{"algorithm": "choco_sgd"}]}
    run(suite, tmp_path)
    as_format_1(tmp_path / "s", suite)
    stored = json.loads((path := tmp_path / "s/suite.json").read_text())
    del stored["suite"]["method"][0]["tune"]["algorithm.compressor"]
    path.write_text(json.dumps(stored))
    with pytest.raises(tb.UserError, match="give that folder to `run`"):
        run(suite, tmp_path)


@pytest.mark.parametrize("problem", [RUN["problem"], MLP | {"partition": "by_class"}])
def test_a_default_without_effect_does_not_stop_a_run(problem, tmp_path):
    suite = SUITE | TIMED | {"method": [{"algorithm": "dsgd"}], "run": RUN | {"problem": problem}}
    expected = numbers(run(suite, tmp_path))
    as_format_1(tmp_path / "s", suite)
    assert numbers(run(suite, tmp_path)) == expected


def test_any_later_change_of_a_default_needs_no_code():
    written = {"title": "S", "run": RUN | {"topology": "tree"}, "method": [{"algorithm": "dsgd"}]}
    stored = json.loads(to_json(tb.Suite.from_source("s", written)))
    stored["defaults"]["run"]["momentum"] = 0.5
    stored["defaults"]["topology 'tree'"]["branching"] = 3
    stored["defaults"]["schedule 'constant'"]["warmup"] = 2  # which the suite does not name
    suite = from_json(to_json(from_json(json.dumps(stored))))
    spec = suite.planned()[0].spec
    assert (spec.momentum, spec.topology["branching"], spec.schedule["warmup"]) == (0.5, 3, 2)
    assert tb.Suite.from_source("s", written).planned()[0].spec.momentum == 0


def test_a_later_format_asks_for_an_upgrade():
    with pytest.raises(tb.UserError, match=r"format 99.*upgrade teleport-bench"):
        from_json(json.dumps({"format": 99}))


def test_discarding_gradients_does_not_win_on_the_default_quadratic():
    @tb.ALGORITHMS.register("shrinks")
    class Shrinks(tb.Algorithm):
        def step(self, state, r):
            return state | {"x": r.combine((0.5, state["x"]), (0.0, r.gradient(state["x"])))}

    shared = {"nodes": 8, "problem": "quadratic", "lr": 0.1, "rounds": 200}
    specs = [tb.RunSpec(algorithm=name, **shared) for name in ("dsgd", "shrinks")]
    dsgd, shrinks = (record.final("objective_gap") for record in tb.run_fleet(specs, "cpu"))
    assert dsgd < shrinks / 10


def test_an_all_reduce_on_ones_own_network_pays_two_latencies():
    spec = tb.RunSpec(algorithm="allreduce", nodes=64, problem="quadratic", lr=0.1, rounds=1)
    assert tb.simulate(spec, tb.Network(**MACHINES), [1]).time[0] == pytest.approx(0.01 + 2 * 0.02)


def test_a_folder_keeps_the_choices_from_before_lists_were_extended(tmp_path):
    tune = {"lr": [0.001, 0.002], "seeds": [100], "metric": "objective_gap"}
    keys = SUITE | {"run": {key: RUN[key] for key in RUN if key != "lr"}, "tune": tune}
    earlier = {"tune": tune | {"extend": 0, "margin": 0}}
    before = run(keys | earlier, tmp_path)
    path = tmp_path / "s" / "suite.json"
    content = json.loads(path.read_text())
    content["suite"]["tune"] = tune
    content["defaults"]["tune"]["extend"] = 0
    del content["defaults"]["tune"]["margin"], content["choices"]
    path.write_text(json.dumps(content))

    assert run(keys, tmp_path).records == before.records
    more_seeds = {"grid": {"seed": [0, 1]}}
    with pytest.raises(tb.UserError, match=r"add extend = 0 to \[tune\], and add margin = 0"):
        run(keys | more_seeds, tmp_path)
    after = run(keys | earlier | more_seeds, tmp_path)
    assert (after.folder, after.runs.lr.tolist()) == (path.parent, [0.002, 0.002])


def test_a_folder_from_before_runners_up_were_run_trains_nothing_new(tmp_path):
    rates = [i / 20 for i in range(1, 21)]  # so close that noisy seeds disagree
    tune = {"lr": rates, "seeds": [100, 101, 102], "metric": "objective_gap", "extend": 0}
    noisy = {"name": "quadratic", "dim": 2, "sigma2": 10.0}
    keys = SUITE | {"run": {"nodes": 2, "rounds": 6, "problem": noisy}, "tune": tune}
    before = run(keys | {"tune": tune | {"runners_up": False}}, tmp_path)
    path = tmp_path / "s" / "suite.json"
    content = json.loads(path.read_text())
    content["suite"]["tune"] = tune
    content["defaults"]["tune"]["runners_up"] = False
    del content["choices"]
    path.write_text(json.dumps(content))

    assert run(keys, tmp_path).records == before.records
    assert set(run(keys, tmp_path / "anew").records) > set(before.records)
    with pytest.raises(tb.UserError, match=r"add runners_up = false to \[tune\]"):
        run(keys | {"grid": {"seed": [0, 1]}}, tmp_path)
