"""Graphs keep the names of their nodes until they are joined to tables; networkx decides."""

import contextlib
import pickle
from pathlib import Path

import networkx as nx
import numpy as np
import pandas as pd
import pytest

import teleport_bench as tb
from teleport_bench.suite.stored import from_json, to_json
from teleport_bench.topologies.graph import links_of, read_graph

TOWNS = ["Lima", "São Paulo", "Tokyo", "Accra", "Oslo"]
CHAIN = nx.path_graph(TOWNS)
ROWS = sorted(TOWNS)
PING = {"latencies": "ping.csv", "latencies_unit": "ms", "compute": 0}
NETWORK = 'network = { latencies = "ping.csv", latencies_unit = "ms", compute = "5 ms" }'
WRITERS = {
    "g.gml": nx.write_gml,
    "g.net": nx.write_pajek,
    "g.csv": lambda graph, file: nx.write_edgelist(graph, file, delimiter=",", data=False),
    "g.graphml": lambda graph, file: nx.write_graphml(labelled(graph), file),
    "g.gexf": lambda graph, file: nx.write_gexf(labelled(graph), file),
    "igraph.graphml": lambda graph, file: nx.write_graphml(labelled(graph, "name"), file),
}


@pytest.fixture(autouse=True)
def _folder(tmp_path):
    with contextlib.chdir(tmp_path):
        write_ping()
        WRITERS["g.csv"](CHAIN, "g.csv")
        yield


def labelled(graph, key="label"):
    return nx.convert_node_labels_to_integers(graph, label_attribute=key)


def write_ping(rows=ROWS, filler=100.0, file="ping.csv"):
    """Neighbours in the chain are 5 ms apart."""
    times = [[5 if CHAIN.has_edge(a, b) else 0 if a == b else filler for b in rows] for a in rows]
    pd.DataFrame(times, rows, rows).to_csv(file)


def named(choice, rows=ROWS):
    return nx.Graph((rows[i], rows[j]) for i, j in choice["edges"]).adj


def graph(file):
    return f'{{ name = "graph", edges = "{file}" }}'


def load(method, rest=NETWORK, run="nodes = 5, rounds = 2", overrides=()):
    run = f'run = {{ {run}, lr = 0.1, problem = "quadratic" }}'
    text = f'title = "s"\n{run}\nmethod = [{{ {method} }}]\n{rest}'
    Path("s.toml").write_text(text, "utf-8")
    suite = tb.Suite.load("s.toml", overrides)
    specs = [run.spec for run in suite.planned()]
    assert [run.spec for run in from_json(to_json(suite)).planned()] == specs
    return suite, specs


def seconds(network, algorithm="dsgd", **settings):
    spec = tb.RunSpec(algorithm=algorithm, nodes=5, problem="quadratic", lr=1, rounds=1, **settings)
    return float(tb.simulate(spec, network, [1], 1000).time[0])


@pytest.mark.parametrize("file", WRITERS)
def test_a_file_is_one_graph_as_links_and_as_topology(file):
    WRITERS[file](CHAIN, file)
    assert links_of(file) == [(0, 1), (1, 2), (2, 3), (3, 4)]  # alone, it keeps its order
    assert named(tb.Network(links=file, **PING).links) == CHAIN.adj
    method = f'algorithm = "dsgd", topology = {graph(file)}'
    for network in (NETWORK, NETWORK.replace("{", f'{{ links = "{file}",')):
        _, (spec,) = load(method, network, 'nodes = 5, rounds = "1.001 s"')
        assert named(spec.topology) == CHAIN.adj
        assert spec.rounds == 100


def test_a_graph_of_networkx_keeps_its_names():
    given = {"name": "graph", "edges": CHAIN}
    network = tb.Network(links=given, **PING)
    assert named(network.links) == CHAIN.adj
    assert network == tb.Network(**network.model_dump(exclude_defaults=True) | {"compute": 0})
    assert network == pickle.loads(pickle.dumps(network))
    spec = tb.RunSpec(algorithm="dsgd", nodes=5, problem="quadratic", lr=0.1, rounds=1)
    planned = tb.with_budget(spec, tb.Network(**PING), "1 s", topology=given)
    assert named(planned.topology) == CHAIN.adj


def test_a_spec_that_has_lost_the_names_is_refused():
    with pytest.raises(tb.UserError, match="in that file's order"):
        seconds(tb.Network(links="g.csv", **PING), topology={"name": "graph", "edges": "g.csv"})


def test_graphs_are_joined_wherever_they_are_written():
    walk = f'algorithm = {{ name = "teleportation_walk", links = {graph("g.csv")} }}, active = 2'
    assert named(load(walk)[1][0].algorithm["links"]) == CHAIN.adj
    nested = f'algorithm = "dsgd", topology = {{ name = "matcha", graph = {graph("g.csv")} }}'
    assert named(load(nested)[1][0].topology["graph"]) == CHAIN.adj
    _, (spec,) = load('algorithm = "dsgd"', overrides=[f"topology={graph('g.csv')}"])
    assert named(spec.topology) == CHAIN.adj
    tokens = f'algorithm = "teleportation", active = 5, topology = {graph("g.csv")}'
    assert named(load(tokens)[1][0].topology, TOWNS) == CHAIN.adj


def test_equal_time_is_that_of_d_sgd_on_the_joined_graph():
    run = f"nodes = 5, rounds = 10, topology = {graph('g.csv')}"
    assert load('algorithm = "dsgd"', f'equal = "time"\n{NETWORK}', run)[1][0].rounds == 10


def test_two_files_with_the_same_numbers_keep_their_own_names():
    other = nx.path_graph(TOWNS[2:] + TOWNS[:2])
    WRITERS["g.csv"](other, "h.csv")
    grid = f"grid = {{ topology = [{graph('g.csv')}, {graph('h.csv')}] }}"
    _, specs = load('algorithm = "dsgd"', f"{NETWORK}\n{grid}")
    assert [named(spec.topology) for spec in specs] == [CHAIN.adj, other.adj]


def test_each_network_of_a_grid_has_its_own_order():
    write_ping(ROWS[::-1], file="back.csv")
    rest = """network = { latencies_unit = "ms", compute = "5 ms" }
grid = { "network.latencies" = ["ping.csv", "back.csv"] }"""
    _, (first, second) = load(f'algorithm = "dsgd", topology = {graph("g.csv")}', rest)
    assert named(first.topology) == named(second.topology, ROWS[::-1]) == CHAIN.adj


def test_a_topology_picks_its_nodes_from_a_larger_table():
    write_ping(["Apia", *ROWS, "Zug"])
    method = f'algorithm = "dsgd", topology = {graph("g.csv")}'
    assert load(method, run='nodes = 5, rounds = "1.001 s"')[1][0].rounds == 100


def test_a_table_with_its_own_order_is_refused():
    write_ping(ROWS[::-1], file="back.csv")
    table = 'table = [{ name = "t", values = ["time"], network = { latencies = "back.csv" } }]'
    with pytest.raises(tb.UserError, match="'t' lists the nodes in another order"):
        load(f'algorithm = "dsgd", topology = {graph("g.csv")}', f"{NETWORK}\n{table}")


@pytest.mark.parametrize(
    ("nodes", "rows"), [(TOWNS, list("abcde")), (TOWNS, range(5)), (range(5), ROWS)]
)
def test_names_without_a_match_are_refused_unless_one_file_has_numbers(nodes, rows):
    nx.write_gml(nx.path_graph(nodes), "g.gml")
    pd.DataFrame(1.5 - 1.5 * np.eye(5), rows, rows).to_csv("ping.csv")
    message = "g.gml and ping.csv can only be joined by position"
    has_numbers = range(5) in (nodes, rows)
    expect, kind = (
        (pytest.warns, tb.TeleportWarning) if has_numbers else (pytest.raises, tb.UserError)
    )
    with expect(kind, match=message):
        tb.Network(links="g.gml", **PING)
    with expect(kind, match=message):
        load(f'algorithm = "dsgd", topology = {graph("g.gml")}')


@pytest.mark.parametrize("options", [{}, {"delimiter": ","}, {"fmt": "%.1f"}, {"header": "i j"}])
def test_ids_of_savetxt_are_integers(options):
    edges = nx.path_graph([0, 11, 2, 10, 1, 3, 9, 4, 8, 5, 7, 6]).edges
    np.savetxt("edges.txt", list(edges), **options)
    assert links_of("edges.txt") == sorted(tuple(sorted(edge)) for edge in edges)


@pytest.mark.parametrize(
    ("text", "delimiter"),
    [
        ("Bonn,+DE1 St+Malo,+FR2 7\nSt+Malo,+FR2 Graz3 2\nGraz3 Ulm4 1\n", None),
        ("Bonn,+DE1 Lyon,+FR2 7\nBonn,+DE1 Graz,+AT3 2\n", None),
        ("Bonn,DE Lyon,FR\nLyon,FR Graz,AT\n", None),
        ("Router 1,Router 2\nRouter 2,Router 3\n", ","),
        ("New York,San Jose\nNew York,Los Angeles\n", ","),
    ],
)
def test_names_may_have_commas_or_blanks(text, delimiter):
    Path("edges.txt").write_text(text)
    edges, (names,), _ = read_graph("edges.txt")
    expected = nx.read_edgelist("edges.txt", delimiter=delimiter, data=False)
    assert named({"edges": edges}, names) == expected.adj


TIMED = {
    "t.gml": (nx.write_gml, "delay"),
    "t.graphml": (nx.write_graphml, "latency_ms"),
    "t.gexf": (nx.write_gexf, "rtt"),
    "t.net": (nx.write_pajek, "weight"),
    "t.txt": (nx.write_edgelist, "latency"),
    "t.intra": (nx.write_weighted_edgelist, "weight"),
    "t.csv": (lambda g, file: nx.to_pandas_edgelist(g).to_csv(file), "Latency (ms)"),
}


@pytest.mark.parametrize("file", TIMED)
def test_times_on_links_are_not_dropped_in_silence(file):
    write, key = TIMED[file]
    ring = nx.cycle_graph(5)
    write(ring, file)
    tb.Network(links=file, latency=0.01, compute=0)
    nx.set_edge_attributes(ring, 7.5, key)
    write(ring, file)
    with pytest.warns(tb.TeleportWarning, match=f"links of {file} have .*`latencies`"):
        tb.Network(links=file, latency=0.01, compute=0)
    with pytest.warns(tb.TeleportWarning, match="`latencies`"):
        load(f'algorithm = "dsgd", topology = {graph(file)}', "network = { compute = 1 }")
    tb.Network(links=file, latencies=np.ones((5, 5)), latencies_unit="ms", compute=0)
    if key != "weight":
        with pytest.raises(tb.UserError, match="which is not read"):
            tb.Network(links=file, upload="1 Mbit/s", compute=0)


@pytest.mark.parametrize("filler", [np.nan, np.inf, -1.0, 0.0, 9999.0])
def test_pairs_without_a_link_do_not_count(filler):
    times = nx.to_numpy_array(CHAIN, ROWS, nonedge=filler, weight=None)
    times[nx.to_numpy_array(CHAIN, ROWS) > 0] = 5
    np.fill_diagonal(times, 0)
    pd.DataFrame(times, ROWS, ROWS).to_csv("ping.csv")
    from_file = tb.Network(links="g.csv", **PING)
    uniform = tb.Network(links=dict(from_file.links), latency=0.005, compute=0)
    from_array = tb.Network(links=dict(from_file.links), **PING | {"latencies": times})
    for algorithm, active in (("fedavg", 5), ("allreduce", 5), ("dsgd", 5), ("teleportation", 2)):
        expected = pytest.approx(seconds(uniform, algorithm, active=active))
        assert seconds(from_file, algorithm, active=active) == expected
        assert seconds(from_array, algorithm, active=active) == expected
    on_links = NETWORK.replace("{", '{ links = "g.csv",')
    _, (spec,) = load('algorithm = "ad_psgd_async"', on_links, 'nodes = 5, rounds = "1 s"')
    assert spec.rounds > 10


def test_only_pairs_without_a_link_may_be_left_out():
    write_ping(filler=np.nan)
    with pytest.raises(tb.UserError, match="line 2: expected a latency"):
        tb.Network(**PING)
    with pytest.raises(tb.UserError, match="no time for the link from node 0 to node 1"):
        tb.Network(links="chain", **PING).check(5)
    with pytest.raises(tb.UserError, match="leaves out some pairs of nodes, which needs links"):
        tb.Network(**PING | {"latencies": [[0, None], [1, 0]]})
    write_ping(filler=0)
    with pytest.raises(tb.UserError, match="from node 0 to node 1 a latency of 0"):
        tb.Network(links="chain", **PING).check(5)


def test_an_all_reduce_on_links_says_what_it_ignores():
    home = {"name": "home-v2", "compute": 0}
    with pytest.warns(tb.TeleportWarning, match="all_reduce has no effect with links"):
        written = tb.Network(**home, links="ring", all_reduce="direct")
    assert seconds(written, "allreduce") == seconds(tb.Network(**home, links="ring"), "allreduce")
    with pytest.warns(tb.TeleportWarning, match="links joins all 5 nodes"):
        seconds(tb.Network(**home, links="complete"), "allreduce")
