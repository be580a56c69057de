"""The tables of results/versus follow from the raw records, and its pages quote them correctly."""

import functools
import json
import lzma
from fractions import Fraction
from itertools import product
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from quoted import assert_quoted
from scipy import stats

from teleport_bench import Suite

ROOT = Path(__file__).parents[1]
RESULTS = ROOT / "results" / "versus"
PAGE, README, FINDINGS = "results/versus/README.md", "README.md", "docs/results/findings.md"
BUDGETS = ("equal-rounds", "equal-gradients", "equal-time")
NODES = (16, 64, 256, 1024)
GRAPHS = {"ring": "ring", "exponential": "exponential", "Base-2": "base (degree 1)"}
LOWEST_USUAL_RATE = 0.00625
"""In versus/trained, only the row "D-SGD, lower rates" goes below this learning rate."""


@functools.cache
def table(suite, name):
    return pd.read_csv(RESULTS / suite / "tables" / f"{name}.csv")


@functools.cache
def raw_records(suite):
    with lzma.open(RESULTS / suite / "records.jsonl.xz", "rt") as lines:
        return pd.json_normalize([json.loads(line) for line in lines])


def differences(suite, name, graph, metric):
    rows = table(suite, name)
    rows = rows[
        (rows["method"].isin(["difference", "ratio"])) & (rows["topology"] == GRAPHS[graph])
    ]
    return rows[[f"{metric}_nodes{n}_mean" for n in NODES]].to_numpy()


def span_in_points(name, graph, metric):
    points = 100 * differences("images", name, graph, metric)
    return f"{points.min():+.1f} to {points.max():+.1f}".replace("-", "−")


def span_of_factors(name, graph):
    factors = differences("quadratics", name, graph, "distance_rows")
    ends = (float(f"{end:.2g}") for end in (factors.min(), factors.max()))
    return " to ".join(f"{end:g}" for end in ends)


@pytest.mark.parametrize("name", ["images", "quadratics"])
def test_both_methods_get_the_same_graphs_and_budgets(name):
    suite = Suite.load(f"versus/{name}", ["grid.nodes=[16]", "grid.seed=[0]"])
    cells = {"dsgd": set(), "teleportation": set(), "allreduce": set()}
    for run in suite.planned():
        spec = run.spec
        cells[spec.algorithm["name"]].add((str(spec.problem), str(spec.topology)))
    assert cells["dsgd"] == cells["teleportation"]
    assert len(cells["dsgd"]) == 3 * 3
    assert len(cells["allreduce"]) == 3


@pytest.mark.parametrize("suite", ["images", "quadratics", "trained"])
def test_no_tuned_step_size_lies_at_an_end_of_its_list(suite):
    source = json.loads((RESULTS / suite / "suite.json").read_text())["suite"]
    own = {method.get("label"): method.get("tune", {}).get("lr") for method in source["method"]}
    for label, chosen in pd.read_csv(RESULTS / suite / "runs.csv").groupby("method")["lr"]:
        steps = own.get(label) or source["tune"]["lr"]
        assert min(steps) < chosen.min() <= chosen.max() < max(steps)


def test_the_cells_at_equal_rounds_follow_from_the_raw_records():
    """Choose each winner of the tuning again, and pair its five seeds, without the package."""
    trials, scores = {}, {}
    with lzma.open(RESULTS / "images" / "records.jsonl.xz", "rt") as lines:
        for record in (json.loads(line) for line in lines if '"rounds":200,' in line):
            spec, curves = record["spec"], record["curves"]
            data, graph = spec["problem"]["data"]["name"], spec["topology"]["name"]
            cell = (data, graph, spec["nodes"], spec["algorithm"]["name"])
            choice = (spec["lr"], spec["active"])
            if spec["seed"] < 100:
                score = curves["test_accuracy_rows"][-1]
                scores.setdefault((cell, choice), {})[spec["seed"]] = score
            elif record["status"] == "finished":
                trials.setdefault(cell, {})[choice] = curves["validation_accuracy_rows"][-1]

    def reported(*cell):
        best = max(trials[cell].values())
        winners = [choice for choice, score in trials[cell].items() if score == best]
        (by_seed,) = (scores[cell, choice] for choice in winners if (cell, choice) in scores)
        return np.array([by_seed[seed] for seed in range(5)])

    blocks = table("images", "equal-rounds").query("topology != 'complete'")
    blocks = blocks.groupby(["problem.data", "topology"])
    assert len(blocks) == 9
    for (data, graph), block in blocks:
        for n in NODES:
            cells = block.set_index("method").filter(like=f"test_accuracy_rows_nodes{n}_")
            cells.columns = [column.rpartition("_")[2] for column in cells]
            where = (data.split()[0], graph.split()[0], n)
            dsgd, teleportation = reported(*where, "dsgd"), reported(*where, "teleportation")
            for method, values in (("D-SGD", dsgd), ("TELEPORTATION", teleportation)):
                expected = [values.mean(), values.std(ddof=1)]
                assert list(cells.loc[method, ["mean", "std"]]) == pytest.approx(expected)
            interval = stats.ttest_rel(teleportation, dsgd).confidence_interval()
            assert list(cells.loc["difference", ["low", "high"]]) == pytest.approx(list(interval))


@pytest.mark.parametrize("name", BUDGETS)
def test_the_page_has_the_ranges_of_the_differences(name):
    page = (RESULTS / "README.md").read_text("utf-8")
    local, mean = (
        " | ".join(span_in_points(name, graph, metric) for graph in GRAPHS)
        for metric in ("test_accuracy_rows", "test_accuracy")
    )
    assert f"| local | {local} |" in page
    assert f"| mean | {mean} |" in page
    assert f"| {' | '.join(span_of_factors(name, graph) for graph in GRAPHS)} |" in page


def best_learning_rate(trials):
    """Return the rate with the best final validation accuracy, or the smaller of equal ones."""
    finished = trials.query("status == 'finished'").sort_values("spec.lr")
    scores = finished["curves.validation_accuracy_rows"].str[-1].astype(float)
    return finished["spec.lr"][scores.round(12).idxmax()]


@pytest.mark.parametrize("k", [16, None])
def test_the_differences_of_trained_models_follow_from_the_raw_records(k):
    runs = raw_records("trained")
    keys = ["problem.data.name", "topology.name", "nodes", "algorithm.name", "active"]
    is_usual = (runs["spec.momentum"] > 0) & runs["spec.algorithm.gossip_momentum"].isna()
    is_usual &= runs["spec.lr"] >= LOWEST_USUAL_RATE
    cells = runs[is_usual].groupby([f"spec.{key}" for key in keys])

    def reported(*cell):
        runs = cells.get_group(cell).sort_values(["spec.lr", "spec.seed"])
        runs = runs[runs["spec.rounds"] == runs["spec.rounds"].max()]  # not the timed ones
        trials, runs = runs[runs["spec.seed"] == 100], runs[runs["spec.seed"] < 100]
        assert len(trials) == 7
        runs = runs[runs["spec.lr"] == best_learning_rate(trials)]
        assert runs["spec.seed"].tolist() == [*range(5)]
        return runs["curves.test_accuracy_rows"].str[-1].tolist()

    rows = table("trained", "equal-rounds").query(f"method == 'difference, k={k or 'n'}'")
    lows = rows.set_index(["problem.data", "topology"]).filter(like="_low").stack().dropna()
    assert len(lows) == (23 if k else 15)
    for (data, graph, column), low in lows.items():
        n = int(column.partition("nodes")[2].removesuffix("_low"))
        where = data.split()[0], graph.split()[0], n
        pairs = reported(*where, "teleportation", k or n), reported(*where, "dsgd", n)
        assert low == pytest.approx(stats.ttest_rel(*pairs).confidence_interval().low)


@pytest.mark.parametrize(
    ("n", "graph"), [*((64, graph) for graph in GRAPHS), (256, "ring"), (256, "Base-2")]
)
def test_the_page_has_the_leads_of_trained_models(n, graph):
    page = (RESULTS / "README.md").read_text("utf-8").replace("−", "-")
    rows = table("trained", "equal-rounds").query("method.str.startswith('difference')")
    for method, block in rows.groupby("topology").get_group(GRAPHS[graph]).groupby("method"):
        means, lows = (100 * block[f"test_accuracy_rows_nodes{n}_{x}"] for x in ("mean", "low"))
        cells = " | ".join(
            "a seed diverges" if np.isnan(mean) else f"{mean:+.2f} ± {mean - low:.2f}"
            for mean, low in zip(means, lows, strict=True)
        )
        k_and_share = f"16 | {Fraction(16, n)}" if method.endswith("16") else "n | 1"
        assert f"| {n} | {graph} | {k_and_share} | {cells} |" in page


@functools.cache
def runs_on_cifar10(rounds=5000):
    """Return the raw records of versus/trained on CIFAR-10 that have so many rounds."""
    runs = raw_records("trained").query("`spec.problem.data.name` == 'cifar10'")
    return runs[runs["spec.rounds"] == rounds]


def seeds_on_cifar10(algorithm, graph, n, *, active=16, gossiped=False, lower_rates=False):
    runs = runs_on_cifar10().query("`spec.seed` < 100 and `spec.momentum` > 0")
    runs = runs[(runs["spec.lr"] < LOWEST_USUAL_RATE) == lower_rates]
    runs = runs[runs["spec.algorithm.gossip_momentum"].notna() == gossiped]
    runs = runs[runs["spec.active"] == (n if algorithm == "dsgd" else active)]
    cells = runs.groupby(["spec.algorithm.name", "spec.topology.name", "spec.nodes"])
    return cells.get_group((algorithm, graph, n)).sort_values("spec.seed")


def final_accuracies(runs):
    """Return the last test accuracy of each run's local models, in percent."""
    return 100 * runs["curves.test_accuracy_rows"].str[-1].to_numpy(float)


def paired_lead(own, rival, digits=1):
    low, high = stats.ttest_rel(own, rival).confidence_interval()
    return f"{(low + high) / 2:+.{digits}f} ± {(high - low) / 2:.{digits}f}".replace("-", "−")


def test_the_page_s_lead_over_dsgd_with_higher_rates_follows_from_the_raw_records():
    runs = raw_records("trained").query("`spec.problem.data.name` == 'mnist'")
    runs = runs.query("`spec.nodes` == 256 and `spec.topology.name` == 'exponential'")
    accuracies = []
    for algorithm in ("teleportation", "dsgd"):
        own = runs[runs["spec.algorithm.name"] == algorithm].sort_values("spec.seed")
        trials, reported = own[own["spec.seed"] == 100], own[own["spec.seed"] < 100]
        assert len(trials) == 7
        assert reported["spec.lr"].tolist() == [best_learning_rate(trials)] * 5
        accuracies.append(final_accuracies(reported))
    assert_quoted(PAGE, paired_lead(*accuracies, digits=2))


def test_the_page_s_lead_over_dsgd_with_lower_rates_follows_from_the_raw_records():
    rival = seeds_on_cifar10("dsgd", "exponential", 64, lower_rates=True)
    trials = runs_on_cifar10().query("`spec.seed` == 100 and `spec.algorithm.name` == 'dsgd'")
    trials = trials.query("`spec.nodes` == 64 and `spec.topology.name` == 'exponential'")
    trials = trials[trials["spec.algorithm.gossip_momentum"].isna()]
    assert rival["spec.lr"].tolist() == [best_learning_rate(trials)] * 5
    both = seeds_on_cifar10("teleportation", "exponential", 64), rival
    own, rival = (final_accuracies(each) for each in both)
    assert_quoted(PAGE, f"{rival.mean():.1f} %", paired_lead(own, rival).removeprefix("+"))


STRONGER_DSGD = [
    *product([16, 64, 256], ["ring", "one_peer_ring", "exponential", "base"], [False]),
    *product([16, 64, 256], ["exponential", "base"], [True]),
]


@pytest.mark.parametrize(("n", "graph", "gossiped"), STRONGER_DSGD)
def test_the_page_s_table_of_the_stronger_dsgd_follows_from_the_raw_records(n, graph, gossiped):
    cells = [
        str(n),
        graph.replace("_peer_", "-peer ").replace("base", "Base-2"),
        "gossiped momentum" if gossiped else "usual",
    ]
    accuracies = []
    for algorithm, has_option in (("dsgd", gossiped), ("teleportation", False)):
        runs = seeds_on_cifar10(algorithm, graph, n, gossiped=has_option)
        accuracies.append(final_accuracies(runs))
        gigabytes = runs["curves.bytes_total"].str[-1].mean() / 1e9
        cells += [f"{accuracies[-1].mean():.1f}", f"{gigabytes:,.0f}"]
    cells.append(paired_lead(*reversed(accuracies)))
    assert f"| {' | '.join(cells)} |" in (RESULTS / "README.md").read_text("utf-8")


def test_the_readme_and_the_findings_have_the_lead_on_the_one_peer_ring_of_256_nodes():
    own, rival = (
        final_accuracies(seeds_on_cifar10(name, "one_peer_ring", 256))
        for name in ("teleportation", "dsgd")
    )
    lead = own.mean() - rival.mean()
    assert_quoted(README, f"{lead:.0f} points")
    assert_quoted(FINDINGS, f"{lead:.1f}")


def accuracies_on_256_nodes(graph):
    """Return those of TELEPORTATION with k = 16 and k = n, and of D-SGD with gossiped momentum."""
    return (
        final_accuracies(seeds_on_cifar10("teleportation", graph, 256)),
        final_accuracies(seeds_on_cifar10("teleportation", graph, 256, active=256)),
        final_accuracies(seeds_on_cifar10("dsgd", graph, 256, gossiped=True)),
    )


def test_the_pages_have_the_leads_on_the_exponential_graph_of_256_nodes():
    few, every, rival = accuracies_on_256_nodes("exponential")
    assert_quoted(PAGE, f"{every.mean():.1f} %", paired_lead(rival, every).removeprefix("+"))
    loss = (rival - few).mean()
    assert_quoted(README, f"{loss:.0f} points")
    assert_quoted(FINDINGS, f"{loss:.1f}")
    usual = final_accuracies(seeds_on_cifar10("dsgd", "exponential", 256))
    assert_quoted(FINDINGS, f"{(rival - usual).mean():.1f}")


def test_the_pages_have_the_leads_on_base_2_of_256_nodes():
    few, every, rival = accuracies_on_256_nodes("base")
    assert_quoted(PAGE, paired_lead(every, rival))
    loss = (rival - few).mean()
    assert_quoted(README, f"{loss:.0f} points")
    assert_quoted(FINDINGS, f"{loss:.1f}")


def test_the_page_s_lead_after_equal_bytes_follows_from_the_raw_records():
    runs = runs_on_cifar10(rounds=934).sort_values("spec.seed")
    trials, dsgd = runs[runs["spec.seed"] == 100], runs[runs["spec.seed"] < 100]
    assert dsgd["spec.lr"].tolist() == [best_learning_rate(trials)] * 5
    both = seeds_on_cifar10("teleportation", "base", 256), dsgd
    budget, sent = (each["curves.bytes_total"].str[-1].mean() for each in both)
    assert sent <= budget < sent + sent / 934  # one more round would be too much
    own, rival = (final_accuracies(each) for each in both)
    assert_quoted(PAGE, f"{rival.mean():.1f} %", paired_lead(own, rival).removeprefix("+"))


def test_the_page_has_the_lead_of_the_sampled_all_reduce_on_256_nodes():
    own, rival = (
        final_accuracies(seeds_on_cifar10(*method, 256))
        for method in (("sampled_allreduce", "complete"), ("teleportation", "exponential"))
    )
    assert_quoted(PAGE, paired_lead(own, rival).removeprefix("+"))


def test_the_pages_have_the_lead_of_all_reduce_sgd_on_256_nodes():
    own, rival = (
        final_accuracies(seeds_on_cifar10(*method, 256, active=256))
        for method in (("allreduce", "complete"), ("teleportation", "exponential"))
    )
    assert_quoted(PAGE, paired_lead(own, rival).removeprefix("+"))
    assert_quoted(FINDINGS, f"{(own - rival).mean():.1f}")


def test_the_page_has_the_lead_of_the_mean_model_halfway():
    dsgd, teleportation = (
        seeds_on_cifar10(name, "base", 64)["curves.test_accuracy"].str[25].mean()
        for name in ("dsgd", "teleportation")
    )
    assert_quoted(PAGE, f"{100 * (teleportation - dsgd):.1f} points")


@pytest.mark.parametrize("graph", ["ring", "Base-2"])
def test_the_accuracies_halfway_are_those_of_the_curves(graph):
    curves = pd.read_csv(RESULTS / "trained" / "figures" / "curves.csv")
    curves = curves[curves["problem.data"].str.startswith("cifar10")]
    halfway = curves.query(f"topology == '{GRAPHS[graph]}' and rounds == 2500").set_index("method")
    dsgd, teleportation = halfway.loc[["D-SGD", "TELEPORTATION, k=16"], "mean"]
    assert_quoted(PAGE, f"{dsgd:.1f} %", f"{teleportation:.1f} %")


README_ROWS = {
    "D-SGD | ring": ("dsgd", "ring", {}),
    "D-SGD | one-peer ring": ("dsgd", "one_peer_ring", {}),
    "TELEPORTATION, k = 16 | ring": ("teleportation", "ring", {}),
    "D-SGD | Base-2": ("dsgd", "base", {}),
    "D-SGD, gossiped momentum | exponential": ("dsgd", "exponential", {"gossiped": True}),
    "TELEPORTATION, k = 16 | exponential": ("teleportation", "exponential", {}),
    "TELEPORTATION, k = 256 | exponential": ("teleportation", "exponential", {"active": 256}),
    "all-reduce among 16 sampled nodes |": ("sampled_allreduce", "complete", {}),
    "all-reduce SGD |": ("allreduce", "complete", {"active": 256}),
}


@pytest.mark.parametrize("title", README_ROWS)
def test_the_readme_s_table_follows_from_the_raw_records(title):
    algorithm, graph, options = README_ROWS[title]
    runs = seeds_on_cifar10(algorithm, graph, 256, **options)
    assert runs["spec.seed"].tolist() == [*range(5)]
    accuracy, gradients, sent = (
        runs[f"curves.{name}"].str[-1].astype(float)
        for name in ("test_accuracy_rows", "gradients", "bytes_total")
    )
    cells = f"{100 * accuracy.mean():.1f} ± {100 * accuracy.std():.1f}"
    cells += f" | {gradients.mean():,.0f} | {sent.mean() / 1e9:,.0f}"
    assert f"| {title} | {cells} |" in (ROOT / "README.md").read_text("utf-8")


def test_the_readme_s_rows_are_the_best_of_their_kind_in_validation():
    runs = pd.read_csv(RESULTS / "trained" / "runs.csv")
    runs = runs[(runs["problem.data.name"] == "cifar10") & (runs["nodes"] == 256)]
    scores = runs.groupby(["method", "topology"])["validation_accuracy"].mean()
    rings = ["ring", "one_peer_ring"]
    assert scores["D-SGD"][rings].idxmax() == "one_peer_ring"
    assert scores["TELEPORTATION, k=16"][rings].idxmax() == "ring"
    assert scores.filter(like="D-SGD").idxmax() == ("D-SGD, gossiped momentum", "exponential")
    assert scores[["D-SGD", "D-SGD, lower rates"]].idxmax() == ("D-SGD", GRAPHS["Base-2"])
    for k in ("16", "n"):
        assert scores[f"TELEPORTATION, k={k}"].idxmax() == "exponential"


ABLATIONS = {
    "D-SGD": ("dsgd", False, "dirichlet"),
    "D-SGD, gossiped momentum": ("dsgd", True, "dirichlet"),
    "QG-DSGDm": ("qg_dsgdm", False, "dirichlet"),
    "Momentum Tracking": ("momentum_tracking", False, "dirichlet"),
    "D-SGD, IID data": ("dsgd", False, "iid"),
    "TELEPORTATION": ("teleportation", False, "dirichlet"),
    "TELEPORTATION, gossiped momentum": ("teleportation", True, "dirichlet"),
}


WITHOUT_TRACKING = [method for method in ABLATIONS if method != "Momentum Tracking"]
ABLATED = {
    "ring": [*ABLATIONS],
    "one_peer_ring": WITHOUT_TRACKING,
    "exponential": WITHOUT_TRACKING,
    "base": WITHOUT_TRACKING,
}
"""The methods on each graph, in the order of the page's columns."""


def ablation_runs():
    runs = raw_records("ablations")
    assert set(runs["made.environment.instructions"]) == {"AVX2"}
    return runs


@functools.cache
def ablation(method, graph, rounds=5000):
    """Tune a method on a graph again from the raw records, and return its five reported runs."""
    runs = ablation_runs()
    runs = runs[(runs["spec.topology.name"] == graph) & (runs["spec.rounds"] == rounds)]
    is_gossiped = runs["spec.algorithm.gossip_momentum"].notna()
    cells = runs.groupby(["spec.algorithm.name", is_gossiped, "spec.problem.partition.name"])
    runs = cells.get_group(ABLATIONS[method]).sort_values(["spec.lr", "spec.seed"])
    trials, runs = runs[runs["spec.seed"] == 100], runs[runs["spec.seed"] < 100]
    best = best_learning_rate(trials)
    assert len(trials) == 7 + (method == "QG-DSGDm")
    assert trials["spec.lr"].min() < best < trials["spec.lr"].max()
    assert runs["spec.lr"].tolist() == [best] * 5
    return runs


def ablation_accuracies(method, graph, rounds=5000):
    runs = ablation(method, graph, rounds)
    return final_accuracies(runs)


def ablation_cell(method, graph):
    if method not in ABLATED[graph]:
        return " "
    own = ablation_accuracies(method, graph)
    gigabytes = ablation(method, graph)["curves.bytes_total"].str[-1].mean() / 1e9
    return f" {own.mean():.1f} ± {own.std(ddof=1):.1f} ({gigabytes:.0f} GB) "


def ablation_lead(method, rival, graph):
    if not {method, rival} <= {*ABLATED[graph]}:
        return " "
    accuracies = (ablation_accuracies(each, graph) for each in (method, rival))
    return f" {paired_lead(*accuracies)} "


@pytest.mark.parametrize("method", ABLATIONS)
def test_the_page_s_accuracies_of_ablations_follow_from_the_raw_records(method):
    cells = "|".join(ablation_cell(method, graph) for graph in ABLATED)
    assert f"| {method} |{cells}|\n" in (RESULTS / "README.md").read_text("utf-8")


@pytest.mark.parametrize(
    ("method", "rival"),
    [
        ("TELEPORTATION", "D-SGD"),
        ("TELEPORTATION", "D-SGD, gossiped momentum"),
        ("TELEPORTATION", "QG-DSGDm"),
        ("TELEPORTATION", "D-SGD, IID data"),
        ("D-SGD, gossiped momentum", "D-SGD"),
        ("TELEPORTATION, gossiped momentum", "TELEPORTATION"),
        ("TELEPORTATION, gossiped momentum", "D-SGD, gossiped momentum"),
    ],
)
def test_the_page_s_leads_of_ablations_follow_from_the_raw_records(method, rival):
    cells = "|".join(ablation_lead(method, rival, graph) for graph in ABLATED)
    assert f"| {method} | {rival} |{cells}|\n" in (RESULTS / "README.md").read_text("utf-8")


def test_the_page_s_results_of_four_times_the_rounds_follow_from_the_raw_records():
    dsgd, teleportation = (
        ablation_accuracies(method, "ring", 20000) for method in ("D-SGD", "TELEPORTATION")
    )
    means = (f"{each.mean():.1f} ± {each.std(ddof=1):.1f} %" for each in (dsgd, teleportation))
    assert_quoted(PAGE, *means, paired_lead(teleportation, dsgd).removeprefix("+"))
    with_fewer_rounds = paired_lead(ablation_accuracies("TELEPORTATION", "ring"), dsgd)
    assert_quoted(PAGE, with_fewer_rounds.removeprefix("+"))
    assert_quoted(FINDINGS, f"{(teleportation - dsgd).mean():.1f}")


def test_the_row_that_trained_takes_from_the_ablations_gains_most_in_validation():
    def best_scores(runs):
        """Return the best trial of each method and graph, with the side and the links."""
        trials = runs.query("`spec.seed` == 100 and `spec.nodes` == 16 and `spec.rounds` == 5000")
        trials = trials.query("status == 'finished' and `spec.problem.partition.name` != 'iid'")
        name, graph = trials["spec.algorithm.name"], trials["spec.topology.name"]
        keys = {
            "is_teleportation": name == "teleportation",
            "links": graph.str.removeprefix("one_peer_"),
            "method": name,
            "is_gossiped": trials["spec.algorithm.gossip_momentum"].notna(),
        }
        scores = trials["curves.validation_accuracy_rows"].str[-1].astype(float)
        return scores.groupby([values.rename(key) for key, values in keys.items()]).max()

    row = (False, "base", "dsgd", True)
    others = best_scores(runs_on_cifar10()).drop(row).groupby(["is_teleportation", "links"]).max()
    assert (best_scores(ablation_runs()) - others).idxmax() == row
