"""Computes models on chunks of the data splits, in C++ or in torch."""

from __future__ import annotations

import ctypes
import functools
import operator
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_map, tree_map_only

from teleport_bench.data.samples import map_leaves
from teleport_bench.data.sets import MAX_EVALUATION_BATCH, Sets
from teleport_bench.gradients.examine import Examined
from teleport_bench.gradients.loop import Loop, Statistics
from teleport_bench.native.graph import Program
from teleport_bench.native.network import NativeNetwork
from teleport_bench.problems.backend import Backend
from teleport_bench.problems.chunks import models_per_chunk, samples_per_chunk
from teleport_bench.problems.counts import Count
from teleport_bench.problems.learning import Learning


class Passes:
    """Computes the outputs, scores and gradients of many models on samples of the data splits.

    Args:
        problem: The problem, with its model, loss and metrics.
        sets: Its samples.
        device: The device of the samples and the models.
        backend: Computes the model.
    """

    def __init__(
        self, problem: Learning, sets: Sets, device: torch.device, backend: Backend
    ) -> None:
        self.problem = problem
        self.sets = sets
        self.device = device
        self.images: dict[str, ctypes.Structure] = {}
        """The data splits in the form that the C++ library reads; empty if torch computes the
        model.
        """
        self.backend = backend
        self._native: dict[int, NativeNetwork] = {}
        self._counts: dict[tuple[str, Count], Tensor] = {}
        self.chunk_size = MAX_EVALUATION_BATCH
        """The number of samples in one chunk of an evaluation."""
        self.gradient_chunk_size = MAX_EVALUATION_BATCH
        """The number of samples in one chunk of a full gradient, which must keep its activations.
        """
        if backend.footprint is not None:
            self.chunk_size = samples_per_chunk(backend.footprint.evaluation)
            self.gradient_chunk_size = samples_per_chunk(backend.footprint.gradient)

    def compile(self) -> None:
        """Compute the model in C++ from now on."""
        network = self.native(self.problem.batch_size)
        pairs = self.sets.pairs.items()
        self.images = {name: network.images(*pair) for name, pair in pairs if len(pair[0])}

    def still_uses_cpp(self) -> bool:
        """Tell whether C++ computes the model. That ends if a variable that it reads changes."""
        if self.images and self.backend.is_program_outdated():
            self.images = {}
        return bool(self.images)

    def evaluates_in_cpp(self) -> bool:
        """Tell whether C++ also computes the model in evaluation mode."""
        return self.still_uses_cpp() and self._has_native_evaluation

    @property
    def _has_native_evaluation(self) -> bool:
        """The last answer of `evaluates_in_cpp`, without looking for changed variables again."""
        return bool(self.images and self._program and self._program.evaluation)

    @functools.cached_property
    def _program(self) -> Program | None:
        return self.backend.native_program()

    def native(self, batch: int) -> NativeNetwork:
        """Build the model in C++.

        Args:
            batch: The number of samples in a batch.

        Returns:
            The model, the same object for the same batch size.
        """
        if batch not in self._native:
            shape = tuple(self.sets.pairs["train"][0].shape[1:])
            assert self._program is not None  # only a model that C++ supports is compiled
            self._native[batch] = NativeNetwork(
                self._program, shape, batch, self.sets.scale, self.sets.shift
            )
        return self._native[batch]

    def ids(self, name: str) -> Tensor:
        """List the sample indices of a data split.

        Args:
            name: The name of the data split, such as "train".

        Returns:
            0 .. N-1, as int32.
        """
        return torch.arange(self.sets.size(name), dtype=torch.int32, device=self.device)

    def add_subset(self, name: str, of: str, ids: Tensor | slice) -> None:
        """Copy some samples of a set into a new set.

        Args:
            name: The name of the new set, which stands for the same samples in every fleet.
            of: The name of the existing set.
            ids: The samples.
        """
        known = self.problem.built.subsets if self.images else {}
        if name in known:
            self.sets.pairs[name], self.images[name] = known[name]
            return
        chosen = self.ids(of)[ids] if isinstance(ids, slice) else ids
        inputs, targets = (map_leaves(lambda t, _: t[chosen], tree) for tree in self.sets.pairs[of])
        self.sets.pairs[name] = inputs, targets
        if self.images and len(chosen):
            self.images[name] = self.native(self.problem.batch_size).images(inputs, targets)
            known[name] = (inputs, targets), self.images[name]

    def counts(self, name: str, count: Count) -> Tensor:
        """Return the weight of each sample of a data split in the mean of a loss or metric.

        Args:
            name: The name of the data split, such as "train".
            count: How the function averages: over samples, or over targets that are not padding.

        Returns:
            The weight of each sample, (N,) of float64.
        """
        if (name, count) not in self._counts:
            parts = (
                self.sets.targets(name, ids)
                for ids in torch.split(self.ids(name), MAX_EVALUATION_BATCH)
            )
            self._counts[name, count] = torch.cat([count.of(targets) for targets in parts])
        return self._counts[name, count]

    def batch_gradients(
        self,
        x: Tensor,
        inputs: Any,
        targets: Any,
        seeds: Sequence[int] | None = None,
        statistics: Statistics | None = None,
    ) -> Tensor:
        """Compute the gradient of every model's loss on one batch, by torch.

        Args:
            x: Models, (models, parameters).
            inputs: (models, batch, ..) in training, else (batch, ..), the same for all models.
            targets: As the inputs.
            seeds: The seeds of each model's random numbers in training; None in evaluation mode.
            statistics: The running statistics, in evaluation mode.

        Returns:
            (models, parameters).
        """
        with self.threads(len(x), self.problem.batch_size if seeds else self.chunk_size):
            return self.backend.gradients(x, inputs, targets, seeds, statistics)

    def native_scores(self, x: Tensor, name: str, ids: Tensor | None) -> tuple[Tensor, Tensor]:
        """Return the loss and the accuracy of each model, by C++."""
        samples = self._native_samples(name, ids)
        return self.native(self.problem.batch_size).score(x, samples, samples.n)

    def _native_samples(self, name: str, ids: Tensor | None) -> ctypes.Structure:
        """Describe some samples of a set to C++, or all of them."""
        if ids is None:
            return self.images[name]
        inputs, targets = (tensor[ids] for tensor in self.sets.pairs[name])
        return self.native(self.problem.batch_size).images(inputs, targets)

    def chunk_gradient(self, x: Tensor, statistics: Statistics, ids: Tensor) -> Tensor:
        """Return the gradient of each model on one chunk of the training samples."""
        if self.evaluates_in_cpp():
            return self.native(len(ids)).gradients(x, ids[None], self.images["train"])
        batch = self.sets.take("train", ids)
        parts = self.split_rows(x, statistics, self.models_per_chunk())
        gradients = [
            self.batch_gradients(rows, *batch, None, row_statistics)
            for rows, row_statistics in parts
        ]
        return torch.cat(gradients)

    @property
    def model(self) -> Examined:
        """The facts about the module. Only modules have a user's loss or metric."""
        assert self.backend.examined is not None
        return self.backend.examined

    @property
    def way(self) -> Loop:
        """How torch computes the module."""
        assert self.backend.in_torch is not None
        return self.backend.in_torch

    def outputs(self, x: Tensor, statistics: Statistics, name: str, ids: Tensor) -> list[Any]:
        """Return the outputs of each row for these samples."""
        if self._has_native_evaluation:
            network = self.native(self.problem.batch_size)
            stacked = network.outputs(x, self._native_samples(name, ids))
            return [tree_map_only(Tensor, operator.itemgetter(i), stacked) for i in range(len(x))]
        passes = self.chunks(ids) if self.model.batch_first else [ids]
        by_pass = []
        for part in passes:
            inputs, _ = self.sets.take(name, part)
            with self.threads(len(x), len(part)):
                by_pass.append(list(self.way.outputs(x, inputs, statistics)))
        if len(by_pass) == 1:
            return by_pass[0]
        return [tree_map(lambda *t: torch.cat(t), *row) for row in zip(*by_pass, strict=True)]

    def chunks(self, samples: Tensor) -> Sequence[Tensor]:
        """Cut a tensor with an entry for each sample into the chunks of an evaluation."""
        return torch.split(samples, self.chunk_size)

    def weights(self, name: str, count: Count, parts: Sequence[Tensor]) -> list[float]:
        """Count the samples or unpadded targets, whichever `count` averages over, in each part."""
        counts = self.counts(name, count)
        return torch.stack([counts[ids].sum() for ids in parts]).tolist()

    def models_per_chunk(self) -> int:
        """Return how many models are evaluated in one call."""
        return models_per_chunk(self.chunk_size * self.backend.sample_size())

    @staticmethod
    def split_rows(
        x: Tensor, statistics: Statistics, size: int
    ) -> Iterator[tuple[Tensor, Statistics]]:
        """Yield `size` models at a time, with their running statistics."""
        for part in (slice(a, a + size) for a in range(0, len(x), size)):
            yield x[part], {name: buffer[part] for name, buffer in statistics.items()}

    def threads(self, rows: int, samples: int) -> AbstractContextManager[None]:
        """Return a context that limits torch's threads for this many models and samples."""
        return self.backend.threads(self.device, rows, samples)
