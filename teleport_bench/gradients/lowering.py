"""Translates ("lowers") a torch module and its loss for the C++ library.

Both are traced in training and in evaluation mode. A module with batch normalisation is only
trained in C++: torch evaluates it, with the running statistics that it computes for that.
"""

from __future__ import annotations

import ctypes
import operator
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.utils._pytree import tree_leaves

from teleport_bench import native
from teleport_bench.core.errors import first_line
from teleport_bench.data.sets import Sets
from teleport_bench.gradients.branches import CallLog
from teleport_bench.gradients.comparison import first_difference
from teleport_bench.gradients.examine import Examined
from teleport_bench.gradients.reference import Reference, Results, Trial, Way
from teleport_bench.models.plain import Head, PlainModule, copied
from teleport_bench.models.python_state import PythonState, UntraceableError
from teleport_bench.models.seeding import seeding_all
from teleport_bench.native.builder import UnsupportedError, require
from teleport_bench.native.calls import CPU
from teleport_bench.native.chain import is_supported, program_of
from teleport_bench.native.cost import LONGEST, MOST_PARAMETERS_FOR_TOKENS, is_wasteful
from teleport_bench.native.graph import Program
from teleport_bench.native.module_graph import Trace, trace
from teleport_bench.native.network import why_not_sequences

DEPENDS_ON_SIZE = "its operations depend on the batch size"
TORCH_IS_FASTER = "torch is faster for a model of this shape, with its batches"


class Lowering(Way):
    """Computes a module by a program for the C++ library, which a fleet calls itself.

    Args:
        model: The module, examined on the CPU with the first samples of `sets`.
        sets: The data, on the CPU.
        chunk_size: The number of samples that torch would evaluate at once.
    """

    name = "C++"

    program: Program
    """The translation, once `difference` has found none."""

    def __init__(self, model: Examined, sets: Sets, chunk_size: int) -> None:
        super().__init__(model)
        self._sets = sets
        self._chunk_size = chunk_size
        self._state: PythonState | None = None
        """The Python variables that the module and the loss could read when they were traced."""
        self._constants: list[tuple[Tensor, Tensor]] = []
        """The tensors whose values are a part of the program, each with a copy of these values."""

    @property
    def is_outdated(self) -> bool:
        """Whether such a variable or tensor has changed since, so that the program may be wrong."""
        if not all(tensor.equal(values) for tensor, values in self._constants):
            return True
        return self._state is not None and self._state.first_change() is not None

    def describe(self, rows: int, rounds: float) -> str:
        return "C++"

    def obstacle(self) -> str | None:
        try:
            _check_module(self.model)
            _check_samples(self._sets, self.model.network.n_params)
        except UnsupportedError as obstacle:
            return str(obstacle)
        return None

    def difference(self, reference: Reference) -> str | None:
        # Runs do not use the reference's module, so only the user changes what it reads.
        twin = reference.twin
        loss = self.model.task.loss
        try:
            self.program = self._translate(twin)
            if difference := super().difference(reference):
                return difference
            if self.model.network.chain is None:  # built-in layers do not look at the batch size
                self._check_other_sizes(twin)
            self._state = PythonState({"the module": twin.module, "the loss": loss})
        except (UnsupportedError, UntraceableError) as obstacle:
            return str(obstacle)
        return None

    def _translate(self, twin: PlainModule) -> Program:
        """Return the program, or raise UnsupportedError if it is not to be used."""
        task = self.model.task
        if chain := self.model.network.chain:
            require(is_supported(chain), "C++ does not have all of its layers")
            shape = self._sets.pairs["train"][0].shape[1:]
            program = program_of(chain, (*shape, 1, 1)[:3])
        else:
            program, constants = _trace_program(twin, task.loss, self._sets, task.batch_size)
            require(not any(tensor.isnan().any() for tensor in constants), "a constant is NaN")
            self._constants = [(tensor, tensor.clone()) for tensor in constants]
        require(not is_wasteful(program.training, task.batch_size), TORCH_IS_FASTER)
        _check_targets(program, self._sets)
        return program

    def results(self, trial: Trial) -> Results:
        n_rows, size = trial.inputs.shape[:2]
        ids = self._sets.first_ids(n_rows * size)
        network, samples = self._in_cpp(ids, size)
        choices = torch.arange(len(ids), dtype=torch.int32).view(n_rows, size)
        if self.program.training.dropouts:
            seeds = torch.tensor([divmod(seed, 2**31) for seed in trial.seeds], dtype=torch.int32)
            choices = torch.cat([choices, seeds], dim=1)
        gradients = torch.empty_like(trial.x)
        network.gradient(native.Rows(torch.arange(n_rows)), trial.x, gradients, choices, samples)()
        if self.program.evaluation is None:
            return Results(gradients)
        evaluated, _ = network.score(trial.x, samples, size)
        return Results(gradients, evaluated=evaluated.float())

    def _in_cpp(
        self, ids: Tensor, batch_size: int
    ) -> tuple[native.NativeNetwork, ctypes.Structure]:
        """Return the network in C++, and some training samples in the form that it reads."""
        sets = self._sets
        inputs, targets = (tensor[ids].contiguous() for tensor in sets.pairs["train"])
        shape = inputs.shape[1:]
        network = native.NativeNetwork(self.program, shape, batch_size, sets.scale, sets.shift)
        return network, network.images(inputs, targets)

    def _check_other_sizes(self, twin: PlainModule) -> None:
        """Refuse a module that computes something else for the other batch sizes of a run.

        These are not traced, since a trace keeps all activations.
        """
        sets = self._sets
        if self.model.task.batch_size == 1:
            single, several = (self._call(twin, size, training=True)[0] for size in (1, 3))
            require(single == several, DEPENDS_ON_SIZE)
        if self.program.evaluation is None:
            return
        x = nn.utils.parameters_to_vector(twin.parameters).detach()[None]
        traced_calls, _ = self._call(twin, 3, training=False)
        set_sizes = [sets.size(name) for name in sets.pairs]
        last_chunks = {size % self._chunk_size for size in set_sizes} - {0}
        for size in sorted({1, min(self._chunk_size, max(set_sizes)), *last_chunks}):
            try:
                calls, expected = self._call(twin, size, training=False)
            except MemoryError:
                raise
            except Exception:  # as after `squeeze()` of one sample: there is no result to match
                continue
            require(calls == traced_calls, DEPENDS_ON_SIZE)
            network, samples = self._in_cpp(sets.first_ids(size), 1)
            loss, _ = network.score(x, samples, size)
            actual = _flat(network.outputs(x, samples)), loss.float()[None]
            for of_cpp, of_torch in zip(actual, expected, strict=True):
                require(of_cpp.shape == of_torch.shape, DEPENDS_ON_SIZE)
                require(
                    not first_difference(of_cpp, of_torch, {"all": of_cpp.shape}), DEPENDS_ON_SIZE
                )

    def _call(
        self, twin: PlainModule, size: int, *, training: bool
    ) -> tuple[Sequence[object], list[Tensor]]:
        """Return the functions that torch calls for `size` samples, and [outputs (1, ..), loss]."""
        twin.set_mode(training=training)
        inputs, targets = self._sets.take("train", self._sets.first_ids(size))
        with torch.no_grad(), seeding_all(CPU, 0), CallLog() as log:
            outputs = twin(inputs)
            value = self.model.task.loss(copied(outputs), targets)
        return log.calls, [_flat(outputs), value.reshape(1, 1)]


def _flat(outputs: object) -> Tensor:
    """Join all tensors that a module has returned, (1, ..)."""
    return torch.cat([t.reshape(1, -1) for t in tree_leaves(outputs) if t is not None], dim=1)


def _check_module(model: Examined) -> None:
    """Refuse modules that C++ cannot run, for reasons that tracing would not reveal."""
    require(model.network.dtype == torch.float32, "C++ only computes models in float32")
    require(native.available(), "the C++ library is not compiled")
    if model.hooks:
        raise UnsupportedError(model.hooks[0])
    for name, parameter in model.network.module.named_parameters():
        require(parameter.requires_grad, f"parameter {name} is frozen")
    require(not model.draws_on_host, "it draws random numbers from NumPy or Python")


def _check_samples(sets: Sets, n_params: int) -> None:
    inputs, targets = sets.take("train", slice(1))
    require(isinstance(inputs, Tensor), "its inputs are several tensors")
    require(isinstance(targets, Tensor), "its targets are several tensors")
    if inputs.dtype == torch.float32:
        return
    are_tokens = inputs.dtype == torch.int64 and inputs.ndim == 2
    require(
        are_tokens, f"its inputs are {inputs.dtype}, and neither floats nor sequences of tokens"
    )
    has_classes = (targets.dtype, targets.shape) == (inputs.dtype, inputs.shape)
    require(
        has_classes, "its inputs are integers, but its targets are not a class for each of them"
    )
    is_small = n_params <= MOST_PARAMETERS_FOR_TOKENS and inputs.shape[1] <= LONGEST
    require(is_small, TORCH_IS_FASTER)


def _trace_program(
    twin: PlainModule, loss: Head, sets: Sets, batch_size: int
) -> tuple[Program, list[Tensor]]:
    """Trace both modes with two batch sizes each; return the program and its constant tensors."""
    # with one sample, a trace could not tell which dimension counts the samples
    sizes = (max(batch_size, 2), 4 if batch_size == 3 else 3)

    def trace_mode(*, training: bool) -> Trace:
        twin.set_mode(training=training)
        first = _trace_batch(twin.module, loss, sets, sizes[0])
        state = PythonState({"the module": twin.module, "the loss": loss})
        second = _trace_batch(twin.module, loss, sets, sizes[1])
        if changed := state.first_change():
            raise UntraceableError(f"{changed} changes in each call")
        require(first == second, DEPENDS_ON_SIZE)
        return first

    with _without_tracking(twin.module):
        in_training = trace_mode(training=True)
    if in_training.loss.has_batch_norm:
        return Program(in_training.loss, None, None), _constants_of(in_training)
    in_evaluation = trace_mode(training=False)
    require(not in_evaluation.loss.dropouts, "it uses dropout in evaluation mode")
    require(not in_evaluation.loss.has_batch_norm, "it only uses batch_norm in evaluation mode")
    loss_and_size = operator.attrgetter("loss.loss", "loss.n_outputs", "loss.ignored")
    is_same_task = loss_and_size(in_training) == loss_and_size(in_evaluation)
    require(is_same_task, "its outputs have another shape in evaluation mode")
    program = Program(in_training.loss, in_evaluation.loss, in_evaluation.outputs)
    return program, _constants_of(in_training, in_evaluation)


def _constants_of(*traces: Trace) -> list[Tensor]:
    return list({id(tensor): tensor for each in traces for tensor in each.constants}.values())


@contextmanager
def _without_tracking(module: nn.Module) -> Iterator[None]:
    """Keep batch normalisations from updating their running statistics, as a run does."""
    norms = [m for m in module.modules() if isinstance(m, _BatchNorm) and m.track_running_stats]
    try:
        for norm in norms:
            norm.track_running_stats = False
        yield
    finally:
        for norm in norms:
            norm.track_running_stats = True


def _trace_batch(module: nn.Module, loss: Head, sets: Sets, size: int) -> Trace:
    inputs, targets = sets.take("train", sets.first_ids(size))
    try:
        with seeding_all(CPU, 0):  # dropout must not advance the user's generator
            return trace(module, loss, inputs, targets)
    except UnsupportedError, MemoryError:
        raise
    except Exception as error:  # the module is the user's
        raise UnsupportedError(f"it fails on {size} samples ({first_line(error)})") from error


def _check_targets(program: Program, sets: Sets) -> None:
    """Refuse targets that torch ignores or rejects, and that C++ would use."""
    for inputs, targets in sets.pairs.values():
        if program.training.length:
            if obstacle := why_not_sequences(program, inputs, targets):
                raise UnsupportedError(obstacle)
        elif program.takes_classes:
            require(targets.dtype == torch.int64, f"its classes are {targets.dtype}")
            are_classes = (targets >= 0) & (targets < program.training.n_outputs)
            require(are_classes.all(), "some labels are no classes, such as the ignored -100")
        elif program.training.loss == "binary_cross_entropy":
            require(((targets >= 0) & (targets <= 1)).all(), "some targets are no probabilities")
