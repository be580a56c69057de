"""Computes the models one after the other, as a plain loop does. It works for any module."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_map

from teleport_bench.gradients.reference import Results, Trial, Way
from teleport_bench.models.plain import Head, Tree, copied
from teleport_bench.models.seeding import seeding, seeding_all

Statistics = Mapping[str, Tensor]
"""The running statistics of a module's layers, (models, ..) by buffer."""


class Loop(Way):
    """Loads each model into the module, and calls it, as plain torch does.

    In all methods, `x` is (models, parameters). In training each model has its own batch, (models,
    batch, ..), and a seed. In evaluation mode all have the same batch, (batch, ..), and `seeds` is
    None. The gradients may be returned in `out`, if that is given.
    """

    name = "a loop"

    def describe(self, rows: int, rounds: float) -> str:
        return "one node at a time"

    def results(self, trial: Trial) -> Results:
        loss = self.model.task.loss
        evaluated = self.values(loss, trial.x, *trial.batch(0)) if trial.evaluates else None
        batches = trial.inputs, trial.targets
        losses, gradients = self.losses_and_gradients(loss, trial.x, *batches, trial.seeds)
        return Results(gradients, losses, evaluated)

    def together(self, rows: int, samples: int) -> bool:
        """Whether one call of the module computes this many models, with this many samples each."""
        return False

    def gradients(
        self,
        x: Tensor,
        inputs: Tree,
        targets: Tree,
        seeds: Sequence[int],
        rounds: float,
        out: Tensor | None = None,
    ) -> Tensor:
        """Compute the gradients of one step of a run that has this many rounds."""
        loss = self.model.task.loss
        return self.losses_and_gradients(loss, x, inputs, targets, seeds, None, out)[1]

    def losses_and_gradients(
        self,
        loss: Head,
        x: Tensor,
        inputs: Tree,
        targets: Tree,
        seeds: Sequence[int] | None = None,
        statistics: Statistics | None = None,
        out: Tensor | None = None,
    ) -> tuple[Tensor, Tensor]:
        """Compute the loss of every model, (models,), and its gradient, (models, parameters).

        If the module changes its parameters in training, as an embedding with `max_norm` does, `x`
        changes as in plain torch.
        """
        plain = self.model.plain
        losses = []
        gradients = x.new_empty(x.shape) if out is None else out
        for row in range(len(x)):
            batch = inputs, targets
            if seeds is not None:
                batch = tree_map(operator.itemgetter(row), batch)
            with self._load_row(x, row, statistics, None if seeds is None else seeds[row]):
                value = plain.differentiate(loss, *batch, gradients[row])
            losses.append(value)
            if seeds is not None:
                plain.store(x[row])
        return torch.stack(losses), gradients

    def values(
        self,
        head: Head,
        x: Tensor,
        inputs: Tree,
        targets: Tree,
        statistics: Statistics | None = None,
    ) -> Tensor:
        """Evaluate a function of (outputs, targets) for every model, and return (models, ..)."""
        values = []
        for row in range(len(x)):
            with torch.no_grad(), self._load_row(x, row, statistics):
                values.append(head(self._call(inputs), copied(targets)))
        return torch.stack(values)

    def outputs(self, x: Tensor, inputs: Tree, statistics: Statistics) -> Iterator[Any]:
        """Yield the outputs of one model after the other, in evaluation mode."""
        parameters = {p.untyped_storage().data_ptr() for p in self.model.plain.parameters}

        def lasting(leaf: Any) -> Any:
            """Copy an output that is a parameter, which the next model overwrites."""
            is_view = isinstance(leaf, Tensor) and leaf.untyped_storage().data_ptr() in parameters
            return leaf.detach().clone() if is_view else leaf

        for row in range(len(x)):
            with torch.no_grad(), self._load_row(x, row, statistics):
                outputs = tree_map(lasting, self._call(inputs))
            yield outputs

    def statistics(self, x: Tensor, batches: Callable[[], Any]) -> dict[str, Tensor]:
        """Compute the running statistics of every model on the inputs that `batches` yields.

        They are means over the batches, like those of `torch.optim.swa_utils.update_bn`. They are
        computed anew, since each model has just been averaged with others, so that earlier
        statistics do not fit it.
        """
        prepared = self.model.network.prepared
        rows = []
        for row in range(len(x)):
            with torch.no_grad(), self._load_row(x, row, None), self._tracking_anew():
                for inputs in batches():
                    self._call(inputs)
            rows.append({name: b.clone() for name, b in prepared.statistics().items()})
        return {name: torch.stack([row[name] for row in rows]) for name in rows[0]}

    @contextmanager
    def _tracking_anew(self) -> Iterator[None]:
        """Within this context, let the normalisation layers collect new statistics."""
        norms = self.model.network.prepared.norms.values()
        try:
            for norm in norms:
                norm.track_running_stats = True
                norm.reset_running_stats()
                norm.train()
            yield
        finally:
            for norm in norms:
                norm.track_running_stats = False
                norm.eval()

    def _load_row(
        self, x: Tensor, row: int, statistics: Statistics | None, seed: int | None = None
    ) -> AbstractContextManager[object]:
        """Load parameters into the module, and return the context in which to call it.

        `seed` is the model's seed in training, and None in evaluation mode.
        """
        buffers = {name: buffer[row] for name, buffer in (statistics or {}).items()}
        self.model.plain.load(x[row], buffers, training=seed is not None)
        return self._seeding(seed or 0)

    def _seeding(self, seed: int) -> AbstractContextManager[object]:
        """Return a context in which the generators that the module uses have this seed."""
        if self.model.draws_on_host:
            return seeding_all(self.model.device, seed)
        return seeding(self.model.device, seed) if self.model.draws else nullcontext()

    def _call(self, inputs: Tree) -> Any:
        """Return the outputs of the module with the parameters that it has now."""
        return self.model.plain(inputs)
