"""The tables of results/versus follow from the raw records, and its pages quote them correctly."""

import functools
import json
import lzma
import subprocess
import sys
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
GRAPHS = {"ring": "ring", "exponential": "exponential", "Base-2": "base-2"}
ROUNDS = {"mnist": 1000, "fashion_mnist": 2000, "cifar10": 5000}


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


@pytest.mark.parametrize("suite", ["images", "quadratics"])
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
            where = (data.split()[0], graph.removesuffix("-2"), n)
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


def tuning_scores(trials):
    """Return each rate's mean final validation accuracy, or NaN if one of its trials diverged."""
    final = trials["curves.validation_accuracy_rows"].str[-1].astype(float)
    final = final.where(trials["status"] == "finished")
    return final.groupby(trials["spec.lr"]).mean(skipna=False).round(12)


def best_learning_rate(trials):
    """Return the rate with the best score, or the smaller of equal ones."""
    return tuning_scores(trials).idxmax()


def rate_with_margin(trials):
    """Prefer the rates whose next higher one has finished, within 1 % of the best one's gain."""
    scores, best = tuning_scores(trials), best_learning_rate(trials)
    start = trials[trials["spec.lr"] == best]["curves.validation_accuracy_rows"].str[0].mean()
    is_safe = scores.notna().shift(-1, fill_value=True)
    is_close = scores > scores[best] - 0.01 * (scores[best] - start)
    safe = scores[is_safe & is_close]
    return safe.idxmax() if len(safe) else best


@functools.cache
def runs_by_method(suite):
    """Return the raw records of a suite, by data, graph, n, algorithm, k and form."""
    runs = raw_records(suite).sort_values(["spec.lr", "spec.seed"])
    form = pd.Series("usual", runs.index).mask(runs["spec.momentum"] == 0, "no momentum")
    form = form.mask(runs["spec.algorithm.gossip_momentum"].notna(), "gossiped momentum")
    is_whole = runs["spec.rounds"] == runs["spec.problem.data.name"].map(ROUNDS)
    keys = ["problem.data.name", "topology.name", "nodes", "algorithm.name", "active"]
    form = form.mask(~is_whole, form.radd("budget, ").replace("budget, usual", "budget"))
    return runs.groupby([*(f"spec.{key}" for key in keys), form])


def tuned_on(seeds, runs):
    """Tune on some seeds of a method's runs, and return the winner's score and reported runs."""
    trials = runs[runs["spec.seed"].isin(seeds)]
    assert (trials.groupby("spec.lr").size() == len(seeds)).all()
    best = rate_with_margin(trials)
    assert trials["spec.lr"].min() < best < trials["spec.lr"].max()
    reported = runs[(runs["spec.seed"] < 100) & (runs["spec.lr"] == best)]
    assert reported["spec.seed"].tolist() == [*range(5)]
    return tuning_scores(trials)[best], reported


def tuned(data, graph, n, algorithm, active, form="usual"):
    """Tune a method of versus/trained again, which has at least seven trials on seed 100."""
    runs = runs_by_method("trained").get_group((data, graph, n, algorithm, active, form))
    assert (runs["spec.seed"] == 100).sum() >= 7
    return tuned_on([100], runs)


def best_form(*method):
    """Return the reported runs of the form with the best trial, given the arguments of `tuned`."""
    keys = runs_by_method("trained").groups
    forms = [key for key in keys if key[:-1] == method and "budget" not in key[-1]]
    return max((tuned(*key) for key in forms), key=lambda each: each[0])[1]


def best_dsgd(data, graph, n):
    return best_form(data, graph, n, "dsgd", n)


def final_accuracies(runs):
    """Return the last test accuracy of each run's local models, in percent."""
    return 100 * runs["curves.test_accuracy_rows"].str[-1].to_numpy(float)


def on_cifar10(graph, algorithm, active, form="usual"):
    """Return the reported runs of a method on CIFAR-10 with 256 nodes."""
    return tuned("cifar10", graph, 256, algorithm, active, form)[1]


def paired_lead(own, rival, digits=1):
    low, high = stats.ttest_rel(own, rival).confidence_interval()
    return f"{(low + high) / 2:+.{digits}f} ± {(high - low) / 2:.{digits}f}".replace("-", "−")


def has_row(page, *cells):
    """Tell whether a table of a page has a row that ends with these cells, bold or not."""
    text = " ".join((ROOT / page).read_text("utf-8").replace("**", "").split())
    return f"{' | '.join(cells)} |" in text


def test_the_pages_have_the_tables_and_the_verdict_that_the_report_writes():
    done = subprocess.run([sys.executable, ROOT / "docs/versus.py", "--check"], capture_output=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "<!-- table trained/summary -->" in (ROOT / README).read_text("utf-8")


@pytest.mark.parametrize("k", [16, None])
def test_the_leads_over_the_best_dsgd_follow_from_the_raw_records(k):
    name = f"difference, TELEPORTATION (k={k or 'n'}) against D-SGD*"
    rows = table("trained", "equal-rounds").query(f"method == '{name}'")
    lows = rows.set_index(["problem.data", "topology"]).filter(like="_low").stack().dropna()
    assert len(lows) == (36 if k else 18)
    for (data, graph, column), low in lows.items():
        n = int(column.partition("nodes")[2].removesuffix("_low"))
        where = data.split()[0], graph.removesuffix("-2"), n
        pairs = tuned(*where, "teleportation", k or n)[1], best_dsgd(*where)
        interval = stats.ttest_rel(*map(final_accuracies, pairs)).confidence_interval()
        assert 100 * low == pytest.approx(interval.low)


@pytest.mark.parametrize(
    "method",
    [
        ("one_peer_ring", "dsgd", 256),
        ("one_peer_ring", "qg_dsgdm", 256),
        ("exponential", "qg_dsgdm", 256, "budget"),
        ("base", "qg_dsgdm", 256),
        ("one_peer_ring", "teleportation", 16),
        ("one_peer_ring", "teleportation", 16, "budget, gossiped momentum"),
        *(
            (graph, *method)
            for graph in ("exponential", "base")
            for method in (
                ("dsgd", 256, "gossiped momentum"),
                ("dsgd", 256, "budget, gossiped momentum"),
                ("teleportation", 16, "gossiped momentum"),
                ("teleportation", 16, "budget"),
            )
        ),
        ("complete", "sampled_allreduce", 16),
        ("complete", "sampled_allreduce", 16, "budget"),
        ("complete", "allreduce", 256),
        ("complete", "allreduce", 256, "budget"),
    ],
)
def test_the_readme_s_table_follows_from_the_raw_records(method):
    runs = on_cifar10(*method)
    accuracy = final_accuracies(runs)
    gradients, sent = (
        runs[f"curves.{name}"].str[-1].mean() for name in ("gradients", "bytes_total")
    )
    graph, algorithm, k, *form = method
    if algorithm == "teleportation" and not form:
        # These records count two hops: the gossip, and the move of a model and its momentum. In one
        # hop, a message is free if its receiver moves to its sender's node, one of 256.
        messages = k.bit_length() - 1 if graph == "exponential" else 1
        sent *= 1 - messages / 256 / (messages + 2 * 255 / 256)
    cell = f"{accuracy.mean():.1f} ± {accuracy.std(ddof=1):.1f}"
    row = README, cell, f"{gradients:,.0f}", f"{sent / 1e9:,.0f}"
    assert has_row(*row)
    if graph != "complete":
        # A round is a gradient and a node's messages, 0.1 s each. A teleport sends two more.
        messages = k.bit_length() - 1 if graph == "exponential" else 1
        messages *= 2 if "gossiped momentum" in "".join(form) else 1
        messages += 2 * (algorithm == "teleportation")
        seconds = runs["spec.rounds"].mean() * 0.1 * (1 + messages)
        # 999.6 s are shown as 999 if a few messages are free.
        assert has_row(*row, f"{seconds:,.0f}") or has_row(*row, f"{int(seconds):,}")


@pytest.mark.parametrize("graph", ["one_peer_ring", "exponential", "base"])
def test_the_readme_s_leads_after_equal_rounds_are_those_of_the_best_forms(graph):
    both = best_form("cifar10", graph, 256, "teleportation", 16), best_dsgd("cifar10", graph, 256)
    assert has_row(README, paired_lead(*map(final_accuracies, both)))


def forms_after_1000_seconds(graph, algorithm):
    """List a method's forms at this budget: the usual one, then that with gossiped momentum."""
    # With one peer, a method without teleports makes all of its 5,000 rounds in this time.
    makes_all_rounds = graph != "exponential" and algorithm != "teleportation"
    usual = "usual" if makes_all_rounds else "budget"
    return [usual] if algorithm == "qg_dsgdm" else [usual, "budget, gossiped momentum"]


def best_after_1000_seconds(graph, algorithm, k):
    """Check the page's row of each form, and return the accuracies of the best-tuned one."""
    forms = forms_after_1000_seconds(graph, algorithm)
    results = [tuned("cifar10", graph, 256, algorithm, k, form) for form in forms]
    for vectors, (_, runs) in enumerate(results, 1):
        neighbours = k.bit_length() - 1 if graph == "exponential" else 1
        messages = vectors * neighbours + 2 * (algorithm == "teleportation")
        (rounds,) = set(runs["spec.rounds"])
        assert rounds == 10_000 // (1 + messages)  # a gradient and a message take 0.1 s each
        accuracy = final_accuracies(runs)
        assert has_row(PAGE, f"{accuracy.mean():.1f} ± {accuracy.std(ddof=1):.1f}", f"{rounds:,}")
    return final_accuracies(max(results, key=lambda one: one[0])[1])


@pytest.mark.parametrize("graph", ["one_peer_ring", "exponential", "base"])
def test_the_table_after_1000_seconds_follows_from_the_raw_records(graph):
    rival = best_after_1000_seconds(graph, "dsgd", 256)
    own = {k: best_after_1000_seconds(graph, "teleportation", k) for k in (16, 64, 256)}
    for k, accuracies in own.items():
        assert has_row(PAGE, f"(k={k}) vs. best D-SGD", paired_lead(accuracies, rival))
    assert has_row(README, paired_lead(own[16], rival))
    assert_quoted(FINDINGS, f"{abs((own[16] - rival).mean()):.1f} points")
    quasi_global = best_after_1000_seconds(graph, "qg_dsgdm", 256)
    assert (quasi_global > own[16]).all()
    if graph == "exponential":
        assert quasi_global.mean() < rival.mean()
    if graph == "base":
        assert_quoted(PAGE, paired_lead(quasi_global, rival))
    if graph == "one_peer_ring":
        assert all((quasi_global > other).all() for other in (rival, *own.values()))
        equal_rounds = final_accuracies(on_cifar10(graph, "teleportation", 16))
        assert_quoted(PAGE, *(paired_lead(quasi_global, each) for each in (own[16], equal_rounds)))
        assert_quoted(FINDINGS, f"{(quasi_global - own[16]).mean():.1f} points")
    sampled = final_accuracies(on_cifar10("complete", "sampled_allreduce", 16, "budget"))
    assert sampled.mean() > own[16].mean()
    of_all = final_accuracies(on_cifar10("complete", "allreduce", 256, "budget"))
    others = rival, quasi_global, sampled, *own.values()
    assert all(of_all.mean() > other.mean() for other in others)
    if graph != "one_peer_ring":
        assert_quoted(FINDINGS, f"{(rival - own[64]).mean():.1f} points")


CLOSEST = {"base": "5,000 rounds", "one_peer_ring": "1,000 seconds"}
"""The budget of each graph's cell in versus/closest."""


def closest_runs(graph, algorithm):
    """Return the raw records of the form that wins on two seeds, among those close on the first."""
    method = "cifar10", graph, 256, algorithm, 256 if algorithm == "dsgd" else 16
    forms = forms_after_1000_seconds(graph, algorithm)
    if CLOSEST[graph] == "5,000 rounds":
        forms = ["usual", "gossiped momentum"]
    first = {form: tuned(*method, form)[0] for form in forms}
    close = {form for form in forms if first[form] > max(first.values()) - 0.02}
    by_form = {key[-1]: runs for key, runs in runs_by_method("closest") if key[:-1] == method}
    assert set(by_form) == close
    for form, runs in by_form.items():
        assert set(tuned_on([100, 101], runs)[1]["spec.lr"]) == set(
            tuned(*method, form)[1]["spec.lr"]
        )
    return max(by_form.values(), key=lambda runs: tuned_on([100, 101], runs)[0])


@pytest.mark.parametrize("graph", CLOSEST)
def test_the_leads_of_the_closest_cells_follow_from_the_raw_records(graph):
    sides = (closest_runs(graph, algorithm) for algorithm in ("teleportation", "dsgd"))
    lead = paired_lead(*(final_accuracies(tuned_on([100, 101], runs)[1]) for runs in sides))
    section = (ROOT / PAGE).read_text("utf-8").partition("<!-- table closest/summary -->")[2]
    assert lead in section.partition("<!-- end -->")[0]


@pytest.mark.parametrize("graph", CLOSEST)
def test_the_page_has_the_leads_at_the_rate_that_the_second_seed_gives_dsgd(graph):
    own = tuned_on([100, 101], closest_runs(graph, "teleportation"))[1]
    runs = closest_runs(graph, "dsgd")
    rate = rate_with_margin(runs[runs["spec.seed"] == 101])
    assert rate == 2 * rate_with_margin(runs[runs["spec.seed"] == 100])
    rival = runs[(runs["spec.seed"] < 100) & (runs["spec.lr"] == rate)]
    assert_quoted(PAGE, paired_lead(final_accuracies(own), final_accuracies(rival)))


def test_the_page_has_the_gain_of_teleportation_from_gossiping_its_momentum():
    def gain(graph):
        forms = ("gossiped momentum", "usual")
        both = (on_cifar10(graph, "teleportation", 16, form) for form in forms)
        return np.subtract(*map(final_accuracies, both)).mean()

    assert_quoted(PAGE, f"{gain('exponential'):.1f} points", f"{gain('base'):.1f} on Base-2")


def test_the_findings_have_the_leads_over_the_best_dsgd_on_256_nodes():
    def lead(graph, active):
        where = "cifar10", graph, 256
        both = best_form(*where, "teleportation", active), best_dsgd(*where)
        return np.subtract(*map(final_accuracies, both)).mean()

    ring, base, exponential = (lead(each, 16) for each in ("one_peer_ring", "base", "exponential"))
    numbers = f"{ring:.0f} points ahead", f"{-base:.0f} behind", f"{-exponential:.0f} behind"
    assert_quoted(FINDINGS, f"{lead('ring', 16):.0f} points ahead", *numbers)
    assert max(abs(lead(graph, 256)) for graph in ("base", "exponential")) < 1


@pytest.mark.parametrize("data", ["mnist", "fashion_mnist"])
def test_the_findings_sentence_on_the_easier_data_sets_follows_from_the_raw_records(data):
    def lead(graph):
        both = tuned(data, graph, 256, "teleportation", 16)[1], best_dsgd(data, graph, 256)
        return np.subtract(*map(final_accuracies, both))

    assert lead("one_peer_ring").min() > 0
    assert max(abs(lead(graph).mean()) for graph in ("exponential", "base")) < 0.5
    assert_quoted(FINDINGS, "within half a point")


@pytest.mark.parametrize("data", ROUNDS)
@pytest.mark.parametrize("n", [64, 256])
def test_the_sampled_all_reduce_is_level_with_16_active_nodes_or_ahead(data, n):
    sampled = final_accuracies(tuned(data, "complete", n, "sampled_allreduce", 16)[1]).mean()
    for graph in ("ring", "one_peer_ring", "exponential", "base"):
        assert sampled >= final_accuracies(tuned(data, graph, n, "teleportation", 16)[1]).mean()


@pytest.mark.parametrize("algorithm", ["dsgd", "dsgd_compressed"])
def test_the_lead_after_equal_bytes_follows_from_the_raw_records(algorithm):
    own = on_cifar10("base", "teleportation", 16)
    rival = on_cifar10("base", algorithm, 256, "budget")
    budget, sent = (each["curves.bytes_total"].str[-1].mean() for each in (own, rival))
    assert 0.998 * budget < sent <= budget  # whole rounds, and whole megabytes for each node
    assert has_row(PAGE, paired_lead(final_accuracies(own), final_accuracies(rival), digits=2))


ACTIVE = {
    "TELEPORTATION, ring": "ring",
    "TELEPORTATION, exponential": "exponential",
    "Sampled all-reduce": "complete",
}


@pytest.mark.parametrize(("method", "graph"), ACTIVE.items())
def test_the_accuracy_of_each_k_and_the_chosen_k_follow_from_the_raw_records(method, graph):
    runs = raw_records("active").sort_values(["spec.lr", "spec.seed"])
    cells, scores = {}, {}
    for k, of_k in runs[runs["spec.topology.name"] == graph].groupby("spec.active"):
        trials, reported = of_k[of_k["spec.seed"] == 100], of_k[of_k["spec.seed"] < 100]
        best = best_learning_rate(trials)
        assert trials["spec.lr"].min() < best < trials["spec.lr"].max()
        assert reported["spec.lr"].tolist() == [best] * 5
        accuracy = final_accuracies(reported)
        cells[k] = f"{accuracy.mean():.1f} ± {accuracy.std(ddof=1):.1f}"
        scores[k] = trials[trials["spec.lr"] == best]["curves.validation_accuracy_rows"].item()[-1]
    assert [*cells] == [4, 8, 16, 32, 64, 128]
    assert has_row(PAGE, method, *cells.values())
    chosen = table("active", "chosen").set_index("method")["active"]
    assert chosen[f"{method}, tuned k"] == max(scores, key=scores.get) == 128


@pytest.mark.parametrize("graph", ["ring", "exponential"])
def test_the_findings_have_the_gain_from_32_to_128_active_nodes(graph):
    runs = raw_records("active").query(f"`spec.topology.name` == '{graph}' and `spec.seed` < 100")
    few, many = (final_accuracies(runs[runs["spec.active"] == k]).mean() for k in (32, 128))
    assert_quoted(FINDINGS, f"{many - few:.1f} points")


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


@pytest.mark.parametrize("method", ABLATIONS)
def test_the_page_s_accuracies_of_ablations_follow_from_the_raw_records(method):
    accuracies = (ablation_accuracies(method, each) for each in ABLATED if method in ABLATED[each])
    cells = (f"{own.mean():.2f} ± {own.std(ddof=1):.2f}" for own in accuracies)
    assert has_row(PAGE, method, *cells)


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
    both = ([ablation_accuracies(each, graph) for each in (method, rival)] for graph in ABLATED)
    assert has_row(PAGE, *(paired_lead(*pair, digits=2) for pair in both))


def test_the_findings_gains_start_from_the_usual_dsgd_of_the_ablations():
    def gain(method, graph, usual_graph=None):
        usual = ablation_accuracies("D-SGD", usual_graph or graph)
        return f"{(ablation_accuracies(method, graph) - usual).mean():+.1f}".replace("-", "−")

    assert has_row(FINDINGS, gain("D-SGD", "one_peer_ring", "ring"))
    for method in ("D-SGD, gossiped momentum", "QG-DSGDm"):
        assert has_row(FINDINGS, gain(method, "ring"), gain(method, "exponential"))
    longer = (ablation_accuracies(each, "ring", 20000) for each in ("TELEPORTATION", "D-SGD"))
    assert_quoted(FINDINGS, f"{np.subtract(*longer).mean():.1f} points")


def test_the_page_says_how_far_two_tunings_of_the_usual_dsgd_differ():
    first = final_accuracies(tuned("cifar10", "ring", 16, "dsgd", 16)[1])
    assert_quoted(PAGE, f"{(ablation_accuracies('D-SGD', 'ring') - first).mean():.1f} points")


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
    trained = raw_records("trained").query("`spec.problem.data.name` == 'cifar10'")
    others = best_scores(trained).drop(row).groupby(["is_teleportation", "links"]).max()
    assert (best_scores(ablation_runs()) - others).idxmax() == row
