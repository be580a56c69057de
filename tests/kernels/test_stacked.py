"""The ops take the parameters of modules as `torch.func.stack_module_state` stacks them."""

import copy
import re

import pytest
import torch
from torch import nn

import teleport_kernels as tk

W = torch.tensor([[0.5, 0.5, 0.0], [0.0, 0.25, 0.75], [0.5, 0.0, 0.5]], dtype=torch.float64)
MIXING = tk.Mixing.from_dense(W)


def mixed(x):
    return torch.tensordot(W, x, 1)


@pytest.mark.parametrize("shape", [(3,), (3, 4, 5), (3, 2, 1, 3, 3), (3, 0, 2)], ids=str)
def test_results_have_the_shape_of_x(shape):
    x = torch.randn(shape, dtype=torch.float64)
    close, order = torch.testing.assert_close, torch.tensor([2, 0, 1])
    close(tk.gossip_mix(x, MIXING), mixed(x))
    close(tk.gossip_mix(x, MIXING, differences=True), mixed(x) - x)
    close(tk.teleport_mix(torch.cat([x, x]), MIXING, order + 3), mixed(x[order]))
    close(tk.sgd_mix(x, 2 * x, MIXING, lr=0.25), mixed(x / 2))
    close(tk.consensus(x), (x.mean(0), (x - x.mean(0)).square().sum()))
    close(tk.consensus(x, torch.tensor([0, 0, 1]))[0], torch.stack([x[:2].mean(0), x[2]]))
    expected = mixed(x)
    assert tk.gossip_mix(x, MIXING, out=x) is x
    close(x, expected)


def test_derivatives_have_the_shape_of_x():
    x = torch.randn(3, 2, 2, dtype=torch.float64, requires_grad=True)
    assert torch.autograd.gradcheck(lambda x: tk.gossip_mix(x, MIXING), x)


def test_stacked_modules_train_like_torch_s_optimiser():
    torch.manual_seed(0)
    modules = [nn.Sequential(nn.Conv1d(2, 3, 2), nn.PReLU()).double() for _ in range(3)]
    data = torch.randn(3, 4, 2, 5, dtype=torch.float64)
    stacked, _ = torch.func.stack_module_state(modules)
    twin = copy.deepcopy(stacked)
    optimizer = torch.optim.SGD(twin.values(), lr=0.1, momentum=0.9)
    momenta = {name: torch.zeros_like(value) for name, value in stacked.items()}

    def loss(parameters, batch):
        return torch.func.functional_call(modules[0], parameters, batch).square().mean()

    for _ in range(3):
        for name, grad in torch.vmap(torch.func.grad(loss))(stacked, data).items():
            x, step = stacked[name], {"lr": 0.1, "momentum": momenta[name], "beta": 0.9}
            tk.sgd_mix(x, grad.contiguous(), MIXING, out=x, **step)
        optimizer.zero_grad()
        torch.vmap(loss)(twin, data).sum().backward()
        optimizer.step()
        for value in twin.values():
            value.data = mixed(value.data)
    torch.testing.assert_close(stacked, twin)


X = torch.ones(3, 4, 5)
MODULES = [nn.Linear(2, 2) for _ in range(3)]
REFUSED = {
    "the rows of out must have the shape (4, 5) of those of x": (X, torch.ones(3, 5, 4)),
    "x must be contiguous, got strides (20, 1, 5): use x.contiguous()": (X.mT, None),
    "call the op on each of x.values()": ({"weight": X}, None),
    "use torch.stack(x) if it has a tensor for each node": (list(X), None),
    "tk.GossipSGD(x, mixing, lr)": (nn.ModuleList(MODULES), None),
    "torch.stack([node[key] for node in x])": ([m.state_dict() for m in MODULES], None),
}


@pytest.mark.parametrize("message", REFUSED)
def test_other_forms_get_advice(message):
    x, out = REFUSED[message]
    with pytest.raises(ValueError, match=re.escape(message)):
        tk.gossip_mix(x, MIXING, out)


def test_the_momentum_of_torch_s_optimiser_is_called_beta():
    with pytest.raises(ValueError, match=r"pass beta=0\.9"):
        tk.sgd_mix(X, X, MIXING, lr=0.1, momentum=0.9)
