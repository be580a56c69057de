"""`teleport-bench measure`, its probes, and `launch --method`."""

from __future__ import annotations

import re
import tomllib
from collections import Counter
from pathlib import Path

import pytest

import teleport_bench as tb
from teleport_bench.cli import measure, measured_files
from teleport_bench.distributed import probes
from teleport_bench.distributed.probes import Measurement, partners, peers_of, probe
from teleport_bench.record import Store
from teleport_bench.suite.catalog import built_in
from teleport_bench.suite.other_network import without_machines, without_time
from teleport_bench.suite.single_runs import labels_matching, suite_of_runs
from teleport_bench.suite.sources import read_source
from teleport_bench.suite.toml_writer import to_toml

SUITE = """\
title = "Tuned for some seconds"
run = { nodes = 3, rounds = "0.1 s", problem = { name = "quadratic", dim = 6 } }
grid = { seed = [0, 1] }
tune = { lr = [0.01, 0.2], seeds = [100], extend = 0, metric = "objective_gap" }
table = [{ name = "gap", values = ["objective_gap", "time"] }]
method = [{ algorithm = "dsgd" }, { algorithm = "teleportation", tune = { active = [1, 2] } }]
"""

ON_OTHER_NETWORKS = """\
title = "Other networks"
run = { nodes = 3, lr = 0.1, problem = "quadratic" }
grid = { rounds = ["1 s", "1.0001 s", 7], "network.latency" = [0.01, 0.1] }
network = { name = "home-v2", compute = 0.5, mode = "synchronous" }
method = [{ algorithm = "dsgd", label = "1 s" }, { algorithm = "ad_psgd_async" }]
map = [{ name = "winners", metric = "distance_rows", columns = ["network.latency"] }]
table = [
  { name = "slow", values = ["time"], pivot = "rounds", network = { upload = "1 kbit/s" } },
  { name = "plain", values = ["time"], pivot = "rounds" },
]
"""

MEASURED = Measurement(
    hosts=["a", "b", "c"],
    compute=[0.01, 0.02, 0.03],
    upload=[1e6, 2e6, 3e9],
    download=[4e6, 5e5, 6e6],
    latencies=[[0, 0.001, 0.002], [0.001, 0, 1e-6], [0.002, 1e-6, 0]],
    overhead=1e-4,
)


@pytest.mark.parametrize("size", [2, 3, 8, 9, 17])
def test_each_process_meets_all_others_and_has_peers(size):
    for rank in range(size):
        assert sorted([rank, *partners(rank, size)]) == [*range(size)]
        assert 1 <= len(peers_of(rank, ["one"] * size)) < probes.GROUP


def test_a_port_is_filled_from_other_machines():
    assert peers_of(1, ["a", "a", "b", "b"]) == [2, 3]


def test_the_probes_find_delays_and_send_a_bounded_amount(together, monkeypatch):
    monkeypatch.setattr(probes, "PORT_BYTES", 10**5)
    monkeypatch.setattr(probes, "MAX_ROUNDS", 2)
    sent = Counter()

    def delay(source, to, size, now):
        sent[source] += size
        return now + (0.01 if {source, to} == {0, 2} else 0)

    spec = tb.RunSpec(algorithm="dsgd", nodes=3, problem="quadratic", lr=0.1, rounds=1)
    found, *others = together(lambda w: probe(spec, w, compiled=False, seconds=1), 3, delay=delay)
    assert others == [found, found]
    # a busy machine only makes things slower
    assert found.latencies[0][2] == found.latencies[2][0] >= 0.01 - found.overhead
    assert min(*found.compute, *found.upload, *found.download, found.overhead) > 0
    small = probes.BURSTS * probes.BURST_LENGTH * 64 + 20_000
    assert 3 * 2 * 2 * probes.FIRST_BYTES < sent.total() <= 3 * (2 * 10**5 + small)


def test_the_rate_of_a_port_adds_up_its_links_even_if_one_is_slow(monkeypatch):
    port, slow_link = 8e6, 1e5

    def transfer(_, sizes, *_trips, **_direction):
        shared = sum(sizes.values()) / port
        return {1: max(shared, sizes[1] / slow_link), 2: shared, 3: shared}

    monkeypatch.setattr(probes, "_transfer", transfer)
    rate = probes._time_port(None, dict.fromkeys([1, 2, 3], 0.1), 4.0, is_upload=True)
    assert rate == pytest.approx(port)


def test_run_reads_the_written_files_and_none_is_replaced(write):
    path = write(ON_OTHER_NETWORKS)
    source, removed = without_machines(read_source(str(path))[0])
    assert removed == ["the grid's network.latency", "the table slow", "the map winners"]
    runs = tb.Suite.from_source("short", without_time(source)).planned()
    assert [run.label for run in runs].count("1 s") == 3

    files = measured_files.free_paths(str(path))
    network = measured_files.write(files, source, MEASURED)
    suite = tb.Suite.load(str(files.suite))
    assert tb.Network.model_validate(suite.spec.network) == network
    assert [table.name for table in suite.spec.table] == ["plain"]
    for key in ("compute", "upload", "download"):
        assert getattr(network, key) == pytest.approx(getattr(MEASURED, key))
    assert network.latencies == [[0, 1, 2], [1, 0, 0.001], [2, 0.001, 0]]
    assert (network.overhead, network.server_bandwidth) == pytest.approx((1e-4, 1e6))
    newest = tb.Network(name="home-v2", compute=1)
    assert (network.overlap, network.all_reduce) == (newest.overlap, newest.all_reduce)
    assert (network.name, network.mode) == (None, "synchronous")

    files.suite.unlink()  # its tables still take the name
    for name in (path, files.suite):
        assert measured_files.free_paths(str(name)).suite.name == "tiny-measured-2.toml"
    assert path.read_text() == ON_OTHER_NETWORKS


def test_built_in_suites_are_written_as_they_were_read():
    for path in built_in().values():
        source = tomllib.loads(path.read_text("utf-8"))
        assert tomllib.loads(to_toml(source)) == source, path


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("measure", "measure needs a number of processes"),
        ("measure --processes 1", "at least 2 processes"),
        ("measure --processes 2", "up to 3 nodes .*: start 3, or add --set nodes=2"),
        ("measure --processes 3 --set algorithm=nope", "nope"),
        ("measure --processes 3 --seconds 0", "expected a positive number of seconds"),
        ("launch --processes 3 --silence nan", "expected a positive number of seconds"),
        ("launch --processes 3 --method D-SDG", "no method 'D-SDG'.*D-SGD"),
        ("launch --processes 3 --method dsgd", "lacks the trials that tune D-SGD: .*bench run"),
    ],
)
def test_mistakes_are_refused_before_anything_starts(
    words, message, bench, write, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    command, *options = words.split()
    done = bench(command, write(SUITE + "network = { compute = 0.01, latency = 0 }"), *options)
    assert done.code == 2
    assert re.search(message, done.err), done.err
    assert [path.name for path in tmp_path.iterdir()] == ["tiny.toml"]


@pytest.mark.parametrize(("noise", "form"), [(0.0, "fused"), (0.1, "simple")])
def test_the_copy_has_the_fused_form_if_all_methods_do(noise, form):
    source = {"title": "Forms", "method": [{"algorithm": "teleportation", "active": 2}]}
    source["run"] = {"nodes": 3, "rounds": 5, "lr": 0.1, "problem": "quadratic", "noise": noise}
    assert measure._common_form(tb.Suite.from_source("forms", source)) == form


def test_chosen_runs_keep_their_ids(write):
    network = 'network = { compute = [0.01, 0.02, 0.03], latency = 0, links = "ring" }'
    suite = tb.Suite.load(str(write(SUITE + network)))
    (label,) = labels_matching(suite, ["TELE*", "teleportation"])
    chosen = {cell: {"lr": 0.2, "active": 2} for cell, name, _ in suite.cells() if name == label}
    runs = suite.reported(chosen)
    alone = suite_of_runs(suite, runs, "alone").planned()
    assert [run.spec.id for run in alone] == [run.spec.id for run in runs]
    assert len({run.label for run in alone}) == 2


def test_measure_then_compare_then_launch_the_winner(bench, write, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(measure, "MAX_ROUNDS", 20)
    asynchronous = '{ algorithm = "ad_psgd_async" }, { algorithm = "dsgd" }'
    suite = write(SUITE.replace('{ algorithm = "dsgd" }', asynchronous))
    done = bench("measure", suite, "--processes", 3, "--seconds", 600)
    assert done.code == 0, done.err
    assert "makes no real rounds, since real nodes cannot be asynchronous" in done.err
    for label in ("D-SGD", r"TELEPORTATION.*k ?= ?2\)?"):
        assert re.search(rf"^{label} +20 .*s .*s +\d+\.\d\d$", done.out, re.MULTILINE), done.out
    assert done.out.endswith(f"teleport-bench run {suite.with_stem('tiny-measured')}\n")

    assert 'form = "fused"' in Path("tiny-measured.toml").read_text()
    assert 'mode = "barrier_free"' in Path("tiny-measured.toml").read_text()
    assert bench("run", "tiny-measured.toml").code == 0
    simulated = Store(Path("results/tiny-measured")).read()
    done = bench("launch", "tiny-measured.toml", "--method", "teleportation", "--processes", 2)
    assert done.code == 0, done.err
    options = "--method", "D-SGD", "--processes", 2, "--set", "grid.seed=[1]"
    assert "1 run, 1 of them new" in bench("launch", "tiny-measured.toml", *options).err
    assert re.search("real / predicted +whole time +bytes of rounds +all bytes", done.out)
    real = tb.load_results("results/tiny-measured-real")
    assert len(real.runs) == 2
    for run_id, record in Store(Path("results/tiny-measured-real")).read().items():
        assert record.made.engine == "distributed"
        assert record.spec["seed"] in (0, 1)
        assert record.curves == simulated[run_id].curves


def test_methods_beyond_the_bytes_are_left_out(bench, write, monkeypatch):
    monkeypatch.setattr(measure, "MAX_BYTES", 10)
    suite = write(SUITE)
    done = bench("measure", suite, "--processes", 3, "--seconds", 2)
    assert done.code == 0, done.err
    assert done.err.count("makes no real rounds, since measure sends at most") == 2
    assert suite.with_stem("tiny-measured").is_file()


def test_problems_whose_gradients_differ_in_cost_are_refused(bench, write, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    sweep = SUITE.replace('"0.1 s"', "5").replace("seed = [0, 1]", '"problem.KEY" = [4, 8]')
    measure._check_problems(tb.Suite.load(str(write(sweep.replace("KEY", "zeta2")))), 3)
    done = bench("measure", write(sweep.replace("KEY", "dim")), "--processes", 3)
    assert done.code == 2
    assert "one time for a gradient" in done.err
    assert [path.name for path in tmp_path.iterdir()] == ["tiny.toml"]
