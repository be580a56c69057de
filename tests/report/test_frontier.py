"""Final values against their cost: their places, their labels, and the steps through the best."""

import itertools
import xml.etree.ElementTree as ET
from dataclasses import replace

import browsers
import numpy as np
import pytest
from matplotlib.transforms import Bbox
from pages import page_data

import teleport_bench as tb
from teleport_bench.report.chart import Axis, Chart, Line, Panel, frontier_of
from teleport_bench.report.chart_drawing import draw_chart
from teleport_bench.report.style import Style
from teleport_bench.suite.styles import StyleSpec

GRAPHS = ["ring", "exponential", "base-2", "one_peer_ring"]
SUITE = {
    "title": "Costs",
    "run": {"nodes": 8, "rounds": 10, "eval_every": 10, "lr": 0.05},
    "grid": {"topology": GRAPHS, "seed": [0, 1]},
    "method": [
        {"algorithm": "dsgd"},
        {"algorithm": "teleportation", "active": 4, "label": "T, k=4"},
        {"algorithm": "teleportation", "active": 6, "label": "T, k=6"},
        {"algorithm": "allreduce"},
    ],
    "style": {"formats": []},
}
SUITE["run"]["problem"] = {"name": "quadratic", "dim": 3}
COST = {"y": "objective_gap", "x": "bytes_total"}
RING = {"where": {"topology": "ring"}}
FIGURES = [
    COST | {"name": "graphs", "points": "topology"},
    COST | RING | {"name": "k", "points": "active", "x": "gradients"},
    COST | RING | {"name": "plain"},
    COST | RING | {"name": "rounds", "x": "rounds"},
]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    out = tmp_path_factory.mktemp("frontier")
    tb.run_suite(SUITE | {"figure": FIGURES}, out, progress=False)
    return next(out.rglob("suite.json")).parent


@pytest.mark.parametrize("sign", [1, -1])
@pytest.mark.parametrize("seed", range(5))
def test_the_steps_pass_through_exactly_the_points_that_nothing_beats(sign, seed):
    x, y = np.random.default_rng(seed).integers(1, 9, (2, 15)).tolist()
    points = {*zip(x, y, strict=True)}
    unbeaten = {
        a
        for a in points
        if not any(b[0] <= a[0] and sign * b[1] >= sign * a[1] for b in points - {a})
    }
    corners = frontier_of(Panel(Axis("x"), Axis("y"), [Line("a", x, y, y, y)]), sign)
    assert {*corners[:-1:2]} == unbeaten
    assert all(a[0] == b[0] or a[1] == b[1] for a, b in itertools.pairwise(corners))
    assert corners[-1][0] == max(x)


def test_each_graph_has_its_mean_final_value_at_its_mean_cost(folder):
    results = tb.load_results(folder)
    chart = results.figure("graphs").chart
    (panel,) = chart.panels
    assert chart.frontier == -1
    for line in panel.lines:
        runs = results.runs.query("method == @line.name").groupby("topology", sort=False)
        means = runs[["bytes_total", "objective_gap"]].mean().to_numpy()
        assert np.c_[line.x, line.y] == pytest.approx(means)
    titles = ["ring", "exponential", "Base-2", "one-peer ring"]
    assert [line.texts for line in panel.lines] == [titles] * 3 + [[""]]


def test_methods_that_only_differ_in_k_are_points_of_one(folder):
    (panel,) = tb.load_results(folder).figure("k").chart.panels
    (line,) = (line for line in panel.lines if line.name == "T")
    assert (line.x, line.texts) == ([40, 60], ["k = 4", "k = 6"])


def test_labels_cover_neither_each_other_nor_a_point(folder, drawn):
    tb.load_results(folder).figure("graphs")
    ((ax, points),) = drawn
    boxes = [text.get_window_extent() for text in ax.texts]
    assert len(boxes) == 12
    assert not any(a.overlaps(b) for a, b in itertools.combinations(boxes, 2))
    places = ax.transData.transform([(point["bytes_total"], point["mean"]) for point in points])
    assert not any(box.count_contains(places) for box in boxes)
    assert all(ax.bbox.count_contains(box.corners()) == 4 for box in boxes)


def test_with_only_a_final_evaluation_methods_stand_at_their_costs(folder):
    results = tb.load_results(folder)
    figure = results.figure("plain")
    costs = {point["method"]: [point["bytes_total"]] for point in figure.points}  # the last ones
    (panel,) = figure.chart.panels
    assert {line.name: line.x for line in panel.lines} == costs
    assert (panel.x.ticks, figure.chart.frontier) == (None, 0)
    (panel,) = results.figure("rounds").chart.panels  # where they would hide each other
    assert panel.x.label == "after 10 rounds"


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        ({"points": "topology", "x": "nodes"}, "set x to an axis"),
        ({"points": "topology", "columns": "topology"}, "points, columns and rows must differ"),
        ({"points": "topolgy"}, "topology"),
    ],
)
def test_mistakes_have_a_remedy(keys, words):
    with pytest.raises(tb.UserError, match=words):
        tb.Suite.from_source("s", SUITE | {"figure": [COST | {"name": "f"} | keys]})


LABELS_ON_PAGE = """
return [...document.querySelectorAll("#graphs .annotation-text")].map((each) => {
  const { left, top, right, bottom } = each.getBoundingClientRect();
  return [[left, top], [right, bottom]];
});
"""
STEPS_ON_PAGE = """
const { x, y } = document.querySelector("#graphs .plot").data.find((t) => t.name === FRONTIER);
return x.map((value, i) => [value, y[i]]);
"""


def test_the_page_has_the_same_steps_for_the_methods_shown_and_labels_apart(folder, tmp_path):
    (panel,) = tb.load_results(folder).figure("graphs").chart.panels
    with browsers.start("chromium", tmp_path) as driver:
        reader = browsers.Reader(driver, tmp_path).open(folder / "index.html")
        for lines in (panel.lines, panel.lines[1:]):
            n_labels = sum(bool(text) for line in lines for text in line.texts)
            reader.wait(lambda n=n_labels: len(reader.ask(LABELS_ON_PAGE)) == n)
            boxes = map(Bbox, reader.ask(LABELS_ON_PAGE))
            assert not any(a.overlaps(b) for a, b in itertools.combinations(boxes, 2))
            steps = np.array(frontier_of(replace(panel, lines=lines), -1))
            ends = steps[[*range(0, len(steps) - 1, 2), -1]]  # Plotly adds the inner corners
            assert np.array(reader.ask(STEPS_ON_PAGE)) == pytest.approx(ends, rel=1e-4)
            reader.find("#graphs .legend button").click()


@pytest.mark.parametrize("phone", [False, True])
def test_on_the_page_labels_stay_apart_on_every_axis_and_scale(folder, tmp_path, phone):
    views = page_data((folder / "index.html").read_bytes())["charts"]["graphs"]["layouts"]["views"]
    assert "gradients logx logy" in views
    area = "return document.querySelector('#graphs .nsewdrag').getBoundingClientRect()"
    with browsers.start("chromium", tmp_path) as driver:
        reader = browsers.Reader(driver, tmp_path).open(folder / "index.html", phone=phone)
        for name in views:
            x, *switches = name.split()
            scales = "".join(f"&graphs.log{s}={str(f'log{s}' in switches).lower()}" for s in "xy")
            reader.ask(DRAW_AT_ADDRESS, f"#graphs?graphs.x={x}{scales}")
            boxes = [*map(Bbox, reader.ask(LABELS_ON_PAGE))]
            assert len(boxes) >= 8, name
            assert not any(a.overlaps(b) for a, b in itertools.combinations(boxes, 2)), name
            inner = reader.ask(area)
            assert all(inner["left"] <= box.x0 < box.x1 <= inner["right"] for box in boxes), name


DRAW_AT_ADDRESS = """
location.hash = arguments[0];
readAddress();
return Promise.all(views.map((show) => show())).then(() => true);
"""


def test_a_figure_for_papers_names_the_lines_that_lose_zeros():
    y = [0.0, 0.0, 1.0]
    starts = Line("starts at 0", [0, 1, 2], *[[0.0, 2.0, 1.0]] * 3)
    panel = Panel(Axis("x"), Axis("y", log=True), [Line("exact", [0, 1, 2], y, y, y), starts])
    chart = Chart("curves", [panel], {line.name: Style("#000000", "o", ()) for line in panel.lines})
    svg = draw_chart("f", chart, StyleSpec(formats=[]), None)["svg"]
    text = " ".join("".join(ET.fromstring(svg).itertext()).split())
    assert "Values of 0 are not on the logarithmic axis: exact" in text
    assert text.count("starts at 0") == 1  # in the legend
