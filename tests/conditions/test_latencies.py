"""Networks in seconds: delays by distance as in the paper, and measured latencies from a file."""

import json

import numpy as np
import pandas as pd
import pytest

import teleport_bench as tb
from teleport_bench.analysis.simulate import simulate
from teleport_bench.conditions.latencies import read_latencies
from teleport_bench.conditions.network import Network

MATRIX = [[0.0, 12.5, 80.0], [13.0, 0.0, 41.0], [79.5, 40.0, 0.0]]


def spec(**settings):
    defaults = {"algorithm": "dsgd", "nodes": 25, "problem": "quadratic", "lr": 0.1, "rounds": 20}
    return tb.RunSpec(**defaults | settings)


def seconds(run, **network):
    return simulate(run, Network(**network), [run.rounds]).time[0]


def test_the_ring_waits_tau_and_others_at_most_24_tau_a_message_as_the_paper_says():
    network = {"delay": 5e-6, "distance": "paper", "compute": 0.0}
    assert seconds(spec(), **network) == pytest.approx(20 * 5e-6)
    assert 20 * 5e-6 < seconds(spec(topology="base"), **network) <= 20 * 24 * 5e-6
    fused = seconds(spec(algorithm="teleportation", active=8), form="fused", **network)
    assert 20 * 5e-6 < fused <= 20 * 24 * 5e-6


@pytest.mark.parametrize(
    ("distance", "of"),
    [
        ("line", lambda gap: gap),
        ("ring", lambda gap: min(gap, 25 - gap)),
        ("paper", lambda gap: gap % 24),
    ],
)
def test_a_round_of_teleportation_waits_for_its_slowest_teleport_and_gossip(distance, of):
    run = spec(algorithm="teleportation", active=5, momentum=0.9)
    holders = run.resolve().holders(0)[:20].tolist()

    def slowest(senders, receivers):
        pairs = zip(senders, receivers, strict=True)
        return max(0 if i == j else 1e-4 + 5e-6 * of(abs(i - j)) for i, j in pairs)

    gossips = sum(slowest(held, held[1:] + held[:1]) for held in holders)
    teleports = sum(map(slowest, holders[:-1], holders[1:], strict=True))
    found = seconds(run, latency=1e-4, delay=5e-6, distance=distance, compute=1e-3, form="simple")
    assert found == pytest.approx(20 * 1e-3 + gossips + teleports)


def test_measured_latencies_are_from_the_row_to_the_column():
    network = {"latencies": MATRIX, "latencies_unit": "ms", "compute": 0.0}
    one_way = spec(nodes=3, topology="one_peer_exponential", rounds=1)
    receivers, senders = np.nonzero(tb.topology("one_peer_exponential", 3).matrix().numpy())
    assert seconds(one_way, **network) == pytest.approx(
        np.array(MATRIX)[senders, receivers].max() / 1e3
    )
    assert seconds(spec(nodes=2), **network) == pytest.approx(20 * 0.013)
    served = spec(nodes=3, algorithm="fedavg", active=2, rounds=1)
    assert seconds(served, **network) == pytest.approx(0.08)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"delay": 1e-6}, "seconds of a gradient"),
        ({"delay": 1e-6, "compute": 0, "tau": 5}, "tau has no effect"),
        ({"distance": "line"}, "no effect without delay"),
        ({"latencies": MATRIX, "compute": 0}, "go together"),
        ({"latencies": MATRIX[:2], "latencies_unit": "s", "compute": 0}, "square"),
        (
            {"latencies": MATRIX, "latencies_unit": "s", "compute": 0},
            "of 3 nodes, but a run has 25",
        ),
    ],
)
def test_mistakes_are_refused(settings, message):
    with pytest.raises(ValueError, match=message):
        seconds(spec(), **settings)


NAMED = pd.DataFrame(MATRIX, ["Bonn", "Oslo", "New York"], ["Bonn", "Oslo", "New York"])
BY_ID = pd.DataFrame(MATRIX, [6045, 6012, 6110], [6045, 6012, 6110])


@pytest.mark.parametrize(
    "content",
    [
        b"0 12.5 80\n13 0 41\n79.5 40 0\n",
        b"# ms\r\n-;12.5;80;\r\n13;-;41;\r\n79.5;40;-;\r\n;;;\r\n",
        b",12.5,80\n13,0,41\n79.5,40,0\n",
        b",12.5,80\n13,,41\n79.5,40,\n",
        NAMED.to_csv().encode("utf-8-sig"),
        NAMED.to_csv(sep="\t", index_label="from").encode("utf-16"),
        NAMED.to_csv(index=False).encode(),
        b"sep=;\nPing times;;;;\n;A;;B;C\na;0;;12.5;80\nb;13;;0;41\nc;79.5;;40;0\n",
        NAMED.to_csv(header=False).encode(),
        NAMED[["Oslo", "New York", "Bonn"]].to_csv().encode(),
        pd.DataFrame(MATRIX).to_csv().encode(),
        pd.DataFrame(MATRIX).to_csv(index=False).encode(),
        NAMED.to_csv(sep=";", decimal=",").encode(),
        NAMED.to_csv(decimal=",").encode(),
        NAMED.to_csv(sep=" ", decimal=",").encode(),
        b"0 12,5 80\n13 0 41\n79,5 40 0\n",
        b"Ping times\n" + NAMED.to_csv().encode(),
        b"Ping times, in ms, of 2024, one way\n\n" + NAMED.to_csv().encode(),
        b"Ping times in ms\n0 12.5 80\n13 0 41\n79.5 40 0\n",
        NAMED.reset_index(drop=True).to_csv().encode(),
        NAMED.reset_index().to_csv().encode(),
        NAMED.to_csv().replace("Bonn", "Köln").encode("utf-16-be"),
        b'"","V1","V2","V3"\n"1",0,12.5,80\n"2",13,0,41\n"3",79.5,40,0\n',
        b'"Bonn" "New.York" "X7"\n"Bonn" NA 12.5 80\n"New York" 13 NA 41\n"7" 79.5 40 NA\n',
        BY_ID.to_csv().encode(),
        BY_ID.to_csv(index_label="id").encode(),
        BY_ID.to_csv(index=False).encode(),
        BY_ID.to_csv(header=False).encode(),
        BY_ID[[6110, 6012, 6045]].to_csv().encode(),
        BY_ID.replace(0, np.nan).to_csv().encode(),
        BY_ID.to_string().encode(),
        b"0,12.5,80,Bonn\n13,0,41,Oslo\n79.5,40,0,Rome\n",
        b"Rome,Bonn,Oslo,from\n80,0,12.5,Bonn\n41,13,0,Oslo\n0,79.5,40,Rome\n",
    ],
)
def test_tables_are_read_as_people_save_them(content, tmp_path):
    (tmp_path / "ping.csv").write_bytes(content)
    assert read_latencies(tmp_path / "ping.csv") == MATRIX


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "is empty"),
        ("0,1\n1,0,3\n", "line 2: got 3 cells"),
        ("0;1,500\n1,500;0\n", "line 1: .* thousands or decimals"),
        ("0,5 ms\n5 ms,0\n", "line 1: .* without a unit"),
        (",12,30,41\n12,0,22,35\n30,22,0,18\n41,35,18,0\n", "ids or latencies"),
        ("#DIV/0!,1.5,2\n1.5,0,3\n2,3,0\n", "line 1: expected a latency"),
        (",10,80\n10,,41\n80,41,\n", "ids or latencies"),
        ("0,7,3,9\n7,0,1.5,2.5\n3,1.5,0,3.5\n9,2.5,3.5,0\n", "ids or latencies"),
        ("0,12,80\n13,0,41\n", "2 rows of 3 cells"),
        ("a,b,c\n0,12,80\n13,0,41\n", "alike in both"),
        ("from,to,ms\n0,1,5\n1,0,6\n", "alike in both"),
        ("0,1,2\n1,0,\n2,3,0\n", "line 2: expected a latency"),
        ("0,-1\n1,0\n", "at least 0"),
        (",a,b\na,0,1\nc,1,0\n", "alike in both"),
        (",a,b,c,mean\na,0,1,2,1.5\nb,1,0,3,2\nc,2,3,0,2.5\n", "column 5, .* 'mean'"),
        ("a,b,c,mean\n0,1,2,1.5\n1,0,3,2\n2,3,0,2.5\n", "column 4, .* 'mean'"),
        ("city,zone,a,b,c\na,EU,0,1,2\nb,EU,1,0,3\nc,US,2,3,0\n", "column 2, .* 'zone'"),
        ("city,a,b,c,zone\na,0,1,2,EU\nb,1,0,3,EU\nc,2,3,0,US\n", "column 5, .* 'zone'"),
        ("id,city,a,b,c\n17,a,0,1,2\n4,b,1,0,3\n9,c,2,3,0\n", "column 1, .* 'id'"),
    ],
)
def test_other_tables_are_refused_with_their_cause(text, message, tmp_path):
    (tmp_path / "ping.csv").write_text(text)
    with pytest.raises(tb.UserError, match=message):
        read_latencies(tmp_path / "ping.csv")


@pytest.mark.parametrize(
    "text",
    ["0,1,2\n1,0,1\n2,1,0\n", "-,1,2\n1,-,1\n2,1,-\n", ",1,2,3\n1,0,1,2\n2,1,0,1\n3,2,1,0\n"],
)
def test_hops_on_a_line_are_not_taken_for_ids(text, tmp_path):
    (tmp_path / "hops.csv").write_text(text)
    assert read_latencies(tmp_path / "hops.csv") == [[0, 1, 2], [1, 0, 1], [2, 1, 0]]


def test_an_empty_first_cell_loses_no_node_and_ids_add_none(tmp_path):
    text = ",12.5,30.25,41\n12.5,0,22,35.5\n30.25,22,0,18\n41,35.5,18,0\n"
    (tmp_path / "m.csv").write_text(text)
    assert read_latencies(tmp_path / "m.csv")[0] == [0, 12.5, 30.25, 41]
    matrix = [[0, 12, 80], [12, 0, 41], [80, 41, 0]]
    for ids in ([6045, 6012, 6110], [1, 2, 3], [2, 7, 3], [0.0, 1.0, 2.0]):
        pd.DataFrame(matrix, ids, ids).to_csv(tmp_path / "m.csv")
        assert read_latencies(tmp_path / "m.csv") == matrix


def test_a_latency_of_zero_between_two_nodes_is_refused(tmp_path):
    (tmp_path / "ping.csv").write_text("from,a,b,c\na,,120,0\nb,118,,0\nc,95,140,\n")
    with pytest.raises(tb.UserError, match=r"2 links .* latency of 0.* line 2"):
        read_latencies(tmp_path / "ping.csv")


def test_a_suite_keeps_the_numbers_of_its_file_and_draws_seconds(tmp_path):
    (tmp_path / "ping.csv").write_text(NAMED.to_csv())
    (tmp_path / "s.toml").write_text(
        """title = "Measured"
run = { nodes = 3, rounds = 10, lr = 0.1, problem = "quadratic" }
network = { latencies = "ping.csv", latencies_unit = "ms", compute = 0.02 }
method = [{ algorithm = "dsgd" }]
table = [{ name = "time", values = ["time"] }]
figure = [{ name = "curve", y = "distance", x = "time" }]
"""
    )
    tb.run_suite(tmp_path / "s.toml", tmp_path / "out", device="cpu", progress=False)
    (tmp_path / "ping.csv").unlink()
    folder = tmp_path / "out" / "s"
    assert (
        json.loads((folder / "suite.json").read_text())["suite"]["network"]["latencies"] == MATRIX
    )
    assert tb.load_results(folder).table("time").rows[0][3].summary.mean == pytest.approx(1.0)
    assert "simulated time, in seconds" in (folder / "index.html").read_text()


@pytest.mark.parametrize(
    ("line", "key"),
    [
        ('network = { latencies = "gone.csv", latencies_unit = "ms" }', "network.latencies"),
        ('network = { compute = "" }', "network.compute"),
        ('grid = { "network.compute" = [1, "gone.csv"] }', "network.compute"),
        ('grid = { topology = ["ring", { name = "graph", edges = "gone.txt" }] }', "edges"),
    ],
)
def test_a_file_that_cannot_be_read_is_reported_with_the_line_that_names_it(tmp_path, line, key):
    (tmp_path / "s.toml").write_text(
        f"""title = "Measured"
run = {{ nodes = 3, rounds = 10, lr = 0.1, problem = "quadratic" }}
{line}
method = [{{ algorithm = "dsgd" }}]
"""
    )
    with pytest.raises(tb.UserError, match=f"s.toml, line 3: .*{key}.*: cannot read"):
        tb.Suite.load(str(tmp_path / "s.toml"))


def test_a_time_with_a_unit_needs_links_in_seconds():
    with pytest.raises(ValueError, match="compute has a unit"):
        Network(compute="10 ms")
    assert seconds(spec(rounds=100), compute="10 ms", latency=0) == pytest.approx(1)


def test_a_folder_that_was_stored_with_mixed_units_keeps_its_times(tmp_path):
    suite = {
        "title": "Mixed units",
        "run": {"nodes": 8, "rounds": 100, "lr": 0.1, "problem": "quadratic"},
        "network": {"compute": 0.01},
        "method": [{"algorithm": "dsgd"}],
        "table": [{"name": "time", "values": ["time"]}],
    }
    tb.run_suite(suite, tmp_path, device="cpu", progress=False)
    suite["run"]["problem"] = {"name": "quadratic", "draw_optimum": True}
    stored = {"name": "suite", "suite": suite | {"network": {"compute": "10 ms"}}}  # as by 0.7.0
    (tmp_path / "suite" / "suite.json").write_text(json.dumps(stored))
    with pytest.warns(tb.TeleportWarning, match="compute has a unit"):
        table = tb.load_results(tmp_path / "suite").table("time")
    assert table.to_frame().filter(like="time").iloc[0, 0] == pytest.approx(101)
