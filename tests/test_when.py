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
FINDINGS = "docs/results/findings.md"


def rows_of(text):
    lines = (line.strip("|") for line in text.splitlines() if line.startswith("|"))
    return [[cell.strip() for cell in line.split("|")] for line in lines]


def table(suite, name):
    return pd.read_csv(RESULTS / suite / "tables" / f"{name}.csv")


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


def test_an_all_reduce_is_first_on_the_neural_tasks_without_a_fixed_graph() -> None:
    first = pd.read_csv(ROOT / "results/leaderboard/tables/overview.csv", index_col="task")["first"]
    first = first[~first.index.str.contains("quadratic|logistic|fixed graph")]
    assert first.str.contains("all-reduce|DiLoCo", case=False).tolist() == [True] * 5
    assert_quoted(FINDINGS, "all five")


def test_the_accuracies_under_faults_are_those_of_the_suite():
    away, lost = (
        pd.read_csv(ROOT / f"results/conditions/tables/{name}.csv") for name in ("away", "loss")
    )
    faults = ((away, "share_0.0"), (lost, "loss_0.3"), (away, "share_0.4"))
    local, mean = (
        100 * pd.concat([of[f"{metric}_{fault}_mean"] for of, fault in faults], axis=1)
        for metric in ("test_accuracy_rows", "test_accuracy")
    )
    cells = local.map("{:.1f}".format).to_numpy() + mean.map(" ({:.1f})".format).to_numpy()
    assert [row[2:] for row in rows_of(PAGE) if row[1] in ("ring", "Base-2")] == cells.tolist()
    for accuracy in (local, mean):
        without_faults, _, with_dropout = accuracy.set_index(away["method"]).loc["D-SGD, Base-2"]
        assert_quoted(FINDINGS, f"{without_faults - with_dropout:.1f} points")


def test_the_iterations_are_those_of_the_suite():
    measured = rows_of((RESULTS / "gain/tables/iterations.md").read_text("utf-8"))
    shown = [row for row in rows_of(PAGE) if "±" in row[1]]
    assert len(shown) == 5
    assert all(row in measured for row in shown)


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
