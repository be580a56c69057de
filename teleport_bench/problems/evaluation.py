"""Computes the training, validation and test metrics of supervised learning."""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from teleport_bench.core.errors import UserError
from teleport_bench.data.partition import Shards, label_histogram
from teleport_bench.problems.base import FleetProblem, penalty
from teleport_bench.problems.learning import Learning
from teleport_bench.problems.objective import Objective
from teleport_bench.problems.scorer import Scorer


def _differ(x: Tensor, mean: Tensor, run: Tensor) -> Tensor:
    """Tell for each model whether it differs from the mean model of its run, (models,)."""
    if x.is_cpu and x.shape[1] >= 2**10:  # `equal` copies nothing, and stops at a difference
        means = mean.unbind()
        pairs = zip(x, run.tolist(), strict=True)
        return torch.tensor([not row.equal(means[i]) for row, i in pairs])
    return (x != mean[run]).any(1)


class EvaluatedModels(FleetProblem):
    """Evaluates the mean models and the local models of a fleet of supervised runs.

    Args:
        problem: The problem of the fleet.
        scorer: Scores models on the problem's sets.
        shards: The samples of the nodes, for each pair of seed and number of nodes.
    """

    def __init__(self, problem: Learning, scorer: Scorer, shards: Sequence[Shards]) -> None:
        self.problem = problem
        self.scorer = scorer
        self.sets = scorer.sets
        self._shards = shards
        self._proportions_by_split: dict[str, list[Tensor]] = {}
        self._objectives = [Objective(scorer, world_shards) for world_shards in shards]

    def scores(self, x: Tensor, wanted: Mapping[str, Sequence[str]]) -> dict[str, Tensor]:
        """Compute metrics of every model on all samples of the requested data splits.

        Args:
            x: Models, (models, parameters).
            wanted: The names of the metrics for each split, as in `{"test": ["loss", "accuracy"]}`.

        Returns:
            For each split, the values as a float64 tensor of shape (metrics, models).
        """
        statistics = self.scorer.statistics(x)
        return {
            name: self.scorer.values(x, statistics, name, measures)
            for name, measures in wanted.items()
        }

    def at_mean(self, metric: str, mean: Tensor) -> Tensor | None:
        name, _, measure = metric.partition("_")
        measures = self.problem.measures
        available = {"train": ("loss",), "validation": measures, "test": measures}
        if measure not in available.get(name, ()):
            return None
        return self._scores_of_mean(mean, {name: [measure]})[name][0]

    def evaluate(self, x: Tensor, mean: Tensor, run: Tensor, world: Tensor) -> dict[str, Tensor]:
        names = self.problem.measures
        measures_by_set = {"test": names, "train": ["loss"]}
        if len(self.problem.dataset.validation):
            measures_by_set["validation"] = names
        mean_scores = self._scores_of_mean(mean, measures_by_set)
        local_scores = self._scores_of_rows("test", names, x, mean, run, mean_scores["test"])
        values = {"train_loss": mean_scores["train"][0]}
        for i, name in enumerate(names):
            values |= {
                f"test_{name}": mean_scores["test"][i],
                f"test_{name}_rows": local_scores[i],
            }
            if "validation" in mean_scores:
                values[f"validation_{name}"] = mean_scores["validation"][i]
        return values

    def _scores_of_rows(
        self, split: str, names: Sequence[str], x: Tensor, mean: Tensor, run: Tensor, known: Tensor
    ) -> list[Tensor]:
        """Return each metric's mean over a run's local models, (runs,).

        `known` has the metrics of the mean models, (metrics, runs).
        """
        row_scores = known[:, run]
        # at the start, or after an exact average, all models equal their mean, whose score is known
        differs_from_mean = _differ(x, mean, run)
        rows_per_run = torch.bincount(run, minlength=len(mean))
        parts = self._parts(split, run, rows_per_run, differs_from_mean)
        by_part = []
        for part, scored in parts.items():
            are_adjacent = scored[-1] - scored[0] < len(scored)  # then they need no copy
            models = x[scored[0] : scored[-1] + 1] if are_adjacent else x[scored]
            by_part.append(self.scores(models, {part: names})[part])
        if parts:
            row_scores[:, [*itertools.chain(*parts.values())]] = torch.cat(by_part, 1)
        sums = (torch.zeros_like(known[0]).index_add_(0, run, scores) for scores in row_scores)
        return [of_metric / rows_per_run for of_metric in sums]

    def _scores_of_mean(
        self, mean: Tensor, wanted: Mapping[str, Sequence[str]]
    ) -> dict[str, Tensor]:
        """Compute metrics of the mean models, on as many samples as `eval_samples` allows."""
        self.scorer.remember(mean)
        parts = {name: self._subset_for(name, models=1) for name in wanted}
        scores = self.scores(mean, {parts[name]: measures for name, measures in wanted.items()})
        return {name: scores[part] for name, part in parts.items()}

    def _parts(self, split: str, run: Tensor, rows: Tensor, tested: Tensor) -> dict[str, list[int]]:
        """Group the models to be tested by the subset of a split that each one gets."""
        counts = rows.tolist()
        starts = [0, *itertools.accumulate(counts)]
        runs = run.tolist()
        parts: dict[str, list[int]] = {}
        for row in tested.nonzero()[:, 0].tolist():
            part = self._subset_for(split, counts[runs[row]], row - starts[runs[row]])
            parts.setdefault(part, []).append(row)
        return parts

    def _subset_for(self, name: str, models: int, index: int = 0) -> str:
        """Return the name of the subset of a data split on which one model is evaluated.

        With `eval_samples`, several models divide the split among them. This is for model `index`
        of `models`.
        """
        step = self._stride(name, models)
        if step <= 1:
            return name
        first = index % step
        part = f"{name}[{first}::{step}]"
        if part not in self.sets.pairs:
            self.scorer.add_subset(part, name, slice(first, None, step))
        return part

    def _stride(self, name: str, models: int) -> int:
        """Return m such that evaluating each model on every m-th sample respects `eval_samples`."""
        limit = self.problem.eval_samples
        size = self.sets.size(name)
        return 1 if limit is None else min(size, math.ceil(models * size / limit))

    def objective_from(
        self, metrics: Mapping[str, Tensor], mean: Tensor, world: Tensor, decay: float
    ) -> Tensor:
        if "train_loss" not in metrics:  # a subclass with other metrics
            return super().objective_from(metrics, mean, world, decay)
        statistics = self.scorer.statistics(mean)
        step = self._stride("train", models=1)
        values = metrics["train_loss"].double().clone()
        for index in set(world.tolist()):
            runs = world == index
            run_statistics = {name: buffer[runs] for name, buffer in statistics.items()}
            values[runs] = self._objectives[index].value(
                mean[runs], run_statistics, values[runs], step
            )
        return values + penalty(mean, decay)

    def gradient_norm2(self, mean: Tensor, decay: float, world: Tensor | None = None) -> Tensor:
        """Compute the squared norm of the gradient of the objective.

        Args:
            mean: The mean model of each run, (runs, parameters).
            decay: The weight decay.
            world: The index of each run's pair of seed and number of nodes, (runs,). Without
                it, all training samples count equally.

        Returns:
            (runs,) of float64.
        """
        self.scorer.remember(mean)
        statistics = self.scorer.statistics(mean)
        if world is None:
            gradient = self.scorer.gradient(mean, statistics, self.scorer.ids("train"))
        else:
            gradient = torch.empty_like(mean, dtype=torch.float64)
            for index in set(world.tolist()):
                runs = world == index
                run_statistics = {name: buffer[runs] for name, buffer in statistics.items()}
                gradient[runs] = self._objectives[index].gradient(mean[runs], run_statistics)
        return ((gradient + decay * mean.double()) ** 2).sum(1)

    def requested(
        self, name: str, x: Tensor, mean: Tensor, run: Tensor, world: Tensor, decay: float
    ) -> Tensor:
        if name == "gradient_norm2":
            return self.gradient_norm2(mean, decay, world)
        split, _, measure = name.partition("_")
        if split == "validation" and not len(self.problem.dataset.validation):
            raise UserError(f"{name} needs validation samples, but the data have none: remove it")
        if measure == "accuracy_worst":
            upper_bound = torch.ones(len(mean), dtype=torch.float64, device=x.device)
            return upper_bound.scatter_reduce(0, run, self._accuracy(x, split), "amin")
        if measure == "accuracy_local":
            by_class = self._accuracy_by_class(x, split)
            proportions = self._class_proportions(split)
            values = [
                self._local_accuracy(by_class[run == r], proportions[w])
                for r, w in enumerate(world.tolist())
            ]
            return torch.stack(values)
        if split == "validation" and measure.endswith("_rows"):
            names = [measure.removesuffix("_rows")]
            known = self._scores_of_mean(mean, {split: names})[split]
            return self._scores_of_rows(split, names, x, mean, run, known)[0]
        return super().requested(name, x, mean, run, world, decay)

    def _local_accuracy(self, accuracy: Tensor, shares: Tensor) -> Tensor:
        """Return the mean over nodes of the accuracy under each node's class proportions.

        `accuracy` is (models, C), for the models of one run, and `shares` is (n, C). If every node
        has a model, model i is the model of node i; otherwise a node may get any of them.
        """
        if len(accuracy) != len(shares):
            accuracy = accuracy.mean(0, keepdim=True)
            shares = shares.mean(0, keepdim=True)
        return (accuracy * shares).sum(1).mean()

    def _class_proportions(self, split: str) -> list[Tensor]:
        """Return each node's class proportions, (n, C), for each seed and network size.

        Classes without samples in the split are left out, and so are those that the loss ignores.
        """
        if split in self._proportions_by_split:
            return self._proportions_by_split[split]
        proportions = self._proportions_by_split.setdefault(split, [])
        n_classes = int(self.problem.dataset.n_classes or 0)
        is_tested = torch.bincount(self.sets.pairs[split][1], minlength=n_classes) > 0
        is_tested[[*self.problem.padding]] = False
        for shards in self._shards:
            counts = label_histogram(self.problem.labels, shards, n_classes)
            tested_counts = torch.from_numpy(counts).to(is_tested.device).double() * is_tested
            proportions.append(tested_counts / tested_counts.sum(1, keepdim=True).clamp(min=1))
        return proportions

    def _accuracy_by_class(self, x: Tensor, split: str) -> Tensor:
        """Return each model's accuracy on each class, (models, C); 0 for one without samples."""
        n_classes = int(self.problem.dataset.n_classes or 0)
        sets = [self._class_subset(split, label) for label in range(n_classes)]
        zeros = torch.zeros(len(x), dtype=torch.float64, device=x.device)
        columns = [self._accuracy(x, name) if self.sets.size(name) else zeros for name in sets]
        return torch.stack(columns, dim=1)

    def _class_subset(self, split: str, label: int) -> str:
        """Return the name of the set with a split's samples of a class."""
        name = f"{split} {label}"
        if name not in self.sets.pairs:
            labels = self.sets.pairs[split][1]
            is_counted = (labels == label) & (label not in self.problem.padding)
            self.scorer.add_subset(name, split, is_counted.nonzero()[:, 0])
        return name

    def _accuracy(self, x: Tensor, name: str) -> Tensor:
        return self.scores(x, {name: ["accuracy"]})[name][0]
