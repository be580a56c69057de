"""What a row needs of the network follows from its messages, and not from its name."""

import pytest

import teleport_bench as tb
from teleport_bench.benchmark.needs import ALL_NODES, ANY_NODE, FEW_NEIGHBOURS, SERVER, need_of


def need(algorithm, nodes=32, **settings):
    run = {"problem": "quadratic", "lr": 0.1, "rounds": 40, "ending": "average"}
    spec = tb.RunSpec(algorithm=algorithm, nodes=nodes, **run, **settings)
    return need_of(spec.resolve().account(), spec.rounds)


@pytest.mark.parametrize(
    ("algorithm", "settings", "expected"),
    [
        *(("dsgd", {"topology": g}, FEW_NEIGHBOURS) for g in ("ring", "hypercube", "exponential")),
        ("dsgd", {"topology": "base-2", "nodes": 25}, FEW_NEIGHBOURS),
        ({"name": "teleportation", "holders": "fixed"}, {"active": 8}, FEW_NEIGHBOURS),
        ("epidemic", {}, ANY_NODE),
        ("teleportation", {"active": 1}, ANY_NODE),
        ("teleportation", {"active": 32}, ANY_NODE),
        ("sampled_allreduce", {"active": 8}, ANY_NODE),
        ("sampled_allreduce_compressed", {"active": 8}, ANY_NODE),
        ("sampled_aggregator", {"active": 8}, ANY_NODE),
        ("sampled_allreduce", {"active": 32}, ALL_NODES),
        ("dsgd", {"topology": "complete"}, ALL_NODES),
        ("dsgd", {"topology": "complete", "nodes": 4096}, ALL_NODES),
        ("dsgd", {"topology": "star"}, ALL_NODES),
        ("allreduce", {}, ALL_NODES),
        ("gossip_pga", {}, ALL_NODES),
        ("fedavg", {"active": 4}, SERVER),
    ],
)
def test_the_needs_of_built_in_methods(algorithm, settings, expected):
    assert need(algorithm, **settings) == expected


@pytest.mark.parametrize("members", [{"graph": "complete"}, {"averages_at": 30}])
def test_a_plugin_with_the_complete_graph_or_a_rare_mean_needs_all_nodes(members):
    def step(_, state, r):
        x = r.sgd_mix(state["x"], r.gradient(state["x"]), None)
        return {"x": r.mean(x) if r.t == members.get("averages_at") else x}

    attributes = members | {"step": step, "__module__": __name__}
    tb.ALGORITHMS.register("mine")(type("Mine", (tb.Algorithm,), attributes))
    assert need("mine") == ALL_NODES
