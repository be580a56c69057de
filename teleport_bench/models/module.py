"""Modules of torch, evaluated for many rows of their parameters at once."""

from __future__ import annotations

import copy
import math
import operator
import traceback
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, nullcontext, suppress
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.func import functional_call, grad, vmap
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.modules.conv import _ConvNd
from torch.nn.utils import vector_to_parameters
from torch.utils._pytree import tree_leaves, tree_map

from teleport_bench.core.errors import UserError, first_line
from teleport_bench.core.objects import Digest, held
from teleport_bench.core.registry import MODELS
from teleport_bench.models.batching import RECURRENT, Forms, Replacing, forms_for
from teleport_bench.models.seeding import RowByRow, seeded, seeding

GROUPED = 2**21
"""Numbers that a row keeps for the backward pass, from which the CPU computes convolutions row by
row. `vmap` makes grouped convolutions instead, which are only faster below this limit."""

PASS = 3 * 2**22
"""Limit on these numbers for all rows of a call on the CPU. Larger tensors leave the cache, and
the system clears new pages for them in every round."""

Tree = Any
"""A tensor, or a dict, tuple or list of trees."""

Head = Callable[[Any, Tree], Tensor]
"""Computes metrics from a module's outputs and the targets."""


def trained(module: nn.Module) -> dict[str, nn.Parameter]:
    """Return the parameters that require gradients, tied ones only once."""
    return {name: p for name, p in module.named_parameters() if p.requires_grad}


class ModuleRows:
    """A module as a function of rows of its parameters, (rows, P).

    P counts the parameters that require gradients, in the order of `named_parameters`. Frozen
    parameters and constant buffers belong to the problem: all rows and seeds share the values of
    the first module that `make` returns. `torch.func.vmap` computes all rows in one call. If it
    cannot, as with `.item()`, rows are computed one by one, with the same results to
    rounding.

    Raises UserError for a module that has nothing to train, or parameters of another dtype.
    """

    def __init__(self, make: Callable[[], nn.Module]) -> None:
        self._make = make
        self.module: nn.Module = seeded(make, 0)
        parameters = trained(self.module)
        if not parameters:
            raise UserError(
                f"the module {type(self.module).__name__} has no parameters to train: set "
                "requires_grad for some"
            )
        for name, p in self.module.named_parameters():
            if p.dtype != torch.float32:
                raise UserError(
                    f"parameter {name} of the module is {p.dtype}, expected torch.float32: use "
                    "module.float()"
                )
        self.shapes = {name: tuple(p.shape) for name, p in parameters.items()}
        self.sizes = [math.prod(shape) for shape in self.shapes.values()]
        names = {id(p): name for name, p in parameters.items()}
        self.tied = {
            f"{prefix}.{name}".lstrip("."): names[id(p)]
            for prefix, layer in self.module.named_modules()
            for name, p in layer.named_parameters(recurse=False, remove_duplicate=False)
            if id(p) in names
        }
        """The name in `shapes` of each parameter, by its name in every layer that has it. torch can
        tie them itself, but not if a module has one layer under two names."""
        self.norms = [
            (f"{name}.".lstrip("."), m)
            for name, m in self.module.named_modules()
            if isinstance(m, _BatchNorm) and m.track_running_stats
        ]
        """Layers with running statistics, after the prefix of their names. In training they
        normalise by the batch and track nothing: `statistics` finds what evaluations need."""
        for _, norm in self.norms:
            norm.track_running_stats = False
            norm.momentum = None  # if it tracks statistics, they are plain means over batches
        self.at_once = True
        """Whether `vmap` computes all rows in one call."""
        self._forms: Forms = {}
        """The functions of torch that are replaced inside of `vmap`."""
        self.recurrent = False
        """Whether it has recurrent layers, which `vmap` only supports with these replacements."""
        self._fewest: float = 1
        """Number of rows from which the CPU uses `vmap`. Infinite if the trial was too large for
        it, since nothing has checked it for the few batches that are smaller."""
        self.convolves = any(isinstance(m, _ConvNd) for m in self.module.modules())
        self.draws = False
        """Whether a call takes random numbers, as dropout does."""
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
        return sum(self.sizes)

    def init(self, rng: np.random.Generator) -> NDArray[np.float32]:
        """Return the parameters of a new module, (P,), which draws them from a seed of `rng`."""
        parameters = trained(seeded(self._make, int(rng.integers(2**63))))
        if (shapes := {name: tuple(p.shape) for name, p in parameters.items()}) != self.shapes:
            raise UserError(
                f"the module has parameters {shapes}, but had {self.shapes} before: pass a "
                "function that always returns the same module, except for its initial values"
            )
        values = [p.detach().cpu().numpy().ravel() for p in parameters.values()]
        return np.concatenate(values, dtype=np.float32)

    def values(
        self,
        head: Head,
        x: Tensor,
        inputs: Tree,
        targets: Tree,
        statistics: Mapping[str, Tensor] | None = None,
    ) -> Tensor:
        """Return head(outputs, targets) of every row in evaluation mode, (rows, ..).

        inputs, targets: (batch, ..), the same for all rows. statistics: the method's result.
        """
        self.module.eval()
        with torch.no_grad():
            return self._each_row(self._function(head), x, statistics, inputs, targets)

    def outputs(self, x: Tensor, inputs: Tree, statistics: Mapping[str, Tensor]) -> Iterator[Any]:
        """Compute the outputs of every row in evaluation mode.

        Args:
            x: Parameters, (rows, P).
            inputs: A batch, (batch, ..), the same for all rows.
            statistics: The result of the method `statistics`.

        Yields:
            The module's outputs for one row after the other.
        """
        self.module.eval()
        function = self._function(lambda outputs, _: outputs)
        if self.batch_first and self._together(x, inputs, own=False):
            with torch.no_grad():
                every = self._each_row(function, x, statistics, inputs, ())
            for a in range(len(x)):
                yield tree_map(operator.itemgetter(a), every)
            return
        for a, row in enumerate(x):
            buffers = {name: buffer[a] for name, buffer in statistics.items()}
            with torch.no_grad(), seeding(x.device, 0) if self.draws else nullcontext():
                outputs = function(row, buffers, inputs, ())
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
        """Return the gradient of every row's loss, (rows, P).

        seeds: seeds of each row's random numbers in training; inputs and targets are then (rows,
        batch, ..), else (batch, ..), and the module is in evaluation mode. compiled: use
        `torch.compile` in training, if all rows are computed at once.
        """
        self.module.train(seeds is not None)
        function, data = self._function(loss), (statistics, inputs, targets, seeds)

        def alone(row: Tensor, *arguments: Any) -> Tensor:
            leaf = row.detach().requires_grad_()
            return torch.autograd.grad(function(leaf, *arguments), leaf)[0]

        if not self._together(x, inputs, own=seeds is not None):
            return self._each_row(alone, x, *data)
        if compiled and seeds is not None:
            return self._compiled(loss, x.device.type)(x, inputs, targets)

        def at_once(x: Tensor, *data: Any) -> Tensor:
            leaf = x.detach().requires_grad_()
            return torch.autograd.grad(self._each_row(function, leaf, *data).sum(), leaf)[0]

        if seeds is None or x.device.type != "cpu":
            return at_once(x, *data)
        numbers = len(x) * tree_leaves(inputs)[0].shape[1] * self.activations
        if numbers <= PASS:
            return at_once(x, *data)
        rows, found = math.ceil(len(x) / math.ceil(numbers / PASS)), torch.empty_like(x)
        for part in (slice(a, a + rows) for a in range(0, len(x), rows)):
            own = tree_map(operator.itemgetter(part), (statistics or {}, inputs, targets))
            found[part] = at_once(x[part], *own, seeds[part])
        return found

    def state_dicts(self, x: Tensor, statistics: Mapping[str, Tensor]) -> list[dict[str, Any]]:
        """Return the module's `state_dict` for each row of parameters, on the CPU.

        statistics: the result of the method `statistics`.
        """
        module, found = copy.deepcopy(self.module).cpu(), []
        for i, row in enumerate(x.cpu()):
            vector_to_parameters(row.clone(), trained(module).values())
            module.load_state_dict({n: b[i] for n, b in statistics.items()}, strict=False)
            found.append(copy.deepcopy(module.state_dict()))
        return found

    def settle(
        self,
        loss: Head,
        inputs: Tree,
        targets: Tree,
        check: Callable[[Any, Tree], None] = lambda outputs, targets: None,  # noqa: ARG005
    ) -> str | None:
        """Try the module on a few samples, which decides how rows are computed from now on.

        inputs, targets: (2, batch, ..). check: raises UserError for outputs that do not fit the
        targets. Returns the reason why rows are computed one after the other, with a remedy, or
        None if torch computes them at once. Raises UserError if the module or the loss fails on the
        samples, or if a buffer changes in training that no evaluation could reproduce.
        """

        def checked(outputs: Any, targets: Tree) -> Tensor:
            check(outputs, targets)
            return loss(outputs, targets)

        device = next(self.module.parameters()).device
        rows = [self.init(np.random.default_rng(seed)) for seed in (0, 1)]
        x = torch.from_numpy(np.stack(rows)).to(device)
        trial = x, inputs, targets, [0, 1]
        self.at_once, self.draws, self._fewest = False, False, 1
        buffers = {name: buffer.clone() for name, buffer in self.module.named_buffers()}
        with seeding(device, 0) as generator:
            before = generator.get_state()
            try:
                with (calls := Replacing({})):
                    self.activations = self._saved(tree_map(lambda t: t[0], inputs))
                alone = self.gradients(checked, *trial)
            except UserError:
                raise
            except Exception as error:
                mixed = "dtype" in str(error)  # for example, bytes of pixels times weights
                whole = mixed and any(t.dtype == torch.int64 for t in tree_leaves(inputs))
                remedy = "; whole numbers are not converted: use floats for quantities"
                raise UserError(
                    f"the module {type(self.module).__name__} fails on samples of the data "
                    f"({type(error).__name__}: {first_line(error)}): inputs are "
                    f"{outline(inputs)}, targets {outline(targets)}{remedy if whole else ''}"
                ) from error
            self.draws = not torch.equal(before, generator.get_state())
        if changed := [n for n, b in self.module.named_buffers() if not b.equal(buffers[n])]:
            raise UserError(
                f"buffer {changed[0]} of the module changes in training, which only the "
                "statistics of BatchNorm may do: make it a parameter, or compute it in forward"
            )
        self._measure_outputs(x, inputs)
        if self.draws:
            alone = self.gradients(loss, *trial)
        self.at_once, self.recurrent = True, bool(calls.called & RECURRENT)
        self._forms, tried = forms_for(calls.called), self._together(x, inputs, own=True)
        reason = self._obstacle(loss, alone, *trial)
        if reason and self._forms and not self.recurrent:
            self._forms = {}
            reason = self._obstacle(loss, alone, *trial)
        self.at_once = reason is None
        self._fewest = math.inf if not tried else 4 if self.recurrent or self.convolves else 1
        return reason

    def _measure_outputs(self, x: Tensor, inputs: Tree) -> None:
        """Find `output_size` and `batch_first`. inputs: (2, batch, ..)."""
        batch = tree_map(lambda t: t[0], inputs)
        size = len(tree_leaves(batch)[0])

        def shapes(batch: Tree) -> list[tuple[int, ...]]:
            (outputs,) = self.outputs(x[:1], batch, {})
            return [tuple(t.shape) if isinstance(t, Tensor) else () for t in tree_leaves(outputs)]

        self.batch_first = False
        with suppress(Exception):  # an evaluation reports what fails in evaluation mode
            once = shapes(batch)
            self.output_size = max(1, sum(map(math.prod, once)) // size)
            twice = shapes(tree_map(lambda t: t.flatten(0, 1), inputs))
            by_sample = all(shape[:1] == (size,) for shape in once)
            self.batch_first = by_sample and twice == [(2 * size, *shape[1:]) for shape in once]

    def _obstacle(
        self, loss: Head, alone: Tensor, x: Tensor, inputs: Tree, targets: Tree, seeds: list[int]
    ) -> str | None:
        """Return why `vmap` fails to compute these gradients, or None if it succeeds."""
        try:
            together = self.gradients(loss, x, inputs, targets, seeds)
            self.values(loss, x, *tree_map(lambda t: t[0], (inputs, targets)))
        except Exception as error:
            return _advice(self.module, error)
        if torch.allclose(alone, together, 1e-3, 1e-5, equal_nan=True):
            return None
        return (
            "torch.func.vmap computes other gradients than the module alone; to train faster, "
            "remove everything from forward that depends on earlier calls"
        )

    def _saved(self, inputs: Tree) -> int:
        """Count the numbers that the module stores for the backward pass of each of these
        samples."""
        own, saved = {p.data_ptr() for p in self.module.parameters()}, 0

        def count(tensor: Tensor) -> Tensor:
            nonlocal saved
            saved += 0 if tensor.data_ptr() in own else tensor.numel()
            return tensor

        args, named = arguments(inputs)
        with torch.autograd.graph.saved_tensors_hooks(count, lambda tensor: tensor):
            self._warn_of_others(self.module(*args, **named))
        first = next(iter(tree_leaves(inputs)))
        return max(1, saved // len(first))

    def _warn_of_others(self, outputs: Tree) -> None:
        """Warn if outputs depend on tensors that require gradients, but are not parameters."""
        own, done = set(map(id, self.module.parameters())), set[Any]()
        ahead = [t.grad_fn for t in tree_leaves(outputs) if isinstance(t, Tensor)]
        while ahead:
            node = ahead.pop()
            if node is None or node in done:
                continue
            done.add(node)
            ahead += [before for before, _ in node.next_functions]
            leaf = getattr(node, "variable", None)
            if leaf is not None and id(leaf) not in own:
                warnings.warn(
                    f"teleport_bench: the module {type(self.module).__name__} uses a tensor of "
                    f"shape {tuple(leaf.shape)} that is not trained, since it is none of its "
                    "parameters: use nn.Parameter, and nn.ModuleList for a list of layers",
                    RuntimeWarning,
                    stacklevel=2,
                )
                return

    def together(self, device: torch.device, rows: int, samples: int) -> bool:
        """Whether one call computes all rows, with so many samples each; see `GROUPED`."""
        if not self.at_once or (self.recurrent and not _replaces(device)):
            return False
        large = self.convolves and samples * self.activations >= GROUPED
        return device.type != "cpu" or (rows >= self._fewest and not large)

    def _together(self, x: Tensor, inputs: Tree, *, own: bool) -> bool:
        return self.together(x.device, len(x), tree_leaves(inputs)[0].shape[int(own)])

    def _compiled(self, loss: Head, device: str) -> Callable[..., Tensor]:
        """Return a compiled function of rows, inputs and targets: the gradient of each row."""
        if (loss, device) not in self._programs:
            each = vmap(grad(self._function(loss)), (0, None, 0, 0))
            program = torch.compile(lambda *data: each(data[0], {}, *data[1:]), fullgraph=True)

            def gradients(*arguments: Any) -> Tensor:
                with sdpa_kernel(SDPBackend.MATH) if device == "cpu" else nullcontext():
                    try:
                        found: Tensor = program(*arguments)
                    except torch._dynamo.exc.TorchDynamoException as error:
                        reason = first_line(error)
                        raise UserError(
                            f"torch.compile fails on the module ({reason}): remove compile"
                        ) from error
                return found

            self._programs[loss, device] = gradients
        return self._programs[loss, device]

    def _function(self, head: Head) -> Callable[..., Tensor]:
        """The head as a function of a row of parameters, buffers, inputs and targets."""

        def value(row: Tensor, buffers: dict[str, Tensor], inputs: Tree, targets: Tree) -> Tensor:
            parts = zip(self.shapes.items(), torch.split(row, self.sizes), strict=True)
            parameters = {name: part.view(shape) for (name, shape), part in parts}
            values = {name: parameters[first] for name, first in self.tied.items()} | buffers
            args, named = arguments(inputs)
            outputs = functional_call(self.module, values, args, named, tie_weights=False)
            return head(outputs, targets)

        return value

    def _each_row(
        self,
        function: Callable[..., Tensor],
        x: Tensor,
        statistics: Mapping[str, Tensor] | None,
        inputs: Tree,
        targets: Tree,
        seeds: Sequence[int] | None = None,
    ) -> Tensor:
        """Stack the results of the function for each row. seeds: the seeds of rows with separate
        data; None if all rows have the same data."""
        data, buffers, own = (inputs, targets), dict(statistics or {}), seeds is not None
        seeds = [0] * len(x) if seeds is None else seeds
        if self._together(x, inputs, own=own):
            with ExitStack() as stack, warnings.catch_warnings():
                warnings.simplefilter("ignore")  # "there is a performance drop", row by row
                if x.device.type == "cpu":  # vmap has no rule for the fused kernel
                    stack.enter_context(sdpa_kernel(SDPBackend.MATH))
                if self._forms and _replaces(x.device):
                    stack.enter_context(Replacing(self._forms))
                if self.draws:
                    stack.enter_context(RowByRow(seeds, x.device))
                at = 0 if own else None
                every = vmap(function, (0, 0, at, at), randomness="different")
                return every(x, buffers, *data)
        rows = []
        for a, seed in enumerate(seeds):
            with seeding(x.device, seed) if self.draws else nullcontext():
                mine = tree_map(lambda t, a=a: t[a], data) if own else data
                rows.append(function(x[a], {name: b[a] for name, b in buffers.items()}, *mine))
        return torch.stack(rows)

    def statistics(self, x: Tensor, batches: Callable[[], Any]) -> dict[str, Tensor]:
        """Return the running statistics of every row on the whole training set, by buffer.

        They are means over the batches, like those of `torch.optim.swa_utils.update_bn`. They are
        computed anew, since a row is a mean of models or was just mixed, so that earlier statistics
        do not fit it. batches: yields inputs, batch by batch. The result is empty for a module
        without such layers.
        """
        if not self.norms:
            return {}
        self.module.eval()
        for _, norm in self.norms:
            norm.train()
            norm.track_running_stats = True
        rows = []
        try:
            for row in x:
                for _, norm in self.norms:
                    norm.reset_running_stats()
                for inputs in batches():
                    with torch.no_grad():
                        self._function(lambda outputs, _: outputs)(row, {}, inputs, None)
                named = ((prefix, norm.named_buffers()) for prefix, norm in self.norms)
                rows.append({prefix + n: b.clone() for prefix, found in named for n, b in found})
        finally:
            for _, norm in self.norms:
                norm.track_running_stats = False
        return {name: torch.stack([row[name] for row in rows]) for name in rows[0]}


def _replaces(device: torch.device) -> bool:
    """Whether the forms of batching.py apply: in bfloat16 they would round at other places."""
    return device.type == "cpu" and not torch.is_autocast_enabled("cpu")


def outline(tree: Tree) -> str:
    """Describe a batch in words: the types and shapes of its tensors."""
    named = tree_map(lambda t: f"{str(t.dtype)[6:]} {tuple(t.shape[1:])}", tree)
    return str(named).replace("'", "")


def arguments(inputs: Tree) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the arguments of a module's call: a dict of inputs goes by keyword, and a tuple or
    list by position."""
    if isinstance(inputs, dict):
        return (), inputs
    return (tuple(inputs) if isinstance(inputs, tuple | list) else (inputs,)), {}


def _advice(module: nn.Module, error: Exception) -> str:
    """Return a warning about the layer that failed for several nodes at once, with a remedy."""
    names = {layer: name for name, layer in module.named_modules()}
    frames = (frame.f_locals for frame, _ in traceback.walk_tb(error.__traceback__))
    running = [layer for f in frames if isinstance(layer := f.get("self"), nn.Module)]
    layer = next((layer for layer in reversed(running) if layer in names), None)
    name = names[layer] if layer else ""
    place = f"layer {name} ({type(layer).__name__})" if name else "the module or its loss"
    if layer and type(layer).__module__.startswith("torch."):
        return f"torch cannot compute {place} for all nodes at once; replace it to train faster"
    said = str(error).partition("\n")[0].removeprefix("vmap: ").partition(". ")[0].rstrip(".")
    return (
        f"torch cannot compute {place} for all nodes at once ({said}); use only operations that "
        "torch.func.vmap supports to train faster"
    )


@MODELS.register("given")
def own_module(input_shape: Any, n_classes: int, *, of: str, sha256: Digest) -> nn.Module:  # noqa: ARG001
    """The module from a script's call of `tb.from_module`."""
    make = held("model", of, sha256)
    module: nn.Module = copy.deepcopy(make) if isinstance(make, nn.Module) else make()
    return module
