"""Properties of compressed rows, in torch and in C++."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch

from teleport_bench import COMPRESSORS, Compressor, native
from teleport_bench.compressors.base import key_of_call, random_bits
from teleport_bench.native.calls import Rows

CASES: list[Any] = [
    {"name": "top_k", "share": 0.1},
    {"name": "top_k", "share": 1.0},
    {"name": "random_k", "share": 0.3},
    "sign",
    {"name": "qsgd", "bits": 3},
    {"name": "qsgd", "bits": 8, "bucket": 100},
    {"name": "qsgd", "bits": 8, "bucket": 0},
]


def built(choice: Any) -> Compressor:
    compressor: Compressor = COMPRESSORS.build(COMPRESSORS.resolve(choice))
    return compressor


def rows(n: int) -> torch.Tensor:
    """Rows of normals, of zeros, and of numbers with one magnitude."""
    x = torch.from_numpy(np.random.default_rng(n).standard_normal((5, n)).astype(np.float32))
    x[1], x[2] = 0, torch.ones(n).copysign(x[2])
    return x


KEY = torch.tensor([3, 2**32 - 1, 0, 12345, 3])


def test_the_cases_include_every_compressor() -> None:
    assert {c if isinstance(c, str) else c["name"] for c in CASES} == set(COMPRESSORS.names())


@pytest.mark.skipif(not native.available(), reason="no C++ compiler on this machine")
@pytest.mark.parametrize("choice", CASES, ids=str)
def test_cpp_and_torch_have_the_same_bits(choice: Any) -> None:
    for n in (1, 7, 1003):
        x, out = rows(n), torch.empty(5, n)
        for call in (0, 1, 5):
            native.compress(built(choice), x, KEY, Rows(torch.arange(5)), out, call)()
            assert torch.equal(out, built(choice).compress(x, key_of_call(KEY, call)[:, None]))


@pytest.mark.skipif(not native.available(), reason="no C++ compiler on this machine")
@pytest.mark.parametrize("name", ["top_k", "random_k"])
@pytest.mark.parametrize("share", [1e-4, 0.01, 0.1, 0.5, 0.9999])
def test_long_rows_keep_the_same_entries_although_cpp_searches_by_a_sample(
    name: str, share: float
) -> None:
    n = 8 * 1024 + 3
    x = rows(n)
    j = torch.arange(1024)
    sampled = j * n // 1024 + (random_bits(torch.zeros(1, 1).long(), 1024)[0] * (n // 1024) >> 32)
    misleading = x[:1].repeat(2, 1)
    misleading[:, sampled] *= torch.tensor([[1e6], [1e-6]])
    ties = (3 * x[3:]).round()
    x[4, ::97] = torch.inf
    x = torch.cat([x, misleading, ties, x[:1].sort().values])
    key, out = KEY.repeat(2), torch.empty_like(x)
    compressor = built({"name": name, "share": share})
    native.compress(compressor, x, key, Rows(torch.arange(len(x))), out)()
    expected = compressor.compress(x, key[:, None])
    assert torch.equal(out.view(torch.int32), expected.view(torch.int32))


@pytest.mark.parametrize("choice", CASES, ids=str)
def test_a_message_has_the_declared_size_and_restores_the_same_bits(choice: Any) -> None:
    compressor = built(choice)
    for n in (1, 7, 1003):
        for left, key in zip(compressor.compress(rows(n), KEY[:, None]), KEY, strict=True):
            message = compressor.pack(left, key.view(1, 1))
            assert (message.dtype, len(message)) == (torch.uint8, compressor.size(n))
            again = compressor.unpack(message, n, key.view(1, 1))
            assert again.numpy().tobytes() == left.numpy().tobytes()


@pytest.mark.parametrize("choice", CASES, ids=str)
def test_the_compressed_row_is_nearer_to_the_row_than_zero(choice: Any) -> None:
    """|C(v) - v|^2 <= (1 - delta) |v|^2 with delta > 0, on which error feedback relies."""
    x = rows(1003)
    left = built(choice).compress(x, KEY[:, None])
    assert (((left - x) ** 2).sum(1) <= 0.999 * (x**2).sum(1)).all()
    assert built(choice).size(1003) <= 4 * 1003


def test_sparse_messages_have_the_requested_number_of_entries() -> None:
    x = torch.tensor([[1.0, -4, 0.5, 4, 2, -3], [0, 0, 0, 0, 0, 1]])
    top = built({"name": "top_k", "share": 0.4})
    assert top.compress(x, KEY[:2, None]).tolist() == [[0, -4, 0, 4, 0, -3], [0, 0, 0, 0, 0, 1]]
    assert top.size(6) == 24
    kept = built({"name": "random_k", "share": 0.3}).compress(torch.ones(5, 10), KEY[:, None])
    assert kept.sum(1).tolist() == [3] * 5
    assert kept[0].tolist() == kept[4].tolist() != kept[1].tolist()


def test_random_choices_are_fair() -> None:
    """Over 4,000 keys: QSGD has the expectation v, and random-k takes each entry as often."""
    x = torch.linspace(-1, 1, 9).expand(4000, -1)
    key = torch.arange(4000)[:, None] * 7919
    rounded = built({"name": "qsgd", "bits": 3}).compress(x, key)
    assert torch.allclose(rounded.mean(0), x[0], atol=5 * 0.17 / 4000**0.5)
    taken = built({"name": "random_k", "share": 0.3}).compress(torch.ones(4000, 9), key)
    assert torch.allclose(taken.mean(0), torch.full((9,), 1 / 3), atol=5 * 0.47 / 4000**0.5)


@pytest.mark.parametrize("seed", range(5))
def test_qsgd_errs_by_less_than_a_level_of_its_bucket(seed: int) -> None:
    """|C(v)_i - v_i| < m/s, for any scales of the layers, and the mean square is at most m^2/(4
    s^2)."""
    draw = np.random.default_rng(seed)
    bits, bucket, n = int(draw.integers(2, 10)), int(draw.integers(1, 80)), 200
    scales = 10.0 ** draw.uniform(-6, 3, (1, n // 20)).repeat(20, 1)
    v = torch.from_numpy((draw.standard_normal((1, n)) * scales).astype(np.float32))
    qsgd = built({"name": "qsgd", "bits": bits, "bucket": bucket})
    left = qsgd.compress(v.expand(2000, -1), torch.arange(2000)[:, None] * 7919)
    parts = v[0].abs().split(bucket)
    most = torch.cat([part.max().expand(len(part)) for part in parts]).double()
    errors = (left.double() - v) / (most / (2 ** (bits - 1) - 1))
    assert errors.abs().max() <= 1 + 1e-5
    assert (errors**2).mean() <= 0.25
    assert errors.mean(0).abs().max() <= 6 * 0.5 / 2000**0.5
    assert qsgd.size(n) == 4 * len(parts) + -(-n * bits // 8)


def test_buckets_keep_small_layers() -> None:
    """A row of two layers, one a hundred times larger: one scale rounds the other layer away."""
    v = torch.randn(1, 2048, generator=torch.Generator().manual_seed(0))
    v[:, :1024] *= 100

    def error(**options: int) -> float:
        left = built({"name": "qsgd", **options}).compress(v, KEY[:1, None])
        small = slice(1024, None)
        return float(((left - v)[:, small] ** 2).sum() / (v[:, small] ** 2).sum())

    assert error() < 0.05
    assert error(bucket=0) > 1
