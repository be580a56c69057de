"""Ranks, their ranges, and the mean rank over tasks."""

import itertools
import statistics

import numpy as np
import pytest
from scipy import stats

from teleport_bench.benchmark.entries import Entry
from teleport_bench.benchmark.ranking import Ranking
from teleport_bench.benchmark.ranks import Standings, mean_ranks
from teleport_bench.benchmark.tables import warnings_of
from teleport_bench.benchmark.tasks import all_tasks
from teleport_bench.report.ranks import shared_ranks

ACCURACY, GAP = all_tasks()["fashion_slow_links-v3"], all_tasks()["quadratic-v3"]


def entry(label, scores, outdated=()):
    states = ["diverged" if score is None else "finished" for score in scores]
    return Entry(label, label, states, [*scores], [*scores], {}, {}, {}, [*outdated])


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("task", [ACCURACY, GAP], ids=["accuracy", "gap"])
def test_a_new_shared_rank_begins_where_scipy_s_paired_test_finds_a_difference(task, seed):
    rng = np.random.default_rng(seed)
    values = rng.normal(size=(12, 1)) + 3 * rng.normal(size=5) + 0.4 * rng.normal(size=(12, 5))
    scores = np.exp(-values) if task is GAP else values
    results = {str(i): entry(str(i), row.tolist()).results(task) for i, row in enumerate(scores)}
    ranks = shared_ranks(results, task.metric)
    order = [*map(int, ranks)]
    assert order == np.argsort(-task.metric.sign * scores.mean(1)).tolist()
    leader, rank = order[0], 1
    for position, i in enumerate(order[1:], 2):
        if stats.ttest_rel(values[leader], values[i], alternative="greater").pvalue < 0.025:
            leader, rank = i, position
        assert ranks[str(i)] == rank


@pytest.mark.parametrize(("factor", "second"), [(1 + 2e-7, "2 (1 to 2)"), (1.001, "2")])
def test_a_method_is_not_behind_one_that_it_only_differs_from_by_rounding(factor, second):
    gaps = np.array([0.002, 0.003, 0.0025, 0.004, 0.001])
    entries = [entry("simple", gaps), entry("reduced", factor * gaps)]
    assert Standings.of(GAP, entries).describe("reduced") == second


def test_equal_methods_share_a_rank_and_one_diverged_seed_ranks_last():
    good, poor = [0.9, 0.8, 0.85], [0.5, 0.41, 0.44]
    entries = [entry("a", good), entry("copy", good), entry("poor", poor)]
    entries += [entry("unstable", [0.99, 0.99, None]), entry("lost", [None] * 3)]
    ranks = Standings.of(ACCURACY, entries).ranks
    assert ranks == {"a": 1, "copy": 1, "poor": 3, "lost": 5, "unstable": 5}


def test_a_sample_of_the_methods_gives_their_mean_rank_on_average():
    task = GAP
    entries = [entry(name, [i + 1.0, i + 1.0]) for i, name in enumerate("abcdefg")]
    whole = Standings.of(task, entries)
    for position in range(3):
        found = []
        for sample in itertools.combinations(entries, 3):
            label = sample[position].label
            means = mean_ranks([whole, Standings.of(task, sample)])
            found.append(means[label] - whole.ranks[label])
        assert statistics.fmean(found) == pytest.approx(0)


def test_a_last_place_among_few_methods_counts_for_the_mean_rank():
    def standings(labels):
        entries = [entry(name, [i + 1.0, i + 1.0]) for i, name in enumerate(labels)]
        return Standings.of(GAP, entries)

    both = [standings("abcdefg"), standings("bca")]
    assert [*mean_ranks(both).items()][:3] == [("b", 2), ("a", 3.5), ("c", 3.5)]
    assert "scaled to 7 methods" in Ranking(both).tables["scores"].notes[0]
    assert "scaled" not in Ranking(both[:1]).tables["scores"].notes[0]


def test_a_baseline_that_a_correction_affects_is_named():
    standings = Standings.of(GAP, [entry("a", [1.0, 2.0], ["sums were rounded"])])
    (warning,) = warnings_of([standings])
    assert "a on quadratic-v3 may be wrong" in warning
    assert "sums were rounded" in warning
