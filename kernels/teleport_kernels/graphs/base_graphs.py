"""Sequences of graphs that reach exact consensus in finitely many rounds.

These are the hyper-hypercube, the simple base-(k+1) graph and the base-(k+1) graph of Takezawa et
al. 2023. A round is a list of `Entries` of its mixing matrix, which together cover all nodes.

The constructions run on several equally large *groups* of nodes side by side, given as an array of
node numbers, (groups, nodes of a group). The simple base graph cuts each group into *blocks*, one
for each nonzero digit of its size in base k + 1, and each block into equal *parts*. In base 3, for
example, 22 nodes form a block with two parts of 9 nodes, a block of 3 nodes, and a single node.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from numbers import Integral

import numpy as np
from numpy.typing import NDArray

from teleport_kernels.graphs.checks import GraphError, check_entries
from teleport_kernels.mixing import Mixing

type Nodes = NDArray[np.int64]
type Entries = tuple[Nodes, Nodes, NDArray[np.float64]]
"""Some entries of a mixing matrix, as three arrays: their rows, columns and weights."""


def hyper_hypercube(n: int, *, degree: int = 1) -> list[Mixing]:
    """Algorithm 1: in each round, the nodes that differ in one digit of a mixed radix average."""
    _check_degree(degree)
    factors, rest = _factorize(n, degree)
    if rest > 1:
        prime = next(p for p in itertools.count(2) if rest % p == 0)
        raise GraphError(
            f"a hyper-hypercube of degree {degree} needs a number of nodes without prime factors "
            f"above {degree + 1}, got {n}, a multiple of {prime}: use the topology 'base', "
            "which works for any number"
        )
    return _build_matrices(_hypercube_rounds(np.arange(n)[None], factors))


def simple_base(n: int, *, degree: int = 1) -> list[Mixing]:
    """Algorithm 2: each block averages within itself, and passes its average on to later ones."""
    _check_degree(degree)
    return _build_matrices(_simple_base_rounds(np.arange(n)[None], degree))


def base(n: int, *, degree: int = 1) -> list[Mixing]:
    """Algorithm 3: simple base graphs within groups, and then hyper-hypercubes across them."""
    _check_degree(degree)
    factors, rest = _factorize(n, degree)
    groups = np.arange(n).reshape(-1, rest)
    in_groups = _simple_base_rounds(groups, degree) + _hypercube_rounds(groups.T, factors)
    as_one_group = _simple_base_rounds(groups.reshape(1, -1), degree)
    return _build_matrices(min(in_groups, as_one_group, key=len))


def _check_degree(degree: object) -> None:
    if not isinstance(degree, Integral) or int(degree) < 1:
        raise GraphError(f"degree must be an integer of at least 1, got {degree!r}")


def _build_matrices(rounds: Sequence[Sequence[Entries]]) -> list[Mixing]:
    """Make one matrix for each round; a single node has no rounds and keeps its value."""
    mixings = []
    for parts in rounds:
        row, col, weight = map(np.concatenate, zip(*parts, strict=True))
        mixings.append(Mixing.from_edges(int(row.max()) + 1, row, col, weight))
    return mixings or [Mixing.identity(1)]


def _factorize(n: int, degree: int) -> tuple[list[int], int]:
    """Return the factors of n from 2 to degree + 1, as large as possible, and the rest of n."""
    factors = []
    for m in range(min(degree + 1, n), 1, -1):
        while n % m == 0:
            factors.append(m)
            n //= m
    return factors[::-1], n


def _average_groups(groups: Nodes) -> Entries:
    """Return the matrix entries with which the nodes of each group average among themselves."""
    size = groups.shape[1]
    check_entries(groups.size, groups.size * size)
    col = np.repeat(groups, size, axis=0).ravel()
    return np.repeat(groups, size), col, np.full(col.size, 1 / size)


def _hypercube_rounds(groups: Nodes, factors: Sequence[int]) -> list[list[Entries]]:
    """Return the rounds of a hyper-hypercube on each group, given the factors of its size."""
    rounds = []
    stride = 1
    for factor in factors:
        # each clique has the nodes that differ only in this digit
        cliques = groups.reshape(-1, factor, stride).swapaxes(1, 2).reshape(-1, factor)
        rounds.append([_average_groups(cliques)])
        stride *= factor
    return rounds


def _simple_base_rounds(groups: Nodes, degree: int) -> list[list[Entries]]:
    """Return the rounds of the simple base graph on every group."""
    factors, rest = _factorize(groups.shape[1], degree)
    if rest == 1:
        return _hypercube_rounds(groups, factors)
    blocks = _cut_into_blocks(groups, degree + 1)
    last = len(blocks) - 1
    # First each block averages as a whole. Then the blocks take turns as the source, which passes
    # its average on to all later ones. After its turn, each part of a block averages on its own,
    # except that a block whose parts are single nodes averages as a whole.
    before_turn = [_hypercube_rounds(b, _factorize(b[0].size, degree)[0]) for b in blocks]
    after_turn = [
        _hypercube_rounds(b, _factorize(max(b.shape[2], len(b[0])), degree)[0]) for b in blocks
    ]
    rounds = []
    for t in range(len(before_turn[0]) + 1 + len(after_turn[0])):
        source = t - len(before_turn[0])
        parts: list[Entries] = []
        for i, block in enumerate(blocks):
            first_after_turn = min(i + 1, last)
            if source < 0:
                parts += _cyclic_round(before_turn[i], t, block)
            elif source >= first_after_turn:
                parts += _cyclic_round(after_turn[i], source - first_after_turn, block)
            elif source == i:
                later = [b.reshape(len(groups), -1) for b in reversed(blocks[i + 1 :])]
                parts += _pass_average_on(block, np.concatenate(later, axis=1), degree)
        rounds.append(parts)
    return rounds


def _cut_into_blocks(groups: Nodes, radix: int) -> list[Nodes]:
    """Cut each group of nodes into blocks, one for each nonzero digit of the group's size.

    Args:
        groups: Node numbers, (groups, nodes of a group).
        radix: The base in which the size is written.

    Returns:
        The blocks, largest first, each (groups, parts, nodes of a part). A digit 2 at the place of
        value 9, for example, gives a block with two parts of 9 nodes.
    """
    size = groups.shape[1]
    start = 0
    blocks = []
    powers = itertools.takewhile(lambda p: p <= size, (radix**e for e in itertools.count()))
    for power in reversed(list(powers)):
        digit = (size - start) // power
        if digit:
            end = start + digit * power
            blocks.append(groups[:, start:end].reshape(-1, digit, power))
            start = end
    return blocks


def _cyclic_round(rounds: Sequence[Sequence[Entries]], i: int, block: Nodes) -> Sequence[Entries]:
    """Return round i of the repeating sequence of rounds in which some nodes average.

    If the sequence is empty, as for single nodes, each node of `block` keeps its value.
    """
    return rounds[i % len(rounds)] if rounds else [_average_groups(block.reshape(-1, 1))]


def _pass_average_on(block: Nodes, later: Nodes, degree: int) -> list[Entries]:
    """Build the round of a simple base graph in which a set of nodes shares its average.

    The nodes of `block` have already averaged among themselves, and are divided into parts of equal
    size. Each node of `later` exchanges with one node of every part. Afterwards the mean of the
    later nodes equals the mean over both sets. The nodes of `block` that have no such partner
    average in small cliques.

    Args:
        block: Node numbers, (groups, parts, nodes of a part). The groups are independent copies of
            the construction.
        later: The nodes that have not had their turn yet, (groups, nodes); fewer than in one part.
        degree: The largest number of neighbours of a node.

    Returns:
        The entries of the round's mixing matrix for both sets of nodes.
    """
    _, n_parts, part_size = block.shape
    n_later = later.shape[1]
    # The last nodes of each part of the block are paired with the later nodes.
    partners = block[:, :, ::-1][:, :, :n_later]
    others = block[:, :, :-n_later].reshape(len(block), -1)
    # With this mixing weight, the mean of the later nodes becomes that of the block and the later
    # nodes together.
    weight = n_parts * part_size / (n_parts * (n_parts * part_size + n_later))

    later_ends = np.broadcast_to(later[:, None], partners.shape).ravel()
    block_ends = partners.ravel()
    link_weights = np.full(block_ends.size, weight)
    diagonal = np.concatenate([block_ends, later.ravel()])
    self_weights = np.repeat([1 - weight, 1 - n_parts * weight], [block_ends.size, later.size])

    # The unpaired nodes of the block average in groups of at most degree + 1.
    n_in_full_cliques = others.shape[1] // (degree + 1) * (degree + 1)
    entries = [
        (later_ends, block_ends, link_weights),
        (block_ends, later_ends, link_weights),
        (diagonal, diagonal, self_weights),
        _average_groups(others[:, :n_in_full_cliques].reshape(-1, degree + 1)),
    ]
    if n_in_full_cliques < others.shape[1]:
        entries.append(_average_groups(others[:, n_in_full_cliques:]))
    return entries
