"""Describes the rounds of a step in a few lines, for its author."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from teleport_bench.algorithms import Algorithm
from teleport_bench.core.errors import counted
from teleport_bench.steps.calls import Gossip, RoundCalls
from teleport_bench.steps.facts import StepFacts
from teleport_bench.steps.flow import END, Job, Needs, Part

MAX_KINDS = 3
"""The most kinds of rounds that are described."""

MAX_JOBS = 12
"""The most jobs of a round that are listed."""

PATTERNS = {
    "all_reduce": "an all-reduce",
    "groups": "an all-reduce in groups",
    "server": "a mean at the server",
}
"""What a gossip is, for each `Algorithm.communication` that does not use links."""


def describe_rounds(facts: StepFacts, rounds: int) -> Iterator[str]:
    """Yield lines on each kind of the first rounds: its calls, their sizes, and what they need."""
    algorithm = facts.step.build()
    indices = facts.calls.indices(0, rounds).tolist()
    kinds = list(dict.fromkeys(indices))
    for kind in kinds[:MAX_KINDS]:
        numbers = [str(t) for t, index in enumerate(indices) if index == kind]
        listed = ", ".join(numbers[:3]) + ", ..." * (len(numbers) > 3)
        yield "every round" if len(kinds) == 1 else f"round{'s' * (len(numbers) > 1)} {listed}"
        yield from (f"  {line}" for line in _describe_round(facts.calls.kinds[kind], algorithm))
    if len(kinds) > MAX_KINDS:
        yield f"and {counted(len(kinds) - MAX_KINDS, 'other kind')} of rounds"
    if facts.reason_to_count:
        yield f"it {facts.reason_to_count}"


def _describe_round(calls: RoundCalls, algorithm: Algorithm) -> Iterator[str]:
    """Yield a numbered line for each job of a round, and one for each entry of its state."""
    flow = calls.flow
    if flow is None:
        yield "does not end on made-up values"
        return
    for number, job in enumerate(flow.jobs[:MAX_JOBS], 1):
        if job.kind == "gossip":
            work = _describe_gossip(calls.gossips[job.number], algorithm)
        else:
            work = counted(job.number, job.kind)
        yield f"({number}) {work}, which depends on {_describe_needs(job.needs, flow.jobs)}"
    if len(flow.jobs) > MAX_JOBS:
        yield f"and {len(flow.jobs) - MAX_JOBS} more"
    needs_by_name: dict[str, Needs] = {}
    for part, needs in flow.state:
        needs_by_name[part.name] = needs_by_name.get(part.name, ()) + needs
    for name, needs in needs_by_name.items():
        yield f'the new state["{name}"] depends on {_describe_needs(needs, flow.jobs)}'


def _describe_gossip(gossip: Gossip, algorithm: Algorithm) -> str:
    usual = PATTERNS["all_reduce"] if gossip.is_mean else "a gossip step"
    is_usual = gossip.is_mean and algorithm.communication == "groups"
    pattern = usual if is_usual else PATTERNS.get(algorithm.communication, usual)
    along = f" along '{gossip.along}'" if gossip.along else ""
    senders = "" if gossip.senders is None else " from some senders"
    return f"{pattern} of {gossip.size:,} {'compressed ' * gossip.compressed}bytes{along}{senders}"


def _describe_needs(needs: Needs, jobs: Sequence[Job]) -> str:
    """Name the jobs in their order, and then the parts of the state before the round."""
    numbers = sorted({need for need in needs if isinstance(need, int)})
    parts = sorted({_describe_part(need) for need in needs if not isinstance(need, int)})
    return ", ".join([*(f"the {jobs[i].kind} ({i + 1})" for i in numbers), *parts]) or "nothing"


def _describe_part(part: Part) -> str:
    columns = f"[:, {part.start or ''}:{'' if part.stop == END else part.stop}]"
    return f'state["{part.name}"]' + columns * (part != Part(part.name))
