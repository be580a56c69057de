"""`clip` limits each node's gradient; the reference is `torch.nn.utils.clip_grad_norm_`."""

import copy

import numpy as np
import pytest
import torch
from torch import nn

import teleport_bench as tb
from teleport_bench import native
from teleport_bench.engine.clipping import EPSILON, clip_rows
from teleport_bench.engine.fleet import Fleet
from teleport_bench.native import operations

CLIP, LR, ROUNDS = 0.9, 0.3, 12
POINTS = torch.tensor([[0.1, 0.0, 0.2], [3.0, -2.0, 1.0], [-1.0, 4.0, 0.5]])
"""The only input of each node, so that its batches are known."""
CLASSES = torch.tensor([0, 1, 0])


def network(activation):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(3, 4), activation(), nn.Linear(4, 2))


def problem_of(module, sizes):
    site = np.repeat(np.arange(3), sizes)
    data = POINTS[site], CLASSES[site]
    return tb.from_module(
        module,
        data,
        data,
        validation=data,
        batch_size=2,
        columns={"site": site},
        partition_by={"name": "by_column", "column": "site"},
    )


def plain_loop(module, weights, make_optimizer):
    """Return the model after D-SGD on the complete graph, and how many gradients were clipped."""
    models = [copy.deepcopy(module) for _ in weights]
    optimizers = [make_optimizer(model.parameters()) for model in models]
    n_clipped = 0
    for _ in range(ROUNDS):
        for i, (model, optimizer) in enumerate(zip(models, optimizers, strict=True)):
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(POINTS[i]), CLASSES[i]).backward()
            n_clipped += int(nn.utils.clip_grad_norm_(model.parameters(), CLIP) > CLIP)
            for parameter in model.parameters():
                parameter.grad *= weights[i]
            optimizer.step()
        for copies in zip(*(model.parameters() for model in models), strict=True):
            mean = torch.stack(copies).mean(0).detach()
            for parameter in copies:
                parameter.data.copy_(mean)
    return models[0].state_dict(), n_clipped


@pytest.mark.parametrize("activation", [nn.ReLU, nn.Tanh])
@pytest.mark.parametrize(
    ("sizes", "settings", "make_optimizer"),
    [
        (
            (2, 4, 6),
            {"lr": LR, "momentum": 0.5, "weight_decay": 0.1},
            lambda parameters: torch.optim.SGD(parameters, LR, momentum=0.5, weight_decay=0.1),
        ),
        (
            (4, 4, 4),
            {"lr": 0.02, "optimizer": "adamw"},
            lambda parameters: torch.optim.AdamW(parameters, 0.02, weight_decay=0.0),
        ),
    ],
)
def test_nodes_clip_as_torch_does(activation, sizes, settings, make_optimizer, compiled):
    module = network(activation)
    spec = tb.RunSpec(
        algorithm="dsgd",
        topology="complete",
        nodes=3,
        problem=problem_of(module, sizes),
        rounds=ROUNDS,
        clip=CLIP,
        **settings,
    )
    record = tb.run(spec, "cpu", "on" if compiled else "off", keep="mean")
    expected, n_clipped = plain_loop(module, np.array(sizes) / np.mean(sizes), make_optimizer)
    assert 0 < n_clipped < 3 * ROUNDS
    torch.testing.assert_close(dict(record.state_dict()), dict(expected), rtol=1e-4, atol=1e-5)


def test_all_blocks_are_clipped_alone_and_in_a_fleet(compiled):
    settings = {"algorithm": "dsgd", "nodes": 4, "problem": "quadratic", "rounds": 150}
    specs = [tb.RunSpec(lr=lr, clip=1e-3, **settings) for lr in (1.0, 0.5)]
    together, alone = Fleet(specs, compiled=compiled), Fleet(specs[:1], compiled=compiled)
    start = alone.start()["x"]
    together.advance()
    alone.advance()
    assert torch.equal(together.final[:4], alone.final)
    assert 0.01 < (alone.final - start).norm(dim=1).max() <= 150 * 1e-3


@pytest.mark.skipif(not native.available(), reason="no C++ compiler on this machine")
@pytest.mark.parametrize("width", [1, 31, 1003])
@pytest.mark.parametrize("weights", [None, torch.tensor([[0.3], [0.0], [2.5]])])
def test_cpp_clips_with_the_bits_of_torch(width, weights):
    scales = torch.tensor([0, 1e-30, 0.01, 0.1, 1, 7, 1e30, torch.inf, torch.nan])
    gradient = scales[:, None] * torch.randn(9, width, generator=torch.Generator().manual_seed(0))
    node, member = torch.tensor([2, 0, 1, 2]), torch.arange(9) % 4
    expected = clip_rows(gradient, CLIP, None if weights is None else weights[node[member]])
    operations.clip(gradient, CLIP, EPSILON, weights, node, native.Rows(member))()
    torch.testing.assert_close(gradient, expected, rtol=0, atol=0, equal_nan=True)


def test_runs_without_a_limit_keep_their_id():
    settings = {"algorithm": "dsgd", "nodes": 4, "problem": "quadratic", "rounds": 5, "lr": 0.1}
    assert "clip" not in tb.RunSpec(clip=0, **settings).model_dump()
    assert tb.RunSpec(clip=1, **settings).id != tb.RunSpec(**settings).id
    for wrong in (-1.0, float("nan"), "1"):
        with pytest.raises(ValueError, match="clip"):
            tb.RunSpec(clip=wrong, **settings)
