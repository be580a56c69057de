"""Computes the gradients of training by `torch.compile`, if the user asks for that."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor
from torch.func import grad, vmap

from teleport_bench.core.errors import UserError, first_line
from teleport_bench.gradients.comparison import perturbed
from teleport_bench.gradients.examine import Examined
from teleport_bench.gradients.reference import Reference, Results, Trial
from teleport_bench.gradients.vmapped import Vmap, batchable
from teleport_bench.models.plain import Tree


def compile_error(reason: str) -> UserError:
    """Return the error for `compile = true` on a model that `torch.compile` cannot speed up."""
    return UserError(f"compile = true has no effect, since {reason}: remove it")


def check_compile(model: Examined) -> None:
    """Raise UserError if a fact about the module keeps `torch.compile` from computing it."""
    if model.recurrent:
        raise compile_error("torch does not compile recurrent layers")
    if model.draws:
        raise compile_error("the module draws random numbers")


class Compiled(Vmap):
    """Compiles the vmapped gradient at the first step, and leaves evaluations to `vmap`."""

    _program: Callable[..., Tensor] | None = None

    def describe(self, rows: int, rounds: float) -> str:
        return "torch.compile"

    def gradients(
        self,
        x: Tensor,
        inputs: Tree,
        targets: Tree,
        seeds: Sequence[int],
        rounds: float,
        out: Tensor | None = None,
    ) -> Tensor:
        self.model.plain.set_mode(training=True)
        if self._program is None:
            program = _compile(self._function(self.model.task.loss))
            # in bfloat16, compiled and plain gradients round too differently to be compared
            if not torch.is_autocast_enabled(x.device.type):
                # on the batches of this step, since other shapes would need another compilation
                self._check(program, Trial(perturbed(x), inputs, targets, evaluates=False))
            self._program = program
        return self._program(x, inputs, targets)

    def _check(self, program: Callable[..., Tensor], step: Trial) -> None:
        """Raise UserError unless the first model of a step has the gradient of plain torch."""
        results = Results(program(step.x, step.inputs, step.targets)[:1])
        if difference := Reference(self.model, step.first()).difference(lambda _: results):
            raise UserError(
                f"in torch.compile, {difference} is not that of plain torch: remove compile"
            )


def _compile(loss: Callable[..., Tensor]) -> Callable[..., Tensor]:
    """Compile the gradients of all models, as a function of parameters, inputs and targets."""
    row_gradients = vmap(grad(loss), (0, None, 0, 0))
    program = torch.compile(lambda *data: row_gradients(data[0], {}, *data[1:]), fullgraph=True)

    def gradients(*arguments: Tree) -> Tensor:
        with batchable():
            try:
                result: Tensor = program(*arguments)
            except torch._dynamo.exc.TorchDynamoException as error:
                raise UserError(
                    f"torch.compile fails on the module ({first_line(error)}): remove compile"
                ) from error
        return result

    return gradients
