"""The estimate of --dry-run, against times that suites/bench/studies/estimates.py has measured."""

import pytest

import teleport_bench as tb
from teleport_bench.execution.duration import PRODUCT_SECONDS, core_seconds
from teleport_bench.models import classifiers
from teleport_bench.native.chain import program_of
from teleport_bench.native.cost import time_of


def milliseconds(batch_size=16, **settings):
    problem = {"name": "classification", "data": "digits", "model": "mlp", "batch_size": batch_size}
    defaults = {"algorithm": "dsgd", "nodes": 8, "lr": 0.1, "rounds": 1000, "eval_every": 1000}
    return core_seconds([tb.RunSpec(problem=problem, **defaults | settings)], compiled=True)


@pytest.mark.parametrize(
    ("algorithm", "measured"), [("dsgd", 0.081), ("demo", 0.37), ("streaming_diloco", 2.1)]
)
def test_a_round_is_estimated_within_a_factor_of_two(algorithm, measured):
    assert measured / 2 < milliseconds(algorithm=algorithm) < 2 * measured


@pytest.mark.parametrize(
    ("model", "measured"), [("vgg11", 131), ("resnet20", 55.6), ("lenet", 1.3)]
)
def test_so_are_the_gradients_in_the_table_of_convolutions(model, measured):
    graph = program_of(getattr(classifiers, model)((3, 32, 32), 10), (3, 32, 32)).training
    assert measured / 2 < 1e3 * PRODUCT_SECONDS * time_of(graph, 32) < 2 * measured


def test_empty_lanes_and_optimisers_take_time():
    assert milliseconds(2) == milliseconds(8) < milliseconds(9)
    assert milliseconds() < milliseconds(optimizer="adamw") < milliseconds(optimizer="muon") / 5
