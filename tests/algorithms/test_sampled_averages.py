"""The forms of FedAvg without a server: their iterates, and their messages counted by hand."""

import numpy as np
import pytest
import torch

import teleport_bench as tb
from teleport_bench.distributed.threads import Mailboxes

NAMES = ("sampled_allreduce", "sampled_aggregator")
NOISY = {"name": "quadratic", "dim": 8, "zeta2": 2.0, "sigma2": 0.5, "mu": 0.3}
VECTOR = 4 * 8
WHOLE = {"name": "sampled_allreduce_compressed", "compressor": {"name": "top_k", "share": 1.0}}


def spec(algorithm, **given):
    usual = {"nodes": 9, "active": 4, "problem": NOISY, "lr": 0.05, "rounds": 10}
    return tb.RunSpec(algorithm=algorithm, **usual | given)


def gaps(algorithm, **given):
    return tb.run(spec(algorithm, precision="float64", **given)).curves["objective_gap"]


@pytest.mark.parametrize("active", [1, 4])
@pytest.mark.parametrize("name", NAMES)
def test_they_have_the_iterates_of_fedavg(name, active):
    expected = gaps("fedavg", active=active)
    assert gaps({"name": name, "local_steps": 4}, active=active) == pytest.approx(expected)


@pytest.mark.parametrize("name", NAMES)
def test_their_buffers_act_as_momentum_on_the_mean_gradient(name):
    given = {"active": 9, "momentum": 0.9, "nesterov": True, "problem": NOISY | {"sigma2": 0.0}}
    assert gaps(name, **given) == pytest.approx(gaps("allreduce", **given))


@pytest.mark.parametrize("momentum", [0.0, 0.9])
@pytest.mark.parametrize(
    ("name", "form", "active", "vectors"),
    [
        ("sampled_allreduce", "simple", 4, 2 * 3 + 4),
        ("sampled_allreduce", "fused", 4, 2 * 3 + 4),
        ("sampled_aggregator", "simple", 4, 3 + 3 + 4),
        ("sampled_aggregator", "fused", 4, 3 + 4),
        *((name, form, 1, 1) for name in NAMES for form in ("simple", "fused")),
    ],
)
def test_the_vectors_of_a_round(name, form, active, vectors, momentum):
    """Among so many nodes, none is drawn twice in a row."""
    run = spec(name, nodes=4000, active=active, momentum=momentum)
    sent = tb.simulate(run, tb.Network(form=form), [3, 4]).total_bytes
    assert np.diff(sent) == VECTOR * (vectors + active * bool(momentum))


@pytest.mark.parametrize("momentum", [0.0, 0.9])
def test_without_compression_the_compressed_all_reduce_is_the_plain_one(momentum):
    expected = gaps({"name": "sampled_allreduce", "local_steps": 3}, momentum=momentum)
    assert gaps(WHOLE | {"local_steps": 3}, momentum=momentum) == pytest.approx(expected)


@pytest.mark.parametrize("momentum", [0.0, 0.9])
@pytest.mark.parametrize("algorithm", [{"name": "sampled_aggregator"}, WHOLE])
def test_they_weight_unequal_shards_as_the_all_reduce_does(algorithm, momentum):
    owners = np.repeat(range(4), [1, 2, 3, 20])
    data = (torch.ones(len(owners), 1), torch.tensor(owners[:, None]).float())
    shards = {"columns": {"i": owners}, "partition_by": {"name": "by_column", "column": "i"}}
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.constant_(model.weight, -1.0)
    problem = tb.from_module(model, data, data, validation=0, loss="mse", batch_size=1, **shards)

    def objectives(method):
        given = {"nodes": 4, "active": 2, "problem": problem, "momentum": momentum, "lr": 0.02}
        return tb.run(spec(method | {"local_steps": 3}, **given)).curves["objective"]

    expected = objectives({"name": "sampled_allreduce"})
    assert objectives(algorithm) == pytest.approx(expected, rel=1e-4)


@pytest.mark.parametrize(("active", "compressed", "whole"), [(4, 4 * 3, 4), (32, 31, 31 + 32)])
def test_only_the_all_reduce_is_compressed(active, compressed, whole):
    """A few nodes send each other their messages. Many sum a part each, and get the whole sums."""
    wide = {"nodes": 40_000, "active": active, "problem": NOISY | {"dim": 1024}}
    algorithm = {"name": "sampled_allreduce_compressed", "compressor": {"name": "qsgd", "bits": 4}}
    sent = tb.simulate(spec(algorithm, **wide), tb.Network(), [3, 4]).total_bytes
    norms = 0.01  # the largest fraction of the bytes that the norms of qsgd add
    assert np.diff(sent) == pytest.approx(1024 * (compressed / 2 + whole * 4), rel=norms)


@pytest.mark.parametrize(("momentum", "n_sent"), [(0.0, 4), (0.9, 5)])
def test_the_link_of_the_aggregator_decides_the_time(momentum, n_sent):
    run = spec("sampled_aggregator", nodes=4000, momentum=momentum)
    network = tb.Network(form="fused", compute=10, latency=0.25, upload=VECTOR, download=2 * VECTOR)
    time = tb.simulate(run, network, [3, 4]).time
    assert np.diff(time) == pytest.approx(10 + (0.25 + 3 / 2) + (0.25 + n_sent))


def test_real_nodes_can_average_between_fused_rounds_of_the_aggregator():
    def train(wire, form):
        module = torch.nn.Linear(2, 1, bias=False)
        torch.nn.init.ones_(module.weight)
        settings = {"algorithm": "sampled_aggregator", "active": 3, "lr": 0.1, "rounds": 6}
        node = tb.Node(module, wire=wire, form=form, **settings)
        for t in range(6):
            node.step(lambda: (module.weight - wire.rank).square().sum())
            if t % 2:
                node.average()
        node.close()
        return module.weight.detach()

    simple = Mailboxes(5).together(lambda wire: train(wire, "simple"))
    torch.testing.assert_close(Mailboxes(5).together(lambda wire: train(wire, "fused")), simple)
