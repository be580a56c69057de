"""Whatever varies gets its own rows, lines or panels, and only seeds are ever averaged."""

from __future__ import annotations

import dataclasses
import itertools
import math
import pickle

import pytest
from pages import page_data
from scipy import stats

import teleport_bench as tb
from teleport_bench.report.build import build
from teleport_bench.report.items import figures, maps, search
from teleport_bench.report.items.panels import arrange, lines_of
from teleport_bench.report.items.tables import build_table
from teleport_bench.report.layout import Titles
from teleport_bench.report.loaded_results import LoadedResults
from teleport_bench.report.results import Results, csv_of
from teleport_bench.suite.settings import order

GRAPHS = {"ring": 1, "exponential": 2, "base": 3, "complete": 4}
GRID = {
    "nodes": [4, 8],
    "topology": ["ring", "exponential", "base-2"],
    "problem.dim": [3, 2],
    "seed": [0, 1, 2],
}
METHODS = [{"algorithm": "dsgd"}, {"algorithm": "teleportation", "active": 2, "label": "T"}]
TABLE = {"name": "t", "values": ["objective_gap"], "pivot": "nodes"}
FIGURE = {"name": "f", "y": "objective_gap", "x": "nodes"}


def gap(run):
    """A value whose digits name the run: dimension, nodes, graph, method, and last the seed."""
    spec = run.spec
    digits = spec.problem["dim"], spec.nodes, GRAPHS[spec.topology["name"]], run.label != "D-SGD"
    return float("".join(str(int(digit)) for digit in digits)) * 10 + spec.seed


@pytest.fixture
def results(hand):
    def results(score=gap, **keys):
        source = {
            "run": {"problem": {"name": "quadratic"}, "lr": 0.1, "rounds": 4},
            **{"grid": GRID, "method": METHODS, "table": [], "figure": []},
        }
        return Results.of(*hand(score, edit=lambda given: given.update(source | keys)))

    return results


def table_of(results, score=gap, table=TABLE, **keys):
    data = results(score, table=[table], **keys)
    return build_table(data, data.suite.spec.table[0])


def test_a_table_has_a_block_for_each_problem_and_graph(results):
    frame = table_of(results).to_frame()
    blocks = itertools.product("23", ["ring", "exponential", "base (degree 1)"], ["D-SGD", "T"])
    assert frame[["problem.dim", "topology", "method"]].to_numpy().tolist() == [*map(list, blocks)]
    for row in frame.to_dict("records"):
        for n in (4, 8):
            graph = GRAPHS[row["topology"].split()[0]]
            digits = f"{row['problem.dim']}{n}{graph}{int(row['method'] == 'T')}1"
            assert row[f"objective_gap_nodes{n}_mean"] == int(digits)
            assert row[f"objective_gap_nodes{n}_finished"] == 3


@pytest.mark.parametrize("pivot", ["nodes", "lr", "seed", "topology", ["topology", "nodes"]])
def test_every_run_is_in_exactly_one_cell(results, pivot):
    grid = GRID | {"lr": [0.1, 0.2], "eval_every": [1, 2], "problem.dim": [2]}
    frame = table_of(results, table=TABLE | {"pivot": pivot}, grid=grid).to_frame()
    finished = frame.filter(like="_finished").to_numpy()
    assert set(finished.ravel()) == {1 if pivot == "seed" else 3}
    assert finished.sum() == 2 * math.prod(map(len, grid.values()))


def test_a_setting_that_follows_from_another_gets_no_column(results):
    together = [{"problem": {"dim": 2, "sigma2": 0.0}}, {"problem": {"dim": 3, "sigma2": 1.0}}]
    table = table_of(results, grid={"*": together, "nodes": [4], "rounds": [20, 40]})
    assert table.keys[:3] == ["problem.dim", "rounds", "method"]


def test_a_setting_of_one_method_extends_its_label(results):
    methods = [METHODS[0], METHODS[1] | {"grid": {"momentum": [0.0, 0.5]}}]
    table = table_of(results, grid={"nodes": [4], "problem.dim": [2]}, method=methods)
    assert [row[0] for row in table.rows] == ["D-SGD", "T, β = 0", "T, β = 0.5"]


def test_one_setting_of_rows_keeps_the_layout_of_earlier_releases(results):
    table = table_of(results, table=TABLE | {"rows": "topology", "where": {"problem.dim": 2}})
    assert table.csv().splitlines()[0].startswith("method,topology,objective_gap_nodes4_mean,")
    assert [row[1] for row in table.rows[:3]] == ["base (degree 1)", "exponential", "ring"]
    assert "| Base-2 |" in " ".join(table.markdown().split())


def test_csv_files_call_a_base_graph_as_a_suite_does_and_frames_as_before(results):
    data = results(gap, table=[TABLE | {"rows": ["nodes"], "pivot": ["topology"]}])
    table = build_table(data, data.suite.spec.table[0])
    for content in (table.csv(), csv_of(data).decode()):
        assert "base-2" in content
        assert "base (degree" not in content
    assert "objective_gap_topology_base (degree 1)_mean" in table.to_frame()


def test_lists_give_blocks_and_headings_in_their_order(results):
    layout = {"rows": ["nodes"], "pivot": ["problem.dim", "topology"], "best": "bold"}
    layout["format"] = "{:.0f}"
    table = table_of(results, table=TABLE | layout)
    assert table.columns[:4] == ["n", "method", "d = 2, graph = ring", "d = 2, graph = exponential"]
    assert table.keys[4] == "objective_gap_dim_2_topology_base (degree 1)"
    assert table.bold == set(itertools.product([0, 2], range(2, 8)))  # D-SGD, in both blocks
    cells = [line.split("|")[1].strip() for line in table.markdown().splitlines()[4:8]]
    assert cells == ["4", "", "8", ""]
    latex = table.latex(2000)
    assert latex.count(r"\addlinespace") == 1
    assert "\n8 & D-SGD & " in latex
    assert table.html().count('class="block"') == 2
    assert pickle.loads(pickle.dumps(table)).markdown() == table.markdown()


def test_a_table_is_cut_between_its_metrics_and_never_within_one(results):
    layout = {"values": ["objective_gap", "consensus"], "format": "{:.4f}"}
    grid = GRID | {"nodes": [4, 6, 8], "problem.dim": [2]}
    table = table_of(results, table=TABLE | layout, grid=grid)
    for points in (100, 397, 2000):
        parts = table.latex(points).split(r"\par\medskip")
        assert [part.count("$n = ") for part in parts] == [3, 3]
        assert (
            bool(table.misfit(points)) == ("table*" in table.latex_float(points)) == (points == 100)
        )
    assert table.latex_float().count(r"sample standard deviation over 3 seeds") == 2
    assert (
        " ".join(table.markdown().split()).count("| graph | method | n = 4 | n = 6 | n = 8 |") == 2
    )


def test_small_numbers_have_one_notation_and_are_rounded_once(results):
    def score(run):
        return (3.1 + 0.546 * (run.spec.seed - 1)) * (1e-4 if run.label == "T" else 1e-2)

    table = table_of(results, score, grid={"nodes": [4], "seed": [0, 1, 2]})
    assert [str(row[1]) for row in table.rows] == ["3.10e-02 ± 5.46e-03", "3.10e-04 ± 5.46e-05"]
    short = table_of(results, score, TABLE | {"format": "{:.1e}"})
    assert r"$(3.1 \pm 0.5)\cdot 10^{-4}$" in short.latex()
    assert "(3.1 ± 0.5)·10⁻⁴" in short.markdown()


def test_each_scale_has_its_note_and_keeps_its_digits(results):
    scale = {"objective_gap": 100, "rounds": 1e-3}
    table = table_of(results, table=TABLE | {"values": [*scale], "scale": scale})
    assert table.format_cells()[0][-1] == "0.004"
    assert table.caption == "Final f(x̄) − f* (times 100); rounds (times 0.001)"


@pytest.mark.parametrize(
    "values",
    [
        ["500 ms", "2 s", "10 s", "1 min"],
        ["1 epoch", "2 epochs", "10 epochs"],
        ["20 Mbit/s", "100 Mbit/s", "1 Gbit/s", "unlimited"],
        [3, "2 s or 5 MB", "10 s or 1 MB", "ring", None],
    ],
)
def test_quantities_are_sorted_by_their_size(values):
    assert sorted(values[2:] + values[:2], key=order) == values


def test_seeds_with_one_value_can_be_drawn(results):
    data = results(lambda _: 0.1, grid={"nodes": [4], "seed": [0, 1, 2]}, figure=[FIGURE])
    point, _ = figures.draw(data, data.suite.spec.figure[0]).points
    assert point["mean"] > point["max"]


def test_a_failed_item_is_named_after_the_others_are_written(results, monkeypatch, tmp_path):
    data = results(table=[TABLE], figure=[FIGURE])
    monkeypatch.setattr(figures, "draw", lambda *_: 1 / 0)
    with pytest.raises(tb.UserError, match=r"figure 'f' was not made \(ZeroDivisionError"):
        LoadedResults(data.suite, data.records, tmp_path).to_report(tmp_path)
    assert (tmp_path / "tables/t.csv").read_text("utf-8") == table_of(results).csv()
    assert (tmp_path / "index.html").is_file()


def test_a_table_may_have_its_own_width(results):
    tables = [TABLE | {"style": {"width": 7}}, TABLE | {"name": "u"}]
    suite = results(table=tables, style={"width": 9}).suite
    assert [suite.table_width(table) for table in suite.spec.table] == [506, 397]


def test_a_width_from_the_command_line_also_holds_for_tables(results):
    suite = dataclasses.replace(results(table=[TABLE]).suite, styles=({}, {"width": 3.03}))
    assert suite.table_width(suite.spec.table[0]) == 219


def noisy(run):
    return (1.3 if run.label == "T" else 2.0) + math.sin(gap(run) ** 2)


def test_a_ratio_has_the_interval_of_a_paired_t_test(results):
    table = table_of(results, noisy, TABLE | {"difference": ["T", "D-SGD"]})
    frame = table.to_frame()
    assert frame["method"].tolist() == ["D-SGD", "T", "ratio"] * 6
    at = {"problem.dim": 2, "nodes": 4, "topology.name": "ring"}
    runs = [run for run in results(noisy).runs if at.items() <= run.settings.items()]
    logs = {m: [math.log(noisy(run)) for run in runs if run.label == m] for m in ("T", "D-SGD")}
    low, high = stats.ttest_rel(logs["T"], logs["D-SGD"]).confidence_interval()
    found = frame.loc[2, [f"objective_gap_nodes4_{part}" for part in ("low", "mean", "high")]]
    assert found.tolist() == pytest.approx([*map(math.exp, (low, (low + high) / 2, high))])
    assert any("T divided by D-SGD" in note for note in table.notes)


def test_a_difference_is_the_first_method_minus_the_second(tmp_path):
    problem = {"name": "classification", "model": "logistic", "data": "digits"}
    table = {"name": "t", "values": ["test_accuracy"], "difference": ["T", "D-SGD"], "scale": 100}
    suite = {"title": "Two", "grid": {"seed": [0, 1, 2]}, "method": METHODS, "table": [table]}
    suite["run"] = {"problem": problem, "nodes": 4, "lr": 0.1, "rounds": 3}
    results = tb.run_suite(suite, tmp_path, progress=False)
    accuracy = results.runs.pivot(index="seed", columns="method", values="test_accuracy")
    low, high = stats.ttest_rel(accuracy["T"], accuracy["D-SGD"]).confidence_interval()
    expected = f"{50 * (low + high):+.1f} ± {50 * (high - low):.1f}".replace("-", "−")
    assert results.table("t").format_cells()[2] == ["difference", expected]


def test_a_diverged_run_has_no_difference(results):
    def score(run):
        return "diverged" if (run.spec.nodes, run.spec.seed) == (8, 0) else gap(run)

    row = table_of(results, score, TABLE | {"difference": ["T", "D-SGD"]}).rows[2]
    assert str(row[-2]).startswith("×1.0004 [")
    assert row[-1] == ""


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"difference": ["T", "DSGD"]}, "no method of the table has the label 'DSGD'"),
        ({"difference": ["T"]}, "the labels of two methods"),
        ({"difference": [["T", "D-SGD"], "T"]}, "or pairs of two labels"),
        ({"difference": [["T", "T"]]}, "or pairs of two labels"),
        ({"difference": [["T", "D-SGD"], ["T", "DSGD"]]}, "has the label 'DSGD'"),
        ({"rows": ["topology", "nodes"]}, "name nodes twice"),
        ({"rows": ["topolgy"]}, "did you mean 'topology'"),
        ({"pivot": [4]}, "expected a setting such as"),
    ],
)
def test_a_wrong_layout_is_refused(results, keys, message):
    with pytest.raises(tb.UserError, match=message):
        results(table=[TABLE | keys])


def test_problems_get_panels_and_graphs_get_lines(results, drawn):
    data = results(figure=[FIGURE])
    spec = data.suite.spec.figure[0]
    drawing = figures.draw(data, spec)
    assert [ax.get_title() for ax, _ in drawn] == ["dimension d = 2", "dimension d = 3"]
    assert len(drawing.points) == 2 * 2 * 3 * 2
    for point in drawing.points:
        graph = GRAPHS[point["topology"].split()[0]]
        is_second = point["method"].startswith("T,")
        assert point["mean"] == int(f"{point['problem.dim']}{point['nodes']}{graph}{is_second:d}1")
    styles = {name: style for name, (style, _) in lines_of(arrange(data, spec).view, spec).items()}
    assert [*styles][:3] == ["D-SGD, ring", "D-SGD, exponential", "D-SGD, Base-2"]
    assert len({style.colour for style in styles.values()}) == 2
    assert len({(style.colour, style.dashes) for style in styles.values()}) == 6


def test_only_the_panels_of_one_problem_share_their_y_axis(results, drawn):
    data = results(figure=[FIGURE | {"columns": "topology"}])
    _, files = build(data.suite, data.records)
    (chart,) = page_data(files["index.html"])["charts"].values()
    limits = [ax.get_ylim() for ax, _ in drawn]
    assert len({*limits[:3]}) == len({*limits[3:]}) == 1
    assert limits[0][1] < limits[3][0]
    assert [panel["y"]["limits"] for panel in chart["panels"]] == [[*pair] for pair in limits]


@pytest.mark.parametrize(("rounds", "is_shared"), [(20, True), (100, False)])
def test_curves_share_their_x_axis_only_if_they_are_equally_long(
    results, monkeypatch, rounds, is_shared
):
    problems = [{"problem": {"dim": 2}, "rounds": 20}, {"problem": {"dim": 3}, "rounds": rounds}]
    curves = FIGURE | {"x": "rounds", "rows": "problem.dim"}
    data = results(figure=[curves], grid={"*": problems, "nodes": [4]})
    monkeypatch.setattr(figures, "MIN_CURVE", 2)
    upper, lower = figures.draw(data, data.suite.spec.figure[0]).chart.panels
    assert (upper.x == lower.x) == is_shared


def test_a_method_has_one_colour_in_all_figures(results, drawn):
    by_lines = FIGURE | {"where": {"problem.dim": 2}}
    by_panels = by_lines | {"name": "g", "columns": "topology", "methods": ["T"]}
    data = results(figure=[by_lines, by_panels])
    for spec in data.suite.spec.figure:
        figures.draw(data, spec)
    (both, _), *alone = drawn
    colours = {line.get_color() for ax, _ in alone for line in ax.lines}
    assert colours == {both.lines[-1].get_color()} != {both.lines[0].get_color()}


def test_the_search_for_k_has_the_colour_of_its_method(tmp_path):
    suite = {"title": "Search", "method": [METHODS[1] | {"active": "search"}]}
    suite["run"] = {"problem": "quadratic", "nodes": 4, "rounds": 3}
    suite["tune"] = {"lr": [0.1, 0.2], "seeds": [9], "extend": 0, "metric": "objective_gap"}
    suite["style"] = {"colours": {"T": "#123456"}, "formats": []}
    loaded = tb.run_suite(suite, tmp_path, progress=False)
    *_, drawing, _ = search.content(Results.of(loaded.suite, loaded.records))
    assert b"#123456" in drawing.forms["svg"]


def test_a_method_with_its_own_graph_is_a_reference_in_every_panel(results, drawn):
    methods = [METHODS[0] | {"grid": {"topology": ["ring", "base-2"]}}, {"algorithm": "allreduce"}]
    figure = FIGURE | {"columns": ["topology"]}
    data = results(grid={"nodes": [4], "problem.dim": [2]}, method=methods, figure=[figure])
    drawing = figures.draw(data, data.suite.spec.figure[0])
    assert [ax.get_title() for ax, _ in drawn] == ["ring", "Base-2"]
    assert [len(points) for _, points in drawn] == [2, 2]
    assert drawing.forms["csv"].count(b"All-reduce") == 1


def test_equal_points_of_two_panels_are_both_in_the_csv_file(results):
    figure = {"name": "f", "y": "objective_gap", "x": "rounds", "rows": "rounds"}
    data = results(grid={"nodes": [4], "problem.dim": [2], "rounds": [4, 8]}, figure=[figure])
    drawing = figures.draw(data, data.suite.spec.figure[0])
    assert len(drawing.forms["csv"].splitlines()) == 1 + len(drawing.points)


def test_a_map_gets_rows_for_what_it_does_not_name(results):
    data = results(map=[{"name": "m", "metric": "objective_gap", "columns": ["nodes"]}])
    table, draw = maps.content(data, data.suite.spec.map[0])
    assert len(table.rows) == 2 * 3 * 2 * len(METHODS)
    assert {row[-1].summary.n for row in table.rows} == {3}
    assert b"graph = Base-2" in draw().forms["svg"]


def test_titles_only_have_the_options_that_tell_data_sets_apart():
    data = [{"name": "cifar10", "shrink": 4}, "mnist", {"name": "mnist", "shrink": 2}]
    source = {"title": "Data", "method": METHODS[:1], "grid": {"problem.data": data}}
    problem = {"name": "classification", "model": "logistic"}
    source["run"] = {"problem": problem, "nodes": 4, "lr": 0.1, "rounds": 1, "topology": "base-3"}
    runs = Results.of(tb.Suite.from_source("data", source), {}).runs
    titles = Titles(runs)
    names = [titles.of("problem.data", run.value("problem.data")) for run in runs]
    assert names == ["CIFAR-10", "MNIST", "MNIST (shrink 2)"]
    assert titles.of("topology", runs[0].value("topology")) == "Base-3"


@pytest.mark.parametrize("layout", [{}, {"rows": "problem.dim"}])
@pytest.mark.parametrize("x", ["nodes", "topology"])
def test_panels_against_a_setting_share_its_axis(results, drawn, layout, x):
    values = {"nodes": [4, 8, 16], "topology": ["complete", "exponential", "ring"]}[x]
    points = [{x: value, "problem": {"dim": 2}} for value in values]
    points += [{x: values[1], "problem": {"dim": 3}}]
    grid = {"*": [{"nodes": 4} | point for point in points], "seed": [0, 1]}
    data = results(figure=[FIGURE | layout | {"x": x}], grid=grid, method=METHODS[:1])
    figures.draw(data, data.suite.spec.figure[0])
    assert len({(ax.get_xlim(), *ax.get_xticks()) for ax, _ in drawn}) == 1
    first, last = (ax.lines[0].get_xdata() for ax, points in drawn if points)
    assert [*last] == [first[1]]
