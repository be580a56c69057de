"""Algorithms that choose their active nodes, and tokens that walk."""

import itertools
from collections import Counter

import networkx as nx
import numpy as np
import pytest
from scipy import stats

import teleport_bench as tb
from teleport_bench.problems.learning import Learning

UNEVEN = {
    "name": "classification",
    "model": "logistic",
    "data": "digits",
    "partition": {"name": "by_size", "alpha": 0.5},
}
LOLLIPOP = [[0, 1], [0, 2], [1, 2], [0, 3], [3, 4]]


def a_run(algorithm, **settings):
    shared = {"nodes": 8, "active": 3, "problem": "quadratic", "lr": 0.05, "rounds": 70}
    return tb.RunSpec(algorithm=algorithm, **(shared | settings))


def register(holders):
    base = tb.ALGORITHMS["teleportation"].component
    tb.ALGORITHMS.register("mine")(type("Mine", (base,), {"holders": holders}))
    return "mine"


def holders_of(spec, blocks):
    run = spec.resolve()
    return np.concatenate([run.holders(block) for block in range(blocks)])


def walk(links, **settings):
    return a_run({"name": "teleportation_walk", "links": links}, **settings)


def test_the_gradients_are_those_of_the_chosen_nodes():
    def in_turn(_, previous, n_tokens, nodes, __):
        return np.arange(n_tokens) if previous is None else (previous + 1) % nodes.n_nodes

    def first_nodes(_, __, n_tokens, *___):
        return range(n_tokens)

    spec = a_run(register(in_turn))
    expected = (np.arange(192)[:, None] + np.arange(3)) % 8
    assert (spec.resolve().holders(2) == expected[128:]).all()
    assert (holders_of(spec, 3) == expected).all()
    base = tb.ALGORITHMS["teleportation"].component
    tb.ALGORITHMS.register("first")(type("First", (base,), {"holders": first_nodes}))
    fixed = tb.run(a_run({"name": "teleportation", "holders": "fixed"}))
    assert tb.run(a_run("first")).curves == fixed.curves


def test_a_choice_by_sizes_is_the_same_in_any_fleet_and_is_simulated_without_data(monkeypatch):
    def by_size(_, __, n_tokens, nodes, random):
        return random.choice(nodes.n_nodes, n_tokens, False, nodes.sizes / nodes.sizes.sum())

    spec = a_run(register(by_size), problem=UNEVEN)
    together = tb.run_fleet([spec, spec.varied(lr=0.1), spec.varied(seed=1)])
    assert together[0].curves["train_loss"] == tb.run(spec).curves["train_loss"]
    sizes = together[0].problem["shard_sizes"]
    assert together[0].node_data == together[1].node_data == {"sizes": sizes}
    visits = np.bincount(holders_of(spec, 8).ravel(), minlength=8)
    assert stats.spearmanr(visits, sizes).statistic > 0.9
    monkeypatch.delattr(Learning, "shards")
    for record in together:
        assert (
            tb.simulate(record, tb.Network()).total_bytes.tolist() == record.curves["bytes_total"]
        )


@pytest.mark.parametrize(
    "chosen", [[1, 1, 2], [0, 1], [0, 1, 8], [-1, 0, 1], [0.0, 1.0, 2.0], None]
)
def test_anything_but_k_distinct_nodes_is_refused(chosen):
    record = tb.run(a_run(register(lambda *_: chosen)))
    assert "holders must return 3 distinct nodes from 0 to 7" in record.error


def test_outages_and_the_search_for_k_are_refused():
    with pytest.raises(tb.UserError, match="rules out away"):
        walk("ring", away={"share": 0.1, "spell": 2})
    with pytest.raises(tb.UserError, match='use active = "best"'):
        walk("ring", share={"first": 0, "among": 4})


def test_tokens_walk_along_links_and_are_a_uniform_sample_on_an_irregular_graph():
    holders = holders_of(walk({"name": "graph", "edges": LOLLIPOP}, nodes=5, active=2), 500)
    moves = {*zip(holders[:-1].ravel().tolist(), holders[1:].ravel().tolist(), strict=True)}
    links = {pair for i, j in LOLLIPOP for pair in ((i, j), (j, i))}
    assert moves == links | {(i, i) for i in range(5)}
    counts = Counter(map(tuple, holders[::40].tolist()))  # far enough apart to be independent
    assert counts.keys() == {*itertools.permutations(range(5), 2)}
    assert stats.chisquare([*counts.values()]).pvalue > 0.01


def test_messages_cost_each_link_of_a_shortest_path():
    spec = walk("torus", nodes=25, problem={"name": "quadratic", "dim": 2})
    graph = nx.from_numpy_array(tb.topology("torus", 25).matrix().numpy())
    distance = dict(nx.all_pairs_shortest_path_length(graph))
    holders = holders_of(spec, 2)[:70].tolist()
    hops = latencies = 0
    for before, now in zip([holders[0], *holders], holders, strict=False):
        for pairs in (zip(before, now, strict=True), itertools.permutations(now, 2)):
            lengths = [distance[i][j] for i, j in pairs]
            hops += sum(lengths)
            latencies += max(lengths)
    assert tb.run(spec).final("bytes_total") == 8 * hops
    costs = tb.simulate(spec, tb.Network(compute=0, latency=1), [70])
    assert (costs.total_bytes[0], costs.time[0]) == (8 * hops, latencies)


def test_links_must_be_static():
    with pytest.raises(tb.UserError, match="use a static graph"):
        walk("one_peer_exponential").check()
