"""The backend for a model that is any module of torch."""

from __future__ import annotations

import itertools
import operator
import warnings
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_map

from teleport_bench.core.errors import TeleportRuntimeWarning, UserError
from teleport_bench.data.samples import map_leaves
from teleport_bench.models import trial
from teleport_bench.models.footprint import LARGE, Footprint
from teleport_bench.models.module import PASS, GradientPath, ModuleRows
from teleport_bench.models.origin import libraries_of
from teleport_bench.models.states import state_dicts
from teleport_bench.native.calls import pool_alone
from teleport_bench.native.graph import Program
from teleport_bench.problems.backend import Backend, Statistics, compile_error
from teleport_bench.problems.learning import CPU, TRIAL_BATCH_SIZE, Learning
from teleport_bench.problems.lowering import Lowering, lower
from teleport_bench.problems.samplers import Sets
from teleport_bench.problems.scorer import (
    FEWEST_SAMPLES,
    pass_bytes,
    samples_per_chunk,
    statistics_batch,
)

SMALL = 2**24
"""Calls of a module with fewer multiplications than about this many use one thread, since several
threads would mostly wait for each other.
"""


class ModuleBackend(Backend):
    """Computes a module of torch, with any loss and metrics.

    Args:
        problem: The problem, with its data, loss and metrics.
        network: Its model. Estimates of costs do not need it to have been tried.
    """

    def __init__(self, problem: Learning, network: ModuleRows) -> None:
        self._problem = problem
        self._network = network
        self._lowered: Lowering | None = None
        """The translation of the module to C++ that `native_program` last returned."""

    @property
    def module_rows(self) -> ModuleRows:
        return self._network

    @property
    def footprint(self) -> Footprint:
        return self._problem.footprint

    @property
    def has_statistics(self) -> bool:
        return bool(self._network.norms)

    def native_program(self) -> Program | None:
        return self._lowering().program

    def is_program_outdated(self) -> bool:
        return self._lowered is not None and self._lowered.is_outdated

    def _lowering(self) -> Lowering:
        """Return the module's translation for C++, which is made again if it may be outdated."""
        problem = self._problem
        if problem.prepared_device is None and self._is_large():
            # Only estimates ask before a run has prepared the module. They must not compute it.
            return Lowering()
        if problem.dtype == torch.float64:
            _ = problem.network  # measures the module before it is converted
            self.prepare(CPU)
            return Lowering(obstacle="C++ only computes models in float32")
        if problem.lowering is None or problem.lowering.is_outdated:
            self.prepare(CPU)
            sets = Sets(problem.dataset, problem.loss["name"], CPU)
            chunk_size = samples_per_chunk(self.footprint.evaluation)
            problem.lowering = lower(
                self._network, problem.loss_of, sets, problem.batch_size, chunk_size
            )
        self._lowered = problem.lowering
        return problem.lowering

    def describe_gradients(self, device: torch.device, rows: int, *, compiled: bool) -> str:
        problem = self._problem
        # In float64, the description should say that this precision rules out C++.
        asks_cpp = compiled or problem.dtype == torch.float64
        lowering = self._lowering() if asks_cpp and device.type == "cpu" else Lowering()
        if lowering.program:
            return "C++"
        if problem.prepared_device != device:
            # how torch computes them is only known once the module is on the device
            path = GradientPath("torch")
        elif problem.compile:
            path = GradientPath("torch.compile")
        else:
            path = self._network.gradient_path(device, rows, problem.batch_size)
        if lowering.obstacle is None:
            return path.description
        if path.needs_python and lowering.needs_python:
            return f"{path.description}; not in C++, for the same reason"
        return f"{path.description}; not in C++, since {lowering.obstacle}"

    def libraries(self) -> dict[str, str]:
        return libraries_of(self._network.module)

    def check(self) -> None:
        traced = self._problem.traced_footprint  # always before the module moves to a GPU
        if not torch.cuda.is_available():
            self.prepare(CPU)
        elif not traced or not self._is_large():  # a large module would take minutes on the CPU
            try:
                self._examine(CPU)
            except UserError:  # some modules only work on a GPU
                self._examine(torch.device("cuda"))

    def _is_large(self) -> bool:
        return sum(parameter.numel() for parameter in self._network.module.parameters()) >= LARGE

    def prepare(self, device: torch.device) -> None:
        problem = self._problem
        if device != problem.prepared_device:
            self._choose_batching(device)
        if problem.compile:
            self.check_compile()

    def _choose_batching(self, device: torch.device) -> None:
        """Test whether all models can be computed in one call on a device, and warn if not."""
        problem = self._problem
        problem.prepared_device = None
        network = self._network
        small = self._trial_batches(device)
        reason = trial.choose_batching(network, problem.loss_of, *small, problem.check_fit)
        if problem.batch_size > TRIAL_BATCH_SIZE:
            full = self._trial_batches(device, problem.batch_size)
            one_of_each = tree_map(operator.itemgetter(0), (small, full))
            if not trial.takes_same_branch(network, problem.loss_of, *one_of_each):
                reason = trial.choose_batching(network, problem.loss_of, *full, problem.check_fit)
        if reason:
            warnings.warn(
                "teleport_bench: computing the models of the nodes "
                f"({type(self._network.module).__name__}) one after the other, which is slower: "
                f"{reason}",
                TeleportRuntimeWarning,
                stacklevel=2,
            )
        problem.prepared_device = device

    def check_compile(self) -> None:
        if self._problem.prepared_device is None:
            return  # how the module is computed depends on the device: `prepare` checks it
        if not self._network.at_once:
            raise compile_error("the models of the nodes are computed one after the other")
        if self._network.recurrent:
            raise compile_error("torch does not compile recurrent layers")
        if self._network.draws:
            raise compile_error("the module draws random numbers")

    def _examine(self, device: torch.device) -> None:
        """Call the module on a few training samples, and raise UserError if it fails."""
        problem = self._problem
        batches = self._trial_batches(device)
        trial.examine(self._network, problem.loss_of, *batches, problem.check_fit)

    def _trial_batches(self, device: torch.device, most: int = TRIAL_BATCH_SIZE) -> tuple[Any, Any]:
        """Return the inputs and targets of two training batches, (2, batch, ..)."""
        problem = self._problem
        size = min(problem.batch_size, most)
        ids = torch.arange(2 * size).view(2, size) % len(problem.dataset.train)
        sets = Sets(problem.dataset, problem.loss["name"], CPU, dtype=problem.dtype)
        batches = sets.take("train", ids)
        inputs, targets = (
            map_leaves(lambda tensor, _: tensor.to(device), tree) for tree in batches
        )
        return inputs, targets

    def operations(self) -> int:
        n_trained = self._network.n_params
        n_all = sum(parameter.numel() for parameter in self._network.module.parameters())
        # all layers are passed forward and backward, but only trained ones get weight gradients
        traced = round((2 + n_trained / n_all) * self.footprint.operations)
        return max(traced, 6 * n_trained)  # fused layers hide their products from the trace

    def sample_size(self) -> int:
        n_numbers = self._network.activations + self._network.output_size
        return max(n_numbers, self.footprint.evaluation // 4)

    def memory(self, rows: int, device: torch.device, *, compiled: bool) -> int:
        module = self._network.module
        footprint = self.footprint
        batch_size = self._problem.batch_size
        itemsize = self._problem.dtype.itemsize
        weights = sum(map(self._nbytes, itertools.chain(module.parameters(), module.buffers())))
        # the footprint is that of the module as it was built
        widening = itemsize // self._network.built_dtype.itemsize
        rows_at_once = rows
        # on the CPU, models are computed in groups whose activations fit into the cache
        if device.type == "cpu":
            saved = widening * batch_size * footprint.saved
            rows_at_once = min(rows, max(1, itemsize * PASS // max(1, saved)))
        step = widening * rows_at_once * batch_size * footprint.gradient
        step += itemsize * rows * self._network.n_params
        evaluation = max(pass_bytes(), FEWEST_SAMPLES * footprint.evaluation)
        if any(getattr(layer, "running_mean", None) is not None for layer in module.modules()):
            evaluation = max(evaluation, statistics_batch(self._problem) * footprint.evaluation)
        return weights + max(step, widening * evaluation)

    def _nbytes(self, tensor: Tensor) -> int:
        """Return the size of a parameter or buffer during a run."""
        is_widened = self._problem.dtype == torch.float64 and tensor.is_floating_point()
        return 8 * tensor.numel() if is_widened else tensor.nbytes

    def statistics(self, x: Tensor, batches: Callable[[], Any]) -> Statistics:
        return self._network.statistics(x, batches)

    def gradients(
        self,
        x: Tensor,
        inputs: Any,
        targets: Any,
        seeds: Sequence[int] | None,
        statistics: Statistics | None,
    ) -> Tensor:
        problem = self._problem
        return self._network.gradients(
            problem.loss_of, x, inputs, targets, seeds, statistics, compiled=problem.compile
        )

    def losses(self, x: Tensor, inputs: Any, targets: Any, seeds: Sequence[int]) -> Tensor:
        # Only the way with a backward pass has been checked against plain torch in training mode.
        # It gets a copy, since a module may change its parameters.
        loss = self._problem.loss_of
        with torch.enable_grad():
            return self._network.losses_and_gradients(loss, x.clone(), inputs, targets, seeds)[0]

    def means(
        self, x: Tensor, inputs: Any, targets: Any, measures: Sequence[str], statistics: Statistics
    ) -> Tensor:
        functions = [self._problem.measure(name).function for name in measures]

        def head(outputs: Any, targets: Any) -> Tensor:
            return torch.stack([f(outputs, targets).to(x.dtype).mean() for f in functions])

        return self._network.values(head, x, inputs, targets, statistics)

    def state_dicts(self, x: Tensor, statistics: Statistics) -> list[dict[str, Any]]:
        return state_dicts(self._network, x, statistics)

    def threads(
        self, device: torch.device, rows: int, samples: int
    ) -> AbstractContextManager[None]:
        if device.type != "cpu":
            return nullcontext()
        network = self._network
        rows_at_once = rows if network.together(device, rows, samples) else 1
        # convolutions and sequences use a parameter many times, which only activations show
        products = rows_at_once * samples * (network.n_params + 16 * network.activations)
        return pool_alone() if products < SMALL else nullcontext()
