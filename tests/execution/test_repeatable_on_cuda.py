"""By default, runs on a CUDA device have the same bits each time, also with cuDNN and attention."""

import os

import pytest
import torch
from torch import nn

import teleport_bench as tb

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.skipif(not torch.cuda.is_available(), reason="no CUDA device"),
]

SMALL = os.environ.get("TEST_SCALE") == "small"
_generator = torch.Generator().manual_seed(0)
IMAGES = torch.randint(256, (256, 3, 32, 32), generator=_generator, dtype=torch.uint8)
TOKENS = torch.randint(50, (256, 33), generator=_generator)
LABELS = torch.arange(256) % 4


def built_in(model):
    samples = IMAGES.numpy(), LABELS.numpy()
    data = tb.from_module(lambda: nn.Linear(1, 1), train=samples, test=samples)["data"]
    return {"name": "classification", "model": model, "data": data, "augment": "crop_flip"}


def convolutional(pool, width):
    layers = nn.Conv2d(3, 8, 3), nn.BatchNorm2d(8), nn.ReLU(), pool, nn.Flatten(), nn.Dropout()
    samples = IMAGES / 255, LABELS
    return tb.from_module(nn.Sequential(*layers, nn.Linear(8 * width**2, 4)), samples, samples)


def transformer():
    layer = nn.TransformerEncoderLayer(32, 4, 64, batch_first=True)
    module = nn.Sequential(nn.Embedding(50, 32), layer, nn.Linear(32, 50))
    return tb.from_module(module, TOKENS, TOKENS, loss="next_token")


PROBLEMS = {
    "lenet": lambda: built_in("lenet"),
    "resnet20": lambda: built_in("resnet20"),
    "resnet20 with BatchNorm": lambda: built_in({"name": "resnet20", "norm": "batch"}),
    "vgg11": lambda: built_in("vgg11"),
    "max pooling": lambda: convolutional(nn.MaxPool2d(3, 2), 14),
    "global average": lambda: convolutional(nn.AdaptiveAvgPool2d(1), 1),
    "transformer": transformer,
}


@pytest.mark.parametrize("name", ["global average"] if SMALL else PROBLEMS)
def test_two_runs_have_the_same_curves(name):
    spec = tb.RunSpec(
        algorithm="teleportation",
        nodes=8,
        active=4,
        problem=PROBLEMS[name](),
        lr=0.01,
        momentum=0.9,
        rounds=2 if SMALL else 40,
    )
    first, second = (tb.run(spec, "cuda") for _ in range(2))
    assert first.status == "finished", first.error
    assert first.curves == second.curves
