"""Named random streams, and the sampling of active nodes.

A stream's numbers depend only on the run's seed, the stream's name and its keyword arguments, so a
run draws the same numbers alone or batched with others. Random choices are drawn on the CPU,
`BLOCK` rounds at a time, and are therefore the same on every device.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable
from typing import Any, Literal

import numpy as np
from numpy.random.bit_generator import ISeedSequence
from numpy.typing import NDArray

BLOCK = 64  # rounds whose random choices are drawn together, from one stream


def seed_for(base: int, stream: str, **names: int | str) -> int:
    """Derive the seed of a named stream.

    Args:
        base: The seed of the run.
        stream: What the numbers are for, such as "active".
        **names: Everything else that the stream depends on, such as `nodes=8` or `block=0`.

    Returns:
        A 128-bit hash of the arguments.
    """
    text = json.dumps([base, stream, names], sort_keys=True)
    digest = hashlib.blake2b(text.encode(), digest_size=16).digest()
    return int.from_bytes(digest, "little")


def generator(base: int, stream: str, **names: int | str) -> np.random.Generator:
    """Create a NumPy Philox generator for a named stream; the arguments are those of `seed_for`."""
    key = _Key(seed_for(base, stream, **names))
    return np.random.Generator(np.random.Philox(key))  # type: ignore[arg-type]  # not in its stubs


class _Key(ISeedSequence):
    """A seed sequence that hands a fixed key to Philox.

    `Philox(key=...)` gives the same generator, but takes four times as long, because it first asks
    the operating system for entropy.
    """

    def __init__(self, key: int) -> None:
        self._key = key

    def generate_state(self, n_words: int, dtype: Any = np.uint32) -> NDArray[Any]:
        """Return the halves of the key, the low half first; Philox requests two 64-bit words."""
        assert (n_words, dtype) == (2, np.uint64)
        return np.array([self._key & 2**64 - 1, self._key >> 64], dtype)


def by_step(
    draw: Callable[[np.random.Generator], NDArray[Any]],
    steps: int,
    base: int,
    stream: str,
    **names: int | str,
) -> NDArray[Any]:
    """Draw random choices for every local step of several rounds.

    Each local step has a separate stream. Step 0 uses the same stream as an algorithm with one step
    per round, so the two can be compared on equal batches.

    Args:
        draw: Takes a generator and returns one step's choices for all rounds, shape (rounds, ...).
        steps: The number of local steps per round.
        base: The seed of the run.
        stream: The name of the stream.
        **names: Everything else that the stream depends on.

    Returns:
        An array of shape (rounds * steps, ...), ordered by round and then by step.
    """
    first = draw(generator(base, stream, **names))
    if steps == 1:
        return first
    others = [draw(generator(base, stream, step=step, **names)) for step in range(1, steps)]
    stacked = np.stack([first, *others], axis=1)
    return stacked.reshape(-1, *first.shape[1:])


def sample_distinct(rng: np.random.Generator, n: int, k: int, rounds: int) -> NDArray[np.int64]:
    """Sample k of n nodes without replacement for each round, in O(k) time per round.

    Args:
        rng: The generator to draw from.
        n: The number of nodes.
        k: The number of nodes to draw per round.
        rounds: The number of rounds.

    Returns:
        Node indices of shape (rounds, k), in random order within each round.
    """
    if n <= 16 * k:
        return rng.permuted(np.tile(np.arange(n), (rounds, 1)), axis=1)[:, :k]
    # With k much smaller than n, duplicates are rare: draw with replacement, and redraw those.
    drawn = rng.integers(n, size=(rounds, k))
    ordered = np.sort(drawn, axis=1)
    has_duplicate = (ordered[:, 1:] == ordered[:, :-1]).any(1)
    for t in np.flatnonzero(has_duplicate):
        row = drawn[t]
        taken: set[int] = set()
        for token, node in enumerate(row.tolist()):
            while node in taken:
                node = int(rng.integers(n))
            taken.add(node)
            row[token] = node
    return drawn


def draw_holders(
    activation: Literal["all", "uniform"],
    seed: int,
    n_nodes: int,
    n_active: int,
    block: int,
    share: tuple[int, int] | None = None,
    absence: NDArray[np.int32] | None = None,
) -> NDArray[np.int64]:
    """Draw the node that holds each token (model) in each round of a block.

    Args:
        activation: "all" keeps token a at node a; "uniform" samples distinct nodes in every round.
        seed: The seed of the run.
        n_nodes: The number of nodes, n.
        n_active: The number of tokens, k.
        block: The index of the block of `BLOCK` rounds.
        share: A pair (first, among), to sample `among` nodes and use k of them from position
            `first` on. Runs with disjoint positions never use the same node in a round.
        absence: The number of rounds until each node is back, shape (period, n). If given, only
            nodes that are present (0) are sampled.

    Returns:
        Node indices of shape (BLOCK, k).
    """
    if activation == "all":
        return np.broadcast_to(np.arange(n_active), (BLOCK, n_active))
    first, among = share or (0, n_active)
    rng = generator(seed, "active", nodes=n_nodes, active=among, block=block)
    if absence is None:
        drawn = sample_distinct(rng, n_nodes, among, BLOCK)
    else:
        rounds = np.arange(block * BLOCK, (block + 1) * BLOCK) % len(absence)
        drawn = np.stack([_sample_present(rng, absence[t], among) for t in rounds])
    return drawn[:, first : first + n_active]


def _sample_present(
    rng: np.random.Generator, absence: NDArray[np.int32], k: int
) -> NDArray[np.int64]:
    """Sample k present nodes; if too few are present, shuffle the k that return soonest."""
    present: NDArray[np.int64] = np.flatnonzero(absence == 0)
    if len(present) < k:
        present = np.argsort(absence, kind="stable")[:k]
    drawn: NDArray[np.int64] = present[sample_distinct(rng, len(present), k, 1)[0]]
    return drawn
