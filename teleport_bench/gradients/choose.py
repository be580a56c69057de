"""Chooses how the gradients of a module are computed: the fastest way that agrees with torch."""

from __future__ import annotations

import math
import warnings
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from torch.nn import functional as F

from teleport_bench.core.errors import TeleportRuntimeWarning, UserError
from teleport_bench.gradients.as_layers import AsLayers
from teleport_bench.gradients.batching import CHANNELS_LAST, FAST_DROPOUT
from teleport_bench.gradients.compiled import Compiled, check_compile, compile_error
from teleport_bench.gradients.direct import Direct
from teleport_bench.gradients.examine import Examined, explained
from teleport_bench.gradients.loop import Loop
from teleport_bench.gradients.lowering import Lowering
from teleport_bench.gradients.reference import Reference, Way
from teleport_bench.gradients.vmapped import Vmap, forms_to_try, why_vmap_is_slower


@dataclass(frozen=True)
class Plan:
    """The way that computes a module on one device, and why no faster one does."""

    way: Way
    rejected: Mapping[str, str]
    """The obstacle to each faster way, by its name."""

    def describe(self, rows: int, rounds: float = math.inf) -> str:
        """Return the text of records and `--dry-run`, for this many models and rounds."""
        text = self.way.describe(rows, rounds)
        if Vmap.name in self.rejected:
            text += f": {self.rejected[Vmap.name]}"
        if obstacle := self.rejected.get(Lowering.name):
            reason = "for the same reason" if obstacle in text else f"since {obstacle}"
            text += f"; not in C++, {reason}"
        return text


def reference_of(model: Examined) -> Reference:
    """Compute a module by plain torch. Raises UserError if even a loop gives other results."""
    with explained(model.network, model.inputs, model.targets):
        reference = Reference(model)
        loop = Loop(model)
        difference = reference.difference(
            lambda case: loop.results(case.first()), rounds_alike=True
        )
    if difference:
        raise UserError(
            f"the module {type(model.network.module).__name__} does not repeat its results: "
            f"{difference} differs between two calls with the same parameters, samples and seed, "
            "so nodes and evaluations would influence each other. Remove what forward keeps from "
            "earlier calls, such as counters, hidden states and its own generators"
        )
    return reference


def choose(model: Examined, reference: Reference, cpp: Lowering | None = None) -> Plan:
    """Return the fastest way that agrees with plain torch, and why faster ones were rejected.

    Args:
        model: The examined module.
        reference: Its results in plain torch, from `reference_of`.
        cpp: The way through C++, if the run may take it.

    Returns:
        The plan. If only a loop works although `vmap` would be faster, a warning says why.

    Raises:
        UserError: If the user has asked for `torch.compile`, which cannot compute the module.
    """
    task = model.task
    if task.compile:
        check_compile(model)
    rejected: dict[str, str] = {}

    def first_that_agrees[AnyWay: Way](ways: Iterable[AnyWay]) -> AnyWay | None:
        for way in ways:
            obstacle = way.obstacle() or way.difference(reference)
            if obstacle is None:
                rejected.pop(way.name, None)  # another variant of it
                return way
            rejected[way.name] = obstacle
        return None

    if cpp and first_that_agrees([cpp]):
        return Plan(cpp, rejected)
    loop = first_that_agrees(_loops(model)) or Loop(model)
    if not task.compile and (slower := why_vmap_is_slower(model, math.inf, task.batch_size)):
        return Plan(loop, rejected | {Vmap.name: slower})
    if way := first_that_agrees(_ways_for_all_models(loop)):
        return Plan(way, rejected)
    if task.compile:
        raise compile_error("the models of the nodes are computed one after the other")
    warnings.warn(
        "teleport_bench: computing the models of the nodes "
        f"({type(model.network.module).__name__}) one after the other, which is slower: "
        f"{rejected[Vmap.name]}",
        TeleportRuntimeWarning,
        stacklevel=2,
    )
    return Plan(loop, rejected)


def _loops(model: Examined) -> Iterator[Loop]:
    """Yield the loops that may be faster than the plain one, the fastest first."""
    if model.device.type != "cpu":
        return
    dropout = FAST_DROPOUT if model.draws and model.called & FAST_DROPOUT.keys() else {}
    if F.conv2d in model.called:
        yield Direct(model, CHANNELS_LAST, dropout)
    if dropout:
        yield Direct(model, {}, dropout)
    yield Direct(model, {})


def _ways_for_all_models(loop: Loop) -> Iterator[Loop]:
    """Yield the ways in torch that compute all models at once, the fastest first."""
    model = loop.model
    if model.network.chain:
        yield AsLayers(model, model.network.chain)
    for forms in forms_to_try(model):
        yield (Compiled if model.task.compile else Vmap)(loop, forms)
