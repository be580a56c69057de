"""Keeps track of what the content of each tensor of a step is computed from."""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from torch import Tensor

from teleport_bench.algorithms import State
from teleport_bench.steps.flow import END, Flow, Job, JobKind, Needs, Part

Columns = tuple[int, int]
"""The first column of a range, and the one after its last."""

ALL: Columns = (0, END)


@dataclass
class Content:
    """What is known about the memory that a tensor shares with its views."""

    memory: weakref.ref[object]
    width: int
    """The length of its rows; 0 unless it is a contiguous matrix."""
    phases: int = 0
    """The phases of messages that any part of it has waited for."""
    sources: dict[Columns, int] = field(default_factory=dict)
    """For ranges of its columns, which may overlap: a bit for each of their sources."""
    n_changes: int = 0
    """How often it has been changed in place."""

    def columns_of(self, x: Tensor) -> Columns | None:
        """Return the columns that a view has; None if it is no range of them."""
        if not self.width or x.stride() != (self.width, 1):
            return None
        start = int(x.storage_offset()) % self.width
        stop = start + x.shape[1]
        if stop > self.width:
            return None
        return start, (END if stop == self.width else stop)


class Dependence:
    """The sources of the tensors of one step: the round's jobs, and parts of the earlier state.

    A set of sources is an integer with a bit for each, and includes the sources of its jobs. The
    lowest bits stand for the tensors of the state, each in whichever columns have that bit. So a
    copy of the state keeps its columns apart.

    Args:
        state: The state before the step.
    """

    def __init__(self, state: State) -> None:
        self._names = list(state)
        self._contents: dict[int, Content] = {}
        self._jobs: list[Job] = []
        self._bits: dict[int | Part, int] = {}
        """For each source, its own bit together with those of all that it needs."""
        self._sources: list[int | Part] = []
        """The source of each bit above those of the state."""
        self._phases_in_python = 0  # anything may depend on a value that Python has read
        self._sources_in_python = 0
        for i, x in enumerate(state.values()):
            self.add(x, 1 << i)

    def content(self, x: Tensor) -> Content:
        """Return what is known about the memory of a tensor."""
        memory = memory_of(x)
        content = self._contents.get(id(memory))
        if content is None or content.memory() is not memory:
            is_matrix = memory is not x and x.ndim == 2 and not x.is_nested and x.is_contiguous()
            content = Content(weakref.ref(memory), x.shape[1] if is_matrix else 0)
            self._contents[id(memory)] = content
        return content

    def phases(self, tensors: Iterable[Tensor]) -> int:
        """Return the phases of messages that some tensors have waited for."""
        return max([self._phases_in_python, *(self.content(x).phases for x in tensors)])

    def sources(self, tensors: Iterable[Tensor]) -> int:
        """Return the sources of some tensors."""
        bits = self._sources_in_python
        for x in tensors:
            content = self.content(x)
            start, stop = content.columns_of(x) or ALL
            for (first, end), of_range in content.sources.items():
                if first < stop and start < end:
                    bits |= self._with_parts(of_range, max(first, start), min(end, stop))
        return bits

    def add(self, x: Tensor, sources: int, columns: Columns | None = None) -> None:
        """Add sources to a tensor, or to some columns of its memory."""
        content = self.content(x)
        columns = columns or content.columns_of(x) or ALL
        content.sources[columns] = content.sources.get(columns, 0) | sources

    def derive(self, result: Tensor, inputs: Sequence[Tensor], *, by_column: bool = False) -> None:
        """Note that a tensor is computed from others, unless it is only a view of one."""
        content = self.content(result)
        content.phases = self.phases(inputs)
        if any(self.content(x) is content for x in inputs):
            return
        for x in inputs:
            of_input = self.content(x)
            is_whole = by_column and of_input.columns_of(x) == content.columns_of(result) == ALL
            if is_whole and of_input.width == content.width:
                for columns, sources in of_input.sources.items():
                    self.add(result, sources, columns)
            else:
                self.add(result, self.sources([x]))

    def change(self, x: Tensor, inputs: Sequence[Tensor]) -> None:
        """Note that a tensor has been changed in place, with values from others."""
        content = self.content(x)
        content.phases = self.phases([x, *inputs])
        content.n_changes += 1
        self.add(x, self.sources(inputs))

    def read_in_python(self, tensors: Sequence[Tensor]) -> None:
        """Note that the values of some tensors may influence all that follows."""
        self._phases_in_python = self.phases(tensors)
        self._sources_in_python = self.sources(tensors)

    def add_job(self, kind: JobKind, number: int, inputs: Sequence[Tensor]) -> int:
        """Append a job, and return the sources of its result."""
        sources = self.sources(inputs)
        self._jobs.append(Job(kind, number, self._needs(sources)))
        return self._bits_of(len(self._jobs) - 1, sources)

    def flow(self, state: State) -> Flow:
        """Return the jobs so far, given the state after the step."""
        parts = []
        for name, x in state.items():
            content = self.content(x)
            is_whole = content.columns_of(x) == ALL and content.sources
            for columns, bits in (
                content.sources if is_whole else {ALL: self.sources([x])}
            ).items():
                sources = self._with_parts(bits, *columns) | self._sources_in_python
                parts.append((Part(str(name), *columns), self._needs(sources)))
        return Flow(tuple(self._jobs), tuple(parts)).with_joined_steps()

    def _bits_of(self, source: int | Part, needed: int = 0) -> int:
        """Return the bits of a source, which gets the next free one if it is new."""
        if source not in self._bits:
            self._bits[source] = needed | 1 << (len(self._names) + len(self._sources))
            self._sources.append(source)
        return self._bits[source]

    def _with_parts(self, bits: int, start: int, stop: int) -> int:
        """Replace the bits of the state's tensors by those of some of their columns."""
        while i := (bits % (1 << len(self._names))).bit_length():
            bits ^= 1 << (i - 1)
            bits |= self._bits_of(Part(str(self._names[i - 1]), start, stop))
        return bits

    def _needs(self, bits: int) -> Needs:
        """List sources, without those that another of them needs."""
        needs = []
        while bits:
            needs.append(self._sources[bits.bit_length() - 1 - len(self._names)])
            bits &= ~self._bits[needs[-1]]
        return tuple(reversed(needs))


def tensors_in(values: object) -> Iterator[Tensor]:
    """Yield the tensors in nested lists, tuples and dicts."""
    if isinstance(values, Tensor):
        yield values
    elif isinstance(values, list | tuple | dict):
        for value in values.values() if isinstance(values, dict) else values:
            yield from tensors_in(value)


def memory_of(x: Tensor) -> object:
    """Return an object that a tensor has in common with its views."""
    try:
        return x.untyped_storage()
    except NotImplementedError, RuntimeError:  # such as a sparse tensor
        return x
