"""Repeats calls that have passed all checks, since these take longer than a small mix.

A training loop makes the same call again and again. After the first one, a *plan* remembers the
form of its tensors: their types, shapes, strides and flags. For a call of the same form, only the
addresses and numbers are left to check. Whatever is doubtful goes the long way, which says what is
wrong.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from torch import Tensor, get_num_threads, is_grad_enabled, is_inference_mode_enabled

from teleport_kernels import backends
from teleport_kernels.backends import cpu, is_requested
from teleport_kernels.backends.reference import Repeat, Step
from teleport_kernels.mixing import Mixing
from teleport_kernels.tensors import FLOAT32_MAX, check_memory
from teleport_kernels.torch_ops import traced

try:
    from torch._C import _increment_version
    from torch._C._dynamo.guards import TensorGuards
except ImportError:  # these names are private; without them every call is checked in full
    CAN_PLAN = False
else:
    CAN_PLAN = True

Call = tuple[Any, ...]
"""The unchecked arguments x, out, grad, momentum, lr, source and target."""
X, OUT, GRAD, MOMENTUM, LR, SOURCE, TARGET = range(7)

NUMBERS = (float, int)
NO_NUMBERS = (0.0, 0.0, 0.0)


class Plan(NamedTuple):
    """What is known of all calls of one form."""

    tensors: list[tuple[int, int, int, Callable[[Tensor], bool]]]
    """For each tensor its place in the call, the bytes of a value, the bytes that it spans, and a
    function that tells whether another tensor has its form.
    """
    apart: list[tuple[int, int, int, int]]
    """The places and spans of two tensors that must not overlap, since the first is written."""
    run: Repeat


def repeat(
    mixing: Mixing,
    call: Call,
    beta: float | Tensor = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
    *,
    validate: bool,
) -> Tensor | None:
    """Mix by the plan of an earlier call.

    Args:
        mixing: The matrix W.
        call: The tensors, and the step size.
        beta: The momentum coefficient. A call with one for each row has no plan.
        nesterov: Whether to use Nesterov's momentum.
        weight_decay: The factor with which x is added to the gradient.
        validate: Whether the values of `source` and `target` must be checked.

    Returns:
        The result. None, with nothing written, if there is no plan or the call may be invalid.
    """
    if traced() or is_requested() or type(mixing) is not Mixing or type(nesterov) is not bool:
        return None
    try:
        plan: Plan = mixing.plans[_key(call, nesterov, validate)]
        addresses = _checked_addresses(plan, call)
    except (KeyError, AttributeError, RuntimeError, TypeError):  # or there is no proper tensor
        return None
    x, out, grad, momentum, lr, _, _ = call
    numbers = NO_NUMBERS if grad is None else _checked_numbers(lr, beta, weight_decay)
    if addresses is None or numbers is None or (momentum is None and beta):
        return None
    mixing.check_unchanged()
    mixed: Tensor = cpu.new_rows(x, mixing.n_rows) if out is None else out
    addresses[OUT] = addresses[OUT] or mixed.data_ptr()
    if not plan.run(call, mixed, addresses, numbers):
        return None
    # kernels write by address, so autograd must be told what has changed
    _increment_version((mixed,) if momentum is None else (mixed, momentum))
    return mixed


def remember(
    mixing: Mixing, call: Call, mixed: Tensor, step: Step | None = None, *, validate: bool
) -> None:
    """Make a plan of a call that has succeeded, unless its arguments had to be converted.

    Args:
        mixing: The matrix W, which keeps the plan.
        call: The tensors and the step size, as they were given.
        mixed: The result of the call.
        step: The SGD step that was taken, if any.
        validate: Whether the values of `source` and `target` were checked.
    """
    if not CAN_PLAN or (step is not None and isinstance(step.beta, Tensor)):
        return
    x, out, _, _, lr, source, target = call
    has_indices = source is not None or target is not None
    if is_requested() or not mixed.numel() or (has_indices and validate and not x.is_cpu):
        return
    if step is not None and lr is not step.lr and type(lr) not in NUMBERS:
        return
    if not all(index is None or index.is_contiguous() for index in (source, target)):
        return
    repeater = backends.repeater(x.device)
    run = repeater and repeater(x, mixing, mixed, step, source, target)
    if run is None:
        return
    tensors = {place: value for place, value in enumerate(call) if isinstance(value, Tensor)}
    if out is x:
        del tensors[OUT]
    try:
        guards = {place: _guard(tensor) for place, tensor in tensors.items()}
    except (TypeError, AttributeError):  # the private class has changed
        return
    spans = {place: _span(tensor) for place, tensor in tensors.items()}
    written = {X if out is x else OUT, MOMENTUM} & tensors.keys()
    mixing.plans[_key(call, step is not None and step.nesterov, validate)] = Plan(
        [(place, t.itemsize, spans[place], guards[place]) for place, t in tensors.items()],
        [(a, spans[a], b, spans[b]) for a in written for b in tensors if a != b],
        run,
    )


def _key(call: Call, nesterov: bool, validate: bool) -> tuple[Any, ...]:
    """Return what tells a matrix's plans apart. It is cheaper than the whole form."""
    x, out, grad, momentum, lr, source, target = call
    kinds = type(x), type(out), type(grad), type(momentum), type(lr), type(source), type(target)
    modes = get_num_threads(), is_grad_enabled(), is_inference_mode_enabled()
    return x.nbytes, out is x, kinds, nesterov, validate, modes


def _guard(tensor: Tensor) -> Callable[[Tensor], bool]:
    """Return the check by which torch.compile knows tensors like this one, in a single call."""
    guards: Any = TensorGuards  # torch's type stub omits the tensors
    check: Callable[[Tensor], bool] = guards(
        tensor, dynamic_dims_sizes=None, dynamic_dims_strides=None
    ).check
    return check


def _span(tensor: Tensor) -> int:
    """Return the bytes from the first value of a tensor to the end of its last."""
    begin, end = check_memory("a tensor", tensor)
    return end - begin


def _checked_numbers(lr: Any, beta: Any, weight_decay: Any) -> tuple[float, float, float] | None:
    """Return the numbers of a step, with 0 for a tensor of step sizes; None if one is unusual."""
    rate = lr if type(lr) in NUMBERS else 0.0
    if type(beta) not in NUMBERS or type(weight_decay) not in NUMBERS:
        return None
    is_small = abs(rate) <= FLOAT32_MAX and 0 <= beta <= 1 and 0 <= weight_decay <= FLOAT32_MAX
    return (rate, beta, weight_decay) if is_small else None


def _checked_addresses(plan: Plan, call: Call) -> list[Any] | None:
    """Return the address of each tensor of a call, or None if the plan does not hold for them."""
    addresses: list[Any] = [None] * len(call)
    for place, itemsize, span, has_form in plan.tensors:
        tensor = call[place]
        address = addresses[place] = tensor.data_ptr()
        # The guard would end the process for a tensor without strides. Such a tensor is nested, or
        # has raised an error for its address.
        if tensor.is_nested or not has_form(tensor) or address % itemsize:
            return None
        if tensor.storage_offset() * itemsize + span > tensor.untyped_storage().nbytes():
            return None
    for a, span_a, b, span_b in plan.apart:
        if -span_a < addresses[a] - addresses[b] < span_b:
            return None
    return addresses
