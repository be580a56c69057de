"""Maps of the winners, and grids over the network."""

import lzma
import re

import pandas as pd
import pytest

import teleport_bench as tb
from teleport_bench.core.metrics import METRICS
from teleport_bench.report.items import maps
from teleport_bench.report.ranks import shared_ranks
from teleport_bench.report.results import Results
from teleport_bench.report.statistics import Result

SLOW = [{"share": 0.75, "value": "1 s"}, {"share": 0.25, "value": "3 s"}]
MAP = {
    "name": "winners",
    "metric": "objective_gap_rows",
    "columns": ["network.latency"],
    "rows": ["network.compute"],
    "focus": "All-reduce SGD",
    "against": "D-SGD",
    "rename": {"75% 1 s, 25% 3 s": "one is slow"},
}
SUITE = {
    "title": "Four networks",
    "network": {"all_reduce": "ring"},
    "run": {
        "nodes": 4,
        "rounds": "42 s",
        "lr": 0.3,
        "problem": {
            "name": "quadratic",
            "dim": 4,
            "zeta2": 10.0,
            "sigma2": 0.0,
            "draw_optimum": False,
        },
        "metrics": ["objective_gap_rows"],
    },
    "grid": {"network.latency": [3.0, 0.0], "network.compute": ["1 s", SLOW], "seed": [0, 1, 2]},
    "method": [{"algorithm": "dsgd"}, {"algorithm": "allreduce"}],
    "map": [MAP],
}


def suite(**changes):
    return tb.Suite.from_source("four", SUITE | changes)


def test_each_network_of_a_grid_pays_for_its_own_rounds():
    rounds = {
        (
            run.label,
            run.settings["network.latency"],
            run.settings["network.compute"],
        ): run.spec.rounds
        for run in suite().planned()
    }
    slow = "75% 1 s, 25% 3 s"
    # a gossip takes one latency, and an all-reduce on a ring of 4 nodes takes 6
    assert rounds == {
        ("D-SGD", 3.0, "1 s"): 10,
        ("D-SGD", 3.0, slow): 7,
        ("D-SGD", 0.0, "1 s"): 42,
        ("D-SGD", 0.0, slow): 14,
        ("All-reduce SGD", 3.0, "1 s"): 2,
        ("All-reduce SGD", 3.0, slow): 2,
        ("All-reduce SGD", 0.0, "1 s"): 42,
        ("All-reduce SGD", 0.0, slow): 14,
    }


def test_a_point_of_the_grid_has_the_runs_of_a_suite_with_that_network():
    tune = {
        "strategy": "box",
        "trials": 2,
        "seeds": [9],
        "metric": "objective_gap",
        "momentum": [0.0, 0.5],
    }
    keys = {"method": [{"algorithm": "dsgd"}, {"algorithm": "swift"}], "tune": tune, "map": []}
    networks = [{"latency": 3.0, "compute": SLOW}, {"latency": 0.5, "compute": "1 s"}]
    varied = suite(**keys, grid={"*": [{"network": network} for network in networks]})
    for network in networks:
        alone = suite(**keys, grid={}, network=SUITE["network"] | network)
        ids = [run.spec.id for run in varied.all_runs() if run.network == network]
        assert ids == [run.spec.id for run in alone.all_runs()]


def test_equal_runs_have_the_time_of_each_network(tmp_path):
    table = {"name": "time", "values": ["time"], "pivot": "network.latency"}
    grid = {"network.latency": [3.0, 0.0], "network.compute": ["1 s"]}
    run = SUITE["run"] | {"rounds": 5}
    one = suite(grid=grid, run=run, method=[{"algorithm": "dsgd"}], map=[], table=[table])
    results = tb.run_suite(one, tmp_path, progress=False)
    assert [cell.summary.mean for cell in results.table("time").rows[0][1:]] == [5, 20]
    assert lzma.decompress((tmp_path / "four/records.jsonl.xz").read_bytes()).count(b"\n") == 1


def test_a_grid_stores_the_content_of_files_of_machines(tmp_path):
    (tmp_path / "machines.csv").write_text("compute\n1\n1\n1\n6\n")
    (tmp_path / "mine.toml").write_text("""title = "Files"
network = { latency = 0.0 }
run = { nodes = 4, rounds = "12 s", lr = 0.1, problem = "quadratic" }
grid = { "network.compute" = ["machines.csv", "2 s"] }
method = [{ algorithm = "dsgd" }]
""")
    loaded = tb.Suite.load(str(tmp_path / "mine.toml"))
    assert [run.spec.rounds for run in loaded.planned()] == [2, 6]
    assert loaded.source["grid"]["network.compute"][0] == [1, 1, 1, 6]


def test_a_map_has_the_winner_of_each_cell_and_grows_by_a_method(tmp_path):
    results = tb.run_suite(suite(), tmp_path, progress=False)
    table = pd.read_csv(tmp_path / "four/tables/winners.csv")
    assert table["network.compute"].tolist() == 4 * ["1 s"] + 4 * ["one is slow"]
    assert table["network.latency"].tolist() == 2 * [3, 3, 0, 0]  # in the order of the grid
    means = results.runs.groupby(["method", "network.compute", "network.latency"])
    expected = means["objective_gap_rows"].mean()
    assert table["score_mean"][2] == pytest.approx(expected["All-reduce SGD", "1 s", 0], rel=1e-4)
    assert table["method"][2:4].tolist() == ["All-reduce SGD", "D-SGD"]
    assert table["rank"][2:4].tolist() == [1, 2]
    svg = results.figure("winners").forms["svg"].decode()
    assert "All-reduce SGD against D-SGD" in svg
    factor = table["advantage"][3].removeprefix("×").split()[0]
    assert f">{factor}× better<" in svg
    assert len(re.findall(r">(?:tied|[\d.e+]+× (?:better|worse))<", svg)) == 4  # one in each cell
    assert "one is slow" in svg

    before = {key: record.made.seconds for key, record in results.records.items()}
    more = suite(method=[*SUITE["method"], {"algorithm": "d2"}])
    after = tb.run_suite(more, tmp_path, progress=False).records
    assert {key: after[key].made.seconds for key in before} == before
    assert len(after) == len(before) + 12


def test_after_a_final_average_the_mean_model_is_scored(tmp_path):
    grid = {"network.latency": [0.0], "network.compute": ["1 s"], "seed": [0, 1]}
    methods = [{"algorithm": "dsgd", "ending": "average"}, {"algorithm": "local_sgd"}]
    both = suite(grid=grid, method=methods, map=[MAP | {"focus": None, "against": None}])
    results = tb.run_suite(both, tmp_path, progress=False)
    scores = {row[0]: row[-1].summary.mean for row in results.table("winners").rows}
    means = results.runs.groupby("method")[["objective_gap", "objective_gap_rows"]].mean()
    assert scores["D-SGD"] == pytest.approx(means["objective_gap"]["D-SGD"])
    assert scores["Local SGD"] == pytest.approx(means["objective_gap_rows"]["Local SGD"])


def test_a_map_without_records_names_no_winner():
    empty = Results.of(suite(), {})
    assert b"runs are missing" in maps.content(empty, empty.suite.spec.map[0]).draw().forms["svg"]


def test_methods_that_the_seeds_cannot_tell_apart_share_a_rank():
    scores = {
        "worse": [0.69, 0.79, 0.89],
        "best": [0.7, 0.8, 0.9],
        "lucky": [0.9, 0.6, 0.891],
    }
    results = {label: [*map(Result, values)] for label, values in scores.items()}
    results["diverged"] = [Result(0.99), Result(0.99), Result(-float("inf"), censored=True)]
    ranks = shared_ranks(results, METRICS["test_accuracy"])
    assert list(ranks.items()) == [("best", 1), ("lucky", 1), ("worse", 3), ("diverged", 4)]


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"map": [MAP | {"focus": "DSGD"}]}, "no method of the map has the label 'DSGD'"),
        ({"map": [MAP | {"against": "All-reduce SGD"}]}, "needs another method"),
        ({"map": [MAP | {"rows": ["network.latency"]}]}, "each setting once"),
        ({"map": [MAP | {"rows": ["network.computer"]}]}, "did you mean 'network.compute'"),
        ({"method": [{"algorithm": "dsgd", "seed": 0}, {"algorithm": "allreduce"}]}, "same seeds"),
        ({"network": {"latency": 1.0}}, r"\[grid\] varies network.latency"),
        ({"grid": SUITE["grid"] | {"network.latency": [-1.0]}}, "latency"),
        ({"grid": SUITE["grid"] | {"network.uplod": [1.0]}}, "did you mean 'upload'"),
        ({"grid": {"network": ["home"]}}, '"network.name"'),
        ({"method": [{"algorithm": "dsgd", "network": {"latency": 1.0}}]}, "same machines"),
        ({"method": [{"algorithm": "dsgd", "grid": {"network.latency": [1.0]}}]}, "same machines"),
    ],
)
def test_mistakes(changes, message):
    with pytest.raises(tb.UserError, match=message):
        suite(**changes)


def test_with_one_seed_the_values_decide_and_the_map_says_so(tmp_path):
    values = {"a": 1e-9, "b": 1e-9, "c": 0.5, "d": 0.8}
    results = {label: [Result(value)] for label, value in values.items()}
    assert shared_ranks(results, METRICS["objective_gap"]) == {"a": 1, "b": 1, "c": 3, "d": 4}

    one = suite(grid={"network.latency": [0.0], "network.compute": ["1 s"]})
    table = tb.run_suite(one, tmp_path, progress=False).table("winners")
    assert [row[table.keys.index("rank")] for row in table.rows] == [1, 2]
    assert maps.ONE_SEED in table.notes
    picture = (tmp_path / "four/figures/winners.svg").read_text("utf-8")
    assert "With one seed" in picture
    assert "tied<" not in picture
