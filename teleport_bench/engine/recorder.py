"""Metrics and costs of the runs of a fleet, evaluation by evaluation, and their outcomes."""

from __future__ import annotations

import functools
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

import teleport_kernels as tk
from teleport_bench import native
from teleport_bench.algorithms.base import BYTES_PER_PARAMETER
from teleport_bench.analysis.traffic import Calls, along_w, relayed, sent
from teleport_bench.core.errors import UserError
from teleport_bench.core.metrics import AXES, METRICS, OBJECTIVE
from teleport_bench.core.seeds import BLOCK
from teleport_bench.engine.context import Context
from teleport_bench.problems.base import adds_objective, check_metrics
from teleport_bench.spec.run import Run, RunSpec

Ints = NDArray[np.int64]

DIVERGED = 1e4
"""A run has diverged if its objective is not finite, or more than this factor times its value at
the start (or more than this value, if it started below 1). No other metric decides that."""

OWN_CLASSES = "test_accuracy_local"
"""The metric that also needs the models of liars, to find each node's."""

Values = dict[str, NDArray[np.float64]]
"""(runs,) by metric."""

MAX_UNCOUNTED = 2**18
"""Limit on the holders in a batch: messages are counted for several blocks of rounds together."""


@dataclass
class Outcome:
    """The result of a run: its curves up to the last evaluation before it diverged, and the rounds
    in which it diverged or reached its target, None if it did not. A metric is NaN where it has no
    finite value."""

    curves: dict[str, list[float]]
    diverged_at: int | None
    reached_at: int | None
    phases: dict[str, float]
    """Seconds by phase: the fleet's, divided among its runs by their rows."""


@dataclass(frozen=True)
class Evaluation:
    """The values of the runs of a fleet after one round, (runs,) by name of an axis or metric.

    whose: (runs,), False for runs that had ended before, or have diverged.
    """

    specs: Sequence[RunSpec]
    values: Mapping[str, NDArray[np.float64]]
    whose: NDArray[np.bool_]

    def points(self) -> Iterator[tuple[RunSpec, dict[str, float]]]:
        """Yield each run with its values."""
        for i in np.flatnonzero(self.whose).tolist():
            yield self.specs[i], {name: float(value[i]) for name, value in self.values.items()}


class Target:
    """Finds the runs of a fleet that have reached a value of a metric; see `spec.Stop`."""

    def __init__(self, metric: str, value: float, window: int, n_runs: int) -> None:
        self.metric = metric
        self._sign = METRICS[metric].sign
        self._value = value
        self._looks: deque[tuple[int, NDArray[np.float64]]] = deque(maxlen=window)
        self.reached_at = np.full(n_runs, -1)
        """(runs,): the round, or -1."""

    def look(self, t: int, values: NDArray[np.float64]) -> NDArray[np.bool_]:
        """Add the metric after t rounds, and return the runs that have just reached the target."""
        self._looks.append((t, values))
        window = self._sign * np.array([values for _, values in self._looks])
        goal = self._sign * self._value
        meets = window >= goal
        full = len(self._looks) == self._looks.maxlen
        # by rounding, a mean can meet the target although none of its values does
        reached = full & (window.mean(0) >= goal) & meets.any(0)
        new: NDArray[np.bool_] = reached & (self.reached_at < 0)
        rounds = np.array([at for at, _ in self._looks])
        self.reached_at[new] = rounds[meets.argmax(0)[new]]
        return new

    def keep(self) -> dict[str, Any]:
        """Return the state for `restore`."""
        return {"looks": [list(look) for look in self._looks], "reached_at": self.reached_at}

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Continue from the state that `keep` returned, with tensors for its arrays."""
        self._looks.extend((t, values.numpy()) for t, values in saved["looks"])
        self.reached_at = saved["reached_at"].numpy()


class SentBytes:
    """Counts the bytes of all messages, round by round."""

    def __init__(self, runs: Sequence[Run], context: Context) -> None:
        self._context, self._calls = context, Calls(context.run)
        # runs with the same choices, links and losses send the same messages
        keys = [
            (member, run.graphs_before_losses, run.spec.losing)
            for member, run in zip(context.stack.member_of_run, runs, strict=True)
        ]
        self._senders = dict(zip(keys, runs, strict=True))
        """One run for each key."""
        place = {key: i for i, key in enumerate(self._senders)}
        self._sender = np.array([place[key] for key in keys])
        self._start = 0
        self._bytes = np.zeros((1, len(self._senders)), dtype=np.int64)
        """(1 + rounds, senders): bytes sent before round `_start`, and up to the end of each of
        the rounds that were counted last."""
        self._uncounted: list[list[Ints]] = []
        """Holders in the rounds from `_first` on, by block; their messages are not counted yet."""
        self._first, self._before = 0, list[Ints]()
        """The first of these rounds, and the holders in the round before it, (k,) by member."""

    def add(self, start: int, holders: list[Ints]) -> None:
        """Add the block that begins with round `start`. holders: (BLOCK, k) by member."""
        if start < self._start + len(self._bytes) - 1:
            return  # the block of a checkpoint, which has its counts
        if not self._uncounted:
            self._first, self._before = start, self._before or [h[0] for h in holders]
        self._uncounted.append(holders)
        if len(self._uncounted) * sum(h.size for h in holders) > MAX_UNCOUNTED:
            self._count()

    def until(self, t: int) -> Ints:
        """(runs,): bytes sent in the first t rounds. t must not lie before the blocks that were
        added since the last call."""
        self._count()
        found: Ints = self._bytes[t - self._start][self._sender]
        return found

    def _count(self) -> None:
        """Count the messages of the blocks that were added since the last call."""
        if not self._uncounted:
            return
        run, start, calls = self._context.run, self._first, self._calls
        holders = [np.concatenate(blocks) for blocks in zip(*self._uncounted, strict=True)]
        self._uncounted.clear()
        vector, rounds = BYTES_PER_PARAMETER * self._context.shape[1], (start, len(holders[0]))
        blocks = range(start // BLOCK, (start + len(holders[0])) // BLOCK)
        vectors, gossips = calls.each(*rounds, along_w), calls.each(*rounds, len)
        counts = []
        for (m, links, _), sender in self._senders.items():
            attempts = [a for b in blocks if (a := sender.attempts(b)) is not None]
            relays = sender.algorithm.relays(sender.graphs_before_faults)
            along_relays = functools.partial(relayed, relays=relays)
            size = sent(
                run.algorithm.communication,
                links,
                holders[m],
                self._before[m],
                start,
                vectors=vectors,
                carried=run.carried * vector,
                attempts=np.concatenate(attempts) if attempts else 1,
                vector=vector,
                gossips=gossips,
                relayed=calls.each(*rounds, along_relays) if relays else 0,
            )
            counts.append(size)
        sums = np.cumsum(counts, axis=1).T
        self._bytes = self._bytes[-1] + np.concatenate([np.zeros_like(sums[:1]), sums])
        self._start, self._before = start, [h[-1] for h in holders]

    def keep(self) -> dict[str, Any]:
        """Return the state for `restore`, in any round of the last block."""
        self._count()
        of_block = self._bytes[-(1 + BLOCK) :]
        start = self._start + len(self._bytes) - len(of_block)
        return {"bytes": of_block, "start": start, "last": self._before}

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Continue from the state that `keep` returned, with tensors for its arrays."""
        self._bytes = saved["bytes"].numpy()
        self._start = saved["start"]
        self._before = [holders.numpy() for holders in saved["last"]]


class Evaluated(NamedTuple):
    """The models for metrics: the models of all rows, except the rows of Byzantine nodes."""

    x: Tensor
    """(models, P)"""
    run: Tensor
    """(models,): the run of each, ascending."""
    mean: Tensor
    """(runs, P): the mean model of each run."""
    distance: Tensor
    """(runs,): sum of squared distances to it."""


class Recorder:
    """Records the metrics and costs of all runs, and the runs that have ended.

    consensus: (rows, P) -> the (runs, P) mean rows and the (runs,) sums of squared distances.
    """

    def __init__(
        self,
        runs: Sequence[Run],
        context: Context,
        consensus: Callable[[Tensor], tuple[Tensor, Tensor]],
    ) -> None:
        self._context, self._consensus = context, consensus
        self._specs = [run.spec for run in runs]
        self._problem = context.run.problem
        self._metrics = check_metrics(self._problem)
        first, self._headline = self._metrics[:2]
        self._adds_objective = adds_objective(self._problem)
        self._objective = OBJECTIVE if self._adds_objective and first != "objective_gap" else first
        """The metric that decides divergence. A gap is the objective without its constant, which
        would hide its growth."""
        self.evaluations: list[Evaluation] = []
        """The evaluations so far."""
        self._diverged_at = np.full(len(runs), -1)
        """(runs,): the round, or -1."""
        stop = context.run.spec.stop
        self._target = Target(stop.metric, stop.value, stop.window, len(runs)) if stop else None
        self.over = np.zeros(len(runs), dtype=bool)
        """(runs,): the runs that have reached their target or diverged. They get no more points."""
        self.ending = self.over.copy()
        """(runs,): the runs that reached their target at the last check. They get one more
        point."""
        self._known = context.run.known_metrics()
        self._active = np.array([spec.n_active for spec in self._specs])
        self._nodes = np.array([spec.nodes for spec in self._specs])

        self._sent = SentBytes(runs, context)
        self._block: tuple[int, list[Ints]] = 0, []
        """First round of the last block, and its holders."""
        byzantine = context.run.spec.byzantine
        self._liars = [byzantine.nodes(m.seed, m.nodes) for m in context.stack.members if byzantine]
        """(n,) by member; empty without Byzantine nodes."""
        self.mean: Tensor | None = None
        """(runs, P): the mean models of the last evaluation."""

    def count(self, start: int, holders: list[Ints]) -> None:
        """Take the holders, (BLOCK, k) by member, of the block that begins with round `start`."""
        self._block = start, holders
        self._sent.add(start, holders)

    def look(self, t: int, x: Tensor) -> Values:
        """Check whether runs have reached their target after t rounds, and return the metrics that
        this took. x: (rows, P), the tokens."""
        assert self._target is not None
        with self._context.phases("metric"):
            name, known = self._target.metric, Values()
            if name in self._problem.on_request:
                self._request(t, x, name, known)
            elif (found := self._at_mean(name, self._models(t, x).mean)) is None:
                known = self._evaluated(t, x, known)
            else:  # without the other metrics
                known[name] = found.double().cpu().numpy()
            self.ending = self._target.look(t, known[name]) & ~self.over
        return known

    def evaluate(
        self, t: int, x: Tensor, known: Values, *, all_runs: bool = True
    ) -> tuple[str, float] | None:
        """Add a point after t rounds to the curves of runs that continue, or that end now.

        known: the result of `look` after these rounds. Returns the main metric and its mean over
        the runs that continue; None if none does.
        """
        with self._context.phases("metric"):
            values = self._evaluated(t, x, known)
        gradients = self._gradients(t)
        pairs = zip(self._nodes, gradients, strict=True)
        epochs = [self._problem.epochs(n, g) for n, g in pairs]
        size = self._sent.until(t)
        axes = np.full_like(gradients, t), epochs, gradients, size, size / self._nodes
        point = {name: np.asarray(v, dtype=float) for name, v in zip(AXES, axes, strict=True)}
        began = self.evaluations[0].values if self.evaluations else values
        limit = DIVERGED * np.maximum(1.0, began[self._objective])
        sound = np.isfinite(values[self._objective]) & ~(values[self._objective] > limit)
        values = {name: np.where(np.isfinite(v), v, np.nan) for name, v in values.items()}
        whose = ~self.over if all_runs else self.ending
        self.evaluations.append(Evaluation(self._specs, point | values, whose & sound))
        self._diverged_at[whose & ~sound] = t
        self.over |= self.ending | (self._diverged_at >= 0)
        self.ending = np.zeros_like(self.over)
        if self.over.all():
            return None
        return self._headline, float(values[self._headline][~self.over].mean())

    def outcomes(self) -> list[Outcome]:
        """Return the outcome of each run."""
        curves, whose = self._curves(), np.array([each.whose for each in self.evaluations])
        reached_at = self._target.reached_at if self._target else np.full(len(self._specs), -1)
        outcomes = []
        for run, active in enumerate(self._active):
            mine = whose[:, run]
            own = {name: values[mine, run].tolist() for name, values in curves.items()}
            diverged, reached = (
                int(rounds[run]) if rounds[run] >= 0 else None
                for rounds in (self._diverged_at, reached_at)
            )
            share, phases = active / self._active.sum(), self._context.phases.seconds
            spent = {name: float(seconds * share) for name, seconds in phases.items()}
            outcomes.append(Outcome(own if mine.any() else {}, diverged, reached, spent))
        return outcomes

    def _curves(self) -> Values:
        """(evaluations, runs) by axis and metric."""
        points = [evaluation.values for evaluation in self.evaluations]
        return {name: np.array([point[name] for point in points]) for name in points[0]}

    def _gradients(self, t: int) -> Ints:
        """(runs,): gradients computed in t rounds; nodes that are away compute none."""
        steps, presence = self._context.draws.local_steps, self._context.draws.presence
        if presence is None:
            return t * self._active * steps
        periods, rest = divmod(t, len(presence))
        rows = periods * presence.sum(0) + presence[:rest].sum(0)
        starts = np.cumsum([0, *self._active[:-1]])
        counts: Ints = np.add.reduceat(rows, starts) * steps
        return counts

    def _evaluated(self, t: int, x: Tensor, known: Values) -> Values:
        """Return all metrics after t rounds. known: some of them."""
        values, stack = known.copy(), self._context.stack
        if "consensus" not in values:
            tested = self._models(t, x)
            self.mean = tested.mean
            found = self._context.problem.evaluate(tested.x, tested.mean, tested.run, stack.world)
            metrics = self._checked(found)
            if self._adds_objective and OBJECTIVE not in values:
                metrics[OBJECTIVE] = self._objective_from(metrics, tested.mean)
            for name, value in metrics.items():
                values[name] = value.double().cpu().numpy()
            models = torch.bincount(tested.run, minlength=stack.n_runs)
            values["consensus"] = (tested.distance / models).double().cpu().numpy()
            if self._problem.knows_optimum:
                distance = self._context.problem.distance(tested.mean, stack.world).cpu().numpy()
                values.setdefault("distance", distance)
                # mean ||x_i - x*||^2 = mean ||x_i - xbar||^2 + ||xbar - x*||^2
                values.setdefault("distance_rows", values["consensus"] + distance)
        for name in self._problem.on_request:
            if name in self._known:
                self._request(t, x, name, values)
        return {name: values[name] for name in self._known}

    def _at_mean(self, name: str, mean: Tensor) -> Tensor | None:
        """Return a metric of the mean models, or None if it needs a whole evaluation."""
        if name != OBJECTIVE or not self._adds_objective:
            return self._context.problem.at_mean(name, mean)
        first = self._metrics[0]
        value = self._context.problem.at_mean(first, mean)
        return None if value is None else self._objective_from({first: value}, mean)

    def _objective_from(self, metrics: Mapping[str, Tensor], mean: Tensor) -> Tensor:
        """Return the objective at the mean models, given metrics of the problem there."""
        context = self._context
        decay = context.run.objective_decay
        return context.problem.objective_from(metrics, mean, context.stack.world, decay)

    def _models(self, t: int, x: Tensor) -> Evaluated:
        """Return the models for the metrics after t rounds."""
        run = self._context.stack.run
        if not self._liars or not t:  # at the start all rows are equal
            return Evaluated(x, run, *self._consensus(x))
        start, holders = self._block
        honest = [
            ~liars[held[t - 1 - start]] for liars, held in zip(self._liars, holders, strict=True)
        ]
        # if Byzantine nodes have all tokens, there is no other model to test
        honest = [rows if rows.any() else ~rows for rows in honest]
        member = self._context.stack.member_of_run
        chosen = torch.from_numpy(np.concatenate([honest[m] for m in member])).to(x.device)
        x, run = x[chosen], run[chosen]
        return Evaluated(x, run, *tk.consensus(x, run))

    def _checked(self, found: object) -> dict[str, Tensor]:
        """Return the metrics of the problem if each has a number for each run."""
        if not isinstance(found, dict) or set(found) != set(self._metrics):
            got = sorted(map(str, found)) if isinstance(found, dict) else repr(found)[:200]
            raise UserError(
                f"evaluate of the problem must return the metrics {', '.join(self._metrics)}, got "
                f"{got}: use the same names in `metrics` and in evaluate"
            )
        checked, runs = {}, (self._context.stack.n_runs,)
        for name in self._metrics:
            named = f"{name}, which evaluate of the problem returns,"
            value = native.dense(named, found[name], self._context.stack.device)
            if value.shape != runs or value.is_complex():
                raise UserError(
                    f"{named} must be real numbers of shape {runs}, one for each run, got "
                    f"{value.dtype} of shape {tuple(value.shape)}"
                )
            checked[name] = value
        return checked

    def _request(self, t: int, x: Tensor, name: str, values: Values) -> None:
        """Add a metric after t rounds that is evaluated only on request, unless it is known."""
        if name not in values:
            stack = self._context.stack
            tested, decay = self._models(t, x), self._context.run.objective_decay
            rows = tested.x, tested.mean, tested.run
            if name == OWN_CLASSES:  # row i is to be node i's
                rows = x, tested.mean, stack.run
            value = self._context.problem.requested(name, *rows, stack.world, decay)
            values[name] = value.double().cpu().numpy()

    def keep(self) -> dict[str, Any]:
        """Return the state for `restore`."""
        return {
            "sent": self._sent.keep(),
            "over": self.over,
            "points": self._curves(),
            "whose": np.array([each.whose for each in self.evaluations]),
            "diverged_at": self._diverged_at,
            "target": self._target and self._target.keep(),
        }

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Continue from the state that `keep` returned, with tensors for its arrays."""
        self._sent.restore(saved["sent"])
        self.over = saved["over"].numpy()
        points = {name: values.numpy() for name, values in saved["points"].items()}
        self.evaluations = [
            Evaluation(self._specs, {name: value[i] for name, value in points.items()}, whose)
            for i, whose in enumerate(saved["whose"].numpy())
        ]
        self._diverged_at = saved["diverged_at"].numpy()
        if self._target:
            self._target.restore(saved["target"])
