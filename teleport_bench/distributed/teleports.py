"""The teleport before a round, in which each tensor of a model leaves as soon as it exists."""

from __future__ import annotations

import functools

import numpy as np
import torch
from torch import Tensor

from teleport_bench.algorithms import State
from teleport_bench.core.seeds import BLOCK
from teleport_bench.costs.messages import Phase, diagonal, join
from teleport_bench.distributed.connections import expect, send
from teleport_bench.distributed.gossips import mix_rows, start_exchange
from teleport_bench.distributed.in_flight import Later
from teleport_bench.distributed.pending import Snapshot, complete, pending
from teleport_bench.distributed.plan import Plan
from teleport_bench.distributed.server import HOST, ServerMean, whole
from teleport_bench.distributed.tokens import LocalDraws


class Teleport:
    """Moves the models to the nodes of round t. The constructor starts to receive."""

    def __init__(self, plan: Plan, t: int) -> None:
        self._plan = plan
        self._t = t
        self._tokens = plan.tokens(t)
        self._carried = plan.carried(t)
        self._server: ServerMean | None = None
        self._transfers: dict[str, _Transfer] = {}
        before, holders = plan.holders(t - 1), plan.holders(t)
        if plan.has_server and plan.fused:  # the last mean of the round before goes to the holders
            processes = plan.process[before], plan.process[holders]
            encoding, tag = whole(plan.row), plan.tag(t, 0, 0)
            mixing = plan.matrix(t - 1)
            self._server = ServerMean(plan.wire, *processes, mixing, plan.row, encoding, tag)
            return
        self._mixing = plan.matrix(t - 1) if plan.fused else None
        moves = diagonal(np.ones_like(holders))
        # in one hop, a model's parameters go to the next holders of all that average it
        links = plan.links.of(t - 1) if plan.fused else moves
        if plan.fused and plan.spec.message_losses:  # its own replace a lost message
            links = join([links, moves], len(holders))
        for i, (name, row) in enumerate(({"x": plan.row} | self._carried).items()):
            phase = Phase(links if name == "x" else moves, before, holders)
            self._transfers[name] = _Transfer(plan, t, i, phase, self._without_steps(name, row))

    def send_ahead(self, state: State) -> None:
        """Start to move what the round before only passes on, given the state before its step."""
        facts = self._plan.facts
        # `Node.average` replaces the whole state of a method that needs a static graph
        if facts.reason_to_count or self._plan.run.algorithm.needs_static_graph:
            return
        for name, source in dict(facts.calls.seen(self._t).passed_on).items():
            if name in self._carried and "momentum" not in (name, source):
                self._transfers[name].start(state.get(source))

    def fetch(self, state: State, n_steps: int, *, is_mixed: bool = False) -> State:
        """Send the rest, and return the state of the models that come, which may be pending.

        `n_steps` counts the optimiser's steps so far. If the models are already mixed, the fused
        form leaves out its gossip.
        """
        plan = self._plan
        # a process that was idle may have tensors that the step has dropped since
        stays = plan.run.algorithm.momentum_buffer != "travels"
        kept = {"x", *self._carried, *(["momentum"] if stays else [])}
        state = {name: x for name, x in state.items() if name in kept}
        state["x"] = self._outgoing_parameters(state["x"])
        n_rows = len(self._tokens)
        if self._server:
            is_host = plan.wire.rank == HOST
            x = start_exchange(plan, state["x"], self._server.begin, n_rows, forwards=is_host)
            state["x"] = x
        for name, transfer in self._transfers.items():
            if not transfer.has_started:
                transfer.start(self._without_steps(name, state[name]) if name in state else None)
            plan.wire.add(transfer.size)  # only now, since a run that resumes sends it again
        for name, transfer in self._transfers.items():
            like = self._carried.get(name, plan.row)
            shape = n_rows, *like.shape[1:]
            if n_rows:
                join_rows = functools.partial(self._join, name, n_steps, is_mixed=is_mixed)
                values = plan.flight.result(join_rows, transfer.depth)
                state[name] = pending(plan.flight, values, shape, like)
            elif name in state:
                state[name] = like.new_empty(shape)
        if "momentum" in state and plan.run.algorithm.momentum_buffer == "reset":
            state["momentum"] = state["momentum"].new_zeros(n_rows, state["momentum"].shape[1])
        return state

    def _join(self, name: str, n_steps: int, *, is_mixed: bool) -> Tensor:
        """Wait for one tensor of the models that come, and return it with a row for each."""
        tokens = self._tokens
        rows = self._transfers[name].rows()
        if name == "x" and self._mixing is not None:
            # A model without a weight for itself was not sent. Any row can take its place: the
            # gossip does not read it, and models that are already mixed are all the mean.
            rows = dict.fromkeys(tokens.tolist(), rows[min(rows)]) | rows
            if not is_mixed:
                return mix_rows(rows, tokens, self._mixing)
        x = torch.cat([rows[token] for token in tokens.tolist()])
        if not self._omits_steps(name):
            return x
        largest = 2 / torch.finfo(x.dtype).eps  # adding 1 no longer changes this number
        return torch.cat([x, x.new_full((len(x), 1), min(n_steps, largest))], 1)

    def _omits_steps(self, name: str) -> bool:
        """Whether a tensor ends with a step count that all know, unless a user's step sets it."""
        plan = self._plan
        return name == "momentum" and plan.spec.optimizer["name"] != "sgd" and plan.is_built_in

    def _without_steps(self, name: str, x: Tensor) -> Tensor:
        return x[:, :-1] if self._omits_steps(name) else x

    def _outgoing_parameters(self, x: Tensor) -> Tensor:
        """Return the parameters of models as they are sent on, with noise and attacks applied."""
        plan, t = self._plan, self._t
        exchange = plan.context.exchange
        if exchange is None or not len(x):
            return x
        x = complete(x)
        tokens = plan.tokens(t - 1)
        senders = torch.from_numpy(plan.holders(t - 1)[tokens])
        receivers = torch.from_numpy(plan.holders(t)[tokens])
        draws = LocalDraws(plan.context.draws, len(tokens), plan.spec.seed)
        draws.take_round(t, t % BLOCK, tokens)
        stays = (senders == receivers)[:, None]
        return torch.where(stays, x, exchange.sent(x, senders, draws, t, 0))


class _Transfer:
    """The messages of one tensor in a teleport. The constructor starts to receive.

    Lost attempts are really sent, so that they cost time. The receiver discards them.
    """

    def __init__(self, plan: Plan, t: int, index: int, phase: Phase, row: Tensor) -> None:
        self._plan = plan
        self._tokens = plan.tokens(t - 1).tolist()
        self._own: Snapshot | None = None
        self._received: Later[dict[int, Tensor]] | None = None
        rank = plan.wire.rank
        source, target = plan.process[phase.senders], plan.process[phase.receivers]
        self._needs_own = bool(((source == rank) & (target == rank)).any())
        incoming, outgoing = plan.deliveries(phase)

        def tags(token: int, process: int) -> list[int]:
            moves_there = plan.process[phase.target[token]] == process
            attempts = plan.attempts(t, token) if moves_there else 1
            return [plan.tag(t, index, token, "carried")] * attempts

        self._receives = [
            (token, expect(plan.wire, process, tag, row))
            for token, process in incoming.items()
            for tag in tags(token, rank)
        ]
        self._sends = [
            (self._tokens.index(token), process, tag)
            for token, process in outgoing
            for tag in tags(token, process)
        ]
        self.size = len(self._sends) * row.nbytes
        """The bytes that this process sends."""

    @property
    def has_started(self) -> bool:
        return self._received is not None

    @property
    def depth(self) -> int:
        """The `Later.depth` of its `rows`."""
        return 1 + (self._own.depth if self._own else 0)

    def start(self, x: Tensor | None) -> None:
        """Send the tensor of the models that were here once it exists; None if there were none."""
        flight = self._plan.flight
        if x is not None and self._tokens:
            own = Snapshot(x)
            self._own = own if self._needs_own else None
            if own.is_complete:
                self._send(own)
            elif self._sends:
                flight.exchange(functools.partial(self._send, own), sends=True)
        receives = self._receives
        collect = flight.exchange if receives else Later  # an empty exchange needs no thread
        self._received = collect(lambda: {token: get()[0] for token, get in receives})

    def rows(self) -> dict[int, Tensor]:
        """Wait for the rows that this process needs, and return them by their model."""
        assert self._received is not None
        rows = (
            dict(zip(self._tokens, torch.split(self._own(), 1), strict=True)) if self._own else {}
        )
        return rows | self._received()

    def _send(self, own: Snapshot) -> None:
        x = own()
        for row, process, tag in self._sends:
            send(self._plan.uncounted_wire, process, tag, x[row])
