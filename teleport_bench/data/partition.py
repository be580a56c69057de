"""Partitions: how the training samples are divided among the nodes, a shard each.

A partition is a registered function of (labels, n_nodes, shard_size, rng) that returns the sample
ids of every shard, (n_nodes, shard_size). Rows of smaller shards end in NONE. Shards are disjoint,
except for a partition with an option `samples`, the shard size. labels: the target of each sample,
(N,), or (N, 0) for samples without one number each; with an option `column`, the values there.

Nodes minimise f = (1/n) sum_i w_i f_i, where f_i is the mean loss on shard i, of |D_i| samples. The
option `weights` of partitions with several sizes sets w_i: n |D_i| / N for "samples", so that f is
the mean loss over all samples, and 1 for "nodes". Algorithms use w_i grad f_i as the gradient of
node i, or multiply its movement in several local steps by w_i, and mix models as usual.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any

import numpy as np
from numpy.typing import NDArray
from pydantic import Field, PositiveInt

from teleport_bench.core.errors import ComponentError, UserError, nearest
from teleport_bench.core.registry import PARTITIONS, Choice
from teleport_bench.core.seeds import generator
from teleport_bench.data.samples import Labels, kind_of

Shards = NDArray[np.integer]

NONE = -1  # the value after the last sample of a smaller shard
MAX_SAMPLES = 2**30  # limit on the samples of all nodes together, which take four bytes each


def deal(
    choice: Choice,
    labels: NDArray[Any],
    n_nodes: int,
    seed: int,
    columns: Mapping[str, NDArray[Any]] | None = None,
) -> Shards:
    """Divide the samples among the nodes and return their ids, (n_nodes, largest shard).

    They depend only on the seed, the partition, the number of nodes, and the labels or the column
    that the partition uses. Raises UserError if there are more nodes than samples, and
    ComponentError if the user's own partition returns invalid ids.
    """
    shard_size = check_split(choice, len(labels), n_nodes)
    if "column" in choice:
        name, columns = choice["column"], columns or {}
        if name not in columns:
            known = nearest(name, columns) if columns else ": the data set has none"
            raise UserError(f"no column '{name}' to divide the samples by{known}")
        labels = columns[name]
    rng = generator(seed, "partition", nodes=n_nodes)
    shards: Shards = PARTITIONS.build(choice, labels, n_nodes, shard_size, rng)
    _check_shards(shards, f"partition '{choice['name']}'", (n_nodes, shard_size), len(labels))
    return shards


def labels_of(targets: Any, n_samples: int) -> NDArray[Any]:
    """Return the targets, (N,), if each sample has one number; else an array (N, 0)."""
    single = isinstance(targets, np.ndarray) and targets.size == n_samples
    return targets.reshape(n_samples) if single else np.empty((n_samples, 0))


def classes_of(labels: NDArray[Any], partition: str) -> Labels:
    """Return labels that are whole numbers, and raise UserError for others."""
    if labels.ndim != 1 or labels.dtype.kind not in "iu":
        what = f"quantities ({kind_of(labels)})" if labels.ndim == 1 else "no single numbers"
        raise UserError(
            f"partition '{partition}' needs classes, but targets are {what}: use 'iid', "
            "'by_size', 'by_column' or, for quantities, 'by_class'"
        )
    return labels


def shard_sizes(shards: Shards) -> NDArray[np.int64]:
    """Return the number of samples of each node, (n_nodes,)."""
    sizes: NDArray[np.int64] = np.count_nonzero(shards != NONE, axis=1).astype(np.int64)
    return sizes


def node_weights(choice: Choice, shards: Shards) -> NDArray[np.float32] | None:
    """Return the weights w_i of the nodes' functions, (n_nodes,), or None if all are 1."""
    sizes = shard_sizes(shards)
    if choice.get("weights") != "samples" or (sizes == sizes[0]).all():
        return None
    weights: NDArray[np.float32] = (sizes / sizes.mean()).astype(np.float32)
    return weights


def _check_shards(shards: Any, what: str, shape: tuple[int, int], n_samples: int) -> None:
    """Raise ComponentError unless these are sample ids: engines read them unchecked."""
    if not isinstance(shards, np.ndarray):
        got = "None" if shards is None else type(shards).__name__
        raise ComponentError(f"{what} returns {got}, expected an array of sample ids")
    whole = np.issubdtype(shards.dtype, np.integer)
    if whole and shards.ndim == 2 and len(shards) == shape[0] and (shards == NONE).any():
        sizes = shard_sizes(shards)
        filled = np.arange(shards.shape[1]) < sizes[:, None]
        if not sizes.all() or ((shards != NONE) != filled).any():
            raise ComponentError(
                f"{what} returns shards without samples, or with {NONE} before a sample: assign "
                f"at least one sample to each node, with {NONE} only at the end of a row"
            )
        shards = shards[filled]
    elif shards.shape != shape or not whole:
        raise ComponentError(
            f"{what} returns {shards.dtype} of shape {shards.shape}, expected {shape} integers"
        )
    for extreme in (shards.min(initial=0), shards.max(initial=0)):
        if not 0 <= extreme < n_samples:
            raise ComponentError(f"{what} assigns sample {extreme}, expected 0..{n_samples - 1}")


def check_split(choice: Choice, n_samples: int, n_nodes: int) -> int:
    """Return the shard size: the option `samples`, or N // n_nodes. Raises UserError if it is 0."""
    if "samples" in choice:
        samples = int(choice["samples"])
        if samples * n_nodes > MAX_SAMPLES:
            raise UserError(
                f"{samples:,} samples for each of {n_nodes:,} nodes are more than {MAX_SAMPLES:,} "
                "in all: use fewer samples or fewer nodes"
            )
        return samples
    if n_nodes > n_samples:
        raise UserError(
            f"{n_samples} training samples are not enough for {n_nodes} nodes: use at most "
            f'{n_samples} nodes, a larger data set, or partition = {{ name = "overlapping" }}'
        )
    return n_samples // n_nodes


def label_histogram(labels: Labels, shards: Shards, n_classes: int) -> NDArray[np.int64]:
    """Count the samples of each class at each node: (n_nodes, n_classes)."""
    offsets = np.arange(len(shards))[:, None] * n_classes
    held = (labels[shards] + offsets)[shards != NONE]
    flat = np.bincount(held, minlength=len(shards) * n_classes)
    return flat.reshape(len(shards), n_classes)


@PARTITIONS.register("iid")
def iid(labels: Labels, n_nodes: int, shard_size: int, rng: np.random.Generator) -> Shards:
    """Shards drawn uniformly: every node sees the distribution of the whole set."""
    return rng.permutation(len(labels))[: n_nodes * shard_size].reshape(n_nodes, shard_size)


@PARTITIONS.register("dirichlet")
def dirichlet(
    labels: Labels,
    n_nodes: int,
    shard_size: int,
    rng: np.random.Generator,
    *,
    alpha: Annotated[float, Field(gt=0)],
) -> Shards:
    """Each node draws its class shares q ~ Dirichlet(alpha, .., alpha) and fills its shard by them.

    Labels are drawn from q, restricted to the classes that still have samples, as in Hsu et al.
    2019 (whose concentration is alpha times the number of classes here). With alpha -> 0 a node
    has one class; with alpha -> infinity and balanced classes the shards are iid. Nodes choose in a
    random order, so that no node is always left with the remainder.
    """
    labels = classes_of(labels, "dirichlet")
    n_classes = int(labels.max()) + 1
    pools = [rng.permutation(np.flatnonzero(labels == c)) for c in range(n_classes)]
    left = np.array([len(pool) for pool in pools])
    shards = np.empty((n_nodes, shard_size), dtype=np.int64)
    for node in rng.permutation(n_nodes):
        log_q, unit = _log_dirichlet(rng, alpha, n_classes)
        filled = 0
        while filled < shard_size:
            shares = _shares(np.where(left > 0, log_q, -np.inf), unit)
            wanted = rng.multinomial(shard_size - filled, shares)
            for c in np.flatnonzero(wanted):
                take = min(int(wanted[c]), int(left[c]))
                pool = pools[c]
                shards[node, filled : filled + take] = pool[left[c] - take : left[c]]
                left[c] -= take
                filled += take
    return shards


GROUP = 10  # nodes that share a part of the data in "dirichlet_groups"
MAX_DRAWS = 100  # limit on the draws for a group


@PARTITIONS.register("dirichlet_groups")
def dirichlet_groups(
    labels: Labels,
    n_nodes: int,
    shard_size: int,
    rng: np.random.Generator,
    *,
    alpha: Annotated[float, Field(gt=0)],
) -> Shards:
    """Groups of 10 nodes share a random part; each class is dealt out by q ~ Dirichlet(alpha, ..).

    The last group has the remaining nodes; every part has shard_size samples per node. Within a
    group, q has a share for each node. It is drawn for each class in turn, and restricted to nodes
    with less than shard_size samples. Everything is drawn again, at most 100 times, until every
    node has at least shard_size / 2 samples; otherwise the draw whose smallest shard is largest is
    used. Finally, the samples of the group are sorted by node, and for each node by class, and cut
    into equal shards.

    This is the protocol of the code of Lin et al. 2021 ("Quasi-Global Momentum") and of later work.
    There the draws are repeated until they succeed, which may never happen for a small alpha. Here
    the order of the classes is random, so that no class is always first.
    """
    labels = classes_of(labels, "dirichlet_groups")
    order = rng.permutation(len(labels))[: n_nodes * shard_size]
    whole = n_nodes // GROUP * GROUP
    shards = [
        _deal_groups(labels, part.reshape(-1, nodes * shard_size), nodes, alpha, rng)
        for part, nodes in (
            (order[: whole * shard_size], GROUP),
            (order[whole * shard_size :], n_nodes - whole),
        )
        if len(part)
    ]
    return np.concatenate(shards).reshape(n_nodes, shard_size)


def _deal_groups(
    labels: Labels, parts: Shards, n_nodes: int, alpha: float, rng: np.random.Generator
) -> Shards:
    """Divide each part (groups, samples) among `n_nodes` nodes; return ids in order of nodes."""
    n_groups, size = parts.shape
    target, n_classes = size // n_nodes, int(labels.max()) + 1
    sizes = label_histogram(labels, parts, n_classes)
    # (groups, classes) and (groups, classes in that order, nodes)
    ranks = np.empty((n_groups, n_classes), dtype=np.int64)
    dealt = np.zeros((n_groups, n_classes, n_nodes), dtype=np.int64)
    poorest = np.full(n_groups, -1)
    poor = np.arange(n_groups)
    for _ in range(MAX_DRAWS):
        rank = rng.permuted(np.tile(np.arange(n_classes), (len(poor), 1)), axis=1)
        in_order = np.take_along_axis(sizes[poor], np.argsort(rank, axis=1), axis=1)
        drawn = _deal_classes(in_order, n_nodes, target, alpha, rng)
        least = drawn.sum(1).min(1)
        better = least > poorest[poor]
        at = poor[better]
        ranks[at], dealt[at], poorest[at] = rank[better], drawn[better], least[better]
        poor = poor[poorest[poor] < target // 2]
        if not len(poor):
            break
    by_class = np.argsort(np.take_along_axis(ranks, labels[parts], axis=1), axis=1, kind="stable")
    nodes = np.repeat(np.tile(np.arange(n_nodes), n_groups * n_classes), dealt.ravel())
    by_node = np.argsort(nodes.reshape(n_groups, size), axis=1, kind="stable")
    return np.take_along_axis(np.take_along_axis(parts, by_class, 1), by_node, 1).ravel()


def _deal_classes(
    sizes: NDArray[np.int64], n_nodes: int, target: int, alpha: float, rng: np.random.Generator
) -> NDArray[np.int64]:
    """Draw how many samples of each class each node gets, (groups, classes, nodes). sizes: number
    of samples, (groups, classes). A node with `target` samples receives no more."""
    dealt = np.zeros((*sizes.shape, n_nodes), dtype=np.int64)
    held = np.zeros((len(sizes), n_nodes), dtype=np.int64)
    for c, m in enumerate(sizes.T):
        log_q, unit = _log_dirichlet(rng, alpha, held.shape)
        log_q[(held >= target) & (m[:, None] > 0)] = -np.inf  # m remain: some node has less
        cuts = np.rint(np.cumsum(_shares(log_q, unit), axis=1) * m[:, None]).astype(np.int64)
        dealt[:, c] = np.diff(cuts, axis=1, prepend=0)
        held += dealt[:, c]
    return dealt


MAX_AT_ONCE = 2**22  # limit on the samples that "overlapping" draws at a time


@PARTITIONS.register("overlapping")
def overlapping(
    labels: Labels,
    n_nodes: int,
    shard_size: int,
    rng: np.random.Generator,
    *,
    samples: PositiveInt = 16,  # noqa: ARG001 - the shard size
    alpha: Annotated[float, Field(gt=0)] | None = None,
) -> NDArray[np.int32]:
    """Each node draws `samples` images from the whole set, with replacement.

    Labels come from the node's own class shares q ~ Dirichlet(alpha, .., alpha), or from the shares
    of the whole set if alpha is None; images are drawn uniformly from their class. This models
    networks with more devices than any data set has images. It takes 4 * n_nodes * samples bytes.
    """
    if alpha is None and (labels.ndim != 1 or labels.dtype.kind not in "iu"):
        return rng.integers(len(labels), size=(n_nodes, shard_size), dtype=np.int32)
    labels = classes_of(labels, "overlapping")
    order = np.argsort(labels, kind="stable").astype(np.int32)
    sizes = np.bincount(labels)
    first = np.cumsum(sizes) - sizes
    shards = np.empty((n_nodes, shard_size), dtype=np.int32)
    step = max(1, MAX_AT_ONCE // max(shard_size, len(sizes)))
    for start in range(0, n_nodes, step):
        part = shards[start : start + step]
        if alpha is None:
            part[:] = rng.integers(len(labels), size=part.shape)
            continue
        log_q, unit = _log_dirichlet(rng, alpha, (len(part), len(sizes)))
        log_q[:, sizes == 0] = -np.inf
        counts = rng.multinomial(shard_size, _shares(log_q, unit))
        classes = np.repeat(np.tile(np.arange(len(sizes)), len(part)), counts.ravel())
        place = (rng.random(len(classes)) * sizes[classes]).astype(np.int64)
        part[:] = order[first[classes] + place].reshape(part.shape)
    return shards


def _log_dirichlet(
    rng: np.random.Generator, alpha: float, n: int | tuple[int, int]
) -> tuple[NDArray[np.float64], float]:
    """Draw an unnormalised q ~ Dirichlet(alpha, ..) and return (unit * log q, unit), finite for any
    alpha by Gamma(a) = Gamma(a + 1) U^(1/a): log q may be too large for a float."""
    unit = min(alpha, 1.0)
    log_gamma, log_u = np.log(rng.standard_gamma(alpha + 1, n)), np.log(rng.random(n))
    return unit * log_gamma + unit / alpha * log_u, unit


def dirichlet_shares(rng: np.random.Generator, alpha: float, n: int) -> NDArray[np.float64]:
    """Draw q ~ Dirichlet(alpha, .., alpha), (n,), for any alpha."""
    return _shares(*_log_dirichlet(rng, alpha, n))


def _shares(log_q: NDArray[np.float64], unit: float) -> NDArray[np.float64]:
    """Normalise one or several draws of `_log_dirichlet`."""
    with np.errstate(over="ignore"):  # the result may be -inf, a share of zero
        shares = np.exp((log_q - log_q.max(-1, keepdims=True)) / unit)
    normalised: NDArray[np.float64] = shares / shares.sum(-1, keepdims=True)
    return normalised
