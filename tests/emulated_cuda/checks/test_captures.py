"""CUDA graphs only hold what they can repeat, and a capture that fails loses nothing."""

from __future__ import annotations

import runpy
from typing import Any

import pytest
import torch

import teleport_bench as tb
from emulated_cuda.checks.comparison import assert_like_the_cpu, small_run
from emulated_cuda.device import graphs
from emulated_cuda.process import ROOT
from teleport_bench.compressors.sign import Sign

pytestmark = pytest.mark.gpu


class Plain(tb.Algorithm):
    """D-SGD."""

    label = "Plain"

    def step(self, state: Any, r: Any) -> Any:
        return state | {"x": r.sgd_mix(state["x"], r.gradient(state["x"]), None)}


def run_of(algorithm: type[Plain], **settings: Any) -> tb.RunSpec:
    tb.ALGORITHMS.register("mine")(algorithm)
    return small_run("mine", **settings)


def test_a_step_keeps_drawing_from_the_generator_of_the_host() -> None:
    class Coin(Plain):
        """Gossips with probability 1/2."""

        def step(self, state: Any, r: Any) -> Any:
            x = state["x"]
            return super().step(state, r) if torch.rand(()) < 0.5 else {"x": x - r.gradient(x) / 20}

    assert_like_the_cpu(run_of(Coin), engine="torch")


def test_an_optimiser_keeps_counting_in_python() -> None:
    @tb.OPTIMIZERS.register("counting")
    class Counting(tb.Optimizer):
        """SGD with a warm-up."""

        vectors, steps = 1, 0

        def direction(self, grad: Any, kept: Any, step: Any) -> Any:
            self.steps += 1
            return grad * min(1.0, self.steps / 10)

    assert_like_the_cpu(small_run(optimizer="counting"), engine="torch")


def test_a_subclass_of_a_built_in_compressor_is_not_captured() -> None:
    @tb.COMPRESSORS.register("noisy")
    class Noisy(Sign):
        """Signs with a random scale."""

        def compress(self, x: Any, key: Any) -> Any:
            return super().compress(x, key) * torch.rand(())

    assert_like_the_cpu(small_run({"name": "choco_sgd", "compressor": "noisy"}), engine="torch")


def test_a_problem_is_captured_if_it_declares_it() -> None:
    example = runpy.run_path(str(ROOT / "examples" / "my_problem.py"))
    spec = small_run(problem={"name": "robust_mean", "dim": 12})
    assert_like_the_cpu(spec, engine="torch")
    example["FleetRobustMean"].captured = True
    assert_like_the_cpu(spec, engine="graph")


def test_a_step_is_captured_if_it_declares_it() -> None:
    class Declared(Plain):
        """D-SGD."""

        captured = True

    assert_like_the_cpu(run_of(Declared), engine="graph")


def test_parts_means_losses_and_logs_are_captured() -> None:
    class Rich(Plain):
        """Uses the operations that only depend on tensors."""

        captured = True
        compressor = tb.COMPRESSORS["random_k"].component(share=0.5)

        def step(self, state: Any, r: Any) -> Any:
            loss = r.loss(state["x"])
            r.log("scaled", r.mix(loss) * r.step_sizes())
            (y,) = r.layers.split(super().step(state, r)["x"])
            pulls = [(0.1, r.differences(r.compress(y))) for _ in range(2)]
            y = r.combine((1, y), *pulls)
            y[:, :4] = r.mean(y[:, :4])
            return {"x": y}

    run = run_of(Rich)
    assert_like_the_cpu(run, run.varied(seed=1), engine="graph")


def test_random_numbers_are_those_of_the_cpu_in_every_round() -> None:
    class Noisy(Plain):
        """Adds noise."""

        captured = True

        def step(self, state: Any, r: Any) -> Any:
            return super().step({"x": state["x"] + r.normal() * r.uniform(1, shared=True)}, r)

    assert_like_the_cpu(run_of(Noisy), engine=None)


def test_senders_and_neighbours_work_on_the_device() -> None:
    class Choosy(Plain):
        """Gossips twice with half of the nodes."""

        captured = True

        def step(self, state: Any, r: Any) -> Any:
            y = r.mix(super().step(state, r)["x"], senders=r.uniform(1) < 0.5)
            values, weights, _ = r.neighbours(y, senders=r.uniform(1) < 0.5)
            return {"x": (weights * values).sum(0)}

    assert_like_the_cpu(run_of(Choosy), engine="torch")


def test_rounds_that_cannot_be_captured_run_one_by_one() -> None:
    class Waiting(Plain):
        """Reads a value on the host."""

        captured = True

        def step(self, state: Any, r: Any) -> Any:
            # unseen by the rehearsal and the first rounds, which would rule out a capture
            if state["x"].is_cuda and torch.cuda.is_current_stream_capturing():
                assert state["x"].isfinite().all()
            return super().step(state, r)

    stream, captures = torch.cuda.current_stream(), graphs.counts["captures"]
    with pytest.warns(
        RuntimeWarning, match="one by one, .* not permitted when stream is capturing"
    ):
        assert_like_the_cpu(run_of(Waiting), engine=None)
    assert graphs.counts["captures"] == captures + 1
    assert torch.cuda.current_stream() is stream, "where a later capture can begin"


def test_a_fleet_whose_capture_lacks_memory_advances_by_halves() -> None:
    class Large(Plain):
        """Only fits into a graph with one run."""

        captured = True

        def step(self, state: Any, r: Any) -> Any:
            if len(state["x"]) > 4 and torch.cuda.is_current_stream_capturing():
                raise torch.OutOfMemoryError("CUDA out of memory")
            return super().step(state, r)

    spec = run_of(Large, nodes=4)
    records = assert_like_the_cpu(spec, spec.varied(seed=1))
    assert [record.made.fleet["runs"] for record in records] == [1, 1]


def test_a_state_that_changes_its_shape_is_refused_with_a_remedy() -> None:
    class Growing(Plain):
        """Keeps more in each round."""

        captured = True

        def step(self, state: Any, r: Any) -> Any:
            return state | {"kept": torch.cat([state.get("kept", state["x"]), state["x"]])}

    assert "keep the tensors of a state on CUDA" in tb.run(run_of(Growing)).error


def test_a_run_that_fails_names_cuda_and_suggests_the_cpu() -> None:
    class OnTheHost(Plain):
        """Forgets the device."""

        def step(self, state: Any, r: Any) -> Any:
            return {"x": state["x"] + torch.ones(state["x"].shape)}

    spec = run_of(OnTheHost)
    error = tb.run(spec).error
    assert "it ran on CUDA" in error
    assert "--device cpu" in error
    assert tb.run(spec, "cpu").status == "finished"


def test_captured_runs_with_their_own_momenta_and_options_keep_their_bits() -> None:
    specs = [
        small_run({"name": "slowmo", "local_steps": 1, "slow_momentum": slow}, momentum=momentum)
        for slow, momentum in ((0.2, 0.6), (0.5, 0.3))
    ]
    for spec, record in zip(specs, assert_like_the_cpu(*specs), strict=True):
        assert record.made.fleet["runs"] == 2
        assert record.curves == tb.run(spec, "cuda").curves


def test_captured_runs_of_a_plugin_scale_their_tensors_by_their_own_options() -> None:
    class Damped(Plain):
        """D-SGD that only takes a part of its gossip."""

        captured = True

        def __init__(self, *, gamma: float = 1.0) -> None:
            self.gamma = gamma

        def step(self, state: tb.State, r: tb.Round) -> tb.State:
            y = r.sgd_step(state["x"], r.gradient(state["x"]), None)
            return {"x": y + self.gamma * r.differences(y)}

    tb.ALGORITHMS.register("damped")(Damped)
    specs = [small_run({"name": "damped", "gamma": gamma}) for gamma in (0.3, 0.8)]
    for spec, record in zip(specs, assert_like_the_cpu(*specs), strict=True):
        assert record.made.fleet["runs"] == 2
        assert record.curves == tb.run(spec, "cuda").curves
