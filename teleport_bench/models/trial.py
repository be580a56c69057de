"""Tests a user's module before training: our faster ways to compute it must agree with torch."""

from __future__ import annotations

import math
import operator
import re
import traceback
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils._pytree import tree_leaves, tree_map

from teleport_bench.core.earlier_names import keep_earlier_names
from teleport_bench.core.errors import TeleportRuntimeWarning, UserError, first_line
from teleport_bench.core.module_hooks import has_gradient_hook
from teleport_bench.core.parameter_hooks import hooks_of
from teleport_bench.models.batching import (
    DROPOUT_IN_MEMORY_ORDER,
    RECURRENT,
    Function,
    Replacing,
    forms_for,
)
from teleport_bench.models.branches import CallLog
from teleport_bench.models.comparison import first_difference, perturbed, tolerance_factor
from teleport_bench.models.module import ModuleRows, describe_batch
from teleport_bench.models.plain import Head, Tree, copied, trainable_parameters
from teleport_bench.models.rounding import Roundings
from teleport_bench.models.seeding import generator_states, seeding_all
from teleport_bench.models.tracing import Call

Check = Callable[[Any, Tree], None]
"""A function of outputs and targets that raises UserError if they do not fit together."""

ATTENTION = {F.scaled_dot_product_attention, F.multi_head_attention_forward}

LOSS_ERROR = 2e-5
"""Relative error of a loss that rounding may explain."""

DIFFERS = "is not that of plain torch"
"""How an obstacle ends if `vmap` has computed a result, but a wrong one."""

FLOAT64_REMEDY = (
    "remove casts such as .float(), create tensors with dtype=x.dtype, or remove "
    'precision = "float64"'
)
"""The advice for a module that cannot compute in float64."""

SEEDS = (0, 1)
"""The seeds of the two models with which a module is tested."""


def examine(
    network: ModuleRows, loss: Head, inputs: Tree, targets: Tree, check: Check | None = None
) -> set[Function]:
    """Call a module on sample batches, to measure it and to see if it uses random numbers.

    The module is moved to the device of the samples.

    Args:
        network: The module.
        loss: The loss function.
        inputs: Two batches, (2, batch, ..).
        targets: Their targets.
        check: Checks the outputs.

    Returns:
        The functions of torch that the module calls.

    Raises:
        UserError: If the module or the loss fails on the samples, if a buffer changes in
            training that no evaluation could reproduce, or if a module in float64 rounds to
            float32.
    """
    device = tree_leaves(inputs)[0].device
    network.prepare(device)
    batch: tuple[Tree, Tree] = tree_map(operator.itemgetter(0), (inputs, targets))
    network.plain.set_mode(training=True)
    buffers = {name: buffer.clone() for name, buffer in network.module.named_buffers()}
    with seeding_all(device, 0):
        before = generator_states(device)
        with _explained(network, inputs, targets):
            try:
                called = _call_once(network, loss, *batch, check)
            except RuntimeError as error:
                if network.dtype == torch.float64 or not _widen_frozen(network.module, error):
                    raise
                called = _call_once(network, loss, *batch, check)
        _refuse_changed_buffers(network.module, buffers)
        _refuse_changes_by_evaluation(network, batch[0])
        _measure_outputs(network, inputs)
        after = generator_states(device)
    used = {name for name in before if before[name] != after[name]}
    network.draws = bool(used)
    network.draws_on_host = bool(used - {device.type})
    network.recurrent = bool(called & RECURRENT)
    return called


def choose_batching(
    network: ModuleRows, loss: Head, inputs: Tree, targets: Tree, check: Check | None = None
) -> str | None:
    """Choose the fastest way to compute a module that agrees with plain torch on a device.

    The reference is `loss(module(x), y).backward()` on a separate module, at parameters that have
    moved, and its loss in evaluation mode.

    Args:
        network: The module, which is computed that way from now on.
        loss: The loss function.
        inputs: Two batches, (2, batch, ..), on the device of the run.
        targets: Their targets.
        check: Checks the outputs.

    Returns:
        Why models are computed one after the other, with a remedy; None if they are computed at
        once.

    Raises:
        UserError: As `examine` does, and if no way agrees with plain torch.
    """
    called = examine(network, loss, inputs, targets, check)
    x = perturbed(network.initial.to(tree_leaves(inputs)[0].device).expand(len(SEEDS), -1))
    trial = _Trial(network, loss, x, inputs, targets)
    network.at_once = False
    network.traced = None
    with _explained(network, inputs, targets):
        expected = trial.of_plain_torch()
        difference = trial.difference(expected, rows=1)
    if difference:
        raise UserError(
            f"the module {type(network.module).__name__} does not repeat its results: {difference} "
            "differs between two calls with the same parameters, samples and seed, so nodes and "
            "evaluations would influence each other. Remove what forward keeps from earlier calls, "
            "such as counters, hidden states and its own generators"
        )
    network.obstacle = _needs_plain_calls(network, called) or _try_vmap(trial, expected, called)
    if network.at_once and network.fewest_rows < math.inf:
        network.allow_tracing(loss, Call(x, inputs, targets, SEEDS if network.draws else None))
    return network.obstacle


def takes_same_branch(network: ModuleRows, loss: Head, *batches: tuple[Tree, Tree]) -> bool:
    """Whether a prepared module and its loss call the same functions for all training batches."""
    network.plain.set_mode(training=True)
    logs = []
    for inputs, targets in batches:
        try:
            with torch.no_grad(), seeding_all(tree_leaves(inputs)[0].device, 0), CallLog() as log:
                loss(network.plain(inputs), copied(targets))
        except Exception:  # a trial with this batch explains it
            return False
        logs.append(log.calls)
    return all(calls == logs[0] for calls in logs)


class _Results(NamedTuple):
    """The losses and gradients from one way of computing a module, for comparison with another."""

    losses: Tensor
    """(models,), in training mode."""
    gradients: Tensor
    """The gradient of each model, (models, parameters)."""
    evaluated: Tensor | None
    """(models,): the loss on the first batch in evaluation mode; None if the module fails in it."""


@dataclass(frozen=True)
class _Trial:
    """A test case for a module: two parameter vectors, with a batch for each."""

    network: ModuleRows
    loss: Head
    x: Tensor
    inputs: Tree
    targets: Tree

    def batch(self, row: int | slice) -> tuple[Tree, Tree]:
        """Return the inputs and targets of some models."""
        inputs, targets = tree_map(operator.itemgetter(row), (self.inputs, self.targets))
        return inputs, targets

    def of_plain_torch(self) -> _Results:
        """Compute the reference on a separate module, which has never been called."""
        device = self.x.device
        twin = self.network.twin(device)
        losses = []
        gradients = torch.empty_like(self.x)
        for row, seed in enumerate(SEEDS):
            twin.load(self.x[row], {}, training=True)
            with seeding_all(device, seed):
                losses.append(twin.differentiate(self.loss, *self.batch(row), gradients[row]))
        inputs, targets = self.batch(0)
        evaluated = []
        with suppress(Exception), torch.no_grad():  # an evaluation reports what fails here
            for parameters in self.x:
                twin.load(parameters, self.network.present_statistics(), training=False)
                with seeding_all(device, 0):
                    evaluated.append(self.loss(twin(inputs), copied(targets)))
        twin.set_mode(training=True)  # `eval` may have merged an adapter into the frozen weights
        complete = len(evaluated) == len(self.x)
        return _Results(
            torch.stack(losses), gradients, torch.stack(evaluated) if complete else None
        )

    def of_network(self, rows: int, *, evaluate: bool) -> _Results:
        """Compute the results of the first `rows` models in the way that training would."""
        x = self.x[:rows].clone()
        evaluated = self.network.values(self.loss, x, *self.batch(0)) if evaluate else None
        batches = self.batch(slice(rows))
        losses, gradients = self.network.losses_and_gradients(self.loss, x, *batches, SEEDS[:rows])
        return _Results(losses, gradients, evaluated)

    def difference(self, expected: _Results, rows: int) -> str | None:
        """Name the first result (loss or gradient) that differs from plain torch's, if any."""
        actual = self.of_network(rows, evaluate=expected.evaluated is not None)
        factor = tolerance_factor(self.network.module)
        name = first_difference(
            actual.gradients, expected.gradients[:rows], self.network.shapes, factor
        )
        if name:
            return f"the gradient of {name}"
        losses = {
            "the loss": (actual.losses, expected.losses),
            "the loss in evaluation mode": (actual.evaluated, expected.evaluated),
        }
        for name, (actual_loss, expected_loss) in losses.items():
            if actual_loss is None or expected_loss is None:
                continue
            if not torch.allclose(
                actual_loss, expected_loss[:rows], LOSS_ERROR * factor, 1e-6, equal_nan=True
            ):
                return name
        return None


def _needs_plain_calls(network: ModuleRows, called: set[Function]) -> str | None:
    """Name a feature of the module that rules out `vmap`, if it has one.

    Comparing results could miss it, for example a clamp that the test values do not reach.
    """
    module = network.module
    hooked = [
        name for name, parameter in trainable_parameters(module).items() if hooks_of(parameter)
    ]
    for name, layer in module.named_modules():
        if has_gradient_hook(layer):
            hooked.append(name or type(layer).__name__)
    if Tensor.register_hook in called:
        hooked.append("a tensor in forward")
    if hooked:
        return f"{hooked[0]} has a gradient hook, which needs separate calls"
    if network.draws_on_host:
        return "it draws from a generator on the host; use torch's, on the device of the inputs"
    return None


def _try_vmap(trial: _Trial, expected: _Results, called: set[Function]) -> str | None:
    """Switch the module to `vmap` if that agrees with plain torch; otherwise return why not."""
    network = trial.network
    if network.draws and trial.x.is_cuda and called & ATTENTION:
        with sdpa_kernel(SDPBackend.MATH):  # the fused kernels draw other masks for dropout
            expected = trial.of_network(len(trial.x), evaluate=expected.evaluated is not None)
    network.at_once = True
    network.fewest_rows = 1
    network.forms = forms_for(called)
    if network.draws and F.multi_head_attention_forward in called:  # its output may be transposed
        network.forms = {**network.forms, **DROPOUT_IN_MEMORY_ORDER}
    batch_size = tree_leaves(trial.inputs)[0].shape[1]
    if not network.together(trial.x.device, len(trial.x), batch_size):
        network.fewest_rows = math.inf
        return None
    obstacle = _obstacle(trial, expected)
    if obstacle and network.forms and not network.recurrent and not trial.x.is_cuda:
        network.forms = {}
        obstacle = _obstacle(trial, expected)
    may_be_masks = obstacle and obstacle.endswith(DIFFERS) and F.dropout in called
    if may_be_masks and network.draws and not network.forms and not trial.x.is_cuda:
        network.forms = DROPOUT_IN_MEMORY_ORDER  # the module may transpose the input of a dropout
        obstacle = _obstacle(trial, expected)
    network.at_once = obstacle is None
    network.fewest_rows = 4 if network.recurrent or network.convolves else 1
    return obstacle


def _obstacle(trial: _Trial, expected: _Results) -> str | None:
    """Return why `vmap` fails to compute the expected results, or None if it succeeds."""
    try:
        difference = trial.difference(expected, len(trial.x))
    except Exception as error:  # the module is the user's
        return _advice(trial.network.module, error)
    if difference:
        return f"under torch.func.vmap, {difference} {DIFFERS}"
    return None


def _advice(module: nn.Module, error: Exception) -> str:
    """Return a message that names the layer which fails under `vmap`, with a remedy."""
    names = {layer: name for name, layer in module.named_modules()}
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    if any(frame.f_globals.get("__name__") == "torch.utils.checkpoint" for frame in frames):
        return "activation checkpointing needs separate calls; turn it off to train faster"
    # The innermost layer in the traceback is the one that failed.
    owners = (frame.f_locals.get("self") for frame in reversed(frames))
    layer = next((o for o in owners if isinstance(o, nn.Module) and o in names), None)
    name = "" if layer is None else names[layer]
    place = f"layer {name} ({type(layer).__name__})" if name else "the module or its loss"
    if layer is not None and type(layer).__module__.startswith("torch."):
        return f"torch cannot compute {place} for all nodes at once; replace it to train faster"
    cause = first_line(error).removeprefix("vmap: ").partition(". ")[0].rstrip(".")
    return (
        f"torch cannot compute {place} for all nodes at once ({cause}); use only operations that "
        "torch.func.vmap supports to train faster"
    )


@contextmanager
def _explained(network: ModuleRows, inputs: Tree, targets: Tree) -> Iterator[None]:
    """Turn an error of the module or its loss into a UserError that describes the samples."""
    try:
        yield
    except (UserError, MemoryError, torch.OutOfMemoryError):
        raise
    except Exception as error:
        if network.dtype == torch.float64 and _is_about_float32(error):
            raise UserError(
                f"the module {type(network.module).__name__} cannot compute in float64 "
                f"({type(error).__name__}: {first_line(error)}): {FLOAT64_REMEDY}"
            ) from error
        mixed = "dtype" in str(error)  # for example, bytes of pixels times weights
        has_integers = mixed and any(t.dtype == torch.int64 for t in tree_leaves(inputs))
        remedy = "; integers are not converted: use floats for quantities"
        raise UserError(
            f"the module {type(network.module).__name__} fails on samples of the data "
            f"({type(error).__name__}: {first_line(error)}): inputs are "
            f"{describe_batch(inputs)}, targets "
            f"{describe_batch(targets)}{remedy if has_integers else ''}"
        ) from error


def _is_about_float32(error: Exception) -> bool:
    """Whether an error of torch says that an operation needs float32, or mixes it with float64."""
    text = str(error).lower()
    names_float32 = "type" in text and re.search(r"\bfloat(32)?\b", text) is not None
    return names_float32 or "not implemented for 'double'" in text


def _call_once(
    network: ModuleRows, loss: Head, inputs: Tree, targets: Tree, check: Check | None
) -> set[Function]:
    """Compute a loss, count the activations, and return the functions that the module calls."""
    weights = {parameter.data_ptr() for parameter in network.module.parameters()}
    saved = 0

    def count(tensor: Tensor) -> Tensor:
        nonlocal saved
        is_weight = tensor.layout is torch.strided and tensor.data_ptr() in weights
        saved += 0 if is_weight else tensor.numel()
        return tensor.detach()

    calls = Replacing({})
    roundings = Roundings(network.module)
    watching = roundings if network.dtype == torch.float64 else nullcontext()
    with torch.autograd.graph.saved_tensors_hooks(count, lambda tensor: tensor), watching, calls:
        outputs = network.plain(inputs)
    network.activations = max(1, saved // len(tree_leaves(inputs)[0]))
    if check:
        check(outputs, targets)
    with watching:
        value = loss(outputs, copied(targets))
    if rounding := roundings.first_in(set(_graph_of(value))):
        raise UserError(
            f"the module {type(network.module).__name__} cannot compute in float64, since "
            f"{rounding}: {FLOAT64_REMEDY}"
        )
    leaves = _other_leaves(network.module, value)
    del outputs, value
    # Keep only the tensors that a second call uses too. A call may create temporary ones, as
    # transformers does for checkpointing.
    if leaves:
        again = _other_leaves(network.module, loss(network.plain(inputs), copied(targets)))
        leaves = [leaf for leaf in leaves if any(leaf is other for other in again)]
    network.plain.uses_other_leaves = bool(leaves)
    if leaves:
        warnings.warn(
            f"teleport_bench: the module {type(network.module).__name__} or its loss uses a "
            f"tensor of shape {tuple(leaves[0].shape)} that is not trained, since it is none of "
            "the module's parameters: use nn.Parameter, and nn.ModuleList for a list of layers",
            TeleportRuntimeWarning,
            stacklevel=2,
        )
    return calls.called


def _other_leaves(module: nn.Module, value: Tensor) -> list[Tensor]:
    """Return the tensors, other than the module's parameters, that `backward` would reach."""
    parameters = set(map(id, module.parameters()))
    # a leaf tensor is the `variable` of its node
    leaves = (getattr(node, "variable", None) for node in _graph_of(value))
    return [leaf for leaf in leaves if leaf is not None and id(leaf) not in parameters]


def _graph_of(value: Tensor) -> Iterator[Any]:
    """Yield each node of autograd from which a tensor was computed."""
    visited: set[Any] = set()
    ahead: list[Any] = [value.grad_fn]
    while ahead:
        node = ahead.pop()
        if node is None or node in visited:
            continue
        visited.add(node)
        ahead += [before for before, _ in node.next_functions]
        yield node


def _widen_frozen(module: nn.Module, error: Exception) -> bool:
    """Convert frozen parameters to float32 after an error about types, and tell if there were any.

    Samples are converted to float32, which a module of another dtype may not expect.
    """
    floats = {p.dtype for p in module.parameters() if p.is_floating_point()}
    if floats == {torch.float32} or "type" not in str(error):
        return False
    module.float()
    return True


def _refuse_changed_buffers(module: nn.Module, before: dict[str, Tensor]) -> None:
    """Raise UserError if a buffer no longer has its earlier values."""
    for name, buffer in module.named_buffers():
        if name in before and not buffer.to_dense().equal(before[name].to(buffer).to_dense()):
            raise UserError(
                f"buffer {name} of the module changes in training, which only the statistics of "
                "BatchNorm may do: make it a parameter, or compute it in forward"
            )


def _refuse_changes_by_evaluation(network: ModuleRows, inputs: Tree) -> None:
    """Raise UserError if only the first call in evaluation mode changes a frozen parameter.

    The module then notes that it has converted it, which the copies that share it cannot know.
    """
    frozen = {name: p for name, p in network.module.named_parameters() if not p.requires_grad}

    def changed_by_call() -> set[str]:
        versions = {name: parameter._version for name, parameter in frozen.items()}
        with suppress(Exception), torch.no_grad():  # an evaluation reports what fails in this mode
            network.plain(inputs)
        return {name for name, parameter in frozen.items() if parameter._version != versions[name]}

    network.plain.set_mode(training=False)
    if frozen and (changed := changed_by_call()) and (converted := changed - changed_by_call()):
        raise UserError(
            f"the frozen parameter {min(converted)} changes when the module is evaluated, which "
            "would affect all nodes: switch that off, as by rescale_every = 0 in RWKV's config"
        )


def _measure_outputs(network: ModuleRows, inputs: Tree) -> None:
    """Note the size of the module's outputs, and whether their first dimension is the batch."""
    size = tree_leaves(inputs)[0].shape[1]

    def shapes(batch: Tree) -> list[tuple[int, ...]]:
        leaves = tree_leaves(network.plain(batch))
        return [tuple(t.shape) if isinstance(t, Tensor) else () for t in leaves]

    network.batch_first = False
    network.plain.set_mode(training=False)
    with suppress(Exception), torch.no_grad():  # an evaluation reports what fails in this mode
        once = shapes(tree_map(operator.itemgetter(0), inputs))
        network.output_size = max(1, sum(map(math.prod, once)) // size)
        # a batch with one more sample shows which dimension of the outputs is the batch dimension
        longer = shapes(tree_map(lambda t: t.flatten(0, 1)[: size + 1], inputs))
        by_sample = all(shape[:1] == (size,) for shape in once)
        network.batch_first = by_sample and longer == [(size + 1, *shape[1:]) for shape in once]
    network.plain.set_mode(training=True)


keep_earlier_names(__name__)
