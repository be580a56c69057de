"""Partitions by class, column and size: every sample once, the requested sizes, and weights."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import DATA, PARTITIONS
from teleport_bench.data import load
from teleport_bench.data.partition import (
    NONE,
    label_histogram,
    labels_of,
    node_weights,
    partition_samples,
    shard_sizes,
)

seeds = st.integers(0, 2**63)
labels_of_any_kind = st.one_of(
    st.lists(st.integers(0, 5), min_size=1, max_size=80).map(np.array),
    st.lists(st.floats(-5, 5), min_size=1, max_size=80).map(np.array),
    st.integers(1, 80).map(lambda n: np.empty((n, 0))),
)
QUANTITIES = np.linspace(0, 1, 40)
CLASSES = np.arange(40) % 2
TEXTS = labels_of(np.zeros((40, 7), int), 40)


def choice(name, **options):
    return PARTITIONS.resolve({"name": name, **options})


def held(shards):
    return sorted(shards[shards != NONE].tolist())


@settings(deadline=None)
@given(labels=labels_of_any_kind, seed=seeds, data=st.data())
def test_shards_by_size_have_every_sample_once_and_the_requested_sizes(labels, seed, data):
    n_nodes = data.draw(st.integers(1, len(labels)))
    shares = data.draw(st.lists(st.floats(1e-3, 1e3), min_size=1, max_size=9))
    shards = partition_samples(choice("by_size", shares=shares), labels, n_nodes, seed)
    assert held(shards) == list(range(len(labels)))
    share = np.resize(shares, n_nodes)
    exact = len(labels) * share / share.sum()
    if exact.min() > 1:  # else some nodes get the sample that they must have from the largest
        assert (np.abs(shard_sizes(shards) - exact) < 1 + 1e-9).all()
    assert shard_sizes(shards).min() >= 1
    assert (
        partition_samples(choice("by_size", shares=shares), labels, n_nodes, seed) == shards
    ).all()


@pytest.mark.parametrize("alpha", [1e-300, 0.1, 1e3, 1e300])
def test_drawn_sizes_have_the_variance_of_alpha(alpha):
    labels = np.empty((20_000, 0))
    sizes = shard_sizes(partition_samples(choice("by_size", alpha=alpha), labels, 100, 0))
    assert sizes.sum() == 20_000
    # Var q = (1/n)(1 - 1/n) / (n alpha + 1), of one draw of 100 shares
    expected = (0.01 * 0.99 / (100 * alpha + 1)) ** 0.5 * 20_000
    assert sizes.std() == pytest.approx(expected, rel=0.5, abs=1)


@settings(deadline=None)
@given(labels=labels_of_any_kind, seed=seeds, data=st.data())
def test_shards_by_class_are_equal_and_have_few_neighbouring_targets(labels, seed, data):
    n_nodes = data.draw(st.integers(1, len(labels)))
    pieces = data.draw(st.integers(1, len(labels) // n_nodes))
    if labels.ndim == 2:
        with pytest.raises(UserError, match="needs one number as the target"):
            partition_samples(choice("by_class", pieces=pieces), labels, n_nodes, seed)
        return
    shards = partition_samples(choice("by_class", pieces=pieces), labels, n_nodes, seed)
    assert shards.shape == (n_nodes, len(labels) // n_nodes)
    assert len(set(shards.ravel())) == shards.size
    # sorted by target, the samples of a node are in `pieces` runs or fewer
    ranks = np.unique(labels[shards], return_inverse=True)[1].reshape(shards.shape)
    largest = max(np.count_nonzero(np.diff(np.sort(row)) > 1) for row in ranks)
    assert largest < pieces


def test_all_samples_of_listed_classes_are_shared_equally():
    labels = np.repeat(np.arange(4), 60)
    shards = partition_samples(choice("by_class", classes=[[0, 1], [1], [2, 1]]), labels, 3, 0)
    counts = label_histogram(labels, shards, 4)
    assert counts.tolist() == [[60, 20, 0, 0], [0, 20, 0, 0], [0, 20, 60, 0]]
    assert held(shards) == list(range(180))


def test_equal_shards_of_listed_classes_are_cut_to_the_smallest():
    labels = np.repeat(np.arange(4), 60)
    partition = choice("by_class", classes=[[0, 1], [1], [2, 1]], equal_shards=True)
    shards = partition_samples(partition, labels, 3, 0)
    counts = label_histogram(labels, shards, 4)
    assert counts.sum(1).tolist() == [20, 20, 20]  # the second node has a third of class 1
    assert (counts > 0).tolist() == [[1, 1, 0, 0], [0, 1, 0, 0], [0, 1, 1, 0]]
    assert len(set(held(shards))) == 60


def test_by_class_is_the_partition_of_mcmahan():
    labels = np.repeat(np.arange(10), 600)
    found = label_histogram(labels, partition_samples(choice("by_class"), labels, 100, 0), 10)
    assert (found.sum(1) == 60).all()
    assert set(found.ravel().tolist()) == {0, 30, 60}
    assert ((found > 0).sum(1) <= 2).all()


@settings(deadline=None)
@given(owner=st.lists(st.integers(0, 8), min_size=1, max_size=80), seed=seeds, data=st.data())
def test_samples_of_one_value_of_a_column_are_at_one_node(owner, seed, data):
    names = np.array([f"client {i}" for i in owner])
    n_clients = len(set(owner))
    n_nodes = data.draw(st.integers(1, n_clients))
    labels, columns = np.empty((len(names), 0)), {"client": names}
    shards = partition_samples(choice("by_column", column="client"), labels, n_nodes, seed, columns)
    assert held(shards) == list(range(len(names)))
    clients = [set(names[row[row != NONE]]) for row in shards]
    assert sum(map(len, clients)) == n_clients
    sizes = [len(c) for c in clients]
    assert max(sizes) - min(sizes) <= 1


@pytest.mark.parametrize(
    ("partition", "labels", "message"),
    [
        ({"name": "dirichlet", "alpha": 1.0}, QUANTITIES, r"'dirichlet' needs classes.*quant"),
        ({"name": "dirichlet_groups", "alpha": 1.0}, TEXTS, r"targets are no single numbers"),
        ({"name": "overlapping", "alpha": 1.0}, TEXTS, r"'overlapping' needs classes"),
        ({"name": "by_class"}, TEXTS, r"needs one number as the target"),
        (
            {"name": "by_class", "pieces": 11},
            QUANTITIES,
            r"the 10 samples of a node into 11 pieces",
        ),
        ({"name": "by_class", "classes": [[0]] * 4}, QUANTITIES, r"needs classes"),
        ({"name": "by_class", "classes": [[0]] * 3}, CLASSES, r"of 3 nodes, but the run has 4"),
        ({"name": "by_class", "classes": [[0, 7]] * 4}, CLASSES, r"class 7, .* labels \(0, 1\)"),
        ({"name": "by_class", "classes": [[0]] * 4, "pieces": 3}, CLASSES, r"pieces or classes"),
        ({"name": "by_size"}, QUANTITIES, r"either shares or alpha"),
        ({"name": "by_size", "alpha": 1.0, "shares": [1]}, TEXTS, r"either shares or alpha"),
        ({"name": "by_column", "column": "writer"}, TEXTS, r"column 'writer'.*did you mean 'wri"),
        ({"name": "by_column", "column": "writers"}, TEXTS, r"has only 2 values for 4 nodes"),
    ],
)
def test_partitions_that_do_not_fit_the_data_are_refused(partition, labels, message):
    with pytest.raises(UserError, match=message):
        partition_samples(
            PARTITIONS.resolve(partition), labels, 4, 0, {"writers": np.arange(40) % 2}
        )


@pytest.mark.parametrize("labels", [QUANTITIES, TEXTS], ids=["quantities", "texts"])
def test_shards_without_classes_may_be_drawn_or_overlap(labels):
    assert held(partition_samples(choice("iid"), labels, 4, 0)) == list(range(40))
    assert partition_samples(choice("overlapping", samples=5), labels, 99, 0).shape == (99, 5)


def test_nodes_have_weights_by_their_samples_or_equal_ones():
    dealt = partition_samples(choice("by_size", shares=[1, 3]), QUANTITIES, 4, 0)
    assert node_weights(choice("by_size", shares=[1, 3]), dealt).tolist() == [0.5, 1.5] * 2
    assert node_weights(choice("by_size", shares=[1, 3], weights="nodes"), dealt) is None
    even = partition_samples(choice("iid"), QUANTITIES, 4, 0)
    assert node_weights(choice("by_size", shares=[1]), even) is None


def test_each_node_can_have_its_own_angle_of_images():
    made = DATA.resolve({"name": "rotated", "data": "digits", "angles": 4})
    turned, digits = load(made), load({"name": "digits"})
    angle = turned.columns["angle"]
    assert np.ptp(np.bincount(angle.astype(int) // 90)) <= 1
    for quarter in range(4):
        chosen = angle == 90 * quarter
        expected = np.rot90(digits.train.images[chosen], quarter, axes=(2, 3))
        assert np.array_equal(turned.train.images[chosen], expected)
    by_angle = choice("by_column", column="angle", weights="nodes")
    shards = partition_samples(by_angle, turned.train.labels, 4, 0, turned.columns)
    seen = [{*angle[shard[shard != NONE]]} for shard in shards]
    assert sorted(map(list, seen)) == [[0], [90], [180], [270]]
    assert len(np.unique(turned.test.images, axis=0)) == len(turned.test)
