"""Supervised learning: the problems that suites choose, and how their fleets train."""

from __future__ import annotations

import itertools
import json
from collections.abc import Sequence
from typing import Annotated, Any, Literal

import numpy as np
import torch
from numpy.typing import NDArray
from pydantic import PositiveInt
from torch import Tensor

from teleport_bench.core.registry import DATA, MODELS, PARTITIONS, PROBLEMS, Choice
from teleport_bench.core.seeds import BLOCK, by_step, generator
from teleport_bench.core.strict import ADDED
from teleport_bench.data.partition import node_weights
from teleport_bench.data.samples import Samples, mapped
from teleport_bench.models import Chain
from teleport_bench.models.module import PASS, ModuleRows
from teleport_bench.models.states import state_dicts
from teleport_bench.native.calls import Call, Rows
from teleport_bench.native.chain import NativeNetwork
from teleport_bench.problems.base import Member, worlds_of
from teleport_bench.problems.evaluation import EvaluatedModels
from teleport_bench.problems.learning import Learning
from teleport_bench.problems.samplers import SCORED, VIEWS, Replacement, Sets, Shuffle
from teleport_bench.problems.scorer import (
    CHUNK,
    FEWEST_SAMPLES,
    Scorer,
    pass_bytes,
    statistics_batch,
)

SEEDS = 2
"""Numbers of 31 random bits from which a row's gradient draws, as in dropout."""


@PROBLEMS.register("supervised")
class Supervised(Learning):
    """f_i = mean loss of any model on the samples of node i: of images, texts, tables, ..

    loss: a function of outputs and targets. metrics: names of further functions, which are
    evaluated on the validation and the test set; the default depends on the loss.

    `gradient_norm2` is only evaluated for runs whose target it is (`stop`): the squared norm of the
    gradient of `objective` at the mean model.
    """

    on_request: tuple[str, ...] = ("gradient_norm2",)

    def operations(self) -> int:
        """Return the operations of a gradient. A module propagates it back through all layers, and
        computes it for the share of its parameters that it trains."""
        network = self.untried_network
        if isinstance(network, Chain):
            return self.batch_size * network.operations(self.input_shape)
        trained = network.n_params / sum(p.numel() for p in network.module.parameters())
        products = round((2 + trained) * self.footprint.operations)
        return self.batch_size * max(products, 6 * network.n_params)  # fused layers hide products

    def predictions(self, rows: int) -> int:
        """Count the outputs for single samples that an evaluation of one run computes.

        Args:
            rows: The number of the run's models, each of which is tested besides their mean.

        Returns:
            The number, within the limit of `eval_samples`.
        """
        data = self.dataset
        sizes = (len(data.train), len(data.validation), len(data.test), rows * len(data.test))
        return sum(min(size, self.eval_samples or size) for size in sizes)

    def memory(
        self, members: Sequence[Member], rows: int, device: torch.device, *, compiled: bool
    ) -> int:
        """Count shards (on a GPU samples) and activations. In torch, these are the activations of
        every row, with the largest counted twice, or of one layer in a pass of `scores`; in C++,
        the activations of one row for each thread. For a module, see `_module_memory`."""
        data = self.dataset
        samples = sum(split.nbytes for split in (data.train, data.validation, data.test))
        shards = sum(8 * n * self._shard_size(n) for _, n in worlds_of(members))
        laid_out = shards if device.type == "cpu" else samples
        network = self.untried_network
        if not isinstance(network, Chain):
            return laid_out + self._module_memory(network, rows, device)
        numbers = network.activations(self.input_shape)
        if compiled and device.type == "cpu" and NativeNetwork.supports(network):
            at_once = torch.get_num_threads()
            return laid_out + 4 * at_once * self.batch_size * 2 * sum(numbers)
        step = rows * (self.batch_size * (sum(numbers) + max(numbers)) + self.n_params)
        passes = min(rows, max(1, CHUNK // (SCORED * numbers[0])))
        score = passes * SCORED * max(a + b for a, b in itertools.pairwise(numbers))
        return laid_out + 4 * max(step, score)

    def _module_memory(self, network: ModuleRows, rows: int, device: torch.device) -> int:
        """Count a module's own tensors, and the larger of a gradient and an evaluation."""
        module, footprint = network.module, self.footprint
        weights = sum(t.nbytes for t in itertools.chain(module.parameters(), module.buffers()))
        at_once = rows
        if device.type == "cpu":  # see `ModuleRows.gradients`
            at_once = min(rows, max(1, 4 * PASS // max(1, self.batch_size * footprint.saved)))
        step = at_once * self.batch_size * footprint.gradient + 4 * rows * self.n_params
        evaluation = max(pass_bytes(), FEWEST_SAMPLES * footprint.evaluation)
        if any(getattr(layer, "running_mean", None) is not None for layer in module.modules()):
            evaluation = max(evaluation, statistics_batch(self) * footprint.evaluation)
        return weights + max(step, evaluation)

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


class FleetLearning(EvaluatedModels):
    """A model on stacked rows of its parameters: a chain of layers, also in C++, or a module."""

    def __init__(self, problem: Learning, members: Sequence[Member], device: torch.device) -> None:
        self.members, self.device = members, device
        self.network = problem.network_on(device)
        self.captured, shape = isinstance(self.network, Chain), None  # a module may use the host
        if isinstance(self.network, Chain):
            shape = problem.input_shape
        sets = Sets(problem.dataset, problem.loss["name"], device, shape)
        shards = {world: problem.shards(*world) for world in worlds_of(members)}
        super().__init__(problem, Scorer(problem, sets, device), list(shards.values()))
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
            ids = sampler.block(block, holders, compiled=bool(self.scorer.images))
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
        return self.weighted(self.scorer.batch_gradients(x, *samples, seeds), node)

    def compile(self, rows: Rows) -> bool:
        if not (isinstance(self.network, Chain) and NativeNetwork.supports(self.network)):
            return False
        self._rows = rows
        self.scorer.compile()
        return True

    def call(self, x: Tensor, grad: Tensor, node: Tensor, data: Tensor) -> Call:
        images = self.scorer.images[self.trained_on]
        network = self.scorer.native(self.problem.batch_size)
        weights = None if self.weights is None else self.weights[:, 0]
        return network.gradient(self._rows, x, grad, data, images, node, weights)

    def state_dicts(self, x: Tensor) -> list[dict[str, Any]]:
        if isinstance(self.network, Chain):
            return [self.network.state_dict(row) for row in x]
        return state_dicts(self.network, x, self.scorer.statistics(x))
