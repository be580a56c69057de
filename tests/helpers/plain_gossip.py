"""D-SGD and TELEPORTATION in plain torch, and a loop that holds `GossipSGD` to them."""

import copy

import torch
from torch import nn

import teleport_kernels as tk

OPTIONS = {"lr": 0.05, "momentum": 0.9, "weight_decay": 0.01}


def directed(k, seed=0):
    """Return a matrix with unequal weights, whose transpose would give other results."""
    weights = torch.rand(k, k, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)
    weights = (weights + 0.1) * (torch.eye(k) + torch.eye(k).roll(1, 0))
    return weights / weights.sum(1, keepdim=True)


def mlp():
    return nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 2))


def loss_of(model, node, t):
    p = next(model.parameters())
    x = torch.randn(6, 4, generator=torch.Generator().manual_seed(100 * t + node))
    return (model(x.to(p)) - node / 4).square().mean()


class Pair:
    """The same modules twice: for our optimiser, and for torch's SGD with an average by layer."""

    def __init__(self, n=5, k=None, make=mlp, params=None, period=1, device="cpu", **options):
        torch.manual_seed(0)
        self.theirs = [make().double() for _ in range(n)]
        self.ours = [copy.deepcopy(model).to(device) for model in self.theirs]
        self.matrices = [directed(k or n, seed) for seed in range(period)]
        options = OPTIONS | options
        params = params or (lambda models: list(nn.ModuleList(models).parameters()))
        self.optimizer = tk.GossipSGD(self.ours, self.matrices, params=params(self.ours), **options)
        self.plain = torch.optim.SGD(params(self.theirs), **options)
        self.t = 0

    def both(self):
        return (self.ours, self.optimizer), (self.theirs, self.plain)

    def train(self, rounds=4, zero=None, before=None, after=None, loss=loss_of):
        """Train both. The hooks take the modules and the optimiser, around the backward passes."""
        for _ in range(rounds):
            holders = self.optimizer.active
            for models, optimizer in self.both():
                zero(models, optimizer) if zero else optimizer.zero_grad()
                if before:
                    before(models, optimizer)
                for node in holders:
                    loss(models[node], node, self.t).backward()
                if after:
                    after(models, optimizer)
            old = copy.deepcopy([list(model.parameters()) for model in self.theirs])
            self.optimizer.step()
            self.plain.step()
            self.average(holders, self.optimizer.active)
            for node in set(holders) - set(self.optimizer.active):  # the results went elsewhere
                for p, value in zip(self.theirs[node].parameters(), old[node], strict=True):
                    p.data.copy_(value)
            self.t += 1
        return self

    @torch.no_grad()
    def average(self, holders, successors):
        W, state = self.matrices[self.t % len(self.matrices)], self.plain.state
        trained = {p for group in self.plain.param_groups for p in group["params"]}
        for layer in zip(*(model.parameters() for model in self.theirs), strict=True):
            momenta = [state.pop(layer[node], {}) for node in holders]
            state.update(zip((layer[node] for node in successors), momenta, strict=True))
            if layer[0].requires_grad and layer[0] in trained:
                stacked = torch.stack([layer[node] for node in holders])
                mixed = torch.tensordot(W.to(stacked), stacked, 1)
                for node, row in zip(successors, mixed, strict=True):
                    layer[node].copy_(row)

    def assert_equal(self, tolerance=1e-12, nodes=None):
        for node in nodes or range(len(self.ours)):
            ours, theirs = self.ours[node], self.theirs[node]
            torch.testing.assert_close(
                ours.state_dict(), theirs.state_dict(), rtol=0, atol=tolerance, check_device=False
            )
