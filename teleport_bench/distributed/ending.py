"""The final average, which gives all nodes the mean of the models."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

import teleport_kernels as tk
from teleport_bench.distributed.all_reduce import AllReduce
from teleport_bench.distributed.connections import expect, send
from teleport_bench.distributed.plan import Plan
from teleport_bench.distributed.server import HOST


class Ending:
    """The messages of `Account.ending` in this process. The constructor starts to receive.

    Args:
        plan: The run.
        may_be_changed: Whether a user's loop can change the models between rounds.
    """

    def __init__(self, plan: Plan, *, may_be_changed: bool) -> None:
        self._plan = plan
        wire, t = plan.wire, plan.spec.rounds
        self._tags = plan.tag(t, 0, 0), plan.tag(t, 1, 0)
        processes = plan.process[plan.holders(t - 1)]
        self._tokens = {p: np.flatnonzero(processes == p).tolist() for p in range(wire.size)}
        self._all_reduce = None
        if not plan.has_server:
            # as in a ring, a process without a model sends a vector too, which is not summed
            spare = [plan.spec.n_active]
            tokens = {process: held or spare for process, held in self._tokens.items()}
            width, dtype = plan.row.shape[1], plan.row.dtype
            self._all_reduce = AllReduce(wire, tokens, width, self._tags, dtype=dtype)
            return
        self._needs_models = may_be_changed or not _ends_with_one_model(plan)
        if wire.rank != HOST:
            self._answer = expect(wire, HOST, self._tags[1], plan.row)
        elif self._needs_models:
            self._uploads = {
                process: expect(wire, process, self._tags[0], plan.row.expand(len(held), -1))
                for process, held in self._tokens.items()
                if process != HOST
            }

    def average(self, x: Tensor, served: Tensor | None) -> Tensor:
        """Return the mean, (1, parameters), given the models here and the server's last answer."""
        plan = self._plan
        wire, k = plan.wire, plan.spec.n_active
        if self._all_reduce:
            rows = x if len(x) else torch.zeros_like(plan.row)
            return self._all_reduce.begin_with(rows, lambda part: _mean(part[:k]))()[:1]
        if wire.rank != HOST:
            if self._needs_models:
                send(wire, HOST, self._tags[0], x)
            return self._answer()[0]
        models = plan.row.new_empty(k, plan.row.shape[1])
        if self._needs_models:
            models[self._tokens[HOST]] = x
            for process, receive in self._uploads.items():
                (models[self._tokens[process]],) = receive()
        else:
            models[:] = x[0] if served is None or not plan.moves else served
        mean = _mean(models)
        for process in range(1, wire.size):
            send(wire, process, self._tags[1], mean)
        return mean


def _mean(rows: Tensor) -> Tensor:
    """Return the mean row with the bits of an evaluation's, (1, width)."""
    return tk.consensus(rows)[0].view(1, -1) if rows.shape[1] else rows[:1]


def _ends_with_one_model(plan: Plan) -> bool:
    """Whether all models follow from the server's answers alone, so that it knows their mean."""
    spec = plan.spec
    is_disturbed = plan.context.exchange or spec.away or spec.message_losses
    if is_disturbed or plan.run.problem.starts_apart or not plan.is_built_in:
        return False
    calls = plan.facts.calls.of(spec.rounds - 1)
    flow = calls.flow
    return flow is not None and any("x" in flow.tensors_after(i) for i in range(len(calls.gossips)))
