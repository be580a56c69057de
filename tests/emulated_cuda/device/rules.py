"""What CUDA refuses although the CPU's kernels would compute it, and where it waits."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from emulated_cuda.device.graphs import wait_for_device
from emulated_cuda.device.limits import check_grid

READ_ON_THE_HOST = {
    *("_local_scalar_dense", "equal", "nonzero", "masked_select", "bincount", "histc"),
    *("_unique2", "unique_dim", "unique_consecutive"),
}
"""Operators whose result, or its shape, the host needs."""
INDEXING = {"index", "index_put_", "_index_put_impl_"}
FLOATS_ONLY = {"mm", "bmm", "addmm", "baddbmm", "mv", "addmv", "dot", "convolution"}
COUNT_IN_32_BITS = {"convolution", "max_pool2d_with_indices", "avg_pool2d", "reflection_pad2d"}
"""Operators of which some CUDA kernels count the values of a tensor in int32."""


def tensors_in(value: Any) -> list[Tensor]:
    """Return the tensors in an argument or a result, which may be a nested list."""
    if isinstance(value, list | tuple):
        return [tensor for item in value for tensor in tensors_in(item)]
    return [value] if isinstance(value, Tensor) else []


def enforce(
    name: str, arguments: Mapping[str, Any], tensors: list[Tensor], device: torch.device
) -> None:
    """Apply CUDA's rules to a call of an operator.

    Args:
        name: The operator, such as "addmm".
        arguments: Its arguments by name.
        tensors: All tensors in them.
        device: The device that runs it.

    Raises:
        RuntimeError: With CUDA's message, if it would refuse the call.
    """
    if name == "_copy_from":
        # The driver stages a small copy from the host, and returns before the device has made it.
        is_staged = arguments.get("non_blocking") and arguments["self"].is_cpu
        if not (is_staged or all(tensor.is_cuda for tensor in tensors)):
            wait_for_device("a copy between host and device")
        return
    indices = tensors_in(arguments["indices"]) if name in INDEXING else []
    for tensor in tensors:
        is_index = any(tensor is index for index in indices)
        may_be_on_the_host = is_index or tensor.ndim == 0
        if tensor.device != device and not (tensor.is_cpu and may_be_on_the_host):
            raise RuntimeError(
                "Expected all tensors to be on the same device, but found at least two devices, "
                f"{device} and {tensor.device}! ({name})"
            )
    if name in INDEXING:
        _enforce_indexing(arguments, indices)
    counts_repeats = name == "repeat_interleave" and arguments.get("output_size") is None
    if name in READ_ON_THE_HOST or counts_repeats:
        wait_for_device(name)
    if name in FLOATS_ONLY and not tensors[0].is_floating_point():
        raise NotImplementedError(f'"{name}_cuda" not implemented for {tensors[0].dtype}')
    enforce_sizes(name, arguments)
    generator = arguments.get("generator")
    if generator is not None and generator.device.type != "cuda":
        raise RuntimeError("Expected a 'cuda' device type for generator but found 'cpu'")


def enforce_sizes(name: str, arguments: Mapping[str, Any]) -> None:
    """Refuse the shapes that torch's CUDA kernels cannot launch or index; it needs no values."""
    if name == "native_group_norm_backward":  # group_norm_kernel.cu
        check_grid(arguments["N"], arguments["group"])
    if name.startswith("reflection_pad1d"):  # ReflectionPad.cu
        check_grid(1, *arguments["self"].shape[:-1])
    if name.removesuffix("_backward") in COUNT_IN_32_BITS:
        largest = max(tensor.numel() for tensor in tensors_in([*arguments.values()]))
        if largest >= 2**31:
            raise RuntimeError(f"integer out of range ({name} of {largest} values)")


def _enforce_indexing(arguments: Mapping[str, Any], indices: list[Tensor]) -> None:
    if not arguments["self"].is_cuda:
        raise RuntimeError(
            "indices should be either on cpu or on the same device as the indexed tensor (cpu)"
        )
    if any(index.is_cpu or index.dtype == torch.bool for index in indices):
        wait_for_device("an index on the host, or a mask")
    if "values" in arguments and arguments["values"].is_cpu:
        wait_for_device("values on the host")
