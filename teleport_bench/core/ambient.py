"""Global settings of torch and NumPy, which a session may have changed."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any, Literal

import numpy as np
import torch


def on(device: torch.device) -> AbstractContextManager[object]:
    """Make a CUDA device the current one in this block, which captures, streams and waits use."""
    return torch.cuda.device(device) if device.type == "cuda" else nullcontext()


_ERRORS = {"divide": "warn", "over": "warn", "under": "ignore", "invalid": "warn"}
"""Default reactions of NumPy to floating-point errors."""


Precision = Literal["ieee", "tf32", "bf16"]


_BACKENDS: Any = torch.backends  # its types are incomplete
_PRODUCTS = (
    *(_BACKENDS.cuda.matmul, _BACKENDS.cudnn.conv, _BACKENDS.cudnn.rnn),
    *(_BACKENDS.mkldnn.matmul, _BACKENDS.mkldnn.conv, _BACKENDS.mkldnn.rnn),
)


@contextmanager
def rounding(to: Literal["ieee", "tf32"]) -> Iterator[None]:
    """Allow or forbid products of float32 to round their factors to TF32, with 10 of 23 bits; by
    default torch does so in the convolutions of CUDA devices. This only uses torch's newer
    settings: after a change of these, torch refuses to read the older ones."""
    changed = [
        (part, before)
        for part in _PRODUCTS
        if (before := part.fp32_precision) not in (to, "none" if to == "ieee" else to)
    ]
    try:
        for part, _ in changed:
            part.fp32_precision = to
        yield
    finally:
        for part, before in changed:
            part.fp32_precision = before


def multiplied(precision: Precision, device: torch.device) -> AbstractContextManager[object]:
    """Use a run's `precision` for products in this block; a CPU has no TF32."""
    if precision == "bf16":  # autocast's cache would return old parameters
        return torch.autocast(device.type, torch.bfloat16, cache_enabled=False)
    return rounding("tf32") if (precision, device.type) == ("tf32", "cuda") else nullcontext()


@contextmanager
def default_settings() -> Iterator[None]:
    """Restore the default settings of torch and NumPy in this block, so that a run's numbers depend
    only on its own settings, and not on calls in the notebook or plugin that starts it."""
    with ExitStack() as stack:
        if torch.is_inference_mode_enabled():
            stack.enter_context(torch.inference_mode(False))
        if not torch.is_grad_enabled():
            stack.enter_context(torch.enable_grad())
        for device in ("cpu", "cuda"):
            if torch.is_autocast_enabled(device):
                stack.enter_context(torch.autocast(device, enabled=False))
        if torch.empty(0).device.type != "cpu":
            stack.enter_context(torch.device("cpu"))
        if (dtype := torch.get_default_dtype()) != torch.float32:
            stack.callback(torch.set_default_dtype, dtype)
            torch.set_default_dtype(torch.float32)
        stack.enter_context(rounding("ieee"))
        if np.geterr() != _ERRORS:
            stack.enter_context(np.errstate(**_ERRORS))  # type: ignore[arg-type]
        yield
