"""The published rates of every registered algorithm, as slopes that are measured on quadratics.

If all Hessians are I, the mean over the rows moves like SGD on any graph: errors are known in
closed form, and tolerances are five standard deviations. New algorithms are tested too; `Promise`
declares other errors. Sources: Koloskova et al. 2020; de Vos et al. 2023 for weights that are
drawn; `teleport_bench.analysis.theory`, derived, for TELEPORTATION.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from numpy.typing import ArrayLike, NDArray
from plain import ACCELERATED, ADAPTS_LAST, PLAIN, SIGNED

from teleport_bench import RunSpec
from teleport_bench.core.registry import ALGORITHMS, SCHEDULES, TOPOLOGIES
from teleport_bench.engine.fleet import Fleet
from teleport_bench.engine.groups import group
from teleport_bench.problems.quadratic import FleetQuadratic
from teleport_bench.spec.schedules import Factor
from teleport_bench.topologies import Topology
from teleport_kernels import Mixing

UNLIKE_SGD = (*SIGNED, *ACCELERATED)
NAMES = [e.name for e in ALGORITHMS if e.name not in UNLIKE_SGD and not e.component.asynchronous]
"""The rates of asynchronous methods depend on their machines."""
COMPONENTS = {entry.name: entry.component for entry in ALGORITHMS}
STEPS = [name for name in NAMES if "local_steps" in ALGORITHMS[name].options.model_fields]
METHODS = [(name, steps) for name in NAMES for steps in ((1, 4) if name in STEPS else (1,))]
MOMENTA = [(name, (0.0, 0.5) if COMPONENTS[name].momentum else (0.0,)) for name in NAMES]

ONE_GOSSIP = [n for n in NAMES if COMPONENTS[n].graph is None and n != "accelerated_gossip"]
"""Methods whose nodes approach each other at the rate of the run's topology."""

DELAYED = ("eager_diloco", "relaysgd", "teleportation_ahead")
"""Methods whose rows move by one-round-old values of others (for relays on a star). Their rates are
the same if steps are small."""

WALKING = ("teleportation_walk",)
"""Methods whose next holders are free neighbours of the last ones. The rates for independent draws
only hold for them without heterogeneity, and with k = n no token can move."""

ALIKE = {"name": "quadratic", "mu": 1.0, "L": 1.0, "dim": 64, "zeta2": 1.0, "sigma2": 1.0}
"""f_i = 1/2 |x|^2 + v_i^T x"""
Array = NDArray[np.float64]
GAP = "objective_gap"


def spec(name: str, steps: int = 1, *, nodes: int, active: int, **given: Any) -> RunSpec:
    """A run with H = `steps` local steps; active: for algorithms that choose active nodes."""
    local = PLAIN.get(name, {}) | ({"local_steps": steps} if name in STEPS else {})
    chosen = {"active": active} if COMPONENTS[name].partial_participation else {}
    settings = {"algorithm": {"name": name} | local, "nodes": nodes} | chosen | given
    if name == "relaysgd":  # whose mean moves by 1 / (1 + D) of a step, D the mean delay of a pair
        lr = given["lr"] * (1 + (nodes - 1) * (nodes - 2) / nodes**2)
        settings = {"topology": "star"} | settings | {"lr": lr}
    return RunSpec.model_validate(settings)


def mean_over_seeds(runs: list[RunSpec], seeds: int, metric: str) -> tuple[Array, Array]:
    """Return the rounds of the evaluations, and the metric, (runs, evaluations)."""
    fleet = [run.varied(seed=seed) for run in runs for seed in range(seeds)]
    fleets = group(fleet) if runs[0].resolve().step_facts.reads_size else [fleet]
    curves = [outcome.curves for each in fleets for outcome in Fleet(each, compiled=True).advance()]
    values = np.array([curve[metric] for curve in curves])
    return np.array(curves[0]["rounds"]), values.reshape(len(runs), seeds, -1).mean(1)


def slopes(y: Array, *x: ArrayLike) -> list[float]:
    """Return the slopes of log y along the log of each x, by least squares."""
    columns = [np.broadcast_to(np.log(v), y.shape).ravel() for v in x]
    A = np.stack([np.ones(y.size), *columns], 1)
    fit: list[float] = np.linalg.lstsq(A, np.log(y).ravel(), rcond=None)[0].tolist()
    return fit[1:]


class Promise:
    """The rates that an algorithm should have."""

    def __init__(self, run: RunSpec) -> None:
        parts = run.resolve()
        method, problem, graphs = parts.algorithm, parts.problem, parts.graphs_after_faults
        self.k, self.steps, self.sigma2 = run.n_active, method.local_steps, problem.sigma2
        self.drawn = method.activation == "uniform"
        left_out = (run.nodes - run.n_active) / max(1, run.nodes - 1)
        self.zeta2 = left_out * problem.zeta2 if self.drawn else 0.0
        """(1 - (k-1)/(n-1)) zeta2, the noise of nodes left out, where they are drawn."""
        rounds = range(graphs.period or 64)
        kept = [np.allclose(graphs.matrix(t).sum(0), 1) for t in rounds]
        self.most = 1.0 if all(kept) else 2.0
        """Weights that are doubly stochastic on average alone add to the noise, at most this much
        in all: by as much again of sigma2 and zeta2, over what nodes differ in. Delays add a part
        of the order of the step size."""
        if run.algorithm["name"] in DELAYED:
            self.most = 1.25

    def error(self, T: int, since: int = 0) -> float:
        """E |xbar - x*|^2 after T rounds of `harmonic` steps: (sigma2 / H + zeta2) / (k T) (1 +
        O(log T / T)), exact for H = 1. since: as there, from the minimum."""
        error = 0.0
        for t in range(since, since + T):
            q = t / (t + 1)
            rho = q ** (1 / self.steps)
            noise = (1 - rho) / (1 + rho) * (1 - q**2) * self.sigma2
            error = q**2 * error + (noise + (1 - q) ** 2 * self.zeta2) / self.k
        return error


@pytest.fixture
def _harmonic() -> None:
    @SCHEDULES.register("harmonic")
    def harmonic(rounds: int, *, steps: int, since: int = 0) -> Factor:  # noqa: ARG001
        """Step sizes of about 1 / (H (t + 1)): H steps reduce the distance to the minimum by the
        factor t / (t + 1).

        since: the t of the first round.
        """
        return lambda t: 1 - ((t + since) / (t + since + 1)) ** (1 / steps)


@pytest.mark.usefixtures("_harmonic")
@pytest.mark.parametrize(
    ("name", "steps"),
    METHODS,
)
def test_the_error_falls_as_one_over_rounds_and_active_nodes(
    name: str, steps: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Slopes of -1 in T and in k, and the factor (sigma2 / H + what is left out of zeta2).

    Delayed methods start at the minimum, with the steps of round 48 and later.

    A gap is a mean of 16 x 64 squared normals, in the part that drawn holders add of 16 x 32: its
    deviation is 5 % of it at most. The mean of slopes in T has 0.02, and one in k 0.05; for H > 1
    the smaller steps of the first rounds turn that in T by 0.1.
    """
    partial = COMPONENTS[name].partial_participation
    sizes = [(33, k) for k in (4, 8, 16)] if partial else [(n, n) for n in (5, 9, 17, 33)]
    since = 48 if name in DELAYED else 0
    if since:
        start = torch.zeros(ALIKE["dim"])
        monkeypatch.setattr(FleetQuadratic, "initial", lambda *_: start)
    schedule = {"name": "harmonic", "steps": steps, "since": since}
    problem = ALIKE | {"zeta2": 0.0} if name in WALKING else ALIKE
    shared = {"problem": problem | {"draw_optimum": False}, "lr": 1.0, "schedule": schedule}
    shared |= {"rounds": 64, "eval_every": 16}
    runs = [spec(name, steps, nodes=n, active=k, **shared) for n, k in sizes]
    rounds, gap = mean_over_seeds(runs, 16, GAP)
    T = np.array([16, 32, 64])
    gap = gap[:, np.isin(rounds, T)]
    promises = [Promise(run) for run in runs]
    promised = np.array([[p.error(t, since) for t in T.tolist()] for p in promises])
    ratio = 2 * gap / promised
    assert (ratio > 0.75).all()
    assert (ratio < 1.25 * np.array([[p.most] for p in promises])).all()
    in_k, in_T = slopes(gap, [[p.k] for p in promises], T)
    # the drift of drawn weights is smaller among few nodes, and local steps do not reduce it
    drifts = promises[0].most == 2 and steps > 1
    assert in_k == pytest.approx(-1, abs=0.35 if drifts else 0.25)
    assert in_T == pytest.approx(slopes(promised[0], T)[0] if since else -1, abs=0.2)


@pytest.mark.parametrize(("name", "betas"), MOMENTA, ids=NAMES)
def test_without_noise_algorithms_converge_like_gradient_descent(
    name: str, betas: tuple[float, ...]
) -> None:
    """log f(xbar) - f* falls as under x <- x - e grad f(x) with e = eta / (1 - beta), over a factor
    of about 10^-5, at the rate 2 log(1 - e mu) in the end.

    On Hessians that differ, to the minimum that all nodes have, or where `exact` any. The other
    terms of the rates are O(e) of this one for e = 0.02 << p: 3 % are allowed, not statistics.
    """
    e, zeta2 = 0.02, 2.0 * COMPONENTS[name].exact
    problem = {"name": "quadratic", "dim": 6, "sigma2": 0.0, "mu": 0.3, "zeta2": zeta2}
    shared = {"nodes": 5, "active": 3, "problem": problem, "rounds": 500, "eval_every": 500}
    for beta in betas:
        run = spec(name, lr=e * (1 - beta), momentum=beta, **shared)
        fleet = Fleet([run.varied(seed=seed) for seed in range(8)], compiled=True)
        for each, outcome in zip(fleet.runs, fleet.advance(), strict=True):
            one = each.spec
            first, last = outcome.curves[GAP]
            world = each.problem.world(one.seed, one.nodes)
            h, U = np.linalg.eigh(world.hessian.mean(0))
            x0 = fleet.problem.initial(one.seed).double().numpy() - world.optimum
            expected = 0.5 * (h * (1 - e * h) ** (2 * one.rounds) * (U.T @ x0) ** 2).sum()
            assert np.log(last / first) == pytest.approx(np.log(expected / first), rel=0.03)


@pytest.fixture
def _lazy() -> None:
    @TOPOLOGIES.register("lazy")
    def lazy(n_nodes: int, *, gap: float) -> Topology:
        """W = (1 - gap) I + gap J: all eigenvalues are 1 - gap, except that of the mean, which is
        1."""
        J = torch.full((n_nodes, n_nodes), 1 / n_nodes, dtype=torch.float64)
        return Topology([Mixing.from_dense((1 - gap) * torch.eye(n_nodes) + gap * J)])


@pytest.mark.usefixtures("_lazy")
@pytest.mark.parametrize(("name", "steps"), [m for m in METHODS if m[0] in ONE_GOSSIP])
def test_heterogeneity_separates_fixed_nodes_by_1_over_p2_and_redrawn_ones_by_1_over_p(
    name: str, steps: int
) -> None:
    """The difference between the rates of D-SGD and TELEPORTATION, p = 1 - lambda^2; `exact`
    methods agree.

    With q = (1 - eta)^H the distance to the mean follows d <- lambda (q d - (1 - q) v). Of a v that
    stays it has the limit, of one that is redrawn in every round the variance as a bound: over 32
    seeds of 8 numbers and 256 rounds, of which 256 p count, it deviates by 3 %. Roundings are below
    1 %, and 8 % where nodes keep a sum of messages, which gathers them from round to round. For
    these p, which are not small enough, slopes are steeper by up to 0.2.
    """
    gaps, lr = np.array([0.1, 0.05, 0.025]), 5e-4 / steps
    shared = {"problem": ALIKE | {"sigma2": 0.0, "dim": 6}, "lr": lr, "nodes": 9, "active": 9}
    shared |= {"rounds": 512, "eval_every": 8}
    if name == "gossip_pga":  # which agrees exactly now and then: not here
        shared["algorithm"] = {"name": name, "every": 1024}
    runs = [spec(name, steps, topology={"name": "lazy", "gap": g}, **shared) for g in gaps.tolist()]
    rounds, consensus = mean_over_seeds(runs, 32, "consensus")
    distance = consensus[:, rounds > 256].mean(1)
    each, q = 1 - gaps, (1 - lr) ** steps
    p = 1 - each**2
    fixed = ((1 - q) * each / (1 - each * q)) ** 2
    if name in ADAPTS_LAST:
        fixed = fixed / each**2
    if COMPONENTS[name].exact:  # what is on its way is a step of the mean behind
        assert (distance < (5e-3 if name in DELAYED else 1e-3) * fixed).all()
    elif Promise(runs[0]).drawn and name not in WALKING:
        drawn = ((1 - q) * each) ** 2 / (1 - (each * q) ** 2)
        assert (distance < 1.15 * drawn).all()
        assert slopes(distance, p) == pytest.approx([-1], abs=0.3)
    else:
        assert (distance < (1.08 if COMPONENTS[name].needs_static_graph else 1.01) * fixed).all()
        assert slopes(distance, p) == pytest.approx([-2], abs=0.3)
