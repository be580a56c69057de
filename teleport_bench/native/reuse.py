"""Lets the calls of a recorded round write their results over tensors that are no longer needed.

While a step runs, Python keeps its old state and its variables alive, so each result takes another
buffer: gradient tracking goes through ten. Once the step has ended, it is known which call reads a
tensor last. Five buffers are then enough, and most results are written to memory that has just
been read, and so is in the cache.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from torch import Tensor

from teleport_bench.native.calls import Call
from teleport_bench.native.tape import Buffers

LARGE = 2**16
"""Buffers with fewer numbers than this stay in a core's cache anyway."""


@dataclass(frozen=True)
class Operation:
    """A call of the library with its tensors, so that it can be prepared again for others."""

    prepare: Callable[..., Call]
    """Returns the call, given the inputs and then the output, if there is one."""
    inputs: tuple[Tensor, ...]
    """The tensors that it reads, or changes in place."""
    out: Tensor | None
    n_overwritable: int
    """The output may be one of the first so many inputs."""


def in_fewer_buffers(
    operations: Sequence[Operation],
    before: Mapping[str, int],
    after: Mapping[str, int],
    buffers: Buffers,
) -> tuple[list[Call], dict[str, int]] | None:
    """Prepare the calls of a round again, such that they need as few buffers as possible.

    Args:
        operations: The operations of the round, which has been executed.
        before: The addresses of the state before the round.
        after: Its addresses after the round.
        buffers: The pool of all these tensors.

    Returns:
        Calls with the same results, and the addresses at which they leave the state. None if that
        would gain nothing.
    """
    if buffers.shape[0] * buffers.shape[1] < LARGE:
        return None
    written = [op.out.data_ptr() for op in operations if op.out is not None]
    tensors = buffers.aliases({*before.values(), *written})
    needed = _needed_before(operations, set(after.values()))
    # for the address that a tensor had in the executed round, the one that it has now
    moved = {address: address for address in before.values() if address in needed[0]}
    # the last is taken first: it is the most recently used, or else the first of the pool
    free = [address for address in reversed(tensors) if address not in moved]
    used = set(moved)
    arguments: list[list[Tensor]] = []
    for operation, later in zip(operations, needed[1:], strict=True):
        read = [x.data_ptr() for x in operation.inputs]
        pairs = zip(read, operation.inputs, strict=True)
        arguments.append([tensors[moved[at]] if at in moved else x for at, x in pairs])
        out = None if operation.out is None else operation.out.data_ptr()
        ended = [at for at in moved if at not in later or at == out]
        must_stay = read[operation.n_overwritable :]
        free += [moved.pop(at) for at in ended if at not in must_stay]
        freed_afterwards = [moved.pop(at) for at in ended if at in must_stay]
        if out in tensors:
            moved[out] = free.pop()
            used.add(moved[out])
            arguments[-1].append(tensors[moved[out]])
        elif operation.out is not None:  # a result of another width keeps its memory
            arguments[-1].append(operation.out)
        free += freed_afterwards
    if len(used) >= len(tensors):
        return None
    calls = [op.prepare(*each) for op, each in zip(operations, arguments, strict=True)]
    return calls, {name: moved.get(address, address) for name, address in after.items()}


def _needed_before(operations: Sequence[Operation], state: set[int]) -> list[set[int]]:
    """List the addresses whose content is still needed before each operation, and at the end."""
    needed = [state]
    for operation in reversed(operations):
        written = set() if operation.out is None else {operation.out.data_ptr()}
        needed.append((needed[-1] - written) | {x.data_ptr() for x in operation.inputs})
    return needed[::-1]
