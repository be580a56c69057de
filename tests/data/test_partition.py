"""Partitions: disjoint equal shards, reproducible by their seed, and as uneven as alpha sets.

Statistical tests draw from fixed seeds; the probability that a right implementation fails them for
seeds drawn at random is below 1e-9 each, by the bound next to the tolerance.
"""

import math
from collections import Counter

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import PARTITIONS
from teleport_bench.core.seeds import generator
from teleport_bench.data import load
from teleport_bench.data.partition import (
    _deal_classes,
    checked_shard_size,
    label_histogram,
    partition_samples,
)

ERROR = 1e-9

alphas = st.floats(-3, 6).map(lambda e: 10.0**e)
DIRICHLET = ["dirichlet", "dirichlet_groups"]
choices = st.one_of(
    st.just({"name": "iid"}),
    st.builds(lambda name, a: {"name": name, "alpha": a}, st.sampled_from(DIRICHLET), alphas),
)
label_lists = st.lists(st.integers(0, 9), min_size=1, max_size=150).map(np.array)
seeds = st.integers(0, 2**63)


def dirichlet(alpha, name="dirichlet"):
    return PARTITIONS.resolve({"name": name, "alpha": alpha})


def groups(alpha):
    return dirichlet(alpha, "dirichlet_groups")


def histogram(choice, labels, n_nodes, seed, n_classes=10):
    return label_histogram(labels, partition_samples(choice, labels, n_nodes, seed), n_classes)


def assert_valid(shards, n_samples, n_nodes):
    assert shards.shape == (n_nodes, n_samples // n_nodes)
    assert shards.dtype == np.int64
    assert shards.min() >= 0
    assert shards.max() < n_samples
    assert len(np.unique(shards)) == shards.size


@settings(deadline=None)
@given(labels=label_lists, choice=choices, seed=seeds, data=st.data())
def test_shards_are_equal_disjoint_and_use_each_sample_at_most_once(labels, choice, seed, data):
    n_nodes = data.draw(st.integers(1, len(labels)))
    shards = partition_samples(choice, labels, n_nodes, seed)
    assert_valid(shards, len(labels), n_nodes)
    assert (partition_samples(choice, labels, n_nodes, seed) == shards).all()


@settings(deadline=None)
@given(labels=label_lists, choice=choices, seed=seeds, more=st.integers(1, 100))
def test_the_error_for_more_nodes_than_samples_names_both_numbers(labels, choice, seed, more):
    n_nodes = len(labels) + more
    with pytest.raises(UserError, match=rf"\b{len(labels)}\b.*\b{n_nodes}\b"):
        partition_samples(choice, labels, n_nodes, seed)
    with pytest.raises(UserError, match=rf"\b{len(labels)}\b.*\b{n_nodes}\b"):
        checked_shard_size(choice, len(labels), n_nodes)


@pytest.mark.parametrize("choice", [{"name": "iid"}, dirichlet(0.1), dirichlet(1e6), groups(0.1)])
def test_the_seed_and_the_number_of_nodes_each_change_the_partition(choice):
    labels = load({"name": "digits"}).train.labels
    shards = partition_samples(choice, labels, 10, seed=0)
    # two independent partitions agree with probability below 1/100!
    assert (partition_samples(choice, labels, 10, seed=1) != shards).any()
    assert (partition_samples(choice, labels, 9, seed=0)[0, :100] != shards[0, :100]).any()


@settings(deadline=None)
@given(
    labels=label_lists, choice=choices, seed=seeds, n_classes=st.integers(10, 12), data=st.data()
)
def test_the_label_histogram_is_a_count_and_sums_to_the_shard_size(
    labels, choice, seed, n_classes, data
):
    n_nodes = data.draw(st.integers(1, len(labels)))
    shards = partition_samples(choice, labels, n_nodes, seed)
    found = label_histogram(labels, shards, n_classes)
    naive = [[Counter(labels[s].tolist())[c] for c in range(n_classes)] for s in shards]
    assert found.tolist() == naive
    assert (found.sum(1) == len(labels) // n_nodes).all()


@pytest.mark.parametrize("alpha", [0.1, 10.0])
def test_class_shares_have_the_moments_of_a_symmetric_dirichlet(alpha):
    """E q_c = 1/C and E sum_c q_c^2 = (alpha + 1) / (C alpha + 1), measured by m draws per node."""
    n_nodes, shard_size, n_classes = 10_000, 5, 10
    # pools that cannot run out, so that the nodes are independent
    labels = np.repeat(np.arange(n_classes), n_nodes * shard_size)
    rng = np.random.default_rng(0)
    shards = PARTITIONS.build(dirichlet(alpha), labels, n_nodes, shard_size, rng)
    share = label_histogram(labels, shards, n_classes) / shard_size
    second = (alpha + 1) / (n_classes * alpha + 1)
    # Hoeffding for means of independent numbers in [0, 1], a union over 11 statistics
    t = math.sqrt(math.log(2 * 11 / ERROR) / (2 * n_nodes))
    assert t < 0.04
    assert np.abs(share.mean(0) - 1 / n_classes).max() <= t
    expected = 1 / shard_size + (1 - 1 / shard_size) * second
    assert abs((share**2).sum(1).mean() - expected) <= t


@settings(deadline=None)
@given(
    n_classes=st.integers(1, 8),
    nodes_a_class=st.integers(1, 8),
    shard_size=st.integers(1, 12),
    seed=seeds,
)
def test_with_a_tiny_alpha_every_node_has_one_class_if_shards_fit_the_classes(
    n_classes, nodes_a_class, shard_size, seed
):
    labels = np.repeat(np.arange(n_classes), nodes_a_class * shard_size)
    found = histogram(dirichlet(1e-300), labels, n_classes * nodes_a_class, seed, n_classes)
    assert (found.max(1) == shard_size).all()


@pytest.mark.parametrize("choice", [{"name": "iid"}, dirichlet(0.05), groups(1.0)])
def test_every_sample_is_equally_likely_at_all_nodes(choice):
    n_nodes, labels, trials = 4, np.repeat(np.arange(2), 11), 400  # two samples are left over
    counts = np.zeros((n_nodes, len(labels)))
    for seed in range(trials):
        shards = partition_samples(choice, labels, n_nodes, seed)
        np.put_along_axis(counts, shards, np.take_along_axis(counts, shards, 1) + 1, 1)
    # Hoeffding, a union over all nodes and samples
    t = math.sqrt(trials * math.log(2 * counts.size / ERROR) / 2)
    assert np.abs(counts - trials * (len(labels) // n_nodes) / len(labels)).max() <= t


def test_no_node_is_always_left_with_the_remainder():
    # Seven shards of 50 from classes of 35: who chooses early has few classes, who chooses late
    # gets what is left of many. The order is random, so first and last node win equally often.
    labels = np.repeat(np.arange(10), 35)
    wins = losses = 0
    for seed in range(400):
        purity = (histogram(dirichlet(0.01), labels, 7, seed) ** 2).sum(1)
        wins += int(purity[0] > purity[-1])
        losses += int(purity[0] < purity[-1])
    # a sum of fair signs: Hoeffding
    decided = wins + losses
    assert decided > 300
    assert abs(wins - losses) <= math.sqrt(2 * decided * math.log(2 / ERROR))


@pytest.mark.parametrize("n_nodes", [1, 9, 45])
@pytest.mark.parametrize("alpha", [1e-3, 10.0])
def test_every_group_of_ten_nodes_has_a_random_part_for_any_alpha(n_nodes, alpha):
    labels = np.repeat(np.arange(10), 900)
    found = histogram(groups(alpha), labels, n_nodes, seed=0)
    for first in range(0, n_nodes, 10):
        part = found[first : first + 10].sum(0)
        # each class's count is hypergeometric: Hoeffding (1963), a union over 5 groups, 10 classes
        t = math.sqrt(part.sum() * math.log(2 * 50 / ERROR) / 2)
        assert np.abs(part - part.sum() / 10).max() <= t


def test_a_large_alpha_divides_classes_evenly_within_a_group():
    labels = np.repeat(np.arange(10), 1000)
    found = histogram(groups(1e15), labels, 10, seed=0)
    assert (np.abs(found - 100) <= 1).all()  # the group is all of the data: only rounding is left


@pytest.mark.parametrize("n_classes", [1, 2, 3, 30])
def test_a_group_is_divided_even_if_no_draw_fills_every_node(n_classes):
    # At this alpha every class goes to one node: with fewer classes than nodes some stay empty
    # however often one draws, and the cut into equal shards fills them.
    labels = np.repeat(np.arange(n_classes), 300)
    found = histogram(groups(1e-300), labels, 10, 0, n_classes)
    assert (found.sum(1) == 30 * n_classes).all()
    # a row of runs of one class each, cut at nine places: at most nine runs are in two shards
    assert np.count_nonzero(found) <= n_classes + 9


@pytest.mark.parametrize("n_nodes", [2, 10])
def test_the_shares_of_a_class_over_the_nodes_are_dirichlet(n_nodes):
    """E q = 1/n and Var q = (1/n)(1 - 1/n) / (n alpha + 1), with 400 classes as 400 draws."""
    alpha, draws, m = 5.0, 400, 10_000
    rng = np.random.default_rng(0)
    # no node is ever full
    dealt = _deal_classes(np.full((1, draws), m), n_nodes, draws * m, alpha, rng)[0]
    assert (dealt.sum(1) == m).all()
    share = dealt / m
    deviation = share - 1 / n_nodes
    variance = (1 / n_nodes) * (1 - 1 / n_nodes) / (n_nodes * alpha + 1)
    five = 5 / (draws * n_nodes) ** 0.5  # standard deviations of a mean
    assert abs((deviation[:, 0]).mean()) <= 5 * (variance / draws) ** 0.5
    assert (deviation**2).mean() == pytest.approx(variance, abs=five * (deviation**2).std() * 2)


def test_overlapping_shards_allow_more_nodes_than_samples() -> None:
    labels = np.repeat(np.arange(5), [30, 10, 0, 20, 40])
    choice = PARTITIONS.resolve({"name": "overlapping", "samples": 8})
    shards = partition_samples(choice, labels, 1000, 0)
    assert shards.shape == (1000, 8)
    assert shards.dtype == np.int32
    assert set(shards.ravel()) == set(range(100))
    shares = label_histogram(labels, shards, 5).sum(0) / 8000
    # five standard deviations of a share of 8,000 draws
    np.testing.assert_allclose(shares, [0.3, 0.1, 0.0, 0.2, 0.4], atol=5 * (0.25 / 8000) ** 0.5)


@pytest.mark.parametrize("alpha", [1e-3, 0.1, 10.0])
def test_overlapping_shards_have_their_own_class_shares(alpha: float) -> None:
    labels = np.repeat(np.arange(4), 50)
    choice = PARTITIONS.resolve({"name": "overlapping", "samples": 400, "alpha": alpha})
    shards = partition_samples(choice, labels, 500, 1)
    share = label_histogram(labels, shards, 4) / 400
    # Dirichlet(alpha, ..): mean 1/4, and a second moment that the draws of labels add to
    second = (alpha + 1) / (4 * (4 * alpha + 1))
    expected = second + (0.25 - second) / 400
    spread = (share**2).mean(1).std() / 500**0.5
    assert (share**2).mean() == pytest.approx(expected, abs=5 * spread + 1e-9)
    assert (partition_samples(choice, labels, 500, 1) == shards).all()


def test_the_error_for_too_many_nodes_suggests_overlapping_shards() -> None:
    with pytest.raises(UserError, match="overlapping"):
        checked_shard_size({"name": "iid"}, 10, 11)
    assert checked_shard_size({"name": "overlapping", "samples": 4}, 10, 11) == 4


@pytest.mark.parametrize("samples", [10**9, 10**30])
def test_too_many_samples_for_the_memory_are_refused_at_once(samples):
    with pytest.raises(UserError, match=rf"{samples:,} samples for each of 13 nodes are more than"):
        checked_shard_size(PARTITIONS.resolve({"name": "overlapping", "samples": samples}), 200, 13)


@pytest.mark.parametrize("alpha", [5e-324, 1.7e308])
@pytest.mark.parametrize("name", [*DIRICHLET, "overlapping"])
def test_any_positive_alpha_assigns_existing_samples(name, alpha):
    labels = np.r_[np.arange(80) % 4, np.full(20, 6)]
    shards = partition_samples(PARTITIONS.resolve({"name": name, "alpha": alpha}), labels, 13, 0)
    assert 0 <= shards.min() <= shards.max() < 100
    assert name == "overlapping" or len(np.unique(shards)) == shards.size


def test_a_remembered_partition_follows_its_labels_and_not_what_a_caller_did_to_it():
    choice = PARTITIONS.resolve({"name": "dirichlet", "alpha": 0.1})
    labels = np.arange(60) % 3
    for _ in range(2):
        expected = PARTITIONS.build(choice, labels, 4, 15, generator(0, "partition", nodes=4))
        for _ in range(3):
            shards = partition_samples(choice, labels, 4, 0)
            assert np.array_equal(shards, expected)
            shards[:] = 0
        labels.sort()


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(
    ("choice", "n_nodes", "words", "remedy"),
    [
        ({"name": "dirichlet", "alpha": 1000}, 20, "rarest has 200", {"name": "dirichlet_groups"}),
        ({"name": "iid"}, 1001, "leave out 999 of 2,000", {"name": "by_size", "shares": [1]}),
    ],
)
def test_a_surprising_split_has_a_warning_whose_remedy_works(choice, n_nodes, words, remedy):
    labels = (np.arange(2000) % 10 == 0).astype(np.int64)
    with pytest.warns(RuntimeWarning, match=f"{words}.*{remedy['name']}"):
        partition_samples(PARTITIONS.resolve(choice), labels, n_nodes, 0)
    shards = partition_samples(PARTITIONS.resolve(choice | remedy), labels, n_nodes, 0)
    assert sorted(shards[shards >= 0]) == [*range(2000)]
    assert n_nodes > 20 or labels[shards].any(1).all()
