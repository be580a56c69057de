"""Chooses the form in which the models of a run move between real nodes."""

from __future__ import annotations

from teleport_bench.algorithms.origin import is_built_in
from teleport_bench.core.errors import UserError
from teleport_bench.distributed.plan import Form, Moves
from teleport_bench.distributed.refusals import check_moves
from teleport_bench.spec.run import Run
from teleport_bench.steps.facts import StepFacts


def best_form(run: Run, facts: StepFacts) -> Form:
    """Return "fused", which saves a latency, if it is known to give the results of "simple"."""
    moves = Moves(run, facts, "fused")
    if not moves.fused:
        return "simple"
    try:
        check_moves(moves)
    except UserError:
        return "simple"
    return "fused"


def form_of(run: Run, form: Form | None) -> Form:
    """Return the form in which `launch` executes a run, if it is asked for this one or for none."""
    # The server answers the next clients. A user's step may still need the answer itself.
    has_our_server = run.algorithm.communication == "server" and is_built_in(run.algorithm)
    if form is None or has_our_server:
        return best_form(run, run.step_facts)
    return "fused" if Moves(run, run.step_facts, form).fused else "simple"
