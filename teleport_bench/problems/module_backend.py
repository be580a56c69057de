"""The backend for a model that is any module of torch."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor

from teleport_bench.gradients.as_layers import AsLayers
from teleport_bench.gradients.choose import Plan
from teleport_bench.gradients.examine import Examined
from teleport_bench.gradients.footprint import Footprint
from teleport_bench.gradients.loop import Loop, Statistics
from teleport_bench.gradients.lowering import Lowering
from teleport_bench.gradients.planner import Planner
from teleport_bench.gradients.states import state_dicts
from teleport_bench.gradients.vmapped import PASS
from teleport_bench.native.calls import pool_alone
from teleport_bench.native.graph import Program
from teleport_bench.native.tape import SpareMemory
from teleport_bench.problems.backend import Backend
from teleport_bench.problems.chunks import FEWEST_SAMPLES, pass_bytes, statistics_batch
from teleport_bench.problems.learning import Learning

SMALL = 2**24
"""Calls of a module with fewer multiplications than about this many use one thread, since several
threads would mostly wait for each other.
"""


class ModuleBackend(Backend):
    """Computes a module of torch, with any loss and metrics.

    Args:
        problem: The problem, with its data, loss and metrics.
        planner: Its model. Estimates of costs do not need it to have been examined.
        device: The device that computes.
    """

    def __init__(self, problem: Learning, planner: Planner, device: torch.device) -> None:
        self._problem = problem
        self._planner = planner
        self._network = planner.network
        self._device = device
        self._plan: Plan | None = None
        self._spare = SpareMemory()

    @property
    def footprint(self) -> Footprint:
        return self._planner.footprint

    @functools.cached_property
    def examined(self) -> Examined:
        return self._planner.examined(self._device)

    @property
    def plan(self) -> Plan:
        if self._plan is None:  # `native_program` has not asked for C++
            self._plan = self._planner.plan(self._device, cpp=False)
        return self._plan

    @functools.cached_property
    def in_torch(self) -> Loop:
        way = self.plan.way
        if not isinstance(way, Loop):
            way = self._planner.plan(self._device, cpp=False).way
        assert isinstance(way, Loop)
        return way

    @property
    def capturable(self) -> bool:
        return self._device.type != "cpu" and isinstance(self.in_torch, AsLayers)

    @property
    def starts_quickly(self) -> bool:
        return self._planner.can_plan_quickly(self._device)

    def native_program(self) -> Program | None:
        if not self.starts_quickly:  # only estimates ask that early
            return None
        self._plan = self._planner.plan(self._device, cpp=True)
        return self._plan.way.program if isinstance(self._plan.way, Lowering) else None

    def is_program_outdated(self) -> bool:
        return isinstance(self.plan.way, Lowering) and self.plan.way.is_outdated

    def operations(self) -> int:
        n_trained = self._network.n_params
        n_all = sum(parameter.numel() for parameter in self._network.module.parameters())
        # all layers are passed forward and backward, but only trained ones get weight gradients
        traced = round((2 + n_trained / n_all) * self.footprint.operations)
        return max(traced, 6 * n_trained)  # fused layers hide their products from the trace

    def sample_size(self) -> int:
        n_numbers = self.examined.activations + self.examined.output_size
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
            samples = statistics_batch(footprint.evaluation, batch_size)
            evaluation = max(evaluation, samples * footprint.evaluation)
        return weights + max(step, widening * evaluation)

    def _nbytes(self, tensor: Tensor) -> int:
        """Return the size of a parameter or buffer during a run."""
        is_widened = self._problem.dtype == torch.float64 and tensor.is_floating_point()
        return 8 * tensor.numel() if is_widened else tensor.nbytes

    def gradients(
        self,
        x: Tensor,
        inputs: Any,
        targets: Any,
        seeds: Sequence[int] | None,
        statistics: Statistics | None,
    ) -> Tensor:
        if seeds is not None:
            out = self._spare.like(x)
            return self.in_torch.gradients(x, inputs, targets, seeds, self.rounds, out)
        loss = self._problem.loss_of
        return self.in_torch.losses_and_gradients(loss, x, inputs, targets, None, statistics)[1]

    def losses(self, x: Tensor, inputs: Any, targets: Any, seeds: Sequence[int]) -> Tensor:
        # Only the way with a backward pass has been checked against plain torch in training mode.
        # It gets a copy, since a module may change its parameters.
        loss = self._problem.loss_of
        with torch.enable_grad():
            return self.in_torch.losses_and_gradients(loss, x.clone(), inputs, targets, seeds)[0]

    def means(
        self, x: Tensor, inputs: Any, targets: Any, measures: Sequence[str], statistics: Statistics
    ) -> Tensor:
        functions = [self._problem.measure(name).function for name in measures]

        def head(outputs: Any, targets: Any) -> Tensor:
            return torch.stack([f(outputs, targets).to(x.dtype).mean() for f in functions])

        return self.in_torch.values(head, x, inputs, targets, statistics)

    def state_dicts(self, x: Tensor, statistics: Statistics) -> list[dict[str, Any]]:
        return state_dicts(self._network, x, statistics)

    def threads(
        self, device: torch.device, rows: int, samples: int
    ) -> AbstractContextManager[None]:
        if device.type != "cpu":
            return nullcontext()
        rows_at_once = rows if self.in_torch.together(rows, samples) else 1
        # convolutions and sequences use a parameter many times, which only activations show
        products = (
            rows_at_once * samples * (self._network.n_params + 16 * self.examined.activations)
        )
        return pool_alone() if products < SMALL else nullcontext()
