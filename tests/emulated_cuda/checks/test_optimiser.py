"""`GossipSGD` and `Nodes` on the device equal plain torch on the CPU, and steps do not wait."""

from __future__ import annotations

import copy

import pytest
import torch
from plain_gossip import Pair, Twins, directed, loss_of, mlp
from torch import nn

import teleport_kernels as tk
from emulated_cuda.device.graphs import counts

pytestmark = pytest.mark.gpu


@pytest.mark.parametrize("k", [5, 3], ids=["dsgd", "teleportation"])
def test_it_follows_the_modules_to_the_device_and_back(k):
    pair = Pair(k=k, period=2).train(2)
    for device in ("cuda", "cpu"):
        for model in pair.ours:
            model.to(device)
        pair.train(3).assert_equal()


@pytest.mark.parametrize("k", [5, 3], ids=["dsgd", "teleportation"])
def test_a_step_is_one_launch_and_does_not_wait(k):
    models = [copy.deepcopy(model).cuda() for model in [mlp()] * 5]
    groups = [{"params": model.parameters(), "lr": 0.1 / (i + 1)} for i, model in enumerate(models)]
    matrices = [torch.eye(k), torch.eye(k).roll(1, 0)]
    optimizer = tk.GossipSGD(models, matrices, 0.1, 0.9, weight_decay=0.1, params=groups)
    for t in range(4):
        optimizer.zero_grad()
        for node in optimizer.active[1:]:  # the first gets no gradient
            loss_of(models[node], node, t).backward()
        launches = counts["triton launches"]
        torch.cuda.set_sync_debug_mode("error" if t else "default")  # the first step has the trial
        try:
            optimizer.step()
            optimizer.zero_grad()
        finally:
            torch.cuda.set_sync_debug_mode("default")
        assert not t or counts["triton launches"] == launches + 1


def with_statistics():
    return mlp().insert(2, nn.BatchNorm1d(4))


@pytest.mark.parametrize("batched", [False, True], ids=["loop", "batched"])
@pytest.mark.parametrize("cls", [torch.optim.SGD, torch.optim.AdamW])
def test_nodes_equal_plain_torch(cls, batched):
    twins = Twins(cls, with_statistics, device="cuda").train(3, batched)
    twins.assert_equal()
    expected = torch.stack([model[2].running_var for model in twins.theirs]).mean(0)
    torch.testing.assert_close(twins.nodes.mean_model()[2].running_var.cpu(), expected)


@pytest.mark.parametrize("batched", [False, True], ids=["loop", "batched"])
@pytest.mark.parametrize("graph", ["base-2", lambda t: directed(3, t)], ids=["name", "function"])
@pytest.mark.parametrize(
    ("cls", "options"),
    [
        (torch.optim.SGD, {"momentum": 0.9, "gossip_state": ["momentum_buffer"]}),
        (torch.optim.AdamW, {"gossip_state": ["exp_avg"]}),
    ],
)
def test_a_round_of_nodes_does_not_wait(cls, options, graph, batched):
    nodes = tk.Nodes(with_statistics(), 100, graph, active=3).cuda()
    optimizer = nodes.optimizer(cls, lr=0.1, local_steps=2, **options)
    inputs, labels = torch.randn(3, 6, 4).cuda(), torch.randint(2, (3, 6)).cuda()
    try:
        for t in range(6):
            torch.cuda.set_sync_debug_mode("error" if t > 1 else "default")
            optimizer.zero_grad()
            if batched:
                nodes.backward(nn.functional.cross_entropy, inputs, labels)
            else:
                for module, x, y in zip(nodes.active.values(), inputs, labels, strict=True):
                    nn.functional.cross_entropy(module(x), y).backward()
            optimizer.step()
    finally:
        torch.cuda.set_sync_debug_mode("default")
    assert nodes.round == 3


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_each_parameter_is_aligned_as_compiled_kernels_assume(dtype):
    nodes = tk.Nodes(nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 1)).to("cuda", dtype), 3, "ring")
    assert {p.data_ptr() % 16 for p in nodes.parameters()} == {0}


@pytest.mark.filterwarnings("ignore:The CUDA Graph is empty")
def test_a_step_refuses_to_be_captured():
    nodes = tk.Nodes(mlp().cuda(), 2, "ring")
    for optimizer in (nodes.optimizer(torch.optim.Adam), tk.GossipSGD([mlp().cuda()], "ring", 0.1)):
        with (
            pytest.raises(RuntimeError, match="cannot be captured"),
            torch.cuda.graph(torch.cuda.CUDAGraph()),
        ):
            optimizer.step()
