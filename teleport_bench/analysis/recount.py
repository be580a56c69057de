"""Counts the bytes of a record again if its run teleports in another form than it counts.

A record counts the default, one hop. Those of earlier releases count two, and so must a report
whose network, or whose real nodes, have the form "simple".
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Literal

import numpy as np

from teleport_bench.analysis.scores import account_of
from teleport_bench.costs.account import COUNTED
from teleport_bench.costs.budgets import SAMPLED
from teleport_bench.record import Record
from teleport_bench.record.corrections import ONE_HOP_SINCE
from teleport_bench.spec.components import build_algorithm
from teleport_bench.spec.run import RunSpec

Form = Literal["simple", "fused"]
Curves = Mapping[str, Sequence[float]]


def counted_form(record: Record) -> Form:
    """Return the form of the teleport whose bytes the curves of a record have."""
    return "fused" if record.made.code.get("corrections", 0) >= ONE_HOP_SINCE else "simple"


def depends_on_form(spec: RunSpec, curves: Curves) -> bool:
    """Tell whether a run has known bytes that may differ between the forms."""
    sent = curves.get("bytes_total", ())
    if len(sent) < 2 or math.isnan(sent[-1]):
        return False
    algorithm = build_algorithm(spec.algorithm)
    return algorithm.activation != "all" and algorithm.communication == "gossip"


def recount(spec: RunSpec, record: Record, curves: Curves, form: Form) -> dict[str, list[float]]:
    """Return the curves `bytes_total` and `bytes_per_node` of a run in a form of the teleport."""
    account = account_of(spec, record)
    rounds = [round(t) for t in curves["rounds"]]
    by_round = [np.zeros(1, dtype=np.int64)]
    for start in range(0, rounds[-1], SAMPLED):  # in parts, which bounds the memory
        totals = account.totals(start, min(SAMPLED, rounds[-1] - start), fused=form == "fused")
        by_round.append(totals[:, COUNTED.index("bytes")])
    sent = np.concatenate(by_round).cumsum()[rounds].astype(float)
    if record.status == "finished":
        sent[-1] += account.ending_bytes
    return {"bytes_total": sent.tolist(), "bytes_per_node": (sent / spec.nodes).tolist()}


def counted_in(record: Record, form: Form) -> Record:
    """Return a record whose bytes are counted again from round 0, in a form of the teleport."""
    spec, curves = RunSpec.model_validate(record.spec), record.curves
    if not depends_on_form(spec, curves):
        return record
    return record.model_copy(update={"curves": curves | recount(spec, record, curves, form)})


def counted_like(record: Record, other: Record) -> Record:
    """Return a record whose bytes are counted as those of another record of its run."""
    form = counted_form(other)
    return record if form == counted_form(record) else counted_in(record, form)
