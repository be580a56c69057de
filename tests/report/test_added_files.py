"""The tables and figures of a suite get along with those that its report adds by itself."""

from pathlib import Path

import pytest

import teleport_bench as tb
from teleport_bench.report.build import build, result_sentence, terminal_summary

RUN = {"nodes": 4, "problem": {"name": "quadratic", "dim": 3}, "rounds": 4}
TUNE = {"lr": [0.05, 0.1], "seeds": [100], "extend": 0, "metric": "objective_gap"}
BASE = {"title": "T", "run": RUN, "grid": {"seed": [0, 1]}, "tune": TUNE}
BASE["method"] = [{"algorithm": "dsgd"}, {"algorithm": "allreduce"}]
CLAIM = {"name": "a", "text": "A", "source": "assumed", "metric": "objective_gap"}
CLAIM |= {"better": "All-reduce SGD", "than": "D-SGD"}
BY_NETWORK = CLAIM | {"kind": "time_to", "values": [1.0], "x": "time", "networks": {"tau": [1, 2]}}


def table(name):
    return {"name": name, "values": ["objective_gap"]}


def tables_of(source):
    files = build(tb.Suite.from_source("s", source), {})[1]
    return [Path(path).stem for path in files if path.endswith(".md")]


@pytest.mark.parametrize(
    "keys",
    [
        {"claim": [BY_NETWORK]},
        {"tune": TUNE | {"momentum": [0.0, 0.5]}},
        {"tune": TUNE | {"trials": 2, "strategy": "box", "declared": False}},
    ],
)
def test_a_table_named_like_an_added_one_replaces_none(keys):
    added = tables_of(BASE | keys)
    assert len(tables_of(BASE | keys | {"table": [*map(table, added)]})) == 2 * len(added)


def test_a_claim_named_like_a_table_of_another_replaces_none():
    def count_tables(name):
        return len(tables_of(BASE | {"claim": [BY_NETWORK, CLAIM | {"name": name}]}))

    assert count_tables("a-networks") == count_tables("b")


def test_without_claims_a_table_may_have_their_name(tmp_path):
    source = {"title": "T", "run": RUN | {"lr": 0.1}, "method": BASE["method"]}
    source["run"] |= {"problem": RUN["problem"] | {"draw_optimum": False}}
    suite = tb.Suite.from_source("s", source | {"table": [table("claims")]})
    tables = [tb.run_suite(suite, tmp_path, progress=False).table("claims")]
    assert result_sentence(tables).startswith("D-SGD against ")
    assert result_sentence(tables) in " ".join(terminal_summary("T", tables, 200))


def test_a_profile_may_select_methods_beside_the_search_for_k(tmp_path):
    methods = [{"algorithm": "dsgd"}, {"algorithm": "teleportation", "active": "search"}]
    profile = {"name": "gaps", "metric": "objective_gap", "methods": ["D-SGD", "TELE*"]}
    suite = tb.Suite.from_source("s", BASE | {"method": methods, "profile": [profile]})
    assert {"gaps", "search"} <= tb.run_suite(suite, tmp_path, progress=False).tables.keys()
