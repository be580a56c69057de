"""Where a page leads its reader: the explorer's first view, and the figure of each claim."""

from urllib.parse import parse_qsl

import pytest
from pages import Page, csv_rows, page_data

import teleport_bench as tb
from teleport_bench.report.build import build
from teleport_bench.report.folders import open_report
from teleport_bench.suite.toml_writer import to_toml

pytestmark = pytest.mark.usefixtures("undrawn")

GAP = "objective_gap"
RUN = {"problem": {"name": "quadratic", "dim": 2}, "nodes": 8, "lr": 0.05, "rounds": 8}
TOKENS = {"algorithm": "teleportation"}
CLAIM = {"name": "c", "text": "A wins.", "source": "assumed", "metric": GAP, "min_seeds": 2}
CLAIM |= {"better": "A", "than": "B"}
PAIR = [TOKENS | {"active": 2, "label": "A"}, {"algorithm": "dsgd", "label": "B"}]


@pytest.fixture
def files_of(tmp_path):
    """Run a small suite, and return the files of its report."""

    def files_of(**keys):
        source = {"title": "T", "run": RUN | {"eval_every": 2}, "style": {"formats": []}} | keys
        source["grid"] = {"seed": [0, 1]} | keys.get("grid", {})
        tb.run_suite(tb.Suite.from_source("s", source), tmp_path, compile="off", progress=False)
        return build(*open_report(tmp_path / "s"))[1]

    return files_of


def figure_link(files):
    (link,) = {each for each in Page(files["index.html"].decode()).links if is_figure(each)}
    return link


def is_figure(link):
    return link.startswith(("#any.curve", "#cases-", "#at-"))


def test_in_the_explorer_a_tuned_k_stands_at_its_own_value(files_of):
    methods = [
        TOKENS | {"label": "swept", "grid": {"active": [2, 4]}},
        TOKENS | {"label": "tuned", "tune": {"active": [2, 4]}},
        {"algorithm": "sampled_allreduce", "label": "other", "active": 4},
        {"algorithm": "dsgd", "label": "without"},
    ]
    run = {key: value for key, value in RUN.items() if key != "lr"} | {"eval_every": 2}
    files = files_of(method=methods, run=run, tune={"lr": [0.05], "seeds": [9], "metric": GAP})
    explorer = page_data(files["index.html"])["explorer"]
    (setting,) = explorer["settings"]
    by_label = {explorer["methods"][each["method"]]["label"]: each for each in explorer["curves"]}
    (chosen,) = {row["active"] for row in csv_rows(files["runs.csv"]) if row["method"] == "tuned"}
    assert by_label["tuned"]["at"] == [setting["titles"].index(chosen)]
    assert (by_label["other"]["at"], by_label["other"]["phrases"]) == ([None], ["k = 4"])
    assert (by_label["without"]["at"], by_label["without"]["phrases"]) == ([None], [""])
    # The scores of tuning are there for whoever asks.
    assert b'<details class="folded">' in files["index.html"].partition(b'id="step-sizes"')[2][:200]


@pytest.mark.parametrize(("where", "first"), [({}, "8"), ({"nodes": 12}, "12")])
def test_the_explorer_opens_with_a_case_of_the_main_table_that_hides_no_curve(
    files_of, where, first
):
    methods = [TOKENS | {"active": 4, "label": "A"}, TOKENS | {"active": "all", "label": "B"}]
    table = {"name": "t", "values": [GAP], "difference": ["A", "B"], "where": where}
    files = files_of(method=methods, grid={"nodes": [4, 8, 12]}, table=[table])
    explorer = page_data(files["index.html"])["explorer"]
    assert explorer["settings"][0]["titles"][explorer["initial"][0]] == first


@pytest.mark.parametrize("kind", ["final", "drop"])
def test_a_claim_leads_to_the_case_that_decides_it(files_of, kind):
    sizes = [4, 5, 6, 7, 8, 9, 10]
    keys = {"method": PAIR, "grid": {"nodes": sizes}, "claim": [CLAIM | {"kind": kind}]}
    files = files_of(**keys)
    worst = csv_rows(files["tables/claims.csv"])[0]["worst"]
    n = int(worst.removeprefix("n = ").partition(",")[0])
    assert dict(parse_qsl(figure_link(files).partition("?")[2]))["any.curve.nodes"] == str(n)

    other = next(size for size in sizes if size != n)
    figures = [{"name": f"at-{size}", "y": GAP, "where": {"nodes": size}} for size in (other, n)]
    assert figure_link(files_of(**keys, figure=figures)) == f"#at-{n}"
    assert figure_link(files_of(**keys, figure=figures[:1])).startswith("#any.curve")


def test_a_claim_without_any_curve_gets_a_figure_of_its_cases(files_of):
    run = RUN | {"eval_every": 8}
    files = files_of(method=PAIR, run=run, grid={"nodes": [4, 8]}, claim=[CLAIM])
    assert figure_link(files) == "#cases-c"
    (panel,) = page_data(files["index.html"])["charts"]["cases-c"]["panels"]
    drawn = {x: y for line in panel["lines"] for x, y in zip(line["x"], line["y"], strict=True)}
    cases = csv_rows(files["tables/claim-c.csv"])
    factors = [float(case["advantage"].split()[0].removeprefix("×")) for case in cases]
    assert [drawn[1], drawn[2]] == pytest.approx(factors, rel=0.05)
    assert panel["targets"] == [1]
    assert csv_rows(files["figures/cases-c.csv"])[1]["name"] == "n = 8, A against B"


def test_a_note_names_the_learning_rate_that_diverged(files_of):
    run = {key: value for key, value in RUN.items() if key != "lr"}
    figure = {"name": "f", "y": GAP, "x": "lr"}
    files = files_of(method=PAIR[1:], run=run, grid={"lr": [0.05, 1e9]}, figure=[figure])
    (panel,) = page_data(files["index.html"])["charts"]["f"]["panels"]
    assert panel["notes"] == ["B, learning rate = 1e+09: 2 of 2 diverged"]


@pytest.mark.parametrize(("methods", "shown"), [(["A"], ["A"]), (None, ["A", "B"])])
def test_the_explorer_leaves_out_borrowed_runs_that_no_item_shows(tmp_path, methods, shown):
    theirs = {"title": "T", "run": RUN | {"eval_every": 2}, "method": PAIR}
    mine = {"title": "Mine", "runs_from": "theirs.toml"}
    if methods:
        mine["table"] = [{"name": "t", "values": [GAP], "methods": methods}]
    for name, source in (("theirs", theirs), ("mine", mine)):
        (path := tmp_path / f"{name}.toml").write_text(to_toml(source), "utf-8")
        tb.run_suite(path, tmp_path / "out", compile="off", progress=False)
    explorer = page_data((tmp_path / "out/mine/index.html").read_bytes())["explorer"]
    assert [method["label"] for method in explorer["methods"]] == shown
