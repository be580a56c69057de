"""Outages, bursts and samples of clients never repeat, and their first rounds are unchanged."""

from __future__ import annotations

import tracemalloc
from typing import Any

import numpy as np
import pytest

import teleport_bench as tb
from teleport_bench import native
from teleport_bench.algorithms.client_sampling import ClientSampling, Samples
from teleport_bench.algorithms.dsgd import DSGD
from teleport_bench.algorithms.scaffold import Scaffold
from teleport_bench.conditions.outages import Chains, Law
from teleport_bench.core.sampling import sample_distinct
from teleport_bench.core.seeds import BLOCK, generator
from teleport_bench.engine.fleet import Fleet
from teleport_bench.record.corrections import faults_of

OUTAGES = {"share": 0.3, "spell": 4}
SAMPLING = {"name": "client_sampling", "sampled": 3}
SCAFFOLD = {"name": "scaffold", "sampled": 3, "local_steps": 1}
RANDOM = {
    "away": {"away": OUTAGES},
    "away, models move": {"algorithm": "teleportation", "active": 6, "away": OUTAGES},
    "bursts": {"bursts": OUTAGES},
    "message_loss": {"message_loss": 0.3},
    "client_sampling": {"algorithm": SAMPLING},
    "scaffold": {"algorithm": SCAFFOLD},
    "proxskip": {"algorithm": "proxskip"},
    "epidemic": {"algorithm": "epidemic"},
    "ad_psgd": {"algorithm": "ad_psgd"},
    **{name: {"topology": name} for name in ("equi_dyn", "od_equi_dyn", "dynamic_regular")},
}


def spec(**given: Any) -> tb.RunSpec:
    problem = {"name": "quadratic", "dim": 3}
    usual = {"algorithm": "dsgd", "nodes": 8, "problem": problem, "lr": 0.05, "rounds": 10}
    return tb.RunSpec(**usual | given)


@pytest.mark.parametrize("name", RANDOM)
def test_no_block_of_rounds_equals_an_earlier_one(name: str) -> None:
    run = spec(**RANDOM[name]).resolve()
    blocks = [*range(6), *range(64, 70), 128, 1024, 2**16, 2**24]
    drawn = {
        b"".join(part.tobytes() for part in (*run.graphs_after_faults.draw(b), run.holders(b)))
        for b in blocks
    }
    assert len(drawn) == len(blocks)


@pytest.mark.parametrize(("share", "spell"), [(0.2, 1), (0.5, 1), (0.3, 10), (0.6, 150)])
def test_later_outages_have_the_correlations_of_a_markov_chain(share: float, spell: float) -> None:
    """Within blocks and across their ends, at every level of the bisection."""
    law, n = Law(share, spell), 6000
    chains, first = Chains(law, 0, "away", n, n), law.opening // BLOCK
    down = np.concatenate([chains.down(b, np.arange(n)) for b in range(first - 1, first + 18)])
    eigenvalue = 1 - 1 / spell - share / (1 - share) / spell
    for lag in (0, 1, 7, 64, 128, 448):
        both = (down[lag:] & down[: len(down) - lag]).mean(1)
        expected = share**2 + share * (1 - share) * eigenvalue**lag
        assert abs(both - expected).max() <= 5 * (0.25 / n) ** 0.5


def test_every_node_is_away_equally_often_in_the_long_run() -> None:
    run = spec(nodes=16, away={"share": 0.2, "spell": 10}).resolve()
    present = np.concatenate([run.finishing(block) for block in range(600)])
    assert abs(present.mean(0) - 0.8).max() < 0.03  # 128 rounds alone differ by 0.13 on average


def test_a_chain_does_not_depend_on_the_others_that_are_drawn() -> None:
    chains = Chains(Law(0.3, 20), 1, "bursts", 100, 10_000)
    some = np.array([9999, 3, 5000])
    for block in (900, 0, 3, 2):
        assert np.array_equal(
            chains.down(block, some), chains.down(block, np.arange(10_000))[:, some]
        )


def test_bursts_on_a_sparse_graph_need_no_memory_for_all_pairs_of_nodes() -> None:
    graphs = spec(nodes=3000, bursts=OUTAGES).resolve().graphs_after_faults
    tracemalloc.start()
    block = graphs.draw(0)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 8 * 3000**2  # a bit for each pair and round
    assert (block.weights[block.rows != block.indices] == 0).mean() == pytest.approx(0.3, abs=0.01)


def test_every_client_is_drawn_in_the_long_run() -> None:
    run = spec(algorithm=SCAFFOLD | {"sampled": 1}, nodes=1000).resolve()
    counts = sum(run.finishing(block).sum(0) for block in range(400))
    assert counts.min() > 0
    assert counts.sum() == 400 * BLOCK


@pytest.mark.parametrize(("n", "k"), [(9, 4), (200, 3)])
def test_the_first_samples_are_those_of_earlier_releases(n: int, k: int) -> None:
    earlier = sample_distinct(generator(5, "client_sampling", nodes=n, sampled=k), n, k, 4096)
    drawn = np.concatenate([Samples(n, k, 5).nodes(block) for block in (0, 63)])
    assert np.array_equal(drawn, np.sort(earlier[np.r_[:BLOCK, -BLOCK:0]]))


@pytest.mark.parametrize("name", ["away", "away, models move", "bursts", "scaffold"])
def test_engines_and_fleets_agree_after_the_first_rounds(name: str) -> None:
    run = spec(**RANDOM[name], rounds=4200 if name == "scaffold" else 200)
    (alone,) = Fleet([run]).advance()
    together = Fleet([run.varied(seed=1), run], compiled=native.available()).advance()[1]
    for metric in ("objective_gap", "gradients", "bytes_total"):
        assert together.curves[metric] == pytest.approx(alone.curves[metric], rel=1e-4)


@pytest.mark.parametrize("parent", [DSGD, ClientSampling, Scaffold])
def test_the_pattern_of_a_plugin_still_repeats(parent: type[tb.Algorithm]) -> None:
    pattern = np.random.default_rng(0).random((2 * BLOCK, 8)) < 0.5

    class Patterned(parent):  # type: ignore[valid-type, misc]
        def finishes(self, n_nodes: int, seed: int) -> Any:
            return pattern

    name = f"patterned_{parent.__name__.lower()}"
    tb.ALGORITHMS.register(name)(Patterned)
    run = spec(algorithm=name, rounds=6 * BLOCK)
    assert np.array_equal(run.resolve().finishing(101), pattern[BLOCK:])
    steps = run.resolve().algorithm.local_steps
    assert tb.run(run).final("gradients") == 3 * steps * pattern.sum()


@pytest.mark.parametrize(
    ("settings", "outdated"),
    [
        ({"away": OUTAGES, "rounds": 64}, False),
        ({"away": OUTAGES, "rounds": 65}, True),
        ({"bursts": OUTAGES | {"spell": 10}, "rounds": 128}, False),
        ({"bursts": OUTAGES | {"spell": 10}, "rounds": 129}, True),
        ({"algorithm": SAMPLING, "rounds": 4096}, False),
        ({"algorithm": SCAFFOLD, "rounds": 4097}, True),
        ({"algorithm": SCAFFOLD | {"sampled": 8}, "rounds": 4097}, False),
        ({"algorithm": "fedavg", "active": 7, "away": OUTAGES, "rounds": 20}, False),
        # too few are present in the last round, so it matters who returns after it
        (
            {"algorithm": "fedavg", "active": 7, "away": {"share": 0.8, "spell": 8}, "rounds": 64},
            True,
        ),
    ],
    ids=str,
)
def test_only_records_that_used_repeated_draws_are_outdated(
    settings: dict[str, Any], outdated: bool
) -> None:
    record = tb.run(spec(**settings))
    assert not faults_of(record, record.id)
    record.made.code["corrections"] = 2
    assert any("repeated" in fault for fault in faults_of(record, record.id)) == outdated
