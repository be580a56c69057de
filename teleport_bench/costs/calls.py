"""Notes the calls that an algorithm's step makes of `r`, and how they depend on each other."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, cast

from torch import Tensor
from torch.overrides import TorchFunctionMode

from teleport_bench.algorithms import Algorithm, Round, State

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


class Gossip(NamedTuple):
    """One call of `Round.mix`, `sgd_mix` or `differences`."""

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


class RoundCalls(NamedTuple):
    """The calls of one round that cost something."""

    gossips: tuple[Gossip, ...]
    """The gossips, in the order of the calls."""

    gradients: tuple[int, ...]
    """A node's gradients before each phase of messages, and then those after the last phase."""

    batches: int
    """The number of distinct batches of these gradients."""

    added_tensors: int = 0
    """The tensors that earlier steps have added to the state. They move with their model."""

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

    def of_round(self, gossips: Sequence[Gossip]) -> tuple[Gossip, ...]:
        """Divide the declared size, if there is one, among a round's gossips along W."""
        along_w = [i for i, gossip in enumerate(gossips) if gossip.along is None]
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
    """

    def __init__(self, limit: int | None) -> None:
        super().__init__()
        self.read_values = False
        self._operations_left = limit
        self._depth_by_memory: dict[int, int] = {}  # views share the entry of their base
        self._least_depth = 0  # anything may depend on a value that Python has read
        self._is_paused = False

    def depth(self, values: object) -> int:
        """Return the phases that all tensors in a nested list or dict have waited for."""
        depths = (self._depth_by_memory.get(_address(x), 0) for x in _tensors_in(values))
        return max(self._least_depth, *depths, 0)

    def mark(self, values: object, depth: int) -> None:
        """Note that the tensors in a nested list or dict have waited for so many phases."""
        for x in _tensors_in(values):
            self._depth_by_memory[_address(x)] = depth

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
        with self.operation():
            depth = self.depth([args, kwargs])
            if name in READS_VALUES:
                self.read_values = True
                self._least_depth = depth
            result = func(*args, **kwargs)
            self.mark(args[0] if name == "__setitem__" else result, depth)
        return result


def _tensors_in(values: object) -> Iterator[Tensor]:
    """Yield the tensors in nested lists, tuples and dicts."""
    if isinstance(values, Tensor):
        yield values
    elif isinstance(values, list | tuple | dict):
        for value in values.values() if isinstance(values, dict) else values:
            yield from _tensors_in(value)


def _address(x: Tensor) -> int:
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
        self._batches: set[int] = set()

    def step(self, algorithm: Algorithm, state: State) -> State:
        """Let the algorithm take its step on this round, and return the new state."""
        with self.dependence:
            return algorithm.step(state, cast(Round, self))

    def calls(self, added_tensors: int) -> RoundCalls:
        """Return the calls so far, of a step whose state had so many more tensors than at first."""
        phases = [gossip.phase + 1 for gossip in self._gossips if gossip.phase is not None]
        gradients = tuple(self._gradients[i] for i in range(max(phases, default=0) + 1))
        gossips = self._sizes.of_round(self._gossips)
        return RoundCalls(gossips, gradients, len(self._batches), added_tensors)

    def __getattr__(self, name: str) -> Any:
        """Return a property of the round, or one of its methods that cost nothing."""
        member = getattr(self._inner, name)
        if not callable(member):
            return member
        return lambda *args, **kwargs: self._call(name, *args, **kwargs)[0]

    def _call(self, name: str, /, *args: Any, **kwargs: Any) -> tuple[Any, int]:
        """Call a method of the round; return its result, and the phases that it has waited for."""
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

    def compress(self, x: Tensor) -> Tensor:
        compressed, _ = self._call("compress", x)
        with self.dependence.operation():
            compressed = compressed.view_as(compressed)  # a compressor may return x itself
        compressed.is_compressed = True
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
        return self._note_gossip(mixed, depth, along, compressed=False)

    def mix(
        self, x: Tensor, direction: Tensor | None = None, *, along: str | None = None
    ) -> Tensor:
        mixed, depth = self._call("mix", x, direction, along=along)
        compressed = direction is None and hasattr(x, "is_compressed")
        return self._note_gossip(mixed, depth, along, compressed=compressed)

    def differences(self, x: Tensor, *, along: str | None = None) -> Tensor:
        mixed, depth = self._call("differences", x, along=along)
        compressed = hasattr(x, "is_compressed")
        return self._note_gossip(mixed, depth, along, compressed=compressed, differences=True)

    def _note_gossip(
        self,
        result: Tensor,
        depth: int,
        along: str | None,
        *,
        compressed: bool,
        differences: bool = False,
    ) -> Tensor:
        """Note a gossip whose content has waited for `depth` phases, and return its result."""
        size = self._sizes.compressed if compressed else self._sizes.vector
        sends = along not in self._sizes.without_links
        self._gossips.append(Gossip(along, size, compressed, differences, depth if sends else None))
        self._mark(result, depth + sends)
        return result
