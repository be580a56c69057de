"""The tables of a suite: numbers, pivots, details, and bounds of censored values."""

import csv
import io

import pytest
from pages import csv_rows, missed, rows_of

from teleport_bench import load_results
from teleport_bench.core.errors import UserError
from teleport_bench.report.build import build

pytestmark = pytest.mark.usefixtures("undrawn")


def test_csv_files_have_all_digits_of_the_records(folder):
    cells = load_results(folder).runs.groupby(["method", "nodes"])

    def check(row, nodes, metric, stem):
        """Compare mean, deviation and number of runs of a cell with its records."""
        values = cells.get_group((row["method"], nodes))[metric]
        found = [float(row[f"{stem}_{name}"]) for name in ("mean", "std", "finished")]
        assert found == pytest.approx([values.mean(), values.std(), 2], rel=1e-12)

    details = csv_rows((folder / "tables" / "details.csv").read_bytes())
    assert len(details) == 6
    for row in details:
        for metric in ("objective_gap", "consensus"):
            check(row, int(row["nodes"]), metric, metric)
        k = int(row["method"].partition("k=")[2] or row["nodes"])
        assert (int(row["gradients"]), float(row["lr"])) == (8 * k, 0.1)
    gap = csv_rows((folder / "tables" / "gap.csv").read_bytes())
    assert [row["method"] for row in gap] == ["D-SGD", "TELEPORTATION, k=1", "TELEPORTATION, k=2"]
    for row in gap:
        for n in (4, 6):
            check(row, n, "objective_gap", f"objective_gap_nodes{n}")


def test_every_row_of_a_csv_file_has_the_length_of_its_header(hand):
    def edit(source):
        source["grid"]["nodes"] = [4]
        source["table"][0]["pivot"] = "active"

    suite, records = hand(edit=edit)
    _, files = build(suite, records)
    header, *rows = csv.reader(io.StringIO(files["tables/gap.csv"].decode()))
    assert len(header) == 1 + 3 * 3  # k = 1, 2, 4
    assert [len(row) for row in rows] == [len(header)] * 3
    by_method = {row[0]: dict(zip(header, row, strict=True)) for row in rows}
    dsgd = by_method["D-SGD"]
    assert [dsgd[f"objective_gap_active{k}_mean"] for k in (1, 2, 4)] == ["", "", "1.5"]


def test_a_markdown_table_rounds_and_shows_the_spread(hand):
    suite, records = hand(lambda run: 0.25 if run.spec.seed else 0.75)
    _, files = build(suite, records)
    header, rule, *rows = rows_of(files["tables/gap.md"].decode())
    assert header == ["method", "n = 4", "n = 6"]
    assert all(set(cell) <= {"-", ":"} for cell in rule)
    assert rows == [
        [label, "0.5 ± 0.354", "0.5 ± 0.354"]
        for label in ("D-SGD", "TELEPORTATION, k=1", "TELEPORTATION, k=2")
    ]
    assert "Mean ± sample standard deviation over 2 seeds." in files["tables/gap.md"].decode()


def test_a_table_of_one_seed_has_no_spread_but_a_note(hand):
    suite, records = hand(edit=lambda source: source["grid"].update(seed=[0]))
    _, files = build(suite, records)
    for name in ("gap", "details"):
        text = files[f"tables/{name}.md"].decode()
        assert "±" not in text
        assert "One seed." in text
    header, *rows = csv.reader(io.StringIO(files["tables/gap.csv"].decode()))
    assert header[:3] == ["method", "objective_gap_nodes4_mean", "objective_gap_nodes4_std"]
    assert rows[0][1:3] == ["1.0", ""]


def test_a_table_of_details_has_a_row_for_every_step_size(hand):
    def edit(source):
        source["run"].pop("lr")
        source["grid"] = {"nodes": [4], "seed": [0, 1], "lr": [0.1, 0.2]}
        source["method"] = [{"algorithm": "dsgd"}]
        source["table"] = [{"name": "details", "values": ["objective_gap"]}]

    suite, records = hand(lambda run: 10 * run.spec.lr + run.spec.seed, edit=edit)
    _, files = build(suite, records)
    rows = csv_rows(files["tables/details.csv"])
    assert [(row["lr"], row["objective_gap_finished"]) for row in rows] == [
        ("0.1", "2"),
        ("0.2", "2"),
    ]
    assert [float(row["objective_gap_mean"]) for row in rows] == pytest.approx([1.5, 2.5])


def test_a_table_can_have_a_column_for_each_value_of_any_setting(zetas):
    table = {
        "name": "t",
        "values": ["objective_gap"],
        "pivot": "problem.zeta2",
        "where": {"nodes": 4, "problem.sigma2": 1.0},
        "methods": ["TELE*", "nothing but D-SGD", "D-SGD"][::2],
    }
    _, files = build(*zetas(lambda source: source.update(table=[table])))
    header, _, *rows = rows_of(files["tables/t.md"].decode())
    assert header == ["method", "ζ² = 0.5", "ζ² = 8"]
    assert [row[0] for row in rows] == ["D-SGD", "TELEPORTATION, k=1", "TELEPORTATION, k=2"]
    assert {tuple(row[1:]) for row in rows} == {("406 ± 0", "481 ± 0")}
    names, *_ = csv.reader(io.StringIO(files["tables/t.csv"].decode()))
    assert names[1::3] == ["objective_gap_zeta2_0.5_mean", "objective_gap_zeta2_8.0_mean"]


def test_a_table_of_details_has_the_settings_in_which_its_rows_differ(zetas):
    table = {"name": "t", "values": ["objective_gap"], "where": {"nodes": 4}}
    _, files = build(*zetas(lambda source: source.update(table=[table])))
    header, _, *rows = rows_of(files["tables/t.md"].decode())
    assert header[:5] == ["method", "n", "ζ²", "σ²", "learning rate"]
    assert len({tuple(row) for row in rows}) == len(rows) == 3 * 4
    for row in csv_rows(files["tables/t.csv"]):
        expected = 400 + 10 * float(row["problem.zeta2"]) + float(row["problem.sigma2"])
        assert float(row["objective_gap_mean"]) == pytest.approx(expected)


def test_a_table_has_a_bound_if_a_target_was_missed(targets):
    _, files = build(*targets(missed))
    rows = rows_of(files["tables/t.md"].decode())
    assert rows[2] == ["D-SGD", "> 8 (not reached)", "> 6 (1 of 2 not reached)"]
    assert rows[3] == ["TELEPORTATION, k=1", "4 ± 1", "4 ± 1"]
    assert "Not reached: " in files["tables/t.md"].decode()
    dsgd, other, _ = csv_rows(files["tables/t.csv"])
    stem = "rounds_to_target_nodes6"
    columns = ("mean", "std", "finished", "bound", "censored")
    assert [dsgd[f"{stem}_{c}"] for c in columns] == ["", "", "2", "6.0", "1"]
    assert [other[f"{stem}_{c}"] for c in columns] == ["4.5", "0.7071067811865476", "2", "", "0"]


def test_a_table_without_missed_targets_does_not_mention_them(targets):
    _, files = build(*targets(lambda run: 4 + run.spec.seed))
    assert "reached" not in files["tables/t.md"].decode()


def test_a_table_can_have_the_form_of_a_paper(hand):
    """Best values bold, in per cent, with chosen columns, short names and headings above others."""

    def edit(source):
        shared = {"values": ["objective_gap"], "best": "bold", "scale": 100}
        source["table"] = [
            shared | {"name": "wide", "pivot": "nodes", "format": "{:.1f}"},
            shared
            | {"name": "long", "columns": ["method", "objective_gap"], "where": {"nodes": 4}}
            | {"rename": {"TELEPORTATION, k=1": "TELE 1"}},
        ]
        source["style"] = {"order": ["TELE*"]}

    best = lambda run: run.spec.nodes / run.spec.n_active + run.spec.seed  # noqa: E731
    files = build(*hand(best, edit=edit))[1]
    wide = rows_of(files["tables/wide.md"].decode())
    assert wide[0] == ["method", "n = 4", "n = 6"]
    assert [row[0] for row in wide[2:]] == ["TELEPORTATION, k=1", "TELEPORTATION, k=2", "D-SGD"]
    assert wide[4] == ["D-SGD", "**150.0 ± 70.7**", "**150.0 ± 70.7**"]
    tex = files["tables/wide.tex"].decode()
    assert r"\multicolumn{1}{c}{} & \multicolumn{2}{c@{}}{$f(\bar{x}) - f^*$} \\" in tex
    assert r"\cmidrule(lr){2-3}" in tex
    assert r"$\textbf{150.0} \pm 70.7$" in tex
    assert files["tables/wide.csv"].decode().splitlines()[3].startswith("D-SGD,1.5,0.70")
    long = rows_of(files["tables/long.md"].decode())
    assert long[0] == ["method", "f(x̄) − f*"]
    assert ["TELE 1", "450 ± 70.7"] in long


@pytest.mark.parametrize(("key", "value"), [("columns", ["method", "x"]), ("rename", {"x": "y"})])
def test_the_error_for_an_unknown_column_lists_the_existing_ones(hand, key, value):
    edit = lambda source: source["table"][1].update({key: value})  # noqa: E731
    with pytest.raises(UserError, match=rf"table 'details', {key}: 'x' does not exist.*method"):
        build(*hand(edit=edit))


def test_a_suite_without_a_table_shows_its_results_and_names_base_graphs(run, write, tmp_path):
    text = """title = "No table"
method = [{ algorithm = "dsgd" }]
run = { nodes = 4, rounds = 3, problem = "quadratic" }
grid = { topology = ["ring", "base-2", "base-3"] }
tune = { lr = [0.01, 0.1], seeds = [9], extend = 0, metric = "objective_gap" }
"""
    printed = run(write(text, "bare")).out
    assert "Final results" in printed
    assert "Learning rates" not in printed
    results = load_results(tmp_path / "out/bare")
    for name in ("results", "step-sizes"):
        table = results.table(name)
        assert [row[2] for row in table.format_cells()] == ["ring", "Base-2", "Base-3"]
        assert "degree" not in table.columns
        assert table.to_frame()["topology.degree"].tolist() == ["none", "1", "2"]
    gaps = results.table("results").to_frame()["objective_gap_mean"]
    assert gaps.tolist() == pytest.approx(results.runs["objective_gap"].tolist(), rel=1e-4)
