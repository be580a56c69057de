"""The forward and backward passes of k modules as one, by `torch.func.vmap` over their rows."""

from __future__ import annotations

import contextlib
import operator
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

from teleport_kernels.modules.binding import Layout
from teleport_kernels.modules.copies import is_compiled
from teleport_kernels.modules.parameter_hooks import hooks_of
from teleport_kernels.tensors import has_memory, shown

type Slot = tuple[dict[str, Any], str]
"""The dict in which a layer keeps a parameter or buffer, and its key there."""

LOOP = "use the loop `for node, module in nodes.active.items(): loss(module(x), y).backward()`"

LARGE_MATRIX = 4096
"""From this many weights on, `LinearByRows` saves more than its further operations cost."""

_training = operator.attrgetter("training")


class BatchedPass:
    """Runs the code of the first module on the stacked tensors of all."""

    def __init__(self, modules: Sequence[nn.Module], layout: Layout) -> None:
        self.layout, self._model, self._k = layout, modules[0], len(modules)
        self._layers = layout.watches[0].layers
        kinds = list(map(type, self._layers))
        for row, watch in enumerate(layout.watches):
            if list(map(type, watch.layers)) != kinds:
                raise ValueError(f"modules 0 and {row} have different layers: {LOOP}")
        self._is_compiled = any(map(is_compiled, self._layers))
        self._stacks = [
            stack.detach().requires_grad_(p.requires_grad)
            for block in layout.blocks
            for stack, p in zip(block.values.stacks, block.parameters, strict=False)
        ]
        """Each mixed parameter of all modules, (k, ...). They are views of the rows."""
        self._has_large_matrix = any(_is_large_matrix(stack[0]) for stack in self._stacks)
        positions: dict[Tensor, int] = {}
        for block in layout.blocks:
            for i, p in enumerate(block.parameters):
                first = block.parameters[i % len(block.forms)]
                positions.setdefault(first, len(positions))
                if p.requires_grad != first.requires_grad:
                    raise ValueError(f"only some modules have frozen a parameter: {LOOP}")
        self._slots = [
            ((layer._parameters, key), positions[p])
            for layer in self._layers
            for key, p in layer._parameters.items()
            if p in positions
        ]
        self._unmixed = [
            (i, key)
            for i, layer in enumerate(self._layers)
            for key, p in layer._parameters.items()
            if p not in positions and p is not layout.watches[-1].layers[i]._parameters.get(key)
        ]
        """The frozen parameters that each module has for itself, by layer and key."""

    def backward(self, loss: Callable[..., Tensor], inputs: Any, targets: Any) -> Tensor:
        """Add to the gradients of all modules, update their buffers, and return the k losses."""
        self._check(inputs, targets)
        slots, others = self._other_tensors()
        replaced: list[int] = []

        def loss_of_node(
            parameters: list[Tensor], buffers: list[Tensor], x: Any, y: Any
        ) -> tuple[Tensor, list[Tensor]]:
            tensors = [(slot, parameters[i]) for slot, i in self._slots]
            tensors += [(slot, buffers[i]) for slot, i in slots]
            with _swapped(tensors):
                with LinearByRows() if self._has_large_matrix else contextlib.nullcontext():
                    output = _call(self._model, x)
                value = loss(output, y)
                # A forward pass may assign a buffer, and not write to it.
                new = {i: d[key] for (d, key), i in slots if d[key] is not buffers[i]}
            if not isinstance(value, Tensor) or value.numel() != 1:
                got = f"shape {tuple(value.shape)}" if isinstance(value, Tensor) else shown(value)
                raise ValueError(f"the loss must be one number for a node, got {got}")
            replaced.extend(new)
            return value, list(new.values())

        trained = [stack for stack in self._stacks if stack.requires_grad]
        with self._explained():
            buffers = [torch.stack(tensors) for tensors in others]
            in_dims = 0, 0, 0, None if targets is None else 0
            batched = torch.func.vmap(loss_of_node, in_dims, randomness="different")
            with self._attributes_kept():
                losses, assigned = batched(self._stacks, buffers, inputs, targets)
            for stack in trained:
                stack.grad = None
            with self._first_module_spared():
                torch.autograd.backward(losses, torch.ones_like(losses))

        with torch.no_grad():
            for i, values in (
                dict(enumerate(buffers)) | dict(zip(replaced, assigned, strict=True))
            ).items():
                if values.shape[1:] != others[i][0].shape:
                    raise ValueError(f"the forward pass changes the shape of a buffer: {LOOP}")
                torch._foreach_copy_(others[i], values.unbind())
            stacks = iter(self._stacks)
            for block in self.layout.blocks:
                block.gradients.accumulate(
                    block.parameters, [next(stacks).grad for _ in block.forms]
                )
        for stack in trained:
            stack.grad = None
        return losses.detach().reshape(self._k)

    def _check(self, inputs: Any, targets: Any) -> None:
        """Refuse data without a row for each node, and modules that would run different code."""
        for name, data in {"inputs": inputs, "targets": () if targets is None else targets}.items():
            for leaf in [data] if isinstance(data, Tensor) else tree_leaves(data):
                if not isinstance(leaf, Tensor) or leaf.shape[:1] != (self._k,):
                    got = f"shape {tuple(leaf.shape)}" if isinstance(leaf, Tensor) else shown(leaf)
                    raise ValueError(
                        f"{name} must be tensors of the shape ({self._k}, batch, ...), got {got}: "
                        "stack the batches of the nodes in nodes.active"
                    )
        if any(map(hooks_of, self.layout.watches[0].bound)):
            raise ValueError(f"a batched pass cannot call the hooks of parameters: {LOOP}")
        modes = list(map(_training, self.layout.whole.layers))
        if modes != modes[: len(self._layers)] * self._k:
            raise ValueError(
                f"only some modules are in training mode: call nodes.train(), or {LOOP}"
            )

    def _other_tensors(self) -> tuple[list[tuple[Slot, int]], list[list[Tensor]]]:
        """Return the slots of the tensors outside of the rows, and these tensors in each module."""
        places = [(i, "_parameters", key) for i, key in self._unmixed]
        places += [
            (i, "_buffers", key) for i, each in enumerate(self._layers) for key in each._buffers
        ]
        slots: list[tuple[Slot, int]] = []
        tensors: list[list[Tensor]] = []
        positions: dict[int, int] = {}  # layers may share a buffer
        for i, kind, key in places:
            own = getattr(self._layers[i], kind)
            if own[key] is None:
                continue
            if id(own[key]) not in positions:
                positions[id(own[key])] = len(tensors)
                tensors.append([getattr(w.layers[i], kind)[key] for w in self.layout.watches])
            slots.append(((own, key), positions[id(own[key])]))
        return slots, tensors

    @contextlib.contextmanager
    def _explained(self) -> Iterator[None]:
        """Run eagerly, since `vmap` cannot enter compiled code, and name the loop if it fails."""
        try:
            with (
                torch.compiler.set_stance("force_eager")
                if self._is_compiled
                else contextlib.nullcontext()
            ):
                yield
        except torch.OutOfMemoryError:
            raise
        except RuntimeError as error:
            reason = str(error).partition("\n")[0]
            raise ValueError(
                f"the batched pass failed ({reason}): if torch.func.vmap cannot batch this module "
                f"or loss, {LOOP}"
            ) from error

    @contextlib.contextmanager
    def _first_module_spared(self) -> Iterator[None]:
        """Refuse a pass that reaches a parameter of the first module, and not the stack of all."""
        parameters = self.layout.watches[0].bound
        earlier = [p.grad for p in parameters]
        for p in parameters:
            p.grad = None
        try:
            yield
            reached = [p for p in parameters if p.grad is not None]
        finally:
            for p, grad in zip(parameters, earlier, strict=True):
                p.grad = grad
        if reached:
            name = next(name for name, p in self._model.named_parameters() if p is reached[0])
            raise ValueError(
                f'the module or the loss keeps "{name}" in a variable or list of its own, so all '
                f"nodes would use that of the first: read it from its layer, or {LOOP}"
            )

    @contextlib.contextmanager
    def _attributes_kept(self) -> Iterator[None]:
        """Undo and refuse a forward pass that keeps a batched tensor, which no node could own."""
        dicts: list[dict[str, Any]] = [
            d for each in self._layers for d in (vars(each), each._buffers)
        ]
        before = list(map(dict.copy, dicts))
        kept = []
        try:
            yield
        finally:
            for now, old in zip(dicts, before, strict=True):
                if len(now) == len(old) and all(
                    map(operator.is_, now.values(), old.values(), strict=True)
                ):
                    continue
                for key, value in list(now.items()):
                    is_new = value is not old.get(key)
                    if is_new and any(
                        isinstance(x, Tensor) and not has_memory(x) for x in tree_leaves(value)
                    ):
                        kept.append(key)
                        now.clear()
                        now.update(old)
        if kept:
            raise ValueError(
                f'the forward pass keeps a tensor in the attribute "{kept[0]}": {LOOP}'
            )


class LinearByRows(TorchFunctionMode):
    """Computes a linear layer as (W x^T)^T, whose gradient lies in memory as W does.

    Under `vmap`, that of x W^T is transposed. Copying it into the rows would take longer than
    computing it.
    """

    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        if func is nn.functional.linear and not kwargs:
            return _linear(*args)
        return func(*args, **kwargs or {})


def _is_large_matrix(weight: Tensor) -> bool:
    return weight.ndim == 2 and weight.numel() >= LARGE_MATRIX


def _linear(x: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    if not _is_large_matrix(weight) or has_memory(weight):  # or all nodes share it
        return nn.functional.linear(x, weight, bias)
    rows = x if x.ndim == 2 else x.reshape(-1, x.shape[-1])
    y = torch.mm(weight, rows.mT).mT.contiguous()
    if bias is not None:
        y = y + bias
    return y if x.ndim == 2 else y.view(*x.shape[:-1], len(weight))


def _call(model: nn.Module, inputs: Any) -> Any:
    if isinstance(inputs, Mapping):
        return model(**inputs)
    return model(*inputs) if isinstance(inputs, tuple | list) else model(inputs)


@contextlib.contextmanager
def _swapped(tensors: Sequence[tuple[Slot, Tensor]]) -> Iterator[None]:
    """Put tensors into slots for a while. `functional_call` would search them in each pass."""
    originals = [slots[key] for (slots, key), _ in tensors]
    for (slots, key), tensor in tensors:
        slots[key] = tensor
    try:
        yield
    finally:
        for ((slots, key), _), original in zip(tensors, originals, strict=True):
            slots[key] = original
