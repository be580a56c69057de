"""What real nodes send, counted at the wire, equals the account of the run, node by node.

Each exception of docs/reference/distributed.md is expected here. Results are compared with the
simulator's too, since sending the right number of wrong bytes would prove nothing.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from numpy.typing import NDArray
from watched import WatchedFleet

import teleport_bench as tb
from teleport_bench.algorithms.fedavg import FedAvg
from teleport_bench.algorithms.teleportation import Teleportation
from teleport_bench.core.registry import ALGORITHMS, COMPRESSORS
from teleport_bench.core.seeds import BLOCK
from teleport_bench.core.strict_model import SettingsError
from teleport_bench.costs.messages import AllReduce, Phase
from teleport_bench.distributed.runs import set_up_run
from teleport_bench.distributed.threads import Mailboxes

pytestmark = pytest.mark.usefixtures("together")  # it imports what threads must not import at once

Bytes = NDArray[Any]
"""Entry (i, j) is what node i sends to node j in a whole run."""

N, K, ROUNDS = 5, 3, 7
P = 60
"""The number of parameters. All numbers up to N divide it, so an all-reduce has equal parts."""

VECTOR = 4 * P
HOST = 0
"""The node in whose process the server is."""


def a_run(algorithm: str | dict[str, Any], **given: Any) -> tb.RunSpec:
    name = algorithm if isinstance(algorithm, str) else algorithm["name"]
    settings = {"nodes": N, "problem": {"name": "quadratic", "dim": P}, "lr": 0.1, "rounds": ROUNDS}
    if ALGORITHMS[name].component.partial_participation:
        settings["active"] = K
    return tb.RunSpec(algorithm=algorithm, **settings | given)


def at_the_wire(spec: tb.RunSpec, form: str = "simple") -> Bytes:
    """Run one node in each thread and count its messages. The last models must be right."""
    sent = np.zeros((spec.nodes, spec.nodes), np.int64)

    def count(sender: int, receiver: int, size: int, now: float) -> float:
        sent[sender, receiver] += size
        return now

    simulated = []
    simulator = WatchedFleet([spec], lambda _, state, __: simulated.append(state["x"].clone()))
    (outcome,) = simulator.advance()

    def run(wire: Any) -> int:
        _, nodes = set_up_run(spec, wire, form=form)
        *_, (_, tokens, state) = nodes.rounds()
        assert torch.equal(state["x"], simulated[-1][torch.from_numpy(tokens)])
        if spec.ending == "average":
            assert torch.equal(nodes.mean, simulator.recorder.mean)
        return nodes.sent

    assert Mailboxes(spec.nodes, count).together(run) == sent.sum(1).tolist()
    assert outcome.curves["bytes_total"][-1] == round(
        in_the_account(spec, fused=True, hops=True).sum()
    )
    return sent


def in_the_account(spec: tb.RunSpec, *, fused: bool = False, hops: bool = False) -> Bytes:
    """Add up the messages of the account. The server is node n.

    An all-reduce costs each node 2 (k-1) / k vectors, which are spread over all others here.
    Without `hops`, a message goes straight to its receiver even on a `physical_graph`: real nodes
    leave the route to their network.
    """
    account = spec.resolve().account()
    if not hops:
        vars(account)["_routes"] = None
    sent = np.zeros((spec.nodes + 1, spec.nodes + 1))
    for t in range(spec.rounds):
        costs = account.round(t, fused=fused)
        last = (costs.deferred, *account.ending) if t + 1 == spec.rounds else ()
        for stage in (costs.teleport, *costs.stages, *last):
            if isinstance(stage, Phase):
                for hop in account.routes.hops(stage) if account.routes else [stage]:
                    np.add.at(sent, (hop.senders, hop.receivers), hop.sizes)
            elif isinstance(stage, AllReduce):
                for group in stage.parts:
                    k = len(group.nodes)
                    size = (group.scattered + group.gathered) / k
                    sent[np.ix_(group.nodes, group.nodes)] += all_pairs(k) * size
    return sent


def all_pairs(n: int) -> Bytes:
    return 1 - np.eye(n, dtype=np.int64)


def between_processes(sent: Bytes) -> Bytes:
    """Move the server into the process of its host, within which nothing is sent."""
    hosted = sent[:-1, :-1].copy()
    hosted[HOST] += sent[-1, :-1]
    hosted[:, HOST] += sent[:-1, -1]
    return hosted * all_pairs(len(hosted))


def holders(spec: tb.RunSpec) -> NDArray[np.int64]:
    """Return the node of each model in each round, (rounds, k)."""
    account = spec.resolve().account()
    return np.array([account.round(t).holders for t in range(spec.rounds)])


def expected(spec: tb.RunSpec, *, fused: bool = False, answer: int | None = None) -> Bytes:
    """Return the account, and the `answer` with the final model that a server also sends."""
    sent = in_the_account(spec, fused=fused)
    if spec.resolve().algorithm.communication == "server":
        sent[-1, holders(spec)[-1]] += answer or spec.dtype.itemsize * P
    return between_processes(sent)


VARIANTS: dict[str, dict[str, Any]] = {
    "plain": {},
    "ending": {"ending": "average"},
    "float64": {"precision": "float64"},
    "momentum": {"momentum": 0.9},
    "adamw": {"optimizer": "adamw"},
    "losses": {"message_loss": 0.4},
    "outages": {"away": {"share": 0.3, "spell": 2}},
}


def accepts(name: str, settings: dict[str, Any]) -> bool:
    """Tell whether runs of an algorithm may have these settings."""
    try:
        a_run(name, **settings)
    except SettingsError:
        return False
    return True


def registered_cases() -> list[Any]:
    """List each registered algorithm with each variant, form and compressor that it supports."""
    cases = []
    for name in ALGORITHMS.names():
        choice = ALGORITHMS.resolve(name)
        algorithm = ALGORITHMS.build(choice)
        if algorithm.asynchronous:  # which real nodes refuse
            continue
        forms = ["simple"] if algorithm.activation == "all" else ["simple", "fused"]
        for variant, settings in VARIANTS.items():
            for form in forms if not settings or accepts(name, settings) else ():
                cases.append(pytest.param(name, settings, form, id=f"{name}-{variant}-{form}"))
        for compressor in COMPRESSORS.names() if "compressor" in choice else ():
            compressed = {"name": name, "compressor": compressor}
            cases.append(pytest.param(compressed, {}, "simple", id=f"{name}-{compressor}"))
    return cases


@pytest.mark.parametrize(("algorithm", "settings", "form"), registered_cases())
def test_every_algorithm_sends_its_account(
    algorithm: Any, settings: dict[str, Any], form: str
) -> None:
    spec = a_run(algorithm, **settings)
    if spec.away and "fragments" in spec.algorithm:  # each must divide among any present nodes
        spec = spec.varied(problem={"name": "quadratic", "dim": spec.algorithm["fragments"] * P})
    method = spec.resolve().algorithm
    fused = form == "fused" and (method.supports_outages or method.sends_ahead)
    np.testing.assert_array_equal(at_the_wire(spec, form), expected(spec, fused=fused))


OPTIONS: dict[str, dict[str, Any]] = {
    "lost teleports of adamw": {
        "algorithm": {"name": "teleportation", "local_steps": 2},
        "optimizer": "adamw",
        "bursts": {"share": 0.3, "spell": 3},
        "precision": "float64",
        "rounds": BLOCK + 3,
    },
    "adamw that stays": {
        "algorithm": {"name": "teleportation", "momentum_buffer": "stays"},
        "optimizer": "adamw",
    },
    "momentum that is reset": {
        "algorithm": {"name": "teleportation", "momentum_buffer": "reset"},
        "momentum": 0.9,
    },
    "all nodes active": {"algorithm": "teleportation", "active": N, "topology": "star"},
    "one client": {"algorithm": "fedavg", "active": 1},
    "rare means": {"algorithm": "proxskip", "rounds": BLOCK + 9},
    "a random graph": {"algorithm": "dsgd", "topology": "dynamic_regular"},
    "two trees": {"algorithm": {"name": "relaysgd", "trees": 2}, "topology": "double_binary_trees"},
}


@pytest.mark.parametrize("form", ["simple", "fused"])
@pytest.mark.parametrize("name", OPTIONS)
def test_options_change_the_messages_as_in_the_account(name: str, form: str) -> None:
    spec = a_run(**OPTIONS[name])
    np.testing.assert_array_equal(at_the_wire(spec, form), expected(spec, fused=form == "fused"))


def test_a_server_first_collects_the_models_for_an_ending_if_they_differ() -> None:
    spec = a_run({"name": "eager_diloco", "mean_by": "server"}, ending="average")
    uploads = np.zeros((N, N))
    uploads[1:, HOST] = VECTOR
    np.testing.assert_array_equal(at_the_wire(spec), expected(spec) + uploads)


def test_nodes_that_scaffold_has_not_drawn_keep_their_copy_of_the_server_up_to_date() -> None:
    spec = a_run({"name": "scaffold", "sampled": 2})
    drawn = spec.resolve().finishing(0)[:ROUNDS]
    sent = in_the_account(spec)
    idle_rounds = (~drawn).sum(0)
    sent[:-1, -1] += idle_rounds * VECTOR  # the control variate
    sent[-1, :-1] += idle_rounds * 2 * VECTOR  # both answers
    sent[-1, :-1] += drawn[0] * VECTOR  # the account's first clients already have the model
    np.testing.assert_array_equal(at_the_wire(spec), between_processes(sent))


def moves(spec: tb.RunSpec) -> Bytes:
    """Count how often a model moves from each node to each other one."""
    nodes = holders(spec)
    count = np.zeros((N, N), np.int64)
    np.add.at(count, (nodes[:-1], nodes[1:]), 1)
    return count * all_pairs(N)


class TestOwnAlgorithms:
    def test_a_server_answers_the_same_clients_unless_the_form_is_fused(self) -> None:
        ALGORITHMS.register("own")(type("Own", (FedAvg,), {"__doc__": "FedAvg."}))
        spec = a_run("own")
        np.testing.assert_array_equal(at_the_wire(spec, "fused"), expected(spec))
        sent = in_the_account(spec)
        sent[-1, holders(spec)[0]] += VECTOR
        sent[:-1, :-1] += VECTOR * moves(spec)
        np.testing.assert_array_equal(at_the_wire(spec), between_processes(sent))

    def test_the_step_count_of_adamw_moves_with_the_model(self) -> None:
        @ALGORITHMS.register("own")
        class Restarts(Teleportation):
            """Resets its optimiser, so that the step count is not the number of gradients."""

            def step(self, state: Any, r: Any) -> Any:
                if r.t == 3:
                    state["momentum"].zero_()
                return super().step(state, r)

        spec = a_run("own", optimizer="adamw")
        np.testing.assert_array_equal(at_the_wire(spec), expected(spec) + 4 * moves(spec))

    def test_a_declared_size_does_not_change_what_is_sent(self) -> None:
        @ALGORITHMS.register("own")
        class Declares(ALGORITHMS["dsgd"].component):
            """Claims to send half precision."""

            def message(self, n_params: int) -> int:
                return 2 * n_params

        spec = a_run("own")
        np.testing.assert_array_equal(at_the_wire(spec), 2 * expected(spec))

    @pytest.mark.parametrize("compressor", ["sign", {"name": "top_k", "share": 0.3}], ids=str)
    def test_a_server_answers_compressed_vectors_in_the_cheaper_way(self, compressor: Any) -> None:
        size = register_compressed_mean("server", compressor)
        assert (N * size < VECTOR) == (compressor == "sign")
        spec = a_run("own")
        answer = min(VECTOR, N * size)
        np.testing.assert_array_equal(at_the_wire(spec), expected(spec, answer=answer))

    def test_compressed_vectors_of_an_all_reduce_go_to_all_nodes(self) -> None:
        size = register_compressed_mean("all_reduce", "sign", also_whole=True)
        spec = a_run("own")
        whole = 2 * VECTOR // N
        assert round(in_the_account(spec).sum()) == ROUNDS * (N - 1) * (N * size + 2 * VECTOR)
        np.testing.assert_array_equal(at_the_wire(spec), ROUNDS * (size + whole) * all_pairs(N))

    def test_weakly_compressed_vectors_take_an_all_reduce_of_whole_ones(self) -> None:
        size = register_compressed_mean("all_reduce", {"name": "top_k", "share": 0.4})
        spec = a_run("own")
        assert round(in_the_account(spec).sum()) == ROUNDS * (N - 1) * (size + VECTOR)
        np.testing.assert_array_equal(at_the_wire(spec), ROUNDS * 2 * VECTOR // N * all_pairs(N))

    def test_a_server_sends_each_client_its_own_differences(self) -> None:
        @ALGORITHMS.register("own")
        class Served(ALGORITHMS["d2"].component):
            """D^2 through a server."""

            graph = "complete"
            communication = "server"

        spec = a_run("own")
        np.testing.assert_array_equal(at_the_wire(spec), expected(spec))


def register_compressed_mean(pattern: str, choice: Any, *, also_whole: bool = False) -> int:
    """Register "own", which averages compressed gradients, and return the bytes of one."""

    @ALGORITHMS.register("own")
    class CompressedMean(tb.Algorithm):
        """SGD along the mean of the compressed gradients."""

        label = "Compressed mean"
        graph = "complete"
        communication = pattern
        compressor = COMPRESSORS.build(COMPRESSORS.resolve(choice))

        def step(self, state: Any, r: Any) -> Any:
            x = r.sgd_step(state["x"], r.mix(r.compress(r.gradient(state["x"]))), None)
            return {"x": r.mix(x) if also_whole else x}

    return int(CompressedMean.compressor.size(P))
