"""Losses that come in bursts: their frequency and length, and which links share them."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from pydantic import ValidationError
from watched import matrices

import teleport_bench as tb
from teleport_bench import native
from teleport_bench.core.seeds import BLOCK
from teleport_bench.engine.fleet import Fleet

PROBLEM = {"name": "quadratic", "dim": 4}
ROUNDS = 8 * BLOCK


def a_run(**given: Any) -> tb.RunSpec:
    settings = {"algorithm": "dsgd", "nodes": 16, "problem": PROBLEM, "lr": 0.1, "rounds": ROUNDS}
    return tb.RunSpec(**settings | {"bursts": {"share": 0.2, "spell": 8}} | given)


def lost(spec: tb.RunSpec) -> np.ndarray[Any, Any]:
    """Return which messages of the gossip are lost, (rounds, n, n)."""
    run = spec.resolve()
    drawn = matrices(run.graphs_after_faults, spec.rounds // BLOCK).numpy()
    sent = run.graphs_before_losses.matrix(0).numpy() > 0
    return (drawn == 0) & sent


def test_bursts_have_the_requested_frequency_and_length() -> None:
    links = lost(a_run())[:, np.arange(16), np.arange(1, 17) % 16]  # of a ring, one way round
    assert links.mean() == pytest.approx(0.2, abs=0.05)
    assert links[1:][links[:-1]].mean() == pytest.approx(1 - 1 / 8, abs=0.03)
    other = lost(a_run())[:, np.arange(1, 17) % 16, np.arange(16)]
    assert abs(np.corrcoef(links.ravel(), other.ravel())[0, 1]) < 0.2  # the other direction


def test_outside_of_bursts_messages_are_lost_as_usual() -> None:
    both = a_run(message_loss=0.1, bursts={"share": 0.2, "spell": 8, "loss": 0.6})
    links = lost(both)[:, np.arange(16), np.arange(1, 17) % 16]
    assert links.mean() == pytest.approx(0.8 * 0.1 + 0.2 * 0.6, abs=0.03)


def test_a_burst_depends_on_the_nodes_of_a_link_not_on_their_tokens() -> None:
    """With all nodes active, messages of tokens that move are lost on the same links."""
    complete = {"topology": "complete", "nodes": 5}
    of_nodes = lost(a_run(**complete))
    moving = a_run(**complete, algorithm="teleportation", active=5)
    of_tokens = lost(moving)
    for t in range(0, ROUNDS, 7):
        holder = moving.resolve().holders(t // BLOCK)[t % BLOCK]
        assert np.array_equal(of_tokens[t], of_nodes[t][np.ix_(holder, holder)])


def test_a_teleport_is_tried_until_the_burst_is_over() -> None:
    run = a_run(algorithm="teleportation", nodes=40, active=40).resolve()
    drawn = np.stack([run.attempts(block) for block in range(8)])
    assert drawn.mean() == pytest.approx(1 + 0.2 * 8, rel=0.1)
    assert (drawn == 1).mean() == pytest.approx(0.8, abs=0.03)


def test_runs_with_bursts_agree_in_cpp_and_count_every_attempt() -> None:
    spec = a_run(algorithm="teleportation", active=4, rounds=BLOCK + 5, eval_every=BLOCK + 5)
    curves = [Fleet([spec], compiled=c).advance()[0].curves for c in (False, native.available())]
    assert curves[0]["objective_gap"] == pytest.approx(curves[1]["objective_gap"], rel=1e-4)
    (usual,) = Fleet([spec.varied(bursts=None)]).advance()
    assert curves[0]["bytes_total"][-1] > 1.3 * usual.curves["bytes_total"][-1]


def test_bursts_are_refused_without_gossip() -> None:
    with pytest.raises(ValidationError, match=r"allreduce does not gossip .* remove it"):
        a_run(algorithm="allreduce")
