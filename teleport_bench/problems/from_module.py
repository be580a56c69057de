"""Problems from the user's own modules, data and functions."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from teleport_bench.core import references
from teleport_bench.core.errors import UserError, type_in_words
from teleport_bench.core.registry import PROBLEMS, BuiltIn, Choice, of_this_package
from teleport_bench.data import Samples
from teleport_bench.data.conventions import split_labels
from teleport_bench.data.in_memory import dataset_of
from teleport_bench.models.seeding import seeded
from teleport_bench.problems.losses import MEASURES, Measure


def from_module(
    make: nn.Module | Callable[[], nn.Module],
    train: Any,
    test: Any,
    *,
    validation: Any = None,
    loss: str | Mapping[str, Any] | Callable[[Any, Any], Tensor] = "cross_entropy",
    metrics: str | Callable[..., Tensor] | Sequence[str | Callable[..., Tensor]] = (),
    partition_by: str | Mapping[str, Any] = "iid",
    columns: Mapping[str, Any] | None = None,
    name: str | None = None,
    **options: Any,
) -> Choice:
    """Turn a module, data and a loss into a problem; the data are divided among the nodes.

    A run uses these objects in their state at its start; arrays and tensors are copied now. Each
    has a digest of its content, including the code and values that it reads, so that runs with
    different objects have different ids. Records can be read without the objects; to repeat a run,
    call this again.

    On the CPU, a module runs in C++ if it and its loss only use common operations: linear layers,
    convolutions, pooling, normalisations, dropout, residual sums and the usual activations.
    A record's `made.gradients` says how the module was computed, and what prevented a faster way.

    Args:
        make: A module, with whose parameters all runs begin; or a function that returns a new
            module, whose initial parameters then depend on the seed of a run.
        train: The training data: tensors or arrays (inputs, targets), a dict of them with "labels",
            a `torch.utils.data.Dataset`, a `datasets.Dataset`, or `Samples`. An array of images of
            uint8 is normalised as for the built-in models, unless its targets are not classes and
            the module accepts integers. The module receives other inputs unchanged: a dict as
            keyword arguments, a tuple as positional ones.
        test: The test data, in any of these forms.
        validation: The data on which learning rates are tuned; by default a tenth of `train` is
            held out. With 0 there are none, and no validation metrics.
        loss: "cross_entropy", "mse", "next_token", or a function of (outputs, targets).
        metrics: Names of metrics, or functions that `tb.metric` has registered.
        partition_by: How the training samples are divided among the nodes: a partition's name, or a
            dict with its name and options.
        columns: Metadata of the samples of `train`, such as their authors, for the partition
            "by_column".
        name: The name of the data in records.
        **options: Further options of the problem "supervised", such as `batch_size`.

    Returns:
        The problem. Pass it wherever a problem's name is accepted, as in `RunSpec(problem=...)`.

    Raises:
        UserError: If the parts do not fit together.

    Example:
        >>> inputs = torch.linspace(-1, 1, 100)[:, None]
        >>> data = (inputs, 3 * inputs)
        >>> problem = tb.from_module(torch.nn.Linear(1, 1), data, data, loss="mse", batch_size=8)
        >>> problem["name"], problem["batch_size"]
        ('supervised', 8)
    """
    if isinstance(loss, type):
        raise UserError(f"the loss {name_of(loss)} is a class: use {name_of(loss)}(), a function")
    module = _build_module(make, 0)
    name_of_model = name_of(make)
    if not name_of_model.isidentifier():  # such as "<lambda>"
        name_of_model = name_of(module)
    client = partition_by.get("column") if isinstance(partition_by, Mapping) else None
    # with any other loss, the module's `forward` may expect the labels among its inputs
    if isinstance(loss, str | nn.CrossEntropyLoss):
        train, test, validation = map(split_labels, (train, test, validation))
    build_data = functools.partial(dataset_of, name=name or "given", columns=columns, client=client)
    if type(validation) is int and validation == 0:
        data = build_data(train, test, held=0)
    else:
        data = build_data(train, test, validation)
    without_validation = {} if len(data.validation) else {"validation": 0}
    copied = not any(isinstance(part, Samples) for part in (train, test, validation))
    names = _metric_names([metrics] if isinstance(metrics, str) or callable(metrics) else metrics)
    settings = {
        "name": BuiltIn("supervised"),
        "model": references.refer(make, name_of_model, None if make is module else _with_module),
        "data": references.refer(data, data.name, fixed=copied) | without_validation,
        "partition": partition_by,
        "loss": references.refer(loss, name_of(loss)) if callable(loss) else loss,
        "metrics": names,
        **options,
    }
    registered = {name: MEASURES[name] for name in names if name in MEASURES}
    user_metrics = {
        name: measure for name, measure in registered.items() if _is_user_defined(measure)
    }
    if user_metrics:
        settings["own_metrics"] = references.refer(user_metrics, "metrics")["sha256"]
    problem: Choice = PROBLEMS.resolve(settings)
    return problem


def name_of(value: Any) -> str:
    """Return the name of a function or class, or of an object's class."""
    return str(getattr(value, "__name__", type(value).__name__))


def _metric_names(metrics: Sequence[str | Callable[..., Tensor]]) -> list[str]:
    """Return the registered names of metrics."""
    name_by_function = {measure.function: name for name, measure in MEASURES.items()}
    for function in metrics:
        if not isinstance(function, str) and function not in name_by_function:
            raise UserError(
                f"the metric {name_of(function)} needs a direction: write "
                '@teleport_bench.metric(better="higher"), or "lower", above it'
            )
    return [metric if isinstance(metric, str) else name_by_function[metric] for metric in metrics]


def _is_user_defined(measure: Measure) -> bool:
    return not of_this_package(measure.function)


def _with_module(make: nn.Module | Callable[[], nn.Module]) -> Any:
    """Return what to hash for a function that builds modules: the function and one such module.

    The module is included since the function may read files. Initial values that depend on the seed
    are omitted, since processors round them differently.
    """
    first, second = (_build_module(make, seed) for seed in (0, 1))
    others = dict(itertools.chain(second.named_parameters(), second.named_buffers()))
    for name, tensor in itertools.chain(first.named_parameters(), first.named_buffers()):
        if not torch.equal(tensor, others[name]):
            tensor.data = torch.zeros_like(tensor)
    return make, first


def _build_module(make: nn.Module | Callable[[], nn.Module], seed: int) -> nn.Module:
    """Return `make` if it is a module; otherwise call it with this seed, and check the result."""
    if isinstance(make, nn.Module):
        return make
    if not callable(make):
        raise UserError(f"expected a module, or a function that returns one, got {make!r:.80}")
    try:
        module = seeded(make, seed)
    except TypeError as error:
        if "required" not in str(error):
            raise
        raise UserError(
            f"{name_of(make)} cannot be called without arguments ({error}): use a function that "
            f"creates the module, as in lambda: {name_of(make)}(..)"
        ) from error
    if isinstance(module, nn.Module) and any(map(is_lazy, module.parameters())):
        raise UserError(
            f"{name_of(module)} has layers without sizes, such as LazyLinear: set all sizes"
        )
    if not isinstance(module, nn.Module):
        raise UserError(f"{name_of(make)} returns {type_in_words(module)}, expected an nn.Module")
    return module
