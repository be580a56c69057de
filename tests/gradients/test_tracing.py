"""A trace only replaces the calls of a module if it gives their bits, and misses no Python code."""

import argparse
import dataclasses
import itertools
import logging
import math
import time
import types

import numpy as np
import pytest
import torch
from killed import KilledError, advance
from torch import nn
from torch.nn import functional as F
from ways import planned

import teleport_bench as tb
from teleport_bench.core.module_hooks import global_hooks
from teleport_bench.gradients import replaying, tracing, vmapped
from teleport_bench.gradients.loop import Loop
from teleport_bench.models.gpt import gpt
from teleport_bench.models.python_state import PythonState
from teleport_bench.record import checkpoint

ROWS, BATCH = 4, 3
CPU = torch.device("cpu")


class Calling(nn.Module):
    """Calls function(self, layer(x))."""

    def __init__(self, function, layer=None, **attributes):
        super().__init__()
        self.layer = layer or nn.Linear(4, 4)
        self.function = function
        for name, value in attributes.items():
            setattr(self, name, value)

    def forward(self, x):
        return self.function(self, self.layer(x))


def loss(outputs, targets):
    return F.cross_entropy(outputs.flatten(1), targets)


class Training:
    """Computes the gradients of a module at random parameters, and counts its untraced calls."""

    def __init__(self, make, *shape, tokens=0):
        self.shape, self.tokens = shape or (4,), tokens
        self.generator = torch.Generator().manual_seed(0)
        self.plan = planned(make, loss, *self.batches(2, BATCH))
        assert not self.plan.rejected
        self.way = self.plan.way
        self.network = self.way.model.network
        self.untraced_calls = 0
        at_once = self.way._at_once

        def counted(*arguments, **options):
            self.untraced_calls += 1
            return at_once(*arguments, **options)

        self.way._at_once = counted

    def batches(self, *counts):
        shape = (*counts, *self.shape)
        if self.tokens:
            inputs = torch.randint(self.tokens, shape, generator=self.generator)
        else:
            inputs = torch.randn(shape, generator=self.generator)
        return inputs, torch.randint(4, counts, generator=self.generator)

    def arguments(self, rows=ROWS, batch=BATCH):
        x = torch.randn(rows, self.network.n_params, generator=self.generator) / 2
        seeds = torch.randint(2**60, (rows,), generator=self.generator).tolist()
        return x, *self.batches(rows, batch), seeds

    def step(self, **sizes):
        """Check one call against `vmap`, and return whether a trace alone has computed it."""
        arguments = self.arguments(**sizes)
        before = self.untraced_calls
        gradients = self.way.gradients(*arguments, math.inf)
        is_traced = self.untraced_calls == before
        assert torch.equal(gradients, self.way.losses_and_gradients(loss, *arguments)[1])
        return is_traced

    def steps(self, count=4, **sizes):
        return [self.step(**sizes) for _ in range(count)]

    def description(self):
        return self.plan.describe(ROWS)


TRACED_FROM_THE_FOURTH = [False, False, False, True]
"""The second call is recorded, and the third checks the trace."""


@dataclasses.dataclass
class Config:
    scale: float = 0.5
    classes: np.ndarray = dataclasses.field(default_factory=lambda: np.arange(4))


class Doubled(torch.autograd.Function):
    generate_vmap_rule = True

    @staticmethod
    def forward(x):
        return x.clone()

    @staticmethod
    def setup_context(ctx, inputs, output):
        pass

    @staticmethod
    def backward(_, gradient):
        return 2 * gradient


def in_place(_, y):
    total = torch.tensor(1.0)
    total += 1
    z = torch.zeros_like(y)
    z[:, :2] = y[:, 2:].relu()
    return z.add_(y).unsqueeze_(1) * total


def encoder():
    layer = nn.TransformerEncoderLayer(4, 2, 8, dropout=0.3, batch_first=True)
    return nn.Sequential(nn.Embedding(7, 4), layer)


def hooked():
    layer = nn.Linear(4, 4)
    layer.register_forward_hook(lambda _, inputs, output: output * inputs[0])
    return layer


def frozen_base():
    return nn.Sequential(nn.Linear(4, 4).requires_grad_(False), nn.Dropout(), nn.Linear(4, 4))


def convolutional():
    layers = nn.Conv2d(1, 2, 2), nn.GroupNorm(1, 2), nn.MaxPool2d(2), nn.Dropout2d()
    return nn.Sequential(*layers)


def recurrent(kind):
    return Calling(lambda _, y: F.dropout(y[0]), kind(3, 4, batch_first=True))


PURE = {
    "dropout": lambda: Training(frozen_base),
    "attention with dropout": lambda: Training(encoder, 3, tokens=7),
    "noise": lambda: Training(lambda: Calling(lambda _, y: y + torch.randn_like(y) * y.sin())),
    "in place": lambda: Training(lambda: Calling(in_place)),
    "settings": lambda: Training(
        lambda: Calling(
            lambda m, y: y * m.config.scale / math.sqrt(len(m.sizes)) / np.sqrt(m.sizes["in"]),
            config=Config(),
            sizes={"in": 4},
        )
    ),
    "attributes that it does not read": lambda: Training(
        lambda: Calling(
            lambda m, y: y * m.args.scale,
            args=argparse.Namespace(scale=2.0, ticks=TICKS),
            log=logging.getLogger(),
        )
    ),
    "forward hook": lambda: Training(hooked),
    "autograd function": lambda: Training(lambda: Calling(lambda _, y: Doubled.apply(y))),
    "gru": lambda: Training(lambda: recurrent(nn.GRU), 2, 3),
    "lstm": lambda: Training(lambda: recurrent(nn.LSTM), 2, 3),
    "gpt": lambda: Training(lambda: gpt((4,), 7, width=8, heads=2), 3, tokens=7),
    "convolution": lambda: Training(convolutional, 1, 5, 5),
    "batch norm": lambda: Training(lambda: nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))),
    "transposed dropout": lambda: Training(
        lambda: Calling(lambda _, y: F.dropout(y.permute(2, 0, 1)).permute(1, 2, 0)), 2, 4
    ),
}


@pytest.mark.parametrize("name", PURE)
def test_a_trace_gives_the_gradients_of_plain_torch(name):
    training = PURE[name]()
    assert (training.steps(), training.description()) == (TRACED_FROM_THE_FOURTH, "traced vmap")
    x, inputs, targets, seeds = arguments = training.arguments()
    gradients = training.way.gradients(*arguments, math.inf)
    plain = training.network.twin(CPU).module.train()
    parameters = [p for p in plain.parameters() if p.requires_grad]
    for row, seed in enumerate(seeds):
        nn.utils.vector_to_parameters(x[row].clone(), parameters)
        with torch.random.fork_rng([]):
            torch.manual_seed(seed)
            expected = torch.autograd.grad(loss(plain(inputs[row]), targets[row]), parameters)
        expected = torch.cat([part.flatten() for part in expected])
        torch.testing.assert_close(gradients[row], expected, rtol=1e-3, atol=2e-5)


STEPS = 0
SETTINGS = {"scale": 1.0}
TICKS = itertools.count()
ARRAY = np.ones(1)


def counts_in_an_attribute(self, y):
    self.calls += 1
    return y * (self.calls < 1000)


def counts_in_a_global(_, y):
    global STEPS
    STEPS += 1
    return y * (STEPS > 0)


def counts_in_a_closure():
    calls = 0

    def function(_, y):
        nonlocal calls
        calls += 1
        return y

    return Calling(function)


class CountsInItsClass(nn.Linear):
    calls = 0

    def forward(self, x):
        getattr(self, "".join(["co", "unt"]))()
        return super().forward(x)

    def count(self):
        type(self).calls += 1


class Slots:
    __slots__ = ("calls",)

    def __init__(self):
        self.calls = 0


def counts_in_slots(self, y):
    self.slots.calls += 1
    return y


def counts_in_a_library(_, y):
    types.calls_in_a_test = getattr(types, "calls_in_a_test", 0) + 1
    return y


def imports_a_clock(_, y):
    from time import monotonic

    return y * (monotonic() > 0)


def keeps_its_output(self, y):
    self.last = y
    return y


def counts_in_a_tensor(self, y):
    self.calls.add_(1)
    return y


def logs_by_a_hook():
    layer, sizes = nn.Linear(4, 4), []
    layer.register_forward_hook(lambda _, __, output: sizes.append(len(output)))
    return layer


IMPURE = {
    "Calling.calls changes in each": lambda: Calling(counts_in_an_attribute, calls=0),
    "STEPS changes in each": lambda: Calling(counts_in_a_global),
    "calls changes in each": counts_in_a_closure,
    "CountsInItsClass.calls changes in each": lambda: CountsInItsClass(4, 4),
    "Calling.slots changes in each": lambda: Calling(counts_in_slots, slots=Slots()),
    "types.calls_in_a_test changes in each": lambda: Calling(counts_in_a_library),
    "Calling.last changes in each": lambda: Calling(keeps_its_output),
    "sizes changes in each": logs_by_a_hook,
    "changes of TICKS (count)": lambda: Calling(lambda _, y: y * (next(TICKS) < 10**6)),
    "changes of ARRAY (ndarray)": lambda: Calling(lambda _, y: y * float(ARRAY[0])),
    "changes of Namespace.ticks": lambda: Calling(
        lambda m, y: y * (next(m.args.ticks) >= 0), args=argparse.Namespace(ticks=TICKS)
    ),
    "changes of Calling.ticks": lambda: Calling(
        lambda m, y: y * (next(getattr(m, "TICKS".lower())) >= 0), ticks=TICKS
    ),
    "changes of TICKS (count) cannot": lambda: nn.TransformerEncoderLayer(
        4, 1, 4, 0.0, activation=lambda y: y * (next(TICKS) >= 0)
    ),
    "effects of time.time": lambda: Calling(lambda _, y: y * (time.time() > 0)),
    "effects of time.monotonic": lambda: Calling(imports_a_clock),
    "effects of print": lambda: Calling(lambda _, y: print(end="") or y),
    "reads with tolist": lambda: Calling(lambda m, y: y * m.scale.tolist(), scale=torch.ones(())),
    "reads the value": lambda: Calling(lambda m, y: y if m.gate else -y, gate=torch.ones(())),
    "add_ changes": lambda: Calling(counts_in_a_tensor, calls=torch.zeros(())),
    "depends on the data": lambda: Calling(lambda m, y: y + len(m.on[m.on]), on=torch.ones(2) > 0),
}


@pytest.mark.parametrize("reason", IMPURE)
def test_a_module_whose_python_code_matters_is_called_in_every_round(reason):
    training = Training(IMPURE[reason])
    assert not any(training.steps())
    assert training.description().startswith("vmap, not traced: ")
    assert reason in training.description()
    vars(types).pop("calls_in_a_test", None)


def test_the_description_foresees_a_counter_before_any_training():
    training = Training(lambda: Calling(counts_in_an_attribute, calls=0))
    assert training.description() == "vmap, not traced: Calling.calls changes in each call"


def test_tracing_adds_no_call_to_a_module_that_counts():
    training = Training(lambda: Calling(counts_in_an_attribute, calls=0))
    before = training.network.module.calls
    for _ in range(5):
        training.way.gradients(*training.arguments(), math.inf)
    assert training.network.module.calls == before + 5


def test_a_change_from_outside_takes_effect_at_once(monkeypatch):
    """A callback may anneal a temperature, add a hook, or replace a frozen tensor."""
    training = Training(
        lambda: Calling(lambda m, y: y * m.scale * SETTINGS["scale"], frozen_base(), scale=1.0)
    )
    trained = training.network.module
    frozen = trained.layer[0].weight
    assert training.steps() == TRACED_FROM_THE_FOURTH
    frozen.mul_(2)
    assert training.step()
    changes = [
        lambda: monkeypatch.setitem(SETTINGS, "scale", 2.0),
        lambda: setattr(frozen, "data", frozen + 1),
        lambda: trained.register_forward_hook(lambda _, __, output: -output),
    ]
    for change in changes:
        change()
        assert training.steps() == TRACED_FROM_THE_FOURTH
    trained.layer[1].p = 0.1
    assert not any(training.steps())
    assert training.description() == "vmap, not traced: Dropout.p changes between rounds"


@pytest.mark.parametrize("kind", ["forward_pre", "forward", "full_backward_pre", "full_backward"])
def test_a_new_hook_for_all_modules_is_a_change(kind, monkeypatch):
    # torch remembers the kind of the last backward hook
    monkeypatch.setattr(nn.modules.module, "_global_is_full_backward_hook", None)
    state = PythonState({"the module": nn.Linear(4, 4)})
    assert (state.first_change(), global_hooks()) == (None, ())
    with getattr(nn.modules.module, f"register_module_{kind}_hook")(lambda *_: None):
        assert state.first_change() == f"_global_{kind.removeprefix('full_')}_hooks"
        assert [hook.on_gradients for hook in global_hooks()] == ["backward" in kind]


def test_each_shape_and_precision_has_its_own_trace_which_outlasts_evaluations():
    training = Training(frozen_base)
    for sizes in ({}, {"rows": 1}, {"batch": 1}):
        assert training.steps(**sizes) == TRACED_FROM_THE_FOURTH
    with torch.autocast("cpu", torch.bfloat16, cache_enabled=False):
        assert training.steps() == TRACED_FROM_THE_FOURTH
    x, inputs, targets, _ = training.arguments()
    evaluated = training.way.values(loss, x, inputs[0], targets[0])
    assert training.step()
    assert torch.equal(training.way.values(loss, x, inputs[0], targets[0]), evaluated)


def test_a_trace_that_differs_in_the_last_bit_is_not_used(monkeypatch):
    def wrong(*recording):
        replay = replaying.replay_of(*recording)
        return lambda *arguments: replay(*arguments).nextafter(torch.tensor(9.0))

    monkeypatch.setattr(tracing, "replay_of", wrong)
    training = Training(frozen_base)
    assert not any(training.steps())
    assert "did not repeat the gradients" in training.description()


def test_the_gradients_of_a_diverged_run_do_not_confirm_a_trace():
    training = Training(frozen_base)
    training.steps(2)
    x, *data = training.arguments()
    training.way.gradients(x * math.nan, *data, math.inf)
    assert training.steps(2) == [False, True]


def test_a_trace_is_used_even_if_its_simplified_form_rounds_differently(monkeypatch):
    monkeypatch.setattr(tracing, "simplified", lambda steps: steps[:-1])
    assert Training(frozen_base).steps() == TRACED_FROM_THE_FOURTH


def test_dropout_after_attention_draws_the_same_masks_in_bfloat16():
    training = Training(encoder, 3, tokens=7)
    arguments = training.arguments()
    with torch.autocast("cpu", torch.bfloat16, cache_enabled=False):
        at_once = training.way.losses_and_gradients(loss, *arguments)[0]
        one_by_one = Loop(training.way.model).losses_and_gradients(loss, *arguments)[0]
    torch.testing.assert_close(at_once, one_by_one, rtol=0.02, atol=0)


def test_large_calls_are_not_traced(monkeypatch):
    monkeypatch.setattr(vmapped, "TRACED", 100)
    training = Training(frozen_base)
    assert not any(training.steps())
    assert "too large" in training.description()


@pytest.mark.filterwarnings("ignore:teleport_bench. computing the models")
def test_the_description_says_why_nodes_are_computed_one_at_a_time():
    def make():
        return Calling(lambda _, y: y if y.sum() > 0 else -y)

    plan = planned(make, loss, torch.ones(2, 3, 4), torch.ones(2, 3).long())
    reason = plan.rejected["vmap"]
    assert "data-dependent control flow" in reason
    assert plan.describe(ROWS) == f"one node at a time: {reason}"
    few = Training(convolutional, 1, 5, 5).plan.describe(2)
    assert few == "one node at a time in channels_last: vmap is slower for fewer than 4 nodes"


@pytest.mark.skipif(not hasattr(torch.jit, "script"), reason="this torch has no TorchScript")
def test_a_module_of_torchscript_is_computed_one_node_at_a_time():
    def make():
        return torch.jit.script(nn.Sequential(nn.Linear(4, 4), nn.Tanh()))

    with pytest.warns(RuntimeWarning, match="one after the other"):
        plan = planned(make, loss, torch.ones(2, 3, 4), torch.ones(2, 3).long())
    assert plan.describe(ROWS).startswith("one node at a time")


def test_a_resumed_run_has_the_bits_of_one_that_was_traced_throughout(monkeypatch, tmp_path):
    monkeypatch.setattr(checkpoint, "EVERY", 0)
    monkeypatch.setattr(vmapped, "TRACED_ROUNDS", 0)
    data = torch.randn(12, 4, generator=torch.Generator().manual_seed(0)), torch.arange(12) % 4
    problem = tb.from_module(frozen_base, data, data, batch_size=2)
    spec = tb.RunSpec(algorithm="dsgd", nodes=3, problem=problem, lr=0.1, rounds=10, eval_every=5)
    _, expected, _ = advance([spec], compiled=False)
    with pytest.raises(KilledError):
        advance([spec], compiled=False, folder=tmp_path, killed_at=10)
    planner = spec.resolve().problem.built.model
    planner.plan(CPU, cpp=False).way.traced._traces.clear()  # as in a new process
    _, resumed, reached = advance([spec], compiled=False, folder=tmp_path)
    assert reached[0] >= 5
    assert torch.equal(resumed, expected)


def test_a_run_has_the_same_bits_without_a_trace_and_in_a_fleet(monkeypatch):
    generator = torch.Generator().manual_seed(0)
    data = torch.randint(7, (24, 3), generator=generator), torch.arange(24) % 4
    problem = tb.from_module(
        lambda: nn.Sequential(encoder(), nn.Flatten()), data, data, batch_size=2
    )
    run = {"algorithm": "dsgd", "nodes": 3, "problem": problem, "lr": 0.1, "eval_every": 6}
    specs = [tb.RunSpec(**run, rounds=6, seed=seed) for seed in (0, 1)]
    replays = []
    replay = tracing.TracedGradients._replay
    monkeypatch.setattr(
        tracing.TracedGradients, "_replay", lambda *call: replays.append(call) or replay(*call)
    )
    untraced = tb.run(specs[1], "cpu")
    assert not replays
    assert untraced.made.gradients.startswith("vmap, not traced: the run is too short")
    monkeypatch.setattr(vmapped, "TRACED_ROUNDS", 6)
    alone = tb.run(specs[1], "cpu")
    assert len(replays) == 4
    assert alone.made.gradients.startswith("traced vmap")
    assert alone.curves == untraced.curves
    in_a_fleet = tb.run_fleet(specs, "cpu")[1]
    assert len(replays) == 8
    assert in_a_fleet.curves["train_loss"] == pytest.approx(alone.curves["train_loss"], rel=1e-6)
