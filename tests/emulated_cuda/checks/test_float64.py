"""Models keep all digits of float64 on the device."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import nn

import teleport_bench as tb
from emulated_cuda.checks.comparison import assert_like_the_cpu
from emulated_cuda.checks.test_modules import IMAGES, LABELS, VECTORS, cnn, run_of

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.filterwarnings("ignore:PyTorch was compiled without cuDNN"),
]

FLOAT64 = {"precision": "float64"}


def assert_all_digits_agree(spec: tb.RunSpec, engine: str) -> None:
    (record,) = assert_like_the_cpu(spec, engine=engine, keep="rows")
    expected = tb.run(spec, "cpu", keep="rows")
    np.testing.assert_allclose(record.curves["train_loss"], expected.curves["train_loss"], 1e-13)
    for state, on_the_cpu in zip(record.models, expected.models, strict=True):
        assert state["0.weight"].dtype == torch.float64
        torch.testing.assert_close(state, on_the_cpu, rtol=0, atol=1e-13)


def test_built_in_layers_are_replayed() -> None:
    module = nn.Sequential(nn.Conv2d(2, 4, 3), nn.ReLU(), nn.Flatten(), nn.Linear(64, 3))
    settings = FLOAT64 | {"rounds": 14, "eval_every": 7}
    assert_all_digits_agree(run_of(module, IMAGES, LABELS, run=settings), "graph")


def test_batch_norm_of_a_module_on_the_gpu() -> None:
    module = cnn(nn.BatchNorm2d(4)).cuda()
    assert_all_digits_agree(run_of(module, IMAGES, LABELS, run=FLOAT64), "torch")
    assert module[0].weight.dtype == torch.float32


def test_dropout_and_class_weights_on_the_cpu() -> None:
    module = nn.Sequential(nn.Linear(8, 8), nn.Dropout(0.2), nn.Linear(8, 3))
    loss = nn.CrossEntropyLoss(torch.tensor([1.0, 2.0, 3.0]))
    assert_all_digits_agree(run_of(module, VECTORS, LABELS, run=FLOAT64, loss=loss), "torch")
