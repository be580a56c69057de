"""`GossipSGD` on the device equals plain torch on the CPU, and its steps do not wait."""

from __future__ import annotations

import pytest
import torch
from plain_gossip import Pair, loss_of, mlp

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
    models = [mlp().cuda() for _ in range(5)]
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
