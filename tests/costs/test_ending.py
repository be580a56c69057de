"""The average after the last round, which gives every node the mean model, and is paid for."""

import numpy as np
import pytest

import teleport_bench as tb

PROBLEM = {"name": "quadratic", "dim": 25}  # a message has 100 bytes
SHARED = {"nodes": 8, "problem": PROBLEM, "lr": 0.1, "rounds": 10}
NETWORK = tb.Network(
    compute=1.0, latency=0.5, upload=100, server_bandwidth=400, all_reduce="ring", form="simple"
)

RING = 14 * (0.5 + 1 / 8), 14 * 100
"""The seconds and bytes of a ring all-reduce: 2 (n - 1) steps with an n-th of the vector."""

ENDINGS = [
    ({"algorithm": "dsgd"}, RING),
    ({"algorithm": "teleportation", "active": 2}, RING),
    ({"algorithm": "choco_sgd"}, RING),
    ({"algorithm": "fedavg", "active": 2}, (0.5 + 8 * 100 / 400, 8 * 100)),
    # halving and doubling along the links: 3 + 3 hops with 1/2, 1/4 and 1/8 of the vector
    (
        {"algorithm": {"name": "teleportation_walk", "links": "hypercube"}, "active": 2},
        (6 * 0.5 + 2 * 7 / 8, 14 * 100),
    ),
]


@pytest.mark.parametrize(("method", "expected"), ENDINGS)
def test_the_ending_adds_its_time_and_bytes_to_the_last_point_only(method, expected):
    plain, ended = (tb.RunSpec(**SHARED, **method, ending=end) for end in ("none", "average"))
    seconds, sent = expected
    before, after = (tb.simulate(spec, NETWORK, [9, 10]) for spec in (plain, ended))
    assert after.time - before.time == pytest.approx([0, seconds])
    assert (after.total_bytes - before.total_bytes).tolist() == [0, sent]

    without, record = tb.run_fleet([plain, ended])
    one_hop = NETWORK.model_copy(update={"form": "fused"})
    assert record.curves["bytes_total"] == tb.simulate(record, one_hop).total_bytes.tolist()
    assert record.final("bytes_per_node") == record.final("bytes_total") / 8
    assert record.curves["objective_gap"] == without.curves["objective_gap"]


@pytest.mark.parametrize("method", [method for method, _ in ENDINGS])
@pytest.mark.parametrize(("budget", "amount"), [("100 s", 100), ("3 kB", 3000)])
def test_a_budget_pays_for_the_ending_and_the_most_rounds_before_it(method, budget, amount):
    spec = tb.with_budget(tb.RunSpec(**SHARED, **method, ending="average"), NETWORK, budget)

    def spent(rounds):
        costs = tb.simulate(spec.varied(rounds=rounds), NETWORK, [rounds])
        return costs.time[0] if budget.endswith(" s") else costs.total_bytes[0] / 8

    assert spent(spec.rounds) <= amount < spent(spec.rounds + 1)


def test_a_step_that_decides_by_its_values_stops_in_time_for_the_ending():
    @tb.ALGORITHMS.register("sometimes")
    class Sometimes(tb.Algorithm):
        label = "Sometimes"

        def step(self, state, r):
            y = r.sgd_step(state["x"], r.gradient(state["x"]), None)
            return {"x": r.mix(y, senders=y[:, 0] > y[:, 1])}

    spec = tb.RunSpec(**SHARED, algorithm="sometimes", ending="average")
    record = tb.run(tb.with_budget(spec, NETWORK, "60 s"))
    costs = tb.simulate(record, NETWORK)
    assert 60 - 3.5 < costs.time[-1] <= 60
    assert record.final("bytes_total") == costs.total_bytes[-1]


def test_a_warm_up_does_not_pay_for_the_ending_but_a_short_budget_must():
    spec = tb.RunSpec(**SHARED, algorithm="dsgd", ending="average")
    schedule = {"name": "constant", "warmup": "7 s"}
    assert tb.with_budget(spec, NETWORK, "60 s", schedule=schedule).schedule["warmup"] == 2
    with pytest.raises(tb.UserError, match="does not pay for one round"):
        tb.with_budget(spec, NETWORK, "8 s")
    with pytest.raises(tb.UserError, match="remove ending or stop"):
        spec.varied(stop={"metric": "objective_gap", "value": 0.1}).validated()


@pytest.mark.parametrize("name", ["quadratic", "least_squares"])
def test_the_gap_of_the_local_models_is_their_mean_gap(name):
    problem = {"name": "quadratic", "dim": 4, "mu": 2.0, "L": 2.0}
    if name == "least_squares":
        problem = {"name": name, "data": "digits", "l2": 0.1}
    specs = [
        tb.RunSpec(**SHARED | {"problem": problem, "nodes": n}, algorithm="dsgd", seed=n)
        for n in (4, 8)
    ]
    for record in tb.run_fleet([spec.varied(metrics=("objective_gap_rows",)) for spec in specs]):
        excess = np.subtract(record.curves["objective_gap_rows"], record.curves["objective_gap"])
        consensus = np.array(record.curves["consensus"])
        if name == "quadratic":  # the Hessian is 2 I
            assert excess == pytest.approx(consensus, rel=1e-3, abs=1e-6)
        else:  # its curvature lies between l2 and 12
            assert (0.05 * consensus[1:] < excess[1:]).all()
            assert (excess[1:] < 6 * consensus[1:]).all()
