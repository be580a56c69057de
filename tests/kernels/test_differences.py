"""Mixing by differences, and sums over many rows, against NumPy in float64."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from lanes import DTYPES, INTERPRETED, tk
from torch import Tensor

import teleport_kernels
from teleport_kernels import Mixing


def matrices() -> dict[str, Mixing]:
    rng = torch.Generator().manual_seed(0)
    eye = torch.eye(7, dtype=torch.float64)
    ring = Mixing.from_dense((eye + eye.roll(1, 0) + eye.roll(-1, 0)) / 3)
    sparse = torch.rand(9, 9, generator=rng) * (torch.rand(9, 9, generator=rng) < 0.5)
    sparse[4] = 0
    directed = Mixing.from_dense(sparse)
    complete = Mixing.from_dense(np.full((6, 6), 1 / 6))
    pairs = Mixing.from_dense(0.75 * eye[:6, :6] + 0.25 * eye[:6, :6].flip(0))
    others = Mixing.from_dense((eye.roll(1, 0) + eye.roll(-1, 0)) / 2)
    return {
        "ring": ring,
        "pairs": pairs,
        "directed": directed,
        "complete": complete,
        "identity": Mixing.identity(3),
        "fleet": teleport_kernels.block_diag([complete, directed, ring, pairs, others]),
    }


MATRICES = matrices()


def rows(k: int, width: int, dtype: torch.dtype = torch.float32) -> Tensor:
    return torch.randn(k, width, generator=torch.Generator().manual_seed(1)).to(dtype)


def bits(x: Tensor) -> Tensor:
    return x.contiguous().view(torch.uint8)


@pytest.mark.parametrize("name", MATRICES)
def test_row_i_receives_its_differences_to_the_others(name: str) -> None:
    mixing = MATRICES[name]
    x = rows(mixing.n_rows, 21) + 1000  # an error relative to x would be too large
    W, exact = mixing.dense().numpy(), x.double().numpy()
    expected = np.einsum("ij,ijp->ip", W, exact[None] - exact[:, None])
    np.testing.assert_allclose(tk.gossip_mix(x, mixing, differences=True), expected, atol=2e-6)


@pytest.mark.parametrize("name", MATRICES)
def test_equal_rows_have_no_differences(name: str) -> None:
    mixing = MATRICES[name]
    x = rows(1, 70).repeat(mixing.n_rows, 1)
    assert not bits(tk.gossip_mix(x, mixing, differences=True)).any()


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("width", [1, 83] if INTERPRETED else [0, 1, 16, 83, 5001])
def test_differences_have_the_bits_of_the_definition(dtype: torch.dtype, width: int) -> None:
    mixing = MATRICES["fleet"]
    x = rows(mixing.n_rows, width + 5, dtype)[:, 2:-3]
    expected = teleport_kernels.gossip_mix(x, mixing, differences=True, backend="reference")
    padded = torch.ones(mixing.n_rows, width + 2, dtype=dtype)
    for out in (None, padded[:, 1:-1], x):
        found = tk.gossip_mix(x, mixing, out=out, differences=True)
        assert out is None or found is out
        assert torch.equal(found, expected)
    assert (padded[:, [0, -1]] == 1).all()


@pytest.mark.parametrize("value", [-0.0, float("inf"), float("nan")])
def test_special_values_spread_as_in_the_definition(value: float) -> None:
    mixing = MATRICES["fleet"]
    x = torch.zeros(mixing.n_rows, mixing.n_rows).fill_diagonal_(value)
    expected = teleport_kernels.gossip_mix(x, mixing, differences=True, backend="reference")
    found = tk.gossip_mix(x, mixing, differences=True)
    assert torch.equal(bits(found.nan_to_num(1, 2, 3)), bits(expected.nan_to_num(1, 2, 3)))


def test_differences_have_derivatives_and_batches() -> None:
    mixing = MATRICES["directed"]
    W = mixing.dense()
    laplacian = W - W.sum(1).diag()
    x = rows(9, 2, torch.float64)

    def mixed(x: Tensor) -> Tensor:
        return teleport_kernels.gossip_mix(x, mixing, differences=True)

    expected = torch.func.jacrev(lambda x: laplacian @ x)(x)
    torch.testing.assert_close(torch.func.jacrev(mixed)(x), expected)
    batch = torch.stack([x, x.flip(0)])
    assert torch.equal(torch.vmap(mixed)(batch), torch.stack([mixed(each) for each in batch]))
    tracked = x.clone().requires_grad_()
    mixed(tracked).backward(x)
    torch.testing.assert_close(tracked.grad, laplacian.T @ x)


def test_differences_work_in_forward_mode_and_in_compiled_functions() -> None:
    mixing = MATRICES["directed"]
    x = rows(9, 2, torch.float64)

    def mixed(x: Tensor) -> Tensor:
        return teleport_kernels.gossip_mix(x, mixing, differences=True)

    assert torch.equal(torch.func.jvp(mixed, (x,), (x.flip(0),))[1], mixed(x.flip(0)))
    tracked = x.clone().requires_grad_()
    found = torch.compile(mixed, backend="aot_eager", fullgraph=True)(tracked)
    assert torch.equal(found, mixed(x))
    gradients = [torch.autograd.grad(y, tracked, x)[0] for y in (found, mixed(tracked))]
    assert torch.equal(*gradients)


def test_wrong_arguments_are_refused() -> None:
    memory = rows(8, 4)
    mistakes: dict[str, dict[str, Any]] = {
        "needs 7 rows, got 8": {"x": memory},
        "out shares memory with x": {"out": memory[1:]},
        "differences must be True or False, got 'yes'": {"differences": "yes"},
        "has no derivative": {"x": rows(7, 4).requires_grad_(), "out": rows(7, 4)},
    }
    usual = {"x": memory[:7], "mixing": MATRICES["ring"], "differences": True}
    for message, given in mistakes.items():
        with pytest.raises(ValueError, match=message):
            teleport_kernels.gossip_mix(**usual | given)


@pytest.mark.parametrize("backend", [None, "reference"])
def test_the_mean_of_many_rows_is_rounded_once(backend: str | None) -> None:
    n = 200 if INTERPRETED or backend else 100_000
    equal = rows(1, 5).repeat(n, 1)
    mean, distance = tk.consensus(equal, backend=backend)
    assert torch.equal(mean, equal[0])
    assert distance == 0
    x = rows(n, 5) + 30
    exact = x.double().numpy()
    mean, distance = tk.consensus(x, backend=backend)
    np.testing.assert_allclose(mean, exact.mean(0), rtol=2**-24)
    np.testing.assert_allclose(distance, n * exact.var(0).sum(), rtol=2**-22)
