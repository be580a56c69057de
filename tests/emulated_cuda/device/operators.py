"""Torch's operators on CUDA tensors: the CPU's kernels on views of the same memory.

They are registered for the dispatch key of CUDA, below autograd, vmap and autocast. So all of these
take their CUDA branches, as on a GPU.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch._ops import OpOverload

from emulated_cuda.device import attention, graphs, memory, rules
from emulated_cuda.device.rules import tensors_in

aten = torch.ops.aten
CPU_KEY = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)

VIEWS = (
    *("as_strided", "view", "_reshape_alias", "unfold", "view_as_real", "view_as_complex"),
    *("resize_", "is_set_to", "set_.source_Storage", "set_.source_Tensor"),
    "set_.source_Storage_storage_offset",
)
"""Operators that touch no values, so that the CPU's code works on CUDA tensors as it is."""
WHOLE = ("convolution", "convolution_backward", "native_group_norm", "native_layer_norm")
"""Operators whose generic code would look for cuDNN or for other kernels that are missing."""
KERNELS: dict[str, Callable[..., Any]] = {
    "_copy_from": lambda self, dst, **_: dst.copy_(self),
    "histc": lambda self, **bins: self.double().histc(**bins).to(self.dtype),  # also for integers
    "_scaled_dot_product_efficient_attention": attention.forward,
    "_scaled_dot_product_efficient_attention_backward": attention.backward,
}
"""Kernels for operators that the CPU lacks. They take their arguments by name."""

generators: list[torch.Generator] = []
"""The default generator of each device."""
_libraries: list[torch.library.Library] = []
"""Registrations last as long as these objects."""


def install() -> None:
    """Register a kernel for CUDA for every operator."""
    memory.library.install()
    generators.extend(torch.Generator(f"cuda:{index}") for index in range(2))
    everything = torch.library.Library("_", "IMPL")
    everything.fallback(execute, "CUDA")
    special = torch.library.Library("aten", "IMPL")
    for name in VIEWS:
        special.impl(name, functools.partial(_operator(name).redispatch, CPU_KEY), "CUDA")
    for name in WHOLE:
        special.impl(name, functools.partial(execute, _operator(name)), "CUDA")
    special.impl("copy_", _copy, "CUDA")
    special.impl("empty.memory_format", _empty, "CUDA")
    special.impl("empty_strided", _empty_strided, "CUDA")
    _libraries.extend([everything, special])


def _operator(name: str) -> OpOverload:
    packet, _, overload = name.partition(".")
    return getattr(getattr(aten, packet), overload or "default")


def _copy(target: Tensor, source: Tensor, non_blocking: bool = False) -> Tensor:
    execute(aten._copy_from.default, source, target, non_blocking)
    return target


def _empty(
    size: Sequence[int], memory_format: torch.memory_format | None = None, **options: Any
) -> Tensor:
    with _plain_dispatch():
        stride = torch.empty(size, device="meta", memory_format=memory_format).stride()
    return _empty_strided(size, stride, **options)


def _empty_strided(
    size: Sequence[int],
    stride: Sequence[int],
    dtype: torch.dtype | None = None,
    device: torch.device | None = None,
    **_: object,
) -> Tensor:
    index = None if device is None else device.index
    return memory.new_tensor(size, stride, dtype or torch.get_default_dtype(), index)


class Signature(NamedTuple):
    """What the schema of an operator says about its arguments, each given by its name."""

    name: str
    positional: list[str]
    tensors: set[str]
    """Arguments that are one tensor, for which Python may pass a number."""
    written: set[str]
    outs: set[str]
    is_random: bool


@functools.cache
def _signature(operator: OpOverload) -> Signature:
    name = operator._schema.name.partition("::")[2]
    arguments = operator._schema.arguments
    written = {a.name for a in arguments if a.alias_info and a.alias_info.is_write}
    return Signature(
        name=name,
        positional=[a.name for a in arguments if not a.kwarg_only],
        tensors={a.name for a in arguments if str(a.type) in ("Tensor", "Optional[Tensor]")},
        written={"dst"} if name == "_copy_from" else written,
        outs={a.name for a in arguments if a.is_out},
        is_random=torch.Tag.nondeterministic_seeded in operator.tags,
    )


def execute(operator: OpOverload, *args: Any, **kwargs: Any) -> Any:
    """Run an operator that has a CUDA tensor or a CUDA device among its arguments."""
    with _plain_dispatch():
        return Call(operator, args, kwargs).launch()


class Call:
    """One call of an operator."""

    def __init__(self, operator: OpOverload, args: Sequence[Any], kwargs: dict[str, Any]) -> None:
        self.operator = operator
        self.signature = _signature(operator)
        self.arguments = dict(zip(self.signature.positional, args, strict=False)) | kwargs
        tensors = tensors_in(list(self.arguments.values()))
        self.on_device = [tensor for tensor in tensors if tensor.is_cuda]
        self.device = self.on_device[0].get_device() if self.on_device else graphs.device_index()
        device = torch.device("cuda", self.device)
        rules.enforce(self.signature.name, self.arguments, tensors, device)
        self.written: dict[int, Tensor] = {}
        """The arguments that the operator writes, by the id of their tensor on the host."""

    def launch(self) -> Any:
        """Run the CPU's kernel, and return its results as CUDA tensors."""
        on_host = {name: self._to_host(name, value) for name, value in self.arguments.items()}
        generator = self.arguments.get("generator") or generators[self.device]
        # a graph keeps the kernel, so it must not refer to the CUDA tensors, or to this object
        kernel = Kernel(self.operator, on_host, generator)
        used = (tensor.data_ptr() for tensor in self.on_device)
        written = (tensor.data_ptr() for tensor in self.written.values())
        result = graphs.launch(kernel, self.device, used, written)
        return _map_tensors(lambda tensor: self._to_device(tensor, kernel), result)

    def _to_host(self, name: str, value: Any) -> Any:
        if isinstance(value, torch.device):
            return torch.device("cpu")
        if isinstance(value, torch.Generator):
            return None  # see `_drawing_from`
        if name in self.signature.tensors and isinstance(value, int | float | complex):
            return memory.number_as_tensor(value)
        return _map_tensors(functools.partial(self._tensor_to_host, name), value)

    def _tensor_to_host(self, name: str, tensor: Tensor) -> Tensor:
        if name in self.signature.outs and not tensor.numel():
            on_host = torch.empty(0, dtype=tensor.dtype, device="cpu")  # the kernel resizes it
        elif tensor.is_cuda:
            on_host = memory.host_view(tensor)
        else:  # a graph keeps the value that a scalar of the host has now
            on_host = tensor.clone() if graphs.is_capturing() else tensor
        if name in self.signature.written:
            self.written[id(on_host)] = tensor
        return on_host

    def _to_device(self, result: Tensor, kernel: Kernel) -> Tensor:
        tensor = self.written.get(id(result))
        if tensor is not None and tensor.data_ptr() == result.data_ptr():
            kernel.destinations.append(None)
            return tensor
        if tensor is None:
            dense = result if result.is_contiguous() else torch.empty_like(result)
            tensor = memory.new_tensor(result.shape, dense.stride(), result.dtype, self.device)
        else:
            aten.resize_.default.redispatch(CPU_KEY, tensor, result.shape)
        kernel.destinations.append(memory.host_view(tensor).copy_(result))
        return tensor


class Kernel:
    """The CPU's kernel with its arguments, which a graph can run again."""

    def __init__(
        self, operator: OpOverload, arguments: dict[str, Any], generator: torch.Generator
    ) -> None:
        self.operator = operator
        self.arguments = arguments
        self.generator = generator
        self.destinations: list[Tensor | None] = []
        """After the first run: where each result belongs, or None if it is written in place."""

    def __call__(self) -> Any:
        signature = _signature(self.operator)
        drawing = _drawing_from(self.generator) if signature.is_random else contextlib.nullcontext()
        with _plain_dispatch(), drawing:
            if signature.name in KERNELS:
                result = KERNELS[signature.name](**self.arguments)
            else:
                keywords = dict(self.arguments)
                args = [keywords.pop(name) for name in signature.positional if name in keywords]
                result = self.operator(*args, **keywords)
            for destination, tensor in zip(self.destinations, tensors_in(result), strict=False):
                if destination is not None:
                    destination.copy_(tensor)
        return result


def _map_tensors(function: Callable[[Tensor], Tensor], value: Any) -> Any:
    if isinstance(value, list | tuple):
        return type(value)(_map_tensors(function, item) for item in value)
    return function(value) if isinstance(value, Tensor) else value


@contextlib.contextmanager
def _plain_dispatch() -> Iterator[None]:
    """Hide the work inside a kernel from modes, autograd, autocast and vmap."""
    with (
        torch._C._DisableTorchDispatch(),
        torch._C.DisableTorchFunction(),
        torch._C._AutoDispatchBelowAutograd(),
        torch._C._DisableAutocast(),
        torch._C._DisableFuncTorch(),
    ):
        yield


@contextlib.contextmanager
def _drawing_from(generator: torch.Generator) -> Iterator[None]:
    """Lend the state of a device's generator to the CPU's, from which the kernels draw."""
    host_state = torch.default_generator.get_state()
    torch.default_generator.set_state(generator.get_state())
    try:
        yield
        generator.set_state(torch.default_generator.get_state())
    finally:
        torch.default_generator.set_state(host_state)
