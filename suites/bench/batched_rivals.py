"""Plain torch that trains the models of all nodes at once, written by hand for each kind of model.

Convolutions are grouped, with one group for each node, and linear layers are batched products.
Like those of module_rivals.py, these rivals run D-SGD on a ring with the project's own batches.
"""

from __future__ import annotations

import copy
import itertools
from abc import abstractmethod
from collections.abc import Callable

import torch
from module_rivals import ModuleRival, ring
from modules_of_the_field import CharacterGPT, Classifier
from torch import Tensor, nn
from torch.nn import functional as F

import teleport_bench as tb

Parameters = dict[str, Tensor]
"""The parameters of all nodes by their names in the module, (nodes, *shape) each."""


class Stacked(ModuleRival):
    """Keeps each parameter of all nodes in one tensor, which a round steps in place and mixes.

    Set `kind` to the class of the modules that the rival is written for, and implement `step`.
    """

    kind: type[nn.Module]

    def __init__(self, spec: tb.RunSpec, make: Callable[[], nn.Module], device: torch.device):
        super().__init__(spec, make, device)
        self.mixing = ring(spec.nodes, device)

    def reset(self) -> None:
        if not isinstance(self.module, self.kind):
            raise NotImplementedError(f"the module is no {self.kind.__name__}")
        nn.utils.vector_to_parameters(self.start.clone(), self.module.parameters())
        self.stacked, self.spare = self._stack(), self._stack()

    def _stack(self) -> Parameters:
        """Give each node the module's parameters, with kernels in `channels_last`."""
        stacked = {}
        for name, parameter in self.module.named_parameters():
            values = parameter.detach().expand(self.rows, *parameter.shape)
            layout = (0, 1, 3, 4, 2) if parameter.ndim == 4 else range(values.ndim)
            stacked[name] = torch.empty_permuted(values.shape, [*layout], device=self.device)
            stacked[name].copy_(values)
        return stacked

    @abstractmethod
    def step(self, inputs: Tensor, targets: Tensor) -> None:
        """Take an SGD step in `stacked`, on batches of shape (nodes, batch, ...)."""

    def round(self, choices: Tensor) -> None:
        self.step(*self.batches(choices))
        for name, values in self.stacked.items():
            torch.mm(self.mixing, _as_stored(values), out=_as_stored(self.spare[name]))
        self.stacked, self.spare = self.spare, self.stacked

    def models(self) -> Tensor:
        return torch.cat([values.flatten(1) for values in self.stacked.values()], dim=1)


def _as_stored(values: Tensor) -> Tensor:
    """View a parameter of all nodes as a matrix, in the order of its memory."""
    size = values[0].numel()
    return values.as_strided((len(values), size), (size, 1))


class BatchedClassifier(Stacked):
    """Convolutions in groups and in `channels_last`, and linear layers without autograd.

    The channels of all nodes stand side by side, so the module's own code computes its features.
    """

    kind = Classifier

    def reset(self) -> None:
        super().reset()
        self.features = _side_by_side(self.module.features, self.rows)

    def step(self, inputs: Tensor, targets: Tensor) -> None:
        if not self.features:
            self._step_head(inputs.flatten(2), targets, returns_gradient=False)
            return
        leaves = {
            name.removeprefix("features."): values.flatten(0, 1).detach().requires_grad_()
            for name, values in self.stacked.items()
            if name.startswith("features.")
        }
        images = inputs.permute(1, 3, 4, 0, 2).flatten(3).contiguous().permute(0, 3, 1, 2)
        features = torch.func.functional_call(self.features, leaves, images)
        by_node = features.reshape(len(images), self.rows, -1).transpose(0, 1).contiguous()
        upstream = self._step_head(by_node.detach(), targets, returns_gradient=True)
        gradients = torch.autograd.grad(by_node, [*leaves.values()], upstream)
        with torch.no_grad():
            torch._foreach_sub_([*leaves.values()], gradients, alpha=self.lr)

    def _step_head(self, x: Tensor, targets: Tensor, *, returns_gradient: bool) -> Tensor | None:
        """Step the linear layers on x, (nodes, batch, features), and return its gradient if asked.

        The gradient of a weight is never stored: one product adds it to the weight.
        """
        layers = [
            (self.stacked[f"head.{i}.weight"], self.stacked[f"head.{i}.bias"])
            for i in range(len(self.module.head))
        ]
        inputs: list[Tensor] = []
        for weight, bias in layers:
            inputs.append(x.relu_() if inputs else x)
            x = torch.baddbmm(bias[:, None], x, weight.mT)
        # the gradient of the mean cross-entropy
        gradient = x.softmax(2).scatter_(2, targets[..., None].long(), -1.0, reduce="add")
        gradient /= targets.shape[1]
        for i in reversed(range(len(layers))):
            weight, bias = layers[i]
            earlier = torch.bmm(gradient, weight) if i or returns_gradient else None
            weight.baddbmm_(gradient.mT, inputs[i], alpha=-self.lr)
            bias.sub_(gradient.sum(1), alpha=self.lr)
            gradient = earlier.mul_(inputs[i].sign()) if i else earlier
        return gradient


def _side_by_side(features: nn.Sequential, nodes: int) -> nn.Sequential:
    """Return layers for the channels of all nodes, to be called with their stacked parameters."""
    layers = list(copy.deepcopy(features))
    for i, (layer, following) in enumerate(itertools.pairwise(features)):
        if isinstance(layer, nn.ReLU) and isinstance(following, nn.MaxPool2d):
            layers[i : i + 2] = following, layer  # the same result, with fewer values for ReLU
    widened = nn.Sequential(*layers)
    for layer in widened.modules():
        if isinstance(layer, nn.Conv2d):
            layer.groups *= nodes
        elif isinstance(layer, nn.GroupNorm):
            layer.num_groups *= nodes
        elif isinstance(layer, nn.BatchNorm2d):  # as for vmap, without running statistics
            layer.running_mean = layer.running_var = None
            layer.track_running_stats = False
        elif [*layer.parameters(recurse=False)]:
            raise NotImplementedError(f"{type(layer).__name__} has no grouped form here")
    return widened


class BatchedGPT(Stacked):
    """A transformer whose activations are (nodes, batch * tokens, width)."""

    kind = CharacterGPT

    def step(self, inputs: Tensor, targets: Tensor) -> None:
        leaves = {name: values.detach().requires_grad_() for name, values in self.stacked.items()}
        scores = self._scores(leaves, inputs).flatten(0, 1)
        loss = F.cross_entropy(scores, targets.flatten().long()) * self.rows
        gradients = torch.autograd.grad(loss, [*leaves.values()])
        torch._foreach_sub_([*self.stacked.values()], gradients, alpha=self.lr)

    def _scores(self, parameters: Parameters, text: Tensor) -> Tensor:
        """Compute `CharacterGPT.forward` for the texts of all nodes, (nodes, batch, tokens)."""
        config = self.module.blocks[0].config

        def norm(name: str, x: Tensor) -> Tensor:
            scale, shift = parameters[f"{name}.weight"], parameters[f"{name}.bias"]
            return torch.addcmul(shift[:, None], F.layer_norm(x, [config.width]), scale[:, None])

        def linear(name: str, x: Tensor) -> Tensor:
            weight, bias = parameters[f"{name}.weight"], parameters[f"{name}.bias"]
            return torch.baddbmm(bias[:, None], x, weight.mT)

        table = parameters["tokens.weight"]
        offsets = config.vocabulary * torch.arange(self.rows, device=self.device)
        x = F.embedding(text + offsets[:, None, None], table.flatten(0, 1))
        x = (x + parameters["positions"][:, None]).flatten(1, 2)
        for i in range(config.layers):
            block = f"blocks.{i}"
            projected = linear(f"{block}.projection.1", norm(f"{block}.projection.0", x))
            shape = (-1, text.shape[2], 3, config.heads, config.width // config.heads)
            heads = projected.view(shape).permute(2, 0, 3, 1, 4)
            attended = F.scaled_dot_product_attention(*heads.unbind(), is_causal=True)
            x = x + linear(f"{block}.merge", attended.transpose(1, 2).reshape(x.shape))
            hidden = F.gelu(linear(f"{block}.mlp.1", norm(f"{block}.mlp.0", x)))
            x = x + linear(f"{block}.mlp.3", hidden)
        return torch.bmm(norm("norm", x), table.mT)
