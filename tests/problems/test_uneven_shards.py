"""Shards of several sizes: the samples that nodes draw, and their common objective."""

from collections import Counter

import numpy as np
import pytest
import torch
from watched import first_round

import teleport_bench as tb
from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import DATA, PROBLEMS
from teleport_bench.core.seeds import BLOCK
from teleport_bench.data.partition import NONE, node_weights, shard_sizes
from teleport_bench.engine.fleet import Fleet
from teleport_bench.problems.base import Member
from teleport_bench.problems.samplers import Replacement, Shuffle

SHARDS = np.array([[0, 1, 2, 3, 4], [5, NONE, NONE, NONE, NONE], [6, 7, NONE, NONE, NONE]])
HOLDERS = np.tile([0, 1, 2], (2 * BLOCK, 1))
PARTITION = {"name": "by_size", "shares": [1, 1, 4]}
CHOICE = {"name": "classification", "model": "logistic", "data": "digits", "partition": PARTITION}


def test_a_node_draws_each_of_its_samples_equally_often():
    ids = np.concatenate([Replacement(SHARDS, 0, 50).block(b, HOLDERS) for b in range(5)])
    for node, shard in enumerate(SHARDS):
        counts = Counter(ids[:, node].ravel().tolist())
        assert counts.keys() == set(shard[shard != NONE].tolist())
        expected = ids[:, node].size / len(counts)
        assert max(abs(c - expected) for c in counts.values()) < 6 * expected**0.5


@pytest.mark.parametrize("batch", [1, 3, 7])
def test_a_node_goes_through_its_samples_in_epochs_of_their_number(batch):
    ids = Shuffle(SHARDS, 0, batch).block(0, HOLDERS)
    for node, shard in enumerate(SHARDS):
        own = shard[shard != NONE]
        drawn = ids[:, node].ravel()
        epochs = drawn[: len(drawn) // len(own) * len(own)].reshape(-1, len(own))
        assert (np.sort(epochs, axis=1) == own).all()


def test_weighted_gradients_average_to_the_gradient_on_all_samples():
    problem = PROBLEMS.build(PROBLEMS.resolve(CHOICE))
    fleet = problem.fleet([Member(0, 5, 5), Member(1, 5, 5)], torch.device("cpu"))
    x = torch.randn(1, problem.n_params, generator=torch.manual_seed(0))

    def gradient(ids):
        samples = fleet.sets.take("train", torch.from_numpy(ids)[None])
        return problem.network.gradients(x, *samples)

    shards = problem.shards(1, 5)
    own = [gradient(shard[shard != NONE]) for shard in shards]
    node = torch.arange(5, 10)  # those of the second world
    mean = fleet.weighted(torch.cat(own), node).mean(0)
    torch.testing.assert_close(mean, gradient(np.arange(len(problem.dataset.train)))[0])


def test_weights_scale_the_steps_of_an_optimiser_that_divides_by_the_size_of_gradients():
    spec = tb.RunSpec(
        algorithm="dsgd", nodes=5, problem=CHOICE, lr=0.01, rounds=1, optimizer="adamw"
    )
    fleet = Fleet([spec])
    r, x = first_round(fleet), fleet.start()["x"]

    def step(gradients):
        return (x - r.sgd_step(x, gradients, torch.zeros(5, 2 * x.shape[1] + 1))).abs().amax(1)

    own = r.gradient(x)
    weights = node_weights(spec.problem["partition"], fleet.problem.problem.shards(0, 5))
    torch.testing.assert_close(step(own), 0.01 * torch.from_numpy(weights), rtol=1e-3, atol=1e-6)
    mixed = step(r.mix(own))  # whose weights are in the mean already
    torch.testing.assert_close(mixed, torch.full((5,), 0.01), rtol=1e-3, atol=1e-6)


def test_a_record_has_the_sizes_of_the_shards():
    spec = tb.RunSpec(algorithm="dsgd", nodes=5, problem=CHOICE, lr=0.05, rounds=40)
    alone = tb.run(spec)
    others = [spec.model_copy(update={"seed": 1})]
    both = tb.run_fleet([*others, spec])[1]
    assert (
        alone.problem["shard_sizes"]
        == shard_sizes(PROBLEMS.build(spec.problem).shards(0, 5)).tolist()
    )
    assert alone.curves["train_loss"][-1] < 0.5 * alone.curves["train_loss"][0]
    assert both.curves["train_loss"] == pytest.approx(alone.curves["train_loss"], rel=1e-5)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (
            {"model": "lenet", "data": "rows"},
            r"'lenet' does not accept the inputs of rows, of shape",
        ),
        ({"data": "rows", "partition": {"name": "by_column", "column": "x"}}, "has none"),
        ({"partition": {"name": "by_class", "pieces": 10**6}}, r"into 1000000 pieces"),
    ],
)
def test_options_that_do_not_fit_the_data_are_refused_before_anything_runs(change, message):
    DATA.register("rows")(lambda: (np.eye(40), np.arange(40) % 2))
    with pytest.raises(UserError, match=message):
        tb.run(tb.RunSpec(algorithm="dsgd", nodes=4, lr=0.1, rounds=5, problem=CHOICE | change))
