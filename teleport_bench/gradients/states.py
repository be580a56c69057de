"""Turns flat parameter vectors into complete state dicts of a module."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from teleport_bench.gradients.module import ModuleRows
from teleport_bench.models.copying import copy_of


def state_dicts(
    network: ModuleRows, x: Tensor, statistics: Mapping[str, Tensor]
) -> list[dict[str, Any]]:
    """Build a complete state dict for each model, on the CPU.

    All of them share one copy of the frozen parameters and constant buffers.

    Args:
        network: The module.
        x: Trained parameters, (models, parameters).
        statistics: The running statistics of the models, (models, ..) by buffer.

    Returns:
        The result of the module's own `state_dict` for each model.
    """
    # `eval` may have merged an adapter into frozen weights
    network.prepared.plain.set_mode(training=True)
    module = copy_of(network.module).cpu()
    states = []
    for i, row in enumerate(x.cpu()):
        # `data` is replaced and not written to, since earlier states refer to it
        for name, view in zip(network.shapes, network.layers.split(row), strict=True):
            module.get_parameter(name).data = view.clone(memory_format=torch.contiguous_format)
        for name, values in statistics.items():
            module.get_buffer(name).data = values[i].to("cpu", copy=True)
        states.append(module.state_dict())
    return states


def frozen_names(module: nn.Module) -> set[str]:
    """Name the parameters that are not trained.

    Args:
        module: Any module.

    Returns:
        Their keys in a state dict; a tied parameter has several.
    """
    parameters = module.named_parameters(remove_duplicate=False)
    return {name for name, parameter in parameters if not parameter.requires_grad}
