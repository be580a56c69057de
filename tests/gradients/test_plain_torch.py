"""A module trains as in plain torch or is refused, and the user's objects never change."""

from __future__ import annotations

import copy
import functools
import pickle
import random
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from plain_loop import compare_with_loop
from torch import Tensor, nn
from torch.nn import functional as F
from torch.nn.utils import prune
from torch.utils.checkpoint import checkpoint
from ways import planned

import teleport_bench as tb
from teleport_bench.core.registry import clear_component_caches
from teleport_bench.engine.fleet import Fleet
from teleport_bench.gradients import as_layers
from teleport_bench.models import Flatten
from teleport_bench.problems import Member

pytestmark = pytest.mark.filterwarnings("ignore:teleport_bench. computing the models")

POINTS = torch.randn(24, 4, generator=torch.Generator().manual_seed(0)) + 1
DATA = POINTS, (POINTS[:, 0] > 1).long()


def loop_loss(module: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
    return F.cross_entropy(module(inputs).float(), targets)


def spec(make: Any, loss: Any = "cross_entropy", **settings: Any) -> tb.RunSpec:
    problem = tb.from_module(make, DATA, DATA, validation=DATA, loss=loss, batch_size=4)
    shared = {"algorithm": "dsgd", "nodes": 4, "lr": 0.1, "rounds": 4, "problem": problem}
    return tb.RunSpec(**shared | settings)


def finished(run: tb.RunSpec) -> tb.Record:
    record = tb.run(run, keep="mean")
    assert record.status == "finished", record.error
    return record


class Calling(nn.Module):
    """Two layers, which a function of the module and the inputs uses."""

    def __init__(self, function: Callable[[Any, Tensor], Tensor]) -> None:
        super().__init__()
        self.first, self.second, self.function = nn.Linear(4, 4), nn.Linear(4, 2), function

    def forward(self, x: Tensor) -> Tensor:
        return self.function(self, x)


def network() -> Any:
    return nn.Sequential(nn.Linear(4, 4), nn.ReLU(), nn.Linear(4, 2))


def checkpointed(*, reentrant: bool) -> nn.Module:
    def forward(self: Any, x: Tensor) -> Tensor:
        block = nn.Sequential(nn.Dropout(0.2).train(self.training), self.second, nn.Tanh())
        if not torch.is_grad_enabled():
            return block(self.first(x))  # type: ignore[no-any-return]
        return checkpoint(block, self.first(x), use_reentrant=reentrant)  # type: ignore[no-any-return]

    module = Calling(forward)
    nn.init.zeros_(module.second.weight)  # as LoRA's B, so that initial values hide a mistake
    return module


def clipped() -> nn.Module:
    module: nn.Module = network()
    for parameter in module.parameters():
        parameter.register_hook(lambda gradient: gradient.clamp(-0.05, 0.05))
    return module


def decayed_by_a_hook() -> nn.Module:
    module = network()
    module[0].weight.register_hook(lambda gradient: gradient + 0.5 * module[0].weight.detach())
    return module  # type: ignore[no-any-return]


def halved_afterwards() -> nn.Module:
    def halve(parameter: Any) -> None:
        parameter.grad.mul_(0.5)

    module = network()
    module[2].bias.register_post_accumulate_grad_hook(halve)
    return module  # type: ignore[no-any-return]


def reversed_by_a_layer_hook() -> nn.Module:
    module = network()
    module[2].register_full_backward_pre_hook(lambda _, gradients: (-0.5 * gradients[0],))
    return module  # type: ignore[no-any-return]


def doubled_in_forward(self: Any, x: Tensor) -> Tensor:
    hidden = self.first(x)
    if hidden.requires_grad:  # never true under vmap
        hidden.register_hook(lambda gradient: 2 * gradient)
    return self.second(hidden)  # type: ignore[no-any-return]


def renormed_in_forward(self: Any, x: Tensor) -> Tensor:
    if self.training:
        self.first.weight.data = torch.renorm(self.first.weight.data, 2, 0, 0.5)
    return self.second(self.first(x))  # type: ignore[no-any-return]


def with_a_closure() -> nn.Module:
    module = Calling(lambda _, x: module.second(module.first(x).tanh()))
    return module


def pruned() -> nn.Module:
    module = network()
    prune.l1_unstructured(module[0], "weight", 0.5)  # type: ignore[no-untyped-call]
    return module  # type: ignore[no-any-return]


def embedding(**options: Any) -> nn.Module:
    module = Calling(lambda self, x: self.second(self.table((x > 1).long()).sum(1)))
    module.table = nn.Embedding(2, 4, **options)
    return module


def backbone() -> Any:
    layers: Any = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Tanh())
    layers[1].running_mean.fill_(0.5)
    return layers


def with_a_frozen_norm() -> nn.Module:
    layers = backbone()
    layers[1].requires_grad_(False).eval()
    return nn.Sequential(layers, nn.Linear(4, 2))


class KeepsItsStatistics(nn.Sequential):
    """Trains the scale and shift of its norm, which stays in evaluation mode."""

    def __init__(self) -> None:
        super().__init__(*backbone(), nn.Linear(4, 2))
        self.train()

    def train(self, mode: bool = True) -> Any:
        super().train(mode)
        self[1].eval()
        return self


def frozen_in(dtype: torch.dtype) -> nn.Module:
    module = Calling(lambda self, x: self.second(self.first(x.to(dtype)).float()))
    module.first.to(dtype).requires_grad_(False)
    return module


def quantised() -> nn.Module:
    module = Calling(lambda self, x: self.second(x @ self.codes.float() / 4))
    module.codes = nn.Parameter(torch.randint(-4, 4, (4, 4), dtype=torch.int8), False)
    return module


HABITS: dict[str, Callable[[], nn.Module]] = {
    "checkpointing": functools.partial(checkpointed, reentrant=False),
    "reentrant checkpointing": functools.partial(checkpointed, reentrant=True),
    "hooks that clip": clipped,
    "hook that reads its parameter": decayed_by_a_hook,
    "hook after accumulation": halved_afterwards,
    "hook of a layer": reversed_by_a_layer_hook,
    "hook in forward": lambda: Calling(doubled_in_forward),
    "constraint in forward": lambda: Calling(renormed_in_forward),
    "closure": with_a_closure,
    "pruning": pruned,
    "sparse gradients": functools.partial(embedding, sparse=True),
    "embedding with max_norm": functools.partial(embedding, max_norm=0.5),
    "embedding with padding": functools.partial(embedding, padding_idx=0),
    "frozen norm": with_a_frozen_norm,
    "norm in evaluation mode": KeepsItsStatistics,
    "frozen bfloat16": functools.partial(frozen_in, torch.bfloat16),
    "frozen float64": functools.partial(frozen_in, torch.float64),
    "frozen int8": quantised,
}


@pytest.mark.parametrize("as_object", [False, True])
@pytest.mark.parametrize("name", HABITS)
def test_habits_of_torch_train_as_in_a_plain_loop(name: str, as_object: bool) -> None:
    compared = compare_with_loop(HABITS[name], DATA, loop_loss, rounds=4, as_object=as_object)
    assert compared.difference < (1e-3 if "bfloat16" in name else 1e-6)
    assert compared.movement > 0.01


@pytest.mark.parametrize("name", ["pruning", "closure", "hook that reads its parameter"])
def test_the_trained_model_of_such_a_module_has_the_recorded_loss(name: str) -> None:
    record = finished(spec(HABITS[name]))
    module = HABITS[name]()
    module.load_state_dict(record.state_dict())
    assert loop_loss(module, *DATA).item() == pytest.approx(record.final("train_loss"))


def verdict(make: Callable[[], nn.Module]) -> str | None:
    inputs, targets = (tensor[:8].unflatten(0, (2, 4)) for tensor in DATA)
    return planned(make, F.cross_entropy, inputs, targets).rejected.get("vmap")


def test_a_fault_of_vmap_is_found_in_a_small_gradient_that_begins_at_zero() -> None:
    def forward(self: Any, x: Tensor) -> Tensor:
        hidden = self.first(x)
        return self.second(1e-2 * (hidden if hidden.requires_grad else hidden.detach()))  # type: ignore[no-any-return]

    def make() -> nn.Module:
        module = Calling(forward)
        nn.init.zeros_(module.second.weight)
        return module

    assert "the gradient of first.weight is not that of plain torch" in str(verdict(make))
    assert verdict(network) is None
    assert verdict(with_a_frozen_norm) is None


def test_a_hook_is_called_even_if_it_changes_nothing_in_the_trial() -> None:
    module = network()
    module[0].weight.register_hook(lambda gradient: gradient.clamp(-1e9, 1e9))
    assert "0.weight has a gradient hook" in str(verdict(lambda: module))


@pytest.mark.parametrize("is_known", [False, True])
@pytest.mark.filterwarnings("ignore:Full backward hook")
def test_a_sequence_of_built_in_layers_obeys_a_hook_for_all_modules(is_known: bool) -> None:
    def zero(layer: nn.Module, gradients: Any) -> Any:
        return (0 * gradients[0],) if isinstance(layer, nn.Linear) else None

    clear_component_caches()
    run = spec(network)
    if is_known:
        assert finished(run).curves["train_loss"][-1] < 0.99 * finished(run).curves["train_loss"][0]
    with nn.modules.module.register_module_full_backward_pre_hook(zero):
        record = finished(run)
    assert record.curves["train_loss"][-1] == pytest.approx(record.curves["train_loss"][0])
    assert "every module has a gradient hook" in record.made.gradients


@pytest.mark.parametrize("mode", ["auto", "off"])
def test_a_sequence_keeps_its_order_of_parameters_if_its_layers_fail_the_check(
    mode: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def trained() -> tuple[str, Tensor]:
        clear_component_caches()
        fleet = Fleet([spec(network)], compiled=mode != "off")
        fleet.advance()
        return fleet.describe_gradients(), fleet.final

    way, expected = trained()
    assert way in ("C++", "built-in layers in torch")
    assert spec(network).resolve().problem.parameter_layers().transposed == (True, False) * 2
    monkeypatch.setattr(as_layers, "ReLU", lambda: Flatten())  # a wrong translation
    way, actual = trained()
    assert way.startswith("vmap")
    torch.testing.assert_close(actual, expected)


def test_a_run_builds_its_module_three_times_and_once_for_its_seed() -> None:
    seeds = []
    clear_component_caches()
    problem = (
        spec(lambda: Calling(lambda self, x: self.second(self.first(x))), seed=3).resolve().problem
    )
    build = problem._build_model
    problem._build_model = lambda data: seeds.append(torch.initial_seed()) or build(data)
    fleet = problem.fleet([Member(3, 4, 4)], torch.device("cpu"))
    fleet.backend.native_program()
    fleet.initial(3)
    assert seeds[:-1] == [0, 1, 0]  # the module, one to find what it shares, and the reference


def test_hooks_are_part_of_the_id_and_reach_other_processes() -> None:
    module = decayed_by_a_hook()
    hooked, plain = spec(module), spec(copy.deepcopy(module))
    assert hooked.id != plain.id
    arrived = pickle.loads(pickle.dumps(hooked))
    assert finished(arrived).curves == finished(hooked).curves != finished(plain).curves


def warming_up(self: Any, x: Tensor) -> Tensor:
    self.calls = getattr(self, "calls", 0) + 1
    return self.second(x * self.calls)  # type: ignore[no-any-return]


def remembering_evaluations(self: Any, x: Tensor) -> Tensor:
    if not self.training:
        self.offset = x.mean()
    return self.second(x - getattr(self, "offset", 0))  # type: ignore[no-any-return]


@pytest.mark.parametrize("forward", [warming_up, remembering_evaluations])
def test_a_module_that_remembers_earlier_calls_is_refused(forward: Any) -> None:
    with pytest.raises(tb.UserError, match="does not repeat its results: the gradient of second"):
        tb.run(spec(Calling(forward)))


class Merging(nn.Linear):
    """Adds its adapter to the frozen weight in evaluation mode, as the package loralib does."""

    def __init__(self) -> None:
        super().__init__(4, 2)
        self.weight.requires_grad_(False)
        self.adapter = nn.Parameter(torch.zeros(2, 4))

    def train(self, mode: bool = True) -> Any:
        if mode != self.training:
            self.weight.data += (-1 if mode else 1) * self.adapter.data
        return super().train(mode)

    def forward(self, x: Tensor) -> Tensor:
        return F.linear(x, self.weight + self.adapter if self.training else self.weight, self.bias)


def test_an_adapter_that_is_merged_for_evaluations_is_evaluated() -> None:
    module = Merging()
    record = finished(spec(module))
    module.load_state_dict(record.state_dict())
    assert loop_loss(module.eval(), *DATA).item() == pytest.approx(record.final("train_loss"))


def noisy(self: Any, x: Tensor) -> Tensor:
    return self.second(x + random.random() + np.random.rand())  # type: ignore[no-any-return]  # noqa: NPY002


@pytest.mark.parametrize(
    "make", [with_a_frozen_norm, KeepsItsStatistics, backbone, lambda: Calling(noisy)]
)
def test_neither_evaluations_nor_other_runs_change_training(make: Any) -> None:
    module, generator = make(), random.getstate()
    often, once = (finished(spec(module, eval_every=every)) for every in (1, 4))
    torch.testing.assert_close(often.state_dict(), once.state_dict(), rtol=0, atol=0)
    in_a_fleet, _ = tb.run_fleet([spec(module, eval_every=1, lr=lr) for lr in (0.1, 1.0)])
    assert in_a_fleet.curves["train_loss"] == pytest.approx(often.curves["train_loss"], rel=1e-5)
    assert random.getstate() == generator


def test_a_frozen_norm_keeps_its_statistics_and_its_mode_is_part_of_the_id() -> None:
    module = with_a_frozen_norm()
    frozen = finished(spec(module))
    assert frozen.state_dict()["0.1.running_mean"].tolist() == [0.5] * 4
    adapting = finished(spec(module.train()))
    assert adapting.id != frozen.id
    assert adapting.state_dict()["0.1.running_mean"].tolist() != [0.5] * 4


@pytest.mark.parametrize("make", [backbone, network, clipped])  # by vmap, in C++, one by one
@pytest.mark.parametrize("passed", ["itself", "by a function", "as a part"])
def test_the_users_module_does_not_change(make: Any, passed: str) -> None:
    module = make().eval()
    before = copy.deepcopy(module)
    forms = {
        "itself": module,
        "by a function": lambda: module,
        "as a part": lambda: nn.Sequential(module, nn.Identity()),
    }
    first, second = (finished(spec(forms[passed])) for _ in range(2))
    assert first.result() == second.result()
    torch.testing.assert_close(module.state_dict(), before.state_dict(), rtol=0, atol=0)
    assert repr(module) == repr(before)
    assert not any(layer.training for layer in module.modules())
    assert all(parameter.grad is None for parameter in module.parameters())


def test_tensors_that_a_module_or_loss_borrows_do_not_change() -> None:
    weight, temperature = torch.ones(4, 4), torch.ones((), requires_grad=True)

    def make() -> nn.Module:
        module: Any = clipped()
        module[0].weight.data = weight
        return module  # type: ignore[no-any-return]

    def tempered(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        return F.cross_entropy(outputs / temperature, targets)

    with pytest.raises(tb.UserError, match=r"shape \(\) that would not be trained"):
        tb.run(spec(make, tempered))
    temperature.requires_grad_(False)  # as the error says
    finished(spec(make, tempered))
    assert torch.equal(weight, torch.ones(4, 4))
    assert temperature.grad is None


def test_frozen_layers_of_another_dtype_get_the_samples_in_float32() -> None:
    module = network()
    module[0].bfloat16().requires_grad_(False)
    record = finished(spec(module))
    assert module[0].weight.dtype == torch.bfloat16
    assert record.curves["train_loss"][0] == pytest.approx(loop_loss(module.float(), *DATA).item())


def attending() -> nn.Module:
    encoder = nn.TransformerEncoderLayer(2, 2, 4, batch_first=True)
    return nn.Sequential(nn.Unflatten(1, (2, 2)), encoder, nn.Flatten(), nn.Linear(4, 2))


def recurrent() -> nn.Module:
    def forward(self: Any, x: Tensor) -> Tensor:
        if torch.is_grad_enabled() and not self.training and torch.backends.cudnn.enabled:
            raise RuntimeError("cudnn RNN backward can only be called in training mode")
        return self.second(self.lstm(x[:, :, None])[0][:, -1])  # type: ignore[no-any-return]

    module = Calling(forward)
    module.lstm = nn.LSTM(1, 4, batch_first=True)
    return module


@pytest.mark.parametrize("make", [attending, recurrent])
def test_gradients_in_evaluation_mode_avoid_kernels_without_a_backward_pass(
    make: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    module = make().eval()
    record = finished(spec(module, metrics=["gradient_norm2"], rounds=1))
    assert torch.backends.cudnn.enabled
    monkeypatch.setattr(torch.backends.cudnn, "enabled", False)
    torch.autograd.backward(loop_loss(module, *DATA))
    norm2 = sum(p.grad.square().sum() for p in module.parameters() if p.grad is not None)
    assert record.curves["gradient_norm2"][0] == pytest.approx(float(norm2), rel=1e-4)
