"""Losses and metrics of modules: functions of outputs and targets.

They return a value of the batch, or a number for each sample. Torch broadcasts tensors of
different shapes: (N, 1) minus (N,) is (N, N), every output minus every target, and the mean looks
like a valid loss.
"""

from __future__ import annotations

import contextlib
import functools
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, TypeVar

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F
from torch.utils._pytree import tree_leaves, tree_map

from teleport_bench.core.errors import UserError, first_line, nearest
from teleport_bench.core.metrics import METRICS, Metric
from teleport_bench.core.objects import Digest, held
from teleport_bench.core.registry import LOSSES
from teleport_bench.data.next_tokens import IGNORED as IGNORED
from teleport_bench.problems.adapted import logits_of

OF_CLASSES = (F.cross_entropy, F.nll_loss)
"""Functions that take the scores of classes, which are in the second dimension, and the classes."""

CHOICES = (torch.take_along_dim, Tensor.take_along_dim)
"""Operations whose second argument is an index into the first."""


def check_shapes(name: str, function: Callable[..., Any], outputs: Any, targets: Any) -> None:
    """Raise UserError if a function of these outputs and targets fails or broadcasts them, and warn
    if the result is a sum over the batch.

    name: the function's name in messages. A function may slice, squeeze or expand them itself.
    """
    try:
        function(_marked(outputs, "outputs"), _marked(targets, "targets"))
    except UserError as error:
        raise UserError(f"{name}: {error}") from error
    except Exception:  # raised by the function, or since it cannot take marked tensors
        try:
            function(outputs, targets)
        except Exception as error:
            if _fit(logits := logits_of(outputs), targets):
                raise UserError(f"{name}: {_of_two_shapes(logits, targets)}") from error
            said = first_line(error)
            with contextlib.suppress(Exception):
                function(outputs, tree_map(Tensor.float, targets))
                said += ": use floats as targets"
            raise UserError(
                f"{name} fails on outputs {_shapes(outputs)} and targets {_shapes(targets)}: {said}"
            ) from error
    if _is_sum(function, outputs, targets):
        warnings.warn(
            f"teleport_bench: {name} is a sum over the samples of a batch, so its recorded values "
            "depend on the size of the set: return their mean, or a number for each sample, as "
            'with reduction="mean" or "none"',
            RuntimeWarning,
            stacklevel=2,
        )


def _is_sum(function: Callable[..., Any], *batch: Any) -> bool:
    """Whether a function is twice as large for a batch in which each sample occurs twice."""
    with contextlib.suppress(Exception):  # it may only take batches of one size
        double = tree_map(lambda tensor: torch.cat([tensor, tensor]), batch)
        once, twice = (function(*each).double().mean() for each in (batch, double))
        return bool(torch.isclose(twice, 2 * once) and not torch.isclose(twice, once))
    return False


def _shapes(tree: Any) -> str:
    """Describe the shapes of tensors; other parts are named by their types."""

    def shape(leaf: Any) -> object:
        return tuple(leaf.shape) if isinstance(leaf, Tensor) else type(leaf).__name__

    return str(tree_map(shape, dict(tree) if isinstance(tree, dict) else tree))


def _marked(tree: Any, side: str) -> Any:
    def mark(tensor: Tensor) -> _Marked:
        marked = tensor.detach().as_subclass(_Marked)
        marked.side, marked.alone = side, isinstance(tree, Tensor)
        return marked

    return tree_map(mark, tree)


class _Marked(Tensor):
    """A tensor with a mark: whether it depends on the outputs, on the targets, or on both."""

    side = ""
    alone = True
    """Whether this is the only tensor of outputs or targets."""

    @classmethod
    def __torch_function__(
        cls, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        marked = [x for x in tree_leaves((args, kwargs)) if isinstance(x, cls)]
        with torch._C.DisableTorchFunctionSubclass():
            sides = {x.side: x for x in marked}
            if {"outputs", "targets"} <= sides.keys():
                _check(function, sides["outputs"], sides["targets"], args, kwargs)
        result = super().__torch_function__(function, types, args, kwargs)  # type: ignore[no-untyped-call]
        for x in tree_leaves(result):
            if isinstance(x, cls):
                x.side = next(iter(sides)) if len(sides) == 1 else "both"
                x.alone = all(one.alone for one in marked)
        return result


def _check(function: Any, outputs: _Marked, targets: _Marked, args: Any, kwargs: Any) -> None:
    """Raise UserError if an operation broadcasts outputs and targets, or has only one class."""
    if function in OF_CLASSES and outputs.shape[min(1, outputs.ndim - 1)] == 1:
        raise UserError(one_output(outputs))
    both = _fit(outputs, targets)
    whole = targets.alone or both not in (outputs.shape, targets.shape)  # not a weight among others
    if both and whole and _stretches(function, args, kwargs):
        raise UserError(_of_two_shapes(outputs, targets))


def _fit(outputs: Any, targets: Any) -> tuple[int, ...] | None:
    """Return the shape to which torch broadcasts both; None if it cannot, or if they are equal."""
    both = isinstance(outputs, Tensor) and isinstance(targets, Tensor)
    if both and outputs.shape != targets.shape:
        with contextlib.suppress(ValueError):
            return np.broadcast_shapes(outputs.shape, targets.shape)
    return None


def _of_two_shapes(outputs: Tensor, targets: Tensor) -> str:
    ours, theirs = tuple(outputs.shape), tuple(targets.shape)
    remedy = "use as many outputs as targets in the module, or expand these in the loss"
    if targets.numel() == len(outputs) and not targets.is_floating_point():
        remedy = "use classes of shape (N,)"
    elif outputs.numel() == targets.numel():
        wanted = f"(N, {', '.join(map(str, ours[1:]))})" if ours[1:] else "(N,)"
        remedy = f"use targets of shape {wanted}"
    return (
        f"outputs are {ours} and targets {theirs}, so they cannot be compared one by one: {remedy}"
    )


def _stretches(function: Any, args: Any, kwargs: Any) -> bool:
    """Whether an operation broadcasts outputs and targets of these shapes. Differences do; choosing
    the score of a class does not."""

    def probe(x: Any, shapes: dict[str, tuple[int, ...]]) -> Any:
        if not isinstance(x, _Marked):
            return x
        return torch.zeros(shapes.get(x.side, ()), dtype=x.dtype, device=x.device)

    for ours, theirs in (((5, 1, 1), (1, 7, 1)), ((5, 7, 1), (5, 1, 1))):
        shapes: dict[str, tuple[int, ...]] = {"outputs": ours, "targets": theirs}
        with contextlib.suppress(Exception), warnings.catch_warnings():
            warnings.simplefilter("ignore")  # some losses of torch warn
            probes = tree_map(functools.partial(probe, shapes=shapes), (args, kwargs))
            result = function(*probes[0], **probes[1])
            if isinstance(result, Tensor) and result.shape in ((), (5, 7, 1)):
                return function not in CHOICES
    return False


def one_output(outputs: Tensor) -> str:
    """Return a remedy for a single score that should distinguish classes."""
    return (
        f"outputs are {tuple(outputs.shape)}, one for two classes or more: use an output for each "
        "class, and whole numbers (N,) as targets"
    )


Function = TypeVar("Function", bound=Callable[..., Tensor])


@dataclass(frozen=True)
class Measure:
    """A metric of outputs and targets. final: a function of the mean over a set, such as a root."""

    function: Callable[..., Tensor]
    final: Callable[[Tensor], Tensor] | None = None


MEASURES: dict[str, Measure] = {}
"""Metrics of modules by name."""


def metric(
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

    better: "higher" or "lower". name: by default the function's; curves are then called test_NAME
    and validation_NAME, of the mean model, and test_NAME_rows, the mean over own models. label,
    unit, format, log: how tables and figures show it. final: a function of the mean over the whole
    set, such as torch.sqrt. Raises UserError for a name that is taken by another metric.

    The value of the metric is that of the function on the outputs and targets of a whole set, so it
    need not be a mean over samples: F1 and AUC work. A value that is not finite is recorded as NaN.
    """

    def register(function: Function) -> Function:
        called = name or function.__name__
        shown = (label or called.replace("_", " ")) + (f" [{unit}]" if unit else "")
        _announce(called, shown, better, format, log=log)
        MEASURES[called] = Measure(function, final)
        return function

    return register


def _announce(name: str, shown: str, better: str, form: str, *, log: bool) -> None:
    """Register the curves of a metric for tables and figures."""
    labels = {
        f"test_{name}": f"test {shown}, mean model",
        f"test_{name}_rows": f"test {shown}, mean over own models",
        f"validation_{name}": f"validation {shown}, mean model",
    }
    for curve, label in labels.items():
        METRICS[curve] = Metric(label, better, form, log=log)


def measure(name: str) -> Measure:
    """Return a registered metric. Raises UserError for an unknown name."""
    if name not in MEASURES:
        raise UserError(
            f"unknown metric '{name}'{nearest(name, [*MEASURES, 'loss'])}; write "
            '@teleport_bench.metric(better="higher") above your own function'
        )
    return MEASURES[name]


@LOSSES.register("cross_entropy")
def cross_entropy(outputs: Tensor, targets: Tensor) -> Tensor:
    """Cross-entropy of class scores, (batch, classes) or (batch, classes, ..) as in torch."""
    outputs = _scores(outputs)
    if targets.is_floating_point() and targets.shape != outputs.shape:
        raise UserError(
            "cross_entropy needs classes, but targets are quantities: use whole numbers (for a "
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
    return (_alike(outputs, targets) - targets).square().mean()


@LOSSES.register("given")
def own_loss(outputs: Any, targets: Any, *, of: str, sha256: Digest) -> Tensor:
    """The loss function from a script's call of `tb.from_module`."""
    loss: Tensor = held("loss", of, sha256)(outputs, targets)
    return loss


@metric(better="higher", format="{:.3f}")
def accuracy(outputs: Tensor, targets: Tensor) -> Tensor:
    """Share of samples whose target class has the highest score. Scores of classes are in the last
    dimension, or in the second as in torch. If targets are probabilities, the most probable class
    counts. Targets of -100 are left out, as in the loss."""
    outputs = _scores(outputs)
    if targets.is_floating_point():
        if outputs.shape != targets.shape or outputs.ndim < 2:
            raise UserError("accuracy needs classes, but targets are quantities: use 'mae'")
        _check_scores(outputs, 1)
        targets = targets.argmax(1)
    scores = -1 if outputs.shape[:-1] == targets.shape else 1
    _check_scores(outputs, scores)
    return (outputs.argmax(scores) == targets).sum() / (targets != IGNORED).sum()


@metric(better="lower", label="mean absolute error", log=True)
def mae(outputs: Tensor, targets: Tensor) -> Tensor:
    """Mean absolute error."""
    return (_alike(outputs, targets) - targets).abs().mean()


_announce("loss", "loss", "lower", "{:.4g}", log=True)  # every problem has this metric
metric(better="lower", name="rmse", label="root mean squared error", final=torch.sqrt)(mse)
metric(better="lower", name="perplexity", final=torch.exp)(next_token)


def _scores(outputs: Any) -> Tensor:
    """Return the tensor that a built-in function compares with targets, at least in float32."""
    scores = logits_of(outputs)
    if not isinstance(scores, Tensor):
        raise UserError(
            f"outputs are {_shapes(outputs)}, expected a tensor or an object with .logits: return "
            "that from forward, or use your own function"
        )
    return scores.float() if scores.dtype in (torch.float16, torch.bfloat16) else scores


def _check_scores(outputs: Tensor, dim: int) -> None:
    if outputs.ndim < 2 or outputs.shape[dim] == 1:
        raise UserError(
            f"{one_output(outputs)}; or count outputs > 0 in your own metric (tb.metric)"
        )


def _alike(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return outputs in the shape of the targets: (batch, 1) minus (batch,) would be a matrix."""
    outputs = _scores(outputs)
    if outputs.numel() != targets.numel():
        raise UserError(
            f"outputs are {tuple(outputs.shape)} and targets {tuple(targets.shape)}, expected "
            "equally many numbers"
        )
    return outputs.reshape(targets.shape)
