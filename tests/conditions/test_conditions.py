"""Lost messages and absent nodes: their effect on matrices and on runs."""

from __future__ import annotations

import itertools
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor
from watched import Gradient, WatchedFleet, matrices, messages

from teleport_bench import RunSpec, native, topology
from teleport_bench.algorithms import State
from teleport_bench.conditions.faults import Away, Losses, Placement, draw_absence, with_faults
from teleport_bench.core.registry import ALGORITHMS
from teleport_bench.core.seeds import BLOCK
from teleport_bench.engine.cuda_graphs import GraphEngine
from teleport_bench.engine.fleet import Fleet
from teleport_bench.problems import Member
from teleport_bench.spec.settings import SharedDraw
from teleport_bench.suite.settings import settings_of
from teleport_bench.suite.suite import Suite
from teleport_bench.topologies import AnyTopology

NAMES = ALGORITHMS.names()
COMPONENTS = {entry.name: entry.component for entry in ALGORITHMS}
GOSSIPING = [name for name in NAMES if COMPONENTS[name].communication == "gossip"]
SHARP = 6
"""Standard deviations: for two in a billion seeds, a correct draw deviates by more."""

PROBLEM = {"name": "quadratic", "dim": 6, "zeta2": 2.0, "sigma2": 0.5, "mu": 0.3}
ROUNDS = BLOCK + 9


def spec(name: str = "dsgd", **given: Any) -> RunSpec:
    """A run of 6 nodes on a ring; algorithms that choose active nodes have 3."""
    active = {"active": 3} if COMPONENTS[name].partial_participation else {}
    defaults = {"nodes": 6, "problem": PROBLEM, "lr": 0.05, "rounds": ROUNDS, "eval_every": 20}
    return RunSpec.model_validate({"algorithm": name} | active | defaults | given)


ENGINES = [False] + [True] * native.available()
compiled = pytest.mark.parametrize("compiled", ENGINES)


def curves(*runs: RunSpec, compiled: bool = ENGINES[-1]) -> list[dict[str, list[float]]]:
    return [outcome.curves for outcome in Fleet(runs, compiled=compiled).advance()]


def lossy(graphs: AnyTopology, q: float, seed: int) -> AnyTopology:
    return with_faults(graphs, Losses(q), Placement("all", Member(seed, graphs.size, graphs.size)))


@settings(deadline=None, max_examples=6)
@given(st.data(), st.floats(0.01, 0.99), st.integers(0, 2**32 - 1))
def test_a_row_keeps_the_weight_of_lost_messages(data: Any, q: float, seed: int) -> None:
    name = data.draw(st.sampled_from(["ring", "star", "complete", "one_peer_exponential", "base"]))
    n = data.draw(st.sampled_from([1, 2, 3, 7, 12]))
    graphs = topology(name, n)
    drawn = lossy(graphs, q, seed)
    assert drawn.period is None
    W, left = matrices(graphs, 2), matrices(drawn, 2)
    torch.testing.assert_close(left.sum(2), torch.ones(2 * BLOCK, n).double())
    off = ~torch.eye(n, dtype=torch.bool)
    lost = off & (W != 0) & (left == 0)
    kept = torch.where(lost, 0, W)
    assert torch.equal(left[:, off], kept[:, off])  # what comes has the weight that it had
    home = W.diagonal(dim1=1, dim2=2) + (W - kept).sum(2)
    torch.testing.assert_close(left.diagonal(dim1=1, dim2=2), home)
    assert torch.equal(messages(drawn, 2), (off & (W != 0)).sum((1, 2)))  # what is lost is sent


@pytest.mark.parametrize("name", ["ring", "complete", "one_peer_exponential"])
def test_all_messages_are_lost_equally_often(name: str) -> None:
    """E[W'] = (1 - q) W + q diag(W 1), entry by entry, and over all entries of a round."""
    n, q, seeds = 8, 0.3, 15
    graphs = topology(name, n)
    drawn = torch.stack([matrices(lossy(graphs, q, seed), 2) for seed in range(seeds)])
    W = matrices(graphs, 2)
    off = (W != 0) & ~torch.eye(n, dtype=torch.bool)
    lost = (off & (drawn == 0)).double()
    for every in (0, (0, 1), (0, 2, 3), (0, 1, 2, 3)):  # messages, links, rounds, all
        draws = off.expand_as(lost).double().sum(every)
        some = draws > 0
        deviation = (lost.sum(every) - q * draws)[some] / (q * (1 - q) * draws[some]).sqrt()
        assert deviation.abs().max() < SHARP
    expected = (1 - q) * W + q * torch.diag_embed(W.sum(2))
    deviation = (drawn.mean(0) - expected).abs() / (q * (1 - q) / seeds) ** 0.5
    assert deviation.max() < SHARP


def test_losses_are_independent_between_messages_and_rounds() -> None:
    q, drawn = 0.5, matrices(lossy(topology("complete", 20), 0.5, 0), 2)
    lost = (drawn == 0)[:, ~torch.eye(20, dtype=torch.bool)].double() - q
    pairs = {"rounds": lost[1:] * lost[:-1], "messages": lost[:, 1:] * lost[:, :-1]}
    swapped = (drawn == 0).double().transpose(1, 2)[:, ~torch.eye(20, dtype=torch.bool)] - q
    pairs["directions"] = (lost * swapped)[:, ::2]
    for what, products in pairs.items():
        assert products.sum().abs() < SHARP * 0.25 * products.numel() ** 0.5, what


def test_a_higher_loss_includes_the_messages_of_a_lower_one() -> None:
    few, many = (matrices(lossy(topology("ring", 9), q, 3), 2) for q in (0.1, 0.4))
    assert ((many == 0) | (few != 0)).all()
    assert (many == 0).sum() > (few == 0).sum()


def test_no_losses_are_drawn_without_message_loss() -> None:
    ring = topology("ring", 6)
    assert lossy(ring, 0.0, 5) is ring
    assert spec(loss=0.0).resolve().graphs_after_faults is ring


AFRESH = {
    "losses": {"loss": 0.3},
    "losses of a graph that changes": {"loss": 0.3, "topology": "one_peer_exponential"},
    "losses where nodes are away": {"loss": 0.3, "away": {"share": 0.3, "spell": 4}},
    "Epidemic": {"algorithm": "epidemic"},
    "Epidemic with losses": {"algorithm": "epidemic", "loss": 0.2},
    "matchings": {"topology": "equi_dyn"},
    "lazy matchings": {"algorithm": "exact_diffusion", "topology": "equi_dyn"},
    "tokens": {"algorithm": "teleportation", "active": 5, "loss": 0.2},
}


def afresh(what: str) -> RunSpec:
    given = {"algorithm": "dsgd"} | AFRESH[what]
    return spec(given.pop("algorithm"), nodes=8, **given)


@pytest.mark.parametrize("what", AFRESH)
def test_drawn_losses_never_repeat(what: str) -> None:
    """Blocks differ from each other in any order of draws, and every row sums to 1."""
    run = afresh(what)
    graphs = run.resolve().graphs_after_faults
    assert graphs.period is None
    rounds = 5 * BLOCK
    drawn = matrices(graphs, 5)
    torch.testing.assert_close(drawn.sum(2), torch.ones(rounds, graphs.size).double())
    blocks = drawn.view(5, BLOCK, -1)
    for shift in range(1, 5):
        assert (blocks[shift:] != blocks[:-shift]).any(2).any(1).all()
        # round t + 64 is another one than round t, as any two rounds are: but for a few by chance
        assert (blocks[shift:] != blocks[:-shift]).any(2).double().mean() > 0.5
    assert torch.equal(graphs.draw(4).mixing(5).dense(), drawn[4 * BLOCK + 5])
    last = [r.resolve().graphs_after_faults.matrix(0) for r in (run, run.varied(seed=1))]
    assert torch.equal(last[0], drawn[0])
    assert not torch.equal(*last)


@pytest.mark.parametrize("what", AFRESH)
def test_all_columns_have_equal_weight_over_many_rounds(what: str) -> None:
    """Losses that repeat after 64 rounds would give some columns up to 8 % more weight. Here the
    mean of T column sums is 1 up to a standard deviation below 1 / sqrt(T)."""
    run = afresh(what)
    graphs, blocks = run.resolve().graphs_after_faults, 150
    sums = np.zeros(graphs.size)
    for b in range(blocks):
        block = graphs.draw(b)
        there = block.is_entry
        sums += np.bincount(block.indices[there], block.weights[there], graphs.size)
    T = blocks * BLOCK
    assert np.abs(sums / T - 1).max() < SHARP * 0.6 / T**0.5


def test_random_graphs_depend_on_the_run_s_seed_by_default() -> None:
    for name in ("erdos_renyi", "random_regular", "equi_static", "equi_dyn"):
        own, named = (
            [
                spec(nodes=12, topology={"name": name} | seed, seed=s).resolve().graphs_after_faults
                for s in (3, 4)
            ]
            for seed in ({}, {"seed": 3})
        )
        assert not torch.equal(own[0].matrix(), own[1].matrix()), name
        for graphs in named:
            assert torch.equal(graphs.matrix(), own[0].matrix()), name


@pytest.mark.skipif(not native.available(), reason="no C++ compiler on this machine")
@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("dsgd", {"topology": "equi_dyn"}),
        ("local_sgd", {"loss": 0, "away": {"share": 0.3, "spell": 4}}),
        ("teleportation", {"away": {"share": 0.3, "spell": 10}}),
        ("epidemic", {}),
        *(
            case
            for case in (
                ("teleportation", {}),
                ("epidemic", {"loss": 0}),
                ("exact_diffusion", {"topology": "equi_dyn", "loss": 0}),
            )
        ),
    ],
)
def test_engines_have_the_same_lost_messages_and_absent_nodes(
    name: str, settings: dict[str, Any]
) -> None:
    run = spec(name, **({"loss": 0.3, "rounds": 2 * BLOCK + 9, "nodes": 9} | settings))
    fleet = Fleet([run], compiled=True)
    (replayed,) = [outcome.curves for outcome in fleet.advance()]
    assert fleet.round_engine.tapes
    (plain,) = curves(run, compiled=False)
    graphed = Fleet([run])
    graphed.round_engine = GraphEngine(graphed.context)
    assert [outcome.curves for outcome in graphed.advance()] == [plain]
    for axis, values in plain.items():
        assert replayed[axis] == pytest.approx(values, rel=1e-3, abs=1e-6), axis


def test_a_lost_teleport_only_changes_the_bytes_sent() -> None:
    """A single token has no other messages."""
    (before,), (after,) = (
        curves(spec("teleportation", active=1)),
        curves(spec("teleportation", active=1, loss=0.9)),
    )
    for axis in before.keys() - {"bytes_total", "bytes_per_node"}:
        assert after[axis] == before[axis], axis
    assert after["bytes_total"][-1] > 5 * before["bytes_total"][-1]


@settings(deadline=None, max_examples=20)
@given(st.floats(0.01, 0.95), st.integers(0, 2**32 - 1))
def test_a_teleport_is_repeated_until_it_arrives(q: float, seed: int) -> None:
    """Attempts are geometric: more than m with probability q^m, and 1 / (1 - q) on average."""
    run = spec("teleportation", nodes=40, active=20, loss=q, seed=seed)
    drawn = np.stack([run.resolve().attempts(block) for block in range(8)])
    size = drawn.size
    assert drawn.min() >= 1
    assert abs(drawn.mean() - 1 / (1 - q)) < SHARP * q**0.5 / (1 - q) / size**0.5 + 1e-9
    for m in (1, 2, 5):
        share = q**m
        spread = SHARP * (share * (1 - share) / size) ** 0.5 + 8 / size  # rare ones are no normal
        assert abs((drawn > m).mean() - share) < spread
    fewer = np.stack([run.varied(loss=q / 2).resolve().attempts(block) for block in range(8)])
    assert (fewer <= drawn).all()
    part = run.varied(active=5, share=SharedDraw(first=3, among=20))
    assert np.array_equal(part.resolve().attempts(2), drawn[2][:, 3:8])


def test_attempts_are_only_drawn_for_tokens_that_move() -> None:
    assert spec("dsgd", loss=0.3).resolve().attempts(0) is None
    assert spec("teleportation").resolve().attempts(0) is None
    fixed = {"name": "teleportation", "holders": "fixed"}
    assert spec("teleportation", loss=0.3).varied(algorithm=fixed).resolve().attempts(0) is None


@pytest.mark.parametrize("name", [name for name in NAMES if name not in GOSSIPING])
def test_message_loss_is_refused_without_gossip(name: str) -> None:
    with pytest.raises(ValueError, match=f"{name} does not gossip .* remove it"):
        spec(name, loss=0.1)


AWAY = {"share": 0.3, "spell": 4}
LEAVING = ["dsgd", "local_sgd", "epidemic"]
"""Algorithms in which all present nodes are active."""
DRAWN = ["teleportation", "fedavg"]

aways = st.tuples(st.floats(0.05, 0.9), st.floats(1, 20)).filter(lambda a: a[0] < a[1] / (1 + a[1]))


@settings(deadline=None, max_examples=6)
@given(aways, st.integers(1, 9), st.integers(0, 2**32 - 1))
def test_a_node_is_back_a_round_sooner_every_round(drawn: Any, n: int, seed: int) -> None:
    """Also from one block of rounds to the next."""
    away = Away(share=drawn[0], spell=drawn[1])
    left = np.concatenate([draw_absence(away, seed, n, range(b, b + 1)) for b in range(6)])
    assert left.shape == (6 * BLOCK, n)
    assert ((left[:-1] > 0) <= (left[:-1] == left[1:] + 1)).all()


@pytest.mark.parametrize(("share", "spell"), [(0.2, 1), (0.3, 4), (0.5, 1), (0.1, 10), (0.6, 20)])
def test_shares_and_spells_are_those_of_a_markov_chain(share: float, spell: float) -> None:
    """The shares of rounds away, of departures and of returns. Each transition of a chain is drawn
    independently, so that the counts are martingales with these variances."""
    away, n = Away(share=share, spell=spell), 4000
    gone = draw_absence(away, 0, n, range(5)) > 0
    gone, following = gone[:-1], gone[1:]
    leave, back = share / (1 - share) / spell, 1 / spell
    for state, chance, other in ((gone, back, ~following), (~gone, leave, following)):
        draws, moves = state.sum(), (state & other).sum()
        allowed = SHARP * (draws * chance * (1 - chance)) ** 0.5
        assert abs(moves - chance * draws) <= allowed + 1e-9 * draws
    # of each round, nodes are independent; the chain is as good as stationary
    allowed = SHARP * (share * (1 - share) / n) ** 0.5 + np.exp(-8)
    assert (abs(gone.mean(1) - share) < allowed).all()


def test_absences_only_depend_on_seed_and_nodes() -> None:
    shared = {"nodes": 8, "away": AWAY}
    ring = spec("dsgd", topology="ring", lr=0.1, **shared)
    star = spec("local_sgd", topology="star", lr=0.2, loss=0.3, **shared)
    for t in range(BLOCK):
        alone = [(r.resolve().graphs_after_faults.mixing(t).degrees == 1) for r in (ring, star)]
        gone = torch.from_numpy(draw_absence(Away(**AWAY), 0, 8)[t] > 0)
        assert all(degrees[gone].all() for degrees in alone)
    other = draw_absence(Away(**AWAY), 1, 8)
    assert not np.array_equal(other, draw_absence(Away(**AWAY), 0, 8))


@settings(deadline=None, max_examples=6)
@given(
    st.sampled_from(["ring", "star", "complete", "base", "one_peer_exponential"]),
    st.integers(1, 9),
    st.integers(0, 2**32 - 1),
    st.sampled_from([0.0, 0.4]),
)
def test_an_absent_node_neither_sends_nor_receives(name: str, n: int, seed: int, q: float) -> None:
    away, graphs = Away(**AWAY), topology(name, n)
    left, drawn = (
        draw_absence(away, seed, n, range(3)),
        with_faults(graphs, Losses(q), Placement("all", Member(seed, n, n), away)),
    )
    every = zip(matrices(drawn, 3), matrices(graphs, 3), messages(drawn, 3), strict=True)
    for t, (W, before, sent) in enumerate(every):
        gone = torch.from_numpy(left[t] > 0)
        one = torch.ones(n, dtype=torch.float64)
        torch.testing.assert_close(W.sum(1), one)
        assert torch.equal(W[gone].float(), torch.eye(n)[gone])
        assert torch.equal(W[:, gone].float(), torch.eye(n)[:, gone])
        there = (~gone).double()
        pairs = torch.outer(there, there) * (before != 0) * (1 - torch.eye(n))
        assert sent == pairs.sum()
        if not q:
            off = pairs.bool()
            assert torch.equal(W[off], before[off])
            if torch.equal(before, before.T):
                torch.testing.assert_close(W.sum(0), one)  # and so the mean of those present


def test_absences_do_not_change_the_losses_between_present_nodes() -> None:
    ring, away = topology("ring", 9), Away(**AWAY)
    lost = lossy(ring, 0.4, 2)
    both = with_faults(ring, Losses(0.4), Placement("all", Member(2, 9, 9), away))
    every = zip(draw_absence(away, 2, 9)[:BLOCK], matrices(lost, 1), matrices(both, 1), strict=True)
    for gone, few, fewer in every:
        off = np.outer(gone == 0, gone == 0) & ~np.eye(9, dtype=bool)
        assert torch.equal(few[off], fewer[off])


def rows_of(run: RunSpec, compiled: bool) -> tuple[list[Tensor], list[Tensor]]:
    """Return the parameters after each round, from the start on, and the gradient of each round."""
    rows, gradients = [], []

    def on_round(_: int, state: State, seen: list[Gradient]) -> None:
        rows.append(state["x"].clone())
        gradients.extend(gradient.value.clone() for gradient in seen)

    WatchedFleet([run], on_round, compiled=compiled).advance()
    return rows, gradients


@compiled
@pytest.mark.parametrize("name", LEAVING)
def test_the_models_of_absent_nodes_do_not_change(name: str, compiled: bool) -> None:
    run = spec(name, away={"share": 0.3, "spell": 10}, weight_decay=0.1)
    seen, _ = rows_of(run, compiled)
    left = draw_absence(Away(share=0.3, spell=10), 0, 6, range(6))
    for t, (before, after) in enumerate(itertools.pairwise(seen)):
        gone = torch.from_numpy(left[t] > 0)
        assert torch.equal(before[gone], after[gone])
        if t > 0:
            assert (before != after).any(1)[~gone].all()


@pytest.mark.parametrize("name", DRAWN)
@pytest.mark.parametrize("share", [0.1, 0.45, 0.9])
def test_active_nodes_are_drawn_among_the_present_ones(name: str, share: float) -> None:
    """If there are too few, all of them are drawn, and the nodes that return first."""
    away = Away(share=share, spell=12)
    run, left = spec(name, nodes=7, active=4, away=away), draw_absence(away, 0, 7, range(6))
    short = 0
    for block in range(6):
        for i, holders in enumerate(run.resolve().holders(block)):
            waits = left[block * BLOCK + i]
            assert len(set(holders.tolist())) == 4
            assert sorted(waits[holders]) == sorted(waits)[:4]
            short += int((waits[holders] > 0).any())
    assert (short == 0) == (share == 0.1)


def test_all_present_nodes_are_drawn_equally_often() -> None:
    away, draws, chances = Away(**AWAY), np.zeros(9), np.zeros(9)
    variance = np.zeros(9)
    for seed in range(20):
        run = spec("teleportation", nodes=9, active=2, seed=seed, away=away)
        left = draw_absence(away, seed, 9, range(4))
        for block in range(4):
            for i, holders in enumerate(run.resolve().holders(block)):
                there = left[block * BLOCK + i] == 0
                if there.sum() > 2:
                    draws[holders] += 1
                    p = there * 2 / there.sum()
                    chances, variance = chances + p, variance + p * (1 - p)
    assert (abs(draws - chances) < SHARP * variance**0.5).all()


def test_only_present_nodes_count_gradients_and_bytes() -> None:
    away = Away(share=0.3, spell=10)
    run = spec("local_sgd", away=away, rounds=300, eval_every=7)
    left = draw_absence(away, 0, 6, range(5))
    (curve,) = curves(run)
    there = left == 0
    gradients, messages = [0], [0]
    for t in range(300):
        here = there[t]
        gradients.append(gradients[-1] + run.resolve().algorithm.local_steps * int(here.sum()))
        messages.append(messages[-1] + 2 * int((here & np.roll(here, 1)).sum()))
    rounds = [int(t) for t in curve["rounds"]]
    assert curve["gradients"] == [gradients[t] for t in rounds]
    assert curve["bytes_total"] == [4 * 6 * messages[t] for t in rounds]


def test_conditions_without_effect_are_settings_but_do_not_change_the_id() -> None:
    sound, rough = spec(), spec(loss=0.2, away=AWAY)
    assert not {"loss", "away"} & sound.model_dump().keys()
    assert settings_of(sound).items() >= {"loss": 0.0, "away.share": 0.0}.items()
    assert settings_of(rough).items() >= {"loss": 0.2, "away.share": 0.3, "away.spell": 4.0}.items()
    source = {
        "title": "t",
        "run": sound.model_dump(exclude={"algorithm", "active", "stop", "share"}),
        "grid": {"*": [{"loss": 0.0}, {"loss": 0.2}, {"away": AWAY}]},
        "method": [{"algorithm": "dsgd", "label": "{loss:g}, {away[share]:g}"}],
        "table": [{"name": "t", "values": ["consensus"], "pivot": "loss"}],
    }
    runs = Suite.from_source("s", source).all_runs()
    assert [run.label for run in runs] == ["0, 0", "0.2, 0", "0, 0.3"]


@pytest.mark.parametrize(
    ("name", "given", "words"),
    [
        ("dsgd", {"momentum": 0.5}, "momentum of an absent node would change"),
        ("gradient_tracking", {}, "keeps more than parameters"),
        ("allreduce", {}, "needs all nodes in every round"),
        ("dsgd", {"away": {"share": 0.6, "spell": 1}}, "more than spell / .1 . spell. = 0.5"),
        ("dsgd", {"away": {"share": 0.5, "spell": 0.5}}, "greater than or equal to 1"),
        ("dsgd", {"away": {"share": 0.5, "spel": 3}}, "did you mean 'spell'"),
    ],
)
def test_away_is_refused_if_an_algorithm_does_not_support_it(
    name: str, given: Any, words: str
) -> None:
    with pytest.raises(ValueError, match=words):
        spec(name, **({"away": AWAY} | given))
