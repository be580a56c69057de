"""Notes the calls that an algorithm's step makes of `r`, and how they depend on each other."""

from __future__ import annotations

import contextlib
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from types import CodeType
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.overrides import TorchFunctionMode

from teleport_bench.algorithms import Algorithm, Round, State
from teleport_bench.algorithms.base import Neighbours
from teleport_bench.core.layers import Layers
from teleport_bench.costs.dry_run import DryRound

MAX_OPERATIONS = 100_000
"""A rehearsed step is stopped after so many operations: on made-up values, a loop may never end."""

READS_VALUES = frozenset(
    {
        *("__array__", "__bool__", "__complex__", "__contains__", "__dlpack__", "__float__"),
        *("__index__", "__int__", "allclose", "equal", "is_nonzero", "item", "numpy", "tolist"),
        # the shapes of their results depend on values
        *("argwhere", "masked_select", "nonzero", "unique", "unique_consecutive"),
    }
)
"""The functions of torch through which the values of a tensor reach Python."""

CUTS = frozenset({"chunk", "narrow", "split", "split_with_sizes", "tensor_split", "unfold"})
"""Like a slice, these functions may return all columns of a short vector, but not of a long one."""


Place = tuple[CodeType, int]
"""Where code calls a function of torch: the calling function, and the offset of the instruction."""


class Gossip(NamedTuple):
    """One call of `Round.mix`, `sgd_mix`, `differences`, `neighbours` or `mean`."""

    along: str | None
    """The name of its matrix in `Algorithm.relays`; None for the mixing matrix W."""

    size: int
    """The bytes of one message."""

    compressed: bool
    """Whether the messages are compressed."""

    differences: bool = False
    """Whether it is a call of `Round.differences`."""

    phase: int | None = 0
    """Its phase of the round, from 0: later than that of every message on which its content
    depends. None if its matrix has no links, so that nothing is sent.
    """

    width: int | None = None
    """The number of values in a message; None for as many as the model has parameters."""

    is_mean: bool = False
    """Whether it is a call of `Round.mean`, which does not use the graph."""

    compression: int = 0
    """If it is compressed: by which of the round's calls of `Round.compress`, from 0."""

    senders: str | None = None
    """If only some models are sent: a bit for each, as hex digits. Missing bits are 0."""

    def sending(self, n_models: int) -> NDArray[np.bool_]:
        """Return whether each model is sent, (models,)."""
        if self.senders is None:
            return np.ones(n_models, dtype=bool)
        packed = bytes.fromhex(self.senders).ljust(n_models // 8 + 1, b"\0")
        return np.unpackbits(np.frombuffer(packed, np.uint8), count=n_models).astype(bool)


def as_bits(senders: NDArray[np.bool_]) -> str:
    """Return `Gossip.senders`, given whether each model is sent."""
    return np.packbits(senders).tobytes().hex()


class RoundCalls(NamedTuple):
    """The calls of one round that cost something."""

    gossips: tuple[Gossip, ...]
    """The gossips, in the order of the calls."""

    gradients: tuple[int, ...]
    """A node's gradients before each phase of messages, and then those after the last phase."""

    batches: int
    """The number of distinct batches of the gradients and losses."""

    added_tensors: int = 0
    """The tensors that earlier steps have added to the state. They move with their model."""

    losses: tuple[int, ...] = ()
    """A node's calls of `Round.loss`, listed as its gradients are; empty if there is none."""

    extra_state: int = 0
    """The bytes by which the tensors of a moving state differ from as many parameter vectors."""

    @property
    def phases(self) -> list[list[Gossip]]:
        """The gossips of each phase."""
        numbers = range(len(self.gradients) - 1)
        return [[gossip for gossip in self.gossips if gossip.phase == i] for i in numbers]


@dataclass(frozen=True)
class MessageSizes:
    """The sizes in bytes of what an algorithm sends."""

    vector: int
    """A vector of parameters."""

    compressed: int
    """The result of `Round.compress`."""

    declared: int | None = None
    """All that a node sends to one neighbour in a round, if the algorithm overrides `message`."""

    without_links: frozenset[str] = frozenset()
    """The names of the matrices in `Algorithm.relays` that only scale a node's own vector."""

    value: int = 4
    """One uncompressed value."""

    compressed_part: Callable[[int], int] | None = None
    """The result of `Round.compress` for another number of values than the model's."""

    measures_state: bool = False
    """Whether models move, and the algorithm does not declare which tensors move with them."""

    def of_message(self, width: int | None, *, compressed: bool) -> int:
        """Return the bytes of so many values, or with None of a whole vector."""
        if width is None:
            return self.compressed if compressed else self.vector
        if compressed and self.compressed_part:
            return int(self.compressed_part(width))
        return self.value * width

    def of_round(self, gossips: Sequence[Gossip]) -> tuple[Gossip, ...]:
        """Divide the declared size, if there is one, among a round's gossips along W."""
        along_w = [i for i, gossip in enumerate(gossips) if gossip.along is None]
        along_w = [i for i in along_w if not gossips[i].is_mean] or along_w
        sized = list(gossips)
        if self.declared is not None:
            for position, i in enumerate(along_w):
                sized[i] = sized[i]._replace(size=(self.declared + position) // len(along_w))
        return tuple(sized)


class EndlessStepError(Exception):
    """A rehearsed step has exceeded `MAX_OPERATIONS`."""


class Dependence(TorchFunctionMode):
    """Follows for each tensor of a step how many phases of messages its content has waited for.

    Args:
        limit: The number of operations after which `EndlessStepError` is raised, or None.

    Attributes:
        read_values: Whether the values of a tensor have reached Python, where they may decide which
            calls follow.
        has_cut: Whether a part of a tensor has been taken.
        places: Where the step has called functions of torch.
    """

    def __init__(self, limit: int | None) -> None:
        super().__init__()
        self.read_values = False
        self.has_cut = False
        self.places: set[Place] = set()
        self._operations_left = limit
        self._depth_by_memory: dict[int, int] = {}  # views share the entry of their base
        self._least_depth = 0  # anything may depend on a value that Python has read
        self._is_paused = False

    def depth(self, values: object) -> int:
        """Return the phases that all tensors in a nested list or dict have waited for."""
        depths = (self._depth_by_memory.get(address_of(x), 0) for x in tensors_in(values))
        return max(self._least_depth, *depths, 0)

    def mark(self, values: object, depth: int) -> None:
        """Note that the tensors in a nested list or dict have waited for so many phases."""
        for x in tensors_in(values):
            self._depth_by_memory[address_of(x)] = depth

    @contextlib.contextmanager
    def operation(self) -> Iterator[None]:
        """Count one operation of the step, and ignore the calls of torch of which it consists."""
        if self._operations_left is not None:
            self._operations_left -= 1
            if self._operations_left < 0:
                raise EndlessStepError
        self._is_paused = True
        try:
            yield
        finally:
            self._is_paused = False

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: object,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        kwargs = kwargs or {}
        if self._is_paused:
            return func(*args, **kwargs)
        name = getattr(func, "__name__", "")
        self.places.add(_calling_place())
        with self.operation():
            depth = self.depth([args, kwargs])
            indices = args[1] if name == "__getitem__" else ()
            indices = indices if isinstance(indices, tuple) else (indices,)
            self.has_cut |= name in CUTS or bool(_bounds(indices))
            if name in READS_VALUES or _selects_by_values(indices):
                self.read_values = True
                self._least_depth = depth
            result = func(*args, **kwargs)
            self.mark(args[0] if name == "__setitem__" else result, depth)
        return result


def _selects_by_values(indices: Sequence[Any]) -> bool:
    """Tell whether the values of some indices decide the shape of what they select."""
    has_mask = any(x.dtype == torch.bool for x in tensors_in(indices))
    return has_mask or any(isinstance(bound, Tensor) for bound in _bounds(indices))


def _bounds(indices: Sequence[Any]) -> list[object]:
    """Return the starts, ends and steps that the slices among some indices have."""
    slices = (index for index in indices if isinstance(index, slice))
    return [bound for s in slices for bound in (s.start, s.stop, s.step) if bound is not None]


def _calling_place() -> Place:
    """Return the place outside of torch that has called the present `__torch_function__`."""
    frame = sys._getframe(2)
    while frame.f_back and str(frame.f_globals.get("__name__")).startswith("torch."):
        frame = frame.f_back
    return frame.f_code, frame.f_lasti


def tensors_in(values: object) -> Iterator[Tensor]:
    """Yield the tensors in nested lists, tuples and dicts."""
    if isinstance(values, Tensor):
        yield values
    elif isinstance(values, list | tuple | dict):
        for value in values.values() if isinstance(values, dict) else values:
            yield from tensors_in(value)


def address_of(x: Tensor) -> int:
    """Return a number that is equal for tensors that share their memory."""
    try:
        return x.untyped_storage().data_ptr()
    except (NotImplementedError, RuntimeError):  # such as a sparse tensor
        return id(x)


class WatchedRound:
    """Passes the calls of one step on to a round, and notes those that cost something.

    Args:
        inner: The round that computes the results: an engine's, or a `DryRound`.
        sizes: The sizes of messages.
        limit: The number of operations after which the step is stopped, or None.
    """

    def __init__(self, inner: Any, sizes: MessageSizes, limit: int | None = None) -> None:
        self._inner = inner
        self._sizes = sizes
        self.dependence = Dependence(limit)
        self._gossips: list[Gossip] = []
        self._gradients: Counter[int] = Counter()  # by the phases that they wait for
        self._losses: Counter[int] = Counter()
        self._batches: set[int] = set()
        self._n_compressions = 0
        self._n_params = 0
        self._extra_state = 0
        self.picks_messages = False
        """Whether the step has used `senders` or `neighbours`, whose costs only a run can tell."""
        self.read_layers = False
        """Whether the step has read `layers`, which a rehearsal only knows if it has the data."""
        self.used: set[str] = set()
        """The members of `r` that the step has used, and "momentum" if it has given a buffer."""

    def step(self, algorithm: Algorithm, state: State) -> State:
        """Let the algorithm take its step on this round, and return the new state."""
        self._n_params = state["x"].shape[1]
        if self._sizes.measures_state:
            self._measure(state)
        with self.dependence:
            return algorithm.step(state, cast(Round, self))

    def _measure(self, state: State) -> None:
        """Note the size of the tensors in a state that are unlike the parameters."""
        x = state["x"]
        for name, tensor in state.items():
            if name != "momentum" and (tensor.shape, tensor.dtype) != (x.shape, x.dtype):
                count = tensor.numel() // (len(x) if tensor.shape[:1] == x.shape[:1] else 1)
                size = self._sizes.value if tensor.dtype == x.dtype else tensor.itemsize
                self._extra_state += count * size - self._sizes.vector

    def calls(self, added_tensors: int) -> RoundCalls:
        """Return the calls so far, of a step whose state had so many more tensors than at first."""
        phases = [gossip.phase + 1 for gossip in self._gossips if gossip.phase is not None]
        gradients = tuple(self._gradients[i] for i in range(max(phases, default=0) + 1))
        gossips = self._sizes.of_round(self._gossips)
        losses = tuple(self._losses[i] for i in range(len(gradients))) if self._losses else ()
        return RoundCalls(
            gossips, gradients, len(self._batches), added_tensors, losses, self._extra_state
        )

    @property
    def depends_on_width(self) -> bool:
        """Whether the sizes of messages may be others for another number of parameters."""
        if self._extra_state or not self._gossips:
            return bool(self._extra_state)
        return self.dependence.has_cut or any(g.width is not None for g in self._gossips)

    @property
    def layers(self) -> Layers:
        self.read_layers = True
        with self.dependence.operation():
            return cast(Layers, self._inner.layers)

    def __getattr__(self, name: str) -> Any:
        """Return a property of the round, or one of its methods that cost nothing."""
        member = getattr(self._inner, name)
        self.used.add(name)
        if not callable(member):
            return member
        return lambda *args, **kwargs: self._call(name, *args, **kwargs)[0]

    def _call(self, name: str, /, *args: Any, **kwargs: Any) -> tuple[Any, int]:
        """Call a method of the round; return its result, and the phases that it has waited for."""
        self.used.add(name)
        if name in ("sgd_step", "sgd_mix") and args[2] is not None:
            self.used.add("momentum")
        with self.dependence.operation():
            depth = self.dependence.depth([args, kwargs])
            result = getattr(self._inner, name)(*args, **kwargs)
            self.dependence.mark(result, depth)
        return result, depth

    def _mark(self, x: Tensor | None, depth: int) -> None:
        with self.dependence.operation():
            self.dependence.mark(x, depth)

    def gradient(self, x: Tensor, step: int = 0) -> Tensor:
        gradient, depth = self._call("gradient", x, step)
        self._gradients[depth] += 1
        with self.dependence.operation():
            self._batches.add(int(step))
        return cast(Tensor, gradient)

    def loss(self, x: Tensor, step: int = 0) -> Tensor:
        loss, depth = self._call("loss", x, step)
        self._losses[depth] += 1
        with self.dependence.operation():
            self._batches.add(int(step))
        return cast(Tensor, loss)

    def compress(self, x: Tensor) -> Tensor:
        compressed, _ = self._call("compress", x)
        with self.dependence.operation():
            compressed = compressed.view_as(compressed)  # a compressor may return x itself
        compressed.compression = self._n_compressions
        self._n_compressions += 1
        return cast(Tensor, compressed)

    def sgd_step(self, x: Tensor, grad: Tensor, momentum: Tensor | None) -> Tensor:
        stepped, depth = self._call("sgd_step", x, grad, momentum)
        self._mark(momentum, depth)
        return cast(Tensor, stepped)

    def sgd_mix(
        self, x: Tensor, grad: Tensor, momentum: Tensor | None, *, along: str | None = None
    ) -> Tensor:
        mixed, depth = self._call("sgd_mix", x, grad, momentum, along=along)
        self._mark(momentum, depth)
        return self._note_gossip(None, mixed, depth, along)

    def mix(
        self,
        x: Tensor,
        direction: Tensor | None = None,
        *,
        along: str | None = None,
        senders: Tensor | None = None,
    ) -> Tensor:
        mixed, depth = self._call("mix", x, direction, along=along, senders=senders)
        sent = x if direction is None else None
        return self._note_gossip(sent, mixed, depth, along, senders=self._as_bits(senders))

    def differences(
        self, x: Tensor, *, along: str | None = None, senders: Tensor | None = None
    ) -> Tensor:
        mixed, depth = self._call("differences", x, along=along, senders=senders)
        bits = self._as_bits(senders)
        return self._note_gossip(x, mixed, depth, along, differences=True, senders=bits)

    def neighbours(
        self, x: Tensor, *, along: str | None = None, senders: Tensor | None = None
    ) -> Neighbours:
        received, depth = self._call("neighbours", x, along=along, senders=senders)
        self.picks_messages = True
        self._note_gossip(x, received.values, depth, along, senders=self._as_bits(senders))
        with self.dependence.operation():
            self.dependence.mark(received, self.dependence.depth(received.values))
        return cast(Neighbours, received)

    def _as_bits(self, senders: Tensor | None) -> str | None:
        """Return the argument `senders` as a `Gossip` has it."""
        if senders is None:
            return None
        self.picks_messages = True
        if isinstance(self._inner, DryRound):
            return None if self._inner.everyone_sends else ""
        with self.dependence.operation():
            return as_bits(senders.cpu().numpy())

    def mean(self, x: Tensor) -> Tensor:
        mean, depth = self._call("mean", x)
        return self._note_gossip(x, mean, depth, None, is_mean=True)

    def _note_gossip(
        self, sent: Tensor | None, result: Tensor, depth: int, along: str | None, **kind: Any
    ) -> Tensor:
        """Note a gossip whose content has waited for `depth` phases, and return its result.

        `sent` is the step's tensor if that is sent as it is, and `kind` has fields of `Gossip`.
        """
        with self.dependence.operation():
            width = None if result.shape[-1] == self._n_params else result.shape[-1]
        compressed = hasattr(sent, "compression")
        sends = along not in self._sizes.without_links
        gossip = Gossip(
            along,
            self._sizes.of_message(width, compressed=compressed),
            compressed,
            phase=depth if sends else None,
            width=width,
            compression=getattr(sent, "compression", 0),
            **kind,
        )
        self._gossips.append(gossip)
        self._mark(result, depth + sends)
        return result
