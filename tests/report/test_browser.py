"""The page in a browser: what can be clicked works, and what is shown is right and can be read."""

import base64
import itertools
import json
import re
import shutil
import statistics
import time
import xml.etree.ElementTree as ET
from pathlib import Path

import browsers
import pytest
from matplotlib.transforms import Bbox
from pages import ONE_FIGURE, Page, csv_rows, page_data

import teleport_bench as tb
from teleport_bench.benchmark.entries import baselines
from teleport_bench.benchmark.ranking import Ranking
from teleport_bench.benchmark.ranks import Standings
from teleport_bench.benchmark.tasks import all_tasks
from teleport_bench.report.build import build
from teleport_bench.report.folders import open_report
from teleport_bench.report.items import figures
from teleport_bench.report.page import render_page
from teleport_bench.report.results import Results
from teleport_bench.report.table import Table
from teleport_bench.suite import published

GAP = "objective_gap"
TOKENS = "TELEPORTATION, k=1"
SOURCE = {
    "title": "Curves",
    "run": {"problem": "quadratic", "lr": 0.05, "rounds": 40, "eval_every": 5},
    "grid": {"nodes": [4, 8], "seed": [0, 1, 2]},
    "method": [
        {"algorithm": "dsgd", "grid": {"topology": ["ring", "star"]}},
        {"algorithm": "teleportation", "active": 1},
        {"algorithm": "allreduce"},
    ],
    "table": [{"name": "gap", "values": [GAP, "consensus"], "pivot": "nodes", "scale": 100}],
    "figure": [
        {"name": "curves", "y": GAP, "where": {"nodes": 8, "topology": ["ring", "complete"]}},
        {"name": "cost", "y": GAP, "x": "gradients", "where": {"topology": "ring"}},
    ],
}
CLAIM = {"name": "closer", "text": "D-SGD agrees.", "source": "assumed", "assumed": "All of it."}
SOURCE["claim"] = [
    CLAIM | {"metric": "consensus", "better": "D-SGD", "than": TOKENS, "where": {"nodes": 8}}
]
EXPLORER = '[id="any.curve"]'


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    """The folder of a small suite that was run."""
    out = tmp_path_factory.mktemp("out")
    tb.run_suite(tb.Suite.from_source("curves", SOURCE), out, compile="off", progress=False)
    return out / "curves"


@pytest.fixture(scope="module")
def page(results, tmp_path_factory):
    """Its page, without its folder, as if it had been mailed."""
    return shutil.copy(results / "index.html", tmp_path_factory.mktemp("mail") / "index.html")


@pytest.fixture(scope="module", params=["chromium", "firefox"])
def reader(request, tmp_path_factory):
    downloads = tmp_path_factory.mktemp("downloads")
    with browsers.start(request.param, downloads) as driver:
        yield browsers.Reader(driver, downloads)


@pytest.fixture
def open_built(reader, tmp_path):
    """Open the page of a suite with hand-made records."""

    def open_built(suite, records):
        (tmp_path / "index.html").write_bytes(build(suite, records)[1]["index.html"])
        return reader.open(tmp_path / "index.html")

    return open_built


def recorded(results, algorithm, nodes, name, topology="ring"):
    """Return the mean over the seeds at each evaluation, straight from the records."""
    suite, records = open_report(results)
    curves = [
        records[run.id].curves[name]
        for run in suite.planned()
        if (run.spec.algorithm["name"], run.spec.nodes) == (algorithm, nodes)
        and run.spec.topology["name"] == topology
    ]
    assert len(curves) == 3
    return [statistics.mean(values) for values in zip(*curves, strict=True)]


def lines(reader, figure):
    """Return the x and y of the lines of a figure, by name."""
    script = """return document.querySelector(arguments[0] + " .plot").data
        .filter((trace) => trace.name).map(({name, x, y}) => [name, x, y])"""
    return {name: (x, y) for name, x, y in reader.ask(script, figure)}


def axis(reader, figure, name):
    """Return whether an axis of a figure is logarithmic, and its range."""
    script = """const axis = document.querySelector(arguments[0] + " .plot").layout[arguments[1]];
        return [axis.type === "log", axis.range]"""
    log, ends = reader.ask(script, figure, name)
    return log, [10**end if log else end for end in ends]


@pytest.mark.parametrize(
    ("method", "algorithm", "index"), [("D-SGD", "dsgd", 1), (TOKENS, "teleportation", 7)]
)
def test_a_tooltip_on_a_cost_axis_has_a_recorded_value_at_its_own_x(
    reader, page, results, method, algorithm, index
):
    """These points are at 40 and at 35 gradients."""
    reader.open(page, "#curves?curves.x=gradients&curves.off=2")
    name, value, *place = reader.point_at("#curves", method, index - 1)  # without the start
    gradients = recorded(results, algorithm, 8, "gradients")[index]
    assert name == method
    assert " ".join(place).endswith(f"gradients computed, all nodes: {gradients:g}")
    gap = recorded(results, algorithm, 8, GAP)[index]
    assert float(value.split()[0]) == pytest.approx(gap, rel=1e-4)


def test_at_equal_rounds_a_tooltip_has_all_methods(reader, page, results):
    *values, rounds = sorted(reader.open(page).point_at("#curves", "D-SGD", 2), key=str.isdigit)
    shown = dict(text.split(" [")[0].split(": ") for text in values)
    assert (rounds, len(shown)) == ("10", 3)
    gap = recorded(results, "teleportation", 8, GAP)[2]
    assert float(shown[TOKENS]) == pytest.approx(gap, rel=1e-4)


@pytest.mark.parametrize("index", [0, 4, -1])
def test_a_tapped_value_stays_on_the_screen(reader, page, index):
    tip = reader.open(page, phone=True).point_at("#cost", TOKENS, index, "touch")
    time.sleep(0.5)
    assert reader.texts("#cost .hovertext .line") == tip
    script = """return ["#cost .hovertext", "#cost .plot"]
        .map((selector) => document.querySelector(selector).getBoundingClientRect())"""
    box, plot = reader.ask(script)
    assert 0 <= plot["left"] <= box["left"] + 1 < box["right"] - 1 <= plot["right"]


def test_the_page_and_the_figure_for_papers_have_the_same_axes(reader, page, results, drawn):
    data = Results.of(*open_report(results))
    figures.draw(data, data.suite.spec.figure[1])
    reader.open(page)
    for (ax, _), number in zip(drawn, ("", "2"), strict=True):
        assert (ax.get_xscale(), ax.get_yscale()) == ("log", "log")
        assert axis(reader, "#cost", f"xaxis{number}") == (True, pytest.approx(ax.get_xlim()))
        assert axis(reader, "#cost", f"yaxis{number}") == (True, pytest.approx(ax.get_ylim()))


def test_with_a_logarithmic_x_the_range_of_y_leaves_out_the_start(reader, page, results):
    start, *later = recorded(results, "allreduce", 8, GAP, "complete")
    reader.open(page, "#curves?curves.logy=false&curves.off=0,1")
    assert axis(reader, "#curves", "yaxis")[1][1] >= start
    reader.find("#curves [name=logx]").click()
    assert max(later) < axis(reader, "#curves", "yaxis")[1][1] < start


@pytest.mark.parametrize("values", [(98.5, 99.2), (11, 70), (3e-9, 8e-9), (1e-12, 1)])
@pytest.mark.usefixtures("undrawn")
def test_a_logarithmic_axis_has_several_whole_labels(open_built, hand, values):
    edit = lambda source: source.update(figure=[ONE_FIGURE])  # noqa: E731
    reader = open_built(*hand(lambda run: values[run.spec.nodes == 6], edit=edit))
    script = """return [...document.querySelectorAll("#finals .ytick text")]
        .map((text) => text.dataset.unformatted)"""
    texts = [re.sub(r"^10<", "1×10<", text).replace("−", "-") for text in reader.ask(script)]
    ticks = [float(re.sub(r"×10<sup>(.*)</sup>", r"e\1", text)) for text in texts]
    log, (low, high) = axis(reader, "#finals", "yaxis")
    assert log
    assert len(ticks) >= 3
    assert all(0.999 * low <= tick <= 1.001 * high for tick in ticks)


@pytest.mark.parametrize("phone", [False, True])
def test_the_labels_of_a_logarithmic_x_do_not_overlap(reader, page, phone):
    script = """const plot = document.querySelector("#curves .plot");
        const axis = { label: "bytes", log: true, numbers: "bytes", limits: arguments[0] };
        const layout = axisLayout(axis, [], plot._fullLayout.xaxis._length, false);
        const xaxis = { ...plot.layout.xaxis, ...layout, autorange: false };
        return Plotly.relayout(plot, { xaxis }).then(() =>
            [...plot.querySelectorAll(".xtick text")].map((e) => e.getBoundingClientRect()))"""
    reader.open(page, "#curves?curves.x=bytes_total", phone=phone)
    for decades in (1.5, 2.4, 2.6, 3.3, 5, 9):
        boxes = reader.ask(script, [8e5, 8e5 * 10**decades])
        boxes.sort(key=lambda box: box["left"])
        assert len(boxes) >= 2
        assert all(a["right"] <= b["left"] for a, b in itertools.pairwise(boxes)), decades


def test_a_figure_is_saved_as_it_is_shown(reader, page, results):
    link = "#curves [data-form=svg]"
    assert reader.open(page).download(link) == (results / "figures/curves.svg").read_bytes()
    reader.choose("#curves select", "bytes_total")
    reader.find("#curves .legend button").click()
    text = "".join(ET.fromstring(reader.download(link)).itertext())
    assert "bytes sent, all nodes" in text
    assert TOKENS in text
    assert "D-SGD" not in text
    assert "Mean of 3 seeds, and range from min to max." in text
    assert reader.download("#curves [data-form=png]").startswith(b"\x89PNG")


def test_the_csv_of_a_view_has_its_lines_and_says_what_the_bands_are(reader, page, results):
    link = "#curves [data-form=csv]"
    assert reader.open(page).download(link) == (results / "figures/curves.csv").read_bytes()
    reader.open(page, "#curves?curves.x=gradients&curves.off=0,2")
    rows = csv_rows(reader.download(link))
    assert {(row["method"], row["note"]) for row in rows} == {
        (TOKENS, "Mean of 3 seeds, and range from min to max.")
    }
    _, _, _, x, y, *_ = rows[0]
    for column, name in ((x, "gradients"), (y, GAP)):
        expected = recorded(results, "teleportation", 8, name)
        assert [float(row[column]) for row in rows] == pytest.approx(expected, rel=1e-4)
    assert csv_rows(reader.download(f"{EXPLORER} [data-form=csv]"))[0]["panel"].startswith("n = ")


def test_the_pdf_of_a_view_is_printed_alone_on_one_sheet_of_its_size(reader, page):
    if reader.driver.name == "firefox":
        pytest.skip("only the driver of Chromium prints on the sheet that a page asks for")
    reader.open(page, "#curves?curves.x=bytes_total").ask("window.print = () => {}")
    reader.find("#curves [data-form=pdf]").click()
    script = """const image = document.querySelector(".printed");
        return image && [decodeURIComponent(image.src), image.width]"""
    svg, width = reader.wait(lambda: reader.ask(script))
    assert "bytes sent, all nodes" in svg
    assert "range from min to max" in svg
    printed = reader.driver.execute_cdp_cmd("Page.printToPDF", {"preferCSSPageSize": True})
    (sheet,) = re.findall(rb"/MediaBox \[0 0 ([\d.]+)", base64.b64decode(printed["data"]))
    assert float(sheet) == pytest.approx(0.75 * width, abs=2)
    assert reader.ask(script) is None


def test_back_returns_to_the_view_before_the_last_choice(reader, page):
    def choices():
        return [reader.find(f"{EXPLORER} [name={key}]").get_property("value") for key in chosen]

    chosen = {"y": "consensus", "x": "epochs", "topology": "star"}
    reader.open(page)
    views = []
    for key, value in chosen.items():
        views.append(choices())
        reader.choose(f"{EXPLORER} [name={key}]", value)
    for view in reversed(views):
        reader.driver.back()
        reader.wait(lambda view=view: choices() == view)


def test_a_double_click_undoes_a_zoom_and_the_csv_follows_it(reader, page):
    from selenium.webdriver import ActionChains

    area = reader.open(page).find("#curves .nsewdrag")
    whole = axis(reader, "#curves", "xaxis")
    drag = ActionChains(reader.driver).move_to_element_with_offset(area, -100, -90).click_and_hold()
    drag.move_by_offset(100, 90).move_by_offset(100, 90).release().perform()
    reader.wait(lambda: axis(reader, "#curves", "xaxis") != whole)
    _, (low, high) = axis(reader, "#curves", "xaxis")
    rounds = [float(row["rounds"]) for row in csv_rows(reader.download("#curves [data-form=csv]"))]
    assert 0 < low <= min(rounds) <= max(rounds) <= high < 40
    ActionChains(reader.driver).double_click(reader.find("#curves .nsewdrag")).perform()
    reader.wait(lambda: axis(reader, "#curves", "xaxis") == whole)


def test_taps_beside_a_line_show_a_value_and_do_not_rescale(reader, page):
    if reader.driver.name == "firefox":
        pytest.skip("its driver cannot pretend to have a touch screen")
    box = "return document.querySelector('#cost .nsewdrag').getBoundingClientRect()"
    reader.open(page, phone=True).find("#cost .nsewdrag")
    before, area = axis(reader, "#cost", "yaxis"), reader.ask(box)
    tap = {"x": area["left"] + 8, "y": area["bottom"] - 8, "gestureSourceType": "touch"}
    reader.driver.execute_cdp_cmd("Input.synthesizeTapGesture", tap)
    reader.wait(lambda: reader.texts("#cost .hovertext"))
    reader.driver.execute_cdp_cmd("Input.synthesizeTapGesture", tap | {"tapCount": 2})
    time.sleep(0.5)
    assert axis(reader, "#cost", "yaxis") == before


def test_on_a_phone_a_picture_keeps_its_size_and_scrolls(reader, tmp_path):
    task = all_tasks()["quadratic-v3"]
    files = Ranking([Standings.of(task, baselines(task))]).files()
    (tmp_path / "index.html").write_bytes(files["index.html"])
    script = """const image = document.querySelector("#curves-quadratic-v3 img");
        return [image.width / image.naturalWidth, document.body.scrollWidth <= innerWidth]"""
    scale, fits = reader.open(tmp_path / "index.html", phone=True).ask(script)
    assert (scale, fits) == (pytest.approx(1, abs=0.01), True)


def test_lines_that_a_logarithmic_axis_cannot_show_are_named(reader, page):
    reader.open(page, "#any.curve?any.curve.y=consensus&any.curve.topology=ring")
    note = f"Values of 0 are not on the logarithmic axis: {TOKENS}; All-reduce SGD"
    assert note in " ".join(reader.texts(f"{EXPLORER} .annotation"))
    reader.find(f"{EXPLORER} [name=logy]").click()
    reader.wait(lambda: "Values of 0" not in "".join(reader.texts(f"{EXPLORER} .annotation")))
    assert f"The same curve: {TOKENS}; All-reduce SGD" in reader.texts(f"{EXPLORER} .annotation")


def test_a_page_without_its_folder_saves_the_files_that_it_links_to(reader, page, results):
    reader.open(page)
    for path in ("tables/gap.csv", "tables/gap.float.tex", "figures/cost.pdf", "runs.csv"):
        assert reader.download(f'[href="{path}"]') == (results / path).read_bytes()
    assert reader.ask("return document.querySelector(\"a:not([download], [href^='#'])\")") is None


def test_the_explorer_shows_any_curve_of_the_records(reader, page, results):
    reader.open(page)
    choices = {"y": "consensus", "x": "bytes_per_node", "nodes": "8", "topology": "star"}
    for key, value in choices.items():
        reader.choose(f"{EXPLORER} [name={key}]", value)
    shown = lines(reader, EXPLORER)
    assert [*shown] == ["D-SGD", "All-reduce SGD"]  # which has no graph
    for values, name in zip(shown["D-SGD"], ("bytes_per_node", "consensus"), strict=True):
        expected = recorded(results, "dsgd", 8, name, "star")
        assert values[-8:] == pytest.approx(expected[-8:], rel=1e-4)
    address = reader.ask("return location.hash")
    assert lines(reader.open(page, address), EXPLORER) == shown
    reader.choose(f"{EXPLORER} [name=nodes]", "*")
    zeros = "Values of 0 are not on the logarithmic axis: All-reduce SGD"
    assert reader.texts(f"{EXPLORER} .annotation") == ["n = 4, star", zeros, "n = 8, star", zeros]


@pytest.mark.usefixtures("undrawn")
def test_in_the_explorer_no_two_lines_look_alike(results):
    _, records = open_report(results)
    style = {"colours": {"*": "#000000"}, "lines": {"*": "solid"}}
    suite = tb.Suite.from_source("curves", SOURCE | {"style": style})
    methods = page_data(build(suite, records)[1]["index.html"])["explorer"]["methods"]
    assert len({tuple(method["dashes"]) for method in methods}) == len(methods) == 3


@pytest.mark.usefixtures("undrawn")
def test_the_explorer_of_a_ranking_has_the_curve_of_every_method_on_each_task(reader, tmp_path):
    tasks = [all_tasks()[name] for name in ("quadratic-v3", "devices-v3")]
    ranking = Ranking([Standings.of(task, baselines(task)) for task in tasks])
    (tmp_path / "index.html").write_bytes(ranking.files()["index.html"])
    reader.open(tmp_path / "index.html").choose(f"{EXPLORER} [name=y]", "devices-v3")
    reader.choose(f"{EXPLORER} [name=x]", "bytes_per_node")
    shown = lines(reader, EXPLORER)
    curves = {entry.label: entry.curve for entry in baselines(tasks[1]) if entry.curve}
    assert shown.keys() == curves.keys()
    for label, curve in curves.items():
        last = [values[-1] for values in shown[label]]
        assert last == pytest.approx([curve[-1]["bytes_per_node"], curve[-1]["mean"]], rel=1e-4)


def test_a_claim_without_a_figure_leads_to_its_curves_in_the_explorer(reader, page):
    reader.open(page).find('.result a[href*="?"]').click()
    reader.wait(lambda: reader.texts(f"{EXPLORER} .annotation")[0].startswith("n = 8"))
    assert reader.find(f"{EXPLORER} [name=y]").get_property("value") == "consensus"


def test_in_an_empty_folder_a_report_of_several_suites_ends_with_their_overview(
    reader, bench, results, tmp_path, monkeypatch
):
    """The small suite stands for two of those whose records come with the package."""
    names = ["paper/fig2", "paper/fig4"]
    for name in names:
        folder = shutil.copytree(results, tmp_path / "published" / name)
        stored = json.loads((folder / "suite.json").read_text("utf-8"))
        (folder / "suite.json").write_text(json.dumps(stored | {"name": name}), "utf-8")
    monkeypatch.setattr(published, "published_folder", lambda: tmp_path / "published")
    monkeypatch.chdir(tmp_path)
    last = bench("report", "paper").out.splitlines()[-1]
    assert last == f"The overview: {Path('results', 'index.html')}"
    assert bench("report", "--index", "results").code == 0

    reader.open(tmp_path / "results" / "index.html")
    for name in names:
        reader.find(f'.card[id="{name}"]').click()
        reader.wait(lambda: reader.texts("h1") == ["Curves"])
        assert reader.driver.current_url.endswith(f"results/{name}/index.html")
        reader.find("nav a").click()
        reader.wait(lambda: reader.texts("h1") == ["Results"])
    reader.wait(lambda: reader.ask("return [...document.images].every((e) => e.naturalWidth)"))


def test_an_address_is_followed_in_a_tab_that_shows_the_page(reader, page):
    def choices():
        return reader.ask("""return [document.querySelector("#curves select").value,
            document.querySelector("#curves .legend button").getAttribute("aria-pressed"),
            document.querySelectorAll("[aria-sort=descending]").length]""")

    reader.open(page)
    reader.driver.get(f"{page.as_uri()}#curves?curves.x=epochs&curves.off=0&gap.sort=2-")
    reader.wait(lambda: choices() == ["epochs", "false", 1])
    assert "D-SGD" not in lines(reader, "#curves")
    reader.find('nav [href="#tables."]').click()
    assert reader.driver.current_url.endswith("#tables.?curves.x=epochs&curves.off=0&gap.sort=2-")
    reader.driver.get(f"{page.as_uri()}#curves?curves.x=__proto__&gap.sort=99&any.curve.y=%3Cb")
    reader.wait(lambda: choices() == ["rounds", "true", 0])
    assert len(lines(reader, "#curves")) == 3


def test_controls_and_legend_stand_above_the_panels_and_work_by_keyboard(reader, page):
    from selenium.webdriver import ActionChains, Keys

    reader.open(page).find("#curves select").send_keys(Keys.DOWN)
    keys = [Keys.TAB, Keys.SPACE, Keys.TAB, Keys.TAB, Keys.ENTER, Keys.TAB, Keys.SPACE]
    ActionChains(reader.driver).send_keys(*keys).perform()
    assert reader.ask("return location.hash").endswith("x=epochs&curves.logx=true&curves.off=0%2C1")
    assert [*lines(reader, "#curves")] == ["All-reduce SGD"]
    tops = [reader.find(f"#curves .{name}").rect["y"] for name in ("controls", "legend", "plot")]
    assert tops == sorted(tops)


@pytest.mark.usefixtures("undrawn")
def test_a_figure_names_diverged_runs_and_draws_no_line_across_them(open_built, hand):
    def edit(source):
        source["grid"] = {"nodes": [4, 6, 8, 10], "topology": ["ring", "star"], "seed": [0]}
        source["method"] = [{"algorithm": "dsgd", "label": "D-SGD"}]
        source["table"] = []
        source["figure"] = [ONE_FIGURE | {"x": "nodes", "columns": ["topology"]}]

    def score(run):
        return "diverged" if run.spec.nodes == 6 or run.spec.topology["name"] == "star" else 1.0

    reader = open_built(*hand(score, edit=edit))
    assert lines(reader, "#finals")["D-SGD"][0] == [4, None, 8, 10]
    every = "".join(f"D-SGD, n = {n}: 1 of 1 diverged" for n in (4, 6, 8, 10))
    assert reader.texts(".annotation") == ["ring", "D-SGD, n = 6: 1 of 1 diverged", "star", every]


@pytest.mark.usefixtures("undrawn")
def test_many_notes_on_diverged_runs_cover_no_other_text_and_no_panel(open_built, hand):
    def edit(source):
        source["grid"] = {"nodes": [*range(4, 14)], "topology": ["ring", "star"], "seed": [0]}
        source["grid"]["problem.dim"] = [2, 3]
        source["method"] = [{"algorithm": "dsgd", "label": "D-SGD with a label " + "long " * 8}]
        source["table"] = []
        source["figure"] = [ONE_FIGURE | {"columns": ["topology"]}]

    reader = open_built(*hand(lambda run: "diverged" if run.spec.nodes > 4 else 1.0, edit=edit))
    script = """return [...document.querySelectorAll(arguments[0])]
        .map((each) => each.getBoundingClientRect())
        .map(({ left, top, right, bottom }) => [[left, top], [right, bottom]])"""
    parts = reader.ask(script, "#finals :is(.annotation-text, .nsewdrag, [class^=x][class$=title])")
    boxes = [*map(Bbox, parts)]
    assert len(boxes) == 4 * 4
    assert not any(a.fully_overlaps(b) for a, b in itertools.combinations(boxes, 2))
    (plot,) = map(Bbox, reader.ask(script, "#finals .plot"))
    assert all(plot.count_contains(box.corners()) == 4 for box in boxes)


@pytest.mark.usefixtures("undrawn")
def test_labels_stay_text_and_nothing_is_loaded(open_built, hand):
    label = '<a href="x"><b>A</b></a>&lt;%{{y}}'

    def edit(source):
        source["method"] = [{"algorithm": "dsgd", "label": label}]
        source["table"] = []
        source["figure"] = [ONE_FIGURE | {"xlabel": "<i>n</i>", "ylabel": "a<br>b"}]

    reader = open_built(*hand(edit=edit))
    reader.find("#finals [name=logy]").click()
    label = label.format()
    escaped = label.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")
    assert label in "".join(reader.point_at("#finals", escaped, 0))
    assert reader.texts("#finals :is(.xtitle, .ytitle)") == ["<i>n</i>", "a<br>b"]
    saved = ET.fromstring(reader.download("#finals [data-form=svg]"))
    assert {label, "<i>n</i>", "a<br>b"} <= set(saved.itertext())
    assert reader.texts(".plot a, .modebar-btn, .legend b") == []
    assert reader.ask("return performance.getEntriesByType('resource')") == []


def test_a_click_on_a_heading_below_another_sorts_by_its_column(reader, page):
    reader.open(page)
    table = "[data-name=gap]"
    assert len(reader.texts(f"{table} thead tr")) == 2
    first_order = reader.texts(f"{table} td")
    n_columns = len(reader.texts(f"{table} thead tr:last-child th"))
    for column in range(n_columns - 3, n_columns + 1):
        heading = reader.find(f"{table} thead tr:last-child th:nth-child({column}) button")
        for is_descending in (False, True):
            heading.click()
            cells = reader.texts(f"{table} td:nth-child({column})")
            means = [float(cell.split()[0]) for cell in cells]
            assert means == sorted(means, reverse=is_descending) != sorted(means)[:1] * len(means)
        heading.click()
        assert reader.texts(f"{table} td") == first_order


@pytest.fixture
def open_table(reader, tmp_path):
    """Open a page that only has a table "t" with some rows."""

    def open_table(rows):
        heads = [f"column {i}" for i in range(len(rows[0]))]
        values = {"title": "T", "machine": "", "warning": "", "result": [], "figures": []}
        tables = [Table("t", "A table", heads, heads, rows)]
        page = render_page("benchmark.html.j2", {}, tables=tables, **values)
        (tmp_path / "index.html").write_bytes(page)
        return reader.open(tmp_path / "index.html")

    return open_table


@pytest.mark.parametrize(
    "cells",
    [
        [
            "at most ×0.5 [≤ 0.9]",
            "×3.1 [2.2, 4.4]",
            "at least ×217 [≥ 167]",
            "×1.07e+03 [9, 2e+03]",
        ],
        ["1 / 7", "0.2", "1/3", "1 / 2", "1"],
        ["0 / 0 / 5", "1 / 4 / 0", "2 / 1 / 2", "10 / 20 / 0"],
        ["−0.7 ± 0.1", "+0.2 ± 0.1", "~1.59", "> 3120 (not reached)", "12,000"],
        ["870 us", "2.5 ms", "1.2 s"],
        ["100 kbit/s", "10 Mbit/s", "1 Gbit/s"],
        ["1e-05", "0.3", "diverged", "failed", "missing", ""],
    ],
    ids=lambda cells: cells[0],
)
def test_a_column_is_sorted_by_the_values_of_its_cells(open_table, cells):
    reader = open_table([[f"row {i}", cell] for i, cell in enumerate(reversed(cells))])
    reader.find("th:nth-child(2) button").click()
    assert reader.texts("td:nth-child(2)") == cells


def test_the_headings_of_a_wide_table_stay_too(open_table):
    reader = open_table([[f"row {i}", *["0.912 ± 0.004"] * 30] for i in range(80)])
    reader.ask("""document.querySelector("tbody tr:nth-child(20)").scrollIntoView();
        document.querySelector(".table").scrollLeft = 900""")
    script = "return document.querySelector(arguments[0]).getBoundingClientRect()"
    reader.wait(lambda: abs(reader.ask(script, "thead")["top"]) <= 1)
    heading, cell = (reader.ask(script, f"{name}:nth-child(12)") for name in ("th", "td"))
    assert 0 < heading["left"] == cell["left"]
    assert reader.ask("return document.querySelector('.table').scrollLeft") == 900


def test_on_a_phone_a_table_is_whole_and_its_names_stay_beside_the_numbers(reader, page):
    script = """
        const box = document.querySelector("[data-name=gap]"), row = box.querySelector("tbody tr");
        box.scrollLeft = 1e4;
        const [name, last] = [row.querySelector(".last"), row.lastElementChild];
        const [left, right] = [name.getBoundingClientRect(), last.getBoundingClientRect()];
        return [box.scrollLeft > 0, box.scrollHeight <= box.clientHeight + 1,
          0 <= left.left && left.right <= right.left && right.right <= innerWidth,
          (name.dataset.before ?? "") + " " + name.textContent];
    """
    *checks, names = reader.open(page, phone=True).ask(script)
    assert checks == [True, True, True]
    assert "ring" in names
    assert "D-SGD" in names


def test_the_headings_of_a_table_stay_at_the_top_of_the_window(reader, page):
    script = """
        const box = document.querySelector("[data-name=gap]");
        box.querySelector("tbody tr:nth-child(2)").scrollIntoView();
        return [box, box.querySelector("thead")].map((each) => each.getBoundingClientRect().top);
    """
    table, headings = reader.open(page).ask(script)
    assert table < -20
    assert headings == pytest.approx(0, abs=1)


def test_a_table_is_copied_as_in_its_files_and_the_button_gets_its_name_back(reader, page, results):
    reader.open(page).ask("""window.copied = [];
        navigator.clipboard.writeText = (text) => window.copied.push(text)""")
    buttons = "[data-name=gap] + .controls button"
    for n, which in enumerate((":first-child", ":last-child", ":last-child"), 1):
        reader.find(buttons + which).click()
        reader.wait(lambda n=n: reader.ask("return window.copied.length") == n)
    copied = reader.ask("return window.copied")
    assert copied[:2] == [(results / f"tables/gap.{f}").read_text("utf-8") for f in ("tex", "csv")]
    reader.wait(lambda: reader.texts(buttons) == ["Copy as LaTeX", "Copy as CSV"])
    assert "CSV (in fractions, not percent)" in "".join(Page(page.read_text("utf-8")).texts)


UNREADABLE = """
[...document.querySelectorAll('body *:not(svg *)')].filter((e) => {
  const own = [...e.childNodes].some((n) => n.nodeType === 3 && n.textContent.trim());
  return own && e.checkVisibility() && !e.closest('script, style');
}).flatMap((e) => {
  const parts = (text) => text.match(/[\\d.]+/g).map(Number);
  const light = (rgb) => rgb.slice(0, 3).map((v) => v / 255)
    .map((v) => (v <= 0.04045 ? v / 12.92 : ((v + 0.055) / 1.055) ** 2.4))
    .reduce((sum, v, i) => sum + v * [0.2126, 0.7152, 0.0722][i], 0);
  let behind = e;
  while (behind && parts(getComputedStyle(behind).backgroundColor)[3] === 0) {
    behind = behind.parentElement;
  }
  const back = behind ? parts(getComputedStyle(behind).backgroundColor) : [255, 255, 255];
  const [a, b] = [light(parts(getComputedStyle(e).color)), light(back)].sort((x, y) => y - x);
  return (a + 0.05) / (b + 0.05) < 4.5 ? [e.outerHTML.slice(0, 200)] : [];
})
"""
"""Elements whose text has a contrast below 4.5 (WCAG AA)."""

UNNAMED = """
[...document.querySelectorAll('button, select, input, img, a, svg[role=img], nav, [role=group]')]
  .filter((e) => !(e.ariaLabel || e.getAttribute('alt') || e.innerText?.trim()
    || e.textContent.trim() || e.labels?.[0]?.innerText.trim()))
  .map((e) => e.outerHTML.slice(0, 200))
"""
REPEATED = (
    "[...document.querySelectorAll('[id]')].map(e => e.id).filter((id, i, a) => a.indexOf(id) < i)"
)


@pytest.mark.parametrize("dark", [False, True])
def test_a_page_is_readable_on_a_phone_without_sideways_scrolling(page, tmp_path, dark):
    script = f"""
        const page = document.documentElement, back = getComputedStyle(document.body);
        return [page.scrollWidth <= 390, back.backgroundColor, {UNREADABLE}, {UNNAMED}, {REPEATED}];
    """
    with browsers.start("chromium", tmp_path, dark=dark) as driver:
        fits, back, *found = browsers.Reader(driver, tmp_path).open(page, phone=True).ask(script)
        assert driver.get_log("browser") == []
    assert fits
    assert (back == "rgb(255, 255, 255)") != dark
    assert found == [[], [], []]
