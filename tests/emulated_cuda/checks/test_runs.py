"""Every algorithm, setting and built-in model has the CPU's curves on the device."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch

import teleport_bench as tb
from emulated_cuda.checks.comparison import assert_like_the_cpu, small_run
from teleport_bench.core.seeds import BLOCK

pytestmark = pytest.mark.gpu

DIGITS = {"name": "classification", "model": "logistic", "data": "digits", "batch_size": 4}
SHORT = {"nodes": 2, "rounds": 5, "eval_every": 5}


def test_graphs_are_replayed_with_the_random_choices_of_a_second_block() -> None:
    assert_like_the_cpu(small_run("teleportation", rounds=BLOCK + 6, eval_every=35))


@pytest.mark.parametrize("algorithm", tb.ALGORITHMS.names())
def test_algorithm(algorithm: str) -> None:
    assert_like_the_cpu(small_run(algorithm), engine=None)


def test_algorithms_with_options_that_change_their_messages() -> None:
    assert_like_the_cpu(small_run({"name": "scaffold", "sampled": 3}))
    assert_like_the_cpu(small_run({"name": "relaysgd", "trees": 2}, topology="double_binary_trees"))
    gossiped = {"name": "dsgd", "gossip_momentum": True}
    assert_like_the_cpu(small_run(gossiped, momentum=0.9, topology="one_peer_ring"))


@pytest.mark.parametrize(
    "settings",
    [
        {"algorithm": {"name": "demo", "chunk": 8, "keep": 4}},
        {"algorithm": {"name": "streaming_diloco", "delay": 1, "local_share": 0.5}},
        {"algorithm": {"name": "d_cliques", "clique_size": 2}},
        {"optimizer": {"name": "muon", "hidden_only": False}},
    ],
    ids=str,
)
def test_methods_that_use_layers_parts_or_labels(settings: dict[str, Any]) -> None:
    assert_like_the_cpu(small_run(problem=DIGITS, nodes=4, lr=0.01, **settings), engine=None)


REPLAYED: dict[str, dict[str, Any]] = {
    "nesterov": {"momentum": 0.9, "nesterov": True, "weight_decay": 0.01},
    "adamw": {"optimizer": "adamw"},
    "accumulate": {"accumulate": 3, "clip": 0.5},
    "clip": {"clip": 0.5},
    "cosine": {"schedule": "cosine"},
    "one peer": {"topology": "one_peer_exponential"},
    "random pairs": {"topology": "random_pairs"},
    "complete": {"topology": "complete"},
    "lost messages": {"message_loss": 0.3},
    "absent nodes": {"away": {"share": 0.2, "spell": 4}},
    "target": {"stop": {"metric": "objective_gap", "value": 1e-9, "window": 2}},
    "storage": {"storage": "nodes"},
}
NOT_REPLAYED: dict[str, dict[str, Any]] = {
    "noise": {"noise": 0.01},
    "median": {"byzantine": {"share": 0.2}, "mixing": "median"},
    "clipped gossip": {"mixing": "clipped_gossip"},
}


@pytest.mark.parametrize("name", REPLAYED | NOT_REPLAYED)
def test_setting(name: str) -> None:
    spec = small_run("teleportation", **(REPLAYED | NOT_REPLAYED)[name])
    assert_like_the_cpu(spec, engine="graph" if name in REPLAYED else "torch")


@pytest.mark.parametrize("name", tb.COMPRESSORS.names())
def test_compressor(name: str) -> None:
    assert_like_the_cpu(small_run({"name": "choco_sgd", "compressor": name}))


def test_a_fleet_of_different_runs() -> None:
    specs = [small_run("teleportation", seed=s, active=k) for s in (0, 1) for k in (1, 3)]
    records = assert_like_the_cpu(*specs)
    assert records[0].made.fleet["runs"] == 4


def test_the_second_device() -> None:
    assert_like_the_cpu(small_run(), device="cuda:1")
    assert torch.cuda.current_device() == 0


def test_the_default_device_of_torch_does_not_change_a_run() -> None:
    expected = tb.run(small_run())
    with torch.device("cuda"):
        assert tb.run(small_run()).curves == expected.curves


@pytest.mark.parametrize(
    ("problem", "settings"),
    [
        ({}, {"metrics": ["test_accuracy_worst", "test_accuracy_local", "gradient_norm2"]}),
        ({"augment": "crop_flip", "batches": "shuffle"}, {}),
        ({"partition": {"name": "dirichlet", "alpha": 0.5}}, {}),
        ({}, {"byzantine": {"share": 0.5, "attack": "label_flip"}}),
        ({}, {"precision": "tf32"}),
        ({}, {"precision": "bf16"}),
    ],
    ids=str,
)
def test_classification(problem: dict[str, Any], settings: dict[str, Any]) -> None:
    assert_like_the_cpu(small_run(problem=DIGITS | problem, **SHORT, **settings), keep="rows")


@pytest.mark.parametrize(
    "model", ["mlp", "lenet", "resnet20", {"name": "vgg11", "width": 8}], ids=str
)
def test_model_of_images(model: Any) -> None:
    images = np.random.default_rng(0).integers(256, size=(8, 3, 32, 32), dtype=np.uint8)
    samples = images, np.arange(8) % 4
    data = tb.from_module(lambda: torch.nn.Linear(1, 1), train=samples, test=samples)["data"]
    problem = DIGITS | {"model": model, "data": data, "batch_size": 2}
    assert_like_the_cpu(small_run(problem=problem, lr=0.002, **SHORT), keep="mean")


@pytest.mark.parametrize(
    "algorithm", ["ad_psgd_async", {"name": "swift", "local_steps": 2}], ids=str
)
def test_asynchronous_methods_on_unequal_machines(algorithm: Any) -> None:
    network = {"latency": 0.3, "compute": 1, "stragglers": {"share": 0.3, "factor": 2.5}}
    run = small_run(algorithm, problem=DIGITS, nodes=4, momentum=0.5, network=network)
    assert_like_the_cpu(run, engine="torch")
