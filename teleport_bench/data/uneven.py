"""Partitions by class, by a column of the data, or into shards of different sizes."""

from __future__ import annotations

from typing import Annotated, Any, Literal

import numpy as np
from numpy.typing import NDArray
from pydantic import AfterValidator, Field, PositiveFloat, PositiveInt, ValidationInfo

from teleport_bench.core.absent import Absent
from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import PARTITIONS
from teleport_bench.data.labels import Label, as_number
from teleport_bench.data.partition import MAX_SAMPLES, NONE, Shards, classes_of, dirichlet_shares

Weights = Literal["samples", "nodes"]  # how the nodes' functions are weighted: see `partition`

Classes = Annotated[list[Label], Field(min_length=1)]
PIECES = 2  # of a node in "by_class", by default


def _or_without_classes(equal_shards: bool, info: ValidationInfo) -> bool:
    """Return whether shards are equal. Pieces always are, so that this does not change their id."""
    return equal_shards or info.data.get("classes") is None


@PARTITIONS.register("by_class")
def by_class(
    labels: NDArray[Any],
    n_nodes: int,
    shard_size: int,
    rng: np.random.Generator,
    *,
    pieces: PositiveInt = PIECES,
    classes: Annotated[list[Classes] | None, Absent(None)] = None,
    equal_shards: Annotated[bool, AfterValidator(_or_without_classes), Absent(True)] = False,
) -> Shards:
    """Samples are sorted by class and cut into equal pieces, of which each node gets a few.

    All shards of pieces have the same size. Source: McMahan et al. 2017, with 2 pieces of 300 MNIST
    images at each of 100 nodes.

    Args:
        labels: The class or regression target of each sample, (N,).
        n_nodes: The number of shards.
        shard_size: The number of samples in each shard.
        rng: The source of randomness.
        pieces: The number of pieces at each node. With few pieces, a node has few classes, or few
            ranges of a regression target.
        classes: The classes of each node in place of random pieces, as in [[3, 4], [4, 5]]. They
            are labels as the files write them. If no label is a number, integers count the classes
            from 0. All samples of a class are divided equally among the nodes that list it. Every
            node has the same weight in the objective.
        equal_shards: Whether the shards of `classes` are then cut to the size of the smallest, as
            in the code of Takezawa et al. 2023. An epoch still counts the whole training set.

    Returns:
        Disjoint sample ids, (n_nodes, shard_size). With `classes`, rows may be longer and padded.

    Raises:
        UserError: If a target is not a single number, a shard has fewer samples than pieces, or
            `classes` does not fit the nodes or the data.
    """
    if classes is not None:
        if pieces != PIECES:
            raise UserError("partition 'by_class' takes pieces or classes, got both: remove one")
        listed = _deal_listed_classes(classes_of(labels, "by_class"), classes, n_nodes, rng)
        largest = (min if equal_shards else max)(map(len, listed))
        shards = np.full((n_nodes, max(shard_size, largest)), NONE)
        for shard, ids in zip(shards, listed, strict=True):
            shard[: min(len(ids), largest)] = ids[:largest]
        return shards
    if labels.ndim != 1:
        raise UserError(
            "partition 'by_class' needs one number as the target of each sample, which these do "
            "not have: use 'iid', 'by_size' or 'by_column'"
        )
    if pieces > shard_size:
        raise UserError(
            f"partition 'by_class' cannot cut the {shard_size} samples of a node into {pieces} "
            "pieces: use fewer pieces or fewer nodes"
        )
    ids = rng.permutation(len(labels))[: n_nodes * shard_size]
    ids = ids[np.argsort(labels[ids], kind="stable")]
    # piece j has the same size at every node, so that all shards have the same size
    node, piece = np.divmod(rng.permutation(n_nodes * pieces), pieces)
    sizes = shard_size // pieces + (piece < shard_size % pieces)
    return ids[np.argsort(np.repeat(node, sizes), kind="stable")].reshape(n_nodes, shard_size)


def _deal_listed_classes(
    labels: NDArray[Any], classes: list[Classes], n_nodes: int, rng: np.random.Generator
) -> list[NDArray[np.int64]]:
    """Return the shuffled sample ids of each node, given the numbers of its classes."""
    if len(classes) != n_nodes:
        raise UserError(
            f"partition 'by_class' lists the classes of {len(classes)} nodes, but the run has "
            f"{n_nodes}: give one list for each node"
        )
    parts: list[list[NDArray[np.int64]]] = [[] for _ in range(n_nodes)]
    for label in sorted(set().union(*classes)):
        owners = [node for node in range(n_nodes) if label in classes[node]]
        ids = rng.permutation(np.flatnonzero(labels == label))
        for node, part in zip(owners, np.array_split(ids, len(owners)), strict=True):
            parts[node].append(part)
    return [rng.permutation(np.concatenate(of_node)) for of_node in parts]


@PARTITIONS.register("by_column")
def by_column(
    labels: NDArray[Any],
    n_nodes: int,
    shard_size: int,  # noqa: ARG001 - sizes differ
    rng: np.random.Generator,
    *,
    column: str,
    weights: Weights = "samples",  # noqa: ARG001 - see `node_weights`
) -> Shards:
    """All samples with the same value in a column, such as their author, go to the same node.

    If the values are the numbers of the nodes, 0 to n - 1, node i gets the value i. Other values
    are shuffled by the run's seed, and each node gets the same number of them, to within one.

    Args:
        labels: Each sample's value in the column, (N,).
        n_nodes: The number of shards.
        shard_size: Unused, since the sizes follow from the data.
        rng: The source of randomness.
        column: The name of a metadata column of the data set.
        weights: Whether the objective is the mean loss over all "samples", or over the "nodes".

    Returns:
        Disjoint sample ids, (n_nodes, largest shard), padded with NONE.

    Raises:
        UserError: If the column has fewer values than there are nodes.
    """
    values, value_ids = np.unique(labels, return_inverse=True)
    if len(values) < n_nodes:
        raise UserError(
            f"column '{column}' has only {len(values)} values for {n_nodes} nodes: use at most "
            f"{len(values)} nodes, or another partition"
        )
    node_of_value = as_node_numbers(values, n_nodes)
    if node_of_value is None:
        node_of_value = rng.permutation(len(values)) % n_nodes
    return _group_by_node(node_of_value[value_ids], n_nodes)


def as_node_numbers(values: NDArray[Any], n_nodes: int) -> NDArray[np.int64] | None:
    """Return the distinct values of a column as integers if they are 0 to n - 1, or else None."""
    numbers = [as_number(value) for value in values.tolist()] if len(values) == n_nodes else []
    return np.array(numbers).astype(np.int64) if set(numbers) == set(range(n_nodes)) else None


@PARTITIONS.register("by_size")
def by_size(
    labels: NDArray[Any],
    n_nodes: int,
    shard_size: int,  # noqa: ARG001 - sizes differ
    rng: np.random.Generator,
    *,
    shares: Annotated[list[PositiveFloat], Field(min_length=1)] | None = None,
    alpha: Annotated[float, Field(gt=0)] | None = None,
    weights: Weights = "samples",  # noqa: ARG001 - see `node_weights`
) -> Shards:
    """Shards of different sizes, filled with uniformly drawn samples; no shard is empty.

    Nodes minimise f = (1/n) sum_i w_i f_i, where f_i is the mean loss on the samples D_i of node i.
    The weight multiplies a node's gradients or, with optimisers such as AdamW, its steps; models
    are mixed as usual. With several local steps, it multiplies the node's whole movement in a round
    instead, unless the optimiser's state moves from node to node with the model. An average over
    all nodes is then the weighted mean of their models, as FedAvg's is over the active ones.

    Args:
        labels: The target of each sample; only their number N matters.
        n_nodes: The number of shards.
        shard_size: Unused, since the sizes differ.
        rng: The source of randomness.
        shares: Relative sizes, assigned to the nodes in turn: [1, 9] gives every second node nine
            times as many samples.
        alpha: Draw the sizes instead, as N q with q ~ Dirichlet(alpha, .., alpha) (Li et al. 2022,
            "quantity skew").
        weights: With "samples", w_i = n |D_i| / N, so that f is the mean loss over all N samples.
            With "nodes", w_i = 1.

    Returns:
        Disjoint sample ids, (n_nodes, largest shard), padded with NONE.

    Raises:
        UserError: Unless exactly one of `shares` and `alpha` is set.
    """
    if (shares is None) == (alpha is None):
        raise UserError(
            "partition 'by_size' needs either shares or alpha: set one of them, as in shares = "
            "[1, 9]"
        )
    if alpha is None:
        share = np.resize(np.array(shares), n_nodes)
    else:
        share = dirichlet_shares(rng, alpha, n_nodes)
    ends = np.cumsum(share / share.max())  # divided first, since a sum may be too large
    cuts = np.rint(ends / ends[-1] * len(labels)).astype(np.int64)
    sizes = np.diff(cuts, prepend=0)
    for node in np.flatnonzero(sizes == 0):
        sizes[sizes.argmax()] -= 1
        sizes[node] = 1
    return _group_by_node(rng.permutation(np.repeat(np.arange(n_nodes), sizes)), n_nodes)


def _group_by_node(node: NDArray[np.int64], n_nodes: int) -> Shards:
    """Return the sample ids of each node, given the node of each sample. No node may be empty."""
    sizes = np.bincount(node, minlength=n_nodes)
    largest = int(sizes.max())
    if largest * n_nodes > MAX_SAMPLES:
        raise UserError(
            f"the largest of {n_nodes:,} shards has {largest:,} samples, so that all need more "
            f"than {MAX_SAMPLES:,} numbers: use fewer nodes or more equal shards"
        )
    shards = np.full((n_nodes, largest), NONE, dtype=np.int64)
    shards[np.arange(largest) < sizes[:, None]] = np.argsort(node, kind="stable")
    return shards
