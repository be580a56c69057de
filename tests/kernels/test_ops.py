"""The ops against their equations: exactly if the numbers allow it, otherwise bit by bit.

Every lane runs this file: see lanes.py and test_lanes.py.
"""

import importlib
import os
import re
from pathlib import Path

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from lanes import DEVICE, DTYPES, INTERPRETED, examples, tk

from teleport_kernels import Mixing, backends

SIZES = [0, 1, 63, 64, 65]
NAN = float("nan")

seeds = st.integers(0, 2**32 - 1)
sizes = st.sampled_from(SIZES)
dtypes = st.sampled_from(DTYPES)


def accumulator(dtype):
    return torch.float64 if dtype == torch.float64 else torch.float32


def bits(x):
    integer = {2: torch.int16, 4: torch.int32, 8: torch.int64}[x.element_size()]
    return x.contiguous().view(integer)


def same_bits(a, b):
    return a.dtype == b.dtype and torch.equal(bits(a), bits(b))


def directed(rng, k, entries):
    """Draw a directed (k, k) matrix in which a third of the entries is not zero, and a fifth of the
    rows is empty."""
    W = entries * (rng.random((k, k)) < rng.uniform(0.1, 0.6))
    W[rng.random(k) < 0.2] = 0
    return W


def normal(rng, *shape, dtype=torch.float32):
    return torch.from_numpy(rng.standard_normal(shape)).to(dtype)


def integers(rng, *shape, dtype=torch.float32):
    return torch.from_numpy(rng.integers(-8, 9, size=shape)).to(dtype)


def ordered(W, x, dtype):
    """Compute W x with neighbours in ascending order, rounding every product and every sum."""
    x = x.to(accumulator(dtype)).numpy()
    W = W.astype(x.dtype)
    out = np.zeros((W.shape[0], x.shape[1]), x.dtype)
    for i in range(W.shape[0]):
        for position, j in enumerate(np.flatnonzero(W[i])):
            term = W[i, j] * x[j]
            out[i] = out[i] + term if position else term
    return torch.from_numpy(out).to(dtype)


def ordered_descent(x, grad, lr, momentum, beta, nesterov, weight_decay):
    """Return (y, momentum) after the local step of `sgd_mix`, with a rounding after each operation;
    lr: (k,)."""
    acc = accumulator(x.dtype)
    x, d = x.to(acc).numpy(), grad.to(acc).numpy()
    real = x.dtype.type
    if weight_decay:
        d = d + real(weight_decay) * x
    if momentum is not None:
        m = real(beta) * momentum.to(acc).numpy() + d
        d, momentum = (d + real(beta) * m if nesterov else m), torch.from_numpy(m)
    return torch.from_numpy(x - lr.astype(real)[:, None] * d), momentum


def mix(W):
    return Mixing.from_dense(torch.from_numpy(W))


def regular(rng, k, kind):
    """Draw a matrix whose distinct rows have about equally many entries. Kernels may then read the
    entries of all rows at once, and each row only once if every block is complete."""
    if kind == "complete":
        return np.repeat(rng.standard_normal((1, k)), k, axis=0)
    degree = rng.integers(1, k + 1)
    W = sum(np.diag(rng.standard_normal(k))[:, (np.arange(k) + d) % k] for d in range(degree))
    W[0, (W[0] != 0).argmax()] = 0  # one row has fewer, perhaps none
    return W


CALLS = {
    "mix": lambda x: tk.gossip_mix(x, Mixing.identity(3)),
    "differences": lambda x: tk.gossip_mix(x, Mixing.identity(3), differences=True),
    "consensus": tk.consensus,
}
"""A call of each function that the backends have."""


@pytest.mark.parametrize("function", CALLS)
def test_the_backend_of_the_lane_computes(function, monkeypatch):
    """The CPU backend only calls the reference if its C++ does not compute."""
    expected = os.environ.get("TEST_BACKENDS", "").split()
    if not expected:  # not started by test_lanes.py
        expected = [backends.choose(torch.device(DEVICE))]
        if expected == ["cpu"] and not backends.cpu.available():
            expected.append("reference")
    CALLS[function](torch.ones(3, 5))  # a device's first call compares Triton with the reference
    called = set()
    for name in {"cpu", "reference", *expected}:
        module = importlib.import_module(f"teleport_kernels.backends.{name}")
        original = getattr(module, function)

        def watched(*arguments, name=name, original=original, **options):
            called.add(name)
            return original(*arguments, **options)

        monkeypatch.setattr(module, function, watched)
    CALLS[function](torch.ones(3, 5))
    assert called == set(expected)


@pytest.mark.parametrize("width", [64, 200, 3000])
def test_a_mix_in_place_reads_each_row_before_it_is_overwritten(width):
    rng = np.random.default_rng(width)
    W = Mixing.from_dense(np.roll(np.eye(7), 1, 1) / 2 + np.roll(np.eye(7), -1, 1) / 2)
    x = normal(rng, 7, width)
    expected = tk.gossip_mix(x, W)
    assert same_bits(tk.gossip_mix(x, W, out=x), expected)


small = st.lists(st.integers(1, 6), max_size=4)
large = st.lists(st.integers(7, 33), min_size=1, max_size=1)  # rows are read in several parts
STEPS = {
    "no step": None,
    "descent": {"weight_decay": 0.1},
    "heavy ball": {"beta": 0.9},
    "nesterov": {"beta": 0.9, "nesterov": True, "weight_decay": 5e-4},
}


@examples(180)
@given(
    seeds,
    small | large | large.map(lambda rows: rows * 2),
    st.sampled_from(["directed", "complete", "circulant"]),
    sizes,
    dtypes,
    st.sampled_from(sorted(STEPS)),
    st.sampled_from(["rows", "teleport"]),
    st.sampled_from(["a new tensor", "other memory", "in place"]),
    st.booleans(),
)
def test_an_op_rounds_every_operation_on_its_own_in_ascending_order(
    seed, rows, graph, n_params, dtype, kind, moves, into, per_row
):
    """For any neighbouring blocks and columns, and any places of rows in memory."""
    rng = np.random.default_rng(seed)
    blocks = [
        directed(rng, k, rng.standard_normal((k, k)))
        if graph == "directed"
        else regular(rng, k, graph)
        for k in rows
    ]
    mixing, k, gap = tk.block_diag([Mixing.identity(0), *map(mix, blocks)]), sum(rows), seed % 3
    W = mixing.dense().numpy()
    n = k + 2 * (moves == "teleport")
    x, out = (normal(rng, n, n_params + gap, dtype=dtype)[:, :n_params] for _ in range(2))
    grad, m = (normal(rng, k, n_params + gap, dtype=dtype)[:, :n_params] for _ in range(2))
    every = torch.arange(k)
    source, target, to = every, every, {}
    if moves == "teleport":
        source = torch.from_numpy(rng.integers(n, size=k))
        to["source"] = source
    if into != "a new tensor":
        to["out"] = x if into == "in place" else out
        if moves == "teleport":
            to["target"] = target = torch.from_numpy(rng.permutation(n)[:k])
    y, expected_m, how = x[source], None, STEPS[kind]
    if how is not None:
        lr = rng.uniform(0.01, 1, size=k) if per_row else np.full(k, 0.3)
        momentum = m if "beta" in how else None
        given = {"beta": 0.0, "nesterov": False, "weight_decay": 0.0} | how
        y, expected_m = ordered_descent(y, grad, lr, momentum, **given)
        to |= how | {"lr": torch.from_numpy(lr) if per_row else 0.3, "momentum": momentum}
    expected = ordered(W, y, dtype)
    if "out" in to:  # whose other rows stay as they were
        whole = to["out"].clone()
        whole[target] = expected
        expected = whole
    if how is not None:
        found = tk.sgd_mix(x, grad, mixing, **to)
    else:
        found = (tk.teleport_mix if moves == "teleport" else tk.gossip_mix)(x, mixing, **to)
    assert found is to.get("out", found)
    assert same_bits(found, expected)
    assert expected_m is None or same_bits(m, expected_m.to(dtype))


@examples(20)
@given(seeds, st.lists(st.integers(1, 5), min_size=2, max_size=4), st.sampled_from([NAN, np.inf]))
def test_nan_in_a_block_does_not_reach_other_blocks(seed, rows, bad):
    rng = np.random.default_rng(seed)
    m = tk.block_diag([mix(directed(rng, k, rng.standard_normal((k, k)))) for k in rows])
    block = torch.repeat_interleave(torch.tensor(rows))
    x, grad = normal(rng, len(block), 65), normal(rng, len(block), 65)
    sick = block == rng.integers(len(rows))
    ill_x, ill_grad = x.clone(), grad.clone()
    ill_x[sick], ill_grad[sick] = bad, bad
    well = tk.sgd_mix(x, grad, m, lr=0.1)
    assert same_bits(tk.sgd_mix(ill_x, ill_grad, m, lr=0.1)[~sick], well[~sick])
    assert same_bits(tk.gossip_mix(ill_x, m)[~sick], tk.gossip_mix(x, m)[~sick])
    ill_mean, ill_distance = tk.consensus(ill_x, block)
    mean, distance = tk.consensus(x, block)
    others = torch.arange(len(rows)) != block[sick][0]
    assert same_bits(ill_mean[others], mean[others])
    assert same_bits(ill_distance[others], distance[others])


@pytest.mark.parametrize("dtype", DTYPES)
def test_ops_do_not_change_their_inputs(dtype):
    rng = np.random.default_rng(0)
    m = mix(directed(rng, 5, rng.standard_normal((5, 5))))
    x, grad, buf = (normal(rng, 5, 65, dtype=dtype) for _ in range(3))
    before = x.clone(), grad.clone()
    tk.gossip_mix(x, m)
    tk.gossip_mix(x, Mixing.identity(5)).zero_()
    tk.sgd_mix(x, grad, m, lr=0.1, momentum=buf, beta=0.9, nesterov=True, weight_decay=0.1)
    tk.sgd_mix(x, grad, Mixing.identity(5), lr=0.0).zero_()
    tk.consensus(x)
    assert same_bits(x, before[0])
    assert same_bits(grad, before[1])


@examples(50)
@given(seeds, st.lists(st.sampled_from([1, 2, 4, 8]), min_size=1, max_size=4), sizes, dtypes)
def test_consensus_is_exact_if_sums_are(seed, rows, n_params, dtype):
    rng = np.random.default_rng(seed)
    groups = torch.repeat_interleave(torch.tensor(rows))
    x = integers(rng, len(groups), n_params, dtype=dtype)
    parts = x.double().split(rows)
    expected_mean = torch.stack([part.mean(0) for part in parts])
    expected = torch.stack([((part - part.mean(0)) ** 2).sum() for part in parts])
    mean, distance = tk.consensus(x, groups)
    assert mean.dtype == distance.dtype == accumulator(dtype)
    assert torch.equal(mean.double(), expected_mean)
    assert torch.equal(distance.double(), expected)
    one_mean, one_distance = tk.consensus(x[: rows[0]])
    assert torch.equal(one_mean, mean[0])
    assert torch.equal(one_distance, distance[0])


@examples(50)
@given(seeds, st.integers(1, 40), sizes, dtypes, st.sampled_from([0.0, 1000.0]))
def test_consensus_is_within_its_error_bound_far_from_zero_too(seed, k, n_params, dtype, offset):
    rng = np.random.default_rng(seed)
    x = (offset + normal(rng, k, n_params, dtype=torch.float64)).to(dtype)
    exact = x.numpy().astype(np.longdouble) if dtype == torch.float64 else x.double().numpy()
    expected_mean = exact.mean(0)
    expected = ((exact - expected_mean) ** 2).sum()
    mean, distance = tk.consensus(x)
    u = torch.finfo(accumulator(dtype)).eps / 2
    # k - 1 additions and a division; the oracle has at least as many bits
    mean_bound = 2 * (k + 1) * u * np.abs(exact).mean(0)
    assert bool((np.abs(mean.numpy() - expected_mean) <= mean_bound).all())
    # sum (x - m - e)^2 = sum (x - m)^2 + k e^2, then rounded k P additions, a square, a difference
    drift = k * (mean_bound**2).sum()
    bound = drift + 2 * (k * n_params + 3) * u * (expected + drift)
    assert abs(distance.item() - expected) <= bound


@examples(50)
@given(seeds, st.sampled_from([1, 2]), sizes, dtypes)
def test_equal_rows_are_their_mean_at_distance_zero(seed, k, n_params, dtype):
    row = normal(np.random.default_rng(seed), 1, n_params, dtype=dtype)
    mean, distance = tk.consensus(row.repeat(k, 1))
    assert torch.equal(mean, row[0].to(accumulator(dtype)))
    assert distance == 0


def test_the_examples_of_the_readme_run():
    readme = (Path(__file__).parents[2] / "kernels" / "README.md").read_text()
    example = "\n".join(re.findall(r"```python\n(.*?)```", readme, re.DOTALL))
    names = {}
    torch.manual_seed(0)
    exec(compile(example.replace("1_000_000", "1000"), "README.md", "exec"), names)
    assert names["x"].shape == (16, 1000)
    for model in names["models"]:
        torch.testing.assert_close(model.weight, torch.ones(1, 20), atol=0.05, rtol=0)


@pytest.mark.skipif(not INTERPRETED, reason="every other lane rounds bfloat16 to nearest")
@examples(30)
@given(seeds, st.integers(1, 12), sizes)
def test_the_interpreter_rounds_bfloat16_at_most_one_step_away(seed, k, n_params):
    rng = np.random.default_rng(seed)
    W = directed(rng, k, rng.standard_normal((k, k)))
    x = normal(rng, k, n_params, dtype=torch.bfloat16)
    found, expected = tk.gossip_mix(x, mix(W)), ordered(W, x, torch.bfloat16)
    steps = bits(found).int() - bits(expected).int()
    assert bool(((steps == 0) | (steps == -1)).all()), "towards zero, by one step"


@pytest.mark.parametrize("nesterov", [False, True])
def test_rows_with_their_own_beta_step_as_they_would_alone(nesterov):
    x, grad, start = torch.randn(3, 4, 70, generator=torch.Generator().manual_seed(0))
    W, betas = Mixing.identity(4), [0.0, 0.5, 0.9, 0.99]

    def step(beta):
        m = start.clone()
        y = tk.sgd_mix(x, grad, W, lr=0.1, momentum=m, beta=beta, nesterov=nesterov)
        return torch.cat([y, m], 1)

    for row, beta in enumerate(betas):  # in turns, so that neither uses the plan of the other
        assert torch.equal(step(torch.tensor(betas))[row], step(beta)[row])
    with pytest.raises(ValueError, match=r"beta must be a number or have shape \(4,\)"):
        step(torch.ones(3))
