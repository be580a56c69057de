"""The figures of a suite: panels, lines, axes, legends and bounds."""

import re
import shutil
import subprocess
import xml.etree.ElementTree as ET
from collections import Counter
from types import SimpleNamespace

import matplotlib as mpl
import pytest
from fontTools.fontBuilder import FontBuilder
from fontTools.pens.t2CharStringPen import T2CharStringPen
from matplotlib.font_manager import fontManager
from pages import ONE_FIGURE, assert_image, csv_rows, draw, many, missed, of, rows_of

import teleport_bench as tb
from teleport_bench.core.registry import TOPOLOGIES
from teleport_bench.report import chart_drawing, drawing
from teleport_bench.report.build import build
from teleport_bench.report.folders import open_report
from teleport_bench.report.items import figures
from teleport_bench.report.results import Results
from teleport_bench.report.style import styles_of
from teleport_bench.suite.items import FigureSpec
from teleport_bench.suite.styles import StyleSpec

USER_SETTINGS = {
    "savefig.transparent": True,
    "savefig.bbox": "tight",
    "lines.linestyle": "--",
    "svg.fonttype": "none",
    "figure.dpi": 50,
    "font.family": ["monospace"],
    "axes.unicode_minus": False,
}


def test_a_figure_and_a_user_s_matplotlib_settings_do_not_change_each_other(finished):
    folder = finished / "out" / "suite"
    data = Results.of(*open_report(folder))
    with mpl.rc_context(USER_SETTINGS):
        before = dict(mpl.rcParams)
        forms = figures.draw(data, data.suite.spec.figure[1]).forms
        assert dict(mpl.rcParams) == before
    assert set(forms) == {"svg", "pdf", "png", "csv"}
    for form, content in forms.items():
        assert content == (folder / "figures" / f"finals.{form}").read_bytes(), form


def test_figures_are_valid_png_and_svg(finished):
    folder = finished / "out" / "suite"
    for name in ("curves", "finals"):
        assert_image((folder / "figures" / f"{name}.png").read_bytes())
        root = ET.fromstring((folder / "figures" / f"{name}.svg").read_bytes())
        assert root.tag == "{http://www.w3.org/2000/svg}svg"
        assert float(root.attrib["width"].removesuffix("pt")) > 100
        assert len(list(root.iter("{http://www.w3.org/2000/svg}path"))) > 10
        for element in root.iter():
            for attribute, value in element.attrib.items():
                if attribute.endswith("href"):
                    assert value.startswith(("#", "data:"))


@pytest.mark.usefixtures("undrawn")
def test_a_figure_has_a_panel_per_value_and_a_line_per_method(hand, drawn):
    draw(*hand(lambda run: run.spec.nodes * 100 + run.spec.seed, "figures"))
    assert len(drawn) == 2
    for (_, points), n in zip(drawn, (4, 6), strict=True):
        assert {p["method"] for p in points} == {
            "D-SGD",
            "TELEPORTATION, k=1",
            "TELEPORTATION, k=2",
        }
        last = [p for p in points if p["rounds"] == 8]
        ends = {(p["mean"], p["min"], p["max"], p["seeds"]) for p in last}
        assert ends == {(n * 100 + 0.5, n * 100, n * 100 + 1, 2)}


def test_a_method_with_a_bad_seed_has_no_line_and_is_named_in_its_panel(hand, drawn):
    forms = draw(*hand(of("D-SGD", 4, 1, "diverged"), "figures"))
    four, six = ({p["method"] for p in points} for _, points in drawn)
    assert "D-SGD" not in four
    assert "D-SGD" in six
    assert b"D-SGD, n = 4: 1 of 2 diverged" in forms["svg"]
    assert b"D-SGD, n = 6" not in forms["svg"]


@pytest.mark.usefixtures("undrawn")
def test_a_step_size_that_diverges_leaves_the_others_in_a_figure_against_step_sizes(hand, drawn):
    def edit(source):
        source["run"].pop("lr")
        source["grid"] = {"nodes": [4], "seed": [0, 1], "lr": [0.1, 0.2, 0.4]}
        source["method"] = [{"algorithm": "dsgd"}]
        source["table"] = []
        source["figure"] = [{"name": "f", "y": "objective_gap", "x": "lr"}]

    draw(*hand(lambda run: "diverged" if run.spec.lr == 0.4 else 1.0, edit=edit))
    ((_, points),) = drawn
    assert {p["lr"] for p in points} == {0.1, 0.2}


@pytest.mark.parametrize(
    ("key", "values"), [("nodes", [4, 6, 8]), ("topology.name", ["complete", "ring", "star"])]
)
@pytest.mark.parametrize("middle", [1.0, "diverged", None])
@pytest.mark.usefixtures("undrawn")
def test_a_line_does_not_cross_a_setting_without_a_result(hand, drawn, key, values, middle):
    def edit(source):
        source["grid"] = {"nodes": [4], "seed": [0], key.removesuffix(".name"): values}
        source["method"] = [{"algorithm": "dsgd"}]
        source["table"] = []
        source["figure"] = [ONE_FIGURE | {"x": key}]

    def score(run):
        return middle if values[1] in (run.spec.nodes, run.spec.topology["name"]) else 1.0

    draw(*hand(score, edit=edit))
    ((ax, _),) = drawn
    assert [y == 1 for y in ax.lines[0].get_ydata()] == [True, middle == 1, True]


def test_a_line_does_not_cross_a_missing_number_on_an_axis_that_also_has_words():
    diverged = SimpleNamespace(status="diverged", value=lambda _: 4)
    spec = FigureSpec(**ONE_FIGURE | {"x": "problem.batch_size"})
    assert figures.breaks(["2", "8", "full"], [diverged], spec) == [1]


def test_a_metric_that_is_zero_all_along_can_be_drawn(hand, make_record):
    def edit(source):
        source["method"] = [{"algorithm": "teleportation", "active": 1}]
        source["figure"] = [{"name": "f", "y": "consensus", "x": "nodes"}]
        source["style"] = {}

    suite, _ = hand(edit=edit)
    records = {
        run.spec.id: make_record(run.spec, objective_gap=1.0, consensus=0.0)
        for run in suite.planned()
    }
    for record in records.values():
        record.curves["consensus"][0] = 0.0
    assert_image(draw(suite, records)["png"])


@pytest.mark.parametrize("label", ["$\\frac$ -- b", "_private"])
def test_any_label_can_be_drawn(hand, label):
    def edit(source):
        source["method"][0]["label"] = label
        source["figure"] = [ONE_FIGURE]

    svg = draw(*hand(of(label, 4, 1, "diverged"), edit=edit))["svg"]
    ET.fromstring(svg)
    assert label.encode() in svg.replace(b"- -", b"--")


@pytest.mark.parametrize(
    ("seeds", "words", "others"),
    [([0, 1], b"mean of 2 seeds", b"one seed"), ([0], b"one seed", b"mean of")],
)
def test_a_figure_shows_its_number_of_seeds(hand, seeds, words, others):
    def edit(source):
        source["figure"] = [ONE_FIGURE]
        source["grid"]["seed"] = seeds

    svg = draw(*hand(edit=edit))["svg"]
    assert words in svg
    assert others not in svg


def test_step_sizes_of_a_grid_do_not_count_as_seeds(hand):
    def edit(source):
        source["figure"] = [ONE_FIGURE | {"columns": "lr"}]
        source["grid"] |= {"seed": [0, 1], "lr": [0.1, 0.2]}
        source["table"] = []

    assert b"mean of 2 seeds" in draw(*hand(edit=edit))["svg"]


def entries_below(figure):
    """Return the labels of a legend that lie outside of the figure."""
    figure.draw_without_rendering()
    legend = figure.legends[0]
    inside = figure.bbox
    boxes = [(text.get_text(), text.get_window_extent()) for text in legend.get_texts()]
    return [t for t, b in boxes if b.y0 < 0 or b.x0 < 0 or b.y1 > inside.y1 or b.x1 > inside.x1]


GRAPHS = [
    *(
        {"algorithm": "dsgd", "topology": t, "label": f"D-SGD, {t}"}
        for t in TOPOLOGIES.names()
        if t != "graph"  # which needs its links
    ),
    *({"algorithm": "teleportation", "active": k} for k in (1, 2, 4, 8)),
]


@pytest.mark.parametrize(
    "methods",
    [
        GRAPHS,
        many(40),
        [{"algorithm": "dsgd", "momentum": 0.5, "label": "W" * 200}, *many(3)],
    ],
    ids=["graphs", "40", "long"],
)
def test_a_legend_is_within_its_figure_and_no_two_methods_look_alike(hand, monkeypatch, methods):
    def edit(source):
        source["method"] = methods
        source["grid"] = {"nodes": [16], "seed": [0]}
        source["table"] = []
        source["figure"] = [ONE_FIGURE]

    saved = []
    save = drawing.save
    monkeypatch.setattr(drawing, "save", lambda f, form: saved.append(f) or save(f, form))
    suite, records = hand(edit=edit)
    data = Results.of(suite, records)
    svg = figures.draw(data, suite.spec.figure[0]).forms["svg"].decode()
    assert entries_below(saved[0]) == []
    assert all(run.label in svg for run in suite.planned())
    assert min(ax.get_window_extent().width for ax in saved[0].axes) > 50
    looks = styles_of(data)
    assert len(set(looks.values())) == len(methods)
    alike = Counter((look.colour, look.marker) for look in looks.values())
    if len(methods) < 30:  # dashes alone are hard to tell
        assert max(alike.values()) <= 4


def test_a_panel_only_names_as_many_runs_as_fit(hand):
    def edit(source):
        source["method"] = many(30)
        source["grid"] = {"nodes": [4], "seed": [0]}
        source["table"] = []
        source["figure"] = [ONE_FIGURE]

    svg = draw(*hand(lambda _: "diverged", edit=edit))["svg"].decode()
    assert svg.count("1 of 1 diverged") == 12
    assert "and 18 more" in svg


@pytest.mark.usefixtures("undrawn")
def test_the_number_of_rounds_is_an_axis_of_curves_and_a_setting(hand, drawn):
    def edit(source):
        source["grid"] = {"nodes": [4], "seed": [0, 1], "rounds": [4, 8]}
        source["table"] = [{"name": "t", "values": ["objective_gap"], "pivot": "rounds"}]
        source["figure"] = [{"name": "f", "y": "objective_gap", "columns": "rounds"}]

    _, files = build(*hand(lambda run: run.spec.rounds, edit=edit))
    header, _, *rows = rows_of(files["tables/t.md"].decode())
    assert header == ["method", "T = 4", "T = 8"]
    assert {tuple(row[1:]) for row in rows} == {("4 ± 0", "8 ± 0")}
    assert [max(p["rounds"] for p in points) for _, points in drawn] == [4, 8]


def test_a_figure_has_a_grid_of_panels(zetas, drawn):
    figure = ONE_FIGURE | {"columns": "problem.zeta2", "rows": "problem.sigma2"}
    forms = draw(*zetas(lambda source: source.update(figure=[figure])))
    panels = [{p["mean"] - 100 * p["nodes"] for p in points} for _, points in drawn]
    assert panels == [{5.0}, {80.0}, {6.0}, {81.0}]
    for title in ("heterogeneity ζ² = 0.5", "heterogeneity ζ² = 8", "gradient noise σ² = 1"):
        assert title.encode() in forms["svg"]
    points = csv_rows(forms["csv"])
    assert len(points) == 2 * 2 * 2 * 3
    for point in points:
        assert float(point["mean"]) == pytest.approx(
            100 * int(point["nodes"])
            + 10 * float(point["problem.zeta2"])
            + float(point["problem.sigma2"])
        )
        assert point["seeds"] == "2"


def axes_of(suite, records, spec):
    """Draw the first panel of a figure."""
    item = FigureSpec.model_validate(ONE_FIGURE | spec)
    chart = figures.draw(Results.of(suite, records), item).chart
    with drawing.canvas("panel", 3, 2) as figure:
        chart_drawing.draw_panel(ax := figure.subplots(), chart.panels[0], chart)
    return ax


@pytest.mark.parametrize(
    ("values", "scale"),
    [
        ([0.1, 10.0], "log"),
        ([1.0, 2.0, 8.0], "log"),
        ([0.5, 1.0], "log"),
        ([1.0, 3.0], "linear"),
        ([0.0, 1.0, 100.0], "linear"),
        ([1.0, 10.0], "linear"),
    ],
)
def test_numbers_over_more_than_a_decade_or_powers_of_two_are_on_a_log_axis(zetas, values, scale):
    grid = {"nodes": [4], "seed": [0], "problem.zeta2": values}
    ax = axes_of(*zetas(lambda source: source.update(grid=grid)), {"x": "problem.zeta2"})
    assert ax.get_xscale() == scale
    assert ax.get_xlabel() == "heterogeneity ζ²"


def test_a_metric_over_less_than_a_decade_is_on_a_linear_axis(zetas):
    grid = {"nodes": [4, 6], "seed": [0]}
    results = zetas(lambda source: source.update(grid=grid), lambda _: 2.0)
    for ylim, scale in (([1, 20], "log"), ([1, 3], "linear")):
        assert axes_of(*results, {"ylim": ylim}).get_yscale() == scale


def test_the_consensus_distance_has_a_log_axis_if_its_start_at_zero_is_not_shown(tmp_path):
    run = {"nodes": 4, "problem": "quadratic", "lr": 0.1, "rounds": 8, "eval_every": 1}
    source = {"title": "Apart", "run": run, "method": [{"algorithm": "dsgd"}]}
    suite = tb.Suite.from_source("apart", source)
    done = tb.run_suite(suite, tmp_path, compile="off", progress=False)
    for xscale, yscale in (("log", "log"), ("linear", "linear")):
        keys = {"y": "consensus", "x": "rounds", "xscale": xscale}
        assert axes_of(done.suite, done.records, keys).get_yscale() == yscale


def test_names_can_be_an_axis(hand, drawn):
    def edit(source):
        source["grid"] = {"nodes": [6], "seed": [0, 1], "topology": ["star", "ring"]}
        source["table"] = []
        source["figure"] = [ONE_FIGURE | {"x": "topology.name"}]

    svg = draw(*hand(edit=edit))["svg"]
    assert drawn[0][0].get_xlabel() == "graph"
    assert b">star</text>" in svg
    assert b">ring</text>" in svg


def test_the_note_on_a_missing_line_lies_below_the_other_lines(hand, drawn):
    def edit(source):
        source["figure"] = [ONE_FIGURE | {"x": "nodes"}]

    draw(*hand(of("D-SGD", 4, 1, "diverged"), edit=edit))
    ax, points = drawn[0]
    (note,) = ax.texts
    assert ax.get_yscale() == "log"
    lowest = min(point["min"] for point in points)
    assert note.get_window_extent().ymax < ax.transData.transform((4, lowest))[1]


def test_the_note_on_missing_lines_stays_within_a_narrow_panel(hand, drawn):
    def edit(source):
        source["grid"]["topology"] = ["ring", "star", "complete"]
        source["figure"] = [ONE_FIGURE | {"x": "rounds", "columns": "topology", "rows": "nodes"}]
        source["style"]["column"] = "single"

    draw(*hand(lambda run: "diverged" if run.label == "D-SGD" else 1.0, edit=edit))
    ax, _ = drawn[0]
    (note,) = ax.texts
    assert " ".join(note.get_text().split()) == "D-SGD, n = 4: 2 of 2 diverged"
    assert ax.get_window_extent().contains(*note.get_window_extent().max)


@pytest.mark.filterwarnings("error:Glyph")
def test_characters_that_a_font_lacks_come_from_another():
    with drawing.canvas("text", 2, 1, StyleSpec(font="serif")) as figure:
        figure.text(0.1, 0.5, "β₂ = 10⁻⁴")
        assert b"/Type3" not in drawing.save(figure, "pdf")


def test_a_font_with_postscript_outlines_is_not_declared_as_truetype(tmp_path, monkeypatch):
    pen = T2CharStringPen(600, None)
    pen.moveTo((100, 0))
    pen.lineTo((300, 700))
    pen.lineTo((500, 0))
    pen.closePath()
    glyphs = [".notdef", "A"]
    builder = FontBuilder(1000, isTTF=False)
    builder.setupGlyphOrder(glyphs)
    builder.setupCharacterMap(dict.fromkeys(range(33, 127), "A"))
    builder.setupCFF("Outlines", {}, {name: pen.getCharString() for name in glyphs}, {})
    builder.setupHorizontalMetrics(dict.fromkeys(glyphs, (600, 100)))
    builder.setupHorizontalHeader(ascent=800, descent=-200)
    builder.setupNameTable({"familyName": "Outlines", "styleName": "Regular", "psName": "Outlines"})
    builder.setupOS2()
    builder.setupPost()
    builder.save(tmp_path / "outlines.otf")
    monkeypatch.setattr(fontManager, "ttflist", [*fontManager.ttflist])
    fontManager.addfont(tmp_path / "outlines.otf")
    look = StyleSpec(font="Outlines")
    with drawing.canvas("text", 2, 1, look) as figure:
        figure.subplots().set(xticks=[], yticks=[], title="AAA")
        forms = drawing.render(figure, look=look)
    assert [*forms] == ["svg", "png", "pdf"]
    assert b"/FontFile2" not in forms["pdf"]  # which must be TrueType


def test_a_method_without_a_line_is_named_with_the_setting_on_the_axis(zetas):
    def edit(source):
        source["grid"]["problem.sigma2"] = [0.0]
        source["figure"] = [ONE_FIGURE | {"x": "problem.zeta2", "columns": "nodes"}]

    bad = lambda run: "diverged" if run.spec.problem["zeta2"] == 8 else 1.0  # noqa: E731
    svg = draw(*zetas(edit, bad))["svg"]
    assert "D-SGD, ζ² = 8: 2 of 2 diverged".encode() in svg


def test_a_figure_marks_a_bound_without_a_bar_and_with_an_arrow(targets, drawn):
    forms = draw(*targets(missed))
    ((ax, _),) = drawn
    bounds = [line for line in ax.lines if line.get_markerfacecolor() == "white"]
    assert [line.get_xydata().tolist() for line in bounds] == [[[4, 8]], [[6, 6]]]
    arrows = [text for text in ax.texts if text.arrow_patch]
    assert [text.xy for text in arrows] == [(4, 8), (6, 6)]
    bars = [bar for bar in ax.containers if bar.has_yerr]
    assert len(bars) == 4  # of the two other methods
    assert b"not reached by all" in forms["svg"]
    points = csv_rows(forms["csv"])
    assert [(p["mean"], p["min"], p["bound"], p["censored"]) for p in points][:3] == [
        ("", "", "8.0", "2"),
        ("", "", "6.0", "1"),
        ("4.5", "4.0", "", "0"),
    ]


def test_a_figure_of_reached_targets_does_not_mention_bounds(targets):
    svg = draw(*targets(lambda run: 4 + run.spec.seed))["svg"]
    assert b"not reached" not in svg


@pytest.mark.usefixtures("undrawn")
def test_a_curve_ends_when_the_first_seed_reaches_the_target(targets, drawn):
    """A mean over the seeds that still run would be another quantity."""

    def edit(source):
        source["figure"] = [{"name": "f", "y": "objective_gap", "columns": "nodes"}]

    suite, records = targets(missed, edit)
    for record in records.values():
        if record.spec["seed"] == 1 and record.spec["algorithm"]["name"] == "dsgd":
            record.curves["rounds"][-1] = 6.0
    draw(suite, records)
    for _, points in drawn:
        ends = {p["method"]: p["rounds"] for p in points}
        assert ends["D-SGD"] == 0
        assert ends["TELEPORTATION, k=1"] == 8
        assert {p["seeds"] for p in points} == {2}


@pytest.mark.usefixtures("undrawn")
def test_a_target_is_a_line_in_a_figure_of_its_metric(targets, drawn):
    def edit(source):
        source["figure"] = [
            {"name": y, "y": y, "where": {"nodes": 4}} for y in ("objective_gap", "consensus")
        ]

    suite, records = targets(missed, edit)
    for spec in suite.spec.figure:
        figures.draw(Results.of(suite, records), spec)
    lines = [
        [line.get_ydata() for line in ax.lines if list(line.get_ydata()) == [0.01, 0.01]]
        for ax, _ in drawn
    ]
    assert [len(found) for found in lines] == [1, 0]


@pytest.mark.skipif(not shutil.which("pdflatex"), reason="no pdflatex on this machine")
def test_a_figure_for_latex_has_the_fonts_of_the_document(hand, tmp_path):
    """The document sets its texts, ticks and formulas; labels are broken to fit."""

    def edit(source):
        source["method"][0]["label"] = "50 % of D_1 & #2, k=4"
        source["figure"] = [ONE_FIGURE]
        source["style"] = {"column": "single", "formats": ["pgf", "pdf"]}

    forms = draw(*hand(edit=edit))
    assert list(forms) == ["svg", "pdf", "pgf", "csv"]
    assert rb"$f(\bar{x}) - f^*$" in forms["pgf"]
    (tmp_path / "f.pgf").write_bytes(forms["pgf"])
    (tmp_path / "f.tex").write_text(
        "\\documentclass{article}\\usepackage{pgf}\\begin{document}\\input{f.pgf}\\end{document}"
    )
    command = ["pdflatex", "-halt-on-error", "f.tex"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, check=False)
    assert done.returncode == 0, done.stdout[-2000:]


def moved(shift):
    with drawing.canvas("panels", 4, 2) as figure:
        figure.set_layout_engine("none")
        for left in (0.1, 0.6):
            panel = figure.add_axes((left + shift, 0.2, 0.3, 0.6))
            panel.plot([0, 1], [0, 1], marker="o")
        return drawing.save(figure, "svg")


def test_the_last_bits_of_coordinates_do_not_change_a_figure():
    """Processors differ in these bits, and matplotlib derives names from a hash of all bits."""
    assert moved(0.0) == moved(1e-15)
    assert moved(0.0) != moved(0.01)


def test_each_file_name_belongs_to_one_item():
    svg = moved(0.0).decode()
    names = re.findall(r'id="([a-z][0-9]+)"', svg)
    assert len(names) == len(set(names)) == 3, "two panels and a marker"
    assert set(re.findall(r"#([a-z][0-9]+)\b", svg)) == set(names)


def test_a_figure_takes_labels_a_scale_and_a_height(hand):
    def drawn(**keys):
        return draw(*hand(edit=lambda source: source.update(figure=[ONE_FIGURE | keys])))

    plain = drawn()
    changed = drawn(xlabel="peers", scale=100, height=1.75)
    for before, after in zip(*(csv_rows(f["csv"]) for f in (plain, changed)), strict=True):
        assert float(after["mean"]) == pytest.approx(100 * float(before["mean"]))
        assert after["seeds"] == before["seeds"]
    svg = changed["svg"].decode()
    assert ">peers<" in svg
    assert "(%)" in svg
    assert ET.fromstring(svg).get("height") == "126pt"
    assert "(%)" not in drawn(scale=100, ylabel=r"gap $\Delta$")["svg"].decode()


@pytest.mark.parametrize(
    ("label", "message"), [(r"$\etta$", "cannot draw the formula"), ("$\beta$", "single quotes")]
)
def test_a_label_that_cannot_be_drawn_is_refused(label, message):
    with pytest.raises(ValueError, match=message):
        FigureSpec(**ONE_FIGURE, xlabel=label)


def test_a_height_without_room_for_the_legend_is_refused(hand):
    figure = ONE_FIGURE | {"height": 1, "style": {"legend": "below"}}
    with pytest.raises(ValueError, match=r"needs [\d.]+ inches"):
        draw(*hand(edit=lambda source: source.update(figure=[figure])))
