"""The verdict accounts for every comparison of the main table, in the terminal and on the page."""

import dataclasses

import pytest
from compared import CLAIM, GAP, TABLE, A, B, results_of, table_of
from pages import Page

from teleport_bench.report.build import build_from, result_sentence, terminal_summary
from teleport_bench.report.items.claims import judge_all

DIGITS = {"name": "classification", "model": "logistic", "data": "digits"}
LEARNING = {"problem": DIGITS, "lr": 0.1, "rounds": 4}
ACCURACY = {"values": ["test_accuracy"], "scale": 100, "pivot": "nodes"}
GRID = {"topology": ["ring", "base-2"], "nodes": [4, 8, 16]}


@pytest.fixture
def results(make_record):
    return lambda *arguments, **keys: results_of(make_record, *arguments, **keys)


def accuracy(spec):
    leads = {"ring": {4: 0.024, 8: 0.05, 16: 0.117}, "base": {4: -0.01, 8: 0.0, 16: "diverged"}}
    lead = leads[spec.topology["name"]][spec.nodes] if spec.n_active == 2 else 0.0
    return lead if isinstance(lead, str) else 0.8 + 0.01 * spec.seed + lead


VERDICT = """A against B:
  ring:    ahead in 3 of 3 cases, by 2.4 to 11.7 points
  Base-2:  behind in 1 of 3 cases, by 1.0 points; no clear difference in 1; A diverged in 1"""


@pytest.mark.parametrize("layout", [{}, {"difference": []}, {"difference": [], "pivot": None}])
def test_each_graph_has_a_line_with_the_size_of_its_leads(results, layout):
    data = results(table=ACCURACY | layout, grid=GRID, score=accuracy, run=LEARNING)
    assert table_of(data).headline == VERDICT


@pytest.mark.parametrize(
    ("own_grid", "heading"),
    [
        ({}, "A against C:"),
        ({"topology": ["ring"]}, "A against C, for ring only:"),
        ({"nodes": [8]}, "A against C, for n = 8 only:"),
        (
            {"topology": ["ring"], "nodes": [8]},
            "A against C, for ring and n = 8 only: ahead by 5.0 points",
        ),
    ],
)
def test_a_pair_that_meets_in_a_part_of_the_table_names_that_part(results, own_grid, heading):
    methods = [A, B, B | {"label": "C", "momentum": 0.5, "grid": own_grid}]
    table = ACCURACY | {"rows": ["topology"], "difference": [["A", "B"], ["A", "C"]]}
    data = results(methods, table, GRID, accuracy, run=LEARNING)
    assert table_of(data).headline.splitlines()[:4] == [*VERDICT.splitlines(), heading]


def test_the_terminal_ends_and_the_page_begins_with_the_first_table_with_a_difference(results):
    plain = {"name": "plain", "values": ["consensus"]}
    claim = CLAIM | {"metric": "test_accuracy"}
    data = results(grid=GRID, score=accuracy, run=LEARNING, table=ACCURACY, claim=[claim])
    source = data.suite.source | {"table": [plain, TABLE | ACCURACY]}
    data = dataclasses.replace(data, suite=type(data.suite).from_source("t", source))
    tables, files = build_from(data)
    lines = result_sentence(tables).splitlines()
    assert lines[0] == "Tested besides the main comparison:"
    assert lines[1].endswith("A wins (test accuracy, mean model).")
    assert lines[2:] == ["", *VERDICT.splitlines()]
    assert terminal_summary("T", tables, 200)[-7:] == [*lines, ""]
    page = " ".join("".join(Page(files["index.html"].decode()).texts).split())
    top, _, below = page.partition(" ".join(VERDICT.split()))
    assert "A wins" not in top + below[:200]  # the claim only comes after the tables
    assert "A wins" in below


def test_claims_come_first_without_a_difference_and_name_graphs_as_a_paper_does(results):
    claim = CLAIM | {"metric": "test_accuracy"}
    layout = ACCURACY | {"difference": []}
    data = results(table=layout, grid=GRID, score=accuracy, run=LEARNING, claim=[claim])
    assert result_sentence(build_from(data)[0]).endswith(f"mean model).\n{VERDICT}")
    names = [case.name for case in judge_all(data)[0].cases]
    assert "n = 4, graph = Base-2, A against B" in names


@pytest.mark.parametrize(
    ("of_a", "of_b", "words"),
    [
        (1.0, 3.0, "ahead by a factor of 3.0"),
        (1250.0, 1.0, "behind by a factor of 1,200"),
        (1.0, "diverged", "B diverged"),
        ("diverged", "diverged", "both diverged"),
        ("failed", 1.0, "A failed"),
        (1.0, None, "runs are missing"),
    ],
)
def test_a_single_comparison_has_one_line(results, of_a, of_b, words):
    table = table_of(results(score=lambda spec: of_a if spec.n_active == 2 else of_b))
    assert table.headline == f"A against B: {words}"
    assert bool(table.bold) == (of_b is not None and (of_a, of_b) != ("diverged",) * 2)


@pytest.mark.parametrize(
    ("rounds", "words", "is_bold"),
    [(40, "B missed the target", False), (120, "ahead by a factor of at least 2.0", True)],
)
def test_a_mean_only_beats_a_bound_that_is_worse(results, rounds, words, is_bold):
    stop = {"metric": GAP, "value": 0.5}
    methods = [A | {"rounds": 200, "stop": stop}, B | {"rounds": rounds, "stop": stop}]
    data = results(methods, {"values": ["rounds_to_target"]})
    reached = {run.id for run in data.runs if run.label == "A"}
    records = {
        key: record.model_copy(update={"reached_at": 60 if key in reached else None})
        for key, record in data.records.items()
    }
    table = table_of(type(data).of(data.suite, records))
    assert table.headline == f"A against B: {words}"
    assert bool(table.bold) == is_bold


def test_of_many_methods_the_best_is_compared_with_each_other(results):
    methods = [B | {"label": f"M{i}", "momentum": i / 10} for i in range(4)]
    gaps = {0.0: 4.0, 0.1: 1.0, 0.2: 1.0, 0.3: 2.0}
    table = table_of(results(methods, {"difference": []}, score=lambda spec: gaps[spec.momentum]))
    assert table.headline.splitlines() == [
        "M2 against the other methods:",
        "  M0:  ahead by a factor of 4.0",
        "  M1:  no clear difference",
        "  M3:  ahead by a factor of 2.0",
    ]


def test_the_graphs_of_a_single_method_are_compared(results):
    def gap(spec):
        return 2.0 if spec.topology["name"] == "ring" else 1.0

    table = table_of(results([B], {"difference": []}, {"topology": ["ring", "base-2"]}, gap))
    assert table.headline == "B (Base-2) against B (ring): ahead by a factor of 2.0"


def test_one_seed_is_named_and_values_that_look_alike_are_a_tie(results):
    table = table_of(results(grid={"seed": [0]}, score=lambda spec: 1 + 1e-9 * spec.n_active))
    assert table.headline == "A against B, with one seed: no clear difference"
