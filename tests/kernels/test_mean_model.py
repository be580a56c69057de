"""The mean of modules is a whole model, which predicts as they do."""

import copy

import pytest
import torch
import torch.nn.functional as F
from sklearn.datasets import load_digits
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

import teleport_kernels as tk


def owner_and_modules(kind, model, k=3):
    if kind == "nodes":
        nodes = tk.Nodes(model, 8, "ring", active=k)
        return nodes, list(nodes.models)
    models = [copy.deepcopy(model) for _ in range(k if kind == "rows" else 8)]
    if kind == "rows":
        return tk.as_rows(models), models
    optimizer = tk.GossipSGD(models, "ring", lr=0.1, active=k)
    return optimizer, [models[node] for node in optimizer.active]


def network():
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 4))
    model[2].weight = model[0].weight
    model[2].bias.requires_grad_(False)
    model.register_buffer("mask", torch.tensor([0, -torch.inf]))
    return model


WRAPPERS = {
    "plain": lambda model: model,
    "compiled": lambda model: torch.compile(model, backend="eager"),
    "compiled layer": lambda model: (
        model.set_submodule("1", torch.compile(model[1], backend="eager")) or model
    ),
    "checkpointed layer": lambda model: (
        model.set_submodule("0", checkpoint_wrapper(model[0])) or model
    ),
    "parallel": nn.DataParallel,
}


@pytest.mark.parametrize("kind", ["nodes", "optimiser", "rows"])
@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.filterwarnings("ignore:The .grad attribute")  # torch.compile reads it
def test_the_mean_has_all_parameters_and_buffers(kind, wrapper):
    torch.manual_seed(0)
    owner, modules = owner_and_modules(kind, WRAPPERS[wrapper](network()))
    for module in modules:
        module(torch.randn(8, 4)).square().sum().backward()
        torch.optim.SGD(module.parameters(), lr=0.1).step()
    by_key = zip(*(module.state_dict().values() for module in modules), strict=True)
    expected = [torch.stack(each).double().mean(0).to(each[0].dtype) for each in by_key]
    plain, mean = network(), owner.mean_model()
    plain.load_state_dict(mean.state_dict())
    torch.testing.assert_close(list(plain.state_dict().values()), expected)
    assert type(mean) is nn.Sequential
    assert mean[2].weight is mean[0].weight
    modules[0].load_state_dict(owner.consensus()[0])
    torch.testing.assert_close(list(modules[0].state_dict().values()), expected)


@pytest.mark.parametrize("norm", [nn.utils.spectral_norm, nn.utils.parametrizations.spectral_norm])
def test_the_mean_has_a_spectral_norm_of_one_whatever_the_signs_of_its_vectors(norm):
    torch.manual_seed(0)
    nodes = tk.Nodes(norm(nn.Linear(6, 5, bias=False)), 4, "ring")
    for sign, module in zip([1, -1, 1, -1], nodes.models, strict=True):
        next(module.parameters()).data.add_(torch.randn(5, 6), alpha=0.02)
        for _ in range(50):
            module(torch.eye(6))
        for vector in module.buffers():
            vector.mul_(sign)
    weight = nodes.mean_model().eval()(torch.eye(6))
    assert torch.linalg.matrix_norm(weight, 2).item() == pytest.approx(1, abs=1e-3)


@pytest.mark.parametrize("active", [None, 5], ids=["dsgd", "teleportation"])
def test_averaged_statistics_are_as_good_as_recomputed_ones_on_unequal_data(active):
    torch.manual_seed(0)
    images, labels = map(torch.tensor, load_digits(return_X_y=True))
    images = images.float().view(-1, 1, 8, 8) / 16
    train, test = torch.randperm(len(labels)).split(1500)
    shares = torch.distributions.Dirichlet(torch.full((10,), 0.3)).sample((16,))[:, labels[train]]
    blocks = (each for c in (1, 8) for each in (nn.Conv2d(c, 8, 3), nn.BatchNorm2d(8), nn.ReLU()))
    nodes = tk.Nodes(
        nn.Sequential(*blocks, nn.Flatten(), nn.Linear(128, 10)), 16, "base-2", active=active
    )
    optimizer = nodes.optimizer(torch.optim.SGD, lr=0.05, momentum=0.9)
    for _ in range(100):
        batches = train[shares[list(nodes.active)].multinomial(16)]
        optimizer.zero_grad()
        nodes.backward(F.cross_entropy, images[batches], labels[batches])
        optimizer.step()

    def accuracy(module):
        return (module.eval()(images[test]).argmax(1) == labels[test]).float().mean()

    mean = nodes.mean_model()
    averaged = accuracy(mean)
    torch.optim.swa_utils.update_bn([images[train]], mean)
    assert averaged > max(0.9, accuracy(mean) - 0.02)
