"""The rivals that train all nodes at once take the steps of a loop over torch modules."""

import pytest
import torch
from torch import nn


def cases(field):
    def lenet():
        features = [*field.stages(3, 4, kernel=3), nn.GroupNorm(2, 4)]
        return field.Classifier(features, 36, 7, 5)

    config = field.GPTConfig(context=6, vocabulary=5, layers=2, heads=2, width=8)
    images = {"shape": (3, 8, 8), "classes": 5, "batch_size": 6, "nodes": 3}
    return {
        "mlp": field.FieldCase(lambda: field.Classifier([], 192, 9, 7, 5), **images),
        "lenet": field.FieldCase(lenet, **images),
        "resnet": field.FieldCase(lambda: field.resnet(4, 4, 8), **images),
        "gpt": field.FieldCase(lambda: field.CharacterGPT(config), (6,), 5, 4, 5, "next_token", 3),
    }


@pytest.mark.parametrize("name", ["mlp", "lenet", "resnet", "gpt"])
def test_three_rounds_equal_those_of_a_loop(load, name):
    case = cases(load("modules_of_the_field"))[name]
    arguments = case.spec().varied(lr=0.05), case.make, torch.device("cpu")
    rivals = load("batched_rivals")
    rival = (rivals.BatchedGPT if name == "gpt" else rivals.BatchedClassifier)(*arguments)
    loop = load("module_rivals").Loop(*arguments)
    expected = loop.advance(3)[1]
    assert (rival.advance(3)[1] - expected).norm() < 1e-4 * (expected - loop.start).norm()
