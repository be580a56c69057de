"""What all processes of a run know in advance: who holds which model, and what is sent.

A token is one of the k models that are being trained, and its holder is the node that has it in a
round. In D-SGD token i always stays at node i; in TELEPORTATION tokens move.

The exchanges of a round are numbered. In number 0, the teleport, tokens move to their new holders.
Numbers 1, 2, ... are the gossips of the algorithm's step.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator, Sequence
from typing import Literal

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

import teleport_kernels as tk
from teleport_bench.algorithms import State
from teleport_bench.algorithms.origin import is_built_in
from teleport_bench.core.errors import UserError
from teleport_bench.core.seeds import BLOCK
from teleport_bench.costs.messages import GraphLinks, Phase
from teleport_bench.distributed.connections import Wire
from teleport_bench.distributed.in_flight import MAX_ROUNDS, CountingWire, InFlight
from teleport_bench.engine.context import Context
from teleport_bench.spec.run import Run
from teleport_bench.steps.calls import Gossip
from teleport_bench.steps.facts import StepFacts
from teleport_bench.steps.rehearsal import StateTensor
from teleport_bench.topologies import means

Ints = NDArray[np.int64]

Form = Literal["simple", "fused"]
"""How models move: "simple" gossips and then moves them, "fused" does both in one phase.

In the one-hop teleport the next node collects the neighbours' models and averages them itself.
With a server, it gets the server's answer in place of the node before.
"""

OTHER_TAGS = 3
"""The number of message tags that are reserved for messages between rounds, such as evaluations."""

TAGGED_ROUNDS = 2 * MAX_ROUNDS
"""Tags repeat after so many rounds. Those that are unfinished at once may send in any order."""

CHANNELS = ("exchange", "announced", "carried")
"""The kinds of messages: of an exchange, those that it announces, and of a tensor that moves."""


class Moves:
    """Whether and how the models of a run move between its nodes. It needs no data or process."""

    def __init__(self, run: Run, facts: StepFacts, form: Form) -> None:
        self.run = run
        self.spec = run.spec
        self.facts = facts
        algorithm = run.algorithm
        self.is_built_in = is_built_in(algorithm)
        self.moves = algorithm.activation != "all"
        self.has_server = algorithm.communication == "server"
        self._templates = functools.lru_cache(maxsize=4)(self._templates_of)
        ends_with_gossip = algorithm.supports_outages or (
            self.is_built_in and algorithm.sends_ahead
        )
        may_fuse = form == "fused" and self.moves and ends_with_gossip
        self.fused = may_fuse and not facts.calls.of(0).ends_with_momentum
        if self.fused and self.has_server:  # its answer cannot bring the rest of the state
            self.fused = not any(map(self._templates, facts.states(self.spec.rounds)))

    def carried(self, t: int) -> State:
        """Return a row like each tensor that moves with a model's parameters before round t."""
        templates: State = self._templates(self.facts.state(t - 1))
        return templates

    def moving(self, state: Sequence[StateTensor]) -> Iterator[StateTensor]:
        """Yield the tensors of a state that move with the parameters, in their real shapes."""
        for tensor in state:
            if tensor.name not in ("x", "momentum"):
                yield tensor
            elif tensor.name == "momentum" and self.run.algorithm.momentum_buffer == "travels":
                shape = self.run.buffer(1, 1)
                yield tensor._replace(row=shape[1:]) if shape else tensor

    def _templates_of(self, state: Sequence[StateTensor]) -> State:
        """Return an empty row for each tensor of a state that moves with the parameters."""
        templates = {}
        for name, row, dtype in self.moving(state):
            if row is None:
                raise UserError(
                    f'state["{name}"] cannot move with a model between real nodes: give it a row '
                    "for each model"
                )
            templates[name] = torch.empty((1, *row), dtype=dtype)
        return templates


class Plan(Moves):
    """The places of a run's models and the form of its messages, as one process sees them."""

    def __init__(self, context: Context, wire: Wire, facts: StepFacts, form: Form) -> None:
        super().__init__(context.run, facts, form)
        self.context = context
        spec = self.spec
        self.uncounted_wire = wire
        self.wire = CountingWire(wire)
        self.flight = InFlight(wire, is_built_in=self.is_built_in)
        self.process = np.arange(spec.nodes) * wire.size // spec.nodes
        """The process that hosts each node, (n,)."""
        self.row = torch.empty(1, self.run.problem.n_params, dtype=spec.dtype)
        """A template with the shape and dtype of one model's parameters."""
        self._holders = functools.lru_cache(maxsize=4)(self.run.holders)
        self._attempts = functools.lru_cache(maxsize=4)(self.run.attempts)

    @functools.cached_property
    def links(self) -> GraphLinks:
        """The links of W in each round, with those whose messages are lost."""
        return GraphLinks(self.run.graphs_before_losses)

    def holders(self, t: int) -> Ints:
        """Return the node that holds each model in round t, (k,)."""
        holders: Ints = self._holders(t // BLOCK)[t % BLOCK]
        return holders

    def tokens(self, t: int) -> Ints:
        """Return the indices of the models that this process holds in round t, ascending."""
        return np.flatnonzero(self.process[self.holders(t)] == self.wire.rank)

    def attempts(self, t: int, token: int) -> int:
        """Count how often a model must be sent to reach its node of round t; 1 without loss."""
        attempts = self._attempts(t // BLOCK)
        return 1 if attempts is None else int(attempts[t % BLOCK, token])

    def gossips(self, t: int) -> Sequence[Gossip]:
        """Return the gossips that the step makes in round t."""
        return self.facts.calls.of(t).gossips

    def count_gossips(self, t: int) -> int:
        """Count the gossips that round t sends itself, and does not leave to the next teleport."""
        return len(self.gossips(t)) - (self.fused and t + 1 < self.spec.rounds)

    def matrix(self, t: int, gossip: Gossip | None = None) -> tk.Mixing:
        """Return the matrix of a gossip in round t: a mean, one of the algorithm's, or else W."""
        if gossip and gossip.is_mean:
            return self._mean
        if gossip and gossip.along:
            return self.run.relays[gossip.along]
        return self.run.graphs_after_faults.mixing(t)

    @functools.cached_property
    def _mean(self) -> tk.Mixing:
        return means.Mean(self.spec.n_active)

    def vector(self, gossip: Gossip) -> Tensor:
        """Return a tensor with the shape and dtype of one model's vector in a gossip."""
        return self.row if gossip.width is None else self.row.new_empty(1, gossip.width)

    def tag(self, t: int, number: int, token: int, channel: str = "exchange") -> int:
        """Return the tag of a model's messages in an exchange of round t, on one of `CHANNELS`."""
        slot = len(CHANNELS) * number + CHANNELS.index(channel)
        return OTHER_TAGS + (slot * self.spec.n_active + token) * TAGGED_ROUNDS + t % TAGGED_ROUNDS

    def deliveries(self, phase: Phase) -> tuple[dict[int, int], list[tuple[int, int]]]:
        """Return the source of each model that comes here, and each that leaves with its target.

        A model is sent only once to a process, even if several of its nodes need it.
        """
        rank = self.wire.rank
        source = self.process[phase.senders]
        target = self.process[phase.receivers]
        tokens = phase.links.cols
        comes = (target == rank) & (source != rank)
        leaves = (source == rank) & (target != rank)
        incoming = dict(zip(tokens[comes].tolist(), source[comes].tolist(), strict=True))
        outgoing = set(zip(tokens[leaves].tolist(), target[leaves].tolist(), strict=True))
        return incoming, sorted(outgoing)
