"""D-SGD and TELEPORTATION in plain torch, and loops that hold `GossipSGD` and `Nodes` to them."""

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

    def __init__(
        self, n=5, k=None, make=mlp, params=None, period=1, device="cpu", personal=(), **options
    ):
        torch.manual_seed(0)
        self.theirs = [make().double() for _ in range(n)]
        self.ours = [copy.deepcopy(model).to(device) for model in self.theirs]
        self.matrices = [directed(k or n, seed) for seed in range(period)]
        options = OPTIONS | options
        params = params or (lambda models: list(nn.ModuleList(models).parameters()))
        self.personal = tuple(f"{name}." for name in personal)
        self.optimizer = tk.GossipSGD(
            self.ours,
            self.matrices,
            params=params(self.ours),
            personal=personal,
            allow_different_weights=True,  # which hide fewer mistakes than equal ones
            **options,
        )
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
                for (name, p), value in zip(
                    self.theirs[node].named_parameters(), old[node], strict=True
                ):
                    if not name.startswith(self.personal):
                        p.data.copy_(value)
            self.t += 1
        return self

    @torch.no_grad()
    def average(self, holders, successors):
        W, state = self.matrices[self.t % len(self.matrices)], self.plain.state
        trained = {p for group in self.plain.param_groups for p in group["params"]}
        tensors = [dict((*m.named_parameters(), *m.named_buffers())) for m in self.theirs]
        for name in tensors[0]:
            if name.startswith(self.personal):
                continue
            layer = [each[name] for each in tensors]
            momenta = [state.pop(layer[node], {}) for node in holders]
            state.update(zip((layer[node] for node in successors), momenta, strict=True))
            rows = torch.stack([layer[node] for node in holders])
            if layer[0].requires_grad and layer[0] in trained:
                rows = torch.tensordot(W.to(rows), rows, 1)
            for node, row in zip(successors, rows, strict=True):
                layer[node].copy_(row)
        for p in [p for p, entry in state.items() if not entry]:
            del state[p]

    def assert_equal(self, tolerance=1e-12, nodes=None):
        for node in nodes or range(len(self.ours)):
            ours, theirs = self.ours[node], self.theirs[node]
            torch.testing.assert_close(
                ours.state_dict(), theirs.state_dict(), rtol=0, atol=tolerance, check_device=False
            )


class Twins:
    """`Nodes`, and its twin in plain torch: k modules with an optimiser each, and an average."""

    def __init__(self, cls=torch.optim.SGD, make=mlp, n=9, k=4, device="cpu", **options):
        torch.manual_seed(0)
        self.model = make().double()
        self.matrices = [directed(k, seed) for seed in range(3)]
        self.n, self.cls = n, cls
        self.options = (OPTIONS if cls is torch.optim.SGD else {"lr": 0.01}) | options
        self.nodes = tk.Nodes(self.model, n, self.matrices).to(device)
        self.optimizer = self.nodes.optimizer(cls, **self.options)
        self.theirs = [copy.deepcopy(self.model) for _ in range(k)]
        own = dict(self.options)
        self.local_steps, self.keys = own.pop("local_steps", 1), own.pop("gossip_state", ())
        params = own.pop("params", nn.Module.parameters)
        self.plain = [cls(params(model), **own) for model in self.theirs]
        self.steps = 0

    def modules(self):
        return [*self.nodes.active.values(), *self.theirs]

    def backward(self, batched=False):
        """Add the gradients of a new batch on both sides."""
        seeds = (torch.Generator().manual_seed(100 * self.steps + i) for i in self.nodes.active)
        x = torch.stack([torch.randn(6, 4, generator=seed) for seed in seeds])
        y = torch.tensor(list(self.nodes.active)) / self.n

        def loss(output, target):
            return (output - target).square().mean()

        def loop(modules):
            like = next(modules[0].parameters())
            losses = [
                loss(m(a), b) for m, a, b in zip(modules, x.to(like), y.to(like), strict=True)
            ]
            sum(losses).backward()
            return torch.stack(losses).detach()

        like = next(self.nodes.parameters())
        ours = (
            self.nodes.backward(loss, x.to(like), y.to(like))
            if batched
            else loop(self.nodes.models)
        )
        torch.testing.assert_close(ours.cpu(), loop(self.theirs))

    def train(self, steps=4, batched=False, after=None):
        """Train both. `after` takes a module, between the backward pass and the step."""
        for _ in range(steps):
            for optimizer in (self.optimizer, *self.plain):
                optimizer.zero_grad()
            self.backward(batched)
            for module in self.modules() if after else ():
                after(module)
            self.step()
        return self

    def step(self):
        for optimizer in (self.optimizer, *self.plain):
            optimizer.step()
        self.steps += 1
        if self.steps % self.local_steps == 0:
            self.average(self.matrices[(self.steps // self.local_steps - 1) % 3])

    @torch.no_grad()
    def average(self, W):
        for layer in zip(*(model.parameters() for model in self.theirs), strict=True):
            states = [o.state.get(p, {}) for o, p in zip(self.plain, layer, strict=True)]
            for tensors in (layer, *([state[key] for state in states] for key in self.keys)):
                mixed = torch.tensordot(W.to(tensors[0]), torch.stack(tensors), 1)
                torch._foreach_copy_(list(tensors), list(mixed))

    def assert_equal(self, tolerance=1e-11):
        for ours, theirs in zip(self.nodes.active.values(), self.theirs, strict=True):
            ours, theirs = (
                dict((*m.named_parameters(), *m.named_buffers())) for m in (ours, theirs)
            )
            torch.testing.assert_close(ours, theirs, rtol=0, atol=tolerance, check_device=False)
