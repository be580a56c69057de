"""Records the operations on tensors that a call makes, below `vmap` and autograd.

`torch.fx.experimental.proxy_tensor.make_fx` does the same, but first loads torch's compiler, which
takes longer than a thousand rounds of a small module. This recorder also leaves out all operations
that only make views: it notes which part of which memory each argument is.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor

from teleport_bench.models.dispatch import DispatchMode
from teleport_bench.models.python_state import UntraceableError
from teleport_bench.models.seeding import RowGenerators, is_random

aten = torch.ops.aten

RESIZING = (aten.resize_, aten.resize_as_, aten.set_)
"""Operations that give a tensor other memory."""

FILLING = {aten.zeros_like: 0, aten.new_zeros: 0, aten.ones_like: 1, aten.new_ones: 1}
"""Operations that do not read the numbers of their argument, and the number that they return."""


class Layout(NamedTuple):
    """Where the numbers of a tensor are in its memory: the arguments of `Tensor.as_strided`."""

    shape: tuple[int, ...]
    strides: tuple[int, ...]
    offset: int

    @classmethod
    def of(cls, tensor: Tensor) -> Layout:
        """Return the layout of a tensor."""
        return cls(tuple(tensor.shape), tensor.stride(), int(tensor.storage_offset()))


@dataclass(eq=False)
class Variable:
    """A piece of memory in a recorded call: an input, the result of an operation, or a constant."""

    layout: Layout
    """The layout of the tensor with which the memory first appeared."""
    dtype: torch.dtype
    constant: Tensor | None = None
    """The tensor itself if it is a constant of the module, such as a frozen parameter; else None.
    """


@dataclass(frozen=True)
class View:
    """A tensor in a recorded call, described as a strided view into a piece of memory."""

    variable: Variable
    layout: Layout


@dataclass
class Step:
    """One recorded call of a torch operation, with its arguments and results.

    Each tensor among the arguments, also inside a list, is replaced by a `View`, which says where
    in memory its values are.
    """

    operation: Any
    args: Sequence[Any]
    kwargs: dict[str, Any]
    results: list[Variable | None] = field(default_factory=list)
    """One entry for each returned tensor; None if it has the memory of an argument."""
    returns_several: bool = False
    """Whether the operation returns a tuple or list."""
    written: list[Variable] = field(default_factory=list)
    """The arguments that it changes in place."""

    def read(self) -> list[Variable]:
        """Return the pieces of memory that the operation reads."""
        arguments = _flat([*self.args, *self.kwargs.values()])
        return [value.variable for value in arguments if isinstance(value, View)]

    def changed(self) -> list[Variable]:
        """Return the pieces of memory that the operation creates or changes."""
        return [*filter(None, self.results), *self.written]


class Recorder(DispatchMode):  # type: ignore[no-untyped-call]
    """Notes each operation of torch in a `with` block.

    An operation that could not be repeated with other inputs raises `UntraceableError`.

    Args:
        inputs: The tensors that will have other values when the operations are repeated.

    Attributes:
        inputs: Their variables.
        steps: The operations so far.
    """

    def __init__(self, inputs: Sequence[Tensor]) -> None:
        super().__init__()
        self.steps: list[Step] = []
        self._variables = weakref.WeakKeyDictionary[torch.UntypedStorage, Variable]()
        self._generators: RowGenerators | None = None
        self.inputs = [self._new_variable(tensor) for tensor in inputs]
        if len(self._variables) < len(inputs):
            raise UntraceableError("two tensors of a batch share their memory")

    @contextmanager
    def drawing(self, generators: RowGenerators) -> Iterator[None]:
        """Take the random numbers of a `with` block from these generators."""
        self._generators = generators
        try:
            yield
        finally:
            self._generators = None

    def __torch_dispatch__(
        self,
        func: Any,
        types: Sequence[type],
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        kwargs = kwargs or {}
        step = self._begin(func, args, kwargs)
        if self._generators and is_random(func):
            result = self._generators.draw(func, *args, **kwargs)
        else:
            result = func(*args, **kwargs)
        if step:
            self._finish(step, result)
        return result

    def view_of(self, tensor: Tensor) -> View:
        """Describe a tensor as a strided view into a piece of memory that the recorder knows.

        Args:
            tensor: Any tensor. If its memory is new to the recorder, it is a constant.

        Returns:
            The view.

        Raises:
            UntraceableError: If `as_strided` cannot make the tensor from its variable.
        """
        variable = self._variables.get(_memory_of(tensor))
        if variable is None:
            variable = self._new_variable(tensor)
            variable.constant = tensor
        if variable.dtype != tensor.dtype or tensor.is_conj() or tensor.is_neg():
            raise UntraceableError("the module reads a tensor's memory as another type")
        return View(variable, Layout.of(tensor))

    def _begin(self, operation: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Step | None:
        """Describe an operation before it runs; None if it need not be repeated."""
        name = operation.overloadpacket.__name__
        if operation.namespace not in ("aten", "prims") or operation.overloadpacket in RESIZING:
            raise UntraceableError(f"a trace cannot repeat {name}")
        if operation is aten.lift_fresh.default:  # `torch.tensor` has made it from Python's numbers
            literal = self.view_of(args[0].clone())
            self.steps.append(
                Step(aten.clone.default, [literal], {}, [self._new_variable(args[0])])
            )
            return None
        if torch.Tag.inplace_view in operation.tags:  # such as `squeeze_`
            return None
        arguments = _flat([*args, *kwargs.values()])
        has_other_generator = any(isinstance(value, torch.Generator) for value in arguments)
        if has_other_generator or (is_random(operation) and not self._generators):
            raise UntraceableError(f"{name} does not draw from the generators of the nodes")
        if _has_data_dependent_shape(operation, arguments):
            raise UntraceableError(f"the shape of the result of {name} depends on the data")
        step = Step(
            operation,
            [self._described(value) for value in args],
            {key: self._described(value) for key, value in kwargs.items()},
        )
        step.written = _written_by(step)
        if any(v.constant is not None or v in self.inputs for v in step.written):
            raise UntraceableError(f"{name} changes a parameter, buffer or sample in place")
        return step

    def _finish(self, step: Step, result: Any) -> None:
        """Add an operation that has run, unless it only made views."""
        number = FILLING.get(step.operation.overloadpacket)
        if number is not None and result.is_contiguous():
            # Autograd begins with `ones_like(loss)`, for which the loss need not be computed.
            options = {"dtype": result.dtype, "device": result.device}
            step = Step(aten.full.default, [list(result.shape), number], options)
        step.returns_several = isinstance(result, tuple | list)
        for value in result if step.returns_several else [result]:
            if value is not None and not isinstance(value, Tensor):
                raise UntraceableError("the module reads the value of a tensor in Python")
            if value is None or _memory_of(value) in self._variables:
                step.results.append(None)
            else:
                step.results.append(self._new_variable(value))
        if step.changed() or result is None:  # without a result it checks something
            self.steps.append(step)

    def _described(self, argument: Any) -> Any:
        """Replace the tensors of an argument by their views."""
        if isinstance(argument, list | tuple):
            return [self._described(value) for value in argument]
        return self.view_of(argument) if isinstance(argument, Tensor) else argument

    def _new_variable(self, tensor: Tensor) -> Variable:
        variable = Variable(Layout.of(tensor), tensor.dtype)
        self._variables[_memory_of(tensor)] = variable
        return variable


def _memory_of(tensor: Tensor) -> torch.UntypedStorage:
    """Return the memory of a tensor, which its views share."""
    if tensor.layout is not torch.strided or tensor.is_nested or tensor._is_zerotensor():
        raise UntraceableError("the module computes with tensors that are not dense")
    return tensor.untyped_storage()


def _flat(arguments: Sequence[Any]) -> list[Any]:
    """Replace each list among arguments by its items."""
    lists = (value if isinstance(value, list | tuple) else [value] for value in arguments)
    return [value for values in lists for value in values]


def _written_by(step: Step) -> list[Variable]:
    """Return the variables that an operation changes in place, according to its signature."""
    parameters = step.operation._schema.arguments
    values = dict(zip((p.name for p in parameters), step.args, strict=False)) | step.kwargs
    written = [values.get(p.name) for p in parameters if p.alias_info and p.alias_info.is_write]
    if any(p.is_out for p in parameters):  # torch resizes such an argument
        raise UntraceableError("the module passes out= to an operation")
    return [value.variable for value in _flat(written) if isinstance(value, View)]


def _has_data_dependent_shape(operation: Any, arguments: Sequence[Any]) -> bool:
    """Whether the shape of an operation's result depends on the values of its arguments."""
    if operation is aten.index.Tensor:  # only masks select a varying number of items
        indices = (value for value in arguments[1:] if isinstance(value, Tensor))
        return any(index.dtype in (torch.bool, torch.uint8) for index in indices)
    return torch.Tag.dynamic_output_shape in operation.tags
