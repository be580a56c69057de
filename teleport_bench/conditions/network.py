"""Settings of a simulated network: slow links, slow nodes, and the order of messages."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Literal, Self

import numpy as np
from numpy.typing import NDArray
from pydantic import BeforeValidator, Field, NonNegativeFloat, model_validator

from teleport_bench.conditions.latencies import read_latencies
from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import TOPOLOGIES
from teleport_bench.core.strict import StrictModel, error_at

IN_SECONDS = ("latency", "delay", "latencies")
"""The settings of which each makes the second the unit of time."""

SECONDS = {"s": 1.0, "ms": 1e-3, "us": 1e-6}


def is_in_seconds(settings: Mapping[str, Any]) -> bool:
    """Whether these settings of a `Network` measure time in seconds."""
    return any(settings.get(key) is not None for key in IN_SECONDS)


def _read_if_path(value: Any) -> Any:
    return read_latencies(Path(value).expanduser()) if isinstance(value, str | Path) else value


Latencies = Annotated[list[list[NonNegativeFloat]], BeforeValidator(_read_if_path)]


class Stragglers(StrictModel):
    """Slow gradients: with probability `share`, the gradients of an active node take `factor` times
    as long in a round, independently of other nodes and rounds.

    share: probability that a node is slow in a round. factor: how many times as long it takes.
    """

    share: float = Field(ge=0, le=1)
    factor: float = Field(ge=1)


class Network(StrictModel):
    """A simulated network in which some links are faster than others.

    preferred: the physical graph on the n nodes, with options as in a suite. Between neighbours of
    this graph a message takes time 1 for each parameter vector in it, in either direction; this is
    the unit of time. Between other nodes it takes tau. A token that stays at its node takes no
    time. Messages do not delay each other. tau: time of a message between other nodes. compute:
    time of a gradient; a node that is away takes none (`conditions.faults.Away`). stragglers:
    active nodes that take longer; drawn from the run's seed, n and k.

    With `latency`, `delay` or `latencies`, each link has its own time, all times are seconds, and
    `preferred` and `tau` do not apply. The time of a link is the sum of the three, and a message of
    any size takes it once. latency: seconds that every link takes. delay: further seconds for each
    unit of distance. distance: the distance of nodes i and j: |i - j| on a "line", the shorter way
    around a "ring", or |i - j| mod (n - 1) as in Section 5.3 of the "paper". latencies: measured
    one-way times, from the node of a row to the node of a column: a list of rows, or the path of a
    table; a run on n nodes uses the first n. latencies_unit: the unit of these numbers.

    transmission: time in which a node sends a parameter vector; if it is given, latency and
    bandwidth are separate. A message of any size then takes the time of its link once, after it has
    left its node, which sends one vector of a phase after the other, in the order of the receivers.
    With 0 there is only latency. results/network compares this with real rounds.

    mode: "synchronous": a phase starts when the last one has ended everywhere, and takes as long as
    its slowest link. "barrier_free": token a starts as soon as its own messages are there; a node
    whose tokens overlap in time serves them at once. If messages are lost (`RunSpec.message_loss`),
    a teleport is sent again when it should have arrived, and a phase lasts until the last one has
    arrived.

    form: how token a moves from one holder to the next (D-SGD is the same in both). "simple":
    gossip between the last holders, then the next holder of token a fetches x_a: two phases of
    messages. "fused": the next holder fetches y_b from the last holders of all b with W[a, b] != 0
    and sums them itself: one phase. Token a's momentum comes from its own last holder, together
    with y_a, which is sent again if it is lost; the weight of another lost y_b stays with y_a.
    After the last round the holders gossip in place, in both forms, so that the costs after r
    rounds equal the costs of a run with r rounds.

    All-reduce takes 2 (n-1) times 1/n of the slowest link of the ring 0, 1, .., n - 1. Links to a
    server cost tau, or as much as the slowest link, and the server can be the busiest node. With
    all-reduce or a server, all nodes wait for the slowest one in either mode.

    Derived: the fused form never sends more, and is never slower while tau <= 2. For a larger tau
    two preferred links in a row can be faster than the direct link.
    """

    preferred: TOPOLOGIES.field() = "ring"  # type: ignore[valid-type]
    tau: float = Field(default=1.0, ge=1)
    transmission: NonNegativeFloat | None = None
    compute: NonNegativeFloat = 1.0
    stragglers: Stragglers | None = None
    mode: Literal["synchronous", "barrier_free"] = "synchronous"
    form: Literal["simple", "fused"] = "simple"
    latency: NonNegativeFloat | None = None
    delay: NonNegativeFloat | None = None
    distance: Literal["line", "ring", "paper"] = "ring"
    latencies: Latencies | None = None
    latencies_unit: Literal["s", "ms", "us"] | None = None

    @model_validator(mode="after")
    def _consistent(self) -> Self:
        if self.in_seconds and (self.tau != 1 or self.preferred["name"] != "ring"):
            key = "tau" if self.tau != 1 else "preferred"
            message = f"{key} has no effect with {' or '.join(IN_SECONDS)}: remove it"
            raise error_at((key, message))
        if self.in_seconds and "compute" not in self.model_fields_set:
            message = "is missing: set the seconds of a gradient, as in compute = 0.001"
            raise error_at(("compute", message))
        if self.delay is None and self.distance != "ring":
            raise error_at(("distance", "distance has no effect without delay: set delay"))
        if (self.latencies is None) != (self.latencies_unit is None):
            message = 'latencies and latencies_unit ("s", "ms" or "us") go together: set both'
            raise error_at(("latencies" if self.latencies else "latencies_unit", message))
        rows = self.latencies or []
        if wrong := [len(row) for row in rows if len(row) != len(rows)]:
            message = f"expected a square matrix, got {len(rows)} rows and one of length {wrong[0]}"
            raise error_at(("latencies", message))
        return self

    @property
    def in_seconds(self) -> bool:
        """Whether times are seconds; otherwise their unit is a message over a preferred link."""
        return is_in_seconds(vars(self))

    def check(self, n_nodes: int) -> None:
        """Raise UserError if the measured latencies do not cover this number of nodes."""
        if self.latencies is not None and len(self.latencies) < n_nodes:
            raise UserError(
                f"the latencies are of {len(self.latencies)} nodes, but a run has {n_nodes}: use "
                "a larger table, or fewer nodes"
            )


class LinkTimes:
    """The seconds of each link of a network that is `in_seconds`."""

    def __init__(self, network: Network, n_nodes: int) -> None:
        network.check(n_nodes)
        self._network = network
        self._n_nodes = n_nodes
        self._measured = None
        if network.latencies is not None and network.latencies_unit is not None:
            matrix = np.array(network.latencies)[:n_nodes, :n_nodes]
            self._measured = SECONDS[network.latencies_unit] * matrix

    def between(
        self, senders: NDArray[np.int64], receivers: NDArray[np.int64]
    ) -> NDArray[np.float64]:
        """Return the seconds from each sender to its receiver; 0 from a node to itself."""
        network, n = self._network, self._n_nodes
        distance = np.abs(senders - receivers)
        if network.distance == "ring":
            distance = np.minimum(distance, n - distance)
        elif network.distance == "paper":
            distance = distance % max(n - 1, 1)
        seconds = (network.latency or 0.0) + (network.delay or 0.0) * distance
        if self._measured is not None:
            seconds = seconds + self._measured[senders, receivers]
        return np.where(senders == receivers, 0.0, seconds)

    def slowest(self) -> float:
        """Return the seconds of the slowest link."""
        nodes = np.arange(self._n_nodes)
        # without measurements, node 0 has links of every distance
        senders = nodes[:1] if self._measured is None else nodes
        return float(self.between(senders[:, None], nodes[None, :]).max())
