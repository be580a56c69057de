"""Finds out whether a user's code treats each row on its own, so that runs can share a tensor.

In a fleet, a step gets the rows of all runs at once, so `y.mean(0)` or `g.norm()` would span runs.
The step is therefore rehearsed several times, with the same values in one row and other values in
the rest. All that it passes to `r` or returns must then be the same in that row.
"""

from __future__ import annotations

import enum
import itertools
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor

from teleport_bench.algorithms import Rate, State
from teleport_bench.core.registry import of_this_package
from teleport_bench.steps.dependence import memory_of, tensors_in
from teleport_bench.steps.dry_run import DryRound, Step, dry_run
from teleport_bench.steps.operations import Result, operation_of
from teleport_bench.steps.per_run import PerRun
from teleport_bench.steps.rehearsal import Seen
from teleport_bench.steps.watch import WatchedRound

CONTRAST = 1e4
"""The other rows are this many times larger or smaller, which a maximum or a clipping notices."""

ADDED_ROWS = 3
"""The rows of another run that one rehearsal puts before the run's own."""

ROUNDING = 1e-3
"""The relative difference that rounding may explain between tensors of different shapes."""


class RowFinding(enum.Enum):
    """Why code cannot be given the rows of several runs at once, in words that follow its name."""

    COUPLES = (
        "lets rows influence each other outside of r, as x.mean(0) or g.norm() do, which is "
        "communication that is not counted: use r.mean(x), r.mix(x), or dim=1 for a node's own row"
    )
    COUNTS = (
        "depends on the number or the order of the rows, as len(x) or a generator of its own do: "
        "use r.n_nodes, r.n_active, r.normal() or r.uniform()"
    )
    VARIES = (
        "gives other results each time, so its runs are not reproducible: take random numbers from "
        "r.normal() or r.uniform(), and keep counters in the state"
    )
    FAILS = "fails on made-up values, so it is unknown whether it treats each row on its own"


class _Values(NamedTuple):
    """The made-up values of one rehearsal."""

    rows: int
    """The number of the run's own rows."""
    kept: int | None = None
    """The only row that has its usual values; None for all."""
    factor: float = 1.0
    """The size of the values in the other rows."""
    added: int = 0
    """The number of further rows before the run's own."""
    is_one_run: bool = False
    """Whether these belong to the same run, as the rows of other processes do."""
    has_logs: bool = True
    """Whether what the step logs is compared too. A log is no communication."""
    past: int = 0
    """The seed of the rounds before `restart`."""
    restart: int | None = None
    """A round that begins with a made-up state, and from which on `past` changes no value."""

    def draw(self, like: Tensor, seed: int) -> Tensor:
        """Return values for a tensor (added + rows, ...); those of a row only depend on `seed`."""
        generator = torch.Generator().manual_seed(seed)
        usual = torch.randn(self.rows, *like.shape[1:], generator=generator)
        values = self.factor * torch.randn(like.shape, generator=generator)
        if self.kept is None:
            values[self.added :] = usual
        else:
            values[self.kept] = usual[self.kept]
        return values

    def draw_shared(self, like: Tensor, seed: int) -> Tensor:
        """Return values that are equal in all rows of a run, such as its step size."""
        values = self._replace(kept=None).draw(like, seed)
        values[0 if self.is_one_run else self.added :] = values[-1].clone()
        return values


class _RecordedRound(WatchedRound):
    """Notes the arguments of each call of `r`, and fills its result with made-up values."""

    def __init__(self, inner: Any, step: Step, values: _Values, seeds: Iterator[int]) -> None:
        super().__init__(inner, step)
        self._values = values
        self._seeds = seeds
        self.arguments: list[object] = []

    def _note(self, name: str, arguments: Mapping[str, Any], result: Any) -> Any:
        if name != "log" or self._values.has_logs:
            self.arguments += [name, *_leaves(arguments, per_run=name == "combine")]
        kind = operation_of(name).result
        given = {id(memory_of(x)) for x in tensors_in(arguments)}
        new = [x for x in tensors_in(result) if id(memory_of(x)) not in given]
        if kind is Result.NEIGHBOURS:
            new = list(result.values)
        new += tensors_in(arguments.get("momentum"))  # it is updated in place
        is_shared = kind is Result.STEP_SIZE or name == "mean" or arguments.get("shared")
        draw = self._values.draw_shared if is_shared else self._values.draw
        for x in new:
            values = draw(x, next(self._seeds))
            x.copy_(values.sigmoid() if kind in (Result.STEP_SIZE, Result.UNIFORM) else values)
        return result


def _leaves(values: object, *, per_run: bool = False) -> Iterator[object]:
    """Yield copies of the tensors in nested lists and dicts, and their numbers and strings.

    A `PerRun` counts as its numbers where it is allowed, which `per_run` tells.
    """
    if isinstance(values, Tensor):
        yield values.detach().to_dense().clone()
    elif isinstance(values, Rate):
        yield from _leaves([values.factor, values.power], per_run=per_run)
    elif isinstance(values, PerRun):
        yield from _leaves(values.values if per_run else ())
    elif isinstance(values, list | tuple | Mapping):
        for value in values.items() if isinstance(values, Mapping) else values:
            yield from _leaves(value, per_run=per_run)
    elif isinstance(values, int | float):
        yield torch.tensor(float(values), dtype=torch.float64)
    elif isinstance(values, str):
        yield values


def _outputs(step: Step, width: int, values: _Values) -> Iterator[list[object]]:
    """Yield what the algorithm's `start` returns, and then all that each step passes on."""
    algorithm = step.build()
    shape = values.added + values.rows, width
    r = DryRound(step, shape)
    seeds = itertools.count()
    arguments: list[object] = []

    def record(state: State) -> State:
        nonlocal seeds
        if r.t == values.restart:
            seeds = itertools.count()
            state = {name: torch.zeros_like(x) for name, x in state.items()}
            state["x"] += values.draw(state["x"], next(seeds))
        elif r.t == 0 and values.past:
            seeds = itertools.count(values.past)
        recorded = _RecordedRound(r, step, values, seeds)
        after = recorded.step(algorithm, state)
        arguments[:] = recorded.arguments
        return after

    x = values.draw(torch.empty(shape), next(seeds)).to(step.dtype)
    for state in dry_run(algorithm, r, record, x):
        yield [*arguments, *_leaves(state)]


def _agree(usual: object, other: object, values: _Values) -> bool:
    """Whether an output of a rehearsal with these values is the usual one in the unchanged rows."""
    if not isinstance(usual, Tensor) or not isinstance(other, Tensor):
        return type(usual) is type(other) and usual == other
    if usual.ndim != other.ndim:
        return False
    for dim, size in enumerate(usual.shape):
        if values.added and other.shape[dim] == size + values.added:
            other = other.narrow(dim, values.added, size)
    if usual.shape != other.shape:
        return False
    if values.kept is not None and values.rows in usual.shape:
        dim = usual.shape.index(values.rows)
        usual, other = usual.select(dim, values.kept), other.select(dim, values.kept)
    usual, other = (x.to(torch.complex128).nan_to_num() for x in (usual, other))
    largest = float(usual.abs().max()) if values.added and usual.numel() else 0.0
    return torch.allclose(usual, other, rtol=0, atol=ROUNDING * largest)


def _all_agree(
    usual: Iterator[list[object]], other: Iterator[list[object]], values: _Values, n_outputs: int
) -> bool:
    """Whether the first `_outputs` of a rehearsal with these values are the usual ones."""
    for ours, theirs in itertools.islice(zip(usual, other, strict=True), n_outputs):
        pairs = zip(ours, theirs, strict=False)
        if len(ours) != len(theirs) or not all(_agree(*pair, values) for pair in pairs):
            return False
    return True


def agree_in_rounds(step: Step, other: Step, shape: tuple[int, int], n_rounds: int) -> bool:
    """Tell whether two steps pass on exactly the same if they get the same made-up values."""
    rows, width = shape
    values = _Values(rows)
    outputs = _outputs(step, width, values), _outputs(other, width, values)
    return _all_agree(*outputs, values, 1 + n_rounds)


def remembers_values(step: Step, shape: tuple[int, int], n_rounds: int) -> bool:
    """Tell whether values reach later rounds outside of the state, unlike a counter or a log.

    The step gets two different pasts, and then the same state and the same results of `r`.
    """
    rows, width = shape
    restart = n_rounds // 2 | 1  # odd, so that it seldom is the start of a period
    values = _Values(rows, restart=restart)

    def agrees_with(past: int) -> bool:
        outputs = (_outputs(step, width, values._replace(past=seed)) for seed in (0, past))
        usual, other = (itertools.islice(each, 1 + restart, None) for each in outputs)
        return _all_agree(usual, other, values, n_rounds - restart)

    try:
        return not agrees_with(2**30) and agrees_with(0)  # some steps never repeat themselves
    except Exception:  # a user's code may raise anything
        return False


def probe_rows(step: Step, seen: Seen) -> RowFinding | None:
    """Find out whether a step may be given the rows of several runs.

    Args:
        step: The step.
        seen: What its rehearsal has shown. The probe covers the operations of these rounds.

    Returns:
        The reason why not, or None if it may. A step that only calls `r` is not called again.
    """
    if not seen.places and of_this_package(step.build().start):
        return None
    rows, _ = seen.shape
    trials = [(RowFinding.VARIES, _Values(rows))]
    if rows > 1:
        for kept, factor in ((0, CONTRAST), (rows - 1, 1 / CONTRAST)):
            trials.append((RowFinding.COUPLES, _Values(rows, kept, factor, has_logs=False)))
    trials.append((RowFinding.COUNTS, _Values(rows, factor=CONTRAST, added=ADDED_ROWS)))
    for finding, values in trials:
        try:
            if not _is_as_usual(step, seen, values):
                return finding
        except Exception:  # a user's code may raise anything
            return finding if values.added else RowFinding.FAILS
    return None


def needs_all_rows(step: Step, seen: Seen) -> bool:
    """Tell whether a step gives other results if it only gets some of a run's rows."""
    values = _Values(seen.shape[0], factor=CONTRAST, added=ADDED_ROWS, is_one_run=True)
    try:
        return not _is_as_usual(step, seen, values)
    except Exception:  # a user's code may raise anything
        return True


def _is_as_usual(step: Step, seen: Seen, values: _Values) -> bool:
    """Whether these values leave the outputs of the unchanged rows as they usually are."""
    rows, width = seen.shape
    # one more round, since a part of the state is still zero when an operation is first used
    n_outputs = seen.last_new_round + 3
    if "n_rounds" in seen.used:
        n_outputs = min(n_outputs, 1 + step.n_rounds)
    usual = _outputs(step, width, _Values(rows, has_logs=values.has_logs))
    return _all_agree(usual, _outputs(step, width, values), values, n_outputs)
