"""Rounds in C++: as accurate as torch, the same bits in any fleet, and correct replays."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from sessions import threads
from torch import Tensor
from torch.nn import functional as F

from teleport_bench import RunSpec, native
from teleport_bench.core.seeds import BLOCK
from teleport_bench.engine.fleet import Fleet
from teleport_bench.models import Chain
from teleport_bench.models.classifiers import lenet, resnet20, vgg11
from teleport_bench.models.layers import (
    Conv2d,
    Flatten,
    GlobalAvgPool2d,
    GroupNorm,
    Linear,
    MaxPool2d,
    ReLU,
    Residual,
)
from teleport_bench.native import network as native_network
from teleport_bench.native import plan

pytestmark = pytest.mark.skipif(not native.available(), reason="no C++ compiler on this machine")

SAME = Conv2d(3, 3, 3, padding=1)
NETWORKS: dict[str, tuple[Chain, tuple[int, int, int]]] = {
    "logistic": (Chain([Flatten(), Linear(63, 10)]), (1, 7, 9)),
    "deep": (
        Chain([Flatten(), Linear(48, 33), ReLU(), Linear(33, 17), ReLU(), ReLU(), Linear(17, 3)]),
        (3, 4, 4),
    ),
    "wide": (  # inputs in several parts, and outputs in every kind of panel
        Chain([Flatten(), Linear(200, 131), ReLU(), Linear(131, 80), Linear(80, 24)]),
        (2, 10, 10),
    ),
    "relu first": (Chain([ReLU(), Flatten(), ReLU(), Linear(20, 2)]), (1, 4, 5)),
    "pool first": (Chain([MaxPool2d(2), ReLU(), Flatten(), Linear(12, 4)]), (2, 5, 7)),
    "lenet": (lenet((1, 17, 19), 10), (1, 17, 19)),
    "padded": (
        Chain(
            [
                *(Conv2d(2, 8, 3, padding=1), GroupNorm(4, 8), ReLU(), MaxPool2d(2)),
                *(Conv2d(8, 5, 1), ReLU(), Conv2d(5, 7, 4, padding=2), MaxPool2d(3)),
                *(Flatten(), Linear(7, 6)),
            ]
        ),
        (2, 9, 6),
    ),
    "wide kernel": (
        Chain([GroupNorm(1, 1), Conv2d(1, 3, 7, padding=3), Flatten(), Linear(3 * 64, 5)]),
        (1, 8, 8),
    ),
    "many channels": (
        Chain(
            [
                *(Conv2d(3, 64, 3, padding=1), GroupNorm(8, 64), ReLU(), MaxPool2d(2)),
                *(Conv2d(64, 72, 3, padding=1), GroupNorm(8, 72), ReLU(), MaxPool2d(2)),
                *(Flatten(), Linear(72, 10)),
            ]
        ),
        (3, 4, 4),
    ),
    "pooled norms": (  # as the first layer, without a ReLU, and on a value that is read twice
        Chain(
            [
                *(GroupNorm(2, 4), MaxPool2d(3), Conv2d(4, 6, 3, padding=1)),
                Residual([GroupNorm(3, 6), ReLU(), MaxPool2d(2)], 2),
                *(GroupNorm(1, 6), ReLU(), MaxPool2d(2), Flatten(), Linear(6 * 2, 3)),
            ]
        ),
        (4, 12, 24),
    ),
    "residual": (
        Chain(
            [
                *(Conv2d(2, 8, 3, padding=1), GroupNorm(2, 8), ReLU()),
                Residual(
                    [
                        *(Conv2d(8, 8, 3, padding=1), GroupNorm(2, 8), ReLU()),
                        *(Conv2d(8, 8, 3, padding=1), GroupNorm(4, 8)),
                    ]
                ),
                ReLU(),
                Residual([Conv2d(8, 11, 3, padding=1, stride=2), GroupNorm(1, 11), ReLU()], 2),
                *(Residual([Conv2d(11, 11, 1)]), ReLU()),
                *(Conv2d(11, 5, 2, stride=3), ReLU(), GlobalAvgPool2d(), Linear(5, 4)),
            ]
        ),
        (2, 9, 11),
    ),
    "one layer twice": (
        Chain([Residual([SAME, ReLU(), SAME]), ReLU(), GlobalAvgPool2d(), Linear(3, 4)]),
        (3, 5, 4),
    ),
    "residual without a convolution": (
        Chain([Flatten(), Linear(6, 9), Residual([ReLU(), Linear(9, 9)]), Linear(9, 2)]),
        (1, 2, 3),
    ),
    "residual first": (
        Chain([Residual([Conv2d(1, 4, 3, 1, 2)], 2), GlobalAvgPool2d(), Linear(4, 3)]),
        (1, 6, 5),
    ),
}


class Case:
    """A network on random images, and rows of parameters, some of which share their batch."""

    def __init__(self, name: str, batch: int, members: list[int], seed: int = 0) -> None:
        self.network, shape = NETWORKS[name]
        rng = np.random.default_rng(seed)
        classes = self.network.layers[-1].outputs  # type: ignore[attr-defined]
        self.images = torch.from_numpy(rng.integers(0, 256, (50, *shape), dtype=np.uint8))
        self.labels = torch.from_numpy(rng.integers(0, classes, 50))
        self.scale = torch.from_numpy(rng.uniform(1 / 200, 1 / 80, (shape[0], 1, 1))).float()
        self.shift = torch.from_numpy(rng.normal(size=(shape[0], 1, 1))).float()
        self.ids = torch.from_numpy(rng.integers(0, 50, (max(members) + 1, batch))).int()
        self.member = torch.tensor(members)
        self.x = torch.stack([torch.from_numpy(self.network.init(rng)) for _ in members])
        self.native = native.NativeNetwork(self.network, shape, batch, self.scale, self.shift)
        self.set = self.native.images(self.images, self.labels)

    def gradient(self, rows: list[int] | None = None) -> Tensor:
        """Return the gradient of these rows, or of all, in C++."""
        rows = list(range(len(self.x))) if rows is None else rows
        x = self.x[rows].contiguous()
        grad = torch.full_like(x, torch.nan)
        self.native.gradient(native.Rows(self.member[rows]), x, grad, self.ids, self.set)()
        return grad

    def by_torch(self, dtype: torch.dtype) -> Tensor:
        inputs = self.images.to(dtype) * self.scale.to(dtype) + self.shift.to(dtype)
        x = self.x.to(dtype).requires_grad_()
        ids = self.ids[self.member].long()
        logits = self.network.logits(self.network.views(x), inputs[ids])
        loss = F.cross_entropy(logits.flatten(0, 1), self.labels[ids].flatten(), reduction="sum")
        (gradient,) = torch.autograd.grad(loss / ids.shape[1], x)
        return gradient


@pytest.mark.parametrize("batch", [1, 7, 16, 33])
@pytest.mark.parametrize("name", NETWORKS)
def test_gradients_are_as_accurate_as_torch_s(name: str, batch: int) -> None:
    case = Case(name, batch, [0, 1, 0, 2, 1, 1])
    exact = case.by_torch(torch.float64)
    loses = (case.by_torch(torch.float32) - exact).norm()
    # sums over an image are chains of up to 300 additions here, and torch adds by halves: twice
    # as much is lost in the networks that have such sums, and nowhere more than five times (LeNet
    # without AVX-512, where torch's own convolutions lose the least)
    floor = exact.norm() * 2**-24 * 4
    assert (case.gradient() - exact).norm() <= 5 * loses + floor


@pytest.mark.parametrize("name", ["deep", "lenet", "padded", "residual"])
def test_a_row_has_the_same_bits_with_any_other_rows_and_threads(name: str) -> None:
    with threads(3):  # for which there is memory
        case = Case(name, 19, [0, 1, 0, 2, 1])
        together = case.gradient()
    for n, rows in ((1, [0]), (3, [3]), (3, [4, 2]), (2, [2, 1, 0]), (3, [0, 1, 2, 3, 4])):
        with threads(n):
            assert torch.equal(case.gradient(rows), together[rows])


@pytest.mark.parametrize(("name", "n_fused"), [("pooled norms", 3), ("padded", 0)])
def test_a_pooling_within_its_norm_changes_no_bit(name, n_fused, monkeypatch):
    case = Case(name, 35, [0, 1])
    steps = plan.plan_of(case.native.program.training, backward=True).forward
    assert [step.operation.kind for step in steps].count("pooled_group_norm") == n_fused
    fused = case.gradient()
    monkeypatch.setattr(plan, "_fuse_poolings", lambda operations, _: operations)
    monkeypatch.setattr(native_network, "plan_of", plan.plan_of.__wrapped__)
    monkeypatch.setattr(native_network, "_network_of", native_network._network_of.__wrapped__)
    assert torch.equal(Case(name, 35, [0, 1]).gradient(), fused)


@pytest.mark.parametrize("poison", [torch.nan, torch.inf])
@pytest.mark.parametrize("name", NETWORKS)
def test_nan_and_infinity_stay_in_their_row(name: str, poison: float) -> None:
    case = Case(name, 5, [0, 0, 0])
    sound = case.gradient()
    place = case.network.sizes[0] // 2  # a weight of the first layer that has any
    case.x[1, place] = poison
    hit = case.gradient()
    assert torch.equal(hit[[0, 2]], sound[[0, 2]])
    wanted = case.by_torch(torch.float32)
    if not wanted[1].isfinite().all():
        assert not hit[1].isfinite().all()
    loss, _ = case.native.score(case.x, case.set, 50)
    assert loss[[0, 2]].isfinite().all()
    inputs = case.images * case.scale + case.shift
    logits = case.network.logits(case.network.views(case.x), inputs.expand(3, *inputs.shape))
    expected = F.cross_entropy(logits.flatten(0, 1), case.labels.repeat(3), reduction="none")
    assert torch.equal(loss.isfinite(), expected.view(3, -1).sum(1).isfinite())


@pytest.mark.parametrize("samples", [1, 15, 16, 17, 50])
@pytest.mark.parametrize(
    "name", ["logistic", "deep", "lenet", "padded", "pooled norms", "residual"]
)
def test_scores_equal_torch_s(name: str, samples: int) -> None:
    case = Case(name, 4, [0, 0, 0])
    loss, accuracy = case.native.score(case.x, case.set, samples)
    inputs = (case.images * case.scale + case.shift)[:samples].double().expand(3, -1, -1, -1, -1)
    logits = case.network.logits(case.network.views(case.x.double()), inputs)
    labels = case.labels[:samples].expand(3, -1)
    expected = F.cross_entropy(logits.transpose(1, 2), labels, reduction="none").mean(1)
    torch.testing.assert_close(loss, expected, rtol=2e-5, atol=0)
    # classes that fp32 cannot tell apart may change places
    top = logits.topk(2, dim=2).values
    close = (top[..., 0] - top[..., 1] < 1e-5).double().mean(1)
    assert ((accuracy - (logits.argmax(2) == labels).double().mean(1)).abs() <= close).all()


def test_the_first_of_equal_logits_is_the_predicted_class() -> None:
    case = Case("logistic", 1, [0])
    case.x.zero_()
    _, accuracy = case.native.score(case.x, case.set, 50)
    assert accuracy.item() == (case.labels == 0).double().mean().item()


@pytest.mark.parametrize("dense", [False, True])
@pytest.mark.parametrize("dim", [1, 6, 16, 17, 50, 130])
def test_a_quadratic_is_exact_and_has_the_same_bits_with_any_other_rows(
    dim: int, dense: bool
) -> None:
    rng = np.random.default_rng(dim)
    hessian = rng.normal(size=(3, dim, dim) if dense else (3, 1))
    if dense:
        hessian = hessian + hessian.transpose(0, 2, 1)
    of = [0] * 7 + [1] * 5 + [2]
    x, b, noise = (rng.normal(size=(n, dim)) for n in (len(of), 3, 3))
    H, linear, at, noisy = (torch.from_numpy(a).float() for a in (hessian, b, x, noise))
    quadratic, node = native.NativeQuadratic(H, linear), torch.tensor([2, 0, 1])

    def gradient(rows: list[int]) -> Tensor:
        grad = torch.full((len(rows), dim), torch.nan)
        members = native.Rows(torch.tensor([of[row] for row in rows]))
        quadratic.gradient(members, at[rows].clone(), grad, node, noisy)()
        return grad

    together = gradient(list(range(len(of))))
    H, b = H[node[of]], linear[node[of]]
    exact = (H.double() @ at.double()[..., None]).squeeze(-1) if dense else H * at.double()
    size = (H.abs() @ at.abs()[..., None]).squeeze(-1) if dense else (H * at).abs()
    bound = (size + b.abs() + noisy[of].abs()) * (dim if dense else 1) * 2**-23
    assert ((together - (exact - b + noisy[of])).abs() <= bound).all()
    for rows in ([0], [3, 2], [1, 2, 3], [12, 6, 0, 11], [0, 1, 2, 3, 4], list(range(5, 13))):
        assert torch.equal(gradient(rows), together[rows])


QUADRATIC = {"name": "quadratic", "dim": 7}
ROUNDS = 2 * BLOCK + 9


def spec(**settings: Any) -> RunSpec:
    defaults = {"algorithm": "dsgd", "nodes": 6, "problem": QUADRATIC, "lr": 0.1, "rounds": ROUNDS}
    return RunSpec.model_validate(defaults | {"eval_every": 25} | settings)


def by_replay(*specs: RunSpec) -> tuple[Any, Any, Fleet]:
    """Return the curves of replayed rounds and of separate rounds, and the fleet with the
    replay."""
    fleet = Fleet(specs, compiled=True)
    stepped = Fleet(specs, compiled=True, replay=False).advance()
    return [o.curves for o in fleet.advance()], [o.curves for o in stepped], fleet


def test_a_round_with_two_random_compressions_is_replayed_and_agrees_with_torch():
    motef = spec(algorithm={"name": "motef", "compressor": "qsgd"}, topology="ring")
    replayed, stepped, fleet = by_replay(motef)
    assert fleet.round_engine.tapes
    assert replayed == stepped
    # few rounds, since the last bit of a gradient soon changes how an entry is rounded
    in_cpp, in_torch = (Fleet([motef.varied(rounds=3)], compiled=c) for c in (True, False))
    in_cpp.advance()
    in_torch.advance()
    torch.testing.assert_close(in_cpp.final, in_torch.final)


def test_rounds_are_right_with_more_places_in_the_period_than_tapes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("teleport_bench.engine.native.MAX_TAPES", 1)
    replayed, stepped, fleet = by_replay(spec(topology="one_peer_exponential"))
    assert fleet.round_engine.tapes is not None
    assert len(fleet.round_engine.tapes) == 1
    assert replayed == stepped


def test_buffers_without_references_are_reused() -> None:
    buffers = native.Buffers(2, 3)
    first, second = buffers.take(), buffers.take()
    place = first.data_ptr()
    assert place != second.data_ptr()
    kept = first
    del first
    third = buffers.take()
    assert third.data_ptr() not in (place, second.data_ptr())
    del kept
    assert buffers.take().data_ptr() == place


def test_threads_share_a_pool_without_losing_a_piece() -> None:
    """In thousands of short loops on more threads than cores, every row is written every time."""
    with threads(3):
        case = Case("logistic", 3, [0, 1, 2, 0, 1, 2, 0])
        rows, grad = native.Rows(case.member), torch.empty_like(case.x)
        call = case.native.gradient(rows, case.x, grad, case.ids, case.set)
        expected = case.gradient()
        for _ in range(2000):
            grad.fill_(torch.nan)
            call()
            assert torch.equal(grad, expected)


@pytest.mark.parametrize("name", ["vgg11", "resnet20"])
def test_gradients_of_deep_networks_equal_torch_s(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    shape = (3, 32, 32)
    network = vgg11(shape, 10, width=8) if name == "vgg11" else resnet20(shape, 10)
    monkeypatch.setitem(NETWORKS, name, (network, shape))
    samples = 9
    case = Case(name, 1, [0])
    found, exact = [], []
    for case.ids in torch.arange(samples, dtype=torch.int32).view(-1, 1, 1):
        found.append(case.gradient())
        exact.append(case.by_torch(torch.float64))
    errors = torch.tensor(
        [float((a - b).norm() / b.norm()) for a, b in zip(found, exact, strict=True)]
    )
    # one in thousands of ReLUs or maxima may switch by rounding, in a few of the samples: then the
    # gradient is another one by far more than rounding
    assert errors.median() < 1e-5
    assert errors.max() < 0.1


def test_unsupported_networks_run_in_torch() -> None:
    class Squash(ReLU):
        def __call__(self, x: Tensor, *params: Tensor) -> Tensor:
            return x.tanh()

    assert native.NativeNetwork.supports(NETWORKS["lenet"][0])
    assert not native.NativeNetwork.supports(Chain([Flatten(), Squash(), Linear(4, 2)]))
    assert not native.NativeNetwork.supports(Chain([Flatten()]))
    last = Flatten(), Linear(4, 2)
    assert not native.NativeNetwork.supports(Chain([Residual([Conv2d(1, 1, 1), Squash()]), *last]))
    assert native.NativeNetwork.supports(Chain([Residual([Conv2d(1, 1, 1), ReLU()]), *last]))


def test_combine_refuses_terms_of_different_shapes() -> None:
    with pytest.raises(ValueError, match=r"a term must be torch\.float32 of shape"):
        native.combine([(1.0, 0, torch.zeros(2, 4))], torch.ones(2), torch.zeros(2, 3), 1)


def test_gradients_are_weighted_by_the_samples_of_the_node_that_holds_the_row() -> None:
    uneven = {"name": "by_size", "shares": [1, 1, 4]}
    problem = {"name": "classification", "model": "logistic", "data": "digits", "partition": uneven}
    moves = {"algorithm": "teleportation", "active": 3, "rounds": BLOCK + 2, "eval_every": BLOCK}
    run = spec(problem=problem, **moves)
    in_cpp, in_torch = (Fleet([run], compiled=mode) for mode in (True, False))
    assert in_cpp.round_engine.name == "compiled"
    (ours,), (theirs,) = in_cpp.advance(), in_torch.advance()
    assert ours.curves["train_loss"] == pytest.approx(theirs.curves["train_loss"], rel=1e-5)
