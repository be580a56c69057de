"""The calls of `r` that cost something, for one round and for all rounds of a run."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from teleport_bench.steps.flow import Flow, as_lists

STEADY_ROUND = 3
"""The round from which nearly all algorithms make the same calls in every round."""

EARLIER_ROUND = -1
"""The `Gossip.compression` of a tensor that was compressed before this round."""


class Gossip(NamedTuple):
    """One call of `Round.mix`, `sgd_mix`, `differences`, `neighbours` or `mean`."""

    along: str | None
    """The name of its matrix in `Algorithm.relays`; None for the mixing matrix W."""

    size: int
    """The bytes of one message."""

    compressed: bool
    """Whether the messages are compressed."""

    differences: bool = False
    """Whether it is a call of `Round.differences`."""

    phase: int | None = 0
    """Its phase of the round, from 0: later than that of every message on which its content
    depends. None if its matrix has no links, so that nothing is sent.
    """

    width: int | None = None
    """The number of values in a message; None for as many as the model has parameters."""

    is_mean: bool = False
    """Whether it is a call of `Round.mean`, which does not use the graph."""

    compression: int = 0
    """If it is compressed: by which of the round's calls of `Round.compress`, from 0."""

    senders: str | None = None
    """If only some models are sent: a bit for each, as hex digits. Missing bits are 0."""

    def sending(self, n_models: int) -> NDArray[np.bool_]:
        """Return whether each model is sent, (models,)."""
        if self.senders is None:
            return np.ones(n_models, dtype=bool)
        packed = bytes.fromhex(self.senders).ljust(n_models // 8 + 1, b"\0")
        return np.unpackbits(np.frombuffer(packed, np.uint8), count=n_models).astype(bool)


def as_bits(senders: NDArray[np.bool_]) -> str:
    """Return `Gossip.senders`, given whether each model is sent."""
    return np.packbits(senders).tobytes().hex()


class RoundCalls(NamedTuple):
    """The calls of one round that cost something."""

    gossips: tuple[Gossip, ...]
    """The gossips, in the order of the calls."""

    gradients: tuple[int, ...]
    """A node's gradients before each phase of messages, and then those after the last phase."""

    batches: int
    """The number of distinct batches of the gradients and losses."""

    added_tensors: int = 0
    """The tensors that earlier steps have added to the state. They move with their model."""

    losses: tuple[int, ...] = ()
    """A node's calls of `Round.loss`, listed as its gradients are; empty if there is none."""

    extra_state: int = 0
    """The bytes by which the tensors of a moving state differ from as many parameter vectors."""

    kept_compressed: tuple[str, ...] = ()
    """The tensors of the new state that are unchanged results of `Round.compress`."""

    flow: Flow | None = None
    """What each call waits for. It is unknown in records of version 0.3.0."""

    @property
    def costs(self) -> RoundCalls:
        """The calls without what only tells how they depend on other rounds."""
        return self._replace(kept_compressed=(), flow=None)

    @property
    def ends_with_momentum(self) -> bool:
        """Whether the last gossip only gives the new momentum, and not the parameters."""
        return bool(self.flow and self.flow.tensors_after(len(self.gossips) - 1) == {"momentum"})

    def is_in_last_phase(self, gossip: Gossip) -> bool:
        """Whether no message of the round is in a later phase than one of its gossips."""
        return gossip.phase == len(self.gradients) - 2

    @property
    def phases(self) -> list[list[Gossip]]:
        """The gossips of each phase."""
        numbers = range(len(self.gradients) - 1)
        return [[gossip for gossip in self.gossips if gossip.phase == i] for i in numbers]


@dataclass(frozen=True)
class MessageSizes:
    """The sizes in bytes of what an algorithm sends."""

    vector: int
    """A vector of parameters."""

    compressed: int
    """The result of `Round.compress`."""

    declared: int | None = None
    """All that a node sends to one neighbour in a round, if the algorithm overrides `message`."""

    without_links: frozenset[str] = frozenset()
    """The names of the matrices in `Algorithm.relays` that only scale a node's own vector."""

    value: int = 4
    """One uncompressed value."""

    compressed_part: Callable[[int], int] | None = field(default=None, compare=False)
    """The result of `Round.compress` for another number of values than the model's."""

    measures_state: bool = False
    """Whether models move, and the algorithm does not declare which tensors move with them."""

    def of_message(self, width: int | None, *, compressed: bool) -> int:
        """Return the bytes of so many values, or with None of a whole vector."""
        if width is None:
            return self.compressed if compressed else self.vector
        if compressed and self.compressed_part:
            return int(self.compressed_part(width))
        return self.value * width

    def of_round(self, gossips: Sequence[Gossip]) -> tuple[Gossip, ...]:
        """Divide the declared size, if there is one, among a round's gossips along W."""
        along_w = [i for i, gossip in enumerate(gossips) if gossip.along is None]
        along_w = [i for i in along_w if not gossips[i].is_mean] or along_w
        sized = list(gossips)
        if self.declared is not None:
            for position, i in enumerate(along_w):
                sized[i] = sized[i]._replace(size=(self.declared + position) // len(along_w))
        return tuple(sized)


class CallsByRound:
    """The calls of each round of a run, as far as they are known.

    Attributes:
        kinds: The distinct calls of the rounds so far.
        is_complete: Whether all later rounds repeat the last known one.
    """

    def __init__(self) -> None:
        self.kinds: list[RoundCalls] = []
        self.is_complete = False
        self._index_of_kind: dict[RoundCalls, int] = {}
        self._rounds: list[int] = []

    def __len__(self) -> int:
        return len(self._rounds)

    def append(self, calls: RoundCalls) -> None:
        """Add the calls of the next round."""
        if calls not in self._index_of_kind:
            self._index_of_kind[calls] = len(self.kinds)
            self.kinds.append(calls)
        self._rounds.append(self._index_of_kind[calls])

    def extend_to(self, rounds: int) -> None:
        """Find out the calls of so many rounds, if a subclass can."""

    def of(self, t: int) -> RoundCalls:
        """Return the calls of round t. Beyond the known rounds, the last of them repeats."""
        self.extend_to(t + 1)
        return self.kinds[self._rounds[min(t, len(self) - 1)]]

    def indices(self, start: int, n_rounds: int) -> NDArray[np.int64]:
        """Return the index in `kinds` of each of some consecutive rounds, (rounds,)."""
        self.extend_to(start + n_rounds)
        known = self._rounds[start : start + n_rounds]
        indices = np.full(n_rounds, self._rounds[-1])
        indices[: len(known)] = known
        return indices

    def to_json(self) -> dict[str, Any]:
        """Return the kinds of rounds, and their order as pairs of an index and its repetitions."""
        kinds = [
            dict(zip(kind._fields, as_lists(kind), strict=True))
            | {"flow": kind.flow and kind.flow.to_json()}
            for kind in self.kinds
        ]
        order = [[index, len([*equal])] for index, equal in itertools.groupby(self._rounds)]
        return {"kinds": kinds, "order": order}

    @staticmethod
    def from_json(stored: Mapping[str, Any]) -> CallsByRound:
        """Undo `to_json`."""
        calls = CallsByRound()
        calls.extend_from_json(stored)
        return calls

    def extend_from_json(self, stored: Mapping[str, Any]) -> None:
        """Add the rounds that `to_json` has returned."""
        kinds = [
            RoundCalls(
                tuple(Gossip(*gossip) for gossip in kind["gossips"]),
                tuple(kind["gradients"]),
                kind["batches"],
                kind["added_tensors"],
                tuple(kind.get("losses", ())),
                kind.get("extra_state", 0),
                tuple(kind.get("kept_compressed", ())),
                Flow.from_json(kind["flow"]) if kind.get("flow") else None,
            )
            for kind in stored["kinds"]
        ]
        for index, repetitions in stored["order"]:
            for _ in range(repetitions):
                self.append(kinds[index])
