"""Metrics and axes by name, with their labels and the better direction."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, NamedTuple

from teleport_bench.core.errors import UserError


@dataclass(frozen=True)
class Metric:
    """A quantity that is evaluated along a run.

    better: "higher" or "lower". format: the format of a value, as in "{:.3f}". log: True if values
    are drawn on a logarithmic axis and compared by factors. Raises UserError for an unknown
    `better` and for a format that shows no value.
    """

    label: str
    better: str
    format: str
    log: bool = False

    def __post_init__(self) -> None:
        if self.better not in ("higher", "lower"):
            raise UserError(
                f"the metric {self.label!r:.80} has better = {self.better!r:.80}: set 'higher' or "
                "'lower'"
            )
        why = ", which shows no value"
        try:
            written = self.format.format(0.5)
        except (AttributeError, LookupError, TypeError, ValueError) as error:
            written, why = "", f" ({error})"
        if written in ("", self.format):
            raise UserError(
                f"the metric {self.label!r:.80} cannot write numbers by the format "
                f"{self.format!r:.80}{why}: use one such as '{{:.3f}}'"
            )

    @property
    def sign(self) -> int:
        """Return 1 if higher is better, else -1, so that a greater sign * value is always
        better."""
        return 1 if self.better == "higher" else -1


class _Metrics(dict[str, Metric]):
    """Metrics by name. A name cannot be registered twice, as reports would use the later metric."""

    def __init__(self) -> None:
        super().__init__()
        self._replaceable: set[str] = set()

    def add_replaceable(self, metrics: dict[str, Metric]) -> None:
        """Add metrics whose names were free in earlier releases, so that plugins may take them."""
        self.update(metrics)
        self._replaceable.update(metrics)

    def __setitem__(self, name: str, metric: Metric) -> None:
        if not isinstance(metric, Metric):
            raise UserError(
                f"the metric {name!r:.80} is {metric!r:.80}: use a teleport_bench.metrics.Metric"
            )
        if name in self._replaceable:
            self._replaceable.remove(name)
        elif self.get(name, metric) != metric:
            raise UserError(
                f"the metric {name!r:.80} already exists, as {self[name]}: choose another name"
            )
        super().__setitem__(name, metric)

    def update(self, *others: Any, **named: Metric) -> None:
        for name, metric in dict(*others, **named).items():
            self[name] = metric

    def __ior__(self, other: Any) -> _Metrics:  # type: ignore[override,misc]
        self.update(other)
        return self


METRICS = _Metrics()
METRICS |= {
    "test_accuracy": Metric("test accuracy, mean model", "higher", "{:.3f}"),
    "test_accuracy_rows": Metric("test accuracy, mean over own models", "higher", "{:.3f}"),
    "test_accuracy_worst": Metric("test accuracy, worst own model", "higher", "{:.3f}"),
    "test_accuracy_local": Metric("test accuracy on a node's own classes", "higher", "{:.3f}"),
    "validation_accuracy": Metric("validation accuracy, mean model", "higher", "{:.3f}"),
    "train_loss": Metric("training loss f(x̄)", "lower", "{:.3f}", log=True),
    "objective_gap": Metric("f(x̄) − f*", "lower", "{:.3g}", log=True),
    "gradient_norm2": Metric("‖∇f(x̄)‖²", "lower", "{:.3g}", log=True),
    "consensus": Metric("consensus distance, mean ‖x_i − x̄‖²", "lower", "{:.3g}", log=True),
}
"""All metrics by name. train_loss: the loss of the mean model on the whole training set.
objective: the function that the run minimises, at the mean model: the nodes' functions with their
weights, and the weight decay. objective_gap, gradient_norm2 and the distances to x* refer to it.
test_accuracy_local: of a node's model on test samples of the classes that the node has, as often as
it has them; mean over the nodes.
consensus: squared distance of the rows to their mean, averaged over the rows."""

OBJECTIVE = "objective"

METRICS.add_replaceable(
    {
        OBJECTIVE: Metric("objective at x̄", "lower", "{:.4g}", log=True),
        "distance": Metric("‖x̄ − x*‖²", "lower", "{:.3g}", log=True),
        "distance_rows": Metric("error, mean ‖x_i − x*‖²", "lower", "{:.3g}", log=True),
    }
)


def of_test_set(name: str) -> bool:
    """Whether a metric is measured on the test set; such a metric must not decide any choice."""
    return name.startswith("test_")


ROUND_TIME = "round_time"
METRICS[ROUND_TIME] = Metric("microseconds per round", "lower", "{:.1f}", log=True)
"""Time in data, gradient and mix divided by the rounds: the run's part of its fleet, by rows. It is
measured, and therefore differs between machines; a record has one value of it, and no curve."""

AXES = {
    "rounds": "rounds",
    "epochs": "epochs (gradients over the data)",
    "gradients": "gradients computed, all nodes",
    "bytes_total": "bytes sent, all nodes",
    "bytes_per_node": "bytes sent per node",
}

COSTS = {
    "time": Metric("simulated time", "lower", "{:.4g}", log=True),
    "bytes_busiest": Metric("bytes of the busiest node", "lower", "{:.4g}", log=True),
}
"""Costs of a run on the simulated network of the suite (`simulate`). They are computed for a report
and are in no record; each can be an axis or a final value."""
METRICS |= COSTS

COST_AXES = {  # a message over a preferred link is the unit of time
    "time": "simulated time, in fast messages",
    "bytes_busiest": "bytes sent by the busiest node",
}

MEASURED_TIME = "seconds"
MEASURED_AXES = {MEASURED_TIME: "measured time, in seconds"}  # the axis of `ROUND_TIME`
AXIS_LABELS = {**AXES, **COST_AXES, **MEASURED_AXES}  # all axes of curves

ROUNDS_TO_TARGET = "rounds_to_target"
TO_TARGET = {
    ROUNDS_TO_TARGET: "rounds",
    "gradients_to_target": "gradients",
    "bytes_to_target": "bytes_per_node",
    "time_to_target": "time",
}
"""Costs up to the round in which a run reached its target (`stop`), with the axis of each. A run
that missed its target is censored: its true cost is larger than its cost at the end."""
METRICS |= {
    ROUNDS_TO_TARGET: Metric("rounds to the target", "lower", "{:.0f}", log=True),
    "gradients_to_target": Metric("gradients to the target", "lower", "{:.4g}", log=True),
    "bytes_to_target": Metric("bytes per node to the target", "lower", "{:.3g}", log=True),
    "time_to_target": Metric("simulated time to the target", "lower", "{:.4g}", log=True),
}

NOT_EVALUATED = (ROUND_TIME, *TO_TARGET)  # metrics with one value for a record and no curve


class Setting(NamedTuple):
    """The labels of a setting: on an axis, and in the heading of a column."""

    label: str
    short: str


SETTINGS = {
    "nodes": Setting("nodes n", "n"),
    "active": Setting("active nodes k", "k"),
    "lr": Setting("step size", "step size"),
    "seed": Setting("seed", "seed"),
    "rounds": Setting("rounds T", "T"),
    "momentum": Setting("momentum β", "β"),
    "algorithm": Setting("algorithm", "algorithm"),
    "topology": Setting("graph", "graph"),
    "topology.degree": Setting("degree of the graph", "degree"),
    "stop.value": Setting("target", "target"),
    "loss": Setting("share of messages lost", "lost"),
    "away.share": Setting("share of rounds away", "away"),
    "away.spell": Setting("rounds of a spell away", "spell"),
    "clip": Setting("limit on the norm of a gradient", "clip"),
    "noise": Setting("noise on messages σ", "σ"),
    "byzantine.share": Setting("share of Byzantine nodes", "Byzantine"),
    "byzantine.attack": Setting("attack", "attack"),
    "mixing": Setting("mixing rule", "mixing"),
    "problem.zeta2": Setting("heterogeneity ζ²", "ζ²"),
    "problem.sigma2": Setting("gradient noise σ²", "σ²"),
    "problem.dim": Setting("dimension d", "d"),
    "problem.data": Setting("data", "data"),
    "problem.model": Setting("model", "model"),
    "problem.batch_size": Setting("batch size", "batch"),
    "problem.partition": Setting("partition", "partition"),
    "problem.partition.alpha": Setting("Dirichlet α", "α"),
}


def setting(key: str) -> Setting:
    """Return the labels of the setting with that dotted key; the last part of an unknown key."""
    key = key.removesuffix(".name")
    last = key.rpartition(".")[2].replace("_", " ")
    return SETTINGS.get(key, Setting(last, last))
