"""Runs that an earlier reading of a network has decided open whole, and are marked."""

import contextlib
import json
from pathlib import Path

import networkx as nx
import pytest
import torch

import teleport_bench as tb
from teleport_bench.analysis.outdated import outdated_runs
from teleport_bench.record.corrections import faults_of
from teleport_bench.suite.stored import from_json, to_json

TIMES = [[0.0, 5.0, 8.0, 9.0], [5.0, 0.0, 7.0, 6.0], [8.0, 7.0, 0.0, 4.0], [9.0, 6.0, 4.0, 0.0]]
MATRIX = {"latencies": TIMES, "latencies_unit": "ms", "compute": 0.01}
RUN = {"nodes": 4, "rounds": "0.4 s", "lr": 0.05, "problem": {"name": "quadratic", "dim": 4}}
QUICK = [0.02, 0.035, 0.011, 0.047]


def as_of(record, corrections):
    made = record.made.model_copy(update={"code": record.made.code | {"corrections": corrections}})
    return record.model_copy(update={"made": made})


def faults(suite, corrections):
    """Return what is said about the runs of a suite if code with these corrections made them."""
    records = tb.run_fleet([run.spec for run in suite.planned()], "cpu")
    assert outdated_runs(suite, {record.id: record for record in records}) is None
    outdated = outdated_runs(suite, {record.id: as_of(record, corrections) for record in records})
    return outdated.reasons if outdated else []


@pytest.mark.filterwarnings("ignore:.*an earlier release stored this suite")
@pytest.mark.parametrize(
    ("network", "method", "corrections", "fault"),
    [
        (MATRIX | {"name": "datacenter"}, {}, 3, "added to measured ones"),
        (MATRIX | {"name": "datacenter"}, {"rounds": 3}, 3, None),
        (MATRIX | {"name": "datacenter", "latency": 0.001}, {}, 3, None),
        ({"compute": [20.0, 35.0, 11.0, 47.0], "latency": 0}, {"rounds": "99 s"}, 3, "the unit"),
        ({"compute": 0.01, "upload": [100.0, 12.5, 80.0, 50.0]}, {"rounds": "9 s"}, 3, "the unit"),
        ({"compute": QUICK, "latency": 0.01}, {}, 3, None),
        (MATRIX | {"compute": QUICK}, {}, 3, "joined by position"),
        (MATRIX | {"compute": QUICK}, {"algorithm": "swift", "rounds": 3}, 3, "by position"),
        (MATRIX | {"compute": QUICK}, {}, 4, None),
        (MATRIX | {"links": "chain"}, {}, 4, "fewest hops"),
        (MATRIX | {"links": "chain"}, {"rounds": "500 B"}, 4, "fewest hops"),
        (MATRIX | {"links": "chain"}, {"topology": "network"}, 4, None),
        (MATRIX | {"links": "chain"}, {"algorithm": "fedavg", "active": 4}, 4, "a server had"),
        (
            {"name": "regions-v2", "compute": 0, "links": "ring"},
            {"algorithm": "allreduce", "rounds": "2 s"},
            4,
            "fewest hops",
        ),
        ({"name": "home-v2", "compute": 0, "links": "chain"}, {}, 4, None),
    ],
)
def test_stored_networks_are_marked(network, method, corrections, fault):
    source = {
        "title": "s",
        "network": network,
        "run": RUN,
        "method": [{"algorithm": "dsgd"} | method],
    }
    suite = from_json(json.dumps({"name": "s", "suite": source, "lengths": {}}))
    assert [fault in reason for reason in faults(suite, corrections)] == [True] * bool(fault)


@pytest.mark.filterwarnings("ignore:.*joined by position")
@pytest.mark.parametrize(
    ("links", "topology", "is_marked"),
    [("g.gml", "network", True), ("g.csv", "network", False), (None, "g.csv", True)],
)
def test_graphs_that_were_stored_without_their_names_are_marked(
    links, topology, is_marked, tmp_path
):
    with contextlib.chdir(tmp_path):
        chain = nx.path_graph("cadb")
        nx.write_gml(chain, "g.gml")
        nx.write_edgelist(chain, "g.csv", data=False)
        Path("m.csv").write_text("node,compute (ms)\na,20\nb,35\nc,11\nd,47\n")
        links = f'links = "{links}"' if links else ""
        topology = f'{{ name = "graph", edges = "{topology}" }}' if not links else '"network"'
        Path("s.toml").write_text(f"""title = "s"
run = {{ nodes = 4, rounds = 3, lr = 0.1, problem = "quadratic", topology = {topology} }}
method = [{{ algorithm = "dsgd" }}]
[network]\ncompute = "m.csv"\nlatency = 0.01\n{links}""")
        suite = tb.Suite.load("s.toml")
    assert not faults(suite, 4)
    stored = json.loads(to_json(suite))
    network = stored["suite"]["network"]
    files = (facts for facts in network["files"] if "is_other_graph" not in facts)
    network["files"] = [facts | {"names": facts["names"][-1:]} for facts in files]
    earlier = from_json(json.dumps(stored))
    assert (earlier.planned()[0].spec != suite.planned()[0].spec) == is_marked
    assert ["lost the labels" in reason for reason in faults(earlier, 4)] == [True] * is_marked


class MeanWhileMoving(tb.Algorithm):
    label = "Mean while moving"

    def step(self, state, r):
        gradient = r.gradient(state["x"])
        y = r.sgd_step(state["x"], gradient, state.get("momentum"))
        return state | {"x": r.mean(y) if float(gradient.abs().max()) > 1e-6 else y}


@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize(
    "settings", [{"all_reduce": "ring"}, {"latency": None, "compute": 1}, {"links": "ring"}]
)
def test_a_counted_step_spends_its_budget_on_the_network_that_it_was_given(settings):
    tb.ALGORITHMS.register("mean_while_moving")(MeanWhileMoving)
    network = tb.Network(**{"name": "wide_area-v1", "compute": 0.01} | settings)
    spec = tb.RunSpec(algorithm="mean_while_moving", **RUN | {"nodes": 16, "rounds": 1})
    record = tb.run(tb.with_budget(spec, network, "10 s"), "cpu")
    spent = tb.simulate(record, network).time[-1]
    assert spent <= 10 < spent * (1 + 1 / record.final("rounds"))
    assert not faults_of(as_of(record, 4), record.id)
    if "all_reduce" in settings:
        del record.spec["budget"]["network"]["all_reduce"]
        assert "overrides a named network" in faults_of(as_of(record, 4), record.id)[0]


def own_loss(metrics):
    data = (torch.eye(4), torch.arange(4))
    loss = torch.nn.CrossEntropyLoss()
    return tb.from_module(
        torch.nn.Linear(4, 4), data, data, validation=0, loss=loss, metrics=metrics
    )


MUON = {"name": "muon", "adamw_factor": 0.1, "hidden_only": False}
AWAY = {"away": {"share": 0.3, "spell": 2}}
DIGITS = {"name": "classification", "model": "logistic", "data": "digits"}
UNEVEN = {"problem": DIGITS | {"partition": {"name": "by_size", "shares": [1, 2, 3, 9]}}}


@pytest.mark.parametrize(
    ("settings", "fault"),
    [
        ({"optimizer": MUON, "weight_decay": 0.1}, "Muon's step size"),
        ({"optimizer": MUON}, None),
        ({"optimizer": MUON | {"adamw_factor": 1.0}, "weight_decay": 0.1}, None),
        ({"algorithm": "diloco"} | AWAY | UNEVEN, "sum to 1"),
        ({"algorithm": "diloco"} | AWAY, None),
        (AWAY | UNEVEN, None),
        ({"problem": ["accuracy"]}, "padding"),
        ({"problem": ["loss"]}, None),
    ],
)
def test_corrections_of_training_mark_their_runs(settings, fault):
    if isinstance(settings.get("problem"), list):
        settings = {"problem": own_loss(settings["problem"])}
    record = tb.run(tb.RunSpec(**RUN | {"algorithm": "dsgd", "rounds": 2} | settings), "cpu")
    assert [fault in each for each in faults_of(as_of(record, 4), record.id)] == [True] * bool(
        fault
    )
