"""No plugin gains from losses, from a matrix without a diagonal, or from values on `self`."""

import numpy as np
import pytest
import torch

import teleport_bench as tb
from teleport_bench.benchmark.rules import check_rules
from teleport_bench.benchmark.tasks import all_tasks
from teleport_bench.record.corrections import faults_of

RUN = {"nodes": 64, "active": 4, "problem": {"name": "quadratic", "dim": 5}}
RUN |= {"lr": 0.1, "rounds": 20}


def register(base, **members):
    members |= {"__doc__": "A plugin.", "label": "Mine", "__module__": __name__}
    tb.ALGORITHMS.register("mine")(type("Mine", (tb.ALGORITHMS[base].component,), members))


def faults_before(record, network=None):
    """Return the faults that a record would have if 0.5.0 had made it."""
    assert faults_of(record, record.id, network) == []
    made = record.made.model_copy(update={"code": {**record.made.code, "corrections": 5}})
    return " ".join(faults_of(record.model_copy(update={"made": made}), record.id, network))


@pytest.mark.parametrize("family", ["paper", "regression"])
def test_a_loss_follows_from_two_gradients(family):
    def step(_, state, r):
        x = r.normal()
        trapezoid = (x * (r.gradient(0 * x) + r.gradient(x)) / 2).sum(1, keepdim=True)
        r.log("error", (r.loss(x) - trapezoid).abs())
        return state

    register("dsgd", step=step)
    problem = RUN["problem"] | {"family": family, "draw_optimum": True}
    settings = RUN | {"nodes": 4, "problem": problem, "precision": "float64"}
    record = tb.run(tb.RunSpec(algorithm="mine", **settings))
    assert record.final("log.error") < 1e-12
    assert "revealed" in faults_before(record)
    assert not faults_before(tb.run(tb.RunSpec(algorithm="dsgd", **settings)))


@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize("base", ["teleportation", "teleportation_compressed"])
def test_a_fused_teleport_moves_the_model_even_if_the_gossip_has_no_diagonal(base, overlap):
    def relays(_, graphs):
        return {"others": graphs.matrix(0).numpy() * (1 - np.eye(4))}

    def step(self, state, r):
        x = r.fetch(state["x"])
        y = r.sgd_step(x, r.gradient(x), None)
        sent = r.compress(y) if self.compressor else y
        return {"x": r.combine((1, y), (1, r.mix(sent, along="others")), (-2 / 3, sent))}

    register(base, step=step, relays=relays)
    network = {"compute": 0.01, "upload": "1 kB/s", "form": "fused", "overlap": overlap}
    mine, built_in = (tb.run(tb.RunSpec(algorithm=name, **RUN)) for name in ("mine", base))
    times = [tb.simulate(record, tb.Network(**network)).time[-1] for record in (mine, built_in)]
    assert times[0] == pytest.approx(times[1])
    assert "for free" in faults_before(mine, network)
    assert not faults_before(built_in, network)


def in_a_tensor(self, g):
    self.kept = 0.9 * getattr(self, "kept", 0) + g
    return self.kept


def in_place(self, g):
    return vars(self).setdefault("kept", torch.zeros_like(g)).mul_(0.9).add_(g)


def in_a_list(self, g):
    self.kept = [*getattr(self, "kept", [])[-1:], g.clone()]
    return sum(self.kept)


def counter(self, g):
    self.count = getattr(self, "count", 0) + 1
    return g / self.count


def log(self, g):
    self.last = g.clone()
    return g


def register_direction(direction, base="teleportation"):
    def step(self, state, r):
        state = r.fetch(state)
        g = direction(self, r.gradient(state["x"]))
        return state | {"x": r.sgd_mix(state["x"], g, state.get("momentum"))}

    register(base, step=step)
    run = RUN | {"ending": "average"} | ({"nodes": 4} if base == "dsgd" else {})
    return tb.Suite.from_source("s", {"title": "S", "run": run, "method": [{"algorithm": "mine"}]})


@pytest.mark.parametrize("direction", [in_a_tensor, in_place, in_a_list])
def test_every_task_refuses_values_that_travel_on_self(direction):
    suite = register_direction(direction)
    for task in ("quadratic-v3", "cifar10-v2"):
        with pytest.raises(tb.UserError, match="travel with its models"):
            check_rules(all_tasks()[task], suite)
    assert tb.run(suite.planned()[0].spec).status == "finished"


@pytest.mark.parametrize(
    ("direction", "base"), [(counter, "teleportation"), (log, "teleportation"), (in_place, "dsgd")]
)
def test_a_counter_a_log_and_values_that_stay_are_ranked(direction, base):
    suite = register_direction(direction, base)
    assert suite.planned()[0].spec.resolve().users_code().changed_variable
    check_rules(all_tasks()["quadratic-v3"], suite)


def test_check_says_how_to_let_values_travel(bench):
    register_direction(in_a_tensor)
    assert "create that tensor in start" in " ".join(bench("check", "--method", "mine").out.split())
