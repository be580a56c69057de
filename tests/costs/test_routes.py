"""Routes on links of unequal times, against networkx and under other orders of the nodes."""

import networkx as nx
import numpy as np
import pytest

import teleport_bench as tb
from teleport_bench.costs.machines import routes_on
from teleport_bench.costs.messages import between_nodes

GRAPHS = {
    "small world": nx.connected_watts_strogatz_graph(14, 4, 0.3, seed=1),
    "torus": nx.convert_node_labels_to_integers(nx.grid_2d_graph(3, 4, periodic=True)),
    "with leaves": nx.compose(nx.star_graph(9), nx.cycle_graph(5)),
}


def times_of(graph, n_values, *, symmetric):
    """Few values make many paths equally fast."""
    times = np.random.default_rng(0).integers(1, n_values + 1, (len(graph), len(graph))) ** 2
    return np.maximum(times, times.T) if symmetric else times


def network_of(graph, times, order=None, **settings):
    order = list(range(len(graph)) if order is None else order)
    links = {"name": "graph", "edges": [[order.index(i), order.index(j)] for i, j in graph.edges]}
    latencies = times[np.ix_(order, order)]
    return tb.Network(links=links, latencies=latencies, latencies_unit="ms", compute=0, **settings)


def spec_of(graph, algorithm="allreduce", **settings):
    run = {"nodes": len(graph), "problem": "quadratic", "lr": 0.1, "rounds": 1}
    return tb.RunSpec(algorithm=algorithm, **run | settings)


def seconds(graph, network, *method, **settings):
    return tb.simulate(spec_of(graph, *method, **settings), network, [1], 1000).time[0]


@pytest.mark.parametrize("upload", [None, 4e5])
@pytest.mark.parametrize("name", GRAPHS)
def test_neighbours_use_their_link_and_others_the_fastest_path(name, upload):
    graph = GRAPHS[name].to_directed()
    times = times_of(graph, 9, symmetric=False)
    for i, j in graph.edges:
        graph[i][j]["ms"] = times[i, j] + (10 if upload else 0)
    network = network_of(graph, times, upload=upload)
    routes = routes_on(network, spec_of(graph).resolve().member, 4000)
    for i, fastest in nx.all_pairs_dijkstra_path_length(graph, weight="ms"):
        for j in fastest.keys() - {i}:
            path = routes.path(i, j)
            expected = graph[i][j]["ms"] if j in graph[i] else fastest[j]
            assert nx.path_weight(graph, path, "ms") == expected
            hops = routes.hops(between_nodes(np.array([i]), np.array([j]), np.ones(1), 1))
            assert [hop.receivers.item() for hop in hops] == path[1:]
            assert routes.distance[i, j] == len(hops)


@pytest.mark.parametrize("upload", [None, 1e4], ids=["tree", "ring"])
@pytest.mark.parametrize("n_values", [2, 9])
@pytest.mark.parametrize("name", GRAPHS)
def test_the_order_of_the_rows_does_not_change_an_all_reduce(name, n_values, upload):
    graph = GRAPHS[name]
    times = times_of(graph, n_values, symmetric=n_values == 2)
    orders = (np.random.default_rng(seed).permutation(len(graph)) for seed in range(6))
    found = [seconds(graph, network_of(graph, times, order, upload=upload)) for order in orders]
    assert found == pytest.approx([found[0]] * 6, rel=1e-12)


def test_an_all_reduce_avoids_a_slow_link_on_which_gossip_stays():
    ring = nx.cycle_graph(4)
    times = np.ones((4, 4))
    times[0, 3] = times[3, 0] = 150
    assert seconds(ring, network_of(ring, times)) == pytest.approx(0.004)
    assert seconds(ring, network_of(ring, times), "dsgd") == pytest.approx(0.15)


@pytest.mark.parametrize("name", GRAPHS)
def test_links_with_one_latency_take_the_fewest_hops(name):
    graph = GRAPHS[name]
    upload = list(1e4 * np.arange(1, len(graph) + 1))
    matrix = network_of(
        graph, np.where(nx.to_numpy_array(graph, sorted(graph)), 5, 99), upload=upload
    )
    single = tb.Network(links=dict(matrix.links), latency=0.005, compute=0, upload=upload)
    for algorithm in ("allreduce", "dsgd"):
        assert seconds(graph, matrix, algorithm) == seconds(graph, single, algorithm)
