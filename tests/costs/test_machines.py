"""Unequal machines: how they are written, and times that can be worked out by hand."""

import numpy as np
import pytest
from scipy.stats import binom

import teleport_bench as tb
from teleport_bench.conditions.named_networks import NAMED_NETWORKS
from teleport_bench.conditions.node_values import of_nodes
from teleport_bench.costs.machines import Machines
from teleport_bench.record.corrections import faults_of


def a_run(algorithm="dsgd", **settings):
    shared = {"nodes": 4, "problem": "quadratic", "lr": 0.1, "rounds": 10}
    return tb.RunSpec(algorithm=algorithm, **(shared | settings))


def round_time(spec, **network):
    """Return the time of round 9, for vectors of 4 bytes."""
    costs = tb.simulate(spec, tb.Network(**({"compute": 0} | network)), [9, 10], n_params=1)
    return pytest.approx(np.diff(costs.time)[0])


@pytest.mark.parametrize(
    ("text", "bytes_per_second"),
    [("100 Mbit/s", 12.5e6), ("1.5Gbps", 187.5e6), ("2 MB/s", 2e6), ("1 KiB/s", 1024), (7, 7)],
)
def test_a_bandwidth_may_have_a_unit(text, bytes_per_second):
    assert tb.Network(compute="20 ms", upload=text).upload == bytes_per_second


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"upload": "100 MB"}, "upload: expected bytes per second above 0, .* got .100 MB"),
        ({"upload": "100 mbit"}, "upload: expected bytes per second"),
        ({"download": [1, 0]}, "download: expected bytes per second above 0"),
        ({"compute": -1}, "compute: expected a time of at least 0"),
        ({"compute": True}, "compute: expected a time"),
        ({"compute": []}, "empty list"),
        ({"compute": [{"share": 0.5, "value": 1}]}, "add up to 0.5"),
        ({"compute": [{"share": 1, "seconds": 1}]}, "expected classes such as"),
        ({"upload": "nowhere.csv"}, "nowhere.csv"),
        ({"upload": 1, "transmission": 1}, "another way to set the bandwidth"),
        ({"upload": 1, "tau": 2}, "tau has no effect with upload"),
        ({"name": "mars"}, "datacenter"),
    ],
)
def test_mistakes_name_the_setting(settings, message):
    with pytest.raises(tb.UserError, match=message):
        tb.Network(**({"compute": 1} | settings))


def test_a_list_must_cover_the_nodes_of_a_run():
    with pytest.raises(tb.UserError, match="values of upload are of 3 nodes, but a run has 4"):
        tb.simulate(a_run(), tb.Network(compute=1, upload=[1, 2, 3]))


@pytest.mark.parametrize(
    "text",
    [
        "node,compute,upload\na,0.02,125000\nb,0.5,250000\n",
        "Our machines\n\nCompute (ms);Upload [Mbit/s]\r\n20;1,0\r\n500;2\r\n",
        "upload\tcompute\n1 Mbit/s\t20 ms\n250 kB/s\t0.5 s\n",
        ",compute_s,upload_Mbps\n0,0.02,1\n1,0.5,2\n",
    ],
)
def test_a_file_has_a_row_for_each_node(text, tmp_path):
    path = tmp_path / "machines.csv"
    path.write_text(text, newline="")
    network = tb.Network(compute=path, upload=str(path))
    assert (network.compute, network.upload) == ([0.02, 0.5], [125_000, 250_000])


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("1,2\n3,4\n", "one column whose heading has the word 'upload'"),
        ("upload (furlongs)\n1\n2\n", "the unit in the heading"),
        ("node,upload\na,1\nb,\nc,3\n", "line 3: expected bytes per second"),
    ],
)
def test_an_unclear_file_is_refused(text, message, tmp_path):
    (tmp_path / "machines.csv").write_text(text)
    with pytest.raises(tb.UserError, match=message):
        tb.Network(compute=1, upload=tmp_path / "machines.csv")


@pytest.mark.parametrize("label", ["Total", "sum:", "Grand total", "average"])
def test_a_last_row_that_may_be_a_summary_is_refused(label, tmp_path):
    (tmp_path / "machines.csv").write_text(f"node,upload\na,1\nb,3\n{label},4\n")
    with pytest.raises(tb.UserError, match=f"ends in a row '{label}', in line 4"):
        tb.Network(compute=1, upload=tmp_path / "machines.csv")


@pytest.mark.filterwarnings("error")
def test_a_machine_may_be_as_slow_as_all_others_together(tmp_path):
    (tmp_path / "machines.csv").write_text("node,compute\nfast,1\naverage,3\nsummit,4\n")
    assert tb.Network(compute=tmp_path / "machines.csv").compute == [1, 3, 4]


@pytest.mark.parametrize("heading", ["upload (Mbit/s)\n", "Our nodes\nUpload in Mbps\n"])
def test_a_single_column_keeps_the_unit_of_its_heading(heading, tmp_path):
    (tmp_path / "upload.txt").write_text(f"{heading}8\n16\n")
    assert tb.Network(compute=1, upload=tmp_path / "upload.txt").upload == [1e6, 2e6]


def test_classes_with_equal_shares_are_the_same_nodes():
    compute = [{"share": 0.75, "value": 1}, {"share": 0.25, "value": 10}]
    upload = [{"share": 0.75, "value": "unlimited"}, {"share": 0.25, "value": 5}]
    network = tb.Network(compute=compute, upload=upload)
    slow = [of_nodes(network.compute, 32, seed) == 10 for seed in (0, 1)]
    assert slow[0].sum() == slow[1].sum() == 8
    assert (slow[0] != slow[1]).any()
    assert (slow[0] == (of_nodes(network.upload, 32, 0) == 5)).all()


def test_with_barriers_a_phase_lasts_as_long_as_its_fullest_port():
    assert (
        round_time(a_run(), upload=[8, 8, 2, 8], latency=0.5, compute=[1, 3, 1, 1]) == 3 + 4 + 0.5
    )
    assert round_time(a_run(), upload=8, download=[8, 1, 8, 8]) == 8
    assert round_time(a_run(topology="star"), upload=4, download=4) == 3


def test_a_server_has_its_own_bandwidth():
    spec = a_run("fedavg", nodes=64, active=16)
    assert round_time(spec, latency=0, transmission=1) == 32
    assert round_time(spec, upload=4, download=4) == 32
    assert round_time(spec, upload=4, download=4, server_bandwidth=32) == 4
    assert round_time(spec, upload=4, download=2, server_bandwidth="unlimited") == 3


@pytest.mark.parametrize(
    "ports", [{"transmission": 1, "latency": 0}, {"upload": 4}, {"download": 4}]
)
def test_without_barriers_a_port_keeps_its_queue(ports):
    spec = a_run(nodes=32, topology="star")
    network = tb.Network(compute=0, mode="barrier_free", **ports)
    assert tb.simulate(spec, network, [200], n_params=1).time[0] == pytest.approx(31 * 200)


@pytest.mark.parametrize("mode", ["synchronous", "barrier_free"])
@pytest.mark.parametrize("algorithm", ["teleportation", "teleportation_ahead"])
def test_no_node_computes_or_sends_faster_than_it_can(algorithm, mode):
    spec = a_run(algorithm, nodes=5, active=4)
    network = tb.Network(compute=0, upload=4, mode=mode)
    costs = tb.simulate(spec, network, [60], n_params=1)
    assert costs.time[0] >= costs.busiest_bytes[0] / 4
    network = tb.Network(compute=[10, 0, 0, 0, 0], latency=0, mode="barrier_free")
    assert (
        tb.simulate(spec, network, [60]).time[0] >= 10 * (spec.resolve().holders(0)[:60] == 0).sum()
    )


@pytest.mark.parametrize(("nodes", "halving"), [(8, 6 + 14 / 8), (11, 6 + 14 / 8 + 2 * 2)])
def test_an_all_reduce_by_halving_has_fewer_latencies_and_the_same_bytes(nodes, halving):
    spec = a_run("allreduce", nodes=nodes)
    machines = {"latency": 1, "upload": 4}
    assert round_time(spec, **machines, all_reduce="ring") == 2 * (nodes - 1) * (1 + 1 / nodes)
    assert round_time(spec, **machines, all_reduce="halving") == halving
    assert round_time(spec, **machines, all_reduce="faster") == halving
    assert round_time(spec, upload=4, all_reduce="faster") == 2 * (nodes - 1) / nodes
    network = tb.Network(compute=1, all_reduce="halving")
    assert tb.simulate(spec, network, [1], n_params=1).total_bytes[0] == 8 * (nodes - 1)


@pytest.mark.parametrize("name", NAMED_NETWORKS)
def test_a_named_network_fills_in_what_is_not_set(name):
    network = tb.Network(name=f"{name}-v1", compute=0.01, upload=5)
    assert (network.upload, network.latency) == (5, NAMED_NETWORKS[name]["latency"])
    assert network.in_seconds
    assert network.all_reduce == "faster"
    assert tb.Network.model_validate(network.model_dump()) == network


@pytest.mark.parametrize("topology", ["ring", "star", "one_peer_exponential"])
def test_periods_that_are_skipped_take_as_long_as_those_that_are_played(topology):
    compute, upload, download = np.random.default_rng(0).lognormal(size=(3, 8))
    machines = {"compute": compute, "upload": upload, "download": download, "mode": "barrier_free"}
    never = {"share": 0, "factor": 2}  # random rounds are all played
    spec = a_run(nodes=8, topology=topology)
    skipped = tb.simulate(spec, tb.Network(**machines), [301], n_params=1)
    played = tb.simulate(spec, tb.Network(**machines, stragglers=never), [301], n_params=1)
    assert skipped.time == pytest.approx(played.time, rel=1e-9)
    assert skipped.busiest_bytes == played.busiest_bytes


@pytest.mark.parametrize("mode", ["synchronous", "barrier_free"])
@pytest.mark.parametrize(("active", "least", "most"), [(16, 1.0, 1.01), (1, 0.5, 0.6)])
def test_a_node_that_gets_its_model_ahead_computes_one_gradient_at_a_time(
    mode, active, least, most
):
    settings = {"nodes": 16, "active": active, "problem": "quadratic", "lr": 0.1, "rounds": 200}
    spec = tb.RunSpec(algorithm="teleportation_ahead", **settings)
    network = tb.Network(compute=1.0, latency=0.001, mode=mode)
    assert least <= tb.simulate(spec, network).time[-1] / 200 <= most


@pytest.mark.parametrize("algorithm", ["local_sgd", "fedavg"])
@pytest.mark.parametrize("steps", [1, 4, 32])
def test_each_local_step_straggles_by_itself(algorithm, steps):
    """A round waits for the largest of eight binomial numbers of slow gradients."""
    network = tb.Network(compute=1, latency=0, stragglers={"share": 0.1, "factor": 10})
    spec = a_run({"name": algorithm, "local_steps": steps}, nodes=8, active=8, rounds=640)
    times = np.diff(tb.simulate(spec, network, range(641)).time)
    most_slow = (1 - binom.cdf(range(steps), steps, 0.1) ** 8).sum()
    assert times.mean() == pytest.approx(steps + 9 * most_slow, abs=4 * times.std() / 640**0.5)


def test_the_times_of_links_may_have_units():
    assert round_time(a_run(), latency="20 ms", delay="5 us", transmission="1 s") == 2.020005
    with pytest.raises(tb.UserError, match="latency: expected a time"):
        tb.Network(compute=1, latency="20 Mbit/s")


@pytest.mark.parametrize("compute", ["20 ms", ["1 s", 2], [{"share": 1, "value": "5 ms"}]], ids=str)
def test_seconds_in_a_network_that_counts_messages_are_refused(compute):
    with pytest.raises(tb.UserError, match="each takes at least 1 s"):
        tb.Network(compute=compute)


def test_measured_latencies_replace_that_of_a_named_network():
    network = {"name": "wide_area-v1", "latencies": np.full((4, 4), 50), "latencies_unit": "ms"}
    ports = 2 * 4 / (523e6 / 8)
    assert round_time(a_run(), **network) == 0.05 + ports
    assert round_time(a_run(), **network, latency=0.01) == 0.06 + ports


@pytest.mark.parametrize("key", ["compute", "upload"])
def test_a_class_without_a_node_gives_a_warning(key):
    classes = [{"share": 0.95, "value": 1}, {"share": 0.05, "value": 10}, {"share": 0, "value": 5}]
    with pytest.warns(tb.TeleportWarning, match=f"{key} .* 0.05 gets none of 8 nodes: use 20"):
        round_time(a_run(nodes=8), **{key: classes})
    round_time(a_run(nodes=20), **{key: classes})


@pytest.mark.parametrize(
    ("steps", "network", "n_faults"),
    [
        (1, {"stragglers": {"share": 0.1, "factor": 10}}, 0),
        (2, {"stragglers": {"share": 0.1, "factor": 10}}, 1),
        (2, {"name": "home"}, 0),
        (1, {"latency": 0.014, "latencies": np.ones((4, 4)), "latencies_unit": "ms"}, 1),
    ],
)
def test_earlier_records_are_marked_if_their_machines_were_wrong(steps, network, n_faults):
    method = {"name": "swift", "local_steps": steps}
    record = tb.run(a_run(method, rounds=2, network=network | {"compute": 1}), compile="off")
    assert not faults_of(record, record.id)
    made = record.made.model_copy(update={"code": record.made.code | {"corrections": 3}})
    assert len(faults_of(record.model_copy(update={"made": made}), record.id)) == n_faults


@pytest.mark.parametrize("active", [1, 4, 5])
@pytest.mark.parametrize(
    "machines",
    [
        {},
        {"compute": 0.1, "transmission": 0.1, "latency": 0},
        {"compute": 0.1, "latency": 0.01, "upload": 1e4, "download": 2e4, "overhead": 1e-3},
    ],
)
def test_equal_machines_share_the_choice_of_an_all_reduce(machines, active, monkeypatch):
    run = {"nodes": 12, "active": active, "problem": "quadratic", "lr": 0.1, "rounds": 40}
    spec, network = tb.RunSpec(algorithm="sampled_allreduce", **run), tb.Network(**machines)
    shared = tb.simulate(spec, network)
    monkeypatch.setattr(Machines, "_are_alike", False)
    for name, values in vars(tb.simulate(spec, network)).items():
        np.testing.assert_allclose(getattr(shared, name), values, rtol=1e-12, err_msg=name)
