"""The tables and counts of docs/results are those of the committed results."""

import re
from pathlib import Path

import pandas as pd
from quoted import assert_quoted

ROOT = Path(__file__).parents[1]
RESULTS = ROOT / "results" / "when"
PAGE = "".join(
    (ROOT / f"docs/results/{name}.md").read_text("utf-8") for name in ("findings", "experiments")
)
FINDINGS, EXPERIMENTS = "docs/results/findings.md", "docs/results/experiments.md"


def rows_of(text):
    lines = (line.strip("|") for line in text.splitlines() if line.startswith("|"))
    return [[cell.strip() for cell in line.split("|")] for line in lines]


def table(suite, name):
    return pd.read_csv(RESULTS / suite / "tables" / f"{name}.csv")


def in_points(text):
    """Write the fractions of a table's cell in points, as in `+1.4 [-0.2, 2.9]`."""
    return re.sub(r"0\.\d{3}", lambda fraction: f"{100 * float(fraction[0]):.1f}", text)


def test_the_counts_of_conditions_are_those_of_both_maps():
    maps = pd.concat([table(name, "winners") for name in ("map_images", "map_quadratics")])
    ranks = maps[maps["method"] == "TELEPORTATION"]["rank"]
    first = maps[maps["rank"] == 1]["method"].value_counts()
    assert_quoted(EXPERIMENTS, sum(ranks == 1), len(ranks))
    assert_quoted(EXPERIMENTS, first["DiLoCo"], first["All-reduce SGD"])
    assert_quoted(FINDINGS, f"{first['DiLoCo']} of {len(ranks)}")


def test_the_choices_at_an_end_of_their_range_are_counted():
    edges = {name: table(f"map_{name}", "tuned-settings") for name in ("images", "quadratics")}
    counts = {name: f"{of['edges'].count()} of {len(of)}" for name, of in edges.items()}
    assert_quoted(FINDINGS, counts["images"])
    assert_quoted(EXPERIMENTS, counts["quadratics"])
    by_method = edges["images"].groupby("method")["edges"].count()
    assert_quoted(EXPERIMENTS, counts["images"], by_method["TELEPORTATION"], by_method["D-SGD"])


def test_the_findings_count_all_tasks_of_the_leaderboard():
    standings = pd.read_csv(ROOT / "results/leaderboard/tables/overview.csv")["teleportation"]
    ahead = standings.str.endswith("ahead of D-SGD").sum()
    assert_quoted(FINDINGS, f"{ahead} of the {len(standings)}")
    assert not standings.str.startswith("1 of").any()


def test_the_leads_on_phones_are_those_of_the_task():
    scores = pd.read_csv(ROOT / "results/leaderboard/tables/devices-v3.csv").set_index("method")
    lead = 100 * (scores["score_mean"]["TELEPORTATION"] - scores["score_mean"])
    assert_quoted(FINDINGS, f"{-lead['Sampled all-reduce']:.1f} points")
    assert_quoted(FINDINGS, f"{lead['D-SGD on a fixed subset']:.1f}", f"{lead['D-SGD']:.0f} points")
    assert scores["rounds"]["D-SGD"] == 4


def test_the_accuracies_under_faults_are_those_of_the_suite():
    away, lost = (
        pd.read_csv(ROOT / f"results/conditions/tables/{name}.csv") for name in ("away", "loss")
    )
    columns = [away[f"test_accuracy_rows_share_{share}_mean"] for share in (0.0, 0.4)]
    columns.insert(1, lost["test_accuracy_rows_loss_0.3_mean"])
    accuracy = 100 * pd.concat(columns, axis=1).set_index(away["method"])
    shown = [row[2:] for row in rows_of(PAGE) if row[1] in ("ring", "Base-2")]
    assert shown == accuracy.map("{:.1f}".format).to_numpy().tolist()
    without_faults, _, with_dropout = accuracy.loc["D-SGD, Base-2"]
    assert_quoted(FINDINGS, f"{without_faults - with_dropout:.0f} points")


def test_the_iterations_are_those_of_the_suite():
    measured = rows_of((RESULTS / "gain/tables/iterations.md").read_text("utf-8"))
    shown = [row for row in rows_of(PAGE) if "±" in row[1]]
    assert len(shown) == 5
    assert all(row in measured for row in shown)


def test_the_leads_on_very_slow_links_are_those_of_the_suite():
    both = pd.concat([table("other_simulator", name) for name in ("untuned", "tuned")])
    leads = both.set_index(["problem.partition.name", "network.upload", "method"])["advantage"]
    shown = [row for row in rows_of(PAGE) if row[1] in ("equal", "unequal")]
    assert len(shown) == 4
    for data, machines, _, *cells in shown:
        baselines = ("D-SGD, ring, untuned", "D-SGD, ring", "D-SGD, any graph")
        measured = [leads[data, f"{machines} machines", name] for name in baselines]
        assert cells == [in_points(lead) for lead in measured]


def test_the_values_of_k_are_those_of_the_suite():
    runs = pd.read_csv(RESULTS / "best_k" / "runs.csv")
    errors = runs.groupby(["topology", "rounds", "active"])["distance_rows"].mean()
    theorem = table("best_k", "theorem-2").set_index("topology")
    shown = [row for row in rows_of(PAGE) if row[0] in theorem.index]
    assert len(shown) == 4
    for graph, written, k, best, factor in shown:
        rounds = int(written.replace(",", ""))
        by_k = errors[graph, rounds]
        assert int(k) == theorem[f"T{rounds}"][graph]
        assert int(re.match(r"\d+", best)[0]) == by_k.idxmin()
        assert factor == f"×{by_k[int(k)] / by_k.min():.2g}"
