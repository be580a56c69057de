"""The messages of a run: the gossips of its rounds, from a dry run of the algorithm's steps, and
the links on which they send vectors."""

from __future__ import annotations

import functools
import itertools
import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from teleport_bench.algorithms import Algorithm, Rate, State
from teleport_bench.algorithms.base import BYTES_PER_PARAMETER, Communication, Fetched
from teleport_bench.core.seeds import BLOCK
from teleport_bench.native.tape import Buffers, is_built_in, remembered
from teleport_bench.spec.run import Run
from teleport_bench.spec.settings import build_algorithm
from teleport_bench.topologies import AnyTopology, RandomTopology
from teleport_bench.topologies.rounds import Block
from teleport_kernels import Mixing

Ints = NDArray[np.int64]

SOON = 3
"""The first round after which nearly all algorithms make the same calls."""


class Gossip(NamedTuple):
    """A mix, which sends rows to neighbours. along: one of `Algorithm.relays`, or W if None. size:
    the bytes of a row. compressed: whether `Round.compress` returned the rows. differences: whether
    it is a call of `Round.differences`."""

    along: str | None
    size: int
    compressed: bool
    differences: bool = False


Gossips = Sequence[Gossip]  # the gossips of one round


class Outline:
    """A `Round` for dry runs: its results are zeros, (rows, width).

    It lists the gossips of the present round, and the addresses of all tensors so far. Addresses
    are reused, so that their number is the largest number of tensors at a time. sizes: the bytes of
    a plain row, and of a compressed one. linear: as in `algorithms.base.Round`.
    """

    lr = Rate()
    uneven = False  # weights change no message

    def __init__(
        self,
        beta: float,
        rows: int = 1,
        width: int = 1,
        sizes: tuple[int, int] = (0, 0),
        *,
        linear: bool = False,
    ) -> None:
        self.beta, self.linear, self._sizes = beta, linear, sizes
        self._buffers = Buffers(rows, width)
        self.places: set[int] = set()

    def begin(self, t: int) -> None:
        """Begin round t."""
        self._t, self.asked = t, False
        self.gossips: list[Gossip] = []

    @property
    def t(self) -> int:
        self.asked = True
        return self._t

    def gradient(self, *_: object, **__: object) -> Tensor:
        taken = self._buffers.take()
        self.places.add(taken.data_ptr())
        return taken.zero_()

    sgd_step = combine = gradient

    def own(self, x: Tensor) -> Tensor:
        """Return a copy whose address is counted, or the tensor itself if it has another form."""
        alike = self.gradient()
        return alike.copy_(x) if (x.shape, x.dtype) == (alike.shape, alike.dtype) else x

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


def dry_run(run: Run, r: Outline) -> Iterator[tuple[Algorithm, State]]:
    """Yield the algorithm and its state before round 0, 1, .., computed with r.

    The algorithm is a new object, since the run's may keep values from round to round.
    """
    algorithm = build_algorithm(run.spec.algorithm)
    guarded = nullcontext if is_built_in(algorithm) else _same_random_numbers
    with guarded():
        state = algorithm.start(r.gradient(), momentum=run.spec.remembers)
    state = {name: r.own(x) for name, x in state.items()}
    for t in itertools.count():
        yield algorithm, state
        r.begin(t)
        with guarded():
            state = algorithm.step(state, r)


class Calls:
    """The gossips of each round of a run. n_params: None for the problem's. linear: as in
    `algorithms.base.Round`."""

    def __init__(self, run: Run, n_params: int | None = None, *, linear: bool = True) -> None:
        n_params = run.problem.n_params if n_params is None else n_params
        self._later = _gossips(run, n_params, linear and run.spec.optimizer["name"] == "sgd")
        self._made: list[Gossips] = []
        self._settled = False

    def of(self, t: int) -> Gossips:
        """Return the gossips of round t, in their order."""
        while len(self._made) <= t and not self._settled:
            made = next(self._later, None)
            self._settled = made is None
            self._made += [made] if made is not None else []
        return self._made[min(t, len(self._made) - 1)]

    def each(self, start: int, n: int, count: Callable[[Gossips], int]) -> Ints:
        """Return a count for each of the rounds start .. start + n - 1, (n,)."""
        last = self.of(start + n - 1)
        found = [count(gossips) for gossips in self._made[start : start + n]]
        return np.array(found + [count(last)] * (n - len(found)), dtype=np.int64)

    def always(self, count: Callable[[Gossips], int]) -> int | None:
        """Return a count if it is the same in all rounds, else None."""
        self.of(SOON + 1)
        found = {count(gossips) for gossips in self._made}
        return found.pop() if self._settled and len(found) == 1 else None

    def made_until(self, at: Ints) -> Ints:
        """Return the number of gossips in the first rounds, up to the given round."""
        if (each := self.always(len)) is not None:
            return each * at
        made: Ints = np.cumsum([0, *self.each(0, max(1, int(at.max(initial=0))), len)])[at]
        return made


def _gossips(run: Run, n_params: int, linear: bool) -> Iterator[Gossips]:
    """Yield the gossips of rounds, until all later rounds have the same ones.

    The calls of a step may depend on the round, the tensors in the state and attributes of the
    algorithm: steps are repeated until none of these changes. If a step fails on zeros,
    `Algorithm.vectors` gossips are assumed.
    """
    spec, vector, compressor = run.spec, BYTES_PER_PARAMETER * n_params, run.algorithm.compressor
    sizes = vector, compressor.size(n_params) if compressor else vector
    made = False
    for shape in ((1, 1), (spec.n_active, n_params)):  # some steps need more than one row
        r, before = Outline(spec.momentum, *shape, sizes, linear=linear), None
        try:
            for t, (algorithm, state) in enumerate(dry_run(run, r)):
                known = remembered(algorithm, built_in=is_built_in(algorithm)), [*state]
                if t:
                    made = True
                    yield r.gossips
                    if known == before and known[0] is not None and not r.asked:
                        return
                before = known
        except Exception:  # the user's own algorithm may raise anything
            if made:
                break
    yield [Gossip(None, sizes[1], compressor is not None)] * run.algorithm.vectors


def along_w(gossips: Gossips) -> int:
    """Return the bytes that are sent for each entry of W in a round with these gossips."""
    return sum(gossip.size for gossip in gossips if gossip.along is None)


def relayed(gossips: Gossips, relays: Mapping[str, Mixing]) -> int:
    """Return the bytes that are sent along `Algorithm.relays` in a round with these gossips."""
    return sum(
        gossip.size * entries_between(relays[gossip.along])
        for gossip in gossips
        if gossip.along is not None
    )


@functools.lru_cache(maxsize=1024)
def entries_between(W: Mixing) -> int:
    """Count the entries W[a, b], a != b: the messages of a gossip."""
    return int((W.rows != W.indices).sum())


@contextmanager
def _same_random_numbers() -> Iterator[None]:
    """Restore the global generators of Python and NumPy after this block."""
    of_python, of_numpy = random.getstate(), np.random.get_state()  # noqa: NPY002
    try:
        with torch.random.fork_rng(devices=[]):
            yield
    finally:
        random.setstate(of_python)
        np.random.set_state(of_numpy)  # noqa: NPY002


class Links(NamedTuple):
    """Links between tokens: an entry (a, b) of a sparse matrix means that token a needs vectors of
    b.

    rows, cols: (entries,), ascending. first: (k,), the first entry of each row. vectors:
    (entries,), the size of each message.
    """

    rows: Ints
    cols: Ints
    first: Ints
    vectors: Ints
    together: bool = False
    """Whether every token waits for all others, as in an all-reduce."""


class Phase(NamedTuple):
    """Simultaneous messages: for each entry (a, b), one from source[b] to target[a], if they
    differ."""

    links: Links
    source: Ints
    """(k,): the node that sends the messages of token b."""
    target: Ints
    """(k,): the node that receives messages for token a."""

    @property
    def senders(self) -> Ints:
        return self.source[self.links.cols]

    @property
    def receivers(self) -> Ints:
        return self.target[self.links.rows]


def links_of(mixing: Mixing, vectors: int = 1) -> Links:
    """Return the links of a matrix, whose messages all have the same size."""
    rows, cols = mixing.rows.numpy(), mixing.indices.numpy()
    return Links(rows, cols, mixing.indptr[:-1].numpy(), np.full_like(rows, vectors))


def with_carried(links: Links, more: int) -> Links:
    """Add to the diagonal: the messages of node b to the next holder of its own token."""
    if not more:
        return links
    return _sum_entries(links.rows, links.cols, links.vectors, len(links.first), more)


def join(parts: Sequence[tuple[Mixing, int]], n: int, vector: int) -> Links:
    """Join matrices on n tokens with these sizes of messages; each entry of the diagonal has one
    vector."""
    rows = [W.rows.numpy() for W, _ in parts]
    cols = [W.indices.numpy() for W, _ in parts]
    sizes = [(a != b) * size for a, b, (_, size) in zip(rows, cols, parts, strict=True)]
    none = np.zeros(0, dtype=np.int64)
    a, b, vectors = (np.concatenate([none, *each]) for each in (rows, cols, sizes))
    return _sum_entries(a, b, vectors, n, vector)


def _sum_entries(rows: Ints, cols: Ints, vectors: Ints, n: int, own: int) -> Links:
    """Return distinct entries with the sums of their vectors; `own` is added to the diagonal."""
    every = np.arange(n)
    entries, place = np.unique(
        np.concatenate([rows * n + cols, every * (n + 1)]), return_inverse=True
    )
    total = np.zeros_like(entries)
    np.add.at(total, place, np.concatenate([vectors, np.full(n, own)]))
    rows, cols = np.divmod(entries, n)
    return Links(rows, cols, np.searchsorted(rows, every), total)


def gossips_of(graphs: AnyTopology, vectors: int = 1) -> Callable[[int], Links]:
    """Return a function of t that lists the gossip of a round: a message of `vectors` for each
    entry of W."""
    if not isinstance(graphs, RandomTopology):
        return lambda t: links_of(graphs.mixing(t), vectors)

    @functools.lru_cache(maxsize=2)  # the next block's first fetch needs the last round of this one
    def drawn(number: int) -> tuple[Block, Ints]:
        block = graphs.draw(number)
        return block, block.rows

    def gossip(t: int) -> Links:
        (block, rows), i = drawn(t // BLOCK), t % BLOCK
        size = int(block.indptr[i, -1])
        parts = rows[i, :size], block.indices[i, :size], block.indptr[i, :-1]
        return Links(*parts, np.full(size, vectors))

    return gossip


class Traffic:
    """The messages of a run's rounds on a number of tokens.

    gossip: returns the links of the gossip of a round; they repeat after `period` rounds, if it is
    given. carried: size of a token that moves, including `vector` for its parameters. fused: as in
    `conditions.network.Network`.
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
        self.period, self.tokens, self.fused = period, tokens, fused
        every = np.arange(tokens)
        self._alone = Links(every, every, every, np.full_like(every, carried))
        self._gossips = functools.lru_cache(maxsize=period or 2)(gossip)
        self._fetched = functools.lru_cache(maxsize=period or 1)(
            lambda t: with_carried(self._gossips(t), carried - vector)
        )

    def gossip(self, t: int) -> Links:
        """Return the links of the gossip of round t."""
        return self._gossips(t % self.period if self.period else t)

    def fetch(self, t: int, before: Ints, holders: Ints) -> Phase:
        """Return the messages that move tokens; in the fused form they replace the last gossip."""
        if not self.fused:
            return Phase(self._alone, before, holders)
        earlier = (t - 1) % self.period if self.period else t - 1
        return Phase(self._fetched(earlier), before, holders)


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
) -> Ints:
    """Count the messages between nodes in rounds start, start + 1, .., (rounds,).

    holders: (rounds, k); before: (k,), the holders of round start - 1. attempts: (rounds, k), how
    often a token is sent until it arrives. vector: size of a parameter vector. gossips: number of
    mixes in each round. relayed: size of each round's messages along `Algorithm.relays`.

    "gossip": each token that moves sends `carried`, except in round 0, and each entry W[a, b],
    a != b, `vectors`, which may be given by round.
    "all_reduce": a ring all-reduce, 2 (n-1)/n vectors for each node, the least that any all-reduce
    sends (Patarasuk and Yuan 2009).
    "periodic": an all-reduce in the rounds that the topology names, a gossip in the others.
    "server": k vectors to the holders, except in round 0, and k back.
    """
    k, rounds = topology.size, np.arange(start, start + len(holders))
    reduced = 2 * (k - 1) * vector * np.broadcast_to(gossips, len(holders))
    if communication == "all_reduce":
        return reduced
    if communication == "server":
        return np.maximum(np.where(rounds > 0, 0, -k) + 2 * k * gossips, 0) * vector
    moves = holders != np.concatenate([before[None], holders[:-1]])
    teleport = np.where(rounds > 0, (attempts * moves).sum(1), 0)
    if isinstance(topology, RandomTopology):
        blocks = (topology.draw(b) for b in range(start // BLOCK, rounds[-1] // BLOCK + 1))
        counts = [(block.is_entry & (block.rows != block.indices)).sum(1) for block in blocks]
        entries = np.concatenate(counts)[start % BLOCK :][: len(holders)]
    else:
        entries = np.array([entries_between(W) for W in topology.mixings])[rounds % topology.period]
    gossip: Ints = relayed + carried * teleport + vectors * entries
    if communication == "gossip" or isinstance(topology, RandomTopology):
        return gossip
    return np.where(np.isin(rounds % topology.period, [*topology.reduced]), reduced, gossip)
