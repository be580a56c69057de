"""The C++ gradients of logistic regression and least squares, against autograd and SciPy."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy import sparse, special
from torch.nn import functional as F

from teleport_bench import native
from teleport_bench.core.errors import UserError
from teleport_bench.native.convex import NativeConvex

pytestmark = pytest.mark.skipif(not native.available(), reason="no C++ compiler on this machine")


def computed(convex, x, node, batches=None, member=None):
    """Return the gradients of models, each at the node and on the batch of its member."""
    if batches is None:
        batches = torch.zeros(len(node), 0, dtype=torch.int32)
    member = torch.arange(len(x)) if member is None else member
    gradients = torch.full_like(x, torch.nan)
    convex.gradient(native.Rows(member), x, gradients, node, batches)()
    return gradients


def one_sample_at_each_node(inputs, targets):
    shards = list(np.arange(len(targets))[:, None])
    options = {"l2": 0.0, "full": True, "logistic": True, "equations": {}}
    return NativeConvex(inputs, targets, shards, np.ones(len(targets)), **options)


@settings(deadline=None, max_examples=150)
@given(
    dim=st.integers(1, 35) | st.sampled_from([64, 123]),
    sizes=st.lists(st.sampled_from([1, 2, 7, 8, 15, 63, 64, 65, 150]), min_size=1, max_size=3),
    batch_size=st.sampled_from([0, 0, 1, 13, 70]),
    density=st.sampled_from([None, 0.05, 0.5]),
    loss=st.sampled_from(["logistic", "squared", "squared by equations"]),
    dtype=st.sampled_from([torch.float32, torch.float64]),
    seed=st.integers(0, 2**16),
)
def test_gradients_are_those_of_autograd(dim, sizes, batch_size, density, loss, dtype, seed):
    rng = np.random.default_rng(seed)
    n_samples = sum(sizes) + 3  # some belong to no node
    inputs = rng.standard_normal((n_samples, dim)) * (rng.random((n_samples, dim)) < (density or 1))
    targets = rng.standard_normal(n_samples)
    targets = np.sign(targets) if loss == "logistic" else targets
    shards = np.split(rng.permutation(n_samples), np.cumsum(sizes))[:-1]
    weights = rng.uniform(0.5, 2, len(sizes))
    equations = {}
    if loss == "squared by equations" and not batch_size:
        last = inputs[shards[-1]]
        equations[len(sizes) - 1] = (
            last.T @ last / len(last),
            last.T @ targets[shards[-1]] / len(last),
        )
    convex = NativeConvex(
        sparse.csr_array(inputs) if density else inputs,
        targets,
        shards,
        weights,
        l2=0.3,
        full=not batch_size,
        logistic=loss == "logistic",
        equations=equations,
    )
    x = torch.from_numpy(rng.standard_normal((9, dim + 2))).to(dtype)[:, 1:-1]  # rows with gaps
    member = torch.from_numpy(rng.integers(3, size=len(x)))  # whose models are computed together
    node = torch.from_numpy(rng.integers(len(sizes), size=3))
    batches = torch.from_numpy(np.stack([rng.choice(shards[i], batch_size) for i in node])).int()

    gradients = computed(convex, x, node, batches, member)

    node, batches = node[member], batches[member]
    for row in range(len(x)):
        ids = batches[row].numpy() if batch_size else shards[node[row]]
        model = x[row].double().requires_grad_()
        predictions = torch.from_numpy(inputs[ids]) @ model
        if loss == "logistic":
            mean = F.soft_margin_loss(predictions, torch.from_numpy(targets[ids]))
        else:
            mean = F.mse_loss(predictions, torch.from_numpy(targets[ids])) / 2
        (expected,) = torch.autograd.grad(weights[node[row]] * (mean + 0.15 * model @ model), model)
        rounding = torch.finfo(dtype).eps
        torch.testing.assert_close(gradients[row].double(), expected, rtol=rounding, atol=1e-13)
        alone = slice(row, row + 1)
        assert torch.equal(
            computed(convex, x[alone], node[alone], batches[alone]), gradients[alone]
        )


@pytest.mark.parametrize("target", [-1.0, 1.0])
def test_the_logistic_slope_is_accurate_for_any_margin(target):
    convex = one_sample_at_each_node(np.ones((1, 1)), np.array([target]))
    sizes = np.concatenate([np.geomspace(1e-20, 700, 2000), np.linspace(0, 40, 2000), [1e5, 1e300]])
    x = np.concatenate([sizes, -sizes])[:, None]
    slopes = computed(convex, torch.from_numpy(x), torch.zeros(len(x), dtype=torch.int64))
    expected = -target * special.expit(-target * x)
    np.testing.assert_allclose(slopes, expected, rtol=3 * np.finfo(float).eps, atol=0)


@pytest.mark.parametrize("member", [[0, 1, 2, 3], [0, 0, 0, 0]])
def test_a_model_that_is_not_finite_leaves_the_next_one_alone(member):
    convex = one_sample_at_each_node(np.ones((1, 3)), np.ones(1))
    x = torch.tensor([[torch.nan, 0, 0], [0, 0, 0], [0, torch.inf, 0], [0, 0, 0]])
    gradients = computed(convex, x, torch.zeros(4, dtype=torch.int64), member=torch.tensor(member))
    assert gradients.isfinite().all(1).tolist() == [False, True, False, True]
    assert (gradients[1::2] == -0.5).all()


@pytest.mark.parametrize("column", [-1, 3])
def test_a_sparse_index_outside_of_the_features_is_refused(column):
    inputs = sparse.csr_array(np.eye(3))
    inputs.indices[1] = column
    with pytest.raises(UserError, match="no valid CSR matrix"):
        one_sample_at_each_node(inputs, np.ones(3))


def test_models_and_gradients_of_different_precisions_are_refused():
    convex = one_sample_at_each_node(np.ones((1, 3)), np.ones(1))
    x = torch.zeros(1, 3, dtype=torch.float64)
    first = torch.zeros(1, dtype=torch.int64)
    with pytest.raises(UserError, match=r"grad must be torch\.float64"):
        convex.gradient(native.Rows(first), x, x.float(), first, torch.zeros(1, 0).int())
