"""Tables and claims only compare runs under the same conditions, as pandas finds them."""

import contextlib
import itertools
import random
import re

import numpy as np
import pandas as pd
import pytest
from compared import CLAIM, GAP, A, B, cells_of, results_of, score, table_of
from scipy import stats

import teleport_bench as tb
from teleport_bench.report.build import warnings_on
from teleport_bench.report.items.claims import judge_all
from teleport_bench.report.items.panels import arrange
from teleport_bench.report.table import Difference, Stat
from teleport_bench.suite.effects import EFFECTS
from teleport_bench.suite.settings import RECORDED, show

DIGITS = {"name": "classification", "model": "logistic", "data": "digits"}

CONDITIONS = {
    "problem.dim": [2, 3],
    "nodes": [4, 8],
    "rounds": [2, 4],
    "stop": [{"metric": "consensus", "value": 0.5}, {"metric": "consensus", "value": 0.25}],
    "message_loss": [0.0, 0.25],
    "noise": [0.0, 0.125],
    "away": [{"share": share, "spell": 2} for share in (0.25, 0.5)],
    "bursts": [{"share": share, "spell": 2} for share in (0.25, 0.5)],
    "byzantine": [{"share": share, "attack": "sign_flip"} for share in (0.25, 0.4)],
    "weight_decay": [0.0, 0.375],
}
OTHERS = {
    "topology": ["ring", "star"],
    "mixing": ["average", "median"],
    "ending": ["none", "average"],
    "lr": [0.1, 0.3],
    "schedule": ["constant", "cosine"],
    "optimizer": ["sgd", "adamw"],
    "momentum": [0.0, 0.75],
    "accumulate": [1, 7],
    "clip": [0.0, 9.0],
    "precision": ["ieee", "float64"],
    "eval_every": [1, 2],
    "storage": ["slots", "nodes"],
}
VALUES = CONDITIONS | OTHERS
"""Two values of each setting that can be varied on its own for both methods."""


@pytest.fixture
def results(make_record):
    return lambda *arguments, **keys: results_of(make_record, *arguments, **keys)


def test_every_setting_says_whether_it_is_a_condition():
    recorded = {RECORDED.get(name, name) for name in tb.RunSpec.model_fields}
    assert {key for key in EFFECTS if "." not in key} == recorded
    not_drawn = {"algorithm", "active", "share", "seed", "nesterov", "eval_at", "metrics"}
    derived = {"budget", "losses", "network"}
    drawn = {key.partition(".")[0] for key in VALUES}
    assert drawn | not_drawn | derived == {*tb.RunSpec.model_fields}


def outcome(spec):
    return "diverged" if random.Random(spec.id + "?").random() < 0.05 else score(spec)


def random_method(rng, method, keys):
    """Return a method that may skip values, and a row for each run with the values' positions."""
    chosen = {key: rng.sample([0, 1], rng.choice([1, 2, 2])) for key in keys}
    seeds = [*range(rng.choice([2, 3]))]
    runs = pd.DataFrame(itertools.product(*chosen.values(), seeds), columns=[*keys, "seed"])

    def gap(run):
        settings = {"nodes": 4, "lr": 0.1, "rounds": 4} | {k: VALUES[k][run[k]] for k in keys}
        problem = {"name": "quadratic", "dim": settings.pop("problem.dim", 2)}
        own = {key: method[key] for key in method if key != "label"}
        value = outcome(tb.RunSpec(**settings, **own, problem=problem, seed=run["seed"]))
        return np.inf if value == "diverged" else value

    runs = runs.assign(gap=[*map(gap, runs.to_dict("records"))], method=method["label"])
    runs["cell"] = method["label"] + runs.groupby(keys).ngroup().astype(str)
    runs["mean"] = runs.groupby("cell").gap.transform(lambda gaps: gaps.sum() / len(gaps))
    grid = {key: [VALUES[key][i] for i in chosen[key]] for key in keys} | {"seed": seeds}
    return method | {"grid": grid}, runs


def random_methods(rng, key):
    """Draw two methods that vary a setting and two others, unless these exclude each other."""
    for _ in range(20):
        keys = [key, *rng.sample(sorted(VALUES.keys() - {key}), 2)]
        with contextlib.suppress(tb.UserError):
            return keys, *(random_method(rng, method, keys) for method in (A | {"active": 4}, B))
    raise AssertionError(f"the values of {key} are invalid")


def paired(a, b, on):
    return a.merge(b, on=[*on, "seed"]).groupby(["cell_x", "cell_y"])


def ratios_of(a, b, on, finite="mean"):
    """Return the geometric mean, its interval and the count of seeds, for each finished pair."""
    ratios = []
    for _, pair in paired(a, b, on):
        if np.isinf(pair[[f"{finite}_x", f"{finite}_y"]]).any(axis=None):
            continue
        low, high = stats.ttest_rel(np.log(pair.gap_x), np.log(pair.gap_y)).confidence_interval()
        ratios.append((*np.exp([(low + high) / 2, low, high]), len(pair)))
    return np.array(sorted(ratios))


@pytest.mark.filterwarnings("ignore::teleport_bench.TeleportWarning")
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("key", VALUES)
def test_cells_pairs_and_counts_of_a_random_grid_are_those_of_pandas(results, key, seed):
    rng = random.Random(f"{key} {seed}")
    keys, (first, a), (second, b) = random_methods(rng, key)
    pivot = rng.choice([None, *sorted({"nodes", "problem.dim"} & {*keys})])
    layout = {"pivot": pivot, "format": "{:.9f}"}
    table = table_of(results([first, second], layout, score=outcome))

    runs = pd.concat([a, b])
    cells = runs[runs["mean"] < np.inf].groupby("mean").gap.agg(["mean", "std", "count"])
    summaries = [cell.summary for cell in cells_of(table, Stat) if not cell.summary.states]
    np.testing.assert_allclose(sorted((s.mean, s.std, s.n) for s in summaries), cells)
    assert re.findall(r"\d", table.notes[0]) == sorted({str(s.seed.nunique()) for s in (a, b)})

    varied = [{key for key in keys if side[key].nunique() > 1} for side in (a, b)]
    on = {"problem.dim", "nodes", "rounds", "topology"} & (varied[0] | varied[1])
    on |= varied[0] & varied[1] | {"weight_decay"} & {*keys}  # the gap depends on the objective
    shown = sorted((c.mean, c.low, c.high, c.n) for c in cells_of(table, Difference))
    np.testing.assert_allclose(shown, ratios_of(a, b, on))
    n_pairs = paired(a, b, on).ngroups
    assert bool(table.warnings) == (not n_pairs)

    # The verdict accounts for every pair.
    lines = [line for line in table.headline.splitlines() if not line.endswith(":")]
    counts = [re.findall(r" in (\d+)", line) or [1] for line in lines if "not compared" not in line]
    assert sum(int(count) for of_line in counts for count in of_line) == n_pairs

    # Whatever a method fixes, and the other has otherwise, is named with its value.
    for key in {*keys} - on if n_pairs else ():
        for method, side, other in ((first, a, b), (second, b, a)):
            if side[key].nunique() == 1 and {*other[key]} != {*side[key]}:
                (value,) = method["grid"][key]
                if isinstance(value, dict):
                    value = value.get("share", value.get("value"))
                assert f"= {show(value)}" in table.markdown()

    # A claim has the same comparisons.
    expected = ratios_of(b, a, on, finite="gap")
    if len(expected):
        (verdict,) = judge_all(results([first, second], claim=[CLAIM], score=outcome))
        tested = [c for case in verdict.cases if (c := case.comparison) and c.effect]
        np.testing.assert_allclose(sorted((c.effect, c.low, c.high, c.n) for c in tested), expected)


@pytest.mark.parametrize("seed", range(20))
def test_the_best_of_each_contest_is_bold(results, seed):
    rng = random.Random(seed)
    condition = rng.choice(["problem.dim", "rounds", "noise", "weight_decay"])
    keys = ["nodes", "topology", "momentum", condition]
    (first, a), (second, b) = (random_method(rng, method, keys) for method in (A, B))
    layout = {"format": "{:.9f}", "difference": [], "pivot": rng.choice([None, "nodes"])}
    table = table_of(results([first, second], layout, score=outcome))
    varied = [{key for key in keys if side[key].nunique() > 1} for side in (a, b)]
    on = {"nodes", condition} | {"topology"} & (varied[0] | varied[1]) | varied[0] & varied[1]
    contests = pd.concat([a, b]).groupby([*on])
    best = contests["mean"].min()[contests.method.nunique() > 1]
    bold = sorted(table.rows[r][i].summary.mean for r, i in table.bold)
    assert bold == pytest.approx(sorted(best[best < np.inf]))


@pytest.mark.parametrize(
    ("own", "words"),
    [
        ({"nodes": 8}, "nodes n = 8 for A, and nodes n = 4 for B"),
        ({"noise": 0.5}, "σ = 0.5 for A, and noise on messages σ = 0 for B"),
        ({"problem": {"dim": 3}}, "d = 3 for A, and dimension d = 2 for B"),
        ({"rounds": 9}, "T = 9 for A, and rounds T = 4 for B"),
    ],
)
def test_conditions_that_each_method_fixes_only_differ_on_request(results, own, words):
    data = results([A | own, B], claim=[CLAIM])
    table, (verdict,) = table_of(data), judge_all(data)
    assert len(cells_of(table, Difference)) == len(table.bold) == 1
    assert verdict.cases[0].comparison
    assert words in table.markdown()
    assert words in verdict.notes[0]
    unasked = table_of(results([A | own, B], {"difference": []}))
    assert not unasked.bold
    assert not unasked.headline


def test_crops_are_compared_with_none_on_each_data_set(results):
    def method(base, augment):
        problems = [DIGITS | augment, DIGITS | {"data": "mnist5k"}]
        return base | {"grid": {"*": [{"problem": problem} for problem in problems]}}

    run = {"nodes": 4, "lr": 0.1, "rounds": 4}
    methods = [method(A, {"augment": "crop_flip"}), method(B, {})]
    table = table_of(results(methods, {"values": ["consensus"]}, run=run))
    assert len(cells_of(table, Difference)) == 2
    assert "crop_flip" in table.markdown()


def test_settings_of_a_problem_that_vary_together_still_agree(results):
    grid = {"*": [{"problem": {"dim": d, "sigma2": d / 2}, "nodes": 2 * d} for d in (2, 3)]}
    assert len(cells_of(table_of(results(grid=grid)), Difference)) == 2


def test_own_checks_of_the_target_need_no_request(results):
    own = {"stop": {"every": 2}}
    stop = {"metric": "consensus", "value": 0.5}
    run = {"problem": "quadratic", "nodes": 4, "lr": 0.1, "rounds": 4, "stop": stop}
    assert len(table_of(results([A | own, B], {"difference": []}, run=run)).bold) == 1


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
    methods = [A | {"nodes": 6}, B | {"grid": {"nodes": [4, 8]}}]
    data = results(methods)
    table = table_of(data)
    assert "A cannot be compared with B" in warnings_on(data.suite, [table])[0]
    assert not any("paired" in note for note in table.notes)
    assert table.headline.startswith("A against B: not compared")


def test_a_claim_without_a_pair_is_not_tested(results):
    methods = [A | {"rounds": "2 epochs"}, B | {"grid": {"rounds": [2, 4]}}]
    data = results(methods, claim=[CLAIM])
    assert judge_all(data)[0].verdict == "not tested"
    assert any("cannot be tested" in note for note in data.suite.notes())


def test_each_of_several_methods_is_compared_with_the_last(results):
    methods = [A | {"label": "A, k=2"}, A | {"label": "A, k=n", "active": "all"}, B]
    table = table_of(results(methods, {"difference": ["A, k=2", "A, k=n", "B"]}))
    assert [row[0] for row in table.rows[3:]] == ["ratio, k=2", "ratio, k=n"]
    assert [row[0] for row in table.format_cells()[3:]] == ["k=2 / B", "k=n / B"]
    assert table.rows[3][1] == table_of(results()).rows[2][1]


def test_a_list_of_pairs_compares_one_method_with_each_baseline(results):
    methods = [A, B, {"algorithm": "allreduce", "label": "C"}]
    table = table_of(
        results(methods, {"difference": [["A", "B"], ["A", "C"]], "rename": {"A": "M"}})
    )
    assert [row[0] for row in table.format_cells()[3:]] == ["M / B", "M / C"]
    assert [*table.to_frame()["method"][3:]] == ["ratio, A against B", "ratio, A against C"]
    alone = [table_of(results(methods, {"difference": ["A", other]})) for other in "BC"]
    assert cells_of(table, Difference) == [cells_of(each, Difference)[0] for each in alone]


@pytest.mark.parametrize(
    ("first", "rows"), [("A, x", ["x / B", "y / C"]), ("A", ["A / B", "A (y) / C"])]
)
def test_only_a_table_of_variants_leaves_out_their_common_name(results, first, rows):
    methods = [A | {"label": first}, A | {"label": "A, y", "momentum": 0.5}, B]
    methods.append({"algorithm": "allreduce", "label": "C"})
    table = table_of(results(methods, {"difference": [[first, "B"], ["A, y", "C"]]}))
    assert [row[0] for row in table.format_cells()[4:]] == rows


def test_a_value_of_zero_gives_a_row_that_is_called_a_difference(results):
    table = table_of(results(score=lambda spec: float(spec.n_active == 4)))
    assert (table.rows[2][0], table.rows[2][1].mean) == ("difference", -1)
    assert "A minus B" in table.markdown()


def test_the_graph_stands_for_what_varies_with_it(results):
    grid = {"*": [{"topology": "ring", "momentum": 0.5}, {"topology": "star", "momentum": 0.9}]}
    assert table_of(results(grid=grid)).keys[0] == "topology"
    assert table_of(results(grid=grid, table={"rows": ["momentum"]})).keys[:2] == [
        "momentum",
        "method",
    ]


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
