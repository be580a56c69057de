"""Binds the parameters of torch modules to flat rows, so that one call of a kernel mixes them.

Each parameter is a view of its module's row. Many ordinary lines cut such a view loose, such as
`p.data = ..` and `.to()`. So the modules are the truth: before each use, the rows take back
whatever has changed.
"""

from __future__ import annotations

import functools
from collections import defaultdict
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from teleport_kernels import ops
from teleport_kernels.checks import DTYPES
from teleport_kernels.graphs.sequence import on_device
from teleport_kernels.mixing import Mixing
from teleport_kernels.modules.gradients import Gradients
from teleport_kernels.modules.views import Form, Rows, lend, take_in
from teleport_kernels.modules.watch import Watch
from teleport_kernels.tensors import has_memory, shown

NO_GROUP = -1


class Block:
    """Parameters of one dtype, device and group. They share a tensor, and so a call of a kernel.

    Args:
        names: Those of the parameters.
        groups: For each module the number of their group; empty if the kernel does not step them.
        by_module: The parameters of each of n modules, by name.
        k: The number of active modules. Values have n rows, and gradients and momenta have k.
    """

    def __init__(
        self,
        names: Sequence[str],
        groups: tuple[int, ...],
        by_module: Sequence[Mapping[str, Tensor]],
        k: int,
    ) -> None:
        if NO_GROUP in groups:
            raise ValueError(
                f'"{names[0]}" of module {groups.index(NO_GROUP)} is in no group, unlike that of '
                "another module: pass the parameters of all modules"
            )
        self.groups, self._k = groups, k
        self.has_one_group = len(set(groups)) == 1
        self.forms = {name: Form.of(by_module[0][name]) for name in names}
        self.parameters = [parameters[name] for parameters in by_module for name in names]
        self.values = Rows(self.forms, len(by_module))
        self.device = self.values.tensor.device
        self.gradients = Gradients(self.forms, k)
        self.take_back(range(len(by_module)))

    @functools.cached_property
    def momenta(self) -> Rows:
        """Allocated when a step first needs them."""
        return Rows(self.forms, self._k)

    def parameters_of(self, nodes: Iterable[int] | None) -> list[Tensor]:
        """List the parameters of some modules, or of all for None, row by row."""
        return self.parameters if nodes is None else self._pick(self.parameters, nodes)

    def fits(self, nodes: Sequence[int]) -> bool:
        """Tell whether the parameters of these modules still have the forms of their rows."""
        return list(map(Form.of, self.parameters_of(nodes))) == [*self.forms.values()] * len(nodes)

    def take_back(self, nodes: Sequence[int]) -> None:
        """Make each parameter of these modules an alias of its view, with its present values."""
        parameters, views = self.parameters_of(nodes), self._pick(self.values.views, nodes)
        for i in take_in(views, parameters):
            parameters[i].data = lend(views[i])

    def _pick(self, tensors: list[Tensor], nodes: Iterable[int]) -> list[Tensor]:
        width = len(self.forms)
        return [each for node in nodes for each in tensors[node * width : (node + 1) * width]]


class Layout(NamedTuple):
    """The rows of all modules. A change of the parameters, or of their forms, needs a new one."""

    blocks: list[Block]
    watches: list[Watch]
    """By module."""
    whole: Watch

    def watch(self, nodes: Iterable[int] | None) -> Watch:
        """Return the watch of some modules, or of all for None."""
        return self.whole if nodes is None else Watch.joined(self.watches[node] for node in nodes)

    def gossip(self, mixing: Mixing) -> None:
        """Replace the parameters of each module i by `sum_j W[i, j] x_j`."""
        for block in self.blocks:
            x = block.values.tensor
            ops.gossip_mix(x, on_device(mixing, block.device), out=x)
        self.mark_written(None)

    def mark_written(self, nodes: Iterable[int] | None) -> None:
        """Let autograd refuse a backward pass that needs the old values of these modules."""
        for block in self.blocks:
            torch.autograd.graph.increment_version(block.parameters_of(nodes))


class Binding:
    """Keeps the trained parameters of module i views of row i.

    Args:
        modules: One for each node.
        k: The number of modules that are active in a round.
        personal: The names of layers or parameters that are never bound.
        held_once: For `Nodes`, the frozen parameters that its modules share. With it, a parameter
            that has been bound stays so when it is frozen.
    """

    def __init__(
        self,
        modules: list[nn.Module],
        k: int,
        personal: Collection[str] = (),
        held_once: Collection[Tensor] | None = None,
    ) -> None:
        self.modules, self.personal, self._k = modules, personal, k
        self._held_once = held_once
        self._ever_bound: set[str] = set()
        self._groups: Mapping[str, tuple[int, ...]] = {}
        self._left_out: Collection[str] = ()
        self.layout: Layout | None = None
        """That of the latest update."""

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"layout": None}  # copies of the views would not be views

    def regroup(self, groups: Mapping[str, tuple[int, ...]], left_out: Collection[str]) -> None:
        """Set by name the group in each module, and the parameters that are not to be bound."""
        self._groups, self._left_out, self.layout = groups, left_out, None

    def update(self, nodes: Sequence[int] | None = None) -> Layout:
        """Make the rows of some modules, or of all, hold their parameters again."""
        layout = self.layout
        if layout is not None:
            if layout.watch(nodes).is_unchanged():
                return layout
            changed = [i for i, each in enumerate(layout.watches) if not each.is_unchanged()]
            if layout.watch(changed).has_same_roles() and all(
                b.fits(changed) for b in layout.blocks
            ):
                for block in layout.blocks:
                    block.take_back(changed)
                return layout
        self.layout = self._lay_out()
        return self.layout

    def _lay_out(self) -> Layout:
        """Check the modules, and move them into new rows."""
        by_module = [dict(module.named_parameters()) for module in self.modules]
        self._check_held_once(by_module)
        bound = [self._select(parameters, by_module) for parameters in by_module]
        _check_parameters(bound)
        names: dict[tuple[tuple[int, ...], Hashable], list[str]] = defaultdict(list)
        for name, p in bound[0].items():
            is_trained = any(parameters[name].requires_grad for parameters in bound)
            names[self._groups.get(name, ()) if is_trained else (), (p.dtype, p.device)].append(
                name
            )
        blocks = [Block(members, groups, bound, self._k) for (groups, _), members in names.items()]
        if self._held_once is not None:
            self._ever_bound.update(bound[0])
        watches = [
            Watch.of(module, list(parameters.values()))
            for module, parameters in zip(self.modules, bound, strict=True)
        ]
        return Layout(blocks, watches, Watch.joined(watches))

    def _select(
        self, parameters: Mapping[str, Tensor], by_module: Sequence[Mapping[str, Tensor]]
    ) -> dict[str, Tensor]:
        """Return those of a module's parameters that are to be mixed."""

        def is_mixed(name: str, p: Tensor) -> bool:
            if name in self._left_out or is_within(name, self.personal):
                return False
            if p.requires_grad:
                return True
            return name in self._ever_bound and by_module[0].get(name) is not by_module[-1].get(
                name
            )

        return {name: p for name, p in parameters.items() if is_mixed(name, p)}

    def _check_held_once(self, by_module: Sequence[Mapping[str, Tensor]]) -> None:
        """Refuse to train a parameter of which there is only one copy."""
        unfrozen = {p for p in self._held_once or () if p.requires_grad}
        for name, p in by_module[0].items():
            if p in unfrozen:
                raise ValueError(
                    f'"{name}" was frozen when the nodes were made, so they share one copy, which '
                    "cannot be trained: unfreeze it in the model before you call tk.Nodes, and "
                    "freeze it in the nodes until you need it"
                )


def is_within(name: str, parts: Iterable[str]) -> bool:
    """Tell whether the name of a tensor or layer is one of `parts`, or lies below one."""
    return any(name == part or name.startswith(f"{part}.") for part in parts)


def list_personal(personal: Any, modules: Sequence[nn.Module]) -> list[str]:
    """Return the names of the parts that stay at their node, and refuse those that name nothing."""
    parts = (
        list(personal)
        if isinstance(personal, Iterable) and not isinstance(personal, str)
        else [personal]
    )
    names = [name for name, _ in (*modules[0].named_parameters(), *modules[0].named_buffers())]
    for part in parts:
        if not isinstance(part, str) or not any(is_within(name, [part]) for name in names):
            raise ValueError(
                f"personal must name layers, parameters or buffers, got {shown(part)}: the modules "
                f"have {shown(names)}"
            )
    return parts


def list_modules(modules: Any) -> list[nn.Module]:
    """Return the modules as a list, and refuse anything else, such as their parameters."""
    is_single = isinstance(modules, nn.Module) and not isinstance(modules, nn.ModuleList)
    listed = list(modules) if isinstance(modules, Iterable) and not is_single else [modules]
    strangers = [each for each in listed if is_single or not isinstance(each, nn.Module)]
    if strangers or not listed:
        got = shown(strangers[0]) if strangers else "none"
        raise ValueError(
            f"modules must be a list with a module for each node, got {got}: "
            "use tk.Nodes(model, n, graph), or [copy.deepcopy(model) for _ in range(n)]"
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


def check_has_values(where: str, p: Tensor) -> None:
    """Refuse a parameter of a lazy module, or one on the meta device."""
    if isinstance(p, nn.UninitializedParameter) or p.is_meta:
        raise ValueError(f"{where} has no values yet: initialise it, as by a first forward pass")


def _check_parameter(where: str, p: Tensor, first: Tensor) -> None:
    """Refuse a parameter that the kernels cannot mix, or that differs from that of module 0."""
    check_has_values(where, p)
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
