"""Notices what a training loop has done to the parameters and layers of modules."""

from __future__ import annotations

import operator
from collections.abc import Iterable, ValuesView
from itertools import chain
from typing import Any, NamedTuple

from torch import Tensor, nn

_requires_grad = operator.attrgetter("requires_grad")


class Watch(NamedTuple):
    """What some modules looked like. It is checked in each step, so all loops run in C."""

    layers: list[nn.Module]
    """The modules and all their descendants."""
    slots: list[ValuesView[Any]]
    """Live views of the dicts in which these keep their parameters and children."""
    members: list[Any]
    """What those held."""
    empty: list[dict[str, Any]]
    """Such dicts that held nothing."""
    parameters: list[Tensor]
    requires_grad: list[bool]
    bound: list[Tensor]
    """The parameters that are views of rows."""
    addresses: list[int]
    strides: list[tuple[int, ...]]

    @classmethod
    def of(cls, module: nn.Module, bound: list[Tensor]) -> Watch:
        """Look at one module."""
        layers = list(module.modules())
        dicts: list[dict[str, Any]] = [each._parameters for each in layers]
        dicts += [each._modules for each in layers]
        slots: list[ValuesView[Any]] = [each.values() for each in dicts if each]
        parameters: list[Tensor] = list(module.parameters())
        return cls(
            layers,
            slots,
            list(chain.from_iterable(slots)),
            [each for each in dicts if not each],
            parameters,
            [p.requires_grad for p in parameters],
            bound,
            [p.data_ptr() for p in bound],
            [p.stride() for p in bound],
        )

    @classmethod
    def joined(cls, watches: Iterable[Watch]) -> Watch:
        """Make one of several."""
        return cls._make(list(chain.from_iterable(lists)) for lists in zip(*watches, strict=True))

    def has_same_members(self) -> bool:
        """Tell whether no parameter or child has been added, removed or replaced."""
        members = list(chain.from_iterable(self.slots))
        return (
            len(members) == len(self.members)
            and all(map(operator.is_, members, self.members, strict=True))
            and not any(self.empty)
        )

    def has_same_roles(self) -> bool:
        """Tell whether, besides, no parameter has been frozen or unfrozen."""
        return (
            self.has_same_members()
            and list(map(_requires_grad, self.parameters)) == self.requires_grad
        )

    def is_unchanged(self) -> bool:
        """Tell whether, besides, no parameter has moved."""
        return (
            self.has_same_roles()
            and list(map(Tensor.data_ptr, self.bound)) == self.addresses
            and list(map(Tensor.stride, self.bound)) == self.strides
        )
