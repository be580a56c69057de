"""Methods that keep a running correction stay at the minimum in float32."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from teleport_bench import PROBLEMS, RunSpec, native
from teleport_bench.engine.fleet import Fleet
from teleport_bench.problems.quadratic import FleetQuadratic, Quadratic, QuadraticInstance

pytestmark = pytest.mark.skipif(not native.available(), reason="too many rounds without C++")

DIM = 10


class FromZero(FleetQuadratic):
    def initial(self, seed: int) -> Tensor:
        return torch.zeros(DIM)


class RelaySum(Quadratic):
    """The quadratics of Vogels et al. 2021, Figure 2, whose minimum is r0 from the start."""

    def __init__(self, *, zeta2: float = 0.01, r0: float = 100.0) -> None:
        super().__init__(dim=DIM, zeta2=zeta2, sigma2=0.0)
        self.r0 = r0

    def fleet(self, members: Any, device: torch.device) -> FleetQuadratic:
        return FromZero(self, members, device)

    def world(self, seed: int, n_nodes: int) -> QuadraticInstance:
        rng = torch.Generator().manual_seed(seed)
        shapes = (n_nodes, DIM, DIM), (n_nodes, DIM), (DIM,)
        drawn = [torch.randn(shape, generator=rng, dtype=torch.float64) for shape in shapes]
        matrices, minima, optimum = (tensor.numpy() for tensor in drawn)
        rotations = np.linalg.svd(matrices)[2]
        hessians = rotations.transpose(0, 2, 1) * (2 * np.linspace(0.5, 1, DIM) ** 2) @ rotations
        linear = np.einsum("nij,nj->ni", hessians, minima)
        gradients = hessians @ np.linalg.solve(hessians.sum(0), linear.sum(0)) - linear
        gradients *= np.sqrt(self.zeta2 / (gradients**2).sum(1).mean())
        return QuadraticInstance(hessians, gradients, optimum * self.r0 / np.linalg.norm(optimum))


@pytest.fixture(autouse=True)
def _registered() -> None:
    PROBLEMS.register("relaysum")(RelaySum)


def gaps(algorithm: Any, problem: dict[str, float], **settings: Any) -> dict[int, float]:
    """Return f - f* of a run by round."""
    spec = RunSpec(algorithm=algorithm, problem={"name": "relaysum", **problem}, **settings)
    (outcome,) = Fleet([spec], compiled=True).advance()
    rounds = map(int, outcome.curves["rounds"])
    return dict(zip(rounds, outcome.curves["objective_gap"], strict=True))


@pytest.mark.parametrize(
    ("name", "nodes", "lr", "published"),
    [
        ("d2", 48, 0.0481414794921875, 207),
        ("d2", 96, 0.048828125, 195),
        ("gradient_tracking", 48, 0.00408172607421875, 2214),
        ("gradient_tracking", 96, 0.001239776611328125, 7722),
    ],
)
def test_rounds_to_the_target_are_the_published_ones(
    name: str, nodes: int, lr: float, published: int
) -> None:
    """On rings, within 2 %. The authors computed in float64."""
    early, late = int(0.98 * published), int(1.02 * published)
    gap = gaps(name, {}, nodes=nodes, lr=lr, rounds=late, eval_every=early)
    assert gap[early] > 1e-6 > gap[late]


@pytest.mark.parametrize(
    ("algorithm", "zeta2"),
    [
        ("d2", 1.0),
        ("exact_diffusion", 1.0),
        ("gradient_tracking", 1.0),
        ("opapc", 1.0),
        ({"name": "choco_sgd", "compressor": "sign"}, 0.0),
        ("dcd", 0.0),
    ],
    ids=str,
)
def test_the_minimum_is_kept(algorithm: Any, zeta2: float) -> None:
    """A step of less than half a unit in the last place of x* is lost, which leaves at most 1e-9.

    The compressed methods only converge to a minimum that all nodes have.
    """
    problem = {"zeta2": zeta2, "r0": 10.0}
    gap = gaps(algorithm, problem, nodes=13, lr=0.02, rounds=6000, eval_every=2000)
    assert max(gap[2000], gap[4000], gap[6000]) < 1e-9


def test_the_error_of_all_reduce_does_not_grow_with_the_nodes() -> None:
    problem = {"zeta2": 1.0, "r0": 10.0}
    assert gaps("allreduce", problem, nodes=300, lr=0.02, rounds=800, eval_every=800)[800] < 1e-9


def test_gradient_tracking_adds_up_steps_that_are_too_small_for_float32() -> None:
    """Without the remainder, steps of this size are lost long before the minimum."""
    problem = {"zeta2": 1.0, "r0": 10.0}
    gap = gaps("gradient_tracking", problem, nodes=4, lr=0.001, rounds=30000, eval_every=30000)
    assert gap[30000] < 1e-11
