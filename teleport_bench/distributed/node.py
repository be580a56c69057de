"""`Node`, which trains a module together with other processes in the user's own loop."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Protocol, get_args

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from teleport_bench.algorithms import State
from teleport_bench.core.errors import (
    TeleportRuntimeWarning,
    UserError,
    counted,
)
from teleport_bench.core.layers import Layers, with_roles
from teleport_bench.core.registry import BuiltIn
from teleport_bench.distributed.agreement import check_agreement
from teleport_bench.distributed.collectives import all_gather, delivering, mean_over
from teleport_bench.distributed.connections import SILENCE, TorchWire, Wire
from teleport_bench.distributed.earlier import upgrade_state
from teleport_bench.distributed.node_checkpoints import NodeCheckpoints
from teleport_bench.distributed.node_code import fingerprint_of_components
from teleport_bench.distributed.node_states import (
    read_generators,
    restore_generators,
    with_python_numbers,
)
from teleport_bench.distributed.node_training import Training
from teleport_bench.distributed.pending import complete
from teleport_bench.distributed.process_rounds import Form, Nodes
from teleport_bench.distributed.rendezvous import PATIENCE, connect_node
from teleport_bench.distributed.replica import (
    Layout,
    Replica,
    average_buffers,
    copy_from_first,
    warn_if_buffers_differ,
)
from teleport_bench.engine.fleet import Fleet
from teleport_bench.problems.base import FleetProblem
from teleport_bench.spec.run import Run, RunSpec

ENDLESS = 2**30
"""The number of rounds that is assumed if the user does not say how long the training lasts."""

_CLOSED: list[TorchWire] = []
"""The connections of closed nodes. They stay open until the next node is made, since a process
that closed them at once would look dead to those that are still in their last round.
"""


class Stateful(Protocol):
    """An object that can be saved in a checkpoint, such as a scheduler of torch."""

    def state_dict(self) -> dict[str, Any]:
        """Return the state."""

    def load_state_dict(self, state: dict[str, Any], /) -> None:
        """Restore a result of `state_dict`."""


class Node:
    """One node of a decentralized training: this process, with its module and its data.

    Every process of `torchrun` runs the same script on its own data. All start from the parameters
    of process 0, frozen ones included. Trainable parameters are averaged with the neighbours', on
    the CPU, in float32 or, for a module of float64, in that type. Buffers, such as the statistics
    of batch normalisation, are only exchanged for the mean model: by `average` and an `ending`.

    Each round starts from the module as it is then. Between rounds you may load weights, freeze or
    unfreeze parameters, or change the optimiser; do so in all processes after the same round.

    A script may make several nodes, one after the other or side by side, in the same order in all
    processes. It may also call `init_process_group` first, with any backend.

    Args:
        module: The module to train.
        optimizer: Any optimiser of torch, for algorithms that support one; its state stays at the
            node. None, or the name of one of ours, uses the algorithm's own steps, with settings
            such as `lr`.
        scheduler: The optimiser's scheduler, or several, to save in checkpoints. Your loop still
            calls their `step`, after `node.step`. With `checkpoints`, it must be passed.
        form: How models move, if they do. With "fused", the next active nodes make a round's
            gossip, which saves a latency. Between rounds a module then has its parameters before
            that gossip, except after the last of `rounds`. With "simple", it has those after it.
            By default it is the form of the checkpoints, or else "fused" if the run supports that.
        checkpoints: A folder in which each process saves its state. A restarted script resumes
            from the last round that all have saved (`torchrun --max-restarts`). That also restores
            the global random generators of torch, NumPy and Python.
        every: The number of rounds between two checkpoints, at which all processes wait for each
            other.
        accept_outdated: Whether to resume although the code of your components has been edited.
        patience: Seconds to wait for missing processes.
        silence: Seconds to wait for a message before `PeerError` is raised. Long before that, one
            process prints a line that names the silent one.
        wire: The connections to the other processes. By default, new ones among the processes of
            the default group, or else among those that torchrun describes.
        **settings: Keys of `tb.RunSpec`, except `nodes` and `problem`. `rounds` is only needed by
            a schedule that depends on the length of the run, and by an `ending`.

    Raises:
        UserError: If a setting is invalid, the modules or plugins of the processes do not match, a
            process has lost its checkpoints, or these belong to another training.
        PeerError: As soon as a neighbour is gone.

    Example:
        Under `torchrun`, leave out `wire`. Here two threads stand in for the processes.

        >>> from teleport_bench.distributed.threads import Mailboxes
        >>> def train(wire):
        ...     module = torch.nn.Linear(1, 1, bias=False)
        ...     optimizer = torch.optim.SGD(module.parameters(), lr=0.25)
        ...     node = tb.Node(module, optimizer, algorithm="dsgd", topology="complete", wire=wire)
        ...     target = 1.0 + 2.0 * node.rank  # each node has its own data
        ...     for _ in range(20):
        ...         node.step(lambda: (module.weight - target).square().sum())
        ...     node.average()
        ...     node.close()
        ...     return round(node.flat().item(), 3)
        >>> Mailboxes(2).together(train)
        [2.0, 2.0]
    """

    def __init__(
        self,
        module: nn.Module,
        optimizer: torch.optim.Optimizer | str | dict[str, Any] | None = None,
        *,
        scheduler: Stateful | Sequence[Stateful] = (),
        form: Form | None = None,
        checkpoints: str | Path | None = None,
        every: int = 100,
        accept_outdated: bool = False,
        patience: float = PATIENCE,
        silence: float = SILENCE,
        wire: Wire | None = None,
        **settings: Any,
    ) -> None:
        if not isinstance(every, int) or every < 1:
            raise UserError(f"every must be a positive number of rounds, got {every!r}")
        if form not in (None, *get_args(Form)):
            raise UserError(f'form must be "simple" or "fused", got {form!r}')
        self._form = form
        self._averaged_after: int | None = None
        self._has_trained = False
        """Whether the module has computed a gradient, and so has updated its buffers."""
        if isinstance(optimizer, str | dict):
            settings["optimizer"] = optimizer
            optimizer = None
        self.module = module
        self.optimizer = optimizer
        self._replica = Replica(module, optimizer)
        self._schedulers = _as_list(scheduler)
        self._has_own_wire = wire is None
        self.wire = wire or _join(settings | {"form": form}, patience, silence)
        self.round = 0
        """Number of rounds made so far, including those before a restart."""
        self.loss: float | None = None
        """The loss of the last gradient at this node."""
        self._run = _resolve(self.wire.size, self._replica, settings)
        self._replica.accumulate = self._run.spec.accumulate

        dumped = self._run.spec.model_dump(mode="json")
        check_agreement(self.wire, fingerprint_of_components(dumped), _warn)
        copy_from_first(module, self.wire, dict(module.named_parameters()))
        warn_if_buffers_differ(module, self.wire)
        self.start = self.flat()
        """The trained parameters of process 0 before round 0, as one vector."""

        self._every = every
        self._is_checkpoint_due = False
        self._generators: dict[str, Any] | None = None
        """The states of the global random generators after the last round with a checkpoint."""
        self._checkpoints = None
        if checkpoints:
            self._training = Training(
                self._run.spec,
                [form] if form else get_args(Form),
                optimizer,
                self._schedulers,
                accept_outdated=accept_outdated,
            )
            self._training.refuse_unsaved_scheduler()
            self._checkpoints = NodeCheckpoints(Path(checkpoints), self.wire, self._training)
            # only a round that all processes save can be resumed
            self._every = math.lcm(*all_gather(self.wire, torch.tensor(every)).tolist())
        self._begin(self._restore())
        self._form = self._form or ("fused" if self._nodes.fused else "simple")
        if checkpoints:
            self._training.use_form(self._form)
        if self._generators:
            restore_generators(self._generators)

    @property
    def rank(self) -> int:
        """The index of this node, from 0 to `size - 1`."""
        return self.wire.rank

    @property
    def size(self) -> int:
        """The number of nodes."""
        return self.wire.size

    @property
    def logged(self) -> dict[str, float]:
        """The last number that this node's steps have passed to `r.log`, by its metric's name."""
        logged = self._nodes.reports.logged.items()
        # a spread would need the vectors of all nodes
        return {name: values.item() for name, (_, _, values) in logged if values.ndim == 1}

    def step(self, loss: Callable[[], Tensor]) -> bool:
        """Train for one round: compute gradients, take a step, and exchange messages.

        Args:
            loss: Computes the loss of the module on a batch of this node. It is called once for
                each gradient or `r.loss`: not at all in a round in which this node is inactive, and
                several times by algorithms with local steps. With `accumulate`, each of these
                calls is repeated so many times, and should draw a new batch.

        Returns:
            Whether this node was active in the round.

        Raises:
            UserError: If all `rounds` were made, or the algorithm cannot follow a change of the
                module.

        Example:
            >>> from teleport_bench.distributed.threads import Mailboxes
            >>> module = torch.nn.Linear(1, 1, bias=False)
            >>> _ = torch.nn.init.ones_(module.weight)
            >>> node = tb.Node(module, lr=0.25, wire=Mailboxes(1).wire(0))  # a network of one node
            >>> node.step(lambda: module.weight.square().sum())
            True
            >>> node.loss, node.flat()
            (1.0, tensor([0.5000]))
            >>> node.close()
        """
        if self.round >= self._run.spec.rounds:
            raise UserError(
                f"the node has made all of its {counted(self.round, 'round')}: end your loop "
                "there, or pass more `rounds`"
            )
        if self._checkpoints and not self.round:  # a scheduler may have been made after the node
            self._training.refuse_unsaved_scheduler()
        self._read_module()
        self._save_if_due()
        self._loss = loss
        self.round, self._tokens, self._state = next(self._rounds)
        if self._nodes.mean is not None:
            self._take_mean(self._nodes.mean[0])
        elif len(self._tokens):
            self._state["x"] = complete(self._state["x"])
            self._replica.load(self._state["x"][0])
        self._nodes.hand_over()
        self._is_checkpoint_due = self.round % self._every == 0
        if self._is_checkpoint_due and self._checkpoints:
            self._generators = read_generators()  # now, before the loop draws its next batch
        if not self._schedulers:  # a scheduler has yet to take its step of this round
            self._save_if_due()
        return len(self._tokens) > 0

    def average(self) -> None:
        """Set the parameters of every node's module to the mean over the active nodes.

        Buffers of floating point that differ, such as the statistics of batch normalisation, become
        their mean over the nodes that have trained. All processes must call it after the same
        round. Further rounds continue from the mean.

        Example:
            >>> from teleport_bench.distributed.threads import Mailboxes
            >>> module = torch.nn.Linear(2, 1)
            >>> node = tb.Node(module, lr=0.1, wire=Mailboxes(1).wire(0))  # a network of one node
            >>> before = node.flat()
            >>> node.average()  # the mean over one node is its own model
            >>> torch.equal(node.flat(), before)
            True
            >>> node.close()
        """
        self._read_module()
        self._save_if_due()
        nodes = self._nodes
        nodes.finish(self._state)
        processes = nodes.process[nodes.holders(max(self.round - 1, 0))]
        lacks_gossip = nodes.fused and 0 < self.round < self._run.spec.rounds
        mixing = None
        if lacks_gossip and self._averaged_after != self.round:
            mixing = self._run.graphs_after_faults.mixing(self.round - 1)
        # a script may exit right after this call, which would lose the messages still on their way
        with delivering(self.wire):
            mean = mean_over(self.wire, self.flat(), processes.tolist(), mixing)
        self._averaged_after = nodes.mixed_after = self.round
        self._take_mean(mean)

    def _take_mean(self, mean: Tensor) -> None:
        """Make the mean of all models, (parameters,), that of this node."""
        self._replica.load(mean)
        average_buffers(self.module, self.wire, has_trained=self._has_trained)
        if len(self._tokens):
            # the neighbours' earlier messages are replaced by the mean, which all nodes know
            self._replace_parameters(mean[None], restart=self._run.algorithm.needs_static_graph)

    def close(self) -> None:
        """Wait until all messages have arrived. Call it when this node's training is over.

        Example:
            >>> from teleport_bench.distributed.threads import Mailboxes
            >>> module = torch.nn.Linear(2, 1)
            >>> node = tb.Node(module, lr=0.1, wire=Mailboxes(1).wire(0))  # a network of one node
            >>> node.step(lambda: module(torch.ones(2)).sum())
            True
            >>> node.close()
        """
        self._nodes.finish(self._state)
        self._save_if_due(is_last=True)
        self._rounds.close()
        if isinstance(self.wire, TorchWire):
            self.wire.drain()
            if self._has_own_wire:
                _CLOSED.append(self.wire)

    def flat(self) -> Tensor:
        """Return a copy of the module's trainable parameters as one flat vector.

        Example:
            >>> from teleport_bench.distributed.threads import Mailboxes
            >>> module = torch.nn.Linear(2, 1)
            >>> node = tb.Node(module, lr=0.1, wire=Mailboxes(1).wire(0))  # a network of one node
            >>> node.flat().shape  # two weights and a bias
            torch.Size([3])
            >>> node.close()
        """
        return self._replica.flat()

    def gradient(self, x: Tensor) -> Tensor:
        """Compute the gradient of the loss that `step` was given.

        Args:
            x: The trained parameters, (1, parameters).

        Returns:
            The gradient at x, (1, parameters).

        Example:
            >>> from teleport_bench.distributed.threads import Mailboxes
            >>> module = torch.nn.Linear(2, 1)
            >>> node = tb.Node(module, lr=0.1, wire=Mailboxes(1).wire(0))  # a network of one node
            >>> _ = node.step(lambda: module(torch.tensor([2.0, 3.0])).sum())
            >>> node.gradient(node.flat()[None])
            tensor([[2., 3., 1.]])
            >>> node.close()
        """
        self._replica.load(x[0])
        self._has_trained = True
        self.loss = float(self._replica.backward(self._loss))
        return self._replica.gradient()[None]

    def _loss_at(self, x: Tensor) -> Tensor:
        """Compute the loss that `step` was given at x, (1, parameters), and return it as (1,)."""
        self._replica.load(x[0])
        with torch.no_grad():
            losses = [self._loss().to(x).view(1) for _ in range(self._replica.accumulate)]
            return torch.stack(losses).mean(0)

    def _step_optimizer(self, x: Tensor, gradient: Tensor) -> Tensor:
        self._has_trained = True
        return self._replica.step(x[0], gradient[0], self._loss)[None]

    def _begin(self, state: State | None) -> None:
        """Set up the rounds from `self.round` on, for the currently trained parameters."""
        layers = with_roles(Layers.of(self._replica.layout), self._replica.module)
        # it has what a fleet uses of `Problem`
        problem: Any = _ModuleLoss(self.flat(), self.gradient, self._loss_at, layers)
        # The module accumulates in place of the round, since the user's optimiser may call the loss
        # itself, or have parameters of its own.
        run = replace(self._run, problem=problem, spec=self._run.spec.varied(accumulate=1))
        self._nodes = Nodes(
            Fleet([run]).context,
            self.wire,
            form=self._form,
            own_step=self._step_optimizer if self.optimizer else None,
            skipped=self._replica.skipped,
        )
        self._nodes.mixed_after = self._averaged_after
        self._rounds = self._nodes.rounds(self.round, state)
        _, self._tokens, self._state = next(self._rounds)

    # Between the module and the state of the algorithm

    def _read_module(self) -> None:
        """Copy the user's changes to the module between rounds into the algorithm's state."""
        layout = self._replica.current_layout()
        if list(layout.items()) != list(self._replica.layout.items()):
            self._change_layout(layout)
        if not len(self._tokens):
            return
        x = self.flat()[None]
        # compared as bits, so that NaN equals NaN
        if torch.equal(x.view(torch.int32), self._state["x"].view(torch.int32)):
            return
        if self.round and self._run.algorithm.needs_static_graph:
            raise UserError(
                f"the parameters were changed after round {self.round}, but {self._label} keeps "
                "copies of them at the neighbours: change them before the first step, or use "
                "another algorithm, such as dsgd"
            )
        self._replace_parameters(x, restart=self.round == 0)

    def _replace_parameters(self, x: Tensor, *, restart: bool) -> None:
        """Put x into the state; with `restart`, also reinitialise the algorithm's other tensors."""
        # in place, since the generator of rounds holds this dict
        self._state.update(self._run.algorithm.start(x, momentum=False) if restart else {"x": x})

    def _change_layout(self, layout: Layout) -> None:
        """Change which parameters are trained and averaged, as after unfreezing a layer.

        Newly added parameters start from their values in process 0.
        """
        self._nodes.finish(self._state)
        earlier = self._replica.layout
        added = [name for name, shape in layout.items() if earlier.get(name) != shape]
        copy_from_first(self.module, self.wire, added)
        self._replica.layout = layout
        x = self.flat().expand(len(self._tokens), -1)
        initial = self._run.algorithm.start(x, momentum=False)
        if self._run.algorithm.needs_static_graph and self._state.keys() - initial.keys() - {
            "momentum"
        }:
            raise UserError(
                f"other parameters are trained after round {self.round}, but {self._label} has "
                "no earlier messages for them: unfreeze them before the first step, or use "
                "another algorithm, such as dsgd"
            )
        state = {}
        for name, tensor in self._state.items():
            counts_steps = name == "momentum" and self._run.spec.optimizer["name"] != "sgd"
            vectors = tensor[:, :-1] if counts_steps else tensor
            steps = tensor[:, vectors.shape[1] :]
            fill = initial.get(name, x.new_zeros(1, x.shape[1]))
            state[name] = torch.cat(
                [_change_vector_layout(vectors, earlier, layout, fill), steps], 1
            )
        self._rounds.close()
        self.wire.renew()  # the receives of the next round were posted for the earlier size
        self._begin(state)

    @property
    def _label(self) -> str:
        return self._run.algorithm.label

    # Checkpoints

    def _save_if_due(self, *, is_last: bool = False) -> None:
        """Write a checkpoint if one is due in the current round."""
        if not self._is_checkpoint_due or self._checkpoints is None:
            return
        self._is_checkpoint_due = False
        self._nodes.finish(self._state)
        content = {
            "state": self._state,
            "layout": self._replica.layout,
            "module": self.module.state_dict(),
            "optimizer": with_python_numbers(self.optimizer and self.optimizer.state_dict()),
            "schedulers": with_python_numbers([each.state_dict() for each in self._schedulers]),
            "generators": self._generators,
            "has_trained": self._has_trained,
        }
        self._checkpoints.save(self.round, content)
        if not is_last:  # the others may end without closing their nodes
            self._checkpoints.remove_earlier(self.round)

    def _restore(self) -> State | None:
        """Restore the last round that all processes have saved, if any, and return its state."""
        latest = self._checkpoints.resume() if self._checkpoints else None
        if latest is None:
            return None
        self.round, checkpoint = latest
        self._form = self._training.form_of(checkpoint)
        self.module.load_state_dict(checkpoint["module"])
        self._replica.layout = checkpoint.get("layout", self._replica.layout)
        if self.optimizer:
            self.optimizer.load_state_dict(checkpoint["optimizer"])
        saved = checkpoint.get("schedulers", [])
        for scheduler, scheduler_state in zip(self._schedulers, saved, strict=False):
            scheduler.load_state_dict(scheduler_state)
        self._generators = checkpoint.get("generators")
        self._has_trained = checkpoint.get("has_trained", True)
        state: State = checkpoint["state"]
        if "format" not in checkpoint:
            return upgrade_state(self._run.spec.algorithm["name"], state, self.wire)
        return state


def _warn(text: str) -> None:
    warnings.warn(f"teleport_bench: {text}", TeleportRuntimeWarning, stacklevel=4)


def _change_vector_layout(vectors: Tensor, earlier: Layout, layout: Layout, fill: Tensor) -> Tensor:
    """Convert flat parameter vectors after the set of trained parameters has changed.

    New parameters get their columns from `fill`. A tensor of any other width is returned as it is.
    """
    earlier_sizes = [math.prod(shape) for shape in earlier.values()]
    if vectors.shape[1] % sum(earlier_sizes):
        return vectors
    sizes = [math.prod(shape) for shape in layout.values()]
    fills = torch.split(fill.expand(len(vectors), -1), sizes, 1)
    columns = []
    # A row may hold several vectors side by side, such as the two moments of AdamW.
    for vector in torch.split(vectors, sum(earlier_sizes), 1):
        parts = dict(zip(earlier, torch.split(vector, earlier_sizes, 1), strict=True))
        for (name, shape), new_part in zip(layout.items(), fills, strict=True):
            columns.append(parts[name] if earlier.get(name) == shape else new_part)
    return torch.cat(columns, 1)


def _as_list(scheduler: Stateful | Sequence[Stateful] | None) -> list[Stateful]:
    if scheduler is None:
        return []
    schedulers = list(scheduler) if isinstance(scheduler, Sequence) else [scheduler]
    if not all(hasattr(each, "load_state_dict") for each in schedulers):
        raise UserError(
            f"scheduler must be a scheduler of torch, or a list of them, got {scheduler!r:.80}; "
            "the name of a schedule belongs into `schedule`"
        )
    return schedulers


def _join(settings: dict[str, Any], patience: float, silence: float) -> Wire:
    """Connect to the other processes, and free the connections of closed nodes."""
    wire = connect_node(repr(sorted(settings.items())), patience, silence)
    while _CLOSED:  # all processes have come this far, so none still waits on these
        _CLOSED.pop().disconnect()
    return wire


def _resolve(size: int, replica: Replica, settings: dict[str, Any]) -> Run:
    """Check the settings of a node, and build the components of its run."""
    for key in ("nodes", "problem"):
        if key in settings:
            raise UserError(f"{key} follows from the processes and from your loop: remove it")
    if settings.get("ending", "none") != "none" and "rounds" not in settings:
        raise UserError(
            "an ending follows the last round, which a node does not know: pass rounds too, or "
            "remove ending and call `Node.average`"
        )
    has_optimizer = replica.optimizer is not None
    if not has_optimizer and "lr" not in settings:
        raise UserError(
            "a node needs an optimizer of torch, or lr for the algorithm's own steps: pass one "
            "of them"
        )
    optimizer_keys = {"lr", "momentum", "optimizer", "schedule", "weight_decay"}
    conflicting = settings.keys() & optimizer_keys
    if has_optimizer and conflicting:
        raise UserError(f"your optimizer already has {', '.join(sorted(conflicting))}: remove it")
    settings = _with_precision(settings, replica.dtype)
    # the module takes the place of the problem, which the settings must name
    defaults: dict[str, Any] = {
        "algorithm": BuiltIn("dsgd"),
        "lr": 0.0,
        "problem": {"name": BuiltIn("quadratic"), "draw_optimum": False},  # as in checkpoints
    }
    defaults |= {"nodes": size, "rounds": ENDLESS, "eval_every": ENDLESS}
    run = RunSpec(**(defaults | settings)).resolve()
    name = run.spec.algorithm["name"]
    if has_optimizer and not run.algorithm.optimizers:
        raise UserError(f"algorithm '{name}' makes its own steps: pass lr instead of an optimizer")
    if replica.needs_closure and name == "allreduce":
        raise UserError(
            f"{type(replica.optimizer).__name__} computes its own gradients, which 'allreduce' "
            "cannot average: use algorithm='dsgd' with topology='complete'"
        )
    if "rounds" not in settings and "schedule" in settings:
        shorter = RunSpec(**(defaults | settings | {"rounds": ENDLESS // 2})).resolve()
        if shorter.schedule(ENDLESS // 4) != run.schedule(ENDLESS // 4):
            raise UserError(
                f"the schedule '{run.spec.schedule['name']}' needs the length of your loop: pass "
                "it, as in tb.Node(.., rounds=1000)"
            )
    return run


def _with_precision(settings: dict[str, Any], dtype: torch.dtype) -> dict[str, Any]:
    """Add the precision that a module of this type implies; refuse one that contradicts it."""
    if dtype == torch.float64:
        settings = {"precision": "float64"} | settings
    if (settings.get("precision") == "float64") != (dtype == torch.float64):
        conversion = "float" if dtype == torch.float64 else "double"
        raise UserError(
            f"a node trains its module in place, in {str(dtype).removeprefix('torch.')}, got "
            f"precision={settings['precision']!r}: remove it, or call module.{conversion}() first"
        )
    return settings


class _ModuleLoss(FleetProblem):
    """Wraps the user's loss function as a problem, so that algorithms can ask for its gradient."""

    in_order = False
    starts_apart = False  # every node starts from the parameters of process 0

    def __init__(
        self,
        start: Tensor,
        gradient: Callable[[Tensor], Tensor],
        loss: Callable[[Tensor], Tensor],
        layers: Layers,
    ) -> None:
        self._start = start
        self._loss = loss
        self._layers = layers
        self._gradient = gradient
        self.n_params = start.numel()

    def fleet(self, *_: object) -> FleetProblem:
        return self

    def use_float64(self) -> None:
        """Do nothing, since the run is only in float64 if the user's module is."""

    def parameter_layers(self) -> Layers:
        return self._layers

    def drawn(self) -> int:
        return 0

    def initial(self, seed: int) -> Tensor:
        return self._start

    def draw(self, member: int, block: int, holders: NDArray[np.int64]) -> NDArray[np.int8]:
        return np.zeros((*holders.shape, 1), dtype=np.int8)

    def gradient(self, x: Tensor, node: Tensor, data: Tensor) -> Tensor:
        return self._gradient(x)

    def batch_loss(self, x: Tensor, node: Tensor, data: Tensor) -> Tensor:
        return self._loss(x)

    def evaluate(self, x: Tensor, mean: Tensor, run: Tensor, world: Tensor) -> dict[str, Tensor]:
        raise NotImplementedError("evaluate the module in your own loop")
