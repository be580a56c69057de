"""The choice of step sizes, from records made by hand and in whole runs."""

import json
import math
import re
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from teleport_bench import Suite
from teleport_bench.analysis.scores import Judge
from teleport_bench.analysis.tune import choose, step_sizes
from teleport_bench.analysis.tuning_costs import costs
from teleport_bench.benchmark.tasks import all_tasks
from teleport_bench.core.metrics import METRICS
from teleport_bench.record import Store
from teleport_bench.report.build import build
from teleport_bench.report.folders import with_stored_tuning
from teleport_bench.search.choice import Tuned, resamples
from teleport_bench.search.races import Score, Trial
from teleport_bench.search.space import SearchSpace
from teleport_bench.suite.stored import from_json, to_json

pytestmark = pytest.mark.usefixtures("undrawn")

LOWER, HIGHER = "objective_gap", "validation_accuracy"


def cost(trials: int, rounds: int, gradients: int) -> dict[str, int]:
    return {"trials": trials, "rounds": rounds, "gradients": gradients}


def make_suite(texts, metric=LOWER, lr=(0.1, 0.2, 0.4), seeds=(100, 101)):
    """Two cells: D-SGD and TELEPORTATION with k = 1, both with n = 4."""
    source = tomllib.loads(texts["tuned" if metric == LOWER else "digits"])
    source["run"].pop("lr", None)
    source["grid"] = {"nodes": [4], "seed": [0, 1]}
    source["method"] = [{"algorithm": "dsgd"}, {"algorithm": "teleportation", "active": 1}]
    source["tune"] = {"lr": list(lr), "seeds": list(seeds), "extend": 0, "metric": metric}
    source["table"] = [{"name": "results", "values": [metric], "pivot": "nodes"}]
    return Suite.from_source("hand", source)


@pytest.fixture
def tuned(texts, make_record):
    """Make records of the tuning runs from scores (label, lr, seed) -> value or status."""

    def tuned(scores, metric=LOWER, **options):
        suite = make_suite(texts, metric, **options)
        records = {}
        for run in suite.tuning:
            score = scores(run.label, run.spec.lr, run.spec.seed)
            if isinstance(score, str):
                records[run.spec.id] = make_record(run.spec, score)
            elif score is not None:
                records[run.spec.id] = make_record(run.spec, **{metric: score})
        return suite, records

    return tuned


def by_label(suite, choices):
    return {label: choices[cell] for cell, label, _ in suite.cells() if cell in choices}


def test_the_best_mean_over_the_seeds_wins_not_the_best_seed(tuned):
    # 0.1: mean 3, 0.2: mean 2, 0.4: mean 2.5 with the single best seed
    table = {(0.1, 100): 3, (0.1, 101): 3, (0.2, 100): 2, (0.2, 101): 2, (0.4, 100): 0}
    suite, records = tuned(lambda _, lr, seed: table.get((lr, seed), 5.0))
    for choice in choose(suite, records).values():
        assert choice.lr == 0.2
        assert choice.scores == {0.1: 3.0, 0.2: 2.0, 0.4: 2.5}


@pytest.mark.parametrize("metric", [LOWER, HIGHER])
@pytest.mark.parametrize("order", [(0.1, 0.2, 0.4), (0.4, 0.2, 0.1), (0.2, 0.4, 0.1)])
def test_ties_go_to_the_smaller_value_in_any_order(tuned, metric, order):
    worse = 9.0 if metric == LOWER else 0.0
    suite, records = tuned(lambda _, lr, __: worse if lr == 0.1 else 0.5, metric, lr=order)
    assert {choice.lr for choice in choose(suite, records).values()} == {0.2}


ROUNDED = {0.1: 0.9915999999999999, 0.2: 0.9899999999999999, 0.4: 0.9916000000000001}
"""Accuracies of which the first and the last both mean 4,958 of 5,000 images."""


def test_rounding_decides_no_tie_of_the_final_or_of_a_race(tuned):
    suite, records = tuned(lambda _, lr, __: ROUNDED[lr], HIGHER)
    assert {choice.lr for choice in choose(suite, records).values()} == {0.1}
    runs = {run.trial: [run] for run in suite.tuning if run.label == "D-SGD"}
    judge = Judge(suite, suite.spec.tune, suite.tuning[0], records)
    first, _, last = judge.losses(runs, 1).values()
    assert first == last


def test_a_folder_keeps_its_rule_for_ties_even_if_its_suite_grows(tuned, tmp_path):
    suite, records = tuned(lambda _, lr, __: ROUNDED[lr], HIGHER)
    grown = Suite.from_source("hand", suite.source | {"grid": {"nodes": [4], "seed": [0, 1, 2]}})
    today = json.loads(to_json(suite))
    earlier = today | {"rules": {"tie_tolerance": 0.0}}
    for content, lr in ((today, 0.1), (earlier, 0.4)):
        (tmp_path / "suite.json").write_text(text := json.dumps(content))
        kept = [with_stored_tuning(each, tmp_path) for each in (suite, grown)]
        for each in (from_json(text), *kept, from_json(to_json(kept[1]))):
            assert {choice.lr for choice in choose(each, records).values()} == {lr}


def test_the_tasks_of_the_leaderboard_compare_scores_exactly(texts):
    source = make_suite(texts).source
    for task in all_tasks().values():
        assert Suite.from_source(task.suite, source).plan.rules.tie_tolerance == 0


@pytest.mark.parametrize("status", ["diverged", "failed"])
def test_a_value_with_a_bad_run_on_any_seed_is_excluded(tuned, status):
    suite, records = tuned(lambda _, lr, seed: status if (lr, seed) == (0.1, 101) else lr)
    for choice in choose(suite, records).values():
        assert choice.scores == {0.1: None, 0.2: 0.2, 0.4: 0.4}
        assert choice.lr == 0.2


def test_there_is_no_choice_if_every_value_is_excluded(tuned):
    suite, records = tuned(lambda label, lr, _: "diverged" if label == "D-SGD" else lr)
    choices = by_label(suite, choose(suite, records))
    assert choices["D-SGD"].lr is None
    assert choices["D-SGD"].scores == {0.1: None, 0.2: None, 0.4: None}
    assert not choices["D-SGD"].at_edge
    assert {run.label for run in suite.reported(step_sizes(choose(suite, records)))} == {
        "TELEPORTATION, k=1"
    }


def test_there_is_no_choice_while_a_tuning_run_is_missing(tuned):
    suite, records = tuned(
        lambda label, lr, seed: None if (label, lr, seed) == ("D-SGD", 0.4, 101) else lr
    )
    assert set(by_label(suite, choose(suite, records))) == {"TELEPORTATION, k=1"}
    assert choose(suite, {}) == {}


@pytest.mark.parametrize(("best", "at_edge"), [(0.1, True), (0.2, False), (0.4, True)])
def test_a_choice_at_an_end_of_the_grid_is_marked(tuned, best, at_edge):
    suite, records = tuned(lambda _, lr, __: abs(lr - best))
    for choice in choose(suite, records).values():
        assert choice.lr == best
        assert choice.at_edge == at_edge


def test_excluded_values_count_as_ends_of_the_grid(tuned):
    suite, records = tuned(lambda _, lr, __: "diverged" if lr == 0.4 else 1 - lr)
    for choice in choose(suite, records).values():
        assert choice.lr == 0.2
        assert not choice.at_edge


# How sure the choice is


def test_the_frequency_of_a_choice_is_over_all_resamples_of_the_seeds(tuned):
    """0.1 gains 3 over 0.2 on the first seed and loses 2 on the other: the resamples (1, 1), and
    twice the first seed, choose it. By hand: 3/4 of the four equally likely resamples."""
    table = {(0.1, 100): 1, (0.1, 101): 4, (0.2, 100): 4, (0.2, 101): 2}
    suite, records = tuned(lambda _, lr, seed: table.get((lr, seed), 9))
    for (cell, choice), _ in zip(choose(suite, records).items(), suite.cells(), strict=True):
        assert choice.lr == 0.1, cell
        assert choice.frequencies == {Trial(lr=0.1): 0.75, Trial(lr=0.2): 0.25}
    markdown = build(suite, records)[1]["tables/step-sizes.md"].decode()
    assert cells(markdown, "D-SGD")[-1] == "0.1: 75 %; 0.2: 25 %"


@settings(deadline=None)
@given(st.integers(1, 9))
def test_resamples_draw_as_many_seeds_as_there_are(n_seeds):
    counts, weights = resamples(n_seeds)
    assert counts.shape == (len(weights), n_seeds)
    assert (counts.sum(1) == n_seeds).all()
    assert math.fsum(weights) == pytest.approx(1, abs=1e-12)
    mean = np.array(weights) @ counts
    few = n_seeds <= 7  # then they are all there are
    assert mean == pytest.approx(np.ones(n_seeds), abs=1e-12 if few else 0.1)
    assert resamples(n_seeds)[0] is counts


@settings(deadline=None)
@given(data=st.data())
def test_the_resample_with_every_seed_once_makes_the_actual_choice(data):
    """Also if values tie, runs diverge, or no run reaches its target."""
    metric = data.draw(st.sampled_from(["validation_accuracy", "rounds_to_target"]))
    trial = st.one_of(
        st.none(), st.builds(Score, st.sampled_from([0.1, 0.2, 0.3]), st.sampled_from([0.0, 0.1]))
    )
    tried = {
        Trial(active=k, lr=lr): data.draw(st.lists(trial, min_size=3, max_size=3))
        for k in (1, 2)
        for lr in (0.1, 0.2)
    }
    sign = METRICS[metric].sign
    once = resamples(3)[0].tolist().index([1, 1, 1])
    sound = {s: ts for s, ts in tried.items() if None not in ts}
    means = {
        s: (sign * math.fsum(t[0] for t in ts), math.fsum(t[1] for t in ts))
        for s, ts in sound.items()
    }
    best = max(means, key=lambda s: tuple(round(x, 9) for x in means[s])) if means else None
    assert Tuned(tried, best, metric, SearchSpace(), 0.1, 4, len(sound)).resampled[once] == best


def test_a_value_that_diverged_on_a_seed_is_excluded_in_resamples_with_that_seed(tuned):
    suite, records = tuned(
        lambda _, lr, seed: "diverged" if (lr, seed) == (0.1, 101) else lr, seeds=(100, 101, 102)
    )
    for choice in choose(suite, records).values():
        shares = {trial["lr"]: share for trial, share in choice.frequencies.items()}
        assert shares == pytest.approx({0.1: (2 / 3) ** 3, 0.2: 1 - (2 / 3) ** 3})


def test_one_seed_does_not_measure_the_certainty_of_a_choice(tuned):
    suite, records = tuned(lambda _, lr, __: lr, seeds=(100,))
    markdown = build(suite, records)[1]["tables/step-sizes.md"].decode()
    assert cells(markdown, "D-SGD")[-1] == "one seed"


def test_the_cost_of_tuning_counts_a_shared_network_once(texts, make_record):
    source = tomllib.loads(texts["tuned"]) | {"table": []}
    source["grid"] = {"nodes": [9], "seed": [0, 1]}
    source["method"] = [
        {"algorithm": "dsgd"},
        {"algorithm": "teleportation", "active": "search"},
        {"algorithm": {"name": "local_sgd", "local_steps": 3}},
    ]
    suite = Suite.from_source("hand", source)
    records = {r.spec.id: make_record(r.spec, objective_gap=1.0) for r in suite.tuning}
    found = costs(suite, records)
    # 3 step sizes on 2 seeds, 8 rounds each; 1, 2 and 4 of 9 nodes share a network, then 9 have it
    assert found["D-SGD"] == cost(6, 48, 48 * 9)
    assert found["TELEPORTATION, k searched"] == cost(24, 2 * 48, 48 * (1 + 2 + 4 + 9))
    assert found["Local SGD"] == cost(6, 48, 48 * 9 * 3)
    markdown = build(suite, records)[1]["tables/tuning-cost.md"].decode()
    tried = build(suite, records)[1]["tables/step-sizes.md"].decode()
    assert "Of 1 choices of k, 0 are the largest that was tried (0 are k = n) and 1 the" in tried
    row = cells(markdown, "TELEPORTATION, k searched")
    assert row == ["TELEPORTATION, k searched", "1", "24", "96", "768"]


def test_a_trial_that_ended_early_counts_with_its_actual_rounds(tuned):
    suite, records = tuned(lambda _, lr, __: "diverged" if lr == 0.4 else lr)
    diverged = {
        k: r.model_copy(update={"diverged_at": 4})
        for k, r in records.items()
        if r.status == "diverged"
    }
    assert costs(suite, records | diverged)["D-SGD"] == cost(6, 4 * 8 + 2 * 4, 40 * 4)


# How the choice is shown


def cells(markdown, label):
    """Return the cells of the row that starts with that label."""
    (row,) = [line for line in markdown.splitlines() if line.startswith(f"| {label} ")]
    return [cell.strip() for cell in row.strip("|").split("|")]


@pytest.mark.parametrize(
    ("score", "row"),
    [
        (
            lambda lr: "diverged" if lr == 0.4 else 1 - lr,
            ["0.9", "0.8 *", "diverged", "0.2", "0.2: 100 %"],
        ),
        (lambda lr: "failed" if lr == 0.4 else lr, ["0.1 *", "0.2", "failed", "0.1", "0.1: 100 %"]),
        (lambda _: "diverged", ["diverged", "diverged", "diverged", "none", ""]),
        (lambda _: None, ["missing", "missing", "missing", "", ""]),
    ],
    ids=["chosen", "failed", "none sound", "missing"],
)
def test_the_table_of_step_sizes_shows_every_score_and_the_choice(tuned, score, row):
    suite, records = tuned(lambda label, lr, _: score(lr) if label == "D-SGD" else abs(lr - 0.2))
    _, files = build(suite, records)
    markdown = files["tables/step-sizes.md"].decode()
    assert cells(markdown, "D-SGD") == ["D-SGD", "4", *row]
    assert "averaged over 2 tuning seeds" in markdown
    ends = {"0.1 *": "1 of 2 choices lies", "0.9": "0 of 2 choices lie"}.get(row[0], "")
    assert f"{ends} at an end of the grid of learning rates" in markdown or not ends
    words = "No learning rate of the grid worked for D-SGD, n = 4: it has no results."
    assert (words in files["index.html"].decode()) == (row[3] == "none")
    result = cells(files["tables/results.md"].decode(), "D-SGD")  # which keeps its row
    assert result[1]
    assert not re.search(r"\d", result[1])


# From end to end


@pytest.fixture
def tuned_run(write, texts, run, tmp_path):
    """Run the suite "tuned", changed by `edit`, and return its outcome, the suite and records by
    id."""

    def tuned_run(*options, edit=lambda text: text):
        path = write(edit(texts["tuned"]), "tuned")
        done = run(path, *options)
        found = dict(Store(tmp_path / "out" / "tuned").read())
        return done, Suite.load(str(path)), found

    return tuned_run


def test_a_run_tunes_and_then_reports_at_the_best_step_size_only(tuned_run):
    done, suite, records = tuned_run()
    assert done.code == 0
    assert "48 runs, 48 of them new" in done.err
    trials = {run.spec.id for run in suite.tuning}
    assert trials <= set(records)
    ends = {tuple(records[key].curves["rounds"]) for key in trials}
    assert ends <= {(0, 8), (0,)}, "tuning runs are evaluated at their ends only"
    reported = {key: record for key, record in records.items() if key not in trials}
    assert len(reported) == 12
    for cell, _, spec in suite.cells():
        scores = {}
        for run in suite.tuning:
            if run.cell == cell:
                scores.setdefault(run.spec.lr, []).append(records[run.spec.id])
        assert {record.status for record in scores[1e6]} == {"diverged"}
        means = {lr: sum(r.final("objective_gap") for r in scores[lr]) / 2 for lr in (0.05, 0.1)}
        used = {
            record.spec["lr"]
            for record in reported.values()
            if record.spec["algorithm"] == spec.algorithm
            and (record.spec["nodes"], record.spec["active"]) == (spec.nodes, spec.n_active)
        }
        assert used == {min(means, key=means.__getitem__)}


def test_only_runners_up_are_also_run_on_the_reported_seeds(tuned_run):
    """Step sizes so close that seeds disagree; choices of at least 5 % of the resamples are run."""

    def close(text):
        return text.replace("[0.05, 0.1, 1e6]", "[0.6, 0.8, 1.0]").replace("101]", "101, 102]")

    _, _, alone = tuned_run(edit=lambda text: close(text) + "runners_up = false\n")
    done, suite, records = tuned_run(edit=close)
    assert done.code == 0
    assert set(alone) < set(records)  # the id of none has changed
    found = {
        (r.spec["algorithm"]["name"], r.spec["active"], r.spec["nodes"], r.spec["lr"])
        for r in records.values()
        if r.spec["seed"] < 100
    }
    wanted = {
        (spec.algorithm["name"], spec.active, spec.nodes, trial["lr"])
        for (cell, _, spec) in suite.cells()
        for trial, share in choose(suite, records)[cell].frequencies.items()
        if share >= 0.05
    }
    assert found == wanted
    assert len(wanted) > len(suite.cells())
    again, _, after = tuned_run(edit=close)
    assert f"{len(records)} runs, 0 of them new" in again.err
    assert after == records
    assert again.out == done.out


def test_if_every_step_size_diverges_the_report_has_no_results(tuned_run, tmp_path):
    curves = '[[figure]]\nname = "curves"\ny = "objective_gap"\ncolumns = "nodes"\n'
    done, suite, records = tuned_run(
        edit=lambda text: text.replace("lr = [0.05, 0.1, 1e6]", "lr = [1e6, 1e35]") + curves
    )
    assert done.code == 0, done.err
    assert set(records) == {run.spec.id for run in suite.tuning}
    assert {record.status for record in records.values()} == {"diverged"}
    folder = tmp_path / "out" / "tuned"
    assert (folder / "index.html").read_text().count("No learning rate of the grid worked for") == 6
    assert (folder / "figures" / "curves.svg").is_file()
    rows = (folder / "tables" / "details.csv").read_text().splitlines()[1:]
    assert len(rows) == 6
    assert all(",none,,,0," in row for row in rows)


def test_a_table_of_a_suite_without_runs_is_empty(
    write: Callable[..., Path], run: Callable[..., Any], tmp_path: Path
) -> None:
    text = 'title = "t"\n[theory]\nnodes = [4]\nrounds = [10]\n'
    text += '[[table]]\nname = "gap"\nvalues = ["objective_gap"]\n'
    assert run(write(text)).code == 0
    table = tmp_path / "out" / "tiny" / "tables" / "gap.csv"
    assert len(table.read_text().splitlines()) == 1


# What may choose


@pytest.mark.parametrize("metric", ["test_accuracy", "test_accuracy_rows"])
def test_tuning_by_a_metric_of_the_test_set_gets_a_note(texts, metric):
    suite = make_suite(texts, metric)
    assert suite.tuned_on_test_set == ["D-SGD", "TELEPORTATION, k=1"]
    assert f"[tune] chooses by {metric}, on the test set" in suite.notes()[0]
    assert not make_suite(texts, HIGHER).tuned_on_test_set


@pytest.mark.parametrize("place", ["run", "method", "together"])
def test_tuning_runs_only_stop_by_the_test_set_if_their_costs_choose(texts, write, place):
    stop = 'stop = { metric = "test_accuracy", value = 0.5, every = 2 }\n'
    text = texts["digits"].replace("lr = 0.1\n", "")
    text += '[tune]\nlr = [0.1]\nseeds = [100]\nmetric = "rounds_to_target"\n'
    if place == "run":
        text = text.replace("rounds = 8\n", "rounds = 8\n" + stop)
    elif place == "method":
        text = text.replace('algorithm = "dsgd"\n', 'algorithm = "dsgd"\n' + stop)
        other = stop.replace("test_acc", "validation_acc")
        text = text.replace("rounds = 8\n", "rounds = 8\n" + other)
    else:
        text = text.replace("[grid]\n", f'[grid]\n"*" = [{{ {stop.strip()} }}]\n')
    suite = Suite.load(str(write(text)))
    stopping = {run.label for run in suite.tuning if run.spec.stop.metric == "test_accuracy"}
    assert set(suite.tuned_on_test_set) == stopping
    assert "D-SGD" in stopping
    assert (len(stopping) == 1) == (place == "method")
    # chosen by another metric, trials run to their end, and the reported runs to the target
    suite = Suite.load(str(write(text.replace("rounds_to_target", "validation_accuracy"))))
    stops = {run.spec.stop and run.spec.stop.metric for run in suite.tuning}
    assert "test_accuracy" not in stops
    assert "test_accuracy" in {run.spec.stop.metric for run in suite.planned() if run.spec.stop}
    assert not suite.tuned_on_test_set


def test_a_run_that_is_not_tuned_may_stop_by_any_metric(texts, write):
    stop = 'stop = { metric = "test_accuracy", value = 0.5, every = 2 }\n'
    Suite.load(str(write(texts["digits"].replace("rounds = 8\n", "rounds = 8\n" + stop))))
