"""Losses and metrics of modules: functions of outputs and targets.

They return one value for the batch, or one for each sample. A user's function is checked for
accidental broadcasting: (N, 1) minus (N,) is (N, N), every output minus every target, whose mean
looks like a valid loss.
"""

from __future__ import annotations

import contextlib
import functools
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F
from torch.utils._pytree import tree_leaves, tree_map

from teleport_bench.core.errors import (
    TeleportRuntimeWarning,
    UserError,
    first_line,
    suggest_name,
    warn_of_namesake,
)
from teleport_bench.core.metrics import METRICS, Metric
from teleport_bench.core.references import Digest, referenced_object
from teleport_bench.core.registry import LOSSES, BuiltIn, clear_component_caches
from teleport_bench.data.next_tokens import IGNORED as IGNORED
from teleport_bench.models.plain import copied
from teleport_bench.problems.adapted import logits_of

OF_CLASSES = (F.cross_entropy, F.nll_loss)
"""Functions that take the scores of classes, which are in the second dimension, and the classes."""

CHOICES = (torch.take_along_dim, Tensor.take_along_dim)
"""Torch operations whose second argument is an index into the first, and is not broadcast against
it.
"""


def check_shapes(name: str, function: Callable[..., Any], outputs: Any, targets: Any) -> None:
    """Try a loss or metric on one batch, to find mistakes that would silently give wrong values.

    The function may slice, squeeze or expand outputs and targets itself, but must not let torch
    broadcast them against each other. If it sums over the batch, a RuntimeWarning is issued.

    Args:
        name: The function's name in messages.
        function: A function of (outputs, targets).
        outputs: A model's outputs for a small batch.
        targets: The targets of that batch.

    Raises:
        UserError: If the function fails, or broadcasts outputs and targets.
    """
    function = _on_copies(function)
    try:
        function(_mark(outputs, "outputs"), _mark(targets, "targets"))
    except UserError as error:
        raise UserError(f"{name}: {error}") from error
    except Exception:
        # either the loss fails, or it only fails on the tensor subclass that `_mark` returns
        try:
            function(outputs, targets)
        except Exception as error:
            logits = logits_of(outputs)
            if _broadcast_shape(logits, targets):
                raise UserError(f"{name}: {_explain_shapes(logits, targets)}") from error
            reason = first_line(error)
            with contextlib.suppress(Exception):
                function(outputs, tree_map(Tensor.float, targets))
                reason += ": use floats as targets"
            raise UserError(
                f"{name} fails on outputs {_format_shapes(outputs)} and targets "
                f"{_format_shapes(targets)}: {reason}"
            ) from error
    if _is_sum(function, outputs, targets):
        warnings.warn(
            f"teleport_bench: {name} is a sum over the samples of a batch, so its recorded values "
            "depend on the size of the set: return their mean, or a number for each sample, as "
            'with reduction="mean" or "none"',
            TeleportRuntimeWarning,
            stacklevel=2,
        )


def _on_copies(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a function so that it cannot change its arguments."""
    return lambda *arguments: function(*copied(arguments))


def _is_sum(function: Callable[..., Any], *batch: Any) -> bool:
    """Whether a function is twice as large for a batch in which each sample occurs twice."""
    with contextlib.suppress(Exception):  # it may only take batches of one size
        doubled = tree_map(lambda tensor: torch.cat([tensor, tensor]), batch)
        once = function(*batch).double().mean()
        twice = function(*doubled).double().mean()
        return bool(torch.isclose(twice, 2 * once) and not torch.isclose(twice, once))
    return False


def _format_shapes(tree: Any) -> str:
    """Describe the shapes of tensors; other parts are named by their types."""

    def shape(leaf: Any) -> object:
        return tuple(leaf.shape) if isinstance(leaf, Tensor) else type(leaf).__name__

    return str(tree_map(shape, dict(tree) if isinstance(tree, dict) else tree))


def _mark(tree: Any, side: str) -> Any:
    """Tag each tensor as coming from the "outputs" or the "targets", to detect broadcasting."""

    def mark(tensor: Tensor) -> _Marked:
        marked = tensor.detach().as_subclass(_Marked)
        marked.side = side
        marked.alone = isinstance(tree, Tensor)
        return marked

    return tree_map(mark, tree)


class _Marked(Tensor):
    """A tensor that remembers whether it was computed from the outputs, the targets, or both."""

    side = ""
    """What the tensor depends on: "outputs", "targets" or "both"."""
    alone = True
    """Whether the outputs (or targets) that it came from are a single tensor."""

    @classmethod
    def __torch_function__(
        cls, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        marked = [x for x in tree_leaves((args, kwargs)) if isinstance(x, cls)]
        with torch._C.DisableTorchFunctionSubclass():
            # Only an operation that brings outputs and targets together can broadcast them wrongly.
            sides = {x.side: x for x in marked}
            if {"outputs", "targets"} <= sides.keys():
                _check_operation(function, sides["outputs"], sides["targets"], args, kwargs)
        result = super().__torch_function__(function, types, args, kwargs)  # type: ignore[no-untyped-call]
        for x in tree_leaves(result):
            if isinstance(x, cls):
                x.side = next(iter(sides)) if len(sides) == 1 else "both"
                x.alone = all(one.alone for one in marked)
        return result


def _check_operation(
    function: Any, outputs: _Marked, targets: _Marked, args: Any, kwargs: Any
) -> None:
    """Raise UserError if an operation broadcasts outputs and targets, or has only one class."""
    if function in OF_CLASSES and outputs.shape[min(1, outputs.ndim - 1)] == 1:
        raise UserError(one_output(outputs))
    shape = _broadcast_shape(outputs, targets)
    # one of several target tensors that fits into the other side may be a weight or a mask
    may_be_weight = not targets.alone and shape in (outputs.shape, targets.shape)
    # top-k accuracy compares each target with several predicted classes
    are_several = shape == outputs.shape and outputs.numel() > targets.numel()
    are_candidates = are_several and outputs.dtype == torch.int64
    if shape and not (may_be_weight or are_candidates) and _broadcasts(function, args, kwargs):
        raise UserError(_explain_shapes(outputs, targets))


def _broadcast_shape(outputs: Any, targets: Any) -> tuple[int, ...] | None:
    """Return the shape to which torch broadcasts both; None if it cannot, or if they are equal."""
    are_tensors = isinstance(outputs, Tensor) and isinstance(targets, Tensor)
    if are_tensors and outputs.shape != targets.shape:
        with contextlib.suppress(ValueError):
            return np.broadcast_shapes(outputs.shape, targets.shape)
    return None


def _explain_shapes(outputs: Tensor, targets: Tensor) -> str:
    """Explain that outputs and targets have different shapes, and suggest a remedy."""
    output_shape = tuple(outputs.shape)
    target_shape = tuple(targets.shape)
    remedy = "use as many outputs as targets in the module, or expand these in the loss"
    if targets.numel() == len(outputs) and not targets.is_floating_point():
        remedy = "use classes of shape (N,)"
    elif outputs.numel() == targets.numel():
        suggestion = f"(N, {', '.join(map(str, output_shape[1:]))})" if output_shape[1:] else "(N,)"
        remedy = f"use targets of shape {suggestion}"
    return (
        f"outputs are {output_shape} and targets {target_shape}, so they cannot be compared "
        f"one by one: {remedy}"
    )


def _broadcasts(function: Any, args: Any, kwargs: Any) -> bool:
    """Tell whether an operation broadcasts outputs and targets, by trying it on small tensors.

    For example, subtraction broadcasts, but picking the score of the target class does not.
    """

    def probe(x: Any, shapes: dict[str, tuple[int, ...]]) -> Any:
        if not isinstance(x, _Marked):
            return x
        return torch.zeros(shapes.get(x.side, ()), dtype=x.dtype, device=x.device)

    for output_shape, target_shape in (((5, 1, 1), (1, 7, 1)), ((5, 7, 1), (5, 1, 1))):
        shapes: dict[str, tuple[int, ...]] = {"outputs": output_shape, "targets": target_shape}
        with contextlib.suppress(Exception), warnings.catch_warnings():
            warnings.simplefilter("ignore")  # some losses of torch warn
            probes = tree_map(functools.partial(probe, shapes=shapes), (args, kwargs))
            result = function(*probes[0], **probes[1])
            if isinstance(result, Tensor) and result.shape in ((), (5, 7, 1)):
                return function not in CHOICES
    return False


def one_output(outputs: Tensor) -> str:
    """Return advice for a model that has only one output, although its loss needs one per class."""
    return (
        f"outputs are {tuple(outputs.shape)}, one for two classes or more: use an output for each "
        "class, and integers (N,) as targets"
    )


@dataclass(frozen=True)
class Measure:
    """A metric of a model's outputs and the targets."""

    function: Callable[..., Tensor]
    """Computes the metric from (outputs, targets)."""
    final: Callable[[Tensor], Tensor] | None = None
    """A function that is applied to the value on the whole data set, such as a square root; or
    None.
    """


MEASURES: dict[str, Measure] = {}
"""Metrics of modules by name."""

BUILT_IN_MEASURES: dict[str, Measure] = {}
"""The built-in ones, including those whose names users have taken."""


def metric[Function: Callable[..., Tensor]](
    *,
    better: str,
    name: str | None = None,
    label: str | None = None,
    unit: str = "",
    format: str = "{:.4g}",  # noqa: A002
    log: bool = False,
    final: Callable[[Tensor], Tensor] | None = None,
) -> Callable[[Function], Function]:
    """Register a function of (outputs, targets) as a metric of modules, as a decorator.

    The value of the metric is that of the function on the outputs and targets of a whole set, so it
    need not be a mean over samples: F1 and AUC work. A value that is not finite is recorded as NaN.
    Runs get the curves test_NAME and validation_NAME, of the mean model, and test_NAME_rows, the
    mean over the local models. A metric with the name of a built-in one takes its place wherever
    `metrics` names it, with a warning.

    Args:
        better: Whether "higher" or "lower" values are better.
        name: The metric's NAME; by default that of the function.
        label: Its name in tables and figures; by default NAME with spaces for underscores.
        unit: A unit to show after the label.
        format: The format string of a value in tables.
        log: Whether figures use a logarithmic axis.
        final: A function to apply to the value on the whole set, such as `torch.sqrt`.

    Returns:
        A decorator, which returns the function unchanged.

    Raises:
        UserError: If the name is "loss", or another metric of the user has it.

    Example:
        >>> @tb.metric(better="lower")
        ... def largest_error(outputs, targets):
        ...     return (outputs - targets).abs().max()
        >>> float(largest_error(torch.tensor([1.0, 2.0]), torch.tensor([1.0, 5.0])))
        3.0
    """

    def register(function: Function) -> Function:
        metric_name = name or function.__name__
        full_label = (label or metric_name.replace("_", " ")) + (f" [{unit}]" if unit else "")
        if metric_name == "loss":
            raise UserError("the name of the metric 'loss' is reserved: choose another name")
        curves = _curves_of(metric_name, full_label, better, format, log=log)
        registered = Measure(function, final)
        if getattr(function, "__module__", None) == __name__ and metric_name not in MEASURES:
            METRICS.add_built_in(curves)
            BUILT_IN_MEASURES[metric_name] = registered
        else:
            replaces_curves = METRICS.replace(curves)
            is_built_in = MEASURES.get(metric_name, registered) is BUILT_IN_MEASURES.get(
                metric_name
            )
            if replaces_curves or is_built_in:
                warn_of_namesake(f"metric '{metric_name}'", "to use both, rename yours")
                clear_component_caches()
        MEASURES[metric_name] = registered
        return function

    return register


def _curves_of(
    name: str, full_label: str, better: str, number_format: str, *, log: bool
) -> dict[str, Metric]:
    """Return the names under which reports show a metric: test, validation and local models."""
    labels = {
        f"test_{name}": f"test {full_label}, mean model",
        f"test_{name}_rows": f"test {full_label}, mean over local models",
        f"validation_{name}": f"validation {full_label}, mean model",
        f"validation_{name}_rows": f"validation {full_label}, mean over local models",
    }
    return {curve: Metric(label, better, number_format, log=log) for curve, label in labels.items()}


def measure(name: str) -> Measure:
    """Return a registered metric. Raises UserError for an unknown name."""
    if name not in MEASURES:
        raise UserError(
            f"unknown metric '{name}'{suggest_name(name, [*MEASURES, 'loss'])}; write "
            '@teleport_bench.metric(better="higher") above your own function'
        )
    return (BUILT_IN_MEASURES if isinstance(name, BuiltIn) else MEASURES)[name]


@LOSSES.register("cross_entropy")
def cross_entropy(outputs: Tensor, targets: Tensor) -> Tensor:
    """Cross-entropy of class scores, (batch, classes) or (batch, classes, ..) as in torch."""
    outputs = _scores(outputs)
    if targets.is_floating_point() and targets.shape != outputs.shape:
        raise UserError(
            "cross_entropy needs classes, but targets are quantities: use integers (for a "
            "table, set classes = true), or the loss 'mse'"
        )
    return F.cross_entropy(outputs, targets)


@LOSSES.register("next_token")
def next_token(outputs: Tensor, targets: Tensor) -> Tensor:
    """Cross-entropy of scores (batch, length, tokens) of the token that follows each place.

    Targets that equal the inputs, except for -100, are shifted by one place, as in transformers.
    """
    return F.cross_entropy(_scores(outputs).flatten(0, -2), targets.flatten())


@LOSSES.register("mse")
def mse(outputs: Tensor, targets: Tensor) -> Tensor:
    """Mean squared error."""
    return (_reshape_to_targets(outputs, targets) - targets).square().mean()


@LOSSES.register("given")
def own_loss(outputs: Any, targets: Any, *, of: str, sha256: Digest) -> Tensor:
    """The loss function from a script's call of `tb.from_module`.

    Args:
        outputs: The module's outputs for a batch.
        targets: The targets of the batch.
        of: The name of the function, for messages.
        sha256: The digest under which `tb.from_module` has stored it in this process.

    Returns:
        The function's result.
    """
    loss: Tensor = referenced_object("loss", of, sha256)(outputs, targets)
    return loss


@metric(better="higher", format="{:.3f}")
def accuracy(outputs: Tensor, targets: Tensor) -> Tensor:
    """The fraction of samples whose target class has the highest score.

    Args:
        outputs: Scores, with the classes in the last dimension, or in the second as in torch.
        targets: Classes, of which -100 is left out as in the loss; or probabilities, of which the
            highest counts.

    Returns:
        The accuracy, from 0 to 1.

    Raises:
        UserError: If the targets are regression targets, or there is only one score per sample.
    """
    outputs = _scores(outputs)
    if targets.is_floating_point():
        if outputs.shape != targets.shape or outputs.ndim < 2:
            raise UserError("accuracy needs classes, but targets are quantities: use 'mae'")
        _check_scores(outputs, 1)
        targets = targets.argmax(1)
    class_dim = -1 if outputs.shape[:-1] == targets.shape else 1
    _check_scores(outputs, class_dim)
    n_correct = (outputs.argmax(class_dim) == targets).sum()
    if outputs.dtype == torch.float64:  # a quotient of integers is float32
        n_correct = n_correct.double()
    return n_correct / (targets != IGNORED).sum()


@metric(better="lower", label="mean absolute error", log=True)
def mae(outputs: Tensor, targets: Tensor) -> Tensor:
    """Mean absolute error."""
    return (_reshape_to_targets(outputs, targets) - targets).abs().mean()


# every problem has this metric
METRICS.add_built_in(_curves_of("loss", "loss", "lower", "{:.4g}", log=True))
metric(better="lower", name="rmse", label="root mean squared error", final=torch.sqrt)(mse)
metric(better="lower", name="perplexity", final=torch.exp)(next_token)


def _scores(outputs: Any) -> Tensor:
    """Return the tensor that a built-in function compares with targets, at least in float32."""
    scores = logits_of(outputs)
    if not isinstance(scores, Tensor):
        raise UserError(
            f"outputs are {_format_shapes(outputs)}, expected a tensor or an object with .logits: "
            "return that from forward, or use your own function"
        )
    return scores.float() if scores.dtype in (torch.float16, torch.bfloat16) else scores


def _check_scores(outputs: Tensor, dim: int) -> None:
    if outputs.ndim < 2 or outputs.shape[dim] == 1:
        raise UserError(
            f"{one_output(outputs)}; or count outputs > 0 in your own metric (tb.metric)"
        )


def _reshape_to_targets(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return outputs in the shape of the targets: (batch, 1) minus (batch,) would be a matrix."""
    outputs = _scores(outputs)
    if outputs.numel() != targets.numel():
        raise UserError(
            f"outputs are {tuple(outputs.shape)} and targets {tuple(targets.shape)}, expected "
            "equally many numbers"
        )
    return outputs.reshape(targets.shape)
