"""Runs with `precision = "float64"`: no part of them may round to float32."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from killed import KilledError, advance

import teleport_bench as tb
import teleport_kernels as tk
from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import ALGORITHMS, COMPRESSORS, PROBLEMS, TOPOLOGIES
from teleport_bench.engine.fleet import Fleet
from teleport_bench.problems.quadratic import Quadratic
from teleport_bench.record import checkpoint

EXACT = {"name": "quadratic", "dim": 5, "sigma2": 0.0, "draw_optimum": False}


def spec_of(**settings: Any) -> tb.RunSpec:
    usual = {"algorithm": "dsgd", "nodes": 6, "problem": EXACT, "lr": 0.1, "rounds": 5}
    return tb.RunSpec(**usual | {"precision": "float64"} | settings)


def final_rows(spec: tb.RunSpec) -> torch.Tensor:
    fleet = Fleet([spec], compiled=True)
    fleet.advance()
    assert fleet.final is not None
    return fleet.final


def test_iterates_are_those_of_a_numpy_loop_to_the_last_digits() -> None:
    schedule = {"name": "inverse_time", "offset": 7}
    spec = spec_of(momentum=0.3, weight_decay=0.01, schedule=schedule, rounds=70)
    run = spec.resolve()
    functions = run.problem.world(0, 6)
    W = (np.eye(6) + np.roll(np.eye(6), 1, 0) + np.roll(np.eye(6), -1, 0)) / 3
    x = Fleet([spec]).start()["x"].numpy()
    momentum = 0.0
    for t in range(70):
        gradient = np.einsum("nij,nj->ni", functions.hessian, x) + functions.v + 0.01 * x
        momentum = 0.3 * momentum + gradient
        x = W @ (x - 0.7 / (t + 7) * momentum)
    np.testing.assert_allclose(final_rows(spec), x, rtol=0, atol=1e-14)


@pytest.mark.parametrize("algorithm", ["gradient_tracking", "exact_diffusion", "relaysgd"])
def test_exact_methods_get_far_below_the_floor_of_float32(algorithm: str) -> None:
    problem = EXACT | {"mu": 0.8}
    record = tb.run(spec_of(algorithm=algorithm, problem=problem, lr=0.25, rounds=300))
    assert record.final("distance_rows") < 1e-27


@pytest.mark.parametrize("name", ALGORITHMS.names())
def test_every_algorithm_follows_its_run_in_float32_and_sends_more_bytes(name: str) -> None:
    method = ALGORITHMS[name].component
    settings = {"algorithm": name, "problem": EXACT | {"sigma2": 1.0}, "rounds": 12}
    settings |= {"active": 3} if method.partial_participation else {}
    double = tb.run(spec_of(**settings))
    single = tb.run(spec_of(**settings, precision="ieee"), compile="off")
    assert double.final("distance_rows") == pytest.approx(single.final("distance_rows"), rel=1e-4)
    assert double.final("distance_rows") != single.final("distance_rows")
    ratio = double.final("bytes_total") / single.final("bytes_total")
    assert 1 < ratio <= 2 if spec_of(**settings).resolve().algorithm.compressor else ratio == 2


@pytest.mark.parametrize("name", [name for name in TOPOLOGIES.names() if name != "graph"])
def test_the_weights_of_every_topology_sum_to_one_in_float64(name: str) -> None:
    nodes = 16 if "hypercube" in name or name in ("torus", "grid") else 12
    draws = Fleet([spec_of(topology=name, nodes=nodes, message_loss=0.2)]).context.draws
    with draws.drawing():
        draws.take()
    ones = torch.ones(nodes, 1, dtype=torch.float64)
    for t in range(4):
        assert (tk.gossip_mix(ones, draws.mixing(t, t)) - 1).abs().max() < 1e-15


@pytest.mark.parametrize(
    "settings",
    [
        {"optimizer": "adamw"},
        {"clip": 0.5},
        {"noise": 0.01},
        {"away": {"share": 0.3, "spell": 2}},
        {"byzantine": {"share": 0.2, "attack": "sign_flip"}, "mixing": "median"},
    ],
    ids=lambda settings: next(iter(settings)),
)
def test_conditions_and_optimisers_follow_their_run_in_float32(settings: dict[str, Any]) -> None:
    double = final_rows(spec_of(**settings))
    assert double.dtype == torch.float64
    single = final_rows(spec_of(**settings, precision="ieee"))
    np.testing.assert_allclose(double, single, rtol=0, atol=1e-5)


@pytest.mark.parametrize("name", COMPRESSORS.names())
def test_compressed_messages_keep_all_digits_and_have_the_counted_size(name: str) -> None:
    compressor = spec_of(algorithm={"name": "choco_sgd", "compressor": name}).resolve()
    compressor = compressor.algorithm.compressor
    x = torch.from_numpy(np.random.default_rng(0).standard_normal((40, 27)))
    keys = torch.arange(40)[:, None]
    for row, key in zip(compressor.compress(x, keys), keys, strict=True):
        assert not torch.equal(row, row.float().double())
        message = compressor.pack(row, key[None])
        assert len(message) == compressor.size(27)
        assert torch.equal(compressor.unpack(message, 27, key[None]), row)


def test_the_simulated_network_counts_eight_bytes_for_a_parameter() -> None:
    costs = tb.simulate(spec_of(), tb.Network(), at=[5])
    assert costs.total_bytes[0] == tb.run(spec_of()).final("bytes_total") == 5 * 12 * 5 * 8


def test_checkpoints_and_kept_models_keep_all_digits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    spec = spec_of(momentum=0.9, rounds=80)
    expected = final_rows(spec)
    monkeypatch.setattr(checkpoint, "EVERY", 0)
    with pytest.raises(KilledError):
        advance([spec], True, tmp_path, 66)
    _, resumed, rounds = advance([spec], True, tmp_path)
    assert rounds[0] > 0
    assert torch.equal(resumed, expected)
    assert torch.equal(tb.run(spec, keep="rows").state_dict(2)["x"], expected[2])


def test_a_problem_that_does_not_declare_float64_is_refused() -> None:
    @PROBLEMS.register("single")
    class Single(Quadratic):
        supports_float64 = False

    with pytest.raises(UserError, match="'single' only computes in float32"):
        spec_of(problem="single")


def test_a_compressor_that_does_not_declare_float64_is_refused() -> None:
    @COMPRESSORS.register("half")
    class Half(tb.Compressor):
        def size(self, n_params: int) -> int:
            return 2 * n_params

        def compress(self, x: torch.Tensor, key: torch.Tensor) -> torch.Tensor:
            return x.half().float()

    with pytest.raises(UserError, match="Half only takes float32"):
        spec_of(algorithm={"name": "choco_sgd", "compressor": "half"})
