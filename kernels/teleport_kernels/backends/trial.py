"""A small self-test of each Triton kernel on a device, which is run before their first use.

Triton can be installed and still fail: it needs a C compiler and Python's headers for its launcher,
and the kernels do not compile for GPUs before sm_70.
"""

from __future__ import annotations

import contextlib
import io
from types import ModuleType

import torch
from torch import Tensor

from teleport_kernels.backends import reference, strategies
from teleport_kernels.mixing import Mixing

ROWS = 8
COLUMNS = 260
"""The number of columns in the self-test. It spans several thread blocks, of which the last is only
partly filled.
"""


def triton_fault(device: torch.device) -> str | None:
    """Compare each Triton kernel with the reference on the CPU.

    Args:
        device: A CUDA device on which no graph is being captured.

    Returns:
        Why Triton cannot be used, as the end of a sentence; None if it has the reference's bits.

    Raises:
        torch.OutOfMemoryError: The device is full, which says nothing about Triton.
    """
    expected = _call_each_kernel(reference, torch.device("cpu"))
    try:
        from teleport_kernels.backends import triton  # a broken installation fails here

        with contextlib.redirect_stdout(io.StringIO()):  # Triton prints all PTX that is refused
            results = _call_each_kernel(triton, device)
    except torch.OutOfMemoryError:
        raise
    except Exception as error:  # Triton has no common type for its errors
        message = " ".join(str(error).split())
        return f"Triton fails on {device} ({type(error).__name__}: {message:.400})"
    for name, result in results.items():
        if not torch.equal(result, expected[name]):
            return f"Triton's kernel {name} does not have the bits of the reference on {device}"
    return None


def _call_each_kernel(backend: ModuleType, device: torch.device) -> dict[str, Tensor]:
    """Return what a backend writes in the case of each strategy and other kernel, on the CPU."""
    identity = torch.eye(ROWS, dtype=torch.float32, device="cpu")
    ring = Mixing.from_dense((identity + identity.roll(1, 0) + identity.roll(-1, 0)) / 3).to(device)
    complete = Mixing.from_dense(torch.full_like(identity, 1 / ROWS)).to(device)
    # not random, so that the user's generators stay as they are
    values = torch.arange(4 * ROWS * COLUMNS, dtype=torch.float32, device="cpu").sin()
    values = values.view(4, ROWS, COLUMNS).to(device)
    lr = torch.full((ROWS,), 0.1, dtype=torch.float32, device=device)
    source = torch.arange(ROWS, device=device).roll(1)
    results = {}
    for name in strategies.STRATEGIES:
        tensors = values.clone()
        x, grad, momentum, out = tensors
        step = reference.Step(grad, lr, momentum, 0.9)
        with strategies.force(name):
            for _ in range(2):  # the second is the cached launch, by Triton's private interface
                if name == "direct":
                    backend.mix(x, ring, out)
                elif name == "streamed":
                    backend.mix(x, complete, x, step)
                else:
                    backend.mix(x, ring, x, step, source, source.flip(0))
        results[name] = tensors.cpu()
    x, *_, out = values
    backend.differences(x, ring, out)
    mean, distance = backend.consensus(x, torch.tensor([0, ROWS], device=device))
    return results | {"differences": out.cpu(), "consensus": torch.cat([mean[0], distance]).cpu()}
