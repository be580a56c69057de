"""Tables and claims only compare runs with the same problem, n and budget, as pandas finds them."""

import itertools
import random
import re

import numpy as np
import pandas as pd
import pytest
from scipy import stats

import teleport_bench as tb
from teleport_bench.report.build import result_sentence, warnings_on
from teleport_bench.report.items.claims import judge_all
from teleport_bench.report.items.panels import arrange
from teleport_bench.report.items.tables import build_table
from teleport_bench.report.results import Results
from teleport_bench.report.table import Difference, Stat

GAP = "objective_gap"
A = {"algorithm": "teleportation", "active": 2, "label": "A"}
B = {"algorithm": "dsgd", "label": "B"}
TABLE = {"name": "t", "values": [GAP], "difference": ["A", "B"], "best": "bold"}
CLAIM = {"name": "c", "text": "A wins.", "source": "assumed", "metric": GAP, "min_seeds": 2}
CLAIM |= {"better": "A", "than": "B"}
DIGITS = {"name": "classification", "model": "logistic", "data": "digits"}
TASK = ["problem.dim", "nodes", "rounds"]


def score(spec):
    return random.Random(spec.id).uniform(1, 2)


@pytest.fixture
def results(make_record):
    def results(methods=(A, B), table=None, grid=None, score=score, **keys):
        source = {"title": "T", "method": [*methods], "table": [TABLE | (table or {})]}
        source["run"] = {"problem": {"name": "quadratic", "dim": 2}, "nodes": 4}
        source["run"] |= {"lr": 0.1, "rounds": 4}
        source["grid"] = {"seed": [0, 1, 2]} | (grid or {})
        suite = tb.Suite.from_source("t", source | keys)
        specs = [run.spec for run in suite.planned()]
        return Results.of(suite, {s.id: make_record(s, **{GAP: score(s)}) for s in specs})

    return results


def table_of(results):
    return build_table(results, results.suite.spec.table[0])


def cells_of(table, kind):
    return [cell for row in table.rows for cell in row if isinstance(cell, kind)]


def random_method(rng, method, budgets):
    """Return a method with some values of each setting, and a row for each of its runs."""
    values = {"problem.dim": [2, 3], "nodes": [4, 8], "rounds": budgets}
    values |= {"topology": ["ring", "star"]} if method["algorithm"] != "allreduce" else {}
    grid = {key: rng.sample(of, rng.choice([1, 2, 2])) for key, of in values.items()}
    grid["seed"] = [*range(rng.choice([2, 3]))]
    runs = pd.DataFrame(itertools.product(*grid.values()), columns=[*grid])

    def gap(run):
        problem = {"name": "quadratic", "dim": run.pop("problem.dim")}
        own = {key: method[key] for key in method if key != "label"}
        return score(tb.RunSpec(**run, **own, problem=problem, lr=0.1))

    runs = runs.assign(gap=[*map(gap, runs.to_dict("records"))], method=method["label"])
    runs["mean"] = runs.groupby([*values]).gap.transform("mean")
    return method | {"grid": grid}, runs


def ratios_of(a, b, on):
    """Return the geometric mean, its interval and the count of seeds, for each pair."""
    ratios = []
    for _, pair in a.merge(b, on=[*on, "seed"]).groupby(["mean_x", "mean_y"]):
        low, high = stats.ttest_rel(np.log(pair.gap_x), np.log(pair.gap_y)).confidence_interval()
        ratios.append((*np.exp([(low + high) / 2, low, high]), len(pair)))
    return np.array(sorted(ratios))


@pytest.mark.parametrize("seed", range(40))
def test_cells_pairs_and_counts_of_a_random_grid_are_those_of_pandas(results, seed):
    rng = random.Random(seed)
    budgets = rng.choice([[2, 4], ["2 epochs", "4 epochs"]])
    first, a = random_method(rng, A, budgets)
    second, b = random_method(rng, B | {"algorithm": rng.choice(["dsgd", "allreduce"])}, budgets)
    pivot = rng.choice([None, *TASK[:2]])
    table = table_of(results([first, second], {"pivot": pivot, "format": "{:.9f}"}))

    runs = pd.concat([a, b])
    cells = runs.groupby("mean").gap.agg(["mean", "std", "count"])
    shown = sorted((c.summary.mean, c.summary.std, c.summary.n) for c in cells_of(table, Stat))
    np.testing.assert_allclose(shown, cells)
    counts = re.findall(r"\d", table.notes[0])
    assert counts == sorted({*map(str, cells["count"])})

    varied = [{key for key in side if side[key].nunique() > 1} for side in (a, b)]
    on = [*TASK[:2], *{"rounds"} & (varied[0] | varied[1]), *{"topology"} & varied[0] & varied[1]]
    expected = ratios_of(a, b, on)
    shown = sorted((c.mean, c.low, c.high, c.n) for c in cells_of(table, Difference))
    np.testing.assert_allclose(shown, expected)
    assert bool(table.warnings) == (not len(expected))

    contests = runs.groupby(on)["mean"].agg(["min", "nunique"])
    bold = sorted(table.rows[r][i].summary.mean for r, i in table.bold)
    assert bold == pytest.approx(sorted(contests["min"][contests["nunique"] > 1]))

    # The settings that one of its methods varies split a claim into cases.
    by = {"topology"} & (varied[0] | varied[1]) & {*b}
    if len(expected := ratios_of(b, a, {*on, *by})):
        (verdict,) = judge_all(results([first, second], claim=[CLAIM]))
        tested = [case.comparison for case in verdict.cases]
        np.testing.assert_allclose(sorted((c.effect, c.low, c.high, c.n) for c in tested), expected)


@pytest.mark.parametrize(
    ("budgets", "equal"), [(["2 epochs", "4 epochs"], "rounds"), ([2, 4], "epochs")]
)
def test_a_budget_is_shown_and_selected_as_it_was_written(results, budgets, equal):
    keys = {"grid": {"rounds": budgets}, "equal": equal}
    figure = {"name": "f", "y": GAP, "columns": "rounds"}
    data = results(table={"pivot": "rounds"}, figure=[figure], claim=[CLAIM], **keys)
    heading = "budget" if isinstance(budgets[0], str) else "T"
    assert table_of(data).columns[1:] == [f"{heading} = {budget}" for budget in budgets]
    assert [case.settings["rounds"] for case in judge_all(data)[0].cases] == budgets
    assert [p.at["rounds"] for p in arrange(data, data.suite.spec.figure[0]).panels] == budgets
    second = table_of(results(table={"where": {"rounds": budgets[1]}}, **keys))
    assert cells_of(second, Difference) == cells_of(table_of(data), Difference)[1:]


@pytest.mark.parametrize("layout", [{}, {"pivot": "active"}, {"rows": ["active"]}])
def test_a_method_without_active_nodes_is_compared_with_each_k(results, layout):
    first = {"algorithm": "teleportation", "label": "A", "grid": {"active": [1, 2]}}
    table = table_of(results([first, B], layout, {"nodes": [4, 8]}))
    assert len({cell.mean for cell in cells_of(table, Difference)}) == 4


@pytest.mark.parametrize("difference", [["A", "B"], ["B", "A"]])
def test_a_difference_from_all_reduce_stands_in_the_block_of_each_graph(results, difference):
    methods = [A | {"grid": {"topology": ["ring", "star"]}}, B | {"algorithm": "allreduce"}]
    table = table_of(results(methods, {"rows": ["topology"], "difference": difference}))
    assert [row[0] for row in table.rows if row[1] == "ratio"] == ["ring", "star"]


@pytest.mark.parametrize("layout", [{"pivot": "nodes"}, {}])
def test_methods_with_budgets_of_their_own_only_compete_on_request(results, layout):
    methods = [A | {"rounds": 9}, B]
    assert len(table_of(results(methods, layout)).bold) == 1
    assert not table_of(results(methods, layout | {"difference": []})).bold


def test_methods_without_a_pair_get_a_warning_and_no_verdict(results):
    data = results([A | {"nodes": 8}, B], claim=[CLAIM])
    table = table_of(data)
    assert "no difference between A and B" in warnings_on(data.suite, [table])[0]
    assert not any("paired" in note for note in table.notes)
    assert judge_all(data)[0].verdict == "not tested"
    assert any("cannot be tested" in note for note in data.suite.notes())


def test_each_of_several_methods_is_compared_with_the_last(results):
    methods = [A | {"label": "A, k=2"}, A | {"label": "A, k=n", "active": "all"}, B]
    table = table_of(results(methods, {"difference": ["A, k=2", "A, k=n", "B"]}))
    assert [row[0] for row in table.rows[3:]] == ["ratio, k=2", "ratio, k=n"]
    assert table.rows[3][1] == table_of(results()).rows[2][1]


def test_a_value_of_zero_gives_a_row_that_is_called_a_difference(results):
    table = table_of(results(score=lambda spec: float(spec.n_active == 4)))
    assert (table.rows[2][0], table.rows[2][1].mean) == ("difference", -1)
    assert "A minus B" in table.notes[1]


def test_the_result_says_who_leads_where(results):
    def gap(spec):
        factors = {("ring", 4): 0.5, ("ring", 8): 0.5, ("star", 4): 1, ("star", 8): 2}
        return factors[spec.topology["name"], spec.nodes] if spec.n_active == 2 else 1.0

    grid = {"topology": ["ring", "star"], "nodes": [4, 8]}
    table = table_of(results(table={"pivot": "nodes"}, grid=grid, score=gap))
    assert result_sentence([table]) == (
        "A leads B in 2 of 4 comparisons (ring), trails in 1 (star, n = 8) and is tied in 1."
    )
    assert "Active nodes: A has k = 2." in table.notes


def test_the_graph_is_named_unless_the_table_asks_for_what_varies_with_it(results):
    grid = {"*": [{"topology": "ring", "momentum": 0.5}, {"topology": "star", "momentum": 0.9}]}
    assert table_of(results(grid=grid)).keys[0] == "topology"
    assert table_of(results(grid=grid, table={"rename": {"momentum": "m"}})).columns[0] == "m"


@pytest.mark.parametrize("layout", [{}, {"difference": []}])
def test_a_label_names_a_data_set_and_changes_no_id(results, layout):
    def with_data(first):
        points = [{"data": first, "batch_size": 8}, {"data": "mnist5k", "batch_size": 4}]
        grid = {"*": [{"problem": DIGITS | point} for point in points]}
        return results(table=layout | {"values": ["consensus"]}, grid=grid)

    plain, labelled = with_data("digits"), with_data({"name": "digits", "label": "UCI"})
    assert plain.records.keys() == labelled.records.keys()
    assert "UCI" in table_of(labelled).markdown()
    assert table_of(labelled).csv() == table_of(plain).csv()
    with pytest.raises(tb.UserError, match="label of a data set"):
        with_data({"name": "digits", "label": 3})
