"""Streaming DiLoCo: the bytes and the quality of DiLoCo, in smaller all-reduces."""

from __future__ import annotations

from typing import Any

import pytest

import teleport_bench as tb
from teleport_bench.costs.messages import AllReduce

DIGITS = {"name": "classification", "model": "logistic", "data": "digits"}


def spec(name: str = "streaming_diloco", options: Any = None, **settings: Any) -> tb.RunSpec:
    defaults = {"nodes": 4, "problem": {"name": "quadratic", "dim": 6000}, "lr": 0.1, "rounds": 5}
    defaults["problem"] |= {"family": "curvature"}
    return tb.RunSpec(algorithm={"name": name} | (options or {}), **defaults | settings)


def test_with_one_fragment_it_is_diloco_also_on_unequal_shards() -> None:
    problem = DIGITS | {"partition": {"name": "by_size", "shares": [1, 4]}}
    settings = {"problem": problem, "optimizer": "adamw", "lr": 0.01}
    streaming = tb.run(spec(options={"fragments": 1}, **settings))
    diloco = tb.run(spec("diloco", **settings))
    assert streaming.curves["train_loss"] == pytest.approx(diloco.curves["train_loss"], rel=1e-5)


@pytest.mark.parametrize("delay", [0, 1, 5])
def test_it_sends_the_bytes_of_diloco_with_a_third_of_its_peak(delay: int) -> None:
    """A ring of four nodes takes six latencies for each of the three fragments."""
    run = spec(options={"local_steps": 6, "fragments": 3, "delay": delay})
    stages = run.resolve().account().round(2).stages
    assert [stage.size for stage in stages if isinstance(stage, AllReduce)] == [4 * 2000] * 3
    assert tb.run(run).final("bytes_total") == 5 * 6 * 4 * 6000
    costs = tb.simulate(run, tb.Network(all_reduce="ring", compute=10, latency=1), [1, 5])
    assert costs.time.tolist() == [6 * 10 + 3 * 6, 5 * 78]


@pytest.mark.parametrize("options", [{}, {"delay": 1, "local_share": 0.5}], ids=str)
def test_it_trains_as_well_as_diloco(options: dict[str, Any]) -> None:
    settings = {"problem": DIGITS, "optimizer": "adamw", "lr": 0.003, "rounds": 30}
    streaming = tb.run(spec(options={"local_steps": 12} | options, **settings))
    diloco = tb.run(spec("diloco", {"local_steps": 12}, **settings))
    assert streaming.final("test_accuracy") > diloco.final("test_accuracy") - 0.015


@pytest.mark.parametrize(("steps", "delay"), [(1, 0), (2, 1), (8, 6)])
def test_a_delay_may_be_a_share_of_the_local_steps(steps: int, delay: int) -> None:
    runs = (spec(options={"local_steps": steps, "delay": each}) for each in (0.75, delay))
    share, whole = (tb.run(run).curves for run in runs)
    assert share == whole


def test_a_delay_of_a_whole_round_is_refused() -> None:
    with pytest.raises(tb.UserError, match="got delay = 4 with local_steps = 4: lower the delay"):
        spec(options={"delay": 4})
