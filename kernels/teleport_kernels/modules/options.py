"""The hyperparameters of the fused step, as the parameter groups of an optimiser give them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from teleport_kernels.tensors import flag, number

Group = Mapping[str, Any]


def is_supported(group: Group) -> bool:
    """Tell whether the kernel has all options that a group of torch's SGD sets."""
    return not any(map(group.get, ("dampening", "maximize", "differentiable")))


class Options(NamedTuple):
    """The hyperparameters of a call of `sgd_mix`."""

    lr: float | Tensor
    beta: float | Tensor
    nesterov: bool
    weight_decay: float

    @classmethod
    def of(cls, group: Group) -> Options:
        """Read and check those of a group, which a scheduler may have changed."""
        if not is_supported(group):
            raise ValueError(
                "the fused step has no dampening or maximize: pass them to "
                "nodes.optimizer(torch.optim.SGD, ..) of tk.Nodes, which then takes torch's step"
            )
        lr = group["lr"]
        is_on_gpu = isinstance(lr, Tensor) and not lr.is_cpu  # reading it would wait for the device
        return cls(
            lr.reshape(()) if is_on_gpu else _number("lr", lr),
            _number("momentum", group["momentum"]),
            flag("nesterov", group["nesterov"]),
            _number("weight_decay", group["weight_decay"]),
        )

    @classmethod
    def of_rows(cls, groups: Sequence[Group], device: torch.device) -> Options:
        """Read those of k rows that are in different groups."""
        lrs, betas, nesterovs, decays = zip(*map(cls.of, groups), strict=True)
        if len(set(nesterovs)) > 1 or len(set(decays)) > 1:
            raise ValueError(
                "the same parameter of different modules may differ in lr and momentum, but not in "
                "weight_decay or nesterov: add the decay to each node's loss"
            )

        def by_row(values: Sequence[float | Tensor]) -> float | Tensor:
            if len(set(values)) == 1:
                return values[0]
            on_host = torch.tensor(values, dtype=torch.float64, device="cpu")
            return on_host.to(device, non_blocking=True)

        return cls(by_row(lrs), by_row(betas), nesterovs[0], decays[0])

    @property
    def has_momentum(self) -> bool:
        """Whether the step needs a buffer."""
        return isinstance(self.beta, Tensor) or self.beta != 0


def check_new(group: Group) -> None:
    """Refuse the hyperparameters that torch's SGD refuses."""
    options = Options.of(group)
    for name in ("lr", "momentum", "weight_decay"):
        if not group[name] >= 0:
            raise ValueError(f"{name} must be 0 or more, got {group[name]}")
    if options.nesterov and not options.has_momentum:
        raise ValueError("nesterov needs a momentum above 0: pass one, such as momentum=0.9")


def _number(name: str, value: object) -> float:
    is_tensor = isinstance(value, Tensor) and value.numel() == 1
    return number(name, value.item() if is_tensor else value, torch.float32)  # type: ignore[attr-defined]
