"""Measures the memory and arithmetic that a module needs per sample, without training it."""

from __future__ import annotations

import contextlib
import copy
import weakref
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils._pytree import tree_leaves, tree_map_only

from teleport_bench.core.hub_models import switch_off_hub_kernels
from teleport_bench.models.copying import copy_of
from teleport_bench.models.dispatch import DispatchMode
from teleport_bench.models.plain import Tree, arguments
from teleport_bench.models.seeding import seeded

LARGE = 10**7
"""Modules with at least this many parameters are measured with fake tensors, which have shapes but
no data. For smaller ones it is quicker to really compute two samples.
"""

aten = torch.ops.aten
PRODUCTS = (aten.mm, aten.addmm, aten.bmm, aten.baddbmm)
"""The matrix multiplications of torch whose last two arguments are the factors."""


@dataclass(frozen=True)
class Footprint:
    """The costs of one sample in the forward pass of a module."""

    saved: int
    """Bytes that are kept for the backward pass."""
    peak: int
    """The peak memory in bytes of a forward pass that saves nothing for a backward pass."""
    outputs: int
    """Bytes of the outputs."""
    operations: int
    """Floating-point operations of products and convolutions."""

    @property
    def evaluation(self) -> int:
        """The bytes needed to evaluate one sample, including a copy of the outputs for the loss."""
        return max(1, self.peak, 2 * self.outputs)

    @property
    def gradient(self) -> int:
        """The bytes needed to compute the gradient on one sample.

        These are the saved activations, a copy of the outputs for the loss, and the temporary
        gradients of the backward pass.
        """
        return self.saved + self.outputs + self.evaluation


def footprint_of(module: nn.Module, inputs: Tree) -> Footprint:
    """Measure the memory and operations of one forward pass of a module, in training mode.

    It works on a copy. A large module is run on fake tensors without data, unless its forward pass
    depends on their values.

    Args:
        module: The module, on the CPU.
        inputs: A small batch.

    Returns:
        The costs for each sample of the batch.

    Raises:
        Exception: Whatever the module raises for these inputs.
    """
    if sum(parameter.numel() for parameter in module.parameters()) >= LARGE:
        with contextlib.suppress(Exception):  # such as .item() of a tensor without values
            return _measure_with_fake_tensors(module, inputs)
    return _measure(copy_of(module), inputs)


def _measure_with_fake_tensors(module: nn.Module, inputs: Tree) -> Footprint:
    """Measure a forward pass on fake tensors, which have shapes but no data."""
    from torch._subclasses.fake_tensor import FakeTensorMode

    shapes_only = FakeTensorMode(allow_non_fake_inputs=True)
    empty = copy.deepcopy(module, {id(p): shapes_only.from_tensor(p) for p in module.parameters()})
    switch_off_hub_kernels(empty)
    empty_inputs = tree_map_only(Tensor, shapes_only.from_tensor, inputs)
    with shapes_only:
        return _measure(empty, empty_inputs)


def _measure(module: nn.Module, inputs: Tree) -> Footprint:
    """Call a module, and count what it allocates, keeps and multiplies."""
    args, named = arguments(inputs)
    counter = _Counter([*module.parameters(), *module.buffers()])
    with (
        torch.enable_grad(),
        sdpa_kernel(SDPBackend.MATH),  # needs the most memory, and `vmap` uses it
        torch.autograd.graph.saved_tensors_hooks(counter.save, lambda nothing: nothing),
        counter,
    ):
        outputs = seeded(lambda: module.train()(*args, **named), 0)
    output_bytes = sum(leaf.nbytes for leaf in tree_leaves(outputs) if isinstance(leaf, Tensor))
    input_bytes = sum(leaf.nbytes for leaf in tree_leaves(inputs))
    n_samples = len(tree_leaves(inputs)[0])
    return Footprint(
        saved=counter.saved // n_samples,
        peak=(counter.peak + input_bytes) // n_samples,
        outputs=output_bytes // n_samples,
        operations=counter.operations // n_samples,
    )


class _Counter(DispatchMode):  # type: ignore[no-untyped-call]
    """Counts the bytes that torch's calls allocate, except for `weights`, and their operations."""

    def __init__(self, weights: Sequence[Tensor]) -> None:
        super().__init__()
        self.saved = 0
        self.peak = 0
        self.operations = 0
        self._weights = _storages(weights)
        self._alive = weakref.WeakSet[torch.UntypedStorage]()
        self._saved = weakref.WeakSet[torch.UntypedStorage]()

    def save(self, tensor: Tensor) -> None:
        """Count the bytes of a tensor that autograd saves for the backward pass, and drop it."""
        for storage in _storages(tensor) - self._weights:
            if storage not in self._saved:
                self._saved.add(storage)
                self.saved += storage.nbytes()

    def __torch_dispatch__(
        self,
        func: Any,
        types: Sequence[type],
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        self._alive.update(_storages(result) - self._weights)
        self.peak = max(self.peak, sum(storage.nbytes() for storage in self._alive))
        # Each output takes a multiplication and an addition for every term of its sum.
        if func.overloadpacket in PRODUCTS:
            self.operations += 2 * result.numel() * args[-2].shape[-1]
        elif func.overloadpacket is aten.convolution:
            self.operations += 2 * result.numel() * args[1].shape[1:].numel()
        return result


def _storages(tree: Any) -> set[torch.UntypedStorage]:
    """Return the memory behind the dense tensors of a tree; views have that of their base."""
    tensors = (leaf for leaf in tree_leaves(tree) if isinstance(leaf, Tensor))
    return {tensor.untyped_storage() for tensor in tensors if tensor.layout is torch.strided}
