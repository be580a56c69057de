"""Supervised learning: the problems that suites choose, and their functions for images."""

from __future__ import annotations

import ctypes
import functools
import itertools
import json
import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Annotated, Any, Literal

import numpy as np
import torch
from numpy.typing import NDArray
from pydantic import PositiveInt
from torch import Tensor

from teleport_bench.core.registry import DATA, MODELS, PARTITIONS, PROBLEMS, Choice
from teleport_bench.core.seeds import BLOCK, by_step, generator
from teleport_bench.core.strict import ADDED
from teleport_bench.data.partition import label_histogram, node_weights
from teleport_bench.data.samples import Samples, mapped
from teleport_bench.models import Chain
from teleport_bench.native.calls import Call, Rows, pool_alone
from teleport_bench.native.chain import NativeNetwork
from teleport_bench.problems.base import FleetProblem, Member, worlds_of
from teleport_bench.problems.learning import Learning
from teleport_bench.problems.samplers import SCORED, VIEWS, Replacement, Sets, Shuffle

CHUNK = 2**24
"""Limit on the numbers that a pass of an evaluation holds, which bounds its memory."""

SMALL = 2**24
"""Approximate number of products below which a pass uses one thread: several threads would mostly
wait for each other, and on a busy machine for a core."""

SEEDS = 2
"""Numbers of 31 random bits from which a row's gradient draws, as in dropout."""


@PROBLEMS.register("supervised")
class Supervised(Learning):
    """f_i = mean loss of any model on the samples of node i: of images, texts, tables, ..

    loss: a function of outputs and targets. metrics: names of further functions, which are
    evaluated on the validation and the test set; the default depends on the loss.

    `gradient_norm2` is only evaluated for runs whose target it is (`stop`): the squared norm of the
    gradient of the mean model's objective on the whole training set, weight_decay/2 ||x||^2
    included.
    """

    on_request: tuple[str, ...] = ("gradient_norm2",)

    def operations(self) -> int:
        """Return the operations of a chain; for a module, six for each parameter and sample."""
        if isinstance(self.network, Chain):
            return self.batch_size * self.network.operations(self.input_shape)
        return 6 * self.batch_size * self.n_params

    def memory(
        self, members: Sequence[Member], rows: int, device: torch.device, *, compiled: bool
    ) -> int:
        """Count shards (on a GPU samples) and activations. In torch, these are the activations of
        every row, with the largest counted twice, or of one layer in a pass of `scores`; in C++,
        the activations of one row for each thread."""
        data = self.dataset
        samples = sum(split.nbytes for split in (data.train, data.validation, data.test))
        shards = sum(8 * n * self._shard_size(n) for _, n in worlds_of(members))
        laid_out = shards if device.type == "cpu" else samples
        if not isinstance(self.network, Chain):
            activations = self.batch_size * self.network.activations
            return laid_out + 4 * max(rows * (2 * activations + self.n_params), CHUNK)
        numbers = self.network.activations(self.input_shape)
        if compiled and device.type == "cpu" and NativeNetwork.supports(self.network):
            at_once = torch.get_num_threads()
            return laid_out + 4 * at_once * self.batch_size * 2 * sum(numbers)
        step = rows * (self.batch_size * (sum(numbers) + max(numbers)) + self.n_params)
        passes = min(rows, max(1, CHUNK // (SCORED * numbers[0])))
        score = passes * SCORED * max(a + b for a, b in itertools.pairwise(numbers))
        return laid_out + 4 * max(step, score)

    def fleet(self, members: Sequence[Member], device: torch.device) -> FleetLearning:
        return FleetLearning(self, members, device)


@PROBLEMS.register("classification")
class Classification(Supervised):
    """f_i = mean cross-entropy of a model on the shard of node i.

    Batches, augmentation, `eval_samples` and `gradient_norm2` work as in "supervised". The accuracy
    of the worst node's model, and the accuracy on a node's own classes, are evaluated on request
    (`metrics`).
    """

    on_request = ("gradient_norm2", "test_accuracy_worst", "test_accuracy_local")

    def __init__(
        self,
        *,
        model: MODELS.field(),  # type: ignore[valid-type]
        data: DATA.field(),  # type: ignore[valid-type]
        partition: PARTITIONS.field() = "iid",  # type: ignore[valid-type]
        batch_size: PositiveInt = 32,
        batches: Literal["replacement", "shuffle"] = "replacement",
        augment: Literal["none", "crop", "crop_flip"] = "none",
        eval_samples: Annotated[PositiveInt | None, ADDED] = None,
    ) -> None:
        super().__init__(
            model=model,
            data=data,
            partition=partition,
            batch_size=batch_size,
            batches=batches,
            augment=augment,
            eval_samples=eval_samples,
            loss=Choice({"name": "cross_entropy"}),
        )


class FleetLearning(FleetProblem):
    """A model on stacked rows of its parameters: a chain of layers, also in C++, or a module."""

    def __init__(self, problem: Learning, members: Sequence[Member], device: torch.device) -> None:
        self.problem, self.members, self.device = problem, members, device
        self.network = problem.network
        self.captured, shape = isinstance(self.network, Chain), None  # a module may use the host
        if isinstance(self.network, Chain):
            shape = problem.input_shape
        else:
            self.network.module.to(device)
        self.sets = Sets(problem.dataset, problem.loss["name"], device, shape)
        shards = {world: problem.shards(*world) for world in worlds_of(members)}
        self.in_order = problem.batches == "shuffle"
        sampler = Shuffle if self.in_order else Replacement
        self.samplers = [
            sampler(shards[m.seed, m.nodes], m.seed, problem.batch_size) for m in members
        ]
        weights = [node_weights(problem.partition, dealt) for dealt in shards.values()]
        if any(w is not None for w in weights):
            every = [
                np.ones(len(dealt), np.float32) if w is None else w
                for w, dealt in zip(weights, shards.values(), strict=True)
            ]
            self.weights = torch.from_numpy(np.concatenate(every))[:, None].to(device)
        self.trained_on = "train"
        """The set from which gradients take samples."""
        self._flipped: dict[tuple[int, int], NDArray[np.bool_]] = {}
        """(n,) by world: the nodes with wrong labels."""
        self._native: dict[int, NativeNetwork] = {}
        """The model in C++, by the samples of a batch."""
        self._images: dict[str, ctypes.Structure] = {}
        """The sets of samples in C++; empty if torch computes the model."""

    def flip_labels(self, nodes: Sequence[NDArray[np.bool_]]) -> None:
        if not self.problem.has_classes:
            return super().flip_labels(nodes)
        train, last = self.problem.dataset.train, int(self.problem.dataset.n_classes or 0) - 1
        # the same samples again with their wrong labels, so that a sample's number says its label
        inputs = mapped(lambda array, _: np.concatenate([array, array]), train.inputs)
        labels = np.concatenate([train.targets, last - train.targets])
        self.trained_on = "batches"
        self.sets.add("batches", Samples.of_own(inputs, labels))
        self._flipped = dict(zip(worlds_of(self.members), nodes, strict=True))
        return None

    def at_mean(self, metric: str, mean: Tensor) -> Tensor | None:
        name, _, measure = metric.partition("_")
        measures = self.problem.measures
        known = {"train": ("loss",), "validation": measures, "test": measures}.get(name, ())
        return self._scores_of_mean(mean, {name: [measure]})[name][0] if measure in known else None

    def evaluate(self, x: Tensor, mean: Tensor, run: Tensor, world: Tensor) -> dict[str, Tensor]:
        names = self.problem.measures
        wanted = {"test": names, "train": ["loss"], "validation": names}
        of_mean = self._scores_of_mean(mean, wanted)
        own = of_mean["test"][:, run]
        # at the start, or after an exact average, all rows equal their mean, which has been scored
        differ = (x != mean[run]).any(1)
        rows = torch.bincount(run, minlength=len(mean))
        for part, tested in self._test_parts(run, rows, differ).items():
            own[:, tested] = self.scores(x[tested], {part: names})[part]
        values = {"train_loss": of_mean["train"][0]}
        for i, name in enumerate(names):
            sums = torch.zeros_like(of_mean["test"][i]).index_add_(0, run, own[i])
            values |= {f"test_{name}": of_mean["test"][i], f"test_{name}_rows": sums / rows}
            values[f"validation_{name}"] = of_mean["validation"][i]
        return values

    def _scores_of_mean(
        self, mean: Tensor, wanted: Mapping[str, Sequence[str]]
    ) -> dict[str, Tensor]:
        """Return `scores` of the mean models, on as many samples as `eval_samples` allows."""
        parts = {name: self._part(name, models=1) for name in wanted}
        scores = self.scores(mean, {parts[name]: measures for name, measures in wanted.items()})
        return {name: scores[part] for name, part in parts.items()}

    def _test_parts(self, run: Tensor, rows: Tensor, tested: Tensor) -> dict[str, list[int]]:
        """Group the tested rows by the name of the samples on which they are tested."""
        counts = rows.tolist()
        starts = [0, *itertools.accumulate(counts)]
        runs = run.tolist()
        parts: dict[str, list[int]] = {}
        for row in tested.nonzero()[:, 0].tolist():
            part = self._part("test", counts[runs[row]], row - starts[runs[row]])
            parts.setdefault(part, []).append(row)
        return parts

    def _part(self, name: str, models: int, index: int = 0) -> str:
        """Name the samples of a set for one of several models that share `eval_samples`."""
        limit = self.problem.eval_samples
        if limit is None:
            return name
        size = self.sets.size(name)
        step = min(size, math.ceil(models * size / limit))
        if step <= 1:
            return name
        first = index % step
        part = f"{name}[{first}::{step}]"
        if part not in self.sets.pairs:
            self._add_subset(part, name, torch.arange(first, size, step, device=self.device))
        return part

    def _add_subset(self, name: str, of: str, ids: Tensor) -> None:
        """Copy some samples of a set into a new set."""
        inputs, targets = (mapped(lambda t, _: t[ids], tree) for tree in self.sets.pairs[of])
        self.sets.pairs[name] = inputs, targets
        if self._images and len(ids):
            self._images[name] = self._of_batch(self.problem.batch_size).images(inputs, targets)

    def weighted(self, gradient: Tensor, node: Tensor) -> Tensor:
        """Return w_i times the gradient of each row's node i, (rows, P)."""
        return gradient if self.weights is None else gradient * self.weights[node]

    def initial(self, seed: int) -> Tensor:
        rng = generator(seed, "init", model=json.dumps(self.problem.model, sort_keys=True))
        return torch.from_numpy(self.network.init(rng)).to(self.device)

    def draw(self, member: int, block: int, holders: NDArray[np.int64]) -> NDArray[np.int32]:
        """Draw sample ids, (BLOCK, k, batch); with augmentation ids and views, (BLOCK, k, 2,
        batch). For a module that draws random numbers, all of these and its seeds are side by
        side."""
        sampler, m = self.samplers[member], self.members[member]
        if isinstance(sampler, Replacement):
            ids = sampler.block(block, holders, compiled=bool(self._images))
        else:
            ids = sampler.block(block, holders).astype(np.int32)
        if self._flipped:
            wrong = self._flipped[m.seed, m.nodes][holders]
            ids += np.int32(len(self.problem.dataset.train)) * wrong[:, :, None]
        choices = {"nodes": m.nodes, "active": m.active, "block": block}
        if self.problem.augment != "none":
            rng = generator(m.seed, "augment", **choices)
            views = rng.integers(VIEWS[self.problem.augment], size=ids.shape, dtype=np.int32)
            ids = np.stack([ids, views], axis=2)
        if not self.network.draws:
            return ids
        seeds = by_step(
            lambda rng: rng.integers(2**31, size=(BLOCK, holders.shape[1], SEEDS), dtype=np.int32),
            len(holders) // BLOCK,
            m.seed,
            "module",
            **choices,
        )
        return np.concatenate([ids.reshape(*holders.shape, -1), seeds], axis=2)

    def gradient(self, x: Tensor, node: Tensor, data: Tensor) -> Tensor:
        batch, views, seeds = self.problem.batch_size, None, [0] * len(x)
        data = data.flatten(1)
        if self.problem.augment != "none":
            views = data[:, batch : 2 * batch]
        if self.network.draws:
            seeds = [high << 31 | low for high, low in data[:, -SEEDS:].tolist()]
        samples = self.sets.take(self.trained_on, data[:, :batch], views)
        return self.weighted(self._gradients(x, *samples, seeds), node)

    def _gradients(
        self,
        x: Tensor,
        inputs: Any,
        targets: Any,
        seeds: Sequence[int] | None = None,
        statistics: Mapping[str, Tensor] | None = None,
    ) -> Tensor:
        """Return the gradient of every row's loss, (rows, P), by torch: in training on separate
        samples, or without seeds on the same samples for all rows."""
        if isinstance(self.network, Chain):
            return self.network.gradients(x, inputs, targets)
        loss, compiled = self.problem.loss_of, self.problem.compile
        with self._threads(len(x), self.problem.batch_size if seeds else SCORED):
            return self.network.gradients(
                loss, x, inputs, targets, seeds, statistics, compiled=compiled
            )

    def compile(self, rows: Rows) -> bool:
        if not (isinstance(self.network, Chain) and NativeNetwork.supports(self.network)):
            return False
        self._rows, network = rows, self._of_batch(self.problem.batch_size)
        self._images = {name: network.images(*pair) for name, pair in self.sets.pairs.items()}
        return True

    def _of_batch(self, size: int) -> NativeNetwork:
        """Return the model in C++ for batches of this size."""
        if size not in self._native:
            assert isinstance(self.network, Chain)
            scale, shift = self.sets.scale, self.sets.shift
            shape = self.problem.input_shape
            self._native[size] = NativeNetwork(self.network, shape, size, scale, shift)
        return self._native[size]

    def call(self, x: Tensor, grad: Tensor, node: Tensor, data: Tensor) -> Call:
        images, network = self._images[self.trained_on], self._of_batch(self.problem.batch_size)
        weights = None if self.weights is None else self.weights[:, 0]
        return network.gradient(self._rows, x, grad, data, images, node, weights)

    def scores(self, x: Tensor, wanted: Mapping[str, Sequence[str]]) -> dict[str, Tensor]:
        """Return metrics of every row on whole sets, (metrics, rows) float64 by set. wanted: the
        names of the metrics by set."""
        if not self._images:
            statistics = self._statistics(x)
            return {name: self._values(x, statistics, name, of) for name, of in wanted.items()}
        found, network = {}, self._of_batch(self.problem.batch_size)
        for name, measures in wanted.items():
            loss, accuracy = network.score(x, self._images[name], self.sets.size(name))
            found[name] = torch.stack([loss if m == "loss" else accuracy for m in measures])
        return found

    def _values(
        self, x: Tensor, statistics: dict[str, Tensor], name: str, measures: Sequence[str]
    ) -> Tensor:
        """Return metrics of every row on a whole set, (measures, rows) float64, by torch."""
        chosen = [self.problem.measure(m) for m in measures]

        def head(outputs: Any, targets: Any) -> Tensor:
            return torch.stack([m.function(outputs, targets).float().mean() for m in chosen])

        size, found = self.sets.size(name), []
        for part, own in self._parts(x, statistics):
            total = torch.zeros(len(part), len(chosen), dtype=torch.float64, device=x.device)
            for start in range(0, size, SCORED):
                batch = self.sets.take(name, slice(start, start + SCORED))
                n = min(SCORED, size - start)
                if isinstance(self.network, Chain):
                    both = self.network.scores(part, *batch)
                    total += n * torch.stack([both[m == "accuracy"] for m in measures], dim=1)
                    continue
                with self._threads(len(part), SCORED):
                    total += n * self.network.values(head, part, *batch, own).double()
            found.append(total / size)
        means = torch.cat(found).T
        return torch.stack(
            [m.final(v) if m.final else v for m, v in zip(chosen, means, strict=True)]
        )

    def _parts(
        self, x: Tensor, statistics: Mapping[str, Tensor]
    ) -> Iterator[tuple[Tensor, dict[str, Tensor]]]:
        """Yield the rows of each pass, whose memory is bounded, with their running statistics."""
        if isinstance(self.network, Chain):
            numbers = math.prod(self.problem.input_shape)
        else:
            numbers = self.network.activations
        at_once = max(1, CHUNK // (SCORED * numbers))
        for part in (slice(a, a + at_once) for a in range(0, len(x), at_once)):
            yield x[part], {name: buffer[part] for name, buffer in statistics.items()}

    def _threads(self, rows: int, samples: int) -> AbstractContextManager[None]:
        """Let torch use one thread for a pass of a module over few rows and samples."""
        if isinstance(self.network, Chain) or self.device.type != "cpu":
            return nullcontext()
        at_once = rows if self.network.together(self.device, rows, samples) else 1
        # convolutions and sequences use a parameter many times, which only activations show
        products = at_once * samples * (self.network.n_params + 16 * self.network.activations)
        return pool_alone() if products < SMALL else nullcontext()

    def _statistics(self, x: Tensor) -> dict[str, Tensor]:
        """Return the running statistics of a module's layers on the training set, for every
        row."""
        if isinstance(self.network, Chain):
            return {}
        with self._threads(1, SCORED):
            return self.network.statistics(x, self.sets.spread)

    def state_dicts(self, x: Tensor) -> list[dict[str, Any]]:
        if isinstance(self.network, Chain):
            return [self.network.state_dict(row) for row in x]
        return self.network.state_dicts(x, self._statistics(x))

    def gradient_norm2(self, mean: Tensor, decay: float) -> Tensor:
        size, statistics = self.sets.size("train"), self._statistics(mean)
        total = torch.zeros(mean.shape, dtype=torch.float64, device=mean.device)
        for ids in torch.split(torch.arange(size, dtype=torch.int32, device=mean.device), SCORED):
            if self._images:
                found = self._of_batch(len(ids)).gradients(mean, ids[None], self._images["train"])
            else:
                batch, parts = self.sets.take("train", ids), self._parts(mean, statistics)
                found = torch.cat([self._gradients(x, *batch, None, own) for x, own in parts])
            total += len(ids) * found.double()
        return ((total / size + decay * mean.double()) ** 2).sum(1)

    def requested(
        self, name: str, x: Tensor, mean: Tensor, run: Tensor, world: Tensor, decay: float
    ) -> Tensor:
        match name:
            case "test_accuracy_worst":
                own, start = self._accuracy(x, "test"), torch.ones(len(mean), device=x.device)
                return start.double().scatter_reduce(0, run, own, "amin")
            case "test_accuracy_local":
                by_class = self._by_class(x)
                values = [
                    self._local(by_class[run == r], int(w)) for r, w in enumerate(world.tolist())
                ]
                return torch.stack(values)
        return super().requested(name, x, mean, run, world, decay)

    def _local(self, accuracy: Tensor, world: int) -> Tensor:
        """Return the accuracy of the models of one run on the nodes' own classes, mean over nodes.

        accuracy: (rows, C), by class. If every node has a model, row i is the model of node i;
        otherwise a node may get any of them.
        """
        shares = self._shares[world]
        if len(accuracy) != len(shares):
            accuracy, shares = accuracy.mean(0, keepdim=True), shares.mean(0, keepdim=True)
        return (accuracy * shares).sum(1).mean()

    @functools.cached_property
    def _shares(self) -> list[Tensor]:
        """The shares of classes at each node, (n, C) by world, among the classes with test
        samples."""
        found = []
        n_classes = int(self.problem.dataset.n_classes or 0)
        tested = torch.bincount(self.sets.pairs["test"][1], minlength=n_classes) > 0
        for world in worlds_of(self.members):
            counts = label_histogram(self.problem.labels, self.problem.shards(*world), n_classes)
            tested_counts = torch.from_numpy(counts).to(tested.device).double() * tested
            found.append(tested_counts / tested_counts.sum(1, keepdim=True).clamp(min=1))
        return found

    def _by_class(self, x: Tensor) -> Tensor:
        """Return each row's accuracy on each class, (rows, C); 0 without test samples."""
        sets = [self._of_class(c) for c in range(int(self.problem.dataset.n_classes or 0))]
        none = torch.zeros(len(x), dtype=torch.float64, device=x.device)
        columns = [self._accuracy(x, name) if self.sets.size(name) else none for name in sets]
        return torch.stack(columns, dim=1)

    def _of_class(self, c: int) -> str:
        """Return the name of the set with the test samples of a class."""
        name = f"test {c}"
        if name not in self.sets.pairs:
            labels = self.sets.pairs["test"][1]
            self._add_subset(name, "test", (labels == c).nonzero()[:, 0])
        return name

    def _accuracy(self, x: Tensor, name: str) -> Tensor:
        return self.scores(x, {name: ["accuracy"]})[name][0]
