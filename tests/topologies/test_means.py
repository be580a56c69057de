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
from teleport_bench.engine.fleet import Fleet
from teleport_bench.execution.memory import needed_bytes
from teleport_bench.topologies import circulant, means
from teleport_bench.topologies.means import Mean

N = means.MAX_STORED + 3
SCAFFOLD = {"name": "scaffold", "sampled": 10, "local_steps": 2}
SAMPLING = {"name": "client_sampling", "sampled": 10}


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


def test_a_large_complete_graph_is_still_a_whole_mixing() -> None:
    W, whole = Mean(N), circulant(N, range(N))
    assert (W.n_rows, W.nnz) == (whole.n_rows, whole.nnz)
    assert all(map(torch.equal, W.tensors(), whole.tensors()))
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


@pytest.mark.usefixtures("restored")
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


@pytest.mark.quick_cases(every=5)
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
    assert all(map(np.array_equal, by_round, graphs.draw(1)))
