"""Means over many nodes give the results of their whole matrices, which are never built."""

from __future__ import annotations

import io
from typing import Any

import numpy as np
import pytest
import torch

import teleport_bench as tb
import teleport_kernels as tk
from teleport_bench import native
from teleport_bench.algorithms import client_sampling
from teleport_bench.algorithms.proxskip import ProxSkip
from teleport_bench.algorithms.scaffold import Scaffold
from teleport_bench.costs import machines
from teleport_bench.costs.messages import AllToAll
from teleport_bench.engine.fleet import Fleet
from teleport_bench.engine.groups import group
from teleport_bench.execution.memory import needed_bytes
from teleport_bench.problems import Member
from teleport_bench.topologies import circulant, means
from teleport_bench.topologies.means import Mean, MeanOfPresent

N = means.MAX_STORED + 3
SCAFFOLD = {"name": "scaffold", "sampled": 10, "local_steps": 2}
SAMPLING = {"name": "client_sampling", "sampled": 10}
AWAY = {"share": 0.5, "spell": 3}
COMPRESSED = {"name": "diloco", "compressor": "sign"}


def spec(algorithm: Any, nodes: int = N, **given: Any) -> tb.RunSpec:
    usual = {"problem": {"name": "quadratic", "dim": 3}, "lr": 0.05, "rounds": 70}
    topology = "ring" if algorithm == "gossip_pga" else "complete"
    return tb.RunSpec(algorithm=algorithm, nodes=nodes, **usual | {"topology": topology} | given)


def final(*specs: tb.RunSpec, compiled: bool = False) -> torch.Tensor:
    fleet = Fleet(specs, compiled=compiled)
    fleet.advance()
    assert fleet.final is not None
    return fleet.final


@pytest.mark.parametrize(
    "W", [Mean(9), Mean(9, np.array([2, 3, 7])), Mean(9, pull=0.5)], ids=["all", "some", "half"]
)
def test_factors_multiply_to_the_matrix(W: Mean) -> None:
    x = torch.randn(9, 5, generator=torch.Generator().manual_seed(0))
    assert torch.equal(means.gossip(x, W), tk.gossip_mix(x, W))
    differences = means.gossip(x, W, differences=True)
    torch.testing.assert_close(differences, W.dense().float() @ x - x)
    assert not means.gossip(x[:1].repeat(9, 1), W, differences=True).any()


@pytest.mark.parametrize("pull", [1.0, 0.4])
@pytest.mark.parametrize("among", [[2, 3, 7], [0, 8], range(9)], ids=str)
def test_the_mean_of_the_present_is_that_of_numpy(among: Any, pull: float) -> None:
    x = torch.randn(9, 5, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    among = np.array(among)
    expected = x.numpy().copy()
    expected[among] += pull * (expected[among].mean(0) - expected[among])
    W = MeanOfPresent(9, among, pull)
    mixed = means.gossip(x, W)
    for actual in (mixed, x + means.gossip(x, W, differences=True), W.dense() @ x):
        np.testing.assert_allclose(actual, expected, rtol=0, atol=1e-15)
    assert W.nnz == len(W.indices)
    assert pull != 1 or torch.equal(mixed, tk.gossip_mix(x, W))
    assert not means.gossip(x[:1].repeat(9, 1), W, differences=True).any()


def test_a_large_complete_graph_is_still_a_whole_mixing() -> None:
    W, whole = Mean(N), circulant(N, range(N))
    assert (W.n_rows, W.nnz) == (whole.n_rows, whole.nnz)
    assert all(map(torch.equal, W.tensors(), whole.tensors(), strict=True))
    file = io.BytesIO()
    torch.save(Mean(N), file)
    assert torch.equal(torch.load(io.BytesIO(file.getvalue())).dense(), whole.dense())


def test_a_complete_graph_for_a_script_has_its_entries() -> None:
    """They could not be built inside a function that torch.compile traces."""
    assert "indices" in vars(tb.topology("complete", N + 1).mixing(0))


@pytest.mark.parametrize(
    "algorithm",
    ["proxskip", SCAFFOLD, "scaffold", SAMPLING, "allreduce", "gossip_pga", "exact_diffusion"],
    ids=str,
)
def test_no_matrix_of_n_squared_entries_is_built(
    algorithm: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Mean, "_build", lambda _: pytest.fail("all entries were built"))
    run = spec(algorithm, 2000, rounds=7)
    assert tb.run(run, "cpu").status == "finished"
    assert needed_bytes([run]) < 12 * 2000**2  # one matrix would take 20 n^2


class ByDifferences(tb.Algorithm):
    label = "By differences"
    supports_outages = True

    def step(self, state: Any, r: Any) -> Any:
        y = r.sgd_step(state["x"], r.gradient(state["x"]), None)
        return {"x": r.combine((1, y), (1, r.differences(y)))}


@pytest.mark.parametrize(
    ("algorithm", "away"),
    [
        *((name, None) for name in ("allreduce", "slowmo", "eager_diloco", "gossip_pga")),
        *((name, AWAY) for name in (COMPRESSED, "streaming_diloco", "dsgd", "by_differences")),
    ],
    ids=str,
)
def test_a_mean_over_more_nodes_than_a_matrix_may_have_entries_for(
    algorithm: Any, away: Any
) -> None:
    tb.ALGORITHMS.register("by_differences")(ByDifferences)
    run = spec(algorithm, 12_000, rounds=6, away=away)
    record = tb.run(run, "cpu")
    assert record.status == "finished"
    assert tb.simulate(record, tb.Network()).time[-1] > 0
    assert needed_bytes([run]) < 10_000 * run.nodes


@pytest.mark.parametrize("given", [{"noise": 0.1}, {"mixing": "median"}, {"message_loss": 0.1}])
def test_a_run_that_needs_each_message_of_a_large_mean_is_refused(given: Any) -> None:
    with pytest.raises(tb.UserError, match="use fewer nodes"):
        spec("dsgd", 30_000, **given)


def test_a_network_that_would_list_too_many_messages_says_so() -> None:
    with pytest.raises(tb.UserError, match="too many to list"):
        tb.simulate(spec("dsgd", 30_000), tb.Network(mode="barrier_free"))


NETWORKS: list[dict[str, Any]] = [
    {"tau": 3},
    {"transmission": 0.5},
    {"latency": 0.01, "compute": 0.1, "upload": 1000, "download": 700, "overlap": True},
    {"delay": 0.01, "compute": [0.1, 0.7, 0.2, 0.9, 0.3], "mode": "barrier_free"},
    {"latency": 0.01, "compute": 0.1, "links": "ring"},
]


@pytest.mark.parametrize(
    "algorithm", ["diloco", COMPRESSED, "streaming_diloco", "local_sgd", "by_differences"], ids=str
)
def test_outages_have_the_results_and_costs_of_whole_matrices(
    algorithm: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    tb.ALGORITHMS.register("by_differences")(ByDifferences)
    run = spec(algorithm, 5, away=AWAY | {"share": 0.6}, precision="float64", rounds=12)
    assert {0, 1, 2, 3} <= {*run.resolve().finishing(0)[:12].sum(1)}

    def outcome() -> tuple[torch.Tensor, list[Any]]:
        costs = [tb.simulate(run, tb.Network(**network)) for network in NETWORKS]
        curves = [tb.run(run, "cpu").curves["bytes_total"], *(c.time for c in costs)]
        return final(run, compiled=native.available()), curves

    whole, costs_of_whole = outcome()
    monkeypatch.setattr(means, "MAX_STORED", 2)
    graphs = tb.Topology([Mean(5)])
    monkeypatch.setattr(tb.Algorithm, "graphs", lambda *_: graphs)
    assert Fleet([run]).context.draws.by_round
    factored, costs = outcome()
    tolerance = 0 if "diloco" in str(algorithm) else 1e-13
    torch.testing.assert_close(factored, whole, rtol=0, atol=tolerance)
    np.testing.assert_allclose(costs, costs_of_whole, rtol=1e-12)


@pytest.mark.parametrize("algorithm", ["diloco", "dsgd"])
def test_outages_give_the_same_bits_alone_and_in_a_fleet(algorithm: str) -> None:
    specs = [spec(algorithm, nodes, away=AWAY, rounds=9) for nodes in (6, N, N + 1)]
    assert torch.equal(final(*specs), torch.cat([final(run) for run in specs]))
    assert group(specs) == [specs[:1], specs[1:]]


@pytest.mark.parametrize(
    "network",
    [
        {},
        {"tau": 3, "preferred": "star"},
        {"transmission": 0.5},
        *(
            {
                "delay": 1e-3,
                "compute": 1,
                "distance": distance,
                "upload": 1000,
                "download": 700,
                "regions": regions,
            }
            for distance in ("line", "ring", "paper")
            for regions in (None, [[0.01, 0.02, 0.0], [0.0, 0.03, 0.01], [0.02, 0.01, 0.0]])
        ),
    ],
    ids=str,
)
@pytest.mark.parametrize("nodes", [range(41), [0, 3, 4, 17, 19, 30, 40]], ids=len)
def test_messages_between_all_take_as_long_as_if_they_were_listed(
    network: Any, nodes: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def times() -> list[Any]:
        on = machines.Machines(tb.Network(**network), Member(0, 41, 41), 12)
        phase = AllToAll(np.array(nodes), 8)
        return [on.duration(phase), *(load.arrives for load in on.loads(phase) if load)]

    listed = times()
    monkeypatch.setattr(machines, "MAX_LISTED", 1)
    monkeypatch.setattr(AllToAll, "sent_by", lambda *_: pytest.fail("messages were listed"))
    np.testing.assert_allclose(np.hstack(times()), np.hstack(listed), rtol=1e-12)


@pytest.mark.parametrize(("parent", "options"), [(ProxSkip, {}), (Scaffold, {"sampled": 10})])
def test_drawn_factors_give_the_results_of_whole_matrices(parent: Any, options: Any) -> None:
    """A step of the user's gets the whole matrices."""

    class Whole(parent):  # type: ignore[misc]
        needs_doubly_stochastic = False

        def step(self, state: Any, r: Any) -> Any:
            return super().step(state, r)

    tb.ALGORITHMS.register("whole")(Whole)
    whole, factored = (
        spec({"name": name} | options, precision="float64", rounds=12)
        for name in ("whole", parent.__name__.lower())
    )
    assert not Fleet([whole]).context.draws.later_factors
    tolerance = 1e-13 if parent is ProxSkip else 0
    torch.testing.assert_close(final(factored), final(whole), rtol=0, atol=tolerance)
    assert tb.run(factored).curves["bytes_total"] == tb.run(whole).curves["bytes_total"]


@pytest.mark.parametrize("compiled", sorted({False, native.available()}))
@pytest.mark.parametrize("algorithm", ["proxskip", SCAFFOLD, "d2", "dsgd"], ids=str)
def test_runs_with_and_without_factors_share_a_fleet(algorithm: Any, compiled: bool) -> None:
    specs = spec(algorithm, 6), spec(algorithm), spec(algorithm, seed=1)
    alone = torch.cat([final(run, compiled=compiled) for run in specs])
    assert torch.equal(final(*specs, compiled=compiled), alone)
    torch.testing.assert_close(alone[6 : 6 + N], final(specs[1]), rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("nodes", [40, N])
def test_samples_of_a_dense_graph_have_the_same_matrices(
    nodes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    graphs = spec(SAMPLING, nodes).resolve().graphs_after_faults
    by_round = graphs.draw(1)
    monkeypatch.setattr(client_sampling, "DENSE", nodes)
    assert all(map(np.array_equal, by_round, graphs.draw(1), strict=True))
