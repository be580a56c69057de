"""A user's steps and compressors on real nodes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch

import teleport_bench as tb
from teleport_bench.distributed.runs import execute

SHARED: dict[str, Any] = {"nodes": 4, "problem": "quadratic", "lr": 0.01, "rounds": 6}


class Half(tb.Compressor):
    """Half precision."""

    def size(self, n_params: int) -> int:
        return 2 * n_params

    def compress(self, x: Any, key: Any) -> Any:
        return x.half().float()


class PackedHalf(Half):
    """Half precision, also in messages."""

    def pack(self, row: Any, key: Any) -> Any:
        return row.half().view(torch.uint8)

    def unpack(self, message: Any, n_params: int, key: Any) -> Any:
        return message.view(torch.float16).float()


class Overlong(PackedHalf):
    """Half precision, with a wrong size."""

    def size(self, n_params: int) -> int:
        return n_params


class Noisy(tb.Optimizer):
    """SGD with noise."""

    vectors = 0

    def direction(self, grad: Any, kept: Any, step: Any) -> Any:
        return grad + 1000 * torch.randn_like(grad)


def choco_with(compressor: type[tb.Compressor]) -> tb.RunSpec:
    tb.COMPRESSORS.register("half")(compressor)
    return tb.RunSpec(algorithm={"name": "choco_sgd", "compressor": "half"}, **SHARED)


@pytest.mark.parametrize(("compressor", "excess"), [(Half, 2), (PackedHalf, 1)])
def test_a_compressor_needs_no_packing(
    compressor: type[tb.Compressor], excess: int, together: Callable[..., list[Any]]
) -> None:
    spec = choco_with(compressor)
    first, *_ = together(lambda wire: execute(spec, wire), 4)
    simulated = tb.run(spec, "cpu", "off")
    assert first.outcomes[0][1].curves["consensus"][-1] == simulated.final("consensus")
    assert first.network.bytes_sent == excess * simulated.final("bytes_total")


def test_a_message_of_another_size_is_refused(together: Callable[..., list[Any]]) -> None:
    spec = choco_with(Overlong)
    with pytest.raises(tb.UserError, match=r"Overlong\.pack returns \d+ bytes"):
        together(lambda wire: execute(spec, wire), 2)


def test_each_process_draws_its_own_seeded_numbers(together: Callable[..., list[Any]]) -> None:
    tb.OPTIMIZERS.register("noisy")(Noisy)
    spec = tb.RunSpec(algorithm="dsgd", optimizer="noisy", **SHARED)

    def consensus(processes: int) -> float:
        first, *_ = together(lambda wire: execute(spec, wire), processes)
        return float(first.outcomes[0][1].curves["consensus"][-1])

    assert consensus(1) == tb.run(spec, "cpu", "off").final("consensus")
    assert consensus(4) == consensus(4) > 1


@pytest.mark.parametrize(
    ("change", "is_refused"),
    [
        (lambda g, _: g.mean(0).expand_as(g), True),
        (lambda g, _: g / len(g), True),
        (lambda g, r: g / r.mean(g).norm(), True),
        (lambda g, _: g * torch.rand(()), True),  # a coin that the simulated nodes share
        (lambda g, _: g + torch.randn_like(g), True),
        (lambda g, _: g / 2 if g.max() > 1e9 else g, True),
        (lambda g, r: g * r.uniform(1, shared=True), False),
        (lambda g, r: g / r.mean(g).abs().max(), False),
        (lambda g, r: g * r.step_sizes()[0], False),
    ],
)
def test_a_step_that_needs_the_rows_of_other_processes_is_refused(change, is_refused, together):
    @tb.ALGORITHMS.register("mine")
    class Mine(tb.Algorithm):
        def step(self, state, r):
            x = state["x"]
            return {"x": r.sgd_mix(x, change(r.gradient(x), r).contiguous(), None)}

    spec = tb.RunSpec(algorithm="mine", **SHARED)
    if is_refused:
        with pytest.raises(tb.UserError, match="a process only has its own nodes"):
            together(lambda wire: execute(spec, wire), 2)
    else:
        first, _ = together(lambda wire: execute(spec, wire), 2)
        simulated = tb.run(spec, "cpu").curves["consensus"]
        # real nodes add up a mean in another order
        assert first.outcomes[0][1].curves["consensus"] == pytest.approx(simulated, rel=1e-5)
