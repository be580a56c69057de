"""Claims: when records support a sentence, contradict it, or do not decide."""

import json
import math
import re

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pages import ONE_FIGURE, csv_rows

from teleport_bench import UserError
from teleport_bench.analysis.simulate import simulate
from teleport_bench.analysis.tune import choose
from teleport_bench.conditions.network import Network
from teleport_bench.core.metrics import METRICS
from teleport_bench.report.build import build, result_sentence
from teleport_bench.report.items.claim_tables import case_table, summary
from teleport_bench.report.items.claims import cost_to_reach, judge, largest_drop
from teleport_bench.report.ownership import write
from teleport_bench.report.results import Results
from teleport_bench.report.stored_reports import Report
from teleport_bench.search.races import Trial
from teleport_bench.suite.stored import from_json, to_json

pytestmark = pytest.mark.usefixtures("undrawn")

CLAIM = {
    "name": "lower",
    "text": "TELEPORTATION has a lower gap than D-SGD.",
    "source": "assumed",
    "metric": "objective_gap",
    "better": "TELEPORTATION*",
    "than": "D-SGD",
    "assumed": "the objective",
}


@pytest.fixture
def claim(hand):
    """Make a suite with one claim, and its records by `hand`; keys: of the claim."""

    def claim(score, edit=None, **keys):
        def change(source):
            source["run"] |= {"rounds": 100, "eval_every": 50}
            source |= {"grid": {"nodes": [4, 8], "seed": [*range(5)]}, "table": []}
            source["claim"] = [CLAIM | keys]
            if edit:
                edit(source)

        return hand(score, edit=change)

    return claim


def verdict(suite, records):
    return judge(Results.of(suite, records), suite.spec.claim[0])


def gap(teleportation, dsgd=1.0):
    """Return a score: the gap of each method, times a factor of the seed and a little noise."""

    def score(run):
        mine = dsgd if run.label == "D-SGD" else teleportation
        own = 0.01 * ((run.spec.seed * 7 + len(run.label)) % 5)
        return mine * (1 + own) * 10.0**run.spec.seed

    return score


def one(score, label, value, **settings):
    """Change a score for the runs of a label with certain settings."""

    def changed(run):
        here = all(getattr(run.spec, key) == v for key, v in settings.items())
        return value if run.label == label and here else score(run)

    return changed


# Verdicts


def test_a_claim_holds_in_every_case(claim):
    found = verdict(*claim(gap(0.5)))
    assert found.verdict == "holds"
    assert found.reason == ""
    assert [(c.settings, c.better, c.than) for c in found.cases] == [
        ({"nodes": n}, f"TELEPORTATION, k={k}", "D-SGD") for n in (4, 8) for k in (1, 2)
    ]
    for case in found.cases:
        assert case.comparison.n == case.comparison.wins == 5
        assert case.comparison.effect == pytest.approx(2, rel=0.1)


def test_one_contradicted_case_contradicts_a_claim_and_is_named(claim):
    def score(run):
        worse = run.label == "TELEPORTATION, k=1" and run.spec.nodes == 8
        return gap(2.0 if worse else 0.5)(run)

    found = verdict(*claim(score))
    assert found.verdict == "holds in 3 of 4, 1 contradicted"
    case = "n = 8, TELEPORTATION, k=1 against D-SGD"
    assert found.reason == f"contradicted in 1 of 4 cases: {case}"
    assert found.deciding_case.name == case


PAPERS = {"source": "paper", "section": "Section 5.1"}


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({}, "contradicted"),
        (PAPERS | {"assumed": ""}, "contradicted"),
        (PAPERS, "not reproduced; some settings are assumed"),
        ({"decided_by": "start"}, "not reproduced; decided by the assumed start"),
    ],
)
def test_assumed_settings_never_contradict_a_paper(claim, keys, expected):
    suite, records = claim(gap(2.0), **keys)
    assert verdict(suite, records).verdict == expected
    (stored,) = json.loads(build(suite, records)[1]["claims.json"])["claims"]
    assert stored["verdict"] == expected


def test_a_claim_is_the_papers_only_with_its_section(claim):
    for keys, source in ((PAPERS, "paper, Section 5.1"), ({"source": "paper"}, "assumed")):
        suite, records = claim(gap(0.5), **keys)
        tables, files = build(suite, records)
        assert tables[-1].rows[0][2] == source
        assert ("The paper makes this claim" in files["index.html"].decode()) == ("section" in keys)
        assert any("names no section" in note for note in suite.notes()) != ("section" in keys)


@pytest.mark.parametrize(
    ("factor", "margin", "expected"),
    [
        (1.0, 1.1, "holds"),
        (1.0, 1.001, "open"),
        (0.5, 1.1, "contradicted"),
        (2.0, 1.1, "contradicted"),
    ],
)
def test_methods_are_equal_if_the_interval_is_within_the_margin(claim, factor, margin, expected):
    assert verdict(*claim(gap(factor), kind="equal", margin=margin)).verdict == expected


def test_a_claim_about_the_simulated_time_is_written(claim):
    def two_hops(source):
        source["network"] = {"form": "simple"}

    _, files = build(*claim(gap(0.5), two_hops, metric="time", better="D-SGD", than="*k=2"))
    (stored,) = json.loads(files["claims.json"])["claims"]
    assert [case["wins"] for case in stored["cases"]] == [5, 5]


def test_equality_needs_a_margin_and_a_method_that_does_not_fail(claim):
    with pytest.raises(UserError, match="a factor above 1"):
        claim(gap(1.0), kind="equal")
    diverging = one(gap(1.0), "D-SGD", "diverged")
    assert verdict(*claim(diverging, kind="equal", margin=1.1)).verdict == "contradicted"


@pytest.mark.parametrize(("margin", "expected"), [(10, "holds"), (30, "contradicted")])
def test_a_claim_about_the_best_case_needs_only_that_case(claim, margin, expected):
    def score(run):
        best = run.label == "TELEPORTATION, k=1" and run.spec.nodes == 8
        return gap(0.05 if best else 2.0)(run)

    found = verdict(*claim(score, cases="best", margin=margin))
    assert found.verdict == expected
    assert found.deciding_case.name == "n = 8, TELEPORTATION, k=1 against D-SGD"


def test_the_largest_drop_is_measured_from_the_best_earlier_value():
    accuracy, loss = METRICS["test_accuracy"], METRICS["train_loss"]
    assert largest_drop([0.1, 0.8, 0.7, 0.75, 0.5, 0.9], accuracy) == pytest.approx(0.3)
    assert largest_drop([0.1, 0.5, 0.9], accuracy) == 0
    assert largest_drop([3.0, 1.0, 1.5, 0.5], loss) == 0.5


def test_a_steady_curve_is_more_stable_than_one_that_ends_better(claim):
    suite, records = claim(gap(1.0), kind="drop")
    for run in suite.planned():
        curves = {axis: [0.0, 1.0, 2.0, 3.0] for axis in records[run.spec.id].curves}
        bump = 1 + run.spec.seed / 100
        curves["objective_gap"] = [9, 2, 2 + bump, 1] if run.label == "D-SGD" else [9, 8, 7, 6]
        records[run.spec.id] = records[run.spec.id].model_copy(update={"curves": curves})
    found = verdict(suite, records)
    assert found.verdict == "holds"
    assert found.deciding_case.comparison.effect == pytest.approx(1.02)


def test_a_claim_may_name_several_patterns_and_fewer_seeds(claim):
    def three_seeds(source):
        source["grid"]["seed"] = [0, 1, 2]

    keys = {"better": "*k=1", "than": ["D-SGD", "*k=2"]}
    assert verdict(*claim(gap(0.5), three_seeds, **keys)).verdict == "not tested"
    found = verdict(*claim(gap(0.5), three_seeds, min_seeds=3, **keys))
    assert [case.state for case in found.cases if case.than == "D-SGD"] == ["holds", "holds"]
    assert {case.than for case in found.cases} == {"D-SGD", "TELEPORTATION, k=2"}


def test_a_case_without_a_clear_difference_is_open(claim):
    def score(run):
        if run.label == "TELEPORTATION, k=2":
            return gap(0.5 if run.spec.seed % 2 else 2.0)(run)
        return gap(0.5)(run)

    found = verdict(*claim(score))
    assert found.verdict == "holds in 2 of 4, 2 open"
    assert found.reason.startswith("open in 2 of 4 cases: n = 4, TELEPORTATION, k=2")


@pytest.mark.parametrize(
    ("status", "words"), [(None, "1 of 10 runs missing"), ("failed", "1 of 10 runs failed")]
)
def test_a_case_with_a_missing_run_is_not_tested(claim, status, words):
    score = one(gap(0.5), "TELEPORTATION, k=1", status, nodes=4, seed=3)
    found = verdict(*claim(score))
    assert found.verdict == "holds in 3 of 4, 1 not tested"
    assert found.reason == (
        f"not tested in 1 of 4 cases: n = 4, TELEPORTATION, k=1 against D-SGD ({words})"
    )


@pytest.mark.parametrize("n_seeds", [1, 2, 4])
def test_a_claim_of_fewer_than_five_seeds_is_not_tested(claim, n_seeds):
    edit = lambda source: source["grid"].update(seed=[*range(n_seeds)])  # noqa: E731
    found = verdict(*claim(gap(0.5), edit))
    assert found.verdict == "not tested"
    assert f"(common seeds: {n_seeds}, at least 5 are needed)" in found.reason


def test_only_common_seeds_are_compared(claim):
    def edit(source):
        source["method"][0]["grid"] = {"seed": [3, 4, 5, 6, 7, 8, 9]}
        source["method"][1]["grid"]["seed"] = [0, 1, 2, 3, 4, 5, 6, 7]

    found = verdict(*claim(gap(0.5), edit))
    assert {case.comparison.n for case in found.cases} == {5}


@pytest.mark.parametrize("margin", [None, 1.5])
@pytest.mark.parametrize("status", ["diverged", "failed"])
def test_a_method_that_fails_with_every_seed_loses(claim, status, margin):
    """On either side of the claim, unless the other method fails nearly as often."""

    def states(*failing, seeds=(0, 1, 2, 3, 4)):
        def score(run):
            fails = run.label == failing[0] or (run.label in failing and run.spec.seed in seeds)
            return status if fails else gap(0.5)(run)

        found = verdict(*claim(score, margin=margin))
        return {case.state for case in found.cases if case.better == "TELEPORTATION, k=1"}

    assert states("D-SGD") == {"holds"}
    assert states("TELEPORTATION, k=1") == {"contradicted"}
    for few, many in (("D-SGD", "TELEPORTATION, k=1"), ("TELEPORTATION, k=1", "D-SGD")):
        assert states(few, many) == {"open" if status == "diverged" else "not tested"}
        if status == "diverged":
            assert states(few, many, seeds=[3]) == states(few)
            assert states(few, many, seeds=[1, 3]) == {"open"}


@pytest.mark.parametrize("keys", [{"kind": "drop"}, {"kind": "equal", "margin": 1.1}])
def test_a_diverged_seed_is_not_shown_as_a_missed_target(claim, keys):
    def score(run):
        return "diverged" if (run.label, run.spec.seed) == ("D-SGD", 3) else gap(0.5)(run)

    first, *_ = case_table(verdict(*claim(score, **keys))).rows
    assert "no result (1 of 5)" in first


def test_a_small_advantage_is_not_shown_as_zero(claim):
    def on_digits(source):
        source["run"]["problem"] = {"name": "classification", "model": "logistic", "data": "digits"}
        source["figure"] = []

    suite, records = claim(gap(1.0), on_digits, metric="test_accuracy")
    for run in suite.planned():
        curves = {axis: [0.0, 1.0] for axis in records[run.spec.id].curves}
        curves["test_accuracy"] = [0.1, 0.99 if run.label == "D-SGD" else 0.9902]
        records[run.spec.id] = records[run.spec.id].model_copy(update={"curves": curves})
    found = verdict(suite, records)
    assert "+0.00020 [0.00020, 0.00020]" in case_table(found).rows[0]


def test_a_margin_is_part_of_the_claim(claim):
    assert verdict(*claim(gap(0.5), margin=1.5)).verdict == "holds"
    found = verdict(*claim(gap(0.5), margin=3.0))
    assert found.verdict == "contradicted"
    assert verdict(*claim(gap(1.1), margin=0.8)).verdict == "holds"  # hardly worse


# Cases


def both_graphs(source):
    methods = {"D-SGD": {"algorithm": "dsgd"}}
    methods["TELEPORTATION"] = {"algorithm": "teleportation", "active": 2}
    source["method"] = [
        method | {"topology": graph, "label": f"{name}, {graph}"}
        for name, method in methods.items()
        for graph in ("ring", "star")
    ]


def names(found):
    return {(case.better.split(", ")[1], case.than.split(", ")[1]) for case in found.cases}


def test_every_pair_of_methods_is_a_case_unless_they_must_match(claim):
    keys = {"better": "TELEPORTATION*", "than": "D-SGD*"}
    score = lambda run: gap(0.5)(run) if "TEL" in run.label else gap(1.0)(run)  # noqa: E731
    every = names(verdict(*claim(score, both_graphs, **keys)))
    assert every == {(a, b) for a in ("ring", "star") for b in ("ring", "star")}
    matched = verdict(*claim(score, both_graphs, **keys, match=["topology.name"]))
    assert names(matched) == {("ring", "ring"), ("star", "star")}
    assert matched.cases[0].settings == {"nodes": 4, "topology.name": "ring"}


def test_a_setting_that_varies_within_a_method_makes_cases(claim):
    def edit(source):
        source["grid"]["problem.sigma2"] = [0.0, 1.0]

    found = verdict(*claim(gap(0.5), edit))
    assert [(c.settings["nodes"], c.settings["problem.sigma2"]) for c in found.cases][::2] == [
        (4, 0.0),
        (4, 1.0),
        (8, 0.0),
        (8, 1.0),
    ]
    found = verdict(*claim(gap(0.5), edit, where={"problem.sigma2": 1.0, "nodes": 8}))
    assert [case.settings for case in found.cases] == [{}, {}]


# Rounds to a target


@pytest.fixture
def targets(claim):
    """Make (suite, records) with a target; reached: returns the round of a run, or None."""

    def targets(reached):
        def edit(source):
            source["run"]["stop"] = {"metric": "gradient_norm2", "value": 0.01}

        suite, records = claim(gap(1.0), edit, metric="rounds_to_target")
        at = {run.spec.id: reached(run) for run in suite.planned()}
        return suite, {k: r.model_copy(update={"reached_at": at[k]}) for k, r in records.items()}

    return targets


@pytest.mark.parametrize(
    ("missed", "state", "words"),
    [
        (["D-SGD"], "holds", ["at least ×4.55 [≥ ", "5 / 0 / 0"]),
        (["D-SGD", "TELEPORTATION, k=1", "TELEPORTATION, k=2"], "open", ["0 / 0 / 0 (5 open)"]),
        (["TELEPORTATION, k=1", "TELEPORTATION, k=2"], "contradicted", ["at most ", "0 / 0 / 5"]),
    ],
)
def test_missed_targets_decide_a_claim(targets, missed, state, words):
    suite, records = targets(lambda run: None if run.label in missed else 20 + run.spec.seed)
    assert verdict(suite, records).verdict == state
    table = build(suite, records)[1]["tables/claim-lower.md"].decode()
    assert all(word in table for word in words)


# Time to a metric


TIME_TO = {"kind": "time_to", "values": [0.5, 0.1], "x": "rounds", "window": 1}


def curves(gaps, rounds=None, **more):
    """Return a score: a curve for each method, as evaluated after `rounds`."""

    def score(run):
        values = gaps(run)
        at = rounds or [25 * j for j in range(len(values))]
        axes = dict.fromkeys(
            ("epochs", "gradients", "bytes_total", "bytes_per_node"), [0.0] * len(at)
        )
        return {"rounds": at} | axes | {"objective_gap": values} | more

    return score


@pytest.fixture
def time_to(claim):
    """Make (suite, records) of a claim about time, from the curve of each run's gap."""

    def time_to(score, edit=None, **keys):
        suite, records = claim(lambda _: 1.0, edit, **(TIME_TO | keys))
        for run in suite.planned():
            made = {"curves": score(run)}
            records[run.spec.id] = records[run.spec.id].model_copy(update=made)
        return suite, records

    return time_to


def ours_first(run):
    """D-SGD reaches 0.5 after 75 rounds and 0.1 never; the other method after 25 and 50."""
    return [1.0, 0.8, 0.6, 0.5, 0.4] if run.label == "D-SGD" else [1.0, 0.5, 0.1, 0.1, 0.1]


@settings(deadline=None, max_examples=100)
@given(
    values=st.lists(st.integers(0, 5), min_size=1, max_size=8),
    value=st.integers(0, 6),
    window=st.integers(1, 4),
)
def test_reached_values_equal_those_of_a_plain_loop(values, value, window):
    at = list(range(len(values)))
    means = [sum(values[j : j + window]) / len(values[j : j + window]) for j in at]
    first = next((j for j in at if means[j] >= value and values[j] >= value), None)
    found = cost_to_reach(values, at, METRICS["test_accuracy"], value, window)
    turned = [-v for v in values]  # where lower is better
    assert cost_to_reach(turned, at, METRICS["objective_gap"], -value, window) == found
    if first is None:
        assert found == (at[-1], True, None)
    else:
        assert found == (first, False, first - 1 if first else None)
        assert not first or min(means[first - 1], values[first - 1]) < value


def test_a_claim_of_time_is_decided_for_every_value(time_to):
    suite, records = time_to(curves(ours_first))
    found = verdict(suite, records)
    assert found.verdict == "holds"
    assert [c.settings for c in found.cases][::2] == [
        {"nodes": n, "value": v} for n in (4, 8) for v in (0.5, 0.1)
    ]
    for case in found.cases:
        assert case.comparison.wins == 5
        if case.settings["value"] == 0.5:
            assert case.comparison.effect == pytest.approx(3)  # 75 to 25
            # between evaluations: at least 50 to 25, and the other took more than 0 rounds
            assert (case.comparison.low, case.comparison.high) == (pytest.approx(2), math.inf)
        else:
            assert case.comparison.effect == pytest.approx(2)  # at least 100 to 50
    rows = csv_rows(build(suite, records)[1]["tables/claim-lower.csv"])
    row = next(row for row in rows if row["value"] == "0.1")
    assert (row["took_better"], row["took_than"]) == ("50", "> 100 (not reached)")
    assert row["advantage"].startswith("at least ×2 [≥ 2")


def test_times_between_the_same_evaluations_decide_nothing(time_to):
    same = lambda run: [1.0, 0.4, 0.05]  # noqa: E731, ARG005
    found = verdict(*time_to(curves(same)))
    assert found.verdict == "open"
    assert {c.comparison.unknown for c in found.cases if c.settings["value"] == 0.5} == {5}


def test_a_run_that_ended_early_may_have_reached_the_value_first(time_to):
    """D-SGD ends after 100 rounds without the value, which the other method reaches after 200."""

    def score(run):
        if run.label == "D-SGD":
            return curves(lambda _: [1.0, 0.9, 0.8], [0, 50, 100])(run)
        return curves(lambda _: [1.0, 0.9, 0.05], [0, 100, 200])(run)

    found = verdict(*time_to(score))
    assert found.verdict == "open"
    turned = verdict(*time_to(score, better="D-SGD", than="TELEPORTATION*"))
    assert turned.verdict == "open"


def test_a_diverged_run_reaches_nothing(time_to, make_record):
    suite, records = time_to(curves(ours_first))
    for run in suite.planned():
        if run.label == "D-SGD":
            records[run.spec.id] = make_record(run.spec, "diverged", objective_gap=1.0)
    found = verdict(suite, records)
    assert {case.comparison.wins for case in found.cases} == {5}


def test_a_claim_on_several_networks_lists_where_it_holds(time_to):
    """TELEPORTATION needs a third of the rounds of D-SGD. In time, D-SGD on a ring is faster by the
    factor tau if TELEPORTATION's partners are not neighbours."""

    def fewer(run):
        if run.label == "D-SGD":
            return [1.0, 0.9, 0.8, 0.6, 0.5, 0.4]
        return [1.0, 0.6, 0.5, 0.2, 0.2, 0.2]

    grid = {"tau": [1, 100], "mode": ["synchronous", "barrier_free"]}
    suite, records = time_to(
        curves(fewer),
        x="time",
        values=[0.5],
        networks=grid,
        where={"nodes": 8},
        better="TELEPORTATION, k=2",
    )
    found = verdict(suite, records)
    states = {(c.settings["network.tau"], c.settings["network.mode"]): c.state for c in found.cases}
    assert set(states) == {(t, m) for t in grid["tau"] for m in grid["mode"]}
    assert states[100, "synchronous"] == states[100, "barrier_free"] == "contradicted"
    assert "contradicted" not in {states[1, m] for m in grid["mode"]}
    tables, files = build(suite, records)
    rows = csv_rows(files["tables/claim-lower-networks.csv"])
    assert [(r["network.mode"], r["tau_100"]) for r in rows] == [
        (m, "contradicted: all") for m in grid["mode"]
    ]
    assert "claim-lower-networks" in [table.name for table in tables]
    # the order of the keys in a suite that was run does not matter either
    again = from_json(to_json(suite))
    assert (
        build(again, records)[1]["tables/claim-lower-networks.csv"]
        == (files["tables/claim-lower-networks.csv"])
    )
    # the network of a case is that of the suite with its settings
    case = next(c for c in found.cases if c.settings["network.tau"] == 100)
    spec = next(r.spec for r in suite.planned() if r.label == case.better and r.spec.nodes == 8)
    network = Network(tau=100, mode=case.settings["network.mode"])
    assert case.results[0][0].value == simulate(spec, network, [50]).time[0]


def test_each_metric_is_a_separate_claim(claim, make_record):
    suite, records = claim(gap(0.5), also=["consensus"])
    records = {
        run.spec.id: make_record(run.spec, objective_gap=gap(0.5)(run), consensus=gap(2.0)(run))
        for run in suite.planned()
    }
    files = build(suite, records)[1]
    rows = csv_rows(files["tables/claims.csv"])
    text = "TELEPORTATION has a lower gap than D-SGD ({})."
    assert [(r["claim"], r["sentence"], r["verdict"]) for r in rows] == [
        ("lower", text.format(METRICS["objective_gap"].label), "holds"),
        ("lower-consensus", text.format(METRICS["consensus"].label), "contradicted"),
    ]
    assert "tables/claim-lower-consensus.md" in files


WRONG = {
    "a pattern without a method": ({"than": "D-SDG"}, "no method has a label like 'D-SDG'"),
    "a method on both sides": ({"than": "*"}, "'TELEPORTATION, k=1' is on both sides"),
    "a setting that is none": (
        {"by": ["nods"]},
        "not a setting of these runs; did you mean 'nodes'",
    ),
    "a metric of another problem": ({"metric": "test_accuracy"}, "does not report"),
    "rounds to no target": ({"metric": "rounds_to_target"}, "has no target"),
    "a margin that is no factor": ({"margin": 0.0}, "is a factor, so it must be positive"),
    "a condition that nothing meets": ({"where": {"nodes": 5}}, "no run has {'nodes': 5}"),
    "methods that never agree": ({"match": ["algorithm"]}, "nothing to compare"),
    "a source": ({"source": "rumour"}, "source"),
    "no values": (TIME_TO | {"values": []}, "list the values to be reached"),
    "an axis": (TIME_TO | {"x": "minutes"}, "unknown axis 'minutes'"),
    "values of a final claim": (
        TIME_TO | {"kind": "final"},
        'only has an effect with kind = "time_to"',
    ),
    "a metric without a curve": (TIME_TO | {"metric": "round_time"}, "has no curve"),
    "a network that changes nothing": (
        TIME_TO | {"networks": {"tau": [1, 2]}},
        "networks has no effect",
    ),
    "a network": (
        TIME_TO | {"x": "time", "networks": {"tau": [0.5]}},
        "tau: input should be greater",
    ),
    "a misspelt network": (TIME_TO | {"x": "time", "networks": {"tua": [1]}}, "did you mean 'tau'"),
    "an empty list": (TIME_TO | {"x": "time", "networks": {"tau": []}}, "networks.tau"),
    "a margin": (TIME_TO | {"margin": -1.0}, "is a factor"),
    "its own metric again": (TIME_TO | {"also": ["objective_gap"]}, "is already the claim's own"),
    "a window": (TIME_TO | {"window": 0}, "window"),
}


@pytest.mark.parametrize(("keys", "words"), WRONG.values(), ids=WRONG)
def test_claims_that_cannot_be_decided_are_refused_at_load(claim, keys, words):
    with pytest.raises(UserError) as error:
        claim(gap(0.5), **keys)
    assert words in str(error.value)


# What tuning adds


def tuned(source, **more):
    del source["run"]["lr"]
    source["grid"]["nodes"] = [4]
    source["method"] = [{"algorithm": "dsgd"}, {"algorithm": "teleportation", "active": 2}]
    source["tune"] = {
        "lr": [0.1, 0.2],
        "seeds": [*range(100, 105)],
        "extend": 0,
        "metric": "objective_gap",
    } | more


@pytest.fixture
def choosing(claim, make_record):
    """(suite, records) in which D-SGD's tuning seeds slightly prefer 0.2, but 0.1 is better on the
    reported seeds."""

    def choosing(**more):
        suite, records = claim(lambda _: None, lambda source: tuned(source, **more))
        for run in suite.tuning:
            s = run.spec
            value = 1.0 + (s.lr == 0.1) * (0.3 if s.seed < 103 else -0.4)
            records[s.id] = make_record(s, objective_gap=value if run.label == "D-SGD" else s.lr)
        for chosen in ({"lr": 0.1}, {"lr": 0.2}):
            for run in suite.reported(dict.fromkeys((r.cell for r in suite.planned()), chosen)):
                s = run.spec
                own = 1 + 0.01 * ((s.seed * 7 + len(run.label)) % 5)
                mine = {0.1: 0.5, 0.2: 2.0}[s.lr] if run.label == "D-SGD" else 1.0
                records[s.id] = make_record(s, objective_gap=mine * own)
        return suite, records

    return choosing


def test_an_interval_includes_the_other_possible_choices(choosing):
    """With 0.2 the advantage is a factor of two, in the other resamples a half."""
    suite, records = choosing(runners_up=False)
    (found,) = verdict(suite, records).cases
    assert found.state == "holds"
    choice = choose(suite, records)[next(r.cell for r in suite.planned() if r.label == "D-SGD")]
    share = choice.frequencies[Trial(lr=0.2)]
    assert choice.lr == 0.2
    assert 0.5 < share < 0.8
    assert found.certainty == pytest.approx(share)
    assert "do not include the others (runners_up = true" in verdict(suite, records).tuning
    row = build(suite, records)[0][-1].rows[0]
    assert row[3] == "holds; settings uncertain"

    suite, records = choosing()
    judged = verdict(suite, records)
    (wide,) = judged.cases
    assert wide.state == "open"
    assert (wide.comparison.wins, wide.comparison.n) == (5, 5)  # of what was chosen
    assert wide.comparison.low < 0.55
    assert wide.comparison.high > 1.9
    mean = share * math.log(2) + (1 - share) * math.log(0.5)
    assert wide.comparison.effect == pytest.approx(math.exp(mean), rel=0.05)
    assert "the intervals include the other choices" in judged.tuning
    assert not judged.fragile
    files = build(suite, records)[1]
    assert f"{100 * share:.0f} %" in files["tables/claim-lower.md"].decode()
    page = files["index.html"].decode()
    assert "10 reported runs: 10 finished; 5 runner-up runs: 5 finished; 20 tuning runs" in page


def test_a_claim_waits_for_the_runs_of_the_other_choices(choosing):
    suite, records = choosing(runners_up=True)
    other = next(
        r.spec.id
        for r in suite.reported({r.cell: {"lr": 0.1} for r in suite.planned()})
        if r.label == "D-SGD"
    )
    del records[other]
    found = verdict(suite, records)
    assert (found.verdict, "1 of 15 runs missing" in found.reason) == ("not tested", True)


def test_settings_tuned_on_fewer_than_five_seeds_are_not_enough(choosing):
    found = verdict(*choosing(seeds=[100, 101, 102, 103]))
    assert found.verdict == "not tested"
    assert "(tuning seeds: 4, at least 5 are needed)" in found.reason


def test_a_claim_that_allows_fewer_tuning_seeds_says_so(choosing):
    suite, records = choosing(seeds=[100, 101, 102, 103])
    suite.spec.claim[0] = suite.spec.claim[0].model_copy(update={"min_tuning_seeds": 4})
    assert verdict(suite, records).verdict.endswith("; only 4 tuning seeds")


# What is written


def test_claims_are_written_in_every_form(claim):
    suite, records = claim(gap(0.5))
    tables, files = build(suite, records)
    assert tables[-1].name == "claims"
    assert {name for name in files if "claim" in name} == {
        "claims.json",
        *(
            f"tables/{n}.{f}"
            for n in ("claims", "claim-lower")
            for f in ("md", "csv", "tex", "float.tex")
        ),
    }
    (row,) = csv_rows(files["tables/claims.csv"])
    assert row["sentence"] == "TELEPORTATION has a lower gap than D-SGD (f(x̄) − f*)."
    assert (row["source"], row["verdict"], row["cases"]) == ("assumed", "holds", "4")
    assert "5 of 5 seeds better" in row["worst"]
    rows = csv_rows(files["tables/claim-lower.csv"])
    assert [(r["better"], r["nodes"], r["seeds"], r["state"]) for r in rows] == [
        (f"TELEPORTATION, k={k}", str(n), "5", "holds") for n in (4, 8) for k in (1, 2)
    ]
    page = files["index.html"].decode()
    assert '<span class="verdict good">holds</span><br>TELEPORTATION has a lower gap' in page
    assert "This claim is ours, not the paper's." in page
    assert '<p class="tag assumed"><b>assumed</b> the objective</p>' in page
    assert '<a href="claims.json" download>' in page


def test_a_second_verdict_on_a_paper_s_sentence_says_that_the_test_is_ours(claim):
    def edit(source):
        source["claim"].append(CLAIM | {"name": "again", "where": {"nodes": 4}})

    tables, _ = build(*claim(gap(0.5), edit, source="paper", section="Section 5"))
    assert [line.partition(":")[0] for line in result_sentence(tables).splitlines()[:2]] == [
        "Holds in all 4 cases",
        "Holds in both cases; our own test, not the paper's",
    ]


@pytest.mark.parametrize("keys", [{}, {"difference": ["TELEPORTATION, k=1", "D-SGD"]}])
def test_claims_lead_the_page_unless_a_difference_is_the_answer(claim, keys):
    table = {"name": "t", "values": ["objective_gap"]} | keys
    _, files = build(*claim(gap(0.5), lambda source: source.update(table=[table])))
    top, rest = files["index.html"].decode().split('<nav aria-label="Contents">')
    assert (CLAIM["text"][:-1] in top) == (not keys)
    assert (rest.index('<h2 id="claims.">') < rest.index('<h2 id="tables.">')) == (not keys)
    assert '<span class="verdict good">holds</span>' in rest


def test_a_claim_links_to_the_figure_with_its_metric_and_both_methods(claim):
    def edit(source):
        source["figure"] = [
            ONE_FIGURE | {"name": "other-metric", "y": "consensus"},
            ONE_FIGURE | {"name": "one-side", "methods": ["D-SGD"]},
            ONE_FIGURE | {"name": "right"},
        ]

    page = build(*claim(gap(0.5), edit))[1]["index.html"].decode()
    assert re.findall(r'href="([^"]*)">Figure<', page) == ["#right"] * 2  # at the top, and below


def test_claims_as_json_have_every_number(claim):
    suite, records = claim(gap(0.5))
    content = json.loads(build(suite, records)[1]["claims.json"])
    (written,) = content["claims"]
    found = verdict(suite, records)
    assert (content["suite"], written["verdict"]) == ("hand", "holds")
    for case, other in zip(found.cases, written["cases"], strict=True):
        assert other["settings"] == case.settings
        for key in ("n", "wins", "losses", "effect", "low", "high", "p"):
            assert other[key] == getattr(case.comparison, key)


def test_a_suite_without_claims_writes_no_files_of_claims(claim):
    suite, records = claim(gap(0.5), lambda source: source.update(claim=[]))
    assert not [name for name in build(suite, records)[1] if "claim" in name]


def test_the_claims_of_several_suites_are_counted(claim, tmp_path):
    for name, score in (("a", gap(0.5)), ("b", gap(2.0)), ("c", lambda _: None)):
        write(tmp_path / name, Report.EXPORT, build(*claim(score))[1])
    (tmp_path / "none").mkdir()
    table = summary([tmp_path / name for name in ("a", "b", "c", "none")])
    counts = {
        "a": [0, 0, 0, 0, 1],
        "b": [1, 0, 0, 0, 0],
        "c": [0, 0, 1, 0, 0],
        "all": [1, 0, 1, 0, 1],
    }
    assert [list(row[1:]) for row in table.rows] == list(counts.values())
    assert len(table.notes) == 2
    assert "and 1 more" in table.notes[0]
    (tmp_path / "a" / "claims.json").write_text("{")
    with pytest.raises(UserError, match="report the suite again"):
        summary([tmp_path / "a"])


def test_the_claims_of_a_paper_are_counted_apart_from_our_own(claim, tmp_path):
    suites = {"a": claim(gap(0.5), source="paper", section="Sec. 5"), "b": claim(gap(2.0))}
    for name, suite in suites.items():
        write(tmp_path / name, Report.EXPORT, build(*suite)[1])
    _, papers, own, all_own = summary([tmp_path / "a", tmp_path / "b"]).rows
    assert papers == ["all of the papers", 0, 0, 0, 0, 1]
    assert all_own == ["all of our own", 1, 0, 0, 0, 0]
    assert own[0].endswith(", our own")


def searched(source):
    del source["run"]["lr"]
    source["grid"]["nodes"] = [4]
    source["tune"] = {"lr": [0.1], "seeds": [*range(100, 105)], "metric": "objective_gap"}
    source["method"][1] = {"algorithm": "teleportation", "active": "search"}
    source["table"] = [{"name": "t", "values": ["objective_gap"], "pivot": "active"}]
    source["figure"] = [{"name": "f", "y": "objective_gap", "columns": "active"}]
    source["claim"][0]["better"] = "TELEPORTATION, k searched"


def test_a_claim_about_a_searched_k_waits_for_the_search(claim, make_record):
    suite, _ = claim(gap(0.5), searched)
    tables, files = build(suite, {})
    assert "D-SGD" in files["tables/t.md"].decode()
    assert verdict(suite, {}).verdict == "not tested"
    records = {
        run.spec.id: make_record(run.spec, objective_gap=0.1 * run.spec.n_active)
        for run in suite.tuning
    }
    cells = {
        run.cell: {"lr": 0.1} | ({"active": 1} if run.search else {}) for run in suite.planned()
    }
    for run in suite.reported(cells):
        records[run.spec.id] = make_record(run.spec, objective_gap=gap(0.5)(run))
    found = verdict(suite, records)
    assert found.verdict == "holds"
    assert [case.settings for case in found.cases] == [{}]
    tables, files = build(suite, records)
    assert tables[-1].rows[0][3] == "holds"
    assert "figures/search.svg" in files
