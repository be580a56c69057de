"""The memory and time of large modules: footprints, passes of evaluations, and estimates."""

import pytest
import torch
from torch import nn
from torch.utils.flop_counter import FlopCounterMode

import teleport_bench as tb
from teleport_bench.execution import memory
from teleport_bench.execution.duration import core_seconds
from teleport_bench.gradients import footprint, planner
from teleport_bench.gradients.footprint import footprint_of
from teleport_bench.gradients.vmapped import Vmap
from teleport_bench.problems import chunks

INPUTS = torch.randn(600, 4, generator=torch.Generator().manual_seed(0))
DATA = INPUTS, (INPUTS[:, 0] > 0).long()


class Wide(nn.Module):
    """A frozen layer with many activations, of which no gradient needs any."""

    def __init__(self):
        super().__init__()
        self.base = nn.Linear(4, 1000).requires_grad_(False)
        self.head = nn.Linear(10, 2)

    def forward(self, x):
        return self.head(self.base(x).view(-1, 10, 100).mean(2))


def spec_of(make, **options):
    problem = tb.from_module(make, DATA, DATA, validation=DATA, batch_size=4, **options)
    return tb.RunSpec(algorithm="dsgd", nodes=3, problem=problem, lr=0.1, rounds=2, eval_every=2)


@pytest.fixture
def evaluated(monkeypatch):
    """The number of samples in each pass of an evaluation."""
    sizes, values = [], Vmap.values

    def counting(self, head, x, inputs, *others, **options):
        sizes.append(len(inputs))
        return values(self, head, x, inputs, *others, **options)

    monkeypatch.setattr(Vmap, "values", counting)
    return sizes


@pytest.mark.parametrize("large", [footprint.LARGE, 0])
def test_a_footprint_has_the_operations_that_torch_counts(large, monkeypatch):
    monkeypatch.setattr(footprint, "LARGE", large)
    module = nn.Sequential(nn.Conv2d(2, 6, 3, groups=2), nn.ReLU(), nn.Flatten(), nn.Linear(96, 5))
    images = torch.ones(3, 2, 6, 6)
    with FlopCounterMode(display=False) as counter:
        module(images)
    costs = footprint_of(module, images)
    assert 3 * costs.operations == counter.get_total_flops()
    assert costs.outputs == 4 * 5
    assert costs.saved == 4 * (72 + 96)  # the images, and the output of ReLU
    assert costs.peak == 4 * (72 + 2 * 96)  # the images, and the input and output of ReLU


@pytest.mark.parametrize("reads_values", [False, True])
def test_a_large_module_only_computes_if_it_needs_values(reads_values, monkeypatch):
    monkeypatch.setattr(footprint, "LARGE", 0)
    kinds = []

    class Reading(nn.Linear):
        def forward(self, x):
            if reads_values and x.sum() > 0:
                x = -x
            kinds.append(type(x).__name__)
            return super().forward(x)

    assert footprint_of(Reading(4, 2), INPUTS[:2]).operations == 2 * 4 * 2
    assert kinds == ["Tensor" if reads_values else "FakeTensor"]


def test_passes_fit_into_their_memory_and_change_no_value(evaluated, monkeypatch):
    spec = spec_of(Wide, metrics=["loss"])
    expected = tb.run(spec, "cpu").curves
    assert max(evaluated) == 256
    evaluated.clear()
    monkeypatch.setattr(chunks, "CHUNK", 20_000)
    curves = tb.run(spec, "cpu").curves
    assert 0.5 < max(evaluated) * 4 * 1000 / chunks.pass_bytes() <= 1
    for name, values in curves.items():
        assert values == pytest.approx(expected[name], rel=1e-5)


def test_statistics_of_batch_norm_come_from_the_evaluated_samples():
    def normalised():
        return nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 2))

    state = tb.run(spec_of(normalised, eval_samples=300), "cpu", keep="mean").state_dict()
    reference = normalised()
    torch.optim.swa_utils.update_bn([INPUTS[0::4], INPUTS[2::4]], reference)
    torch.testing.assert_close(state["0.running_mean"], reference[0].running_mean)
    torch.testing.assert_close(state["0.running_var"], reference[0].running_var)


def test_a_limit_also_holds_for_an_own_loss(monkeypatch):
    taken, outputs = [], Vmap.outputs

    def counting(self, x, inputs, *others):
        taken.append(len(inputs))
        return outputs(self, x, inputs, *others)

    spec = spec_of(Wide, loss=nn.CrossEntropyLoss(), metrics="accuracy", eval_samples=10)
    spec.check()
    monkeypatch.setattr(Vmap, "outputs", counting)
    assert tb.run(spec, "cpu").status == "finished"
    assert 0 < sum(taken) < len(INPUTS) / 2


def test_estimates_need_no_trial_of_the_module(monkeypatch):
    monkeypatch.setattr(planner, "examine", None)
    whole, limited = spec_of(Wide, name="whole"), spec_of(Wide, eval_samples=10)
    assert memory.needed_bytes([whole]) > chunks.pass_bytes()
    assert core_seconds([whole]) > 5 * core_seconds([limited])
