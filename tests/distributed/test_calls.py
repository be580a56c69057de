"""The messages of a method are counted by its calls, not by its declarations."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

import teleport_bench as tb
from teleport_bench import Algorithm
from teleport_bench.analysis.simulate import simulate
from teleport_bench.conditions.network import Network
from teleport_bench.core.registry import ALGORITHMS, COMPRESSORS
from teleport_bench.distributed.runs import execute

P, ENTRIES, ROUNDS = 6, 10, 9
"""Parameters, entries of W that are sent on a ring of 5 nodes, and rounds."""

WHOLE = 4 * P


class Own(Algorithm):
    """D-SGD with other gossips."""

    label = "Own"

    def step(self, state: Any, r: Any) -> Any:
        x = state["x"]
        return state | {"x": self.gossips(r.sgd_step(x, r.gradient(x), None), r)}

    def gossips(self, x: Any, r: Any) -> Any:
        return x


class Twice(Own):
    def gossips(self, x: Any, r: Any) -> Any:
        return r.mix(r.mix(x))


class Claims(Twice):
    vectors = 7


class EveryThird(Own):
    def gossips(self, x: Any, r: Any) -> Any:
        return x if r.t % 3 else r.mix(x)


class Remembers(Own):
    rounds = 0

    def gossips(self, x: Any, r: Any) -> Any:
        self.rounds += 1
        return r.mix(x) if self.rounds > 4 else x


class AfterTheFirst(Own):
    def step(self, state: Any, r: Any) -> Any:
        return super().step(state, r) | {"begun": state["x"]} | self.more(state, r)

    def more(self, state: Any, r: Any) -> Any:
        return {"x": r.mix(state["x"])} if "begun" in state else {}


class CompressedAndWhole(Own):
    def __init__(self) -> None:
        self.compressor = COMPRESSORS.build(COMPRESSORS.resolve("sign"))

    def gossips(self, x: Any, r: Any) -> Any:
        c = r.compress(x)
        return r.mix(r.combine((1, x), (1, r.mix(c)), (-1, c)))


class NeedsRealRows(Own):
    def gossips(self, x: Any, r: Any) -> Any:
        assert x.shape[1] == P
        return r.mix(r.mix(r.mix(x)))


SENT: dict[type[Own], list[int]] = {
    Own: [0] * ROUNDS,
    Twice: [2 * WHOLE] * ROUNDS,
    Claims: [2 * WHOLE] * ROUNDS,
    EveryThird: [WHOLE, 0, 0] * 3,
    Remembers: [0] * 4 + [WHOLE] * 5,
    AfterTheFirst: [0] + [WHOLE] * 8,
    CompressedAndWhole: [WHOLE + 5] * ROUNDS,
    NeedsRealRows: [3 * WHOLE] * ROUNDS,
}
"""Bytes for each entry of W, round by round."""


@pytest.fixture(params=SENT, ids=lambda kind: kind.__name__)
def method(request: pytest.FixtureRequest) -> type[Own]:
    ALGORITHMS.register("own")(request.param)
    return request.param


def a_run(**given: Any) -> tb.RunSpec:
    problem = {"name": "quadratic", "dim": P}
    shared = {"nodes": 5, "lr": 0.1, "rounds": ROUNDS, "eval_every": 1, "problem": problem}
    return tb.RunSpec(algorithm="own", **shared | given)


def test_bytes_follow_from_the_calls_of_a_step(method: type[Own]) -> None:
    expected = np.cumsum([0, *SENT[method]]) * ENTRIES
    record = tb.run(a_run())
    assert record.status == "finished", record.error
    assert record.curves["bytes_total"] == expected.tolist()
    assert simulate(a_run(), Network(), range(ROUNDS + 1)).total_bytes.tolist() == expected.tolist()


def test_a_round_without_gossip_takes_the_time_of_its_gradient(method: type[Own]) -> None:
    time = simulate(a_run(), Network(compute=2), range(ROUNDS + 1)).time
    np.testing.assert_allclose(np.diff(time), 2 + np.array(SENT[method]) / WHOLE)


def test_real_nodes_send_the_simulated_bytes(
    method: type[Own], together: Callable[..., list[Any]]
) -> None:

    first, *_ = together(lambda wire: execute(a_run(), wire), 5)
    assert first.network.bytes_sent == sum(SENT[method]) * ENTRIES
    assert first.outcomes[0][1].curves["bytes_total"][-1] == first.network.bytes_sent
