"""Computes a torch module for many parameter vectors at once, one for each simulated node."""

from __future__ import annotations

import math
import operator
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.func import functional_call, grad, vmap
from torch.nn import functional as F
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.modules.conv import _ConvNd
from torch.utils._pytree import tree_leaves, tree_map

from teleport_bench.core.digests import is_frozen_norm
from teleport_bench.core.earlier_names import keep_earlier_names
from teleport_bench.core.errors import UserError, first_line
from teleport_bench.core.references import Digest, referenced_object
from teleport_bench.core.registry import MODELS
from teleport_bench.models.batching import (
    DROPOUT_IN_MEMORY_ORDER,
    Forms,
    Replacing,
    forms_without_gradients,
)
from teleport_bench.models.comparison import first_difference, perturbed, tolerance_factor
from teleport_bench.models.copying import convert_to_float64, copy_of, move, unshared
from teleport_bench.models.plain import Head as Head
from teleport_bench.models.plain import PlainModule, copied, without_caches
from teleport_bench.models.plain import Tree as Tree
from teleport_bench.models.plain import arguments as arguments
from teleport_bench.models.plain import trainable_parameters as trainable_parameters
from teleport_bench.models.seeding import (
    MakeGenerators,
    RowGenerators,
    drawing,
    seeded,
    seeding,
    seeding_all,
)
from teleport_bench.models.tracing import Call, TracedGradients

GROUPED = 2**21
"""If one model saves at least this many activations for the backward pass, the CPU computes
convolutional models one by one. `vmap` turns them into grouped convolutions, which are only faster
below this limit.
"""

PASS = 3 * 2**22
"""The largest number of activations that all models of one `vmap` call may save on the CPU. Larger
tensors do not fit into the cache, and need fresh memory in every round.
"""

TRACED = 2**22
"""A call is only recorded and replayed (traced) if its parameters and saved activations, over all
models, number at most this many. Above it the arithmetic takes most of the time, and checking the
replay would need much memory.
"""

TRACED_ROUNDS = 16
"""Shorter runs are not traced: recording and checking a trace takes as long as the trace saves in
about 15 rounds, or in 10 with dropout.
"""


class GradientPath(NamedTuple):
    """How torch computes the gradients of a module."""

    description: str
    """How the gradients are computed, and why no faster way is used."""
    needs_python: bool = False
    """Whether the reason that it gives is Python code which has to run in each call."""


class ModuleRows:
    """Computes a torch module for many flat parameter vectors at once, one for each model.

    A vector has the parameters that require gradients, in the order of `named_parameters`. Frozen
    parameters and constant buffers belong to the problem: all models and seeds share the values of
    the first module that `make` returns. `torch.func.vmap` computes all models in one call, if
    `trial.choose_batching` has found that it agrees with plain torch. Otherwise models are computed
    one by one, as in a plain loop.

    Args:
        make: Returns the module. It is called again with other seeds for initial parameters.
        dtype: The type of the vectors. For float64, `prepare` converts the whole module.
        generators: Creates the random generators of the models for a traced gradient.

    Raises:
        UserError: If the module has nothing to train, or trains parameters that are neither float32
            nor of `dtype`.
    """

    def __init__(
        self,
        make: Callable[[], nn.Module],
        dtype: torch.dtype = torch.float32,
        generators: MakeGenerators = RowGenerators,
    ) -> None:
        self._make = make
        self._make_generators = generators
        self.dtype = dtype
        self.module: nn.Module = seeded(make, 0)
        parameters = trainable_parameters(self.module)
        if not parameters:
            raise UserError(
                f"the module {type(self.module).__name__} has no parameters to train: set "
                "requires_grad for some"
            )
        for name, p in parameters.items():
            if p.dtype not in (torch.float32, dtype):
                in_float64 = ' or precision = "float64"' if p.dtype == torch.float64 else ""
                raise UserError(
                    f"parameter {name} of the module is {p.dtype}, expected torch.float32: use "
                    f"module.float(){in_float64}; only frozen parameters may have another dtype"
                )
        self.built_dtype = next(iter(parameters.values())).dtype
        """The type of the trained parameters as `make` returns them."""
        self.shapes = {name: tuple(p.shape) for name, p in parameters.items()}
        self.sizes = [math.prod(shape) for shape in self.shapes.values()]
        names = {id(p): name for name, p in parameters.items()}
        self.tied = {
            f"{prefix}.{name}".lstrip("."): names[id(p)]
            for prefix, layer in self.module.named_modules()
            for name, p in layer.named_parameters(recurse=False, remove_duplicate=False)
            if id(p) in names
        }
        """For every name under which a parameter appears in the module, its one name in `shapes`.
        torch can handle tied weights itself, but not if the same layer has two names.
        """
        self.norms = _tracking_norms(self.module)
        """The normalisation layers with running statistics, each with the prefix of its name.
        During training they only use the batch, and `statistics` computes their running statistics
        for each evaluation. A frozen BatchNorm is not among them, and keeps its own.
        """
        self.plain = PlainModule(self.module)
        """Computes one row at a time."""
        self.initial = torch.empty(0)
        """The module's own initial parameters, (parameters,), once it is prepared."""
        self.at_once = False
        """Whether `vmap` computes all models in one call."""
        self.obstacle: str | None = None
        """Why `vmap` cannot compute all models in one call, if it cannot."""
        self.traced: TracedGradients | None = None
        """Computes the gradients of small calls of `vmap` in training."""
        self.expected_rounds: float = math.inf
        """The length of the runs that train the module now."""
        self.forms: Forms = {}
        """The functions of torch that are replaced inside of `vmap`."""
        self.recurrent = False
        """Whether it has recurrent layers, which `vmap` only supports with these replacements."""
        self.fewest_rows: float = 1
        """The smallest number of models for which the CPU uses `vmap`. It is infinite if the module
        was too large to test `vmap` on it.
        """
        self.convolves = any(isinstance(m, _ConvNd) for m in self.module.modules())
        self.draws = False
        """Whether the module uses random numbers, as dropout does."""
        self.draws_on_host = False
        """Whether the module uses random numbers from Python, NumPy, or torch's generator of
        another device.
        """
        self._is_shared = False
        """Whether `make` returns layers or tensors that the user holds."""
        self._n_frozen: int = sum(p.numel() for p in self.module.parameters()) - self.n_params
        self._programs: dict[tuple[Head, str], Callable[..., Tensor]] = {}
        self.activations = 1
        """About how many numbers a sample keeps for the backward pass."""
        self.output_size = 1
        """How many numbers the outputs of a sample have."""
        self.batch_first = False
        """Whether all outputs are tensors with a row for each sample, so that the outputs of
        several batches can be concatenated."""

    @property
    def n_params(self) -> int:
        """The number of trained parameters, P."""
        return sum(self.sizes)

    def prepare(self, device: torch.device) -> None:
        """Move the module to a device, after separating it from the objects of the user.

        Nothing changes the module before the first call of this method.

        Args:
            device: The device of the models from now on.
        """
        if not len(self.initial):
            module = unshared(self.module, seeded(self._make, 1))
            self._is_shared = module is not self.module
            self.module = module
            if self.dtype == torch.float64:
                convert_to_float64(module)
            self.initial = torch.from_numpy(_row_of(module))
            self.plain = PlainModule(module)
            self.plain.set_mode(training=True)
            self.norms = [
                (prefix, norm) for prefix, norm in _tracking_norms(module) if norm.training
            ]
            for _, norm in self.norms:
                norm.track_running_stats = False
                norm.momentum = None  # if it tracks statistics, they are plain means over batches
        move(self.module, device)

    def twin(self, device: torch.device) -> PlainModule:
        """Build a second, untouched copy of the user's module, which shares the frozen parameters.

        Args:
            device: The device of the prepared module.

        Returns:
            The module, with the same buffers as the prepared one.
        """
        module = seeded(self._make, 0)
        if self._is_shared:
            module = copy_of(module, share_frozen=True)
        parameters = dict(self.module.named_parameters(remove_duplicate=False))
        for name, parameter in module.named_parameters():
            prepared = parameters[name].data
            parameter.data = prepared.clone() if parameter.requires_grad else prepared
        buffers = dict(self.module.named_buffers())
        for name, buffer in module.named_buffers():
            buffer.data = buffers.get(name, buffer).clone()
        if self.dtype == torch.float64:
            convert_to_float64(module)
        move(module, device)
        twin = PlainModule(module)
        twin.uses_other_leaves = self.plain.uses_other_leaves
        return twin

    def init(self, rng: np.random.Generator) -> NDArray[np.floating]:
        """Build the module with a seed from `rng`, and return its parameters, of `built_dtype`."""
        module = seeded(self._make, int(rng.integers(2**63)))
        shapes = {name: tuple(p.shape) for name, p in trainable_parameters(module).items()}
        if shapes != self.shapes:
            raise UserError(
                f"the module has parameters {shapes}, but had {self.shapes} before: pass a "
                "function that always returns the same module, except for its initial values"
            )
        return _row_of(module)

    def values(
        self,
        head: Head,
        x: Tensor,
        inputs: Tree,
        targets: Tree,
        statistics: Mapping[str, Tensor] | None = None,
    ) -> Tensor:
        """Evaluate a function of the outputs for every model, in evaluation mode.

        Args:
            head: A function of (outputs, targets), such as a loss.
            x: Parameters, (models, parameters).
            inputs: A batch, (batch, ..), the same for all models.
            targets: Its targets.
            statistics: Each model's running statistics of normalisation layers, from `statistics`.

        Returns:
            The stacked results of `head`, (models, ..).
        """
        with torch.no_grad():
            if self._together(x, inputs, per_row=False):
                with _unless_vmap_fails():
                    draws = self._drawing(x, None)
                    return self._vmapped(head, x, statistics, inputs, targets, draws)
            values = []
            for row in range(len(x)):
                with self._load_row(x, row, statistics):
                    values.append(head(self.plain(inputs), copied(targets)))
        return torch.stack(values)

    def outputs(self, x: Tensor, inputs: Tree, statistics: Mapping[str, Tensor]) -> Iterator[Any]:
        """Compute the outputs of every model in evaluation mode.

        Args:
            x: Parameters, (models, parameters).
            inputs: A batch, (batch, ..), the same for all models.
            statistics: Each model's running statistics of normalisation layers, from `statistics`.

        Yields:
            The module's outputs for one row after the other.
        """
        # Outputs of `vmap` can only be split by model if they are all plain tensors.
        stacked = None
        if self.batch_first and self._together(x, inputs, per_row=False):
            with torch.no_grad(), _unless_vmap_fails():
                draws = self._drawing(x, None)
                stacked = self._vmapped(lambda y, _: y, x, statistics, inputs, (), draws)
        if stacked is not None:
            for row in range(len(x)):
                yield tree_map(operator.itemgetter(row), stacked)
            return
        parameters = {
            p.untyped_storage().data_ptr() for p in trainable_parameters(self.module).values()
        }

        def lasting(leaf: Any) -> Any:
            """Copy an output that is a parameter, which the next model overwrites."""
            is_view = isinstance(leaf, Tensor) and leaf.untyped_storage().data_ptr() in parameters
            return leaf.detach().clone() if is_view else leaf

        for row in range(len(x)):
            with torch.no_grad(), self._load_row(x, row, statistics):
                outputs = tree_map(lasting, self.plain(inputs))
            yield outputs

    def gradients(
        self,
        loss: Head,
        x: Tensor,
        inputs: Tree,
        targets: Tree,
        seeds: Sequence[int] | None = None,
        statistics: Mapping[str, Tensor] | None = None,
        *,
        compiled: bool = False,
    ) -> Tensor:
        """Compute the gradient of every model's loss.

        Args:
            loss: The loss function.
            x: Parameters, (models, parameters).
            inputs: (models, batch, ..) in training, else (batch, ..), the same for all models.
            targets: As the inputs.
            seeds: The seeds of each model's random numbers in training; None in evaluation mode.
            statistics: Each model's running statistics of normalisation layers, in evaluation mode.
            compiled: Whether to use `torch.compile` in training, if one call computes all models.

        Returns:
            The gradients, (models, parameters).
        """
        batch_size = 0 if seeds is None else tree_leaves(inputs)[0].shape[1]
        if seeds is not None and self.together(x.device, len(x), batch_size):
            self.plain.set_mode(training=True)
            if compiled:
                return self._compiled(loss, x, inputs, targets)(x, inputs, targets)
            gains = self.expected_rounds >= TRACED_ROUNDS and self._is_small(len(x), batch_size)
            if gains and self.traced and self.traced.loss is loss:
                return self.traced(Call(x, inputs, targets, seeds if self.draws else None))
        return self.losses_and_gradients(loss, x, inputs, targets, seeds, statistics)[1]

    def allow_tracing(self, loss: Head, sample: Call) -> None:
        """Let small calls of `gradients` use a trace, once `vmap` has agreed with plain torch.

        Args:
            loss: The loss function of the training.
            sample: Some models with small batches, for `describe_gradients` before any training.
        """

        def untraced(call: Call, draws: AbstractContextManager[Any]) -> Tensor:
            batch = call.inputs, call.targets
            return self._at_once(loss, call.x, {}, *batch, draws, training=True)[1]

        if self._is_small(rows=1, batch_size=1):
            self.traced = TracedGradients(
                self.module, loss, untraced, sample, self._make_generators
            )

    def describe_gradients(self, device: torch.device, rows: int, batch_size: int) -> str:
        """Say how the gradients of training are computed, and what rules out a faster way.

        Args:
            device: The device on which the module has been tried.
            rows: The number of models whose gradients a round needs.
            batch_size: The number of samples for each.

        Returns:
            "traced vmap", or "vmap, not traced: " or "one node at a time: " and the reason. A few
            obstacles to a trace only show during the first rounds of a run.
        """
        return self.gradient_path(device, rows, batch_size).description

    def gradient_path(self, device: torch.device, rows: int, batch_size: int) -> GradientPath:
        """Return the text of `describe_gradients` together with the kind of its reason."""
        if self.together(device, rows, batch_size):
            if self.traced is None or not self._is_small(rows, batch_size):
                obstacle = "the models are too large to gain from a trace"
            elif self.expected_rounds < TRACED_ROUNDS:
                obstacle = "the run is too short to gain from a trace"
            else:
                return self._traced_path(self.traced)
            return GradientPath(f"vmap, not traced: {obstacle}")
        if not self.at_once:
            reason = self.obstacle or "the module has not been tried"
        elif self.recurrent and not _replaces(device):
            reason = "vmap only supports recurrent layers in float32 on the CPU"
        elif rows < self.fewest_rows < math.inf:
            reason = f"vmap is slower for fewer than {self.fewest_rows} nodes"
        else:
            reason = "vmap is slower for large convolutions on the CPU"
        return GradientPath(f"one node at a time: {reason}")

    def _traced_path(self, traced: TracedGradients) -> GradientPath:
        """Describe how gradients are computed where tracing would pay off."""
        self.plain.set_mode(training=True)
        if obstacle := traced.find_obstacle():
            return GradientPath(f"vmap, not traced: {obstacle}", traced.needs_python)
        return GradientPath("traced vmap")

    def _is_small(self, rows: int, batch_size: int) -> bool:
        """Whether a call is small enough that replaying recorded operations pays off."""
        return self._n_frozen + rows * (self.n_params + batch_size * self.activations) <= TRACED

    def losses_and_gradients(
        self,
        loss: Head,
        x: Tensor,
        inputs: Tree,
        targets: Tree,
        seeds: Sequence[int] | None = None,
        statistics: Mapping[str, Tensor] | None = None,
    ) -> tuple[Tensor, Tensor]:
        """Compute the loss of every model, and its gradient.

        Args:
            loss: The loss function.
            x: Parameters, (models, parameters). If the module changes its parameters in training,
                as an embedding with `max_norm` does, these change as in plain torch.
            inputs: (models, batch, ..) in training, else (batch, ..), the same for all models.
            targets: As the inputs.
            seeds: The seeds of each model's random numbers in training; None in evaluation mode.
            statistics: Each model's running statistics of normalisation layers, in evaluation mode.

        Returns:
            The losses, (models,), and the gradients, (models, parameters).
        """
        if not self._together(x, inputs, per_row=seeds is not None):
            return self._one_by_one(loss, x, inputs, targets, seeds, statistics)
        if seeds is None:
            with _unless_vmap_fails():
                draws = self._drawing(x, None)
                return self._at_once(loss, x, statistics, inputs, targets, draws, training=False)
            return self._one_by_one(loss, x, inputs, targets, None, statistics)
        numbers = 0
        if x.device.type == "cpu":
            numbers = len(x) * tree_leaves(inputs)[0].shape[1] * self.activations
        if numbers <= PASS:
            draws = self._drawing(x, seeds)
            return self._at_once(loss, x, statistics, inputs, targets, draws, training=True)
        # The activations of all models would not fit into the cache, so they are computed in equal
        # groups.
        rows = math.ceil(len(x) / math.ceil(numbers / PASS))
        losses = x.new_empty(len(x))
        gradients = torch.empty_like(x)
        for part in (slice(a, a + rows) for a in range(0, len(x), rows)):
            data: tuple[Mapping[str, Tensor], Tree, Tree] = (statistics or {}, inputs, targets)
            data = tree_map(operator.itemgetter(part), data)
            draws = self._drawing(x[part], seeds[part])
            losses[part], gradients[part] = self._at_once(
                loss, x[part], *data, draws, training=True
            )
        return losses, gradients

    def _at_once(
        self,
        loss: Head,
        x: Tensor,
        statistics: Mapping[str, Tensor] | None,
        inputs: Tree,
        targets: Tree,
        draws: AbstractContextManager[Any],
        *,
        training: bool,
    ) -> tuple[Tensor, Tensor]:
        """Return `losses_and_gradients` from one call of `_vmapped`."""
        leaf = x.detach().requires_grad_()
        losses = self._vmapped(loss, leaf, statistics, inputs, targets, draws, training=training)
        return losses.detach(), torch.autograd.grad(losses.sum(), leaf)[0]

    def _drawing(self, x: Tensor, seeds: Sequence[int] | None) -> AbstractContextManager[Any]:
        """Return a context that gives each model its random numbers; seed 0 in evaluations."""
        if not self.draws:
            return nullcontext()
        return drawing([0] * len(x) if seeds is None else seeds, x.device)

    def _one_by_one(
        self,
        loss: Head,
        x: Tensor,
        inputs: Tree,
        targets: Tree,
        seeds: Sequence[int] | None,
        statistics: Mapping[str, Tensor] | None,
    ) -> tuple[Tensor, Tensor]:
        """Compute the loss and the gradient of each model in a Python loop, without `vmap`."""
        losses = []
        gradients = x.new_empty(x.shape)
        for row in range(len(x)):
            batch = inputs, targets
            if seeds is not None:
                batch = tree_map(operator.itemgetter(row), batch)
            with self._load_row(x, row, statistics, None if seeds is None else seeds[row]):
                losses.append(self.plain.differentiate(loss, *batch, gradients[row]))
            if seeds is not None:
                self.plain.store(x[row])
        return torch.stack(losses), gradients

    def _load_row(
        self, x: Tensor, row: int, statistics: Mapping[str, Tensor] | None, seed: int | None = None
    ) -> AbstractContextManager[object]:
        """Load parameters into the module, and return the context in which to call it.

        `seed` is the model's seed in training, and None in evaluation mode.
        """
        buffers = {name: buffer[row] for name, buffer in (statistics or {}).items()}
        self.plain.load(x[row], buffers, training=seed is not None)
        if self.draws_on_host:
            return seeding_all(x.device, seed or 0)
        return seeding(x.device, seed or 0) if self.draws else nullcontext()

    def together(self, device: torch.device, rows: int, samples: int) -> bool:
        """Decide whether one `vmap` call computes all models, instead of a loop over them.

        Args:
            device: The device of the models.
            rows: The number of models.
            samples: The number of samples for each model.

        Returns:
            True if `vmap` is correct for this module, and expected to be faster; see `GROUPED`.
        """
        if not self.at_once or (self.recurrent and not _replaces(device)):
            return False
        large = self.convolves and samples * self.activations >= GROUPED
        return device.type != "cpu" or (rows >= self.fewest_rows and not large)

    def _together(self, x: Tensor, inputs: Tree, *, per_row: bool) -> bool:
        """Decide whether `vmap` computes this batch; with `per_row`, each model has its own."""
        batch_dim = 1 if per_row else 0
        return self.together(x.device, len(x), tree_leaves(inputs)[0].shape[batch_dim])

    def _compiled(
        self, loss: Head, x: Tensor, inputs: Tree, targets: Tree
    ) -> Callable[..., Tensor]:
        """Compile a function of parameters, inputs and targets that gives the gradients.

        A newly compiled function is checked against plain torch. That uses these very samples,
        since other shapes would trigger another compilation.
        """
        if (loss, x.device.type) in self._programs:
            return self._programs[loss, x.device.type]
        row_gradients = vmap(grad(self._function(loss)), (0, None, 0, 0))
        program = torch.compile(lambda *data: row_gradients(data[0], {}, *data[1:]), fullgraph=True)

        def gradients(*arguments: Any) -> Tensor:
            with _batchable():
                try:
                    result: Tensor = program(*arguments)
                except torch._dynamo.exc.TorchDynamoException as error:
                    raise UserError(
                        f"torch.compile fails on the module ({first_line(error)}): remove compile"
                    ) from error
            return result

        # in bfloat16, compiled and plain gradients round too differently to be compared
        if not torch.is_autocast_enabled(x.device.type):
            rows = perturbed(x)
            actual = gradients(rows, inputs, targets)[:1]
            _, expected = self._one_by_one(loss, rows[:1], inputs, targets, [0], None)
            if name := first_difference(
                actual, expected, self.shapes, tolerance_factor(self.module)
            ):
                raise UserError(
                    f"torch.compile computes another gradient of {name} than plain torch: remove "
                    "compile"
                )
        self._programs[loss, x.device.type] = gradients
        return gradients

    def _function(self, head: Head) -> Callable[..., Tensor]:
        """Return `head` of the module's outputs as a function of one model's parameters."""

        def value(row: Tensor, buffers: dict[str, Tensor], inputs: Tree, targets: Tree) -> Tensor:
            parts = zip(self.shapes.items(), torch.split(row, self.sizes), strict=True)
            parameters = {name: part.view(shape) for (name, shape), part in parts}
            values = {name: parameters[first] for name, first in self.tied.items()} | buffers
            args, named = arguments(copied(inputs))
            outputs = functional_call(self.module, values, args, named, tie_weights=False)
            return head(without_caches(outputs), copied(targets))

        return value

    def _vmapped(
        self,
        head: Head,
        x: Tensor,
        statistics: Mapping[str, Tensor] | None,
        inputs: Tree,
        targets: Tree,
        draws: AbstractContextManager[Any],
        *,
        training: bool = False,
    ) -> Tensor:
        """Compute `head` for all models in one call, whose random numbers come from `draws`.

        In training each model has its own batch. Otherwise all models evaluate the same batch.
        """
        self.plain.set_mode(training=training)
        with ExitStack() as stack, warnings.catch_warnings(), _batchable():
            # `vmap` warns when it falls back to a loop over the models
            warnings.simplefilter("ignore")
            forms = self.forms if torch.is_grad_enabled() else forms_without_gradients(self.forms)
            if forms and _replaces(x.device):
                stack.enter_context(Replacing(forms))
            elif F.dropout in self.forms and x.is_cpu:  # the precision must not change the masks
                stack.enter_context(Replacing(DROPOUT_IN_MEMORY_ORDER))
            stack.enter_context(draws)
            data_dim = 0 if training else None
            batched = vmap(self._function(head), (0, 0, data_dim, data_dim), randomness="different")
            return batched(x, dict(statistics or {}), inputs, targets)

    def present_statistics(self) -> dict[str, Tensor]:
        """Return the buffers of `norms` by name, with the values that the module has now."""
        return {
            prefix + name: buffer
            for prefix, norm in self.norms
            for name, buffer in norm.named_buffers()
        }

    def statistics(self, x: Tensor, batches: Callable[[], Any]) -> dict[str, Tensor]:
        """Compute the running statistics of every model on the training set.

        They are means over the batches, like those of `torch.optim.swa_utils.update_bn`. They are
        computed anew, since each model has just been averaged with others, so that earlier
        statistics do not fit it.

        Args:
            x: Parameters, (models, parameters).
            batches: Yields the training inputs, batch by batch.

        Returns:
            (models, ..) by the name of each buffer; empty for a module without such layers.
        """
        if not self.norms:
            return {}
        rows = []
        for row in range(len(x)):
            with torch.no_grad(), self._load_row(x, row, None), self._tracking_anew():
                for inputs in batches():
                    self.plain(inputs)
            rows.append({name: b.clone() for name, b in self.present_statistics().items()})
        return {name: torch.stack([row[name] for row in rows]) for name in rows[0]}

    @contextmanager
    def _tracking_anew(self) -> Iterator[None]:
        """Within this context, let the normalisation layers collect new statistics."""
        try:
            for _, norm in self.norms:
                norm.track_running_stats = True
                norm.reset_running_stats()
                norm.train()
            yield
        finally:
            for _, norm in self.norms:
                norm.track_running_stats = False
                norm.eval()


def _tracking_norms(module: nn.Module) -> list[tuple[str, _BatchNorm]]:
    """Return (name prefix, layer) for each layer with running statistics that is not frozen."""
    return [
        (f"{name}.".lstrip("."), layer)
        for name, layer in module.named_modules()
        if isinstance(layer, _BatchNorm) and layer.track_running_stats and not is_frozen_norm(layer)
    ]


def _row_of(module: nn.Module) -> NDArray[np.floating]:
    """Return a module's trained parameters as one flat vector, (parameters,)."""
    values = [p.detach().cpu().numpy().ravel() for p in trainable_parameters(module).values()]
    return np.concatenate(values)


def _unless_vmap_fails() -> AbstractContextManager[None]:
    """Return a context that an evaluation leaves if `vmap` fails, to loop over the models instead.

    Its batches have other sizes than those of the trial, so the module may take another branch. An
    error that is not due to `vmap` recurs in the loop.
    """
    return suppress(RuntimeError)


@contextmanager
def _batchable() -> Iterator[None]:
    """Within this context, disable torch's fused attention kernels.

    Under `vmap`, tensors do not show that they need gradients, so these kernels would not prepare
    a backward pass.
    """
    fused = torch.backends.mha.get_fastpath_enabled()
    torch.backends.mha.set_fastpath_enabled(fused and not torch.is_grad_enabled())
    try:
        with sdpa_kernel(SDPBackend.MATH):
            yield
    finally:
        torch.backends.mha.set_fastpath_enabled(fused)


def _replaces(device: torch.device) -> bool:
    """Whether our faster replacements of torch's functions are used under `vmap` on a device.

    They are not used in bfloat16, where they would round differently.
    """
    return device.type == "cpu" and not torch.is_autocast_enabled("cpu")


def describe_batch(tree: Tree) -> str:
    """Describe a batch in words: the types and shapes of its tensors."""
    named = tree_map(lambda t: f"{str(t.dtype)[6:]} {tuple(t.shape[1:])}", tree)
    return str(named).replace("'", "")


@MODELS.register("given")
def own_module(input_shape: Any, n_classes: int, *, of: str, sha256: Digest) -> nn.Module:  # noqa: ARG001
    """The module from a script's call of `tb.from_module`.

    Args:
        input_shape: Unused, since the module is already defined.
        n_classes: Unused, for the same reason.
        of: The name of the module, for messages.
        sha256: The digest under which `tb.from_module` has stored it in this process.

    Returns:
        A new module, or a copy that shares the frozen parameters of the user's.
    """
    make = referenced_object("model", of, sha256)
    module: nn.Module = copy_of(make, share_frozen=True) if isinstance(make, nn.Module) else make()
    return module


keep_earlier_names(__name__)
