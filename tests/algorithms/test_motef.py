"""MoTEF: no bias from heterogeneous data, less noise than BEER, and the costs of its messages."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import teleport_bench as tb

EXACT = {"name": "quadratic", "dim": 20, "zeta2": 10.0, "sigma2": 0.0, "mu": 0.3}


def spec(algorithm: Any = "motef", **settings: Any) -> tb.RunSpec:
    defaults = {"nodes": 8, "problem": EXACT, "lr": 0.02, "rounds": 3000}
    return tb.RunSpec(algorithm=algorithm, **defaults | settings)


@pytest.mark.parametrize("compressor", ["top_k", "sign"])
def test_it_reaches_the_minimum_that_choco_sgd_misses(compressor: str) -> None:
    motef, choco = (
        tb.run(spec({"name": name, "compressor": compressor})).final("distance_rows")
        for name in ("motef", "choco_sgd")
    )
    assert motef < 1e-6 * choco


def test_its_momentum_removes_noise_that_beer_amplifies() -> None:
    def error(weight: float) -> float:
        run = spec({"name": "motef", "gradient_weight": weight}, problem=EXACT | {"sigma2": 10.0})
        return np.mean(tb.run(run).curves["distance_rows"][-10:])

    assert error(0.02) < 0.3 * error(1.0)


def test_two_compressed_messages_share_one_latency() -> None:
    run = spec(rounds=3)
    message = 2 * (4 + 4)  # two of 20 entries, with their indices
    assert tb.run(run).final("bytes_total") == 3 * 16 * 2 * message
    assert tb.simulate(run, tb.Network(compute=10, latency=1), [1, 3]).time.tolist() == [11, 33]
