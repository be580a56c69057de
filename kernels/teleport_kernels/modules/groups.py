"""The parameter groups of an optimiser: their hyperparameters, and where their parameters are."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from teleport_kernels.modules.momenta import State
from teleport_kernels.tensors import flag, number

Group = dict[str, Any]
Place = tuple[int, str]
"""The number of a parameter's module, and its name there."""

NO_GROUP = -1


class Options(NamedTuple):
    """The hyperparameters of a call of `sgd_mix`."""

    lr: float | Tensor
    beta: float | Tensor
    nesterov: bool
    weight_decay: float

    @classmethod
    def of(cls, group: Group) -> Options:
        """Read and check those of a group, which a scheduler may have changed."""
        if group.get("dampening") or group.get("maximize"):
            raise ValueError(
                "GossipSGD has no dampening or maximize: use torch.optim.SGD, and after its step "
                "tk.as_rows(modules).gossip(mixing)"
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


def find_places(group: Group, modules: Sequence[nn.Module]) -> list[Place]:
    """Return the place of each parameter of a group."""
    places: dict[Tensor, Place] = {
        p: (node, name)
        for node, module in enumerate(modules)
        for name, p in module.named_parameters()
    }
    if any(p not in places for p in group["params"]):
        raise ValueError(
            "a parameter of the group belongs to none of the modules: make it an attribute of "
            "each, or train it with another optimiser"
        )
    return [places[p] for p in group["params"]]


def numbers_by_name(places: Sequence[Sequence[Place]], n: int) -> dict[str, tuple[int, ...]]:
    """Return, for each name of a parameter, the number of its group in each of n modules."""
    numbers = {place: g for g, of_group in enumerate(places) for place in of_group}
    return {
        name: tuple(numbers.get((node, name), NO_GROUP) for node in range(n))
        for name in dict.fromkeys(name for _, name in numbers)
    }


def follow(
    groups: Sequence[Group],
    places: Sequence[Sequence[Place]],
    state: State,
    modules: Sequence[nn.Module],
) -> list[dict[str, Tensor]]:
    """Put replaced parameters into the groups and the state. Return all by module and name."""
    current: list[Mapping[str, Tensor]] = [dict(module.named_parameters()) for module in modules]
    members: list[dict[str, Tensor]] = [{} for _ in modules]
    for group, of_group in zip(groups, places, strict=True):
        for i, (node, name) in enumerate(of_group):
            if name not in current[node]:
                raise ValueError(
                    f'module {node} no longer has a parameter "{name}" of its own: make a new '
                    "optimiser"
                )
            old, new = group["params"][i], current[node][name]
            group["params"][i] = members[node][name] = new
            if new is not old and old in state:
                state[new] = state.pop(old)
    return members


def _number(name: str, value: object) -> float:
    is_tensor = isinstance(value, Tensor) and value.numel() == 1
    return number(name, value.item() if is_tensor else value, torch.float32)  # type: ignore[attr-defined]
