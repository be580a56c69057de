"""Binds the parameters of torch modules to flat rows, so that one call of a kernel mixes them.

Each parameter is a view of its module's row. Many ordinary lines cut such a view loose, such as
`p.data = ..` and `.to()`. So the modules are the truth: before each use, the rows take back
whatever has changed.
"""

from __future__ import annotations

import operator
from collections.abc import Hashable, Iterable, Mapping, Sequence, ValuesView
from itertools import chain
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from teleport_kernels import ops
from teleport_kernels.checks import DTYPES
from teleport_kernels.modules.views import Block, Form, Rows, find_blocks, lend, take_in
from teleport_kernels.tensors import has_memory, shown

_requires_grad = operator.attrgetter("requires_grad")


class Watch(NamedTuple):
    """What some modules looked like. It is checked in each step, so all loops run in C."""

    slots: list[ValuesView[Any]]
    """Live views of the dicts in which modules keep their parameters and children."""
    members: list[Any]
    """What these held."""
    parameters: list[Tensor]
    requires_grad: list[bool]
    bound: list[Tensor]
    """The parameters that are views of rows, in the order of the views."""
    addresses: list[int]
    strides: list[tuple[int, ...]]

    @classmethod
    def of(cls, module: nn.Module, bound: list[Tensor]) -> Watch:
        """Look at one module."""
        dicts = [d for each in module.modules() for d in (each._parameters, each._modules) if d]
        slots: list[ValuesView[Any]] = [d.values() for d in dicts]
        parameters: list[Tensor] = list(module.parameters())
        return cls(
            slots,
            list(chain.from_iterable(slots)),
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
        """Tell whether no parameter or child has been replaced."""
        members = list(chain.from_iterable(self.slots))
        return len(members) == len(self.members) and all(
            map(operator.is_, members, self.members, strict=True)
        )

    def is_unchanged(self) -> bool:
        """Tell whether, besides, no parameter has moved, or has been frozen or unfrozen."""
        return (
            self.has_same_members()
            and list(map(Tensor.data_ptr, self.bound)) == self.addresses
            and list(map(Tensor.stride, self.bound)) == self.strides
            and list(map(_requires_grad, self.parameters)) == self.requires_grad
        )


class Binding:
    """Keeps the trained parameters of module i views of row i.

    Args:
        modules: One for each node.
        groups: The names of the parameters to bind, each with its group; None for all in one.
    """

    blocks: list[Block]
    rows: Rows
    """A new object after each change of the parameters' forms, or of the parameters themselves."""
    watches: list[Watch]
    """By module."""
    whole: Watch

    def __init__(
        self, modules: list[nn.Module], groups: Mapping[str, Hashable] | None = None
    ) -> None:
        self.modules = modules
        self._groups = groups
        self._lay_out()

    def watch(self, nodes: Iterable[int] | None) -> Watch:
        """Return the watch of some modules, or of all for None."""
        return self.whole if nodes is None else Watch.joined(self.watches[node] for node in nodes)

    def update(self, nodes: Sequence[int] | None = None) -> list[Tensor]:
        """Make the rows of some modules, or of all, hold their parameters again; return these."""
        watch = self.watch(nodes)
        if watch.is_unchanged():
            return watch.bound
        changed = [node for node, each in enumerate(self.watches) if not each.is_unchanged()]
        if all(map(self._fits_its_row, changed)):
            _move_into(self.rows.views_of(changed), self.watch(changed).bound)
        else:
            self._lay_out()
        return self.watch(nodes).bound

    def consensus(self, nodes: list[int] | None = None) -> tuple[dict[str, Tensor], Tensor]:
        """Return the mean of some modules by parameter, and their squared distances to it."""
        self.update(nodes)
        means: dict[str, Tensor] = {}
        distances = []
        for block, rows in zip(self.blocks, self.rows.tensors, strict=True):
            mean, distance = ops.consensus(rows if nodes is None else rows[nodes])
            means.update(zip(block.forms, block.views(mean), strict=True))
            distances.append(distance.to(self.rows.tensors[0].device))
        return means, torch.stack(distances).sum() if distances else torch.zeros(())

    def _fits_its_row(self, node: int) -> bool:
        """Tell whether only the values of a module's parameters have moved."""
        watch = self.watches[node]
        return (
            watch.has_same_members()
            and list(map(_requires_grad, watch.parameters)) == watch.requires_grad
            and list(map(Form.of, watch.bound)) == list(map(Form.of, self.rows.views[node]))
        )

    def _lay_out(self) -> None:
        """Check the modules, and move them into new rows."""
        trained = [
            {
                name: p
                for name, p in module.named_parameters()
                if p.requires_grad and (self._groups is None or name in self._groups)
            }
            for module in self.modules
        ]
        _check_parameters(trained)
        forms = {name: Form.of(p) for name, p in trained[0].items()}
        blocks = find_blocks(forms, self._groups or {})
        self.blocks, self.rows = blocks, Rows(blocks, len(trained))
        names = [name for block in blocks for name in block.forms]
        self.watches = []
        for module, parameters, views in zip(self.modules, trained, self.rows.views, strict=True):
            bound: list[Tensor] = [parameters[name] for name in names]
            _move_into(views, bound)
            self.watches.append(Watch.of(module, bound))
        self.whole = Watch.joined(self.watches)


def _move_into(views: Sequence[Tensor], parameters: Sequence[Tensor]) -> None:
    """Make each parameter an alias of its view, with the values that it has now."""
    for i in take_in(views, parameters):
        parameters[i].data = lend(views[i])


def list_modules(modules: Any) -> list[nn.Module]:
    """Return the modules as a list, and refuse anything else, such as their parameters."""
    is_single = isinstance(modules, nn.Module) and not isinstance(modules, nn.ModuleList)
    listed = list(modules) if isinstance(modules, Iterable) and not is_single else [modules]
    strangers = [each for each in listed if is_single or not isinstance(each, nn.Module)]
    if strangers or not listed:
        got = shown(strangers[0]) if strangers else "none"
        raise ValueError(
            f"modules must be a list with a module for each node, got {got}: "
            "use [copy.deepcopy(model) for _ in range(n)]"
        )
    return listed


def _check_parameters(trained: Sequence[Mapping[str, Tensor]]) -> None:
    """Refuse parameters, by module and name, that cannot be rows of the same tensors."""
    owners: dict[Tensor, int] = {}
    for node, parameters in enumerate(trained):
        if odd := parameters.keys() ^ trained[0].keys():
            raise ValueError(
                f'only one of modules 0 and {node} trains a parameter "{min(odd)}": give all '
                "modules the same layers, and freeze or tie a parameter in all of them"
            )
        names_by_address: dict[int, str] = {}
        for name, p in parameters.items():
            where = f'"{name}" of module {node}'
            _check_parameter(where, p, trained[0][name])
            if owners.setdefault(p, node) != node:
                raise ValueError(
                    f"{where} also belongs to module {owners[p]}: give each node a "
                    "copy.deepcopy of it, or freeze it"
                )
            if p.numel() and (twin := names_by_address.setdefault(p.data_ptr(), name)) != name:
                raise ValueError(
                    f'{where} shares its memory with "{twin}": tie them by assigning the '
                    "parameter itself, not its `.data`"
                )


def _check_parameter(where: str, p: Tensor, first: Tensor) -> None:
    """Refuse a parameter that the kernels cannot mix, or that differs from that of module 0."""
    if isinstance(p, nn.UninitializedParameter) or p.is_meta:
        raise ValueError(f"{where} has no values yet: initialise it, as by a first forward pass")
    if p.dtype not in DTYPES or p.layout != torch.strided or not has_memory(p):
        raise ValueError(
            f"{where} must be a plain, dense tensor of real numbers, got a {type(p).__name__} of "
            f"{p.dtype} and {p.layout}: convert it, or freeze it"
        )
    if (p.shape, p.dtype, p.device) != (first.shape, first.dtype, first.device):
        got, expected = (f"{tuple(t.shape)} {t.dtype} on {t.device}" for t in (p, first))
        raise ValueError(
            f"{where} is {got}, and that of module 0 {expected}: give all modules the same "
            "layers, and call `.to()` on all of them"
        )
