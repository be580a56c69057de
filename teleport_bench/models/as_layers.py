"""Converts between torch modules and the built-in layers that C++ can compute."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from teleport_bench.core.module_hooks import has_hook
from teleport_bench.core.parameter_hooks import hooks_of
from teleport_bench.models.copying import copy_of
from teleport_bench.models.layers import (
    Chain,
    Conv2d,
    Flatten,
    GlobalAvgPool2d,
    GroupNorm,
    Layer,
    Linear,
    MaxPool2d,
    ReLU,
    Shape,
    applied,
)
from teleport_bench.models.seeding import seeded

SAME: dict[type[nn.Module], Callable[[Any], Layer]] = {
    nn.Flatten: lambda _: Flatten(),
    nn.ReLU: lambda _: ReLU(),
    nn.Linear: lambda m: Linear(m.in_features, m.out_features),
    nn.Conv2d: lambda m: Conv2d(
        m.in_channels, m.out_channels, *map(_side, (m.kernel_size, m.padding, m.stride))
    ),
    nn.GroupNorm: lambda m: GroupNorm(m.num_groups, m.num_channels),
    nn.MaxPool2d: lambda m: MaxPool2d(_side(m.kernel_size)),
    nn.AdaptiveAvgPool2d: lambda _: GlobalAvgPool2d(),
}
"""For each supported torch layer, the built-in layer that is equivalent if its options are the
default ones.
"""


def recognised(make: Callable[[], nn.Module], input_shape: Shape) -> Chain | None:
    """Convert a module to equivalent built-in layers, which C++ can compute.

    Args:
        make: Returns the module. The chain takes its initial parameters from new calls.
        input_shape: The (channels, height, width) of a sample; (features, 1, 1) for a vector.

    Returns:
        The chain; or None unless the module is an `nn.Sequential` of supported layers, without
        hooks, frozen or shared parameters, and both compute the same in float64. A layer with
        unusual options fails that comparison.
    """
    module = seeded(make, 0)
    parts = list(_flatten_layers(module))
    parameters = [p for part in parts for p in part.parameters()]
    if not all(type(part) in SAME for part in parts) or not parameters:
        return None
    if len(set(map(id, parameters))) < len(parameters):  # a layer is there twice
        return None
    if not all(p.requires_grad and p.dtype == torch.float32 for p in parameters):
        return None
    if any(map(hooks_of, parameters)):
        return None
    is_vector = input_shape[1:] == (1, 1)  # it is passed as an image of one pixel

    def start(rng: np.random.Generator) -> NDArray[np.float32]:
        return _to_row(seeded(make, int(rng.integers(2**63))))

    def load(values: Sequence[Tensor]) -> dict[str, Any]:
        loaded = copy_of(seeded(make, 0)).cpu()  # `make` may return layers that the user holds
        parameters = (p for part in _flatten_layers(loaded) for p in part.parameters())
        for p, value in zip(parameters, values, strict=True):
            p.data = value
        state: dict[str, Any] = loaded.state_dict()
        return state

    layers = [SAME[type(part)](part) for part in parts]
    name_of = {id(p): name for name, p in module.named_parameters()}
    names = [name_of[id(p)] for p in parameters]
    chain = Chain([Flatten(), *layers] if is_vector else layers, start, load, names)
    rng = np.random.default_rng(0)
    samples = torch.from_numpy(rng.standard_normal((1, 2, *input_shape)))
    perturbed = copy_of(module).cpu().double()
    with torch.no_grad():
        # Parameters that start at zero would hide a difference in the layers before them.
        for p in perturbed.parameters():
            p.add_(torch.from_numpy(rng.normal(scale=0.1, size=tuple(p.shape))))
        try:
            actual = chain.logits(chain.views(torch.from_numpy(_to_row(perturbed))[None]), samples)
            expected = perturbed(samples[0].flatten(1) if is_vector else samples[0])
        except Exception:  # the options of a layer, or the samples, do not fit
            return None
    if not isinstance(expected, Tensor) or expected.ndim != 2 or expected.shape != actual[0].shape:
        return None
    # a layer option that was not translated, even an epsilon of 1e-6, exceeds this tolerance
    return chain if torch.allclose(actual[0], expected, rtol=1e-9, atol=1e-12) else None


def _flatten_layers(module: nn.Module) -> Iterator[nn.Module]:
    """Yield the layers of nested sequences in order, except those without effect."""
    if has_hook(module) or "forward" in vars(module):
        yield nn.Module()  # an unknown module, which no layer here can replace
    elif type(module) is nn.Sequential:
        for part in module:
            yield from _flatten_layers(part)
    elif not (type(module) is nn.Identity or (type(module) is nn.Dropout and not module.p)):
        yield module


def _side(size: Any) -> Any:
    """Return the height of a kernel size, stride or padding that may be an int or a pair."""
    return size[0] if isinstance(size, tuple) else size


def _to_row(module: nn.Module) -> NDArray[Any]:
    """Flatten a module's parameters into a vector, with linear weights as (inputs, outputs)."""
    values = (
        p.detach().cpu().numpy() for part in _flatten_layers(module) for p in part.parameters()
    )
    return np.concatenate(
        [value.T.ravel() if value.ndim == 2 else value.ravel() for value in values]
    )


class ChainModule(nn.Module):
    """Wraps built-in layers in a torch module, so that they work with any loss and any data."""

    def __init__(self, chain: Chain) -> None:
        super().__init__()
        seed = int(torch.randint(2**62, ()))
        row = torch.from_numpy(chain.init(np.random.default_rng(seed)))[None]
        self.chain = chain
        self.layers = chain.layers
        self.weights = nn.ParameterList(view[0].clone() for view in chain.views(row))

    def forward(self, x: Tensor) -> Tensor:
        return applied(self.layers, x[None], [weight[None] for weight in self.weights])[0]

    def state_dict(self, *_: Any, **__: Any) -> dict[str, Any]:  # type: ignore[override]
        return self.chain.state_dict(nn.utils.parameters_to_vector(self.weights))
