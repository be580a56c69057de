"""Losses, metrics and gradients of models on whole data splits, in chunks of bounded memory."""

from __future__ import annotations

import ctypes
import functools
import math
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_flatten, tree_leaves, tree_map, tree_unflatten

from teleport_bench.core.registry import LOSSES
from teleport_bench.core.seeds import generator
from teleport_bench.data.samples import map_leaves
from teleport_bench.models.module import Head, ModuleRows
from teleport_bench.models.plain import copied
from teleport_bench.native.graph import Program
from teleport_bench.native.network import NativeNetwork
from teleport_bench.problems.backend import Backend
from teleport_bench.problems.backend import Statistics as Statistics
from teleport_bench.problems.counts import (
    BUILT_IN,
    SAMPLES,
    Count,
    Division,
    candidates,
    consistent_count,
)
from teleport_bench.problems.learning import Learning
from teleport_bench.problems.samplers import MAX_EVALUATION_BATCH, Sets

CHUNK = 2**24
"""An evaluation is split into chunks that hold at most this many numbers, to bound its memory."""

FEWEST_SAMPLES = 2
"""The smallest batch of an evaluation, even if it needs more memory. Many modules fail on a batch
of one, since they squeeze that dimension away.
"""

HELD = 2**24
"""The largest number of model outputs that are kept in memory for a user's metric, unless it turns
out to need them all at once.
"""

FEWEST_PARTS = 16
"""To find out how a user's metric averages, the data are divided into at least this many batches.
With fewer, a wrong rule might fit by chance.
"""


def pass_bytes() -> int:
    """Return the memory limit, in bytes, for one chunk of a module's evaluation."""
    return 2 * 4 * CHUNK


def statistics_batch(problem: Learning) -> int:
    """Choose the batch size with which the running statistics of a module are computed.

    Args:
        problem: A problem whose model is a module.

    Returns:
        `MAX_EVALUATION_BATCH` if that takes at most the memory of two passes, otherwise fewer
        samples, but as many as in training, since small batches give worse statistics.
    """
    fitting = 2 * pass_bytes() // problem.footprint.evaluation
    return min(MAX_EVALUATION_BATCH, max(FEWEST_SAMPLES, problem.batch_size, fitting))


def samples_per_chunk(sample_bytes: int) -> int:
    """Return how many samples of this size fit into one chunk of an evaluation."""
    return max(FEWEST_SAMPLES, min(MAX_EVALUATION_BATCH, pass_bytes() // sample_bytes))


class Scorer:
    """Evaluates many models on whole data splits, in chunks whose size does not affect results.

    Built-in losses and metrics are means, which are added up chunk by chunk. A user's function gets
    the outputs of the whole split at once. If these are too many (`HELD`), as the logits of a
    language model are, they are only kept if the function turns out to be neither a mean nor a sum.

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
        self._network = problem.network
        self._backend = backend
        self._native: dict[int, NativeNetwork] = {}
        self._counts: dict[tuple[str, Count], Tensor] = {}
        self._remembered: tuple[Tensor, Statistics] | None = None
        self._chunk_size = MAX_EVALUATION_BATCH
        """The number of samples in one chunk of an evaluation."""
        self._gradient_chunk_size = MAX_EVALUATION_BATCH
        """The number of samples in one chunk of a full gradient, which must keep its activations.
        """
        if backend.footprint is not None:
            self._chunk_size = samples_per_chunk(backend.footprint.evaluation)
            self._gradient_chunk_size = samples_per_chunk(backend.footprint.gradient)

    def compile(self) -> None:
        """Compute the model in C++ from now on."""
        network = self.native(self.problem.batch_size)
        pairs = self.sets.pairs.items()
        self.images = {name: network.images(*pair) for name, pair in pairs if len(pair[0])}

    def still_uses_cpp(self) -> bool:
        """Tell whether C++ computes the model. That ends if a variable that it reads changes."""
        if self.images and self._backend.is_program_outdated():
            self.images = {}
        return bool(self.images)

    @functools.cached_property
    def _program(self) -> Program | None:
        return self._backend.native_program()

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

    def add_subset(self, name: str, of: str, ids: Tensor) -> None:
        """Copy some samples of a set into a new set.

        Args:
            name: The name of the new set.
            of: The name of the existing set.
            ids: The samples.
        """
        inputs, targets = (map_leaves(lambda t, _: t[ids], tree) for tree in self.sets.pairs[of])
        self.sets.pairs[name] = inputs, targets
        if self.images and len(ids):
            self.images[name] = self.native(self.problem.batch_size).images(inputs, targets)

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

    def statistics(self, x: Tensor) -> Statistics:
        """Compute the running statistics of a module's layers on the training set.

        Args:
            x: Models, (models, parameters).

        Returns:
            The statistics of every model; empty for a model without such layers.
        """
        if not self._backend.has_statistics:
            return {}
        if self._remembered and _same_bits(x, self._remembered[0]):
            return self._remembered[1]
        batch = statistics_batch(self.problem)
        batches = functools.partial(self.sets.spread, batch, self._train_stride(batch))
        with self._threads(1, batch):
            return self._backend.statistics(x, batches)

    def _train_stride(self, fewest: int) -> int:
        """Return m such that using every m-th training sample respects `eval_samples`.

        It leaves at least about `fewest` samples.
        """
        limit = self.problem.eval_samples
        return 1 if limit is None else math.ceil(self.sets.size("train") / max(limit, fewest))

    def remember(self, x: Tensor) -> None:
        """Cache the BatchNorm statistics of models that will be evaluated several times.

        Args:
            x: Models, (models, parameters).
        """
        if statistics := self.statistics(x):
            self._remembered = x.clone(), statistics

    @functools.cached_property
    def loss_count(self) -> Count | None:
        """How the loss averages over the training set; None if it is neither a mean nor a sum."""
        count = self._built_in_count("loss")
        if count is not None:
            return count
        count_by_device = self.problem.loss_counts
        if self.device not in count_by_device:
            rng = generator(0, "loss_count")
            initial = self._network.init(rng)
            # initial values may be zeros, for which all samples have the same loss
            noise = 0.05 * rng.standard_normal(initial.shape, dtype=initial.dtype)
            x = torch.from_numpy(initial + noise)[None].to(self.device, self.problem.dtype)
            loss = self.problem.loss_of
            ids = self.ids("train")[:: self._train_stride(4 * FEWEST_PARTS)]
            first, second, _ = self._evaluate_two_divisions(
                x, self.statistics(x), "train", [loss], ids
            )
            count_by_device[self.device] = consistent_count(first[0], second[0], x.dtype)
        return count_by_device[self.device]

    def values(
        self,
        x: Tensor,
        statistics: Statistics,
        name: str,
        measures: Sequence[str],
        ids: Tensor | None = None,
    ) -> Tensor:
        """Compute metrics of every model on a data split.

        Args:
            x: Models, (models, parameters).
            statistics: Their running statistics, such as those of batch normalisation.
            name: The name of the data split, such as "train".
            measures: The names of the metrics; "loss" is the problem's loss.
            ids: The indices of the samples to use; None for the whole split.

        Returns:
            (measures, models) of float64.
        """
        program = self._program if self.still_uses_cpp() else None
        is_built_in = self.problem.has_built_in_accuracy
        if program and is_built_in and set(measures) <= set(program.scored_metrics):
            loss, accuracy = self._native_scores(x, name, ids)
            return torch.stack([loss if m == "loss" else accuracy for m in measures])
        ids = self.ids(name) if ids is None else ids
        counts = [self._known_count(m, name) for m in measures]
        chosen = [self.problem.measure(m) for m in measures]
        if None in counts or program:  # C++ computes the outputs, and torch the metrics
            values = self._values_of_whole_set(
                x, statistics, name, [m.function for m in chosen], ids
            )
        else:
            values = self._means(x, statistics, name, measures, ids)
        pairs = zip(chosen, values, strict=True)
        return torch.stack([m.final(value) if m.final else value for m, value in pairs])

    def gradient(self, x: Tensor, statistics: Statistics, ids: Tensor) -> Tensor:
        """Compute the gradient of every model's loss on training samples, in evaluation mode.

        If the loss is a mean or a sum over samples, they are processed in chunks (passes) to bound
        the memory, and the gradients of the chunks are combined. Any other loss needs all samples
        at once, so it is differentiated for one model at a time.

        Args:
            x: Models, (models, parameters).
            statistics: Their running statistics, such as those of batch normalisation.
            ids: The indices of the training samples, as int32.

        Returns:
            (models, parameters) of float64.
        """
        count = self.loss_count
        if count is None:
            rows = self._split_rows(x, statistics, 1)
            return torch.cat([self._whole_gradient(*row, ids) for row in rows]).double()
        passes = torch.split(ids, self._gradient_chunk_size)
        gradients = (self._chunk_gradient(x, statistics, part) for part in passes)
        return count.combine(gradients, self._weights("train", count, passes))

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
        with self._threads(len(x), self.problem.batch_size if seeds else self._chunk_size):
            return self._backend.gradients(x, inputs, targets, seeds, statistics)

    # Means, pass by pass

    def _built_in_count(self, measure: str) -> Count | None:
        """Return how a built-in loss or metric averages over samples; None for a user's."""
        if measure == "loss":
            return BUILT_IN.get(LOSSES.entry_of(self.problem.loss).component)
        return BUILT_IN.get(self.problem.measure(measure).function)

    def _known_count(self, measure: str, name: str) -> Count | None:
        """Return how a metric averages over the samples of a data split, if that is known."""
        if measure == "loss" and name == "train":
            return self.loss_count
        return self._built_in_count(measure)

    def _native_scores(self, x: Tensor, name: str, ids: Tensor | None) -> tuple[Tensor, Tensor]:
        """Return the loss and the accuracy of each model, by C++."""
        samples = self._native_samples(name, ids)
        return self.native(self.problem.batch_size).score(x, samples, samples.n)

    def _native_samples(self, name: str, ids: Tensor | None) -> ctypes.Structure:
        """Describe some samples of a set to C++, or all of them."""
        if ids is None:
            return self.images[name]
        inputs, targets = (tensor[ids] for tensor in self.sets.pairs[name])
        return self.native(self.problem.batch_size).images(inputs, targets)

    def _means(
        self, x: Tensor, statistics: Statistics, name: str, measures: Sequence[str], ids: Tensor
    ) -> Tensor:
        """Compute metrics that are means or sums, chunk by chunk; (measures, models)."""
        passes = self._chunks(ids)
        by_rows = []
        for rows, row_statistics in self._split_rows(x, statistics, self._models_per_chunk()):
            by_pass = []
            for part in passes:
                inputs, targets = self.sets.take(name, part)
                with self._threads(len(rows), self._chunk_size):
                    by_pass.append(
                        self._backend.means(rows, inputs, targets, measures, row_statistics)
                    )
            by_rows.append(torch.stack(by_pass, 2))
        values = torch.cat(by_rows)  # (rows, measures, passes)
        means = []
        for i, measure in enumerate(measures):
            count = self._known_count(measure, name) or SAMPLES
            means.append(count.combine(values[:, i].T, self._weights(name, count, passes)))
        return torch.stack(means)

    def _chunk_gradient(self, x: Tensor, statistics: Statistics, ids: Tensor) -> Tensor:
        """Return the gradient of each model on one chunk of the training samples."""
        if self.still_uses_cpp():
            return self.native(len(ids)).gradients(x, ids[None], self.images["train"])
        batch = self.sets.take("train", ids)
        parts = self._split_rows(x, statistics, self._models_per_chunk())
        gradients = [
            self.batch_gradients(rows, *batch, None, row_statistics)
            for rows, row_statistics in parts
        ]
        return torch.cat(gradients)

    # Users' functions, which need not be means

    @property
    def _module(self) -> ModuleRows:
        module = self._backend.module_rows
        assert module is not None  # chains only have built-in functions
        return module

    def _values_of_whole_set(
        self, x: Tensor, statistics: Statistics, name: str, functions: Sequence[Head], ids: Tensor
    ) -> Tensor:
        """Compute metrics that may need all outputs of a split at once; (functions, models)."""
        module = self._module
        sample_size = module.output_size + (0 if module.batch_first else module.activations)
        n_rows_fitting = HELD // (sample_size * len(ids))
        if n_rows_fitting or len(ids) <= self._chunk_size:
            n_rows = max(1, min(n_rows_fitting, self._models_per_chunk()))
            parts = self._split_rows(x, statistics, n_rows)
            return torch.cat([self._at_once(*rows, name, functions, ids) for rows in parts], dim=1)
        rows = self._split_rows(x, statistics, 1)
        return torch.stack(
            [self._values_of_large_set(*row, name, functions, ids) for row in rows], dim=1
        )

    def _at_once(
        self, x: Tensor, statistics: Statistics, name: str, functions: Sequence[Head], ids: Tensor
    ) -> Tensor:
        """Call each function once for each model, with all outputs; return (functions, models)."""
        targets = self.sets.targets(name, ids)
        outputs_by_row = self._outputs(x, statistics, name, ids)
        return torch.stack(
            [self._call_functions(functions, outputs, targets) for outputs in outputs_by_row], dim=1
        )

    def _values_of_large_set(
        self, row: Tensor, statistics: Statistics, name: str, functions: Sequence[Head], ids: Tensor
    ) -> Tensor:
        """Compute one model's metrics on a large split, if possible without keeping all outputs."""
        first, second, has_nan = self._evaluate_two_divisions(row, statistics, name, functions, ids)
        counts = [consistent_count(a, b, row.dtype) for a, b in zip(first, second, strict=True)]
        if None in counts and not has_nan:  # a model that has diverged is not worth the memory
            return self._at_once(row, statistics, name, functions, ids)[:, 0]
        pairs = zip(first, counts, strict=True)
        return torch.stack([division.value(count or SAMPLES) for division, count in pairs])

    def _evaluate_two_divisions(
        self, row: Tensor, statistics: Statistics, name: str, functions: Sequence[Head], ids: Tensor
    ) -> tuple[list[Division], list[Division], bool]:
        """Evaluate metrics batch by batch in two different divisions, to see how they average.

        The first follows the order of the data, and the second has smaller, random batches. Returns
        both divisions for each function, and whether an output was NaN.
        """
        order = generator(0, "division", samples=len(ids)).permutation(len(ids))
        shuffled = ids[torch.from_numpy(order).to(ids.device)]
        passes = self._chunks(ids)
        # The second division needs smaller parts than the first, but two samples in each if
        # possible.
        n_parts = min(max(FEWEST_PARTS, 2 * len(passes)), max(2, len(ids) // 2), len(ids))
        possible_counts = candidates(self.sets.targets(name, shuffled[:MAX_EVALUATION_BATCH]))
        has_nan = False
        divisions = []
        for parts in (passes, shuffled.tensor_split(n_parts)):
            values = []
            for part in parts:
                (outputs,) = self._outputs(row, statistics, name, part)
                values.append(
                    self._call_functions(functions, outputs, self.sets.targets(name, part))
                )
                tensors = (t for t in tree_leaves(outputs) if isinstance(t, Tensor))
                has_nan |= any(bool(t.isnan().any()) for t in tensors)
            weights = {count: self._weights(name, count, parts) for count in possible_counts}
            divisions.append(
                [Division(part_values, weights) for part_values in torch.stack(values, dim=1)]
            )
        return divisions[0], divisions[1], has_nan

    def _call_functions(self, functions: Sequence[Head], outputs: Any, targets: Any) -> Tensor:
        """Return the value of each function, (functions,)."""
        values = (function(copied(outputs), copied(targets)) for function in functions)
        tensors = (torch.as_tensor(v, dtype=torch.float64, device=self.device) for v in values)
        return torch.stack([tensor.detach().mean() for tensor in tensors])

    def _outputs(self, x: Tensor, statistics: Statistics, name: str, ids: Tensor) -> list[Any]:
        """Return the outputs of each row for these samples."""
        if self.images:
            network = self.native(self.problem.batch_size)
            return list(network.outputs(x, self._native_samples(name, ids)))
        passes = self._chunks(ids) if self._module.batch_first else [ids]
        by_pass = []
        for part in passes:
            inputs, _ = self.sets.take(name, part)
            with self._threads(len(x), len(part)):
                by_pass.append(list(self._module.outputs(x, inputs, statistics)))
        if len(by_pass) == 1:
            return by_pass[0]
        return [tree_map(lambda *t: torch.cat(t), *row) for row in zip(*by_pass, strict=True)]

    def _whole_gradient(self, row: Tensor, statistics: Statistics, ids: Tensor) -> Tensor:
        """Return the gradient of a loss that is not a mean, (1, parameters).

        The loss is differentiated with respect to all outputs at once, and that gradient is then
        propagated back through the model chunk by chunk.
        """
        if not self._module.batch_first or len(ids) <= self._gradient_chunk_size:
            return self._chunk_gradient(row, statistics, ids)
        leaves, structure = tree_flatten(self._outputs(row, statistics, "train", ids)[0])
        floats = [leaf.requires_grad_() for leaf in leaves if leaf.is_floating_point()]
        with torch.enable_grad():
            targets = self.sets.targets("train", ids)
            loss = self.problem.loss_of(copied(tree_unflatten(leaves, structure)), targets)
            slopes = torch.autograd.grad(loss, floats, materialize_grads=True)
        total = torch.zeros_like(row, dtype=torch.float64)
        for part, *part_slopes in zip(
            *(torch.split(t, self._gradient_chunk_size) for t in (ids, *slopes)), strict=True
        ):
            inputs, _ = self.sets.take("train", part)
            total += self._module.gradients(_linear, row, inputs, part_slopes, None, statistics)
        return total

    # Passes

    def _chunks(self, samples: Tensor) -> Sequence[Tensor]:
        """Cut a tensor with an entry for each sample into the chunks of an evaluation."""
        return torch.split(samples, self._chunk_size)

    def _weights(self, name: str, count: Count, parts: Sequence[Tensor]) -> list[float]:
        """Count the samples or unpadded targets, whichever `count` averages over, in each part."""
        counts = self.counts(name, count)
        return torch.stack([counts[ids].sum() for ids in parts]).tolist()

    def _models_per_chunk(self) -> int:
        """Return how many models are evaluated in one call."""
        return max(1, CHUNK // (self._chunk_size * self._backend.sample_size()))

    @staticmethod
    def _split_rows(
        x: Tensor, statistics: Statistics, size: int
    ) -> Iterator[tuple[Tensor, Statistics]]:
        """Yield `size` models at a time, with their running statistics."""
        for part in (slice(a, a + size) for a in range(0, len(x), size)):
            yield x[part], {name: buffer[part] for name, buffer in statistics.items()}

    def _threads(self, rows: int, samples: int) -> AbstractContextManager[None]:
        """Return a context that limits torch's threads for this many models and samples."""
        return self._backend.threads(self.device, rows, samples)


def _linear(outputs: Any, slopes: Sequence[Tensor]) -> Tensor:
    """Return sum(outputs * slopes), whose gradient with respect to the outputs is `slopes`."""
    floats = (leaf for leaf in tree_leaves(outputs) if leaf.is_floating_point())
    return torch.stack([(a * b).sum() for a, b in zip(floats, slopes, strict=True)]).sum()


def _same_bits(a: Tensor, b: Tensor) -> bool:
    """Whether two tensors of one type are equal, including their NaNs."""
    return torch.equal(a.view(torch.int32), b.view(torch.int32))
