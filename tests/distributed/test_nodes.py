"""Real nodes make the simulator's rounds to the bit."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from watched import WatchedFleet

import teleport_bench as tb
from teleport_bench import native
from teleport_bench.algorithms.d2 import D2
from teleport_bench.analysis.simulate import simulate
from teleport_bench.conditions.network import Network
from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import ALGORITHMS
from teleport_bench.core.seeds import BLOCK
from teleport_bench.distributed.runs import execute, set_up_run
from teleport_bench.engine.fleet import Fleet

Together = Callable[..., list[Any]]

NAMES = [entry.name for entry in ALGORITHMS if not entry.component.asynchronous]
DIGITS = {
    "name": "classification",
    "model": "logistic",
    "data": "digits",
    "partition": {"name": "dirichlet", "alpha": 0.3},
    "batch_size": 4,
}


def a_run(name: str = "teleportation", **given: Any) -> tb.RunSpec:
    active = {"active": 3} if ALGORITHMS[name].component.partial_participation else {}
    defaults = {"nodes": 5, "problem": {"name": "quadratic", "dim": 6}, "lr": 0.1, "rounds": 6}
    return tb.RunSpec(**({"algorithm": name} | defaults | active | given))


def simulated(spec: tb.RunSpec, compiled: bool) -> list[torch.Tensor]:
    """Return all tokens after each round."""
    seen = []
    fleet = WatchedFleet(
        [spec], lambda _, state, __: seen.append(state["x"].clone()), compiled=compiled
    )
    fleet.advance()
    return seen


def sent_as_simulated(together: Together, spec: tb.RunSpec, size: int, form: str) -> int:
    """Compare each row of each round; returns the bytes that were sent.

    In the fused form the next holders mix the rows, so that only the last ones are compared.
    """
    compiled = native.available()
    expected = simulated(spec, compiled)

    def rounds(wire: Any) -> int:
        _, nodes = set_up_run(spec, wire, compiled=compiled, form=form)
        for t, tokens, state in nodes.rounds():
            if len(tokens) and (not nodes.fused or t in (0, spec.rounds)):
                assert torch.equal(state["x"], expected[t][torch.from_numpy(tokens)]), t
        return nodes.sent

    return sum(together(rounds, size))


@pytest.mark.parametrize(
    "settings", [{"momentum": 0.1}, {"optimizer": {"name": "adamw", "beta1": 0.1, "beta2": 0.1}}]
)
def test_nodes_flush_subnormal_numbers_like_the_simulator(
    together: Together, settings: Any
) -> None:
    # the weights of dead ReLUs shrink to a tenth in each round, so that messages become subnormal
    problem = DIGITS | {"model": "mlp"}
    spec = a_run("dsgd", problem=problem, rounds=100, weight_decay=9.0, **settings)
    sizes = torch.stack(simulated(spec, native.available())).abs()
    assert ((sizes > 0) & (sizes < 2.0**-126)).any()
    assert sent_as_simulated(together, spec, 2, "simple")


@pytest.mark.parametrize("name", ["dsgd", "teleportation", "diloco"])
def test_nodes_clip_like_the_simulator(together: Together, name: str) -> None:
    spec = a_run(name, problem=DIGITS, clip=0.5)
    assert not torch.equal(simulated(spec, False)[-1], simulated(spec.varied(clip=0.0), False)[-1])
    assert sent_as_simulated(together, spec, 2, "simple")


@pytest.mark.parametrize("form", ["simple", "fused"])
@pytest.mark.parametrize("name", ["fedavg", "local_sgd"])
def test_local_steps_are_weighted_as_in_the_simulator(
    name: str, form: str, together: Together
) -> None:
    problem = DIGITS | {"partition": {"name": "by_size", "shares": [1, 4]}}
    sent_as_simulated(together, a_run(name, problem=problem), 2, form)


@pytest.mark.parametrize("name", NAMES)
def test_every_row_of_every_round_equals_the_simulator_s(name: str, together: Together) -> None:
    spec = a_run(name, momentum=0.9 * ALGORITHMS[name].component.momentum)
    assert sent_as_simulated(together, spec, 5, "simple")


@pytest.mark.parametrize("form", ["simple", "fused"])
@pytest.mark.parametrize("name", ["dsgd", "teleportation"])
def test_a_gossiped_momentum_on_the_one_peer_ring_is_the_simulator_s(name, form, together):
    algorithm = {"name": name, "gossip_momentum": True}
    spec = a_run(name, algorithm=algorithm, momentum=0.9, topology="one_peer_ring")
    sent = sent_as_simulated(together, spec, 5, form)
    assert sent == simulate(spec, Network(form=form), [spec.rounds]).total_bytes[0]


@pytest.mark.parametrize("name", ["dsgd", "teleportation"])
def test_later_outages_are_the_simulator_s(name: str, together: Together) -> None:
    outages = {"share": 0.3, "spell": 3}
    spec = a_run(name, away=outages, bursts=outages, rounds=2 * BLOCK + 3)
    assert sent_as_simulated(together, spec, 2, "simple")


WITH_LAYERS: list[dict[str, Any]] = [
    {"algorithm": "demo", "lr": 0.01},
    {"algorithm": {"name": "streaming_diloco", "delay": 2, "local_share": 0.5}},
    {"algorithm": {"name": "d_cliques", "clique_size": 2}},
    {"algorithm": {"name": "motef", "compressor": "random_k"}},
    {"algorithm": "dsgd", "optimizer": {"name": "muon", "hidden_only": False}, "lr": 0.01},
]


@pytest.mark.parametrize("settings", WITH_LAYERS, ids=str)
def test_layers_labels_and_parts_are_the_simulator_s(settings: Any, together: Together) -> None:
    spec = a_run("dsgd", problem=DIGITS | {"model": "mlp"}, **settings)
    sent = sent_as_simulated(together, spec, 5, "simple")
    assert sent == simulate(spec, Network(), [spec.rounds]).total_bytes[0]


@pytest.mark.parametrize("size", [3, 7])
def test_groups_reduce_among_their_present_nodes(size: int, together: Together) -> None:
    spec = a_run("moshpit", nodes=7, away={"share": 0.3, "spell": 2}, rounds=12)
    sent = sent_as_simulated(together, spec, size, "simple")
    if size == spec.nodes:
        assert sent == simulate(spec, Network(), [spec.rounds]).total_bytes[0]


@pytest.mark.parametrize(
    "algorithm", ["proxskip", "d2", "allreduce", {"name": "scaffold", "sampled": 3}], ids=str
)
def test_means_in_factors_are_the_simulator_s(algorithm: Any, together: Together) -> None:
    spec = a_run("dsgd", algorithm=algorithm, topology="complete", nodes=130, rounds=9)
    assert sent_as_simulated(together, spec, 2, "simple")


@pytest.mark.parametrize("name", ["dsgd", "diloco"])
def test_means_of_the_present_in_factors_are_the_simulator_s(name: str, together: Together) -> None:
    away = {"share": 0.3, "spell": 2}
    spec = a_run("dsgd", algorithm=name, topology="complete", nodes=130, rounds=3, away=away)
    assert sent_as_simulated(together, spec, 2, "simple")


@pytest.mark.parametrize("name", NAMES)
def test_nodes_compute_and_send_float64_like_the_simulator(name: str, together: Together) -> None:
    spec = a_run(name, momentum=0.9 * ALGORITHMS[name].component.momentum, precision="float64")
    assert simulated(spec, False)[-1].dtype == torch.float64
    assert sent_as_simulated(together, spec, 5, "simple")


@pytest.mark.parametrize("name", ["dsgd", "choco_sgd"])
def test_nodes_that_start_apart_have_the_simulator_s_curves(name: str, together: Together) -> None:
    spec = a_run(name, problem="consensus", precision="float64")
    ((_, outcome),) = together(lambda wire: execute(spec, wire), 2)[0].outcomes
    assert outcome.curves == Fleet([spec]).advance()[0].curves


OPTIONS: list[dict[str, Any]] = [
    {"algorithm": {"name": "scaffold", "sampled": 2}, "rounds": BLOCK + 3},
    {"algorithm": "proxskip", "rounds": BLOCK + 9},
    {"algorithm": "qg_dsgdm", "momentum": 0.9, "nesterov": True, "topology": "dynamic_regular"},
    {
        "algorithm": {"name": "relaysgd", "trees": 2},
        "topology": "double_binary_trees",
        "problem": {"name": "quadratic", "dim": 7},
    },
]


@pytest.mark.parametrize("settings", OPTIONS, ids=lambda settings: str(settings["algorithm"]))
def test_options_that_change_the_messages(settings: dict[str, Any], together: Together) -> None:
    spec = a_run("dsgd", **settings)
    assert sent_as_simulated(together, spec, 5, "simple")


TELEPORTS: list[dict[str, Any]] = [
    {"rounds": BLOCK + 6, "message_loss": 0.3, "topology": "one_peer_exponential"},
    {"momentum": 0.9, "algorithm": {"name": "teleportation", "momentum_buffer": "stays"}},
    {"away": {"share": 0.4, "spell": 2}, "bursts": {"share": 0.3, "spell": 3}, "momentum": 0.9},
]


@pytest.mark.parametrize("form", ["simple", "fused"])
@pytest.mark.parametrize("given", TELEPORTS, ids=lambda given: next(iter(given)))
def test_tokens_move_with_their_whole_state(
    given: dict[str, Any], form: str, together: Together
) -> None:
    spec = a_run(**given)
    sent = sent_as_simulated(together, spec, 5, form)
    assert sent == simulate(spec, Network(form=form), [spec.rounds]).total_bytes[0]


def test_byzantine_nodes_noise_and_rules_work_as_in_the_simulator(together: Together) -> None:
    lies = {"byzantine": {"share": 0.4}, "noise": 0.1, "topology": "complete"}
    for given in ({"name": "dsgd", "mixing": "median"}, {"mixing": "trimmed_mean"}):
        spec = a_run(**lies | given, rounds=9)
        assert sent_as_simulated(together, spec, 3, "simple")
    with pytest.raises(UserError, match='need form = "simple"'):
        together(lambda wire: set_up_run(spec, wire, form="fused"), 2)


@pytest.mark.parametrize(
    "given",
    [
        {"message_loss": 0.3},
        {"noise": 0.1, "byzantine": {"share": 0.4}},
        {"mixing": "trimmed_mean", "topology": "complete"},
    ],
    ids=lambda given: next(iter(given)),
)
def test_differences_under_conditions_are_the_simulator_s(
    given: dict[str, Any], together: Together
) -> None:
    assert sent_as_simulated(together, a_run("gradient_tracking", **given), 3, "simple")


def test_differences_in_an_all_reduce_and_in_the_fused_form(
    together: Together, monkeypatch
) -> None:
    @ALGORITHMS.register("reduced")
    class Reduced(D2):
        """D^2 by an all-reduce."""

        graph = "complete"
        communication = "all_reduce"

    @ALGORITHMS.register("moving")
    class Moving(tb.Algorithm):
        """Tokens that move, and a step that ends with differences."""

        label = "Moving"
        activation = "uniform"

        def step(self, state: Any, r: Any) -> Any:
            return {"x": r.differences(r.fetch(state["x"]))}

    spec = a_run("reduced")
    counted = simulate(spec, Network(), [spec.rounds]).total_bytes[0]
    assert sent_as_simulated(together, spec, 5, "simple") == counted
    assert sent_as_simulated(together, spec, 2, "simple")
    with pytest.raises(UserError, match='does not declare whether it supports form = "fused"'):
        sent_as_simulated(together, a_run("moving"), 1, "fused")
    monkeypatch.setattr(ALGORITHMS["moving"].component, "supports_outages", True)
    with pytest.raises(UserError, match=r"ends with r\.differences"):
        sent_as_simulated(together, a_run("moving"), 1, "fused")


def test_processes_with_several_nodes_make_the_simulator_s_record(
    together: Together,
) -> None:
    spec = a_run(nodes=7, problem=DIGITS, optimizer="adamw", rounds=9, eval_every=4)
    compiled = native.available()
    first, *others = together(lambda wire: execute(spec, wire, compiled=compiled, form="fused"), 3)
    (outcome,) = Fleet([spec], compiled=compiled).advance()
    ((_, found),) = first.outcomes
    assert found.curves == outcome.curves
    assert [result.outcomes for result in others] == [None, None]
    assert 0 < first.network.bytes_sent < outcome.curves["bytes_total"][-1]
    assert (first.network.processes, first.network.form) == (3, "fused")
    assert sum(found.phases.values()) >= first.network.seconds > 0


def test_every_process_needs_a_node(together: Together) -> None:
    with pytest.raises(UserError, match=r"6 processes cannot share 5 nodes.* use at most 5"):
        together(lambda wire: set_up_run(a_run(), wire), 6)


@pytest.mark.parametrize(
    "settings",
    [
        {"name": "teleportation", "accumulate": 3, "optimizer": "adamw"},
        {"name": "fedavg", "accumulate": 2, "momentum": 0.5},
        {"name": "teleportation_ahead", "momentum": 0.5},
        {"name": "scaffold", "algorithm": {"name": "scaffold", "mean_by": "all_reduce"}},
        *(
            {"name": name, "algorithm": {"name": name, "mean_by": "server"}, "momentum": 0.5}
            for name in ("allreduce", "diloco", "slowmo")
        ),
    ],
    ids=str,
)
def test_accumulation_and_means_are_the_simulator_s(settings: Any, together: Together) -> None:
    spec = a_run(problem=DIGITS, **settings)
    sent = sent_as_simulated(together, spec, 5, "simple")
    if spec.resolve().algorithm.communication != "server":  # which shares a process with a node
        assert sent == simulate(spec, Network(form="simple"), [spec.rounds]).total_bytes[0]


@pytest.mark.parametrize("algorithm", ["dsgd", "choco_sgd", "gossip_pga", "allreduce"])
def test_wide_vectors_keep_their_bits_when_they_are_mixed_in_parts(
    algorithm, together, monkeypatch
):
    monkeypatch.setattr("teleport_bench.distributed.gossips.MIXED_AT_ONCE", 4)
    problem = {"name": "quadratic", "dim": 9}
    spec = tb.RunSpec(algorithm=algorithm, nodes=5, problem=problem, lr=0.05, rounds=4)
    (_, outcome), *_ = together(lambda wire: execute(spec, wire), 2)[0].outcomes
    assert outcome.curves == tb.run(spec, "cpu", compile="off").curves
