"""Decides whether a torch module can run in C++, and translates ("lowers") it if so.

The module and its loss are traced in training and in evaluation mode. The resulting program is only
used if it computes the same gradients, losses and outputs as plain torch.
"""

from __future__ import annotations

import ctypes
import operator
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from teleport_bench import native
from teleport_bench.core.errors import first_line
from teleport_bench.core.global_settings import default_settings
from teleport_bench.core.module_hooks import has_global_hook, has_hook
from teleport_bench.core.parameter_hooks import hooks_of
from teleport_bench.models.branches import CallLog
from teleport_bench.models.comparison import first_difference, perturbed
from teleport_bench.models.module import ModuleRows
from teleport_bench.models.plain import Head, PlainModule
from teleport_bench.models.python_state import PythonState, UntraceableError
from teleport_bench.models.seeding import seeding_all
from teleport_bench.native.builder import UnsupportedError, require
from teleport_bench.native.cost import is_wasteful
from teleport_bench.native.graph import Program
from teleport_bench.native.module_graph import Trace, trace
from teleport_bench.problems.samplers import MAX_EVALUATION_BATCH, Sets

CPU = torch.device("cpu")

COMPARED_SAMPLES = 5
"""The largest batch size at which gradients are compared with those of plain torch."""

DEPENDS_ON_SIZE = "its operations depend on the batch size"

SEED = (5, 7)
"""The seed of dropout in the comparison with plain torch, as its upper and lower 31 bits."""

ATTEMPTS = 3
"""The number of parameter vectors at which the comparison with plain torch may be tried.

In a large network, rounding sometimes puts the input of a ReLU on the other side of zero, which
changes a gradient although both computations are right. A wrong translation fails at all of them.
"""


@dataclass(frozen=True)
class Lowering:
    """A module's program for the C++ library, or the reason why it has none."""

    program: Program | None = None
    """The program, if the module can run in C++."""
    obstacle: str | None = None
    """Why the module cannot run in C++, such as an operation that C++ lacks; None if it can."""
    state: PythonState | None = None
    """The Python variables that the module and the loss could read when they were traced."""
    needs_python: bool = False
    """Whether the obstacle is Python code which has to run in each call."""

    @property
    def is_outdated(self) -> bool:
        """Whether such a variable has changed since, so that the program may be wrong."""
        return self.state is not None and self.state.first_change() is not None


@default_settings()
def lower(
    network: ModuleRows,
    loss: Head,
    sets: Sets,
    batch_size: int,
    chunk_size: int = MAX_EVALUATION_BATCH,
) -> Lowering:
    """Translate a module and its loss for the C++ library, if that is possible.

    Args:
        network: The module, after it has been tried on the CPU (`trial.choose_batching`).
        loss: The function of (outputs, targets) that is minimised.
        sets: The data, on the CPU.
        batch_size: The number of samples in a training batch.
        chunk_size: The number of samples that torch would evaluate at once.

    Returns:
        The program, or the obstacle.
    """
    try:
        _check_module(network)
        _check_samples(sets)
        copy = network.twin(CPU)  # nothing else uses it, so only the user changes what it reads
        program = _trace_program(copy, loss, sets, batch_size)
        require(
            not is_wasteful(program.training, batch_size),
            "torch is faster for a large model with small batches, strides or large feature maps",
        )
        _check_targets(program, sets)
        if batch_size == 1:
            _check_single_sample(copy, loss, sets)
        _compare_with_torch(program, network, copy, loss, sets, min(batch_size, COMPARED_SAMPLES))
        _check_evaluations(program, copy, loss, sets, chunk_size)
        return Lowering(program, state=PythonState({"the module": copy.module, "the loss": loss}))
    except (UnsupportedError, UntraceableError) as obstacle:
        return Lowering(obstacle=str(obstacle), needs_python=isinstance(obstacle, UntraceableError))


def _check_module(network: ModuleRows) -> None:
    """Refuse modules that C++ cannot run, for reasons that tracing would not reveal."""
    require(native.available(), "the C++ library is not compiled")
    for name, layer in network.module.named_modules():
        place = f"layer {name}" if name else "the module"
        require(not has_hook(layer), f"{place} has a hook")
        require(not isinstance(layer, _BatchNorm), f"C++ has no batch_norm, which {place} uses")
    require(not has_global_hook(), "a hook is registered for all modules")
    for name, parameter in network.module.named_parameters():
        require(parameter.requires_grad, f"parameter {name} is frozen")
        require(not hooks_of(parameter), f"parameter {name} has a hook")
    require(not network.draws_on_host, "it draws random numbers from NumPy or Python")


def _check_samples(sets: Sets) -> None:
    inputs, targets = sets.take("train", slice(1))
    require(isinstance(inputs, Tensor), "its inputs are several tensors")
    require(isinstance(targets, Tensor), "its targets are several tensors")
    require(inputs.dtype == torch.float32, f"its inputs are {inputs.dtype}, and not floats")


def _trace_program(copy: PlainModule, loss: Head, sets: Sets, batch_size: int) -> Program:
    """Trace both modes, each with two batch sizes, which must give the same graphs."""
    # with one sample, a trace could not tell which dimension counts the samples
    sizes = (max(batch_size, 2), 4 if batch_size == 3 else 3)
    traces = []
    for training in (True, False):
        copy.set_mode(training=training)
        first = _trace_batch(copy.module, loss, sets, sizes[0])
        state = PythonState({"the module": copy.module, "the loss": loss})
        second = _trace_batch(copy.module, loss, sets, sizes[1])
        if changed := state.first_change():
            raise UntraceableError(f"{changed} changes in each call")
        require(first == second, DEPENDS_ON_SIZE)
        traces.append(first)
    in_training, in_evaluation = traces
    require(not in_evaluation.loss.dropouts, "it uses dropout in evaluation mode")
    loss_and_size = operator.attrgetter("loss.loss", "loss.n_outputs")
    is_same_task = loss_and_size(in_training) == loss_and_size(in_evaluation)
    require(is_same_task, "its outputs have another shape in evaluation mode")
    return Program(
        in_training.loss, in_evaluation.loss, in_evaluation.prediction, in_evaluation.output_shape
    )


def _trace_batch(module: nn.Module, loss: Head, sets: Sets, size: int) -> Trace:
    inputs, targets = sets.take("train", _first_ids(sets, size))
    try:
        with seeding_all(CPU, 0):  # dropout must not advance the user's generator
            return trace(module, loss, inputs, targets)
    except (UnsupportedError, MemoryError):
        raise
    except Exception as error:  # the module is the user's
        raise UnsupportedError(f"it fails on {size} samples ({first_line(error)})") from error


def _check_targets(program: Program, sets: Sets) -> None:
    """Refuse targets that torch ignores or rejects, and that C++ would use."""
    for _, targets in sets.pairs.values():
        if program.takes_classes:
            require(targets.dtype == torch.int64, f"its classes are {targets.dtype}")
            are_classes = (targets >= 0) & (targets < program.training.n_outputs)
            require(are_classes.all(), "some labels are no classes, such as the ignored -100")
        elif program.training.loss == "binary_cross_entropy":
            require(((targets >= 0) & (targets <= 1)).all(), "some targets are no probabilities")


class _Results(NamedTuple):
    """What is compared for one parameter vector on one batch."""

    gradient: Tensor
    """The gradient in training mode, (1, parameters)."""
    outputs: Tensor
    """The flattened outputs in evaluation mode, (1, ..)."""
    loss: Tensor
    """The loss in evaluation mode, (1, 1)."""


def _check_single_sample(copy: PlainModule, loss: Head, sets: Sets) -> None:
    """Refuse a module that takes another branch for a training batch of one sample."""
    single, several = (_call(copy, loss, sets, size, training=True)[0] for size in (1, 3))
    require(single == several, DEPENDS_ON_SIZE)


def _check_evaluations(
    program: Program, copy: PlainModule, loss: Head, sets: Sets, chunk_size: int
) -> None:
    """Refuse a module that computes something else for the batch sizes of an evaluation in torch.

    These are not traced, since a trace keeps all activations.
    """
    x = nn.utils.parameters_to_vector(copy.module.parameters()).detach()[None]
    traced_calls, _ = _call(copy, loss, sets, 3, training=False)
    set_sizes = [sets.size(name) for name in sets.pairs]
    last_chunks = {size % chunk_size for size in set_sizes} - {0}
    for size in sorted({1, min(chunk_size, max(set_sizes)), *last_chunks}):
        try:
            calls, expected = _call(copy, loss, sets, size, training=False)
        except MemoryError:
            raise
        except Exception:  # as after `squeeze()` of one sample: there is no other result to match
            continue
        actual = _evaluation_of_cpp(program, x, sets, _first_ids(sets, size))
        require(calls == traced_calls, DEPENDS_ON_SIZE)
        require(not _difference_in_evaluation(actual, expected), DEPENDS_ON_SIZE)


def _call(
    copy: PlainModule, loss: Head, sets: Sets, size: int, *, training: bool
) -> tuple[Sequence[object], list[Tensor]]:
    """Return the functions that torch calls for `size` samples, and [outputs (1, ..), loss]."""
    copy.set_mode(training=training)
    inputs, targets = sets.take("train", _first_ids(sets, size))
    with torch.no_grad(), seeding_all(CPU, 0), CallLog() as log:
        outputs = copy(inputs)
        value = loss(outputs.clone(), targets)
    return log.calls, [outputs.reshape(1, -1), value.reshape(1, 1)]


def _first_ids(sets: Sets, size: int) -> Tensor:
    """Return the ids of the first training samples, which repeat if there are too few."""
    return torch.arange(size) % sets.size("train")


def _compare_with_torch(
    program: Program, network: ModuleRows, copy: PlainModule, loss: Head, sets: Sets, size: int
) -> None:
    """Raise UnsupportedError unless C++ computes the same as plain torch, up to rounding."""
    ids = _first_ids(sets, size)
    x = network.initial[None]
    difference = None
    for _ in range(ATTEMPTS):
        x = perturbed(x)
        try:
            expected = _results_of_torch(copy, loss, x, sets, ids)
        except RuntimeError as error:  # for example, outputs that are no longer probabilities
            raise UnsupportedError(
                f"it fails with other parameters ({first_line(error)})"
            ) from error
        difference = _first_difference(_results_of_cpp(program, x, sets, ids), expected, network)
        if difference is None:
            return
    raise UnsupportedError(f"C++ does not compute the same {difference} as torch")


def _results_of_torch(
    copy: PlainModule, loss: Head, x: Tensor, sets: Sets, ids: Tensor
) -> _Results:
    gradient = torch.empty_like(x)
    copy.load(x[0], {}, training=True)
    with seeding_all(CPU, SEED[0] << 31 | SEED[1]):
        copy.differentiate(loss, *sets.take("train", ids), gradient[0])
    copy.set_mode(training=False)
    inputs, targets = sets.take("train", ids)
    with torch.no_grad():
        outputs = copy(inputs)
        value = loss(outputs.clone(), targets)
    return _Results(gradient, outputs.reshape(1, -1), value.reshape(1, 1))


def _in_cpp(
    program: Program, sets: Sets, ids: Tensor, batch_size: int
) -> tuple[native.NativeNetwork, ctypes.Structure]:
    """Return the network in C++, and some training samples in the form that it reads."""
    inputs, targets = (tensor[ids].contiguous() for tensor in sets.pairs["train"])
    network = native.NativeNetwork(program, inputs.shape[1:], batch_size, sets.scale, sets.shift)
    return network, network.images(inputs, targets)


def _evaluation_of_cpp(program: Program, x: Tensor, sets: Sets, ids: Tensor) -> list[Tensor]:
    """Return the flattened outputs, (1, ..), and the loss, (1, 1), in evaluation mode."""
    network, samples = _in_cpp(program, sets, ids, COMPARED_SAMPLES)
    value, _ = network.score(x, samples, len(ids))
    return [network.outputs(x, samples).reshape(1, -1), value.float()[None]]


def _results_of_cpp(program: Program, x: Tensor, sets: Sets, ids: Tensor) -> _Results:
    network, samples = _in_cpp(program, sets, ids, len(ids))
    choices = [*range(len(ids)), *(SEED if program.training.dropouts else ())]
    gradient = torch.empty_like(x)
    rows = native.Rows(torch.zeros(1, dtype=torch.int64))
    network.gradient(rows, x, gradient, torch.tensor([choices], dtype=torch.int32), samples)()
    return _Results(gradient, *_evaluation_of_cpp(program, x, sets, ids))


def _first_difference(actual: _Results, expected: _Results, network: ModuleRows) -> str | None:
    """Name the first result that differs by more than rounding."""
    if name := first_difference(actual.gradient, expected.gradient, network.shapes):
        return f"gradient of {name}"
    return _difference_in_evaluation(actual[1:], expected[1:])


def _difference_in_evaluation(actual: Sequence[Tensor], expected: Sequence[Tensor]) -> str | None:
    """Name the first of (outputs, loss) that differs by more than rounding."""
    for name, of_cpp, of_torch in zip(("outputs", "loss"), actual, expected, strict=True):
        shapes = {name: tuple(of_torch.shape)}
        if of_cpp.shape != of_torch.shape or first_difference(of_cpp, of_torch, shapes):
            return name
    return None
