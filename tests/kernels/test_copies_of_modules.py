"""Each module of `Nodes` uses its own parts, however the user's functions refer to them."""

import pytest
import torch
from plain_gossip import Twins, mlp
from torch import nn

import teleport_kernels as tk


def by_closure():
    model = mlp()
    model.register_forward_hook(lambda _, __, output: output * model[4].bias)
    return model


def by_default():
    model = mlp()
    model.register_forward_hook(lambda _, __, output, *, head=model[4]: output * head.bias)
    return model


def by_another_function():
    model = mlp()

    def scale():
        return model[4].bias

    model[4].register_forward_hook(lambda _, __, output: output * scale())
    return model


def by_bound_method():
    model = mlp()
    layer = model[2].forward
    model[3].register_forward_hook(lambda _, __, output: layer(output))
    return model


SCRIPT = """
def scale():
    return sum(factor * model[i].bias for i in [4])

def hook(layer, inputs, output):
    return output * scale()

model.register_forward_hook(hook)
"""


def script_variables():
    variables = {"__name__": "__main__", "model": mlp(), "factor": 2}
    exec(SCRIPT, variables)
    return variables


def by_global_variable():
    return script_variables()["model"]


def by_parameter():
    model = mlp()
    bias = model[4].bias
    model.register_forward_hook(lambda _, __, output: output * bias)
    return model


def by_list():
    model = mlp()
    model.kept = [model[4].bias]
    model.register_forward_hook(lambda module, _, output: output * module.kept[0])
    return model


def with_a_gradient_hook():
    model = mlp()
    model[0].weight.register_hook(lambda gradient: gradient + model[0].weight.detach())
    return model


OF_LAYERS = [by_closure, by_default, by_another_function, by_bound_method, by_global_variable]
OF_PARAMETERS = [by_parameter, by_list, with_a_gradient_hook]


def twins_of(make):
    """Return twins whose plain modules are each built anew, and so are no copies."""
    twins = Twins(make=make)
    twins.theirs = [make().double() for _ in twins.theirs]
    for module in twins.theirs:
        module.load_state_dict(twins.model.state_dict())
    twins.plain = [torch.optim.SGD(each.parameters(), **twins.options) for each in twins.theirs]
    return twins


@pytest.mark.parametrize(
    ("make", "batched"),
    [*((make, False) for make in OF_LAYERS + OF_PARAMETERS), *((make, True) for make in OF_LAYERS)],
)
def test_copies_train_as_modules_that_were_built_anew(make, batched):
    twins = twins_of(make).train(4, batched)
    twins.assert_equal()
    assert all(p.grad is None for p in twins.model.parameters())
    mean, plain, x = twins.nodes.mean_model(), make().double(), torch.randn(3, 4).double()
    plain.load_state_dict(mean.state_dict())
    assert torch.equal(mean(x), plain(x))


@pytest.mark.parametrize("make", OF_PARAMETERS)
def test_a_batched_pass_refuses_what_only_the_loop_can_do(make):
    twins = twins_of(make)
    with pytest.raises(ValueError, match=r"use the loop"):
        twins.backward(batched=True)
    assert all(p.grad is None for p in twins.nodes.parameters())


def test_a_copy_sees_later_values_of_other_global_variables():
    variables = script_variables()
    module, x = tk.Nodes(variables["model"], 3, "ring").models[2], torch.randn(3, 4)
    before = module(x)
    variables["factor"] = 4
    assert torch.equal(module(x), 2 * before)


def test_a_function_that_refers_to_no_part_is_not_copied():
    model = nn.Linear(2, 2)
    model.activation = nn.functional.silu
    assert tk.Nodes(model, 3, "ring").models[2].activation is nn.functional.silu
