"""Repeats calls that have passed all checks, since these take longer than a small mix.

A training loop makes the same call again and again. After the first one, a *plan* remembers the
form of its tensors: their types, shapes, strides and flags. For a call of the same form, only the
addresses and numbers are left to check. Whatever is doubtful goes the long way, which says what is
wrong.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor, get_num_threads, is_grad_enabled, is_inference_mode_enabled

from teleport_kernels import backends
from teleport_kernels.backends import cpu, is_requested
from teleport_kernels.backends.reference import Repeat, Step
from teleport_kernels.checks import as_rows, in_place, is_stacked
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

NUMBERS = frozenset((float, int, np.float64, np.float32))
NO_NUMBERS = (0.0, 0.0, 0.0)

MOST_PLANS = 4
"""Of calls that only differ in what `_key` leaves out, such as the dtype or the strides."""


class Plan(NamedTuple):
    """What is known of all calls of one form."""

    tensors: list[tuple[int, int, int]]
    """For each tensor its place in the call, the bytes of a value, and the bytes that it spans."""
    have_form: Callable[..., bool]
    """Tells whether other tensors, in this order, have the form of these."""
    apart: list[tuple[int, int, int, int]]
    """The places and spans of two tensors that must not overlap, since one is written."""
    is_in_place: bool
    """Whether out is x, or a view with its address, such as `x.data`."""
    run: Repeat


def repeat(
    mixing: Mixing,
    call: Call,
    beta: float | Tensor = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
    *,
    validate: bool,
    differences: bool = False,
) -> Tensor | None:
    """Mix by the plan of an earlier call.

    Args:
        mixing: The matrix W.
        call: The tensors, and the step size.
        beta: The momentum coefficient. A call with one for each row has no plan.
        nesterov: Whether to use Nesterov's momentum.
        weight_decay: The factor with which x is added to the gradient.
        validate: Whether the values of `source` and `target` must be checked.
        differences: Whether the call sums differences, as in `gossip_mix`.

    Returns:
        The result. None, with nothing written, if there is no plan or the call may be invalid.
    """
    if traced() or is_requested() or type(mixing) is not Mixing or type(nesterov) is not bool:
        return None
    try:
        for plan in mixing.plans[_key(call, nesterov, validate, differences)]:
            if addresses := _checked_addresses(plan, call):
                break
        else:
            return None
    except KeyError, AttributeError, RuntimeError, TypeError:  # or there is no proper tensor
        return None
    x, out, grad, momentum, lr, _, _ = call
    if addresses[LR]:
        if not lr.ndim:
            addresses[LR] = 0
        lr = 0.0 if addresses[LR] or not lr.is_cpu else lr.item()  # which would wait for a GPU
    numbers = NO_NUMBERS if grad is None else _checked_numbers(lr, beta, weight_decay)
    if numbers is None or (momentum is None and beta):
        return None
    mixing.check_unchanged()
    mixed: Tensor = out
    if out is None:
        mixed = cpu.new_rows(x, mixing.n_rows)
        addresses[OUT] = mixed.data_ptr()
    if not plan.run(call, mixed, addresses, numbers):
        return None
    # kernels write by address, so autograd must be told what has changed
    _increment_version((mixed,) if momentum is None else (mixed, momentum))
    return mixed


def remember(
    mixing: Mixing,
    call: Call,
    mixed: Tensor,
    step: Step | None = None,
    *,
    validate: bool,
    differences: bool = False,
) -> None:
    """Make a plan of a call that has succeeded, unless its arguments had to be converted.

    Args:
        mixing: The matrix W, which keeps the plan.
        call: The tensors and the step size, as they were given.
        mixed: The result of the call, as flat rows.
        step: The SGD step that was taken, if any.
        validate: Whether the values of `source` and `target` were checked.
        differences: Whether the call has summed differences.
    """
    if not CAN_PLAN or (step is not None and isinstance(step.beta, Tensor)):
        return
    x, out, _, _, lr, source, target = call
    has_indices = source is not None or target is not None
    if is_requested() or not mixed.numel() or (has_indices and validate and not x.is_cpu):
        return
    is_scalar = isinstance(lr, Tensor) and not lr.ndim and lr.is_floating_point()
    if step is not None and not (lr is step.lr or is_scalar or type(lr) in NUMBERS):
        return
    if not all(index is None or index.is_contiguous() for index in (source, target)):
        return
    repeater = backends.repeater(x.device, "differences_repeater" if differences else "repeater")
    rows = as_rows(x)["x"] if is_stacked(x) else x
    run = repeater and repeater(rows, mixing, mixed, step, source, target)
    if run is None:
        return
    tensors = {place: value for place, value in enumerate(call) if isinstance(value, Tensor)}
    if out is x:
        del tensors[OUT]
    if target is source:
        tensors.pop(TARGET, None)
    try:
        guard = _guard(*tensors.values())
    except TypeError, AttributeError:  # the private class has changed
        return
    spans = {place: _span(tensor) for place, tensor in tensors.items()}
    written = {X if out is x else OUT, MOMENTUM} & tensors.keys()
    is_in_place = in_place(rows, mixed)
    pairs = {frozenset((a, b)) for a in written for b in tensors if a != b}
    if is_in_place:
        pairs.discard(frozenset((X, OUT)))
    plan = Plan(
        [(place, t.itemsize, spans[place]) for place, t in tensors.items()],
        guard,
        [(a, spans[a], b, spans[b]) for a, b in pairs],
        is_in_place,
        run,
    )
    key = _key(call, step is not None and step.nesterov, validate, differences)
    mixing.plans[key] = [plan, *mixing.plans.get(key, ())][:MOST_PLANS]


def _key(call: Call, nesterov: bool, validate: bool, differences: bool) -> tuple[Any, ...]:
    """Return what tells a matrix's plans apart. It is cheaper than the whole form."""
    x, out, grad, momentum, lr, source, target = call
    kinds = type(x), type(out), type(grad), type(momentum), type(lr), type(source), type(target)
    modes = get_num_threads(), is_grad_enabled(), is_inference_mode_enabled()
    return x.shape, out is x, target is source, kinds, nesterov, validate, differences, modes


def _guard(*tensors: Tensor) -> Callable[..., bool]:
    """Return the check by which torch.compile knows distinct tensors like these, in one call."""
    guards: Any = TensorGuards  # torch's type stub omits the tensors
    check: Callable[..., bool] = guards(
        *tensors, dynamic_dims_sizes=None, dynamic_dims_strides=None
    ).check
    return check


def _span(tensor: Tensor) -> int:
    """Return the bytes from the first value of a tensor to the end of its last."""
    begin, end = check_memory("a tensor", tensor)
    return end - begin


def _checked_numbers(lr: Any, beta: Any, weight_decay: Any) -> tuple[float, float, float] | None:
    """Return the numbers of a step, or None if one is unusual."""
    if type(beta) not in NUMBERS or type(weight_decay) not in NUMBERS:
        return None
    is_small = abs(lr) <= FLOAT32_MAX and 0 <= beta <= 1 and 0 <= weight_decay <= FLOAT32_MAX
    return (lr, beta, weight_decay) if is_small else None


def _checked_addresses(plan: Plan, call: Call) -> list[int] | None:
    """Return the address of each tensor of a call, or None if the plan does not hold for them."""
    addresses = [0] * len(call)
    tensors = []
    for place, itemsize, span in plan.tensors:
        tensor = call[place]
        address = addresses[place] = tensor.data_ptr()
        # The guard would end the process for a tensor without strides. Such a tensor is nested, or
        # has raised an error for its address.
        if tensor.is_nested or address % itemsize:
            return None
        if tensor.storage_offset() * itemsize + span > tensor.untyped_storage().nbytes():
            return None
        tensors.append(tensor)
    if not plan.have_form(*tensors):
        return None
    if call[TARGET] is call[SOURCE]:
        addresses[TARGET] = addresses[SOURCE]
    if plan.is_in_place:
        if addresses[OUT] not in (0, addresses[X]):
            return None
        addresses[OUT] = addresses[X]
    for a, span_a, b, span_b in plan.apart:
        if -span_a < addresses[a] - addresses[b] < span_b:
            return None
    return addresses
