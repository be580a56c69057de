"""The synthetic quadratics: their definition (shared paper notes, section 4), optimum and noise.

Statistical tests draw from fixed seeds; the probability that a right implementation fails them for
seeds drawn at random is below 1e-9 each, by the bound next to the tolerance.
"""

import math

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import ValidationError

from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import PROBLEMS
from teleport_bench.core.seeds import BLOCK
from teleport_bench.problems import Member

CPU = torch.device("cpu")
LOG = math.log(1e9)
U32, U64 = 2.0**-24, 2.0**-53
FAMILIES = ["curvature", "spectrum", "regression"]


def quadratic(**options):
    return PROBLEMS.build(PROBLEMS.resolve({"name": "quadratic", "draw_optimum": False, **options}))


def single(problem, seed, n_nodes):
    """The problem for one run with all nodes active, and the local functions."""
    return problem.fleet([Member(seed, n_nodes, n_nodes)], CPU), problem.world(seed, n_nodes)


def gamma(n, u):
    """Relative error of n rounded operations in a row (Higham 2002, section 3.1)."""
    return n * u / (1 - n * u)


def chi2_slack(m):
    """X ~ chi-squared(m): P(|X - m| >= 2 sqrt(m L) + 2 L) <= 2 exp(-L) (Laurent and Massart 2000).

    L leaves room for a union over a thousand.
    """
    log = LOG + math.log(2000)
    return 2 * math.sqrt(m * log) + 2 * log


class Functions:
    """The f_i by their definition, term by term in float64, without their constants."""

    def __init__(self, problem, seed, n_nodes):
        fleet, self.world = single(problem, seed, n_nodes)
        self.curvature, self.n, self.d = problem.family == "curvature", n_nodes, problem.dim
        self.a = np.arange(1, n_nodes + 1)[:, None] / math.sqrt(n_nodes)  # A_i = a_i I
        if self.curvature:
            # grad f_i(0) = -A_i b_i, as the problem itself says
            zero, node = torch.zeros(n_nodes, problem.dim), torch.arange(n_nodes)
            self.b = -fleet.gradient(zero, node, zero).double().numpy() / self.a
        self.fleet = fleet

    def value(self, i, x):
        if self.curvature:
            return 0.5 * ((self.a[i] * x - self.b[i]) ** 2).sum()
        away = x - self.world.optimum
        return 0.5 * away @ self.world.hessian[i] @ away + self.world.v[i] @ away

    def gradient(self, i, x):
        """Return central differences, which are exact for a quadratic with any step."""
        steps = np.eye(self.d)
        return np.array([(self.value(i, x + e) - self.value(i, x - e)) / 2 for e in steps])

    def magnitude(self, i, x):
        """Return the sum of the magnitudes of all terms of a gradient, (d,), to which rounding
        errors are proportional."""
        x = np.abs(x)
        if self.curvature:
            return self.a[i] ** 2 * x + np.abs(self.a[i] * self.b[i])
        return np.abs(self.world.hessian[i]) @ x + np.abs(self.world.v[i])

    def difference_error(self, i, x):
        """Return a bound on the rounding error of central differences in float64."""
        x = np.abs(x) + 1
        if self.curvature:
            size = ((self.a[i] * x + np.abs(self.b[i])) ** 2).sum()
        else:
            size = x @ np.abs(self.world.hessian[i]) @ x + np.abs(self.world.v[i]) @ x
        return gamma(4 * self.d + 10, U64) * size


shapes = {"n_nodes": st.integers(2, 8), "dim": st.integers(1, 6), "seed": st.integers(0, 2**32)}


# The functions


@pytest.mark.parametrize("family", FAMILIES)
@settings(deadline=None)
@given(**shapes, scale=st.sampled_from([0.0, 1.0, 100.0]))
def test_the_gradient_is_the_derivative_of_the_definition(family, n_nodes, dim, seed, scale):
    f = Functions(quadratic(family=family, dim=dim), seed, n_nodes)
    x = scale * torch.from_numpy(np.random.default_rng(seed).standard_normal((n_nodes, dim)))
    x = x.float()
    found = f.fleet.gradient(x, torch.arange(n_nodes), torch.zeros(n_nodes, dim)).double()
    for i in range(n_nodes):
        at = x[i].double().numpy()
        # dim products and sums, the rounded Hessian and linear term, a difference, a sum
        rounding = gamma(dim + 6, U32) * f.magnitude(i, at)
        error = np.abs(found[i].numpy() - f.gradient(i, at))
        assert (error <= rounding + f.difference_error(i, at)).all()


def test_the_curvature_family_draws_b_i_with_variance_zeta2_over_i2():
    n_nodes, dim, zeta2 = 8, 4000, 3.0
    f = Functions(quadratic(family="curvature", dim=dim, zeta2=zeta2), 0, n_nodes)
    standard = f.b * np.arange(1, n_nodes + 1)[:, None] / math.sqrt(zeta2)
    assert chi2_slack(dim) < 0.2 * dim
    assert np.abs((standard**2).sum(1) - dim).max() <= chi2_slack(dim)
    # means of standard normals, and a sum over pairs of different nodes (half a difference of two
    # chi-squared numbers): no bias, and nothing in common
    assert np.abs(standard.mean(1)).max() <= math.sqrt(2 * (LOG + math.log(16)) / dim)
    products = np.triu(standard @ standard.T, 1)
    assert np.abs(products).max() <= chi2_slack(dim)


@settings(deadline=None)
@given(**shapes, mu=st.floats(1e-3, 1), condition=st.floats(1, 1e3))
def test_the_spectrum_family_has_the_given_eigenvalues_at_every_node(
    n_nodes, dim, seed, mu, condition
):
    L = mu * condition
    world = quadratic(family="spectrum", dim=dim, mu=mu, L=L).world(seed, n_nodes)
    steps = np.arange(dim) / max(1, dim - 1)
    expected = np.sort(mu * (L / mu) ** steps) if dim > 1 else np.array([L])
    # rotations that are orthogonal to c d^2.5 roundings (Higham 2002, theorem 19.4), two products
    # and an eigensolver, each small beside L
    tolerance = 20 * dim**2.5 * U64 * L
    for hessian in world.hessian:
        assert np.abs(hessian - hessian.T).max() <= tolerance
        assert np.abs(np.linalg.eigvalsh(hessian) - expected).max() <= tolerance


def test_only_the_regression_family_has_an_ill_conditioned_mean():
    def curvatures(family):
        hessians = quadratic(family=family, dim=16, mu=0.001).world(0, 256).hessian
        assert np.abs(hessians[0] - hessians[1]).max() > 0.05
        return np.linalg.eigvalsh(hessians.mean(0))

    # the eigenvalues of a second moment of m samples are within (1 ± sqrt(d / m))^2 of those of S
    assert curvatures("regression") == pytest.approx(np.geomspace(0.001, 1, 16), rel=0.15)
    smallest, *_, largest = curvatures("spectrum")
    assert largest / smallest < 1.5


def test_the_hessians_of_the_spectrum_family_differ_from_node_to_node():
    hessian = quadratic(dim=5).world(0, 6).hessian
    apart = np.abs(hessian[:, None] - hessian[None]).max((2, 3))
    assert (apart[~np.eye(6, dtype=bool)] > 0.01).all()


@settings(deadline=None)
@given(**shapes, zeta2=st.sampled_from([0.0, 1e-6, 0.5, 1.0, 1e4]))
def test_the_spectrum_family_has_exactly_the_given_heterogeneity(n_nodes, dim, seed, zeta2):
    """(1/n) sum_i ||grad f_i(x*)||^2 = zeta2, with the gradients of the rounds."""
    problem = quadratic(family="spectrum", dim=dim, zeta2=zeta2)
    fleet, world = single(problem, seed, n_nodes)
    found = (world.v**2).sum(1).mean()
    assert abs(found - zeta2) <= gamma(2 * n_nodes * dim + 10, U64) * zeta2
    at = torch.from_numpy(np.broadcast_to(world.optimum, (n_nodes, dim)).copy()).float()
    gradient = fleet.gradient(at, torch.arange(n_nodes), torch.zeros(n_nodes, dim)).double()
    assert not at.any()  # x* is exact in float32, so that only v is rounded
    assert abs((gradient**2).sum(1).mean() - zeta2) <= gamma(4, U32) * zeta2


@pytest.mark.parametrize("family", FAMILIES)
@settings(deadline=None)
@given(**shapes)
def test_v_is_the_gradient_at_the_optimum(family, n_nodes, dim, seed):
    problem = quadratic(family=family, dim=dim)
    f = Functions(problem, seed, n_nodes)
    for i in range(n_nodes):
        rounding = gamma(dim + 6, U32) * f.magnitude(i, f.world.optimum)
        error = np.abs(f.gradient(i, f.world.optimum) - f.world.v[i])
        assert (error <= rounding + f.difference_error(i, f.world.optimum)).all()
    said = problem.describe(seed, n_nodes)
    assert said["parameters"] == dim
    naive = sum(float(v @ v) for v in f.world.v) / n_nodes
    assert abs(said["zeta2_at_optimum"] - naive) <= gamma(2 * n_nodes * dim, U64) * naive


# Metrics


@pytest.mark.parametrize("family", FAMILIES)
@settings(deadline=None)
@given(**shapes)
def test_metrics_are_of_the_mean_function(family, n_nodes, dim, seed):
    f = Functions(quadratic(family=family, dim=dim), seed, n_nodes)
    x = torch.from_numpy(np.random.default_rng(seed).standard_normal((1, dim))).float()
    zero = torch.zeros(1, dtype=torch.int64)
    found = f.fleet.evaluate(x, x, zero, zero)
    at, best = x[0].double().numpy(), f.world.optimum
    nodes = range(n_nodes)
    gap = np.mean([f.value(i, at) - f.value(i, best) for i in nodes])
    gradient = np.mean([f.gradient(i, at) for i in nodes], axis=0)
    # the curvature family's b was read back through float32
    size = np.mean([f.magnitude(i, np.abs(at) + np.abs(best)) for i in nodes], axis=0)
    lost = np.mean([f.difference_error(i, np.abs(at) + np.abs(best)) for i in nodes])
    error = gamma(4, U32) * size * f.curvature + 2 * lost
    assert abs(found["objective_gap"].item() - gap) <= (error * np.abs(at - best)).sum() + 2 * lost
    norm = np.linalg.norm(gradient)
    tolerance = 2 * np.linalg.norm(error) * norm + error @ error + gamma(dim + 4, U64) * norm**2
    assert abs(found["gradient_norm2"].item() - gradient @ gradient) <= tolerance


@pytest.mark.parametrize("n_nodes", [1, 3, 50])
def test_an_epoch_is_one_gradient_per_node(n_nodes):
    assert quadratic().epochs(n_nodes, 7 * n_nodes) == 7


# Runs in a fleet


def test_the_functions_depend_on_the_seed_and_on_the_number_of_nodes():
    problem = quadratic(dim=3)
    v = problem.world(0, 5).v
    assert (quadratic(dim=3).world(0, 5).v == v).all()
    assert (problem.world(1, 5).v != v).all()
    assert (problem.world(0, 6).v[:5] != v).all()


# Noise and start


def noise(problem, member, blocks):
    fleet = problem.fleet([member], CPU)
    holders = np.tile(np.arange(member.active), (BLOCK, 1))
    drawn = [fleet.draw(0, block, holders) for block in range(blocks)]
    return np.stack(drawn)


@pytest.mark.parametrize("sigma2", [1.0, 0.01, 9.0])
@pytest.mark.parametrize("dim", [1, 50])
def test_the_noise_has_mean_zero_and_total_variance_sigma2(sigma2, dim):
    drawn = noise(quadratic(dim=dim, sigma2=sigma2), Member(3, 5, 4), blocks=400 // dim)
    standard = drawn.astype(float) / math.sqrt(sigma2 / dim)
    for axis in (None, *range(standard.ndim)):  # as a whole, and by block, round, row, coordinate
        others = tuple(i for i in range(standard.ndim) if i != axis) if axis is not None else None
        squares, sums = (standard**2).sum(others), standard.sum(others)
        m = standard.size // squares.size
        # sums of m standard normals, and of their squares; float32 is lost in the slack
        assert np.abs(squares - m).max() <= chi2_slack(m)
        assert np.abs(sums).max() <= math.sqrt(2 * m * (LOG + math.log(2000)))
    assert chi2_slack(standard.size) < 0.1 * standard.size
    # E ||noise||^2 = sigma2
    power = (drawn.astype(float) ** 2).sum(-1).mean()
    assert abs(power - sigma2) <= sigma2 * chi2_slack(standard.size) / standard.size


def test_the_noise_of_different_rounds_rows_coordinates_seeds_and_blocks_is_independent():
    problem = quadratic(dim=20)
    first = noise(problem, Member(0, 8, 8), blocks=2).astype(float) * math.sqrt(20)
    pairs = {
        "blocks": (first[0], first[1]),
        "rounds": (first[:, ::2], first[:, 1::2]),
        "rows": (first[:, :, ::2], first[:, :, 1::2]),
        "coordinates": (first[..., ::2], first[..., 1::2]),
    }
    for name, member in {"seed": Member(1, 8, 8), "nodes": Member(0, 9, 8)}.items():
        pairs[name] = first, noise(problem, member, blocks=2).astype(float) * math.sqrt(20)
    for name, (a, b) in pairs.items():
        # ab = ((a + b)^2 - (a - b)^2)/4: half a difference of two chi-squared numbers
        assert abs((a * b).sum()) <= chi2_slack(a.size), name
        assert chi2_slack(a.size) < 0.2 * a.size


def test_initial_parameters_are_standard_normal_and_only_depend_on_the_seed():
    dim = 20_000
    problem = quadratic(family="curvature", dim=dim)
    fleet, _ = single(problem, 0, 2)
    x = fleet.initial(7)
    assert x.shape == (dim,)
    assert x.dtype == torch.float32
    assert abs(float((x.double() ** 2).sum()) - dim) <= chi2_slack(dim)
    assert abs(float(x.double().sum())) <= math.sqrt(2 * dim * (LOG + math.log(2)))
    assert torch.equal(single(problem, 3, 5)[0].initial(7), x)
    assert (fleet.initial(8) != x).any()


# What cannot be posed


def test_a_single_node_has_no_heterogeneity():
    with pytest.raises(UserError, match=r"zeta2=0\.5: set zeta2 = 0"):
        quadratic(family="spectrum", zeta2=0.5).check(1)
    quadratic(family="spectrum", zeta2=0).check(1)
    quadratic(family="spectrum", zeta2=0.5).check(2)
    quadratic(family="curvature", zeta2=0.5).check(1)


def test_the_smallest_curvature_must_not_exceed_the_largest():
    with pytest.raises(UserError, match=r"mu=2\.0 > L=1\.0"):
        quadratic(mu=2.0, L=1.0)
    assert quadratic(mu=1.0, L=1.0).world(0, 2).hessian.shape == (2, 50, 50)


@pytest.mark.parametrize(
    "option",
    [
        {"family": "spektrum"},
        {"dim": 0},
        {"zeta2": -1.0},
        {"zeta2": math.inf},
        {"sigma2": -1.0},
        {"sigma2": math.nan},
        {"mu": 0.0},
        {"mu": math.nan},
        {"L": 0.0},
        {"L": math.inf},
        {"zeta": 1.0},
    ],
    ids=str,
)
def test_errors_about_options_out_of_range_name_them(option):
    (name,) = option
    with pytest.raises(ValidationError, match=name):
        quadratic(**option)
