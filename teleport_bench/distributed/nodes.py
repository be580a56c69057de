"""The nodes of one process, and their rounds."""

from __future__ import annotations

import functools
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import Any, Literal

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

import teleport_kernels as tk
from teleport_bench import native
from teleport_bench.algorithms import State
from teleport_bench.analysis.traffic import Calls, Phase, Traffic, gossips_of, links_of
from teleport_bench.compressors import Compressor
from teleport_bench.core.errors import UserError, counted
from teleport_bench.core.seeds import BLOCK
from teleport_bench.distributed.tokens import (
    AllReduce,
    Here,
    LocalNativeRound,
    LocalRound,
    OwnStep,
    Skipped,
    carried_state,
    engine_of,
)
from teleport_bench.distributed.wire import Receive, Wire, expect, send
from teleport_bench.engine.context import Context, Exchange
from teleport_bench.engine.native import NativeEngine
from teleport_bench.spec.checks import warn_if_undeclared

Ints = NDArray[np.int64]

Form = Literal["simple", "fused"]
"""How tokens move: see `conditions.network.Network`."""

AHEAD = 1
"""Number of rounds for which receives are posted in advance. A message whose receive is posted late
takes several times the latency."""

OTHER_TAGS = 2
"""Number of tags that are reserved for messages between rounds."""


@dataclass
class Expected:
    """Messages of a phase from other processes, by token. All but the last of a token are lost."""

    phase: Phase
    messages: dict[int, list[Receive]]
    all_reduce: AllReduce | None = None
    """The mean that replaces a mix if all rows of the matrix are equal."""


class Nodes:
    """The nodes of process `wire.rank` of `wire.size`, with their tokens.

    Node i is at i * size // n. The rounds have the same bits as the simulator's: a token's whole
    state moves to its next holder, which takes the algorithm's step; a mix sends rows to the
    processes whose tokens need them.

    context: the context of a fleet with only this run. compiled: whether its problem runs in C++.
    form: "fused" only affects algorithms whose tokens move. own_step: takes steps instead of the
    run's optimiser. skipped: finds the parameters that a step must not move. barrier: waits for all
    processes before and after each phase of messages, if rounds are synchronous; otherwise a
    process only waits for its own messages.
    """

    def __init__(
        self,
        context: Context,
        wire: Wire,
        *,
        compiled: bool = False,
        form: Form = "simple",
        own_step: OwnStep | None = None,
        skipped: Skipped | None = None,
        barrier: Callable[[], object] = lambda: None,
    ) -> None:
        spec = context.run.spec
        if wire.size > spec.nodes:
            raise UserError(
                f"{counted(wire.size, 'process')} cannot share {counted(spec.nodes, 'node')}, "
                f"since each needs one: use at most {spec.nodes}"
            )
        self.context, self.run, self.spec, self.wire = context, context.run, spec, wire
        self._own_step = own_step
        self._skipped = skipped
        self._barrier = barrier
        if compiled:
            context.problem.compile(native.Rows(torch.zeros(1, dtype=torch.int64)))
        self.process = np.arange(spec.nodes) * wire.size // spec.nodes
        """(n,): the process that holds each node."""
        mine = np.flatnonzero(self.process == wire.rank)
        self._n_here = len(mine)
        method = self.run.algorithm
        self._moves = method.activation != "all"
        self.fused = form == "fused" and self._moves and method.at_nodes
        if self.fused and self.context.exchange:
            raise UserError(
                'noise, Byzantine nodes and mixing rules need form = "simple", got "fused": set it'
            )
        if self.fused:
            warn_if_undeclared(spec.algorithm["name"], method, "at_nodes", 'form = "fused"')
        graphs = self.run.graphs_before_losses
        self.traffic = Traffic(gossips_of(graphs), graphs.period, graphs.size, fused=self.fused)
        self._calls = Calls(self.run, linear=own_step is None)
        self._holders = functools.lru_cache(maxsize=4)(self.run.holders)
        self._all_attempts = functools.lru_cache(maxsize=4)(self.run.attempts)
        self._row = torch.empty(1, self.run.problem.n_params)
        """A tensor like the parameters of a token."""
        self.sent = 0
        """Bytes sent to other processes by rounds."""
        self._expected: dict[int, list[Expected]] = {}
        """The phases of rounds, this one and the next."""
        self._engine: Any = functools.cache(
            lambda n: engine_of(context, n, int(mine[0]), compiled=compiled)
        )

    def rounds(
        self, begin: int = 0, state: State | None = None
    ) -> Generator[tuple[int, Ints, State]]:
        """Compute all rounds from `begin` on.

        Yields the numbers `begin` to T, each with this process's tokens before this round, and
        their state. state: the state that was yielded for `begin`.
        """
        draws, tokens = self.context.draws, self.tokens(max(begin - 1, 0))
        if state is None:
            state = self._start(tokens)
        with draws.drawing(begin // BLOCK):
            draws.take()
            self._be_ready(begin)
            yield begin, tokens, state
            for t in range(begin, self.spec.rounds):
                if t % BLOCK == 0 and t > begin:
                    draws.take()
                for ahead in range(t, min(t + AHEAD + 1, self.spec.rounds)):
                    self._be_ready(ahead)
                if t and self._moves:
                    self._barrier()
                    state = self._fetch(t, state)
                    self._barrier()
                tokens = self.tokens(t)
                if len(tokens):
                    state = self._step(t, tokens, state)
                else:
                    for _ in range(2 * self._gossips(t)):
                        self._barrier()
                del self._expected[t]
                yield t + 1, tokens, state

    def holders(self, t: int) -> Ints:
        """Return the node that holds each token in round t, (k,)."""
        holders: Ints = self._holders(t // BLOCK)[t % BLOCK]
        return holders

    def _attempts(self, t: int, token: int) -> int:
        """Return how often a token that moves in round t is sent until it arrives."""
        attempts = self._all_attempts(t // BLOCK)
        return 1 if attempts is None else int(attempts[t % BLOCK, token])

    def tokens(self, t: int) -> Ints:
        """Return the tokens of this process in round t, ascending."""
        return np.flatnonzero(self.process[self.holders(t)] == self.wire.rank)

    def _start(self, tokens: Ints) -> State:
        x = self.context.problem.initial(self.spec.seed).expand(len(tokens), -1).contiguous()
        state = dict(self.run.algorithm.start(x, momentum=self.spec.remembers))
        if shape := self.run.buffer(len(tokens), self._n_here):
            state["momentum"] = x.new_zeros(shape)
        return state

    def _step(self, t: int, tokens: Ints, state: State) -> State:
        """Compute round t for the tokens of this process."""
        mixes, made = len(self._calls.of(t)), 0

        def gossip(x: Tensor, sent: Tensor, mixing: tk.Mixing, differences: bool) -> Tensor:
            nonlocal made
            made += 1
            if differences and self.fused and made == mixes:
                raise UserError(
                    f"a step of '{self.spec.algorithm['name']}' ends with r.differences, which "
                    'the next holders cannot compute: set at_nodes = False, or form = "simple"'
                )
            if made > self._gossips(t):
                return x  # the next holders compute this mix, or it is refused below
            self._barrier()
            mixed = self._gossip(t, made, tokens, x, sent, mixing, differences=differences)
            self._barrier()
            return mixed

        engine = self._engine(len(tokens))
        engine.context.draws.take_round(t, t % BLOCK, tokens)
        if isinstance(engine, NativeEngine):
            round_: LocalRound = LocalNativeRound(engine, t, 0)
        else:
            round_ = LocalRound(engine.context, t, 0)
        round_.gossip = gossip
        round_.own_step = self._own_step
        round_.skipped = self._skipped
        after: State = engine.step(state, round_)
        if made != mixes:
            raise UserError(
                f"algorithm '{self.spec.algorithm['name']}' mixes more or less often than {mixes} "
                f"times in round {t}: the mixes of a round must not depend on data"
            )
        return after

    def _gossips(self, t: int) -> int:
        """Return the number of mixes with messages; a fetch replaces the last in the fused form."""
        return len(self._calls.of(t)) - (self.fused and t + 1 < self.spec.rounds)

    def _be_ready(self, t: int) -> None:
        """Post the receives of round t, for its phases of messages: the fetch, then each mix."""
        if t in self._expected:
            return
        holders, relay = self.holders(t), self.context.draws.relay
        phases = [self.traffic.fetch(t, self.holders(max(t - 1, 0)), holders)]
        for mix in self._calls.of(t)[: self._gossips(t)]:
            links = links_of(relay(mix.along)) if mix.along else self.traffic.gossip(t)
            phases.append(Phase(links, holders, holders))
        self._expected[t] = [self._expect(t, number, phase) for number, phase in enumerate(phases)]

    def _expect(self, t: int, number: int, phase: Phase) -> Expected:
        """Post the receives of a phase of round t."""
        expected = Expected(phase, {})
        if number and self._reduced(t):
            expected.all_reduce = self._all_reduce(t, number)
        elif number or (t and self._moves):
            source, target = self.process[phase.senders], self.process[phase.receivers]
            for i in np.flatnonzero((target == self.wire.rank) & (source != self.wire.rank)):
                token = int(phase.links.cols[i])
                along = number == 0 and token in self.tokens(t)
                if token in expected.messages:
                    continue
                like = [self._row, *(self._carried.values() if along else ())]
                if compressor := self._compressor(t, number):
                    size = compressor.size(self.run.problem.n_params)
                    like = [torch.empty(size, dtype=torch.uint8)]
                expected.messages[token] = [
                    expect(self.wire, int(source[i]), self._tag(number, token), *like)
                    for _ in range(self._attempts(t, token) if along else 1)
                ]
        return expected

    def _reduced(self, t: int) -> bool:
        """Return whether round t ends with the mean over all active nodes."""
        if self.context.exchange or self.run.algorithm.compressor:
            return False
        graphs = self.run.graphs_after_faults
        some = (t % graphs.period) in getattr(graphs, "reduced", ()) if graphs.period else False
        return some or self.run.algorithm.communication in ("all_reduce", "server")

    def _all_reduce(self, t: int, number: int) -> AllReduce | None:
        """Prepare for a mean over all tokens; None if this process has no token."""
        places = self.process[self.holders(t)]
        tokens = {int(p): np.flatnonzero(places == p).tolist() for p in np.unique(places)}
        if self.wire.rank not in tokens:
            return None
        tags = self._tag(number, 0), self._tag(number, 0) + 1
        differences = self._calls.of(t)[number - 1].differences
        n_params = self.run.problem.n_params
        return AllReduce(self.wire, tokens, n_params, tags, differences=differences)

    def _tag(self, number: int, token: int) -> int:
        """Number the messages of a token in one phase of all rounds, which arrive in order; tags
        below `OTHER_TAGS` are for messages between rounds."""
        each = self.spec.n_active + 1  # an all-reduce takes two, if there is one token
        return OTHER_TAGS + number * each + token

    @functools.cached_property
    def _carried(self) -> State:
        """Tensors like those that move with a token, except its parameters."""
        return carried_state(self.run)

    def _send(self, t: int, number: int, tokens: Ints, x: Tensor, state: State) -> None:
        """Send rows to the processes that need them, with the state of tokens that move."""
        phase, compressor = self._expected[t][number].phase, self._compressor(t, number)
        source, target = self.process[phase.senders], self.process[phase.receivers]
        mine = (source == self.wire.rank) & (target != self.wire.rank)
        for token, to in sorted(set(zip(phase.links.cols[mine], target[mine], strict=True))):
            a = int(np.searchsorted(tokens, token))
            along = number == 0 and self.process[self.holders(t)[token]] == to
            message = [x[a], *(state[name][a] for name in self._carried if along)]
            if compressor:
                message = [compressor.pack(x[a], self._key(t, token))]
            for _ in range(self._attempts(t, int(token)) if along else 1):
                self.sent += send(self.wire, int(to), self._tag(number, int(token)), *message)

    def _gossip(
        self,
        t: int,
        number: int,
        tokens: Ints,
        x: Tensor,
        sent: Tensor,
        mixing: tk.Mixing,
        *,
        differences: bool,
    ) -> Tensor:
        """Return the rows of W x for these tokens, or the result of the run's mixing rule.

        sent: the messages that neighbours receive; they differ from x if the run has noise or
        Byzantine nodes. differences: return how far the gossip moves the rows instead.
        """
        if reduce := self._expected[t][number].all_reduce:
            out, size = reduce(sent, mixing)
            self.sent += size
            return out
        self._send(t, number, tokens, sent, {})
        rows = {int(token): sent[a : a + 1] for a, token in enumerate(tokens)}
        compressor = self._compressor(t, number)
        for token, messages in self._expected[t][number].messages.items():
            (row,) = messages[0]()
            if compressor:
                row = compressor.unpack(row, x.shape[1], self._key(t, token))[None]
            rows[token] = row
        return mixed(rows, tokens, mixing, x, self.context.exchange, differences=differences)

    def _handed_on(self, t: int, tokens: Ints, x: Tensor) -> Tensor:
        """Return the rows that the last holders of these tokens send on; Byzantine nodes lie."""
        exchange = self.context.exchange
        if exchange is None or not len(tokens):
            return x
        last, now = (torch.from_numpy(self.holders(s)[tokens]) for s in (t - 1, t))
        draws = Here(self.context.draws, len(tokens), self.spec.seed)
        draws.take_round(t, t % BLOCK, tokens)
        return torch.where((last == now)[:, None], x, exchange.sent(x, last, draws, t, 0))

    def _compressor(self, t: int, number: int) -> Compressor | None:
        """Return the compressor of a phase of messages; None if whole rows are sent."""
        some = number and self._calls.of(t)[number - 1].compressed
        return self.run.algorithm.compressor if some else None

    def _key(self, t: int, token: int) -> Tensor:
        """Return the key, (1, 1), for the compression of a token in round t."""
        return self.context.draws.key[t % BLOCK, token].view(1, 1)

    def _fetch(self, t: int, state: State) -> State:
        """Move tokens to the holders of round t."""
        before, tokens, carried = self.tokens(t - 1), self.tokens(t), self._carried
        state = state | {"x": self._handed_on(t, before, state["x"])}
        self._send(t, 0, before, state["x"], state)
        names = ("x", *carried)
        parts = {
            token: {name: state[name][a : a + 1] for name in names}
            for a, token in enumerate(before.tolist())
        }
        for token, messages in self._expected[t][0].messages.items():
            *_, arrived = [receive() for receive in messages]
            parts[token] = dict(zip(names, arrived, strict=False))  # some only need its parameters
        moved = dict(state)
        if not len(tokens):
            return moved | {name: state[name][:0] for name in names if name in state}
        for name in carried:
            moved[name] = torch.cat([parts[token][name] for token in tokens.tolist()])
        x = {token: part["x"] for token, part in parts.items()}
        if self.fused:
            moved["x"] = mixed(x, tokens, self.run.graphs_after_faults.mixing(t - 1))
        else:
            moved["x"] = torch.cat([x[token] for token in tokens.tolist()])
        if "momentum" in state and self.run.algorithm.momentum_buffer == "reset":
            moved["momentum"] = torch.zeros(len(tokens), *state["momentum"].shape[1:])
        return moved


def mixed(
    rows: dict[int, Tensor],
    tokens: Ints,
    mixing: tk.Mixing,
    own: Tensor | None = None,
    exchange: Exchange | None = None,
    *,
    differences: bool = False,
) -> Tensor:
    """Return sum_b W[a, b] x_b for these tokens a, with the same bits as in the whole product W x.

    rows: x_b, (1, P), of all b that they need. own: the tokens' own rows, (tokens, P). exchange: a
    rule that replaces the weighted sum. differences: mix x_b - x_a instead of x_b.
    """
    known = sorted(rows)
    part, places = _part(mixing, tuple(known), tuple(tokens.tolist()))
    sent = torch.cat([rows[token] for token in known])
    if exchange is None or own is None:
        return tk.gossip_mix(sent, part, differences=differences)[places]
    before = sent.index_copy(0, places, own)
    return exchange.received(before, sent, part, differences=differences)[places]


@functools.lru_cache(maxsize=256)
def _part(
    mixing: tk.Mixing, known: tuple[int, ...], tokens: tuple[int, ...]
) -> tuple[tk.Mixing, Tensor]:
    """Return the rows of W for some tokens, only with the columns of known tokens, and the places
    of these tokens."""
    place = torch.full((mixing.n_rows,), -1)
    place[list(known)] = torch.arange(len(known))
    wanted = torch.zeros(mixing.n_rows, dtype=torch.bool)
    wanted[list(tokens)] = True
    entries = wanted[mixing.rows]
    row, column = place[mixing.rows[entries]], place[mixing.indices[entries]]
    part = tk.Mixing.from_edges(len(known), row, column, mixing.weights[entries])
    return part, place[list(tokens)]
