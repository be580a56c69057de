"""Networks with `links`: files of edges, methods on the network's graph, and bytes with hops."""

import csv

import networkx as nx
import numpy as np
import pytest

import teleport_bench as tb
from teleport_bench.costs.routes import Routes
from teleport_bench.spec.components import build_algorithm

EDGES = [(0, 1), (0, 2), (1, 2), (2, 3), (3, 4), (3, 5), (5, 6)]
GRAPH = {"name": "graph", "edges": EDGES}
RUN = {"nodes": 7, "rounds": 4, "lr": 0.01, "problem": {"name": "quadratic", "dim": 10}}
VECTOR = 40
SUITE = """title = "Fixed"
[network]
compute = 0.5
latency = 0.25
{links}
[run]
nodes = 7
rounds = 4
problem = {{ name = "quadratic", dim = 10 }}
{rest}
"""
DSGD = 'lr = 0.1\n[[method]]\nalgorithm = "dsgd"\n'


def load(folder, rest, links='links = "edges.txt"', edges=None):
    (folder / "edges.txt").write_text(edges or "".join(f"{i} {j}\n" for i, j in EDGES))
    (folder / "s.toml").write_text(SUITE.format(links=links, rest=rest))
    return tb.Suite.load(str(folder / "s.toml"))


def as_networkx(W):
    return nx.Graph(
        (i, j) for i, j in zip(W.rows.tolist(), W.indices.tolist(), strict=True) if i != j
    )


def links_of(spec, t=0):
    return {*map(frozenset, as_networkx(spec.resolve().graphs_before_faults.mixing(t)).edges)}


def test_results_count_each_hop_and_open_without_the_file(tmp_path):
    table = '[[table]]\nvalues = ["bytes_per_node"]\nname = '
    rest = f"""{DSGD}[[method]]\nalgorithm = "dsgd"\nlabel = "own"\ntopology = "network"
{table}"own"\n{table}"star"\nnetwork = {{ links = "star" }}"""
    suite = load(tmp_path, rest)
    assert not suite.notes()
    tb.run_suite(suite, tmp_path, device="cpu", progress=False)
    (tmp_path / "edges.txt").unlink()

    def sent(graph):
        topologies = nx.cycle_graph(7).edges, EDGES
        hops = [sum(nx.shortest_path_length(graph, *e) for e in edges) for edges in topologies]
        return [4 * 2 * VECTOR * n / 7 for n in hops]

    assert tb.load_results(tmp_path / "s").runs["bytes_per_node"].tolist() == sent(nx.Graph(EDGES))
    for name, graph in (("own", nx.Graph(EDGES)), ("star", nx.star_graph(6))):
        rows = csv.DictReader((tmp_path / "s/tables" / f"{name}.csv").read_text().splitlines())
        assert [float(row["bytes_per_node_mean"]) for row in rows] == pytest.approx(
            sent(graph), 1e-5
        )


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"edges": "0 1\n1 2\n3\n"}, "edges.txt: line 3"),
        ({"edges": "0 1\n1 2\n"}, "has 3 nodes"),
        ({"edges": "0 1\n1 2\n3 4\n4 5\n5 6\n"}, "not connected"),
        ({"links": 'links = "absent.txt"'}, "cannot read"),
        ({"links": 'links = "tours"'}, "torus"),
        ({"links": 'links = "one_peer_exponential"'}, "static"),
    ],
)
def test_a_mistake_is_reported_with_its_line_before_any_run(given, message, tmp_path):
    with pytest.raises(tb.UserError, match=rf"(line |:)5\b.*{message}"):
        load(tmp_path, DSGD, **given)


def test_the_word_needs_links(tmp_path):
    with pytest.raises(tb.UserError, match=r"13\b.*needs a network with a fixed graph"):
        load(tmp_path, DSGD + 'topology = "network"', links="")


def test_edges_and_machines_are_joined_by_their_names(tmp_path):
    (tmp_path / "e.csv").write_text("source,target\nrome,oslo\nrome,lima\n")
    (tmp_path / "m.csv").write_text("node,compute\noslo,1\nlima,2\nrome,3\n")
    network = tb.Network(compute=tmp_path / "m.csv", links=tmp_path / "e.csv")
    assert dict(as_networkx(network.graph(3).mixing(0)).degree) == {0: 1, 1: 1, 2: 2}
    assert network.compute == [1, 2, 3]


@pytest.mark.filterwarnings("ignore:.*changes the budget")
def test_the_graph_follows_the_grid_and_can_be_tuned(tmp_path):
    rest = f"""{DSGD}[grid]\n"network.links" = ["edges.txt", "star"]
[tune]\nseeds = [9]\nmetric = "objective_gap"\ntopology = ["network", "ring"]"""
    suite = load(tmp_path, rest, links="")
    assert [run.spec.topology["name"] for run in suite.tuning] == ["graph", "ring", "star", "ring"]
    assert "topology.edges" not in suite.tuning[0].settings
    tb.run_suite(suite, tmp_path, device="cpu", progress=False)
    runs = tb.load_results(tmp_path / "s").runs
    assert runs["network.links"].tolist() == ["edges.txt", "star"]


def test_declared_spaces_know_the_graph(tmp_path):
    rest = """[tune]\nseeds = [7, 8, 9]\nmetric = "objective_gap"\ntrials = 8\nlr = [0.1, 0.2]
[[method]]\nalgorithm = "relaysgd"\n[[method]]\nalgorithm = "teleportation_walk"\nactive = 2"""
    trials = load(tmp_path, rest).tuning
    assert "graph" in {run.spec.topology["name"] for run in trials}
    assert "algorithm.links" not in trials[-1].tuned


def on_graph(algorithm, budget="60 s", links=GRAPH, **settings):
    network = tb.Network(
        compute=0.5, latency=0.25, upload=400, overhead=0.01, overlap=True, links=links
    )
    spec = tb.RunSpec(algorithm=algorithm, **RUN | settings)
    return tb.with_budget(spec, network, budget, topology="network"), network


def test_relaysgd_gets_spanning_trees():
    spec, _ = on_graph({"name": "relaysgd", "trees": 2})
    first, second = links_of(spec, 0), links_of(spec, 1)
    assert first != second
    for tree in (first, second):
        assert tree <= {*map(frozenset, EDGES)}
        assert len(tree) == 6
        assert nx.is_tree(nx.Graph(map(tuple, tree)))


def test_tokens_walk_along_the_links():
    holders = on_graph("teleportation_walk", active=2)[0].resolve().holders(0)
    moves = zip(holders[:-1].ravel(), holders[1:].ravel(), strict=True)
    assert {frozenset((i, j)) for i, j in moves if i != j} == {*map(frozenset, EDGES)}


@pytest.mark.filterwarnings("ignore:.*links joins all 7 nodes")
def test_directed_links_work_in_both_directions():
    W = on_graph("extra", links="exponential")[0].resolve().graphs_before_faults.matrix()
    directed = tb.topology("exponential", 7).matrix()
    assert ((W > 0) == (directed + directed.T > 0)).all()


@pytest.mark.parametrize("links", [GRAPH, "star"], ids=["file", "star"])
@pytest.mark.parametrize("name", tb.ALGORITHMS.names())
def test_every_method_runs_on_a_graph_within_its_budget(name, links):
    method = build_algorithm(tb.ALGORITHMS.resolve(name))
    settings = {"active": 3} if method.partial_participation else {}
    for budget, cost, limit in (("60 s", "time", 60), ("3 kB", "total_bytes", 7 * 3000)):
        spec, network = on_graph(name, budget, links, **settings)
        costs = tb.simulate(spec, network, [spec.rounds, spec.rounds + 1])
        spent, with_one_more = getattr(costs, cost)
        assert spent <= limit * (1 + 1e-9) < with_one_more
    assert tb.run(spec, "cpu").status == "finished"


@pytest.mark.parametrize("name", ["torus", "hypercube", "ring"])
def test_routes_are_shortest_paths_and_a_ring_of_links(name):
    topology = tb.topology(name, 16)
    routes, graph = Routes(topology), as_networkx(topology.mixing(0))
    for i, j in np.ndindex(16, 16):
        assert routes.path(i, j) in nx.all_shortest_paths(graph, i, j)
    tour = np.argsort(routes.place_on_tour).tolist()
    assert nx.is_path(graph, [*tour, tour[0]])
