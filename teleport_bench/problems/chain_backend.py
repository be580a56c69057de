"""Computes the model of a supervised problem if it consists of built-in layers."""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from teleport_bench.data.sets import MAX_EVALUATION_BATCH
from teleport_bench.gradients.loop import Statistics
from teleport_bench.models import Chain
from teleport_bench.models.layers import MODELS_IN_CACHE, ReLU
from teleport_bench.native.chain import is_supported, program_of
from teleport_bench.native.graph import Program
from teleport_bench.problems.backend import Backend
from teleport_bench.problems.chunks import models_per_chunk
from teleport_bench.problems.learning import Learning


class ChainBackend(Backend):
    """Computes a model of built-in layers, with the cross-entropy as loss and accuracy as metric.

    Args:
        problem: The problem, with its data and batch size.
        chain: Its model.
    """

    def __init__(self, problem: Learning, chain: Chain) -> None:
        self._problem = problem
        self._chain = chain

    def native_program(self) -> Program | None:
        return program_of(self._chain, self.input_shape) if is_supported(self._chain) else None

    def _suits_cpp(self, device: torch.device) -> bool:
        """Whether the C++ library has the model's layers, for this device and precision."""
        is_float32 = self._problem.dtype == torch.float32
        return device.type == "cpu" and is_float32 and is_supported(self._chain)

    @property
    def input_shape(self) -> tuple[int, ...]:
        return self._problem.input_shape

    def operations(self) -> int:
        return self._chain.operations(self.input_shape)

    def sample_size(self) -> int:
        return math.prod(self.input_shape)

    def memory(self, rows: int, device: torch.device, *, compiled: bool) -> int:
        batch_size = self._problem.batch_size
        activations = self._chain.activations(self.input_shape)
        if compiled and self._suits_cpp(device):
            # each thread holds the activations of one model, and their gradients
            return 4 * torch.get_num_threads() * batch_size * 2 * sum(activations)
        # A gradient holds the activations of every model, except the inputs of a ReLU, for which
        # autograd keeps the output. The backward pass of a layer adds two more.
        inputs = zip(self._chain.layers, activations, strict=False)
        kept = sum(activations) - sum(size for layer, size in inputs if isinstance(layer, ReLU))
        is_grouped = self._chain.groups_on_cpu(rows, device, self._problem.dtype)
        at_once = min(rows, MODELS_IN_CACHE) if is_grouped else rows
        step = at_once * batch_size * (kept + 2 * max(activations)) + rows * self._chain.n_params
        # an evaluation holds the input and the output of one layer
        rows_per_pass = min(rows, models_per_chunk(MAX_EVALUATION_BATCH * activations[0]))
        largest_layer = max(before + after for before, after in itertools.pairwise(activations))
        evaluation = rows_per_pass * MAX_EVALUATION_BATCH * largest_layer
        return self._problem.dtype.itemsize * max(step, evaluation)

    def gradients(
        self,
        x: Tensor,
        inputs: Any,
        targets: Any,
        seeds: Sequence[int] | None,
        statistics: Statistics | None,
    ) -> Tensor:
        return self._chain.gradients(x, inputs, targets)

    def losses(self, x: Tensor, inputs: Any, targets: Any, seeds: Sequence[int]) -> Tensor:
        scores = self._chain.logits(self._chain.views(x), inputs).flatten(0, 1)
        losses = F.cross_entropy(scores, targets.flatten(), reduction="none")
        return losses.view(targets.shape).mean(1)

    def means(
        self, x: Tensor, inputs: Any, targets: Any, measures: Sequence[str], statistics: Statistics
    ) -> Tensor:
        loss, accuracy = self._chain.scores(x, inputs, targets)
        return torch.stack([accuracy if name == "accuracy" else loss for name in measures], dim=1)

    def state_dicts(self, x: Tensor, statistics: Statistics) -> list[dict[str, Any]]:
        return [self._chain.state_dict(row) for row in x]
