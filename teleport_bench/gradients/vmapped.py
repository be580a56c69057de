"""Computes all models in one call of the module, by `torch.func.vmap`."""

from __future__ import annotations

import functools
import math
import operator
import traceback
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call, vmap
from torch.nn import functional as F
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils._pytree import tree_leaves, tree_map

from teleport_bench.core.errors import first_line
from teleport_bench.gradients.batching import (
    DROPOUT_IN_MEMORY_ORDER,
    Forms,
    Replacing,
    forms_for,
    forms_without_gradients,
)
from teleport_bench.gradients.comparison import perturbed
from teleport_bench.gradients.examine import Examined
from teleport_bench.gradients.loop import Loop, Statistics
from teleport_bench.gradients.reference import SEEDS, Reference, Results, Trial
from teleport_bench.gradients.tracing import Call, TracedGradients
from teleport_bench.models.plain import Head, Tree, arguments, copied, without_caches
from teleport_bench.models.seeding import drawing
from teleport_bench.native.masks import fastest_generators

MANY_ACTIVATIONS = 2**20
"""If one model saves this many numbers for the backward pass, arithmetic takes most of its time on
the CPU. A loop then keeps them in the cache, and avoids grouped convolutions.
"""

MANY_PARAMETERS = 2**18
"""`vmap` copies each gradient several times. With this many parameters, and 2**14 more for each of
their tensors, that takes longer on the CPU than the calls that it saves.
"""

PASS = 3 * 2**22
"""The largest number of activations that all models of one `vmap` call may save on the CPU. Larger
tensors do not fit into the cache, and need fresh memory in every round.
"""

TRACED = 2**22
"""A call is only recorded and replayed (traced) if its parameters and saved activations, over all
models, number at most this many. Above it the arithmetic takes most of the time, and checking the
replay would need much memory.
"""

TRACED_ROUNDS = 16
"""Shorter runs are not traced: recording and checking a trace takes as long as the trace saves in
about 15 rounds, or in 10 with dropout.
"""

ATTENTION = {F.scaled_dot_product_attention, F.multi_head_attention_forward}


def forms_to_try(model: Examined) -> list[Forms]:
    """List the sets of replacements for torch's functions that may work, the fastest first."""
    forms = forms_for(model.called)
    if model.draws and F.multi_head_attention_forward in model.called:
        forms = {**forms, **DROPOUT_IN_MEMORY_ORDER}  # its output may be transposed
    if model.recurrent or model.device.type != "cpu":
        return [forms]
    candidates = [forms, {}] if forms else [forms]
    if model.draws and F.dropout in model.called:  # the module may transpose the input of a dropout
        candidates.append(DROPOUT_IN_MEMORY_ORDER)
    return candidates


def why_vmap_is_slower(model: Examined, rows: float, samples: int) -> str | None:
    """Say why a loop should compute this many models with this many samples each, if it should."""
    if model.recurrent and not _replaces(model.device):
        return "vmap only supports recurrent layers in float32 on the CPU"
    if model.device.type != "cpu":
        return None
    network = model.network
    if network.n_params >= MANY_PARAMETERS + 2**14 * len(network.layers):
        return "vmap is slower for this many parameters on the CPU"
    # `vmap` reads frozen weights only once for all models, which makes up for some activations
    if samples * model.activations >= MANY_ACTIVATIONS + network.n_frozen // 4:
        return "vmap is slower for this many activations on the CPU"
    if rows < 4 and (model.recurrent or model.convolves):
        return "vmap is slower for fewer than 4 nodes"
    return None


class Vmap(Loop):
    """Calls the module under `vmap`, except for calls in which a loop is faster.

    Args:
        loop: The fastest loop that agrees with plain torch.
        forms: The functions of torch that are replaced inside of `vmap`.
    """

    name = "vmap"

    def __init__(self, loop: Loop, forms: Forms) -> None:
        model = loop.model
        super().__init__(model)
        self._loop = loop
        self.forms = forms
        network = model.network
        index = {id(p): i for i, p in enumerate(model.plain.parameters)}
        self._places = {
            f"{prefix}.{name}".lstrip("."): index[id(p)]
            for prefix, layer in network.module.named_modules()
            for name, p in layer.named_parameters(recurse=False, remove_duplicate=False)
            if id(p) in index
        }
        """For every name under which a parameter appears in the module, its number. torch can
        handle tied weights itself, but not if the same layer has two names.
        """

    def obstacle(self) -> str | None:
        for hook in self.model.hooks:
            if hook.on_gradients:
                return f"{hook}, which needs separate calls"
        if self.model.draws_on_host:
            return "it draws from a generator on the host; use torch's, on the device of the inputs"
        return None

    def difference(self, reference: Reference) -> str | None:
        model = self.model
        if model.draws and model.device.type == "cuda" and model.called & ATTENTION:
            with sdpa_kernel(SDPBackend.MATH):  # the fused kernels draw other masks for dropout
                reference = Reference(model)
        return super().difference(reference)

    def results(self, trial: Trial) -> Results:
        loss = self.model.task.loss
        x = trial.x
        evaluated = None
        if trial.evaluates:
            with torch.no_grad(), _unless_vmap_fails():
                evaluated = self._vmapped(loss, x, None, *trial.batch(0), self._drawing(x, None))
        batches = trial.inputs, trial.targets
        draws = self._drawing(x, trial.seeds)
        losses, gradients = self._at_once(loss, x, None, *batches, draws, training=True)
        return Results(gradients, losses, evaluated)

    def explain(self, error: Exception) -> str:
        return _advice(self.model.network.module, error)

    def describe(self, rows: int, rounds: float) -> str:
        batch_size = self.model.task.batch_size
        if reason := why_vmap_is_slower(self.model, rows, batch_size):
            return f"{self._loop.describe(rows, rounds)}: {reason}"
        self.model.plain.set_mode(training=True)
        obstacle = self._why_not_traced(rows, batch_size, rounds) or self.traced.find_obstacle()
        return f"vmap, not traced: {obstacle}" if obstacle else "traced vmap"

    def together(self, rows: int, samples: int) -> bool:
        return why_vmap_is_slower(self.model, rows, samples) is None

    def _why_not_traced(self, rows: int, samples: int, rounds: float) -> str | None:
        """Say why replaying recorded operations would not pay off, if it would not."""
        network = self.model.network
        if network.n_frozen + rows * (network.n_params + samples * self.model.activations) > TRACED:
            return "the models are too large to gain from a trace"
        return "the run is too short to gain from a trace" if rounds < TRACED_ROUNDS else None

    @functools.cached_property
    def traced(self) -> TracedGradients:
        """Repeats small calls of training without the module's Python code, with the same bits."""
        model = self.model

        def untraced(call: Call, draws: AbstractContextManager[Any]) -> Tensor:
            batch = call.inputs, call.targets
            return self._at_once(model.task.loss, call.x, {}, *batch, draws, training=True)[1]

        x = perturbed(model.network.prepared.initial.to(model.device).expand(len(SEEDS), -1))
        sample = Call(x, model.inputs, model.targets, SEEDS if model.draws else None)
        module = model.network.module
        return TracedGradients(module, model.task.loss, untraced, sample, fastest_generators)

    def gradients(
        self,
        x: Tensor,
        inputs: Tree,
        targets: Tree,
        seeds: Sequence[int],
        rounds: float,
        out: Tensor | None = None,
    ) -> Tensor:
        samples = tree_leaves(inputs)[0].shape[1]
        if not self.together(len(x), samples) or self._why_not_traced(len(x), samples, rounds):
            return super().gradients(x, inputs, targets, seeds, rounds, out)
        self.model.plain.set_mode(training=True)
        return self.traced(Call(x, inputs, targets, seeds if self.model.draws else None))

    def losses_and_gradients(
        self,
        loss: Head,
        x: Tensor,
        inputs: Tree,
        targets: Tree,
        seeds: Sequence[int] | None = None,
        statistics: Statistics | None = None,
        out: Tensor | None = None,
    ) -> tuple[Tensor, Tensor]:
        samples = tree_leaves(inputs)[0].shape[0 if seeds is None else 1]
        if not self.together(len(x), samples):
            return self._loop.losses_and_gradients(loss, x, inputs, targets, seeds, statistics, out)
        if seeds is None:
            with _unless_vmap_fails():
                draws = self._drawing(x, None)
                return self._at_once(loss, x, statistics, inputs, targets, draws, training=False)
            return self._loop.losses_and_gradients(loss, x, inputs, targets, None, statistics)
        numbers = len(x) * samples * self.model.activations if x.is_cpu else 0
        if numbers <= PASS:
            draws = self._drawing(x, seeds)
            return self._at_once(loss, x, statistics, inputs, targets, draws, training=True)
        # The activations of all models would not fit into the cache, so they are computed in equal
        # groups.
        rows = math.ceil(len(x) / math.ceil(numbers / PASS))
        losses = x.new_empty(len(x))
        gradients = torch.empty_like(x) if out is None else out
        for part in (slice(a, a + rows) for a in range(0, len(x), rows)):
            data: tuple[Statistics, Tree, Tree] = tree_map(
                operator.itemgetter(part), (statistics or {}, inputs, targets)
            )
            draws = self._drawing(x[part], seeds[part])
            losses[part], gradients[part] = self._at_once(
                loss, x[part], *data, draws, training=True
            )
        return losses, gradients

    def _at_once(
        self,
        loss: Head,
        x: Tensor,
        statistics: Statistics | None,
        inputs: Tree,
        targets: Tree,
        draws: AbstractContextManager[Any],
        *,
        training: bool,
    ) -> tuple[Tensor, Tensor]:
        """Return `losses_and_gradients` from one call of `_vmapped`."""
        leaf = x.detach().requires_grad_()
        losses = self._vmapped(loss, leaf, statistics, inputs, targets, draws, training=training)
        return losses.detach(), torch.autograd.grad(losses.sum(), leaf)[0]

    def _drawing(self, x: Tensor, seeds: Sequence[int] | None) -> AbstractContextManager[Any]:
        """Return a context that gives each model its random numbers; seed 0 in evaluations."""
        if not self.model.draws:
            return nullcontext()
        return drawing([0] * len(x) if seeds is None else seeds, x.device)

    def values(
        self,
        head: Head,
        x: Tensor,
        inputs: Tree,
        targets: Tree,
        statistics: Statistics | None = None,
    ) -> Tensor:
        if self.together(len(x), len(tree_leaves(inputs)[0])):
            with torch.no_grad(), _unless_vmap_fails():
                return self._vmapped(head, x, statistics, inputs, targets, self._drawing(x, None))
        return self._loop.values(head, x, inputs, targets, statistics)

    def outputs(self, x: Tensor, inputs: Tree, statistics: Statistics) -> Iterator[Any]:
        # Outputs of `vmap` can only be split by model if they are all plain tensors.
        if self.model.batch_first and self.together(len(x), len(tree_leaves(inputs)[0])):
            with torch.no_grad(), _unless_vmap_fails():
                draws = self._drawing(x, None)
                stacked = self._vmapped(lambda y, _: y, x, statistics, inputs, (), draws)
                return (tree_map(operator.itemgetter(row), stacked) for row in range(len(x)))
        return self._loop.outputs(x, inputs, statistics)

    def _function(self, head: Head) -> Callable[..., Tensor]:
        """Return `head` of the module's outputs as a function of one model's parameters."""
        module = self.model.network.module
        layers = self.model.network.layers
        places = self._places

        def value(row: Tensor, buffers: dict[str, Tensor], inputs: Tree, targets: Tree) -> Tensor:
            parameters = layers.split(row)
            values = {name: parameters[place] for name, place in places.items()} | buffers
            args, named = arguments(copied(inputs))
            outputs = functional_call(module, values, args, named, tie_weights=False)
            return head(without_caches(outputs), copied(targets))

        return value

    def _vmapped(
        self,
        head: Head,
        x: Tensor,
        statistics: Statistics | None,
        inputs: Tree,
        targets: Tree,
        draws: AbstractContextManager[Any],
        *,
        training: bool = False,
    ) -> Tensor:
        """Compute `head` for all models in one call, whose random numbers come from `draws`.

        In training each model has its own batch. Otherwise all models evaluate the same batch.
        """
        self.model.plain.set_mode(training=training)
        with ExitStack() as stack, warnings.catch_warnings(), batchable():
            # `vmap` warns when it falls back to a loop over the models
            warnings.simplefilter("ignore")
            forms = self.forms if torch.is_grad_enabled() else forms_without_gradients(self.forms)
            if forms and _replaces(x.device):
                stack.enter_context(Replacing(forms))
            elif F.dropout in self.forms and x.is_cpu:  # the precision must not change the masks
                stack.enter_context(Replacing(DROPOUT_IN_MEMORY_ORDER))
            stack.enter_context(draws)
            data_dim = 0 if training else None
            batched = vmap(self._function(head), (0, 0, data_dim, data_dim), randomness="different")
            return batched(x, dict(statistics or {}), inputs, targets)


def _advice(module: nn.Module, error: Exception) -> str:
    """Return a message that names the layer which fails under `vmap`, with a remedy."""
    names: dict[object, str] = {layer: name for name, layer in module.named_modules()}
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    if any(frame.f_globals.get("__name__") == "torch.utils.checkpoint" for frame in frames):
        return "activation checkpointing needs separate calls; turn it off to train faster"
    # The innermost layer that was called is the one that failed. Other methods, such as `to`, are
    # the doing of its caller.
    calls = [i for i, frame in enumerate(frames) if frame.f_code is nn.Module._call_impl.__code__]
    layer = frames[calls[-1]].f_locals["self"] if calls else None
    name = names.get(layer, "")
    place = f"layer {name} ({type(layer).__name__})" if name else "the module or its loss"
    inside = (frame.f_globals.get("__name__", "") for frame in frames[max(calls, default=0) :])
    if name and all(code.startswith(("torch.", "teleport_bench.")) for code in inside):
        return f"torch cannot compute {place} for all nodes at once; replace it to train faster"
    cause = first_line(error).removeprefix("vmap: ").partition(". ")[0].rstrip(".")
    return (
        f"torch cannot compute {place} for all nodes at once ({cause}); use only operations that "
        "torch.func.vmap supports to train faster"
    )


def _unless_vmap_fails() -> AbstractContextManager[None]:
    """Return a context that an evaluation leaves if `vmap` fails, to loop over the models instead.

    Its batches have other sizes than those of the trial, so the module may take another branch. An
    error that is not due to `vmap` recurs in the loop.
    """
    return suppress(RuntimeError)


@contextmanager
def batchable() -> Iterator[None]:
    """Within this context, disable torch's fused attention kernels.

    Under `vmap`, tensors do not show that they need gradients, so these kernels would not prepare
    a backward pass.
    """
    fused = torch.backends.mha.get_fastpath_enabled()
    torch.backends.mha.set_fastpath_enabled(fused and not torch.is_grad_enabled())
    try:
        with sdpa_kernel(SDPBackend.MATH):
            yield
    finally:
        torch.backends.mha.set_fastpath_enabled(fused)


def _replaces(device: torch.device) -> bool:
    """Whether our faster replacements of torch's functions are used under `vmap` on a device.

    They are not used in bfloat16, where they would round differently.
    """
    return device.type == "cpu" and not torch.is_autocast_enabled("cpu")
