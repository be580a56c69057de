"""OPAPC: the optimal rates that its paper claims, and the costs of its gossips."""

import numpy as np
import pytest

import teleport_bench as tb
from teleport_bench.problems.quadratic import Quadratic, QuadraticInstance


def rounds_to_converge(nodes, kappa):
    """Count the rounds until the models' squared distance to the minimum has fallen by 1e-12.

    The gossips are the root of the ring's condition number. The functions have L = 1.
    """
    mu = 1 / kappa
    lr, tau = 1 / 4, 0.65 * mu**0.5
    options = {"tau": tau, "pull": lr * mu / tau**2, "gossips": int(1 / np.sin(np.pi / nodes))}
    spec = tb.RunSpec(
        algorithm={"name": "opapc"} | options,
        nodes=nodes,
        problem={"name": "ill_conditioned", "mu": mu},
        precision="float64",
        lr=lr,
        rounds=int(60 * kappa**0.5),
        eval_every=10,
    )
    curves = tb.run(spec).curves
    distance = np.array(curves["distance_rows"])
    return curves["rounds"][np.flatnonzero(distance < 1e-12 * distance[0])[0]]


class IllConditioned(Quadratic):
    """Nodes share one Hessian, so that their mean is as ill-conditioned as each of them."""

    def __init__(self, *, mu: float) -> None:
        super().__init__(dim=6, mu=mu, zeta2=1.0, sigma2=0.0)
        self.curvatures = np.geomspace(mu, 1, 6)

    def world(self, seed, n_nodes):
        usual = super().world(seed, n_nodes)
        hessians = np.tile(np.diag(self.curvatures), (n_nodes, 1, 1))
        return QuadraticInstance(hessians, usual.v, usual.optimum)


def test_its_gradients_grow_with_the_root_of_the_condition_number_and_not_with_the_ring():
    tb.PROBLEMS.register("ill_conditioned")(IllConditioned)
    rounds = rounds_to_converge(nodes=8, kappa=100)
    assert rounds_to_converge(nodes=8, kappa=10_000) == pytest.approx(10 * rounds, rel=0.25)
    assert rounds_to_converge(nodes=32, kappa=100) == pytest.approx(rounds, rel=0.25)


def test_each_gossip_takes_a_latency_and_a_vector_on_each_link():
    algorithm, problem = {"name": "opapc", "gossips": 5}, {"name": "quadratic", "dim": 3}
    run = tb.RunSpec(algorithm=algorithm, nodes=8, problem=problem, lr=0.1, rounds=1)
    assert tb.run(run).final("bytes_total") == 5 * 16 * 12
    assert tb.simulate(run, tb.Network(compute=10, latency=1), [1]).time == [15]
