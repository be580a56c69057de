"""Counts the messages of a run, without training anything.

A dry run of the algorithm's steps on zeros shows which gossips each round has. The topology and the
active nodes then give the links on which they send.
"""

from __future__ import annotations

import functools
import itertools
import random
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from teleport_bench.algorithms import Algorithm, Rate, State
from teleport_bench.algorithms.base import Communication, Fetched
from teleport_bench.core.earlier_names import keep_earlier_names
from teleport_bench.core.seeds import BLOCK
from teleport_bench.native.tape import Buffers, is_built_in, python_state
from teleport_bench.spec.components import build_algorithm
from teleport_bench.spec.run import Run
from teleport_bench.topologies import AnyTopology, RandomTopology
from teleport_bench.topologies.means import Mean, RandomMeans
from teleport_bench.topologies.rounds import Block
from teleport_kernels import Mixing

Ints = NDArray[np.int64]

STEADY_ROUND = 3
"""The round from which nearly all algorithms make the same calls in every round."""


class Gossip(NamedTuple):
    """One call of `Round.mix`, `sgd_mix` or `differences`, which sends vectors to neighbours."""

    along: str | None
    """The name of the extra matrix (from `Algorithm.relays`) that it uses; None for the mixing
    matrix W.
    """

    size: int
    """The size of one message in bytes."""

    compressed: bool
    """Whether the messages are compressed."""

    differences: bool = False
    """Whether it is a call of `Round.differences`."""


Gossips = Sequence[Gossip]  # the gossips of one round


class DryRound:
    """A stand-in for `Round` that computes nothing, but notes which messages a step sends.

    Args:
        beta: The run's momentum.
        rows: The first dimension of each tensor that it returns.
        width: Their second dimension.
        sizes: The bytes of a plain vector and of a compressed one.
        linear: The value of `Round.linear`.

    Attributes:
        gossips: The gossips of the current round.
        read_round_number: Whether the step has read `t` in the current round.
        places: The addresses of all tensors so far. Freed ones are reused, so their number is the
            largest number of tensors that were alive at once.
    """

    lr = Rate()
    uneven = False  # the nodes' weights in the objective do not affect the messages
    nesterov = False  # nor does the kind of momentum

    def __init__(
        self,
        beta: float,
        rows: int = 1,
        width: int = 1,
        sizes: tuple[int, int] = (0, 0),
        *,
        linear: bool = False,
    ) -> None:
        self.beta = beta
        self.linear = linear
        self._sizes = sizes
        self._buffers = Buffers(rows, width)
        self.places: set[int] = set()

    def begin(self, t: int) -> None:
        """Begin round t."""
        self._t = t
        self.read_round_number = False
        self.gossips: list[Gossip] = []

    @property
    def t(self) -> int:
        self.read_round_number = True
        return self._t

    def gradient(self, *_: object, **__: object) -> Tensor:
        buffer = self._buffers.take()
        self.places.add(buffer.data_ptr())
        return buffer.zero_()

    # these also send nothing, and return a new tensor
    sgd_step = gradient
    combine = gradient

    def own(self, x: Tensor) -> Tensor:
        """Copy x into a buffer of this object, so that it counts towards the step's memory.

        A tensor of another shape or dtype is returned as it is.
        """
        buffer = self.gradient()
        return buffer.copy_(x) if (x.shape, x.dtype) == (buffer.shape, buffer.dtype) else x

    def compress(self, *_: object, **__: object) -> Tensor:
        compressed = self.gradient()
        compressed.is_compressed = True  # type: ignore[attr-defined]
        return compressed

    def mix(
        self, x: Tensor, direction: Tensor | None = None, *, along: str | None = None
    ) -> Tensor:
        compressed = direction is None and hasattr(x, "is_compressed")
        self.gossips.append(Gossip(along, self._sizes[compressed], compressed))
        return self.gradient()

    def differences(self, x: Tensor, *, along: str | None = None) -> Tensor:
        result = self.mix(x, along=along)
        self.gossips[-1] = self.gossips[-1]._replace(differences=True)
        return result

    def sgd_mix(
        self, x: Tensor, grad: Tensor, _: Tensor | None, *, along: str | None = None
    ) -> Tensor:
        return self.mix(x, grad, along=along)

    def fetch(self, state: Fetched) -> Fetched:
        return state

    def unweighted(self, grad: Tensor) -> Tensor:
        return grad

    def weighted(self, x: Tensor, y: Tensor) -> Tensor:
        return y

    def decayed(self, grad: Tensor, x: Tensor) -> Tensor:
        return grad


def dry_run(run: Run, r: DryRound) -> Iterator[tuple[Algorithm, State]]:
    """Call the `step` of a run's algorithm on tensors of zeros, round after round, forever.

    It uses a new instance of the algorithm, since an instance may keep values between rounds.

    Args:
        run: The run whose algorithm is stepped.
        r: Stands in for the engine, and records each round.

    Yields:
        The algorithm and its state before round 0, 1, and so on.
    """
    algorithm = build_algorithm(run.spec.algorithm)
    guarded = nullcontext if is_built_in(algorithm) else _preserve_random_state
    with guarded():
        state = algorithm.start(r.gradient(), momentum=run.spec.has_optimizer_state)
    state = {name: r.own(x) for name, x in state.items()}
    for t in itertools.count():
        yield algorithm, state
        r.begin(t)
        with guarded():
            state = algorithm.step(state, r)


class GossipsByRound:
    """Finds out which gossips each round of a run has, by stepping the algorithm on zeros.

    Args:
        run: The run.
        n_params: The number of parameters. By default that of the run's problem, which is then
            built.
        linear: The value of `Round.linear` if the optimiser is SGD. For others it is False.
    """

    def __init__(self, run: Run, n_params: int | None = None, *, linear: bool = True) -> None:
        n_params = run.problem.n_params if n_params is None else n_params
        self._next_rounds = _trace_gossips(
            run, n_params, linear and run.spec.optimizer["name"] == "sgd"
        )
        self._rounds: list[Gossips] = []
        self._settled = False  # whether all later rounds repeat the last of `_rounds`

    def of(self, t: int) -> Gossips:
        """Return the gossips of round t, in their order."""
        while len(self._rounds) <= t and not self._settled:
            gossips = next(self._next_rounds, None)
            if gossips is None:
                self._settled = True
            else:
                self._rounds.append(gossips)
        return self._rounds[min(t, len(self._rounds) - 1)]

    def each(self, start: int, n: int, count: Callable[[Gossips], int]) -> Ints:
        """Apply a function to the gossips of consecutive rounds.

        Args:
            start: The first round.
            n: The number of rounds.
            count: Maps the gossips of a round to an integer, as `len` or `along_w` do.

        Returns:
            Its value for each round, (n,).
        """
        last = self.of(start + n - 1)
        counts = [count(gossips) for gossips in self._rounds[start : start + n]]
        return np.array(counts + [count(last)] * (n - len(counts)), dtype=np.int64)

    def always(self, count: Callable[[Gossips], int]) -> int | None:
        """Return `count(gossips)` if it is the same in every round; otherwise None."""
        self.of(STEADY_ROUND + 1)
        counts = {count(gossips) for gossips in self._rounds}
        return counts.pop() if self._settled and len(counts) == 1 else None

    def count_until(self, at: Ints) -> Ints:
        """Return the total number of gossips after each number of rounds in `at`."""
        per_round = self.always(len)
        if per_round is not None:
            return per_round * at
        n_rounds = max(1, int(at.max(initial=0)))
        totals: Ints = np.cumsum([0, *self.each(0, n_rounds, len)])[at]
        return totals


def _trace_gossips(run: Run, n_params: int, linear: bool) -> Iterator[Gossips]:
    """Yield the gossips of each round, and stop when all later rounds repeat the last one.

    The calls of a step may depend on the round, the keys of the state and attributes of the
    algorithm, so steps are repeated until none of these matters or changes. If a step fails on
    zeros, `Algorithm.vectors` gossips are assumed.
    """
    spec = run.spec
    compressor = run.algorithm.compressor
    plain_size = spec.dtype.itemsize * n_params
    compressed_size = compressor.size(n_params) if compressor else plain_size
    has_yielded = False
    # some algorithms fail on a single model with a single parameter
    for shape in ((1, 1), (spec.n_active, n_params)):
        r = DryRound(spec.momentum, *shape, (plain_size, compressed_size), linear=linear)
        previous = None
        try:
            for t, (algorithm, state) in enumerate(dry_run(run, r)):
                attributes = python_state(algorithm, built_in=is_built_in(algorithm))
                current = (attributes, list(state))
                if t:
                    has_yielded = True
                    yield r.gossips
                    if current == previous and attributes is not None and not r.read_round_number:
                        return
                previous = current
        except Exception:  # the user's own algorithm may raise anything
            if has_yielded:
                break
    yield [Gossip(None, compressed_size, compressor is not None)] * run.algorithm.vectors


def along_w(gossips: Gossips) -> int:
    """Return the bytes that these gossips send over each link of the mixing matrix W."""
    return sum(gossip.size for gossip in gossips if gossip.along is None)


def relayed_bytes(gossips: Gossips, relays: Mapping[str, Mixing]) -> int:
    """Return the total bytes that these gossips send with an algorithm's extra matrices.

    These are the matrices other than W, such as those of RelaySGD's tree.
    """
    return sum(
        gossip.size * entries_between(relays[gossip.along])
        for gossip in gossips
        if gossip.along is not None
    )


@functools.lru_cache(maxsize=1024)
def entries_between(W: Mixing) -> int:
    """Count the entries W[a, b], a != b: the messages of a gossip."""
    if isinstance(W, Mean):
        return W.nnz - len(W.among)
    return int((W.rows != W.indices).sum())


_RANDOM_STATE_LOCK = threading.RLock()
"""Lets one thread at a time save and restore the global generators. Two that read torch's state at
once can deadlock: one holds the generator's mutex and waits for the GIL, which the other has.
"""


@contextmanager
def _preserve_random_state() -> Iterator[None]:
    """Restore the global generators of Python, NumPy and torch after this block."""
    with _RANDOM_STATE_LOCK:
        state_of_python = random.getstate()
        state_of_numpy = np.random.get_state()  # noqa: NPY002
        try:
            with torch.random.fork_rng(devices=[]):
                yield
        finally:
            random.setstate(state_of_python)
            np.random.set_state(state_of_numpy)  # noqa: NPY002


class Links(NamedTuple):
    """Messages between k models, as a sparse matrix: entry (a, b) is a message from b to a."""

    rows: Ints
    """The receiving model of each entry, ascending, (entries,)."""

    cols: Ints
    """The sending model of each entry, ascending within a row, (entries,)."""

    first: Ints
    """The index of the first entry of each row, (k,)."""

    vectors: Ints
    """The size of each message in the caller's unit, vectors or bytes, (entries,)."""

    together: bool = False
    """Whether every model waits for all others, as in an all-reduce."""


class Phase(NamedTuple):
    """A set of messages between nodes that are sent at the same time, such as one gossip.

    Entry (a, b) of the links is sent from node source[b] to node target[a], unless they are equal.
    """

    links: Links
    """The messages, between models."""

    source: Ints
    """The node that sends the messages of each model, (k,)."""

    target: Ints
    """The node that receives the messages for each model, (k,)."""

    @property
    def senders(self) -> Ints:
        """The sending node of each entry."""
        return self.source[self.links.cols]

    @property
    def receivers(self) -> Ints:
        """The receiving node of each entry."""
        return self.target[self.links.rows]


def links_of(mixing: Mixing, vectors: int = 1) -> Links:
    """Return the links of a matrix, whose messages all have the same size."""
    rows = mixing.rows.numpy()
    cols = mixing.indices.numpy()
    return Links(rows, cols, mixing.indptr[:-1].numpy(), np.full_like(rows, vectors))


def with_carried(links: Links, more: int) -> Links:
    """Add `more` to the size of the message with which each model moves to its next node.

    These messages are the diagonal of `links`. The addition is the optimiser's state.
    """
    if not more:
        return links
    return _sum_entries(links.rows, links.cols, links.vectors, len(links.first), more)


def join(parts: Sequence[tuple[Mixing, int]], n: int, vector: int) -> Links:
    """Merge the messages of several gossips into one phase.

    Args:
        parts: The matrix of each gossip, with the size of its messages.
        n: The number of models.
        vector: The size of a parameter vector, which is the size of each diagonal entry.

    Returns:
        One link for each pair of models, with the total size of its messages.
    """
    empty = np.zeros(0, dtype=np.int64)  # there may be no parts
    rows = np.concatenate([empty, *(W.rows.numpy() for W, _ in parts)])
    cols = np.concatenate([empty, *(W.indices.numpy() for W, _ in parts)])
    sizes = np.concatenate([empty, *(np.full(W.nnz, size) for W, size in parts)])
    return _sum_entries(rows, cols, (rows != cols) * sizes, n, vector)


def _sum_entries(rows: Ints, cols: Ints, vectors: Ints, n: int, diagonal: int) -> Links:
    """Merge equal entries by adding their sizes, and add `diagonal` to each diagonal entry."""
    tokens = np.arange(n)
    entries, position = np.unique(
        np.concatenate([rows * n + cols, tokens * (n + 1)]), return_inverse=True
    )
    total = np.zeros_like(entries)
    np.add.at(total, position, np.concatenate([vectors, np.full(n, diagonal)]))
    rows, cols = np.divmod(entries, n)
    return Links(rows, cols, np.searchsorted(rows, tokens), total)


def gossips_of(graphs: AnyTopology, vectors: int = 1) -> Callable[[int], Links]:
    """Return a function from a round t to the links of W^(t), each with the size `vectors`."""
    if isinstance(graphs, RandomMeans) or not isinstance(graphs, RandomTopology):
        return lambda t: links_of(graphs.mixing(t), vectors)

    # two blocks of 64 rounds, since the first round of one needs the last round of the one before
    @functools.lru_cache(maxsize=2)
    def draw_block(number: int) -> tuple[Block, Ints]:
        block = graphs.draw(number)
        return block, block.rows

    def gossip(t: int) -> Links:
        block, rows = draw_block(t // BLOCK)
        i = t % BLOCK
        size = int(block.indptr[i, -1])
        cols = block.indices[i, :size]
        return Links(rows[i, :size], cols, block.indptr[i, :-1], np.full(size, vectors))

    return gossip


class Traffic:
    """The messages in each round of a run: those of its gossip, and those of its teleport.

    Args:
        gossip: Returns the links of the gossip of a round, given its number.
        period: The number of rounds after which these links repeat, or None.
        tokens: The number of models.
        carried: The size of a model that moves, including its parameters.
        vector: The size of the parameters alone.
        fused: Whether a teleport also carries the previous round's gossip; see `Network.form`.
    """

    def __init__(
        self,
        gossip: Callable[[int], Links],
        period: int | None,
        tokens: int,
        carried: int = 1,
        vector: int = 1,
        *,
        fused: bool,
    ) -> None:
        self.period = period
        self.tokens = tokens
        self.fused = fused
        diagonal = np.arange(tokens)
        self._teleport_links = Links(diagonal, diagonal, diagonal, np.full_like(diagonal, carried))
        self._gossips = functools.lru_cache(maxsize=period or 2)(gossip)
        self._fused_links = functools.lru_cache(maxsize=period or 1)(
            lambda t: with_carried(self._gossips(t), carried - vector)
        )

    def gossip(self, t: int) -> Links:
        """Return the links of the gossip of round t."""
        return self._gossips(t % self.period if self.period else t)

    def fetch(self, t: int, before: Ints, holders: Ints) -> Phase:
        """Return the messages that move the models to their new nodes.

        Args:
            t: The number of the round.
            before: The node that holds each model in round t - 1, (k,).
            holders: The node that holds each model in round t, (k,).

        Returns:
            The teleports. In the fused form they include the gossip of round t - 1.
        """
        if not self.fused:
            return Phase(self._teleport_links, before, holders)
        earlier = (t - 1) % self.period if self.period else t - 1
        return Phase(self._fused_links(earlier), before, holders)


def sent(
    communication: Communication,
    topology: AnyTopology,
    holders: Ints,
    before: Ints,
    start: int,
    *,
    vectors: Ints | int = 1,
    carried: int = 1,
    attempts: Ints | int = 1,
    vector: int = 1,
    gossips: Ints | int = 1,
    relayed: Ints | int = 0,
    clients: int | None = None,
) -> Ints:
    """Add up the sizes of the messages between nodes, in each of some consecutive rounds.

    What a round sends depends on `communication`:

    - "gossip": one message for each nonzero W[a, b] with a != b, and, except in round 0, one for
    each model that moves to another node.
    - "all_reduce": a ring all-reduce sends 2 (n-1)/n vectors for each node, the least that any
    all-reduce sends (Patarasuk and Yuan 2009).
    - "periodic": an all-reduce in the rounds of `Topology.reduced`, and a gossip in the others.
    - "server": k vectors go to the active nodes, except in round 0, and k come back.

    All sizes have one unit: vectors by default, or bytes if the caller passes bytes.

    Args:
        communication: How the algorithm sends vectors.
        topology: The mixing matrices.
        holders: The node that holds each model in each round, (rounds, k).
        before: The active nodes in round start - 1, (k,).
        start: The number of the first round.
        vectors: The size sent along one edge in a round: one number, or one for each round.
        carried: The size of a model that moves.
        attempts: How often each model is sent until it arrives: one number, or (rounds, k).
        vector: The size of a parameter vector, for all-reduces and the messages of a server.
        gossips: The number of mixes: one number, or one for each round.
        relayed: The size of all messages along `Algorithm.relays`: one number, or one for each
            round.
        clients: The number of nodes that exchange messages with a server, if not all k do.

    Returns:
        The total size of each round's messages, (rounds,).
    """
    k = topology.size
    rounds = np.arange(start, start + len(holders))
    all_reduce = 2 * (k - 1) * vector * np.broadcast_to(gossips, len(holders))
    if communication == "all_reduce":
        return all_reduce
    if communication == "server":
        k = clients or k
        not_sent = np.where(rounds > 0, 0, k)  # in round 0 the nodes already have the model
        return np.maximum(2 * k * gossips - not_sent, 0) * vector
    # A model is teleported if its node differs from that of the round before.
    moves = holders != np.concatenate([before[None], holders[:-1]])
    n_teleports = np.where(rounds > 0, (attempts * moves).sum(1), 0)
    # Each entry of W off the diagonal is one message.
    if isinstance(topology, RandomMeans):
        entries = np.array([entries_between(topology.mixing(t)) for t in rounds.tolist()])
    elif isinstance(topology, RandomTopology):
        blocks = (topology.draw(b) for b in range(start // BLOCK, rounds[-1] // BLOCK + 1))
        counts = [(block.is_entry & (block.rows != block.indices)).sum(1) for block in blocks]
        entries = np.concatenate(counts)[start % BLOCK :][: len(holders)]
    else:
        entries = np.array([entries_between(W) for W in topology.mixings])[rounds % topology.period]
    gossip: Ints = relayed + carried * n_teleports + vectors * entries
    if communication == "gossip" or isinstance(topology, RandomTopology):
        return gossip
    return np.where(np.isin(rounds % topology.period, [*topology.reduced]), all_reduce, gossip)


keep_earlier_names(__name__)
