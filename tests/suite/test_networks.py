"""The files and units of a suite's networks: when it is loaded, shown and stored."""

import json

import pytest

import teleport_bench as tb
from teleport_bench.cli import main
from teleport_bench.suite.stored import from_json, to_json

SUITE = """title = "Two sets of machines"
method = [{ algorithm = "swift" }]
network = { name = "home", latencies = "ping.csv", latencies_unit = "ms" }
run = { nodes = 3, rounds = 2, lr = 0.1, problem = "quadratic" }
grid = { "network.compute" = ["lab.csv", "phones.csv"] }
table = [{ name = "end", values = ["time"], where = { "network.compute" = ["lab.csv"] } }]
"""


@pytest.fixture
def path(tmp_path):
    (tmp_path / "ping.csv").write_text("city,a,b,c\na,0,5,80\nb,5,0,40\nc,80,40,0\n")
    (tmp_path / "lab.csv").write_text("city,compute (ms)\nc,30\nb,20\na,10\n")
    (tmp_path / "phones.csv").write_text("city,compute\nb,2\na,1\nc,3\n")
    (tmp_path / "s.toml").write_text(SUITE)
    return tmp_path / "s.toml"


def test_files_keep_their_names_and_those_of_their_nodes_in_a_stored_suite(path):
    suite = tb.Suite.load(str(path))
    for file in path.parent.glob("*.csv"):
        file.unlink()
    for runs in (suite.planned(), from_json(to_json(suite)).planned()):
        by_label = {run.settings["network.compute"]: run.spec.network["compute"] for run in runs}
        assert by_label == {"lab.csv": [0.01, 0.02, 0.03], "phones.csv": [1, 2, 3]}
        assert runs[0].spec.network["latency"] == 0


def test_a_suite_of_an_earlier_release_opens_with_the_machines_of_its_runs(path):
    stored = json.loads(to_json(tb.Suite.load(str(path))))
    del stored["suite"]["network"]["files"], stored["suite"]["network"]["adds_named_latency"]
    del stored["suite"]["table"], stored["format"], stored["defaults"]
    with pytest.warns(tb.TeleportWarning, match="added the latency of 'home-v1'"):
        machines = from_json(json.dumps(stored)).planned()[0].spec.network
    assert (machines["compute"], machines["latency"]) == ([0.03, 0.02, 0.01], 0.014)


def test_a_dry_run_prints_the_range_of_each_setting(path, capsys, monkeypatch):
    monkeypatch.chdir(path.parent)
    assert main(["run", str(path), "--dry-run"]) == 0
    assert {
        "  compute: 10 ms to 30 ms (3 nodes in lab.csv); 1 s to 3 s (3 nodes in phones.csv)",
        "  upload: 1 Mbit/s",
        "  latencies: 5 ms to 80 ms (3 nodes in ping.csv)",
    } <= set(capsys.readouterr().out.splitlines())


def test_the_unit_of_a_file_needs_a_network_in_seconds(path):
    path.write_text(SUITE.replace("network = ", "# "))
    with pytest.raises(tb.UserError, match="compute has a unit"):
        tb.Suite.load(str(path))
