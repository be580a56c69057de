"""Node, which trains a module together with other processes in the user's own loop."""

from __future__ import annotations

import contextlib
import io
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

import teleport_kernels as tk
from teleport_bench.core.errors import UserError
from teleport_bench.core.files import write_atomically
from teleport_bench.distributed.earlier import upgrade_state
from teleport_bench.distributed.nodes import Nodes
from teleport_bench.distributed.wire import PATIENCE, TorchWire, Wire, World, expect, send
from teleport_bench.engine.fleet import Fleet
from teleport_bench.problems.base import FleetProblem
from teleport_bench.spec.run import Run, RunSpec, id_of

ENDLESS = 2**30
"""Number of rounds for a loop of unknown length."""

KEPT = 2
"""Checkpoints of a process: when one dies, some may have written a later one than others."""

FORMAT = 2
"""Number of the layout of a checkpoint. Those of version 0.2 have none."""

UP, DOWN = 0, 1
"""Tags of the messages between rounds, to process 0 and back."""


class Node:
    """One node of a decentralized training: this process, with its module and its data.

        node = tb.Node(module, torch.optim.Adam(module.parameters()), algorithm="dsgd")
        for x, y in batches:
            node.step(lambda: loss(module(x), y))

    Every process of `torchrun` runs the same script on its own data. All start from the parameters
    of process 0. The trained parameters are averaged, in float32 on the CPU; buffers, such as those
    of batch normalisation, stay at their node.

    optimizer: any optimiser of torch, for algorithms that support one; its state stays at the node.
    None uses the algorithm's own steps, with settings such as `lr`. settings: keys of `tb.RunSpec`,
    except nodes, problem and rounds. checkpoints: a folder. Each process saves its state there
    every `every` rounds, and a restarted script resumes from the last round that all have saved
    (`torchrun --max-restarts`). patience: seconds to wait for missing processes.

    Raises UserError for invalid settings, and PeerError as soon as a neighbour is gone.
    """

    def __init__(
        self,
        module: nn.Module,
        optimizer: torch.optim.Optimizer | None = None,
        *,
        checkpoints: str | Path | None = None,
        every: int = 100,
        patience: float = PATIENCE,
        wire: Wire | None = None,
        **settings: Any,
    ) -> None:
        self.module, self.optimizer = module, optimizer
        self._params = [p for p in module.parameters() if p.requires_grad]
        _check(self._params)
        self.wire = wire or _join(settings, patience)
        self.round = 0
        """Number of rounds made so far, including those before a restart."""
        self.loss: float | None = None
        """The loss of the last gradient at this node."""
        run = _run(self.wire.size, optimizer, settings, _OwnLoss(self))
        own = self._own_step if optimizer else None
        self._nodes = Nodes(Fleet([run]).context, self.wire, own_step=own)
        self._settings = id_of(run.spec.model_dump(mode="json"))
        self._folder, self._every = Path(checkpoints) if checkpoints else None, every
        self.start = self._from_first(self.flat())
        state = self._restore() if self._folder else None
        self._rounds = self._nodes.rounds(self.round, state)
        self._take(*next(self._rounds)[1:])

    @property
    def rank(self) -> int:
        """The number of this node."""
        return self.wire.rank

    @property
    def size(self) -> int:
        """The number of all nodes."""
        return self.wire.size

    def step(self, loss: Callable[[], Tensor]) -> bool:
        """Compute a round, and return whether this node was active in it.

        loss: computes the loss of the module on a batch of this node. It is called once for each
        gradient: not at all in a round in which this node is inactive, and several times by
        algorithms with local steps.
        """
        self._loss = loss
        self.round, tokens, state = next(self._rounds)
        self._take(tokens, state)
        if self._folder and self.round % self._every == 0:
            self._save(state)
        return len(tokens) > 0

    def average(self) -> None:
        """Set the parameters of every node's module to the mean over the active nodes. All
        processes must call it after the same round."""
        processes = self._nodes.process[self._nodes.holders(max(self.round - 1, 0))]
        if self.wire.rank and len(self._tokens):
            send(self.wire, 0, UP, self._state["x"])
        mean = torch.empty_like(self.start)
        if not self.wire.rank:
            rows = mean.repeat(len(processes), 1)
            for process in np.unique(processes).tolist():
                theirs = torch.from_numpy(processes == process)
                like = rows[theirs]
                rows[theirs] = self._received(process, like) if process else self._state["x"]
            mean, _ = tk.consensus(rows)
        self._load(self._from_first(mean))

    def close(self) -> None:
        """Wait until all messages have arrived. Call it at the end of a script."""
        self._rounds.close()
        if isinstance(self.wire, TorchWire):
            self.wire.drain()

    def flat(self) -> Tensor:
        """Return the module's parameters as one vector, (P,)."""
        return torch.cat([p.detach().reshape(-1) for p in self._params])

    def _parts(self, x: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield each parameter with its part of a vector, (P,)."""
        parts = torch.split(x, [p.numel() for p in self._params])
        for p, part in zip(self._params, parts, strict=True):
            yield p, part.view_as(p)

    def _load(self, x: Tensor) -> None:
        """Write a vector into the module's parameters."""
        with torch.no_grad():
            for p, part in self._parts(x):
                p.copy_(part)

    def _take(self, tokens: NDArray[np.int64], state: dict[str, Tensor]) -> None:
        self._tokens, self._state = tokens, state
        if len(tokens):
            self._load(state["x"][0])

    def gradient(self, x: Tensor) -> Tensor:
        """Return the gradient of the loss at x. x: (1, P)."""
        self._load(x[0])
        self.module.zero_grad()
        with torch.enable_grad():
            loss = self._loss()
            loss.backward()  # type: ignore[no-untyped-call]
        self.loss = float(loss.detach())
        parts = [torch.zeros_like(p) if p.grad is None else p.grad for p in self._params]
        return torch.cat([g.reshape(-1) for g in parts])[None]

    def _own_step(self, x: Tensor, gradient: Tensor) -> Tensor:
        """Take a step of the user's optimiser."""
        assert self.optimizer is not None
        self._load(x[0])
        for p, part in self._parts(gradient[0]):
            p.grad = part.clone()
        self.optimizer.step()
        return self.flat()[None]

    def _received(self, source: int, like: Tensor, tag: int = UP) -> Tensor:
        (received,) = expect(self.wire, source, tag, like)()
        return received

    def _from_first(self, x: Tensor) -> Tensor:
        """Return x of process 0 in every process; elsewhere only the dtype and shape of x count."""
        if self.wire.rank:
            return self._received(0, x, DOWN)
        for other in range(1, self.wire.size):
            send(self.wire, other, DOWN, x)
        return x

    # Checkpoints

    def _paths(self) -> dict[int, Path]:
        """Return the checkpoints of this process by round, the latest first."""
        assert self._folder is not None
        paths = self._folder.glob(f"node{self.wire.rank}-*.pt")
        numbers = ((path.stem.partition("-")[2], path) for path in paths)
        found = {int(number): path for number, path in numbers if number.isdecimal()}
        return dict(sorted(found.items(), reverse=True))

    def _save(self, state: dict[str, Tensor]) -> None:
        assert self._folder is not None
        content = io.BytesIO()
        checkpoint = {
            "format": FORMAT,
            "settings": self._settings,
            "state": state,
            "module": self.module.state_dict(),
            "optimizer": self.optimizer.state_dict() if self.optimizer else None,
        }
        torch.save(checkpoint, content)
        path = self._folder / f"node{self.wire.rank}-{self.round}.pt"
        write_atomically(path, content.getvalue())
        for old in list(self._paths().values())[KEPT:]:
            with contextlib.suppress(OSError):
                old.unlink()

    def _restore(self) -> dict[str, Tensor] | None:
        """Restore and return the state of the last round that all processes have saved, if any."""
        paths = self._paths()
        mine = torch.tensor([*paths, *[0] * KEPT][:KEPT])
        if self.wire.rank:
            send(self.wire, 0, UP, mine)
        else:
            common = set(mine.tolist())
            for other in range(1, self.wire.size):
                common &= set(self._received(other, mine).tolist())
            mine[0] = max(common, default=0)
        self.round = int(self._from_first(mine)[0])
        if not self.round:
            return None
        checkpoint = torch.load(paths[self.round], weights_only=True)
        if checkpoint["settings"] != self._settings:
            raise UserError(
                f"{paths[self.round]} belongs to another algorithm, other settings or another "
                "number of nodes: remove it, or choose another folder"
            )
        self.module.load_state_dict(checkpoint["module"])
        if self.optimizer:
            self.optimizer.load_state_dict(checkpoint["optimizer"])
        state: dict[str, Tensor] = checkpoint["state"]
        if "format" not in checkpoint:
            return upgrade_state(self._nodes.spec.algorithm["name"], state)
        return state


def _check(params: Sequence[Tensor]) -> None:
    if not params:
        raise UserError("the module has no parameters to train: set requires_grad for some")
    for p in params:
        if p.dtype != torch.float32 or p.device.type != "cpu":
            raise UserError(
                f"the parameters of a node must be float32 on the CPU, got {p.dtype} on "
                f"{p.device}: convert the module first"
            )


def _join(settings: dict[str, Any], patience: float) -> Wire:
    world = World.of_environment()
    if world is None:
        raise UserError(
            "tb.Node needs several processes: start the script with torchrun, as in `torchrun "
            "--nproc-per-node=4 script.py`"
        )
    world, store = world.open(patience)
    return world.join(store, repr(sorted(settings.items())), patience)[0]


def _run(
    size: int, optimizer: torch.optim.Optimizer | None, settings: dict[str, Any], problem: Any
) -> Run:
    for key in ("nodes", "problem", "rounds"):
        if key in settings:
            raise UserError(f"{key} follows from the processes and from your loop: remove it")
    if optimizer is None and "lr" not in settings:
        raise UserError(
            "a node needs an optimizer of torch, or lr for the algorithm's own steps: pass one "
            "of them"
        )
    own = {"lr", "momentum", "optimizer", "schedule", "weight_decay"}
    if optimizer is not None and (twice := settings.keys() & own):
        raise UserError(f"your optimizer already has {', '.join(sorted(twice))}: remove it")
    # the module takes the place of the problem, which the settings must name
    named: dict[str, Any] = {"algorithm": "dsgd", "lr": 0.0, "problem": "quadratic"} | settings
    run = RunSpec(nodes=size, rounds=ENDLESS, eval_every=ENDLESS, **named).resolve()
    if optimizer is not None and not run.algorithm.optimizers:
        raise UserError(
            f"algorithm '{run.spec.algorithm['name']}' makes its own steps: pass lr instead of an "
            "optimizer"
        )
    return replace(run, problem=problem)


class _OwnLoss(FleetProblem):
    """The loss of a node's module, in place of a problem and its functions."""

    in_order = False

    def __init__(self, node: Node) -> None:
        self._node, self.n_params = node, node.flat().numel()

    def fleet(self, *_: object) -> FleetProblem:
        return self

    def drawn(self) -> int:
        return 0

    def initial(self, seed: int) -> Tensor:
        return self._node.start

    def draw(self, member: int, block: int, holders: NDArray[np.int64]) -> NDArray[np.int8]:
        return np.zeros((*holders.shape, 1), dtype=np.int8)

    def gradient(self, x: Tensor, node: Tensor, data: Tensor) -> Tensor:
        return self._node.gradient(x)

    def evaluate(self, x: Tensor, mean: Tensor, run: Tensor, world: Tensor) -> dict[str, Tensor]:
        raise NotImplementedError("evaluate the module in your own loop")
