"""A small self-test of the Triton kernel on a device, which is run before its first use.

Triton can be installed and still fail: it needs a C compiler and Python's headers for its launcher,
and the kernels do not compile for GPUs before sm_70.
"""

from __future__ import annotations

import contextlib
import io
from collections.abc import Callable

import torch
from torch import Tensor

from teleport_kernels.backends import reference
from teleport_kernels.mixing import Mixing

ROWS = 8
COLUMNS = 260
"""The number of columns in the self-test. It spans several thread blocks, of which the last is only
partly filled.
"""


def triton_fault(device: torch.device) -> str | None:
    """Compare two steps and mixes of the Triton kernel with the reference on the CPU.

    Args:
        device: A CUDA device on which no graph is being captured.

    Returns:
        Why Triton cannot be used, as the end of a sentence; None if it has the reference's bits.

    Raises:
        torch.OutOfMemoryError: The device is full, which says nothing about Triton.
    """
    expected = _step_and_mix(reference.mix, torch.device("cpu"))
    try:
        from teleport_kernels.backends import triton  # a broken installation fails here

        with contextlib.redirect_stdout(io.StringIO()):  # Triton prints all PTX that is refused
            result = _step_and_mix(triton.mix, device)
    except torch.OutOfMemoryError:
        raise
    except Exception as error:  # Triton has no common type for its errors
        message = " ".join(str(error).split())
        return f"Triton fails on {device} ({type(error).__name__}: {message:.400})"
    if not torch.equal(result, expected):
        return f"Triton's kernel does not have the bits of the reference on {device}"
    return None


def _step_and_mix(mix: Callable[..., None], device: torch.device) -> Tensor:
    """Return parameters, gradients and momentum after two rounds on a ring, on the CPU."""
    identity = torch.eye(ROWS, dtype=torch.float32, device="cpu")
    ring = Mixing.from_dense((identity + identity.roll(1, 0) + identity.roll(-1, 0)) / 3)
    # not random, so that the user's generators stay as they are
    values = torch.arange(3 * ROWS * COLUMNS, dtype=torch.float32, device="cpu").sin()
    tensors = values.view(3, ROWS, COLUMNS).to(device)
    x, grad, momentum = tensors
    lr = torch.full((ROWS,), 0.1, dtype=torch.float32, device=device)
    ring = ring.to(device)
    for _ in range(2):  # the second is the cached launch, which uses Triton's private interface
        mix(x, ring, x, reference.Step(grad, lr, momentum, 0.9))
    return tensors.cpu()
