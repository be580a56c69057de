"""Each algorithm of a convolution against float64, on random shapes, and the choice among them."""

import random

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from teleport_bench import native
from teleport_bench.native import convolutions, network, plan
from teleport_bench.native.graph import Operation, Prediction, Program, Window
from teleport_bench.native.module_graph import trace

pytestmark = pytest.mark.skipif(not native.available(), reason="no C++ compiler on this machine")

ALGORITHMS = (convolutions.DIRECT, convolutions.UNFOLDED, *convolutions.WINOGRAD)


@pytest.fixture
def forced(monkeypatch):
    """Return a function that makes every convolution take an algorithm, if it can."""

    def force(name):
        def algorithm_of(operation):
            return name if name in convolutions.times_of(operation, 1) else convolutions.UNFOLDED

        monkeypatch.setattr(convolutions, "algorithm_of", algorithm_of)
        network._network_of.cache_clear()

    yield force
    network._network_of.cache_clear()


def random_layer(rng, algorithm, channels, filters):
    if algorithm == convolutions.UNFOLDED:
        kernel, stride, padding = (
            [rng.randint(*ends) for _ in "hw"] for ends in ((1, 4), (1, 3), (0, 4))
        )
    elif algorithm == convolutions.DIRECT:
        size = rng.randint(2, 6)
        kernel, stride, padding = (size, size), 1, rng.randrange(size)
    else:
        size = convolutions.WINOGRAD[algorithm][1]
        kernel, stride, padding = (size, size), 1, (rng.randint(0, size), rng.randint(0, 2))
    return nn.Conv2d(channels, filters, kernel, stride, padding, bias=rng.random() < 0.7)


def in_cpp(module, inputs, targets, x):
    """Return the outputs and the gradients of the models x, which all get the same batch."""
    traced = trace(module, F.mse_loss, inputs[[0, -1]], targets[[0, -1]])
    assert isinstance(traced.outputs, Prediction)
    program = Program(traced.loss, traced.loss, traced.outputs)
    cpp = native.NativeNetwork(
        program, inputs.shape[1:], len(inputs), torch.ones(()), torch.zeros(())
    )
    samples = cpp.images(inputs, targets)
    ids = torch.arange(len(inputs), dtype=torch.int32)[None]
    return cpp.outputs(x, samples), cpp.gradients(x, ids, samples)


def check(layer, shape, batch):
    """Compare the outputs, and the gradients of the layer and of one before it, with float64."""
    check_module(nn.Sequential(nn.Linear(shape[2], shape[2]), layer), torch.randn(batch, *shape))


def check_module(module, inputs):
    targets = torch.randn_like(module(inputs))
    x = nn.utils.parameters_to_vector(module.parameters()).detach()[None]
    outputs, gradient = in_cpp(module, inputs, targets, x)
    exact = module.double()(inputs.double())
    parameters = list(module.parameters())
    expected = exact, *torch.autograd.grad(F.mse_loss(exact, targets.double()), parameters)
    actual = outputs[0], *gradient[0].split([each.numel() for each in parameters])
    for ours, right in zip(actual, expected, strict=True):
        error = (ours.flatten() - right.flatten()).abs().max()
        assert error <= 3e-5 * right.abs().max() + 1e-7, (module, inputs.shape)


@pytest.mark.parametrize("algorithm", ALGORITHMS)
@pytest.mark.parametrize(
    "seeds", [range(12), pytest.param(range(12, 150), marks=pytest.mark.slow)], ids=str
)
def test_random_shapes_agree_with_float64(algorithm, seeds, forced):
    forced(algorithm)
    for seed in seeds:
        rng = random.Random(seed)
        torch.manual_seed(seed)
        channels, filters = (rng.choice((1, 3, 8, 17, 33, 70)) for _ in range(2))
        layer = random_layer(rng, algorithm, channels, filters)
        sides = zip(layer.kernel_size, layer.padding, strict=True)
        height, width = (max(1, size - 2 * padding) + rng.randrange(9) for size, padding in sides)
        check(layer, (channels, height, width), rng.choice((1, 7, 16, 35, 70)))


@pytest.fixture
def pooled_at_any_size(monkeypatch):
    monkeypatch.setattr(convolutions, "SMALLEST_POOLED", 0)
    yield
    plan.plan_of.cache_clear()
    network._network_of.cache_clear()


def is_pooled(module, inputs):
    graph = trace(module, F.mse_loss, inputs[[0, -1]], module(inputs[[0, -1]]).detach()).loss
    steps = plan.plan_of(graph, backward=True).forward
    return any(step.operation.kind == "pooled_convolution" for step in steps)


@pytest.mark.parametrize(("shape", "gains"), [((3, 32, 32), True), ((1, 28, 28), False)])
def test_the_first_stage_of_lenet_is_one_step_where_that_gains(shape, gains):
    module = nn.Sequential(nn.Conv2d(shape[0], 6, 5), nn.ReLU(), nn.MaxPool2d(2))
    assert is_pooled(module, torch.zeros(2, *shape)) == gains


@pytest.mark.parametrize("seed", range(40))
@pytest.mark.usefixtures("pooled_at_any_size")
def test_a_first_convolution_with_its_pooling_agrees_with_float64(seed):
    rng = random.Random(seed)
    torch.manual_seed(seed)
    channels, filters, size = rng.randint(1, 3), rng.choice((1, 6, 8, 17, 32)), rng.choice((3, 5))
    layer = nn.Conv2d(channels, filters, size, 1, rng.randrange(size), bias=rng.random() < 0.7)
    side, stride = rng.randint(2, 3), rng.randint(2, 3)
    relu = [nn.ReLU()] if side == stride and rng.random() < 0.5 else []
    module = nn.Sequential(layer, *relu, nn.MaxPool2d(side, stride))
    # Small integers give exact outputs, and many equal maxima, of which the first must be taken.
    for parameter in module.parameters():
        parameter.data = torch.randint_like(parameter, -2, 3)
    shape = rng.choice((1, 7, 16, 35, 70)), channels, rng.randint(7, 20), rng.randint(7, 20)
    inputs = torch.randint(-1, 2, shape).float()
    assert is_pooled(module, inputs)
    check_module(module, inputs)


@pytest.mark.usefixtures("pooled_at_any_size")
def test_a_pooled_convolution_adds_to_the_gradient_of_its_later_use():
    torch.manual_seed(0)
    layer, inputs = nn.Conv2d(4, 4, 3), torch.randn(9, 4, 14, 14)
    module = nn.Sequential(layer, nn.MaxPool2d(2), layer, nn.MaxPool2d(2))
    assert is_pooled(module, inputs)
    check_module(module, inputs)


@pytest.mark.parametrize(
    ("channels", "size", "pooling"),
    [
        (4, 5, nn.MaxPool2d(2)),
        (3, 4, nn.MaxPool2d(2)),
        (3, 3, nn.MaxPool2d(4)),
        (3, 3, nn.MaxPool2d((2, 3))),
        (3, 3, nn.MaxPool2d(2, 3, padding=1)),
        (3, 3, nn.MaxPool2d(2, ceil_mode=True)),
    ],
)
@pytest.mark.usefixtures("pooled_at_any_size")
def test_other_convolutions_and_poolings_stay_apart(channels, size, pooling):
    torch.manual_seed(0)
    module = nn.Sequential(nn.Conv2d(channels, 6, size), pooling)
    inputs = torch.randn(5, channels, 13, 13)
    assert not is_pooled(module, inputs)
    check_module(module, inputs)


@pytest.mark.parametrize("side", [2, 9])
def test_weights_that_are_too_large_for_the_cache_agree_with_float64(side):
    torch.manual_seed(0)
    check(nn.Conv2d(200, 170, 3, padding=1), (200, side, side), 27)


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_bits_depend_on_neither_the_other_models_nor_the_threads(algorithm, forced):
    forced(algorithm)
    torch.manual_seed(0)
    module = nn.Sequential(nn.Conv2d(9, 40, 3), nn.Tanh(), nn.Conv2d(40, 5, 5))
    inputs, targets = torch.randn(37, 9, 9, 8), torch.randn(37, 5, 3, 2)
    x = 0.1 * torch.randn(5, sum(each.numel() for each in module.parameters()))
    x[0] = torch.nan  # what it leaves in the scratch memory must not reach the next model
    threads = torch.get_num_threads()
    try:
        torch.set_num_threads(1)
        alone = in_cpp(module, inputs, targets, x[1:2])
        torch.set_num_threads(2)
        together = in_cpp(module, inputs, targets, x)
    finally:
        torch.set_num_threads(threads)
    for of_one, of_all in zip(alone, together, strict=True):
        assert torch.equal(of_one[0], of_all[1])


@pytest.mark.parametrize(
    ("channels", "filters", "side", "window", "fastest"),
    [  # as they were measured
        (3, 16, 32, Window(3, 1, 1), convolutions.DIRECT),
        (1, 6, 28, Window(5, 1, 0), convolutions.DIRECT),
        (3, 6, 32, Window(5, 1, 0), convolutions.DIRECT),
        (3, 32, 32, Window(5, 1, 2), convolutions.DIRECT),
        (6, 16, 12, Window(5, 1, 0), "winograd_4_5"),
        (16, 16, 32, Window(3, 1, 1), "winograd_4_3"),
        (512, 512, 2, Window(3, 1, 1), "winograd_2_3"),
        (16, 32, 32, Window(3, 2, 1), convolutions.UNFOLDED),
        (64, 64, 16, Window(1, 1, 0), convolutions.UNFOLDED),
    ],
)
def test_the_shape_chooses_the_fastest_algorithm(channels, filters, side, window, fastest):
    out = (side + 2 * window.padding - window.size) // window.stride + 1
    layer = Operation("convolution", (0,), (channels, side, side), (filters, out, out), *window)
    assert convolutions.algorithm_of(layer) == fastest
