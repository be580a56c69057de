"""The mean of some modules, with all their parameters and buffers."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils.parametrizations import _SpectralNorm
from torch.nn.utils.spectral_norm import SpectralNorm

from teleport_kernels import ops
from teleport_kernels.checks import DTYPES
from teleport_kernels.modules.binding import Binding
from teleport_kernels.modules.copies import copy_module, unwrap
from teleport_kernels.tensors import has_memory


@torch.no_grad()
def mean_model(modules: Sequence[nn.Module]) -> nn.Module:
    """Return a plain module with the mean, which shares no memory with the given ones."""
    model = copy_module(modules[0])
    tensors = _tensors_by_name(model)
    for name, mean in _means(modules).items():
        tensors[name].data = torch.empty_like(tensors[name]).copy_(mean)
    return unwrap(model)


@torch.no_grad()
def consensus(binding: Binding, nodes: Sequence[int] | None) -> tuple[dict[str, Any], Tensor]:
    """Return the mean of some modules as a state dict, and their mixed rows' distance to it."""
    rows = [block.values.tensor for block in binding.update(nodes).blocks]
    distances = [
        ops.consensus(x if nodes is None else x[nodes])[1].to(rows[0].device) for x in rows
    ]
    modules = binding.modules if nodes is None else [binding.modules[node] for node in nodes]
    # A state dict has other names than the tensors: more for tied ones, and fewer for wrappers.
    tensors = _tensors_by_name(modules[0])
    means = {id(tensors[name]): mean for name, mean in _means(modules).items()}
    state = modules[0].state_dict(keep_vars=True)
    for key, value in state.items():
        if isinstance(value, Tensor):
            state[key] = means.get(id(value), value).detach()
    return state, torch.stack(distances).sum() if distances else torch.zeros(())


def _tensors_by_name(module: nn.Module) -> dict[str, Tensor]:
    return dict((*module.named_parameters(), *module.named_buffers()))


def _means(modules: Sequence[nn.Module]) -> dict[str, Tensor]:
    """Return a new tensor with the mean of each parameter and buffer that is not shared."""
    by_module = list(map(_tensors_by_name, modules))
    means = {}
    for name, first in by_module[0].items():
        tensors = [each.get(name, first) for each in by_module]
        if len(tensors) == 1 or any(tensor is not first for tensor in tensors):
            means[name] = _mean(tensors)
    # The singular vectors of a spectral norm must have length 1, and may differ in their sign.
    for u, v in _singular_vectors(modules[0]):
        if u in means:
            signs = [1 - 2 * (each[u] @ by_module[0][u] < 0) for each in by_module]
            for name in (u, v):
                mean = _mean(
                    [sign * each[name] for sign, each in zip(signs, by_module, strict=True)]
                )
                means[name] = nn.functional.normalize(mean, dim=0)
    return means


def _mean(tensors: Sequence[Tensor]) -> Tensor:
    """Return the mean. Of what has none, such as integers or caches of several sizes, the first."""
    first = tensors[0]
    is_plain = first.layout == torch.strided and has_memory(first)
    if not is_plain or any(tensor.shape != first.shape for tensor in tensors):
        return first.clone()
    if first.is_complex():
        return torch.stack(list(tensors)).mean(0)
    if first.dtype not in DTYPES:
        return first.clone()
    mean, _ = ops.consensus(torch.stack([tensor.reshape(-1) for tensor in tensors]))
    return mean.view(first.shape).to(first.dtype)


def _singular_vectors(module: nn.Module) -> Iterator[tuple[str, str]]:
    """Yield the names of u and v of each spectral norm, in both of torch's forms."""
    names = {buffer: name for name, buffer in module.named_buffers()}
    for layer in module.modules():
        if isinstance(layer, _SpectralNorm) and "_u" in layer._buffers:
            yield names[layer._u], names[layer._v]
        for hook in layer._forward_pre_hooks.values():
            if isinstance(hook, SpectralNorm):
                yield (
                    names[getattr(layer, f"{hook.name}_u")],
                    names[getattr(layer, f"{hook.name}_v")],
                )
