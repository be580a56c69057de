"""Refuses conditions under which a user's step is only simulated rightly if its author says so."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator

from teleport_bench.algorithms import Algorithm
from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import of_this_package
from teleport_bench.spec.checks import changes_of_messages
from teleport_bench.spec.components import graphs_of
from teleport_bench.spec.settings import Settings
from teleport_bench.steps.facts import StepFacts


def check_declarations(
    spec: Settings, method: Algorithm, examine: Callable[[], StepFacts], *, fused: bool = False
) -> None:
    """Refuse a run whose conditions a user's step has not declared to support.

    With an unsuitable step, an absent node would go on computing, and one hop would change the
    result. Faults of messages and unusual graphs only concern a step that remembers something: it
    may stand for copies at the neighbours, which real nodes could then not keep.

    Args:
        spec: The settings of the run.
        method: Its algorithm.
        examine: Returns the facts of its step. It is only called if they matter.
        fused: Whether real nodes are to teleport in one hop.

    Raises:
        UserError: With the attribute to set.
    """
    if of_this_package(type(method)) or of_this_package(method.step):
        return
    subject = f"algorithm '{spec.algorithm['name']}'"
    has_absent_nodes = spec.away and method.activation == "all"
    if (fused or has_absent_nodes) and not _declares(method, "supports_outages"):
        condition = 'form = "fused"' if fused else "nodes that are away"
        raise _undeclared(subject, "supports_outages", condition)
    for attribute, condition in _conditions_of_gossip(spec, method):
        if not _declares(method, attribute) and (kept := _remembered(examine())):
            raise _undeclared(f"{subject} keeps {kept}, but", attribute, condition)


def declarations_key(spec: Settings) -> Hashable:
    """Name the settings that `check_declarations` reads, so that a suite checks them only once.

    Args:
        spec: The settings of a run.

    Returns:
        A key that is equal for runs that need the same declarations.
    """
    graphs = spec.topology, spec.nodes, spec.active
    return spec.algorithm, *graphs, spec.away, spec.message_losses, *changes_of_messages(spec)


def _conditions_of_gossip(spec: Settings, method: Algorithm) -> Iterator[tuple[str, str]]:
    """Yield what is unusual about a run's gossip, each after the attribute that allows it."""
    for key in changes_of_messages(spec):
        yield "supports_message_faults", key
    if spec.message_losses:
        yield "supports_message_faults", "lost messages"
    if method.graph:  # its author chose the graph
        return
    graphs = graphs_of(spec, method)
    if graphs.period != 1:
        yield "needs_static_graph", "a graph that changes from round to round"
    if not getattr(graphs, "balanced", True):
        yield "needs_doubly_stochastic", "a graph on which columns of W do not sum to 1"


def _remembered(facts: StepFacts) -> str | None:
    """Name something that a step keeps between rounds, besides its model and optimiser."""
    names = [tensor.name for tensor in facts.first.state if tensor.name not in ("x", "momentum")]
    return f'state["{names[0]}"]' if names else facts.first.changed_variable


def _declares(method: Algorithm, attribute: str) -> bool:
    """Tell whether an algorithm sets an attribute, and does not merely inherit its default."""
    owners = [method, *(kind for kind in type(method).__mro__ if kind is not Algorithm)]
    return any(attribute in vars(owner) for owner in owners)


def _undeclared(subject: str, attribute: str, condition: str) -> UserError:
    """Return the error that asks for a declaration. The defaults allow everything."""
    allows = getattr(Algorithm, attribute)
    return UserError(
        f"{subject} does not declare whether it supports {condition}. In its class, set "
        f"{attribute} = {allows} if it does, or {attribute} = {not allows} to refuse such runs."
    )
