"""Classification: each row's own gradient, batches from the holder's shard, honest metrics.

Statistical tests draw from fixed seeds; the probability that a right implementation fails them for
seeds drawn at random is below 1e-9 each, by the bound next to the tolerance.
"""

import json
import math
from collections import Counter

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import ValidationError
from torch.nn import functional as F

import teleport_bench as tb
from teleport_bench import RunSpec, native
from teleport_bench.conditions.active_nodes import draw_holders
from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import PROBLEMS
from teleport_bench.core.seeds import BLOCK
from teleport_bench.data import Dataset, load
from teleport_bench.data.dataset import Split
from teleport_bench.data.partition import partition_samples
from teleport_bench.data.sets import normalisation
from teleport_bench.engine.fleet import Fleet
from teleport_bench.problems import Member, chunks
from teleport_bench.problems.samplers import Replacement, Shuffle

CPU = torch.device("cpu")
ERROR = 1e-9
DIGITS_SHA256 = "ff0aa4f9348e65fdb6981ae3818e76b9cd28f4a5887f68304fc55e3fa64e7516"


def problem_of(model="logistic", data="digits", **options):
    choice = {"name": "classification", "model": model, "data": data, **options}
    return PROBLEMS.build(PROBLEMS.resolve(choice))


def normalised(dataset, images):
    """Return the normalised images in float64, by the definition."""
    mean, std = (torch.from_numpy(v).double()[:, None, None] for v in dataset.mean_std)
    return (torch.from_numpy(images).double() / dataset.scale - mean) / std


def rows_near_the_start(fleet, rows, seed=0):
    rng = np.random.default_rng(seed)  # not a stream of the project's, which may change
    start = torch.from_numpy(fleet.problem.network.init(rng))
    return start + 0.1 * torch.from_numpy(rng.standard_normal((rows, len(start)))).float()


# Gradients


def exact_gradient(problem, row, images, labels, decay=0.0):
    """Return the gradient of one model's regularised mean loss on these images, in float64."""
    x = row[None].double().requires_grad_()
    inputs = normalised(problem.dataset, images)[None]
    logits = problem.network.logits(problem.network.views(x), inputs)[0]
    loss = F.cross_entropy(logits, torch.from_numpy(labels)) + decay / 2 * (x**2).sum()
    return torch.autograd.grad(loss, x)[0][0]


@pytest.mark.parametrize("model", ["logistic", "mlp", "lenet"])
@pytest.mark.parametrize("batch", [1, 3])
def test_the_gradient_of_every_row_is_on_its_own_images(model, batch):
    problem, rows = problem_of(model, "mnist5k"), 3
    fleet, train = problem.fleet([Member(0, 7, rows)], CPU), problem.dataset.train
    x = rows_near_the_start(fleet, rows)
    data = np.random.default_rng(14).integers(len(train), size=(rows, batch), dtype=np.int32)
    before = x.clone()
    found = fleet.gradient(x, torch.arange(rows), torch.from_numpy(data))
    assert torch.equal(x, before)
    assert (found.shape, found.dtype, found.requires_grad) == (x.shape, torch.float32, False)
    for row, ids, gradient in zip(x, data, found, strict=True):
        expected = exact_gradient(problem, row, train.images[ids], train.labels[ids])
        assert (gradient.double() - expected).norm() <= 1e-4 * expected.norm()


def test_initial_parameters_only_depend_on_seed_and_model():
    wide, narrow = (
        problem_of({"name": "mlp", "hidden": [5]}, partition={"name": "dirichlet", "alpha": alpha})
        for alpha in (0.1, 10)
    )
    first = wide.fleet([Member(0, 7, 3)], CPU)
    x = first.initial(4)
    assert x.shape == (wide.n_params,)
    assert torch.equal(narrow.fleet([Member(4, 9, 9), Member(0, 5, 1)], CPU).initial(4), x)
    assert (first.initial(5) != x).any()
    # a stream of its own for each model, so that not even the shared first layer agrees
    other = problem_of({"name": "mlp", "hidden": [5, 5]}).fleet([Member(0, 7, 3)], CPU)
    assert (other.initial(4)[:320] != x[:320]).any()


# Batches with replacement


@settings(deadline=None)
@given(
    n_nodes=st.integers(1, 60),
    batch=st.integers(1, 5),
    seed=st.integers(0, 2**32),
    block=st.integers(0, 1000),
    data=st.data(),
)
def test_replacement_draws_only_from_the_shard_of_the_holder(n_nodes, batch, seed, block, data):
    active = data.draw(st.integers(1, n_nodes))
    problem = problem_of(batch_size=batch, partition={"name": "dirichlet", "alpha": 0.1})
    fleet = problem.fleet([Member(seed, n_nodes, active)], CPU)
    holders = draw_holders("uniform", seed, n_nodes, active, block)
    drawn = fleet.draw(0, block, holders)
    assert drawn.shape == (BLOCK, active, batch)
    shards = problem.shards(seed, n_nodes)
    assert (drawn[..., None] == shards[holders][:, :, None, :]).any(-1).all()
    assert (fleet.draw(0, block, holders) == drawn).all()


def test_replacement_draws_uniformly_and_every_sample_of_a_batch_by_itself():
    n_nodes, shard_size, batch, blocks = 5, 10, 4, 60
    shards = np.arange(n_nodes * shard_size).reshape(n_nodes, shard_size)
    sampler = Replacement(shards, 0, batch)
    holders = np.tile(np.arange(n_nodes), (BLOCK, 1))
    drawn = np.stack([sampler.block(block, holders) for block in range(blocks)])
    counts = np.bincount(drawn.ravel(), minlength=shards.size)
    mean = blocks * BLOCK * batch / shard_size
    # Chernoff: P(|count - mean| >= d mean) <= 2 exp(-d^2 mean / 3) for d < 1, over 50 samples
    d = math.sqrt(3 * math.log(2 * shards.size / ERROR) / mean)
    assert d < 0.25
    assert np.abs(counts - mean).max() <= d * mean
    pairs = {
        "samples of a batch": (drawn[..., ::2], drawn[..., 1::2]),
        "rounds": (drawn[:, ::2], drawn[:, 1::2]),
        "blocks": (drawn[::2], drawn[1::2]),
        "nodes": (drawn[:, :, 0], drawn[:, :, 1] - shard_size),
    }
    for name, (a, b) in pairs.items():
        # two independent draws agree with probability 1/10
        agree, expected = int((a == b).sum()), a.size / shard_size
        d = math.sqrt(3 * math.log(2 * len(pairs) / ERROR) / expected)
        assert abs(agree - expected) <= d * expected, name


# Batches from shuffled epochs


@st.composite
def visits(draw):
    """Draw shards, a batch size that need not divide them, and the active nodes of each round."""
    n_nodes, shard_size = draw(st.integers(1, 6)), draw(st.integers(1, 10))
    batch, active = draw(st.integers(1, shard_size)), draw(st.integers(1, n_nodes))
    rounds, seed = draw(st.integers(1, 40)), draw(st.integers(0, 2**32))
    rng = np.random.default_rng(seed)
    ids = rng.permutation(n_nodes * shard_size + 3)[: n_nodes * shard_size]
    everyone = np.tile(np.arange(n_nodes), (rounds, 1))
    holders = rng.permuted(everyone, axis=1)[:, :active]
    return ids.reshape(n_nodes, shard_size), batch, holders, seed


@settings(deadline=None)
@given(visits(), st.data())
def test_shuffle_draws_every_sample_of_a_node_once_per_epoch(case, data):
    """For any other active nodes, and any division of rounds into blocks: a node draws the same
    samples as if it were the only one."""
    shards, batch, holders, seed = case
    before, sampler = shards.copy(), Shuffle(shards, seed, batch)
    cuts = sorted(data.draw(st.lists(st.integers(0, len(holders)), max_size=4)))
    parts = [sampler.block(i, part) for i, part in enumerate(np.split(holders, cuts))]
    drawn = np.concatenate(parts)
    assert drawn.shape == (*holders.shape, batch)
    for node, shard in enumerate(shards):
        stream = drawn[holders == node].ravel().tolist()
        for start in range(0, len(stream), len(shard)):
            epoch = stream[start : start + len(shard)]
            assert len(set(epoch)) == len(epoch)
            assert set(epoch) <= set(shard.tolist())
        alone = Shuffle(shards, seed, 1).block(0, np.full((len(stream), 1), node))
        assert alone.ravel().tolist() == stream
    assert (shards == before).all()


def test_shuffle_makes_every_order_equally_likely_for_every_node_and_epoch():
    n_nodes, epochs = 1000, 12
    shards = np.tile(np.arange(4), (n_nodes, 1))
    drawn = Shuffle(shards, 0, 4).block(0, np.tile(np.arange(n_nodes), (epochs, 1)))
    code = (drawn * [64, 16, 4, 1]).sum(-1)  # (epochs, nodes)
    # Chernoff, over the 24 orders and what follows
    log = math.log(2 * 30 / ERROR)
    orders = Counter(code.ravel().tolist())
    mean = code.size / 24
    assert len(orders) == 24
    assert max(abs(c - mean) for c in orders.values()) <= math.sqrt(3 * log * mean)
    # neither the next epoch nor the next node repeats an order more often than by chance
    for a, b in ((code[::2], code[1::2]), (code[:, ::2], code[:, 1::2])):
        mean = a.size / 24
        assert abs(int((a == b).sum()) - mean) <= math.sqrt(3 * log * mean)


def test_the_error_for_a_batch_larger_than_the_shard_names_both():
    problem = problem_of(batches="shuffle", batch_size=11)
    problem.check(98)  # shards of 11
    with pytest.raises(UserError, match=r"batch_size 11 is more than the 10 samples"):
        problem.check(99)
    problem_of(batches="replacement", batch_size=11).check(1079)


# Metrics


def exact_score(problem, row, split):
    """Return the mean loss and the accuracy of one model, in float64."""
    views = problem.network.views(row[None].double())
    logits = problem.network.logits(views, normalised(problem.dataset, split.images)[None])[0]
    labels = torch.from_numpy(split.labels)
    right = (logits.argmax(1) == labels).double()
    return F.cross_entropy(logits, labels).item(), right.mean().item()


@pytest.mark.parametrize("model", ["logistic", {"name": "mlp", "hidden": [12]}])
@pytest.mark.parametrize("chunk", [chunks.CHUNK, 2 * 256 * 64, 1])
def test_metrics_equal_those_in_float64(model, chunk, monkeypatch):
    """For any number of rows that are evaluated at once: all, two, or one."""
    monkeypatch.setattr(chunks, "CHUNK", chunk)
    problem = problem_of(model)
    fleet, data = problem.fleet([Member(0, 5, 3), Member(1, 5, 2)], CPU), problem.dataset
    x, mean = rows_near_the_start(fleet, 5), rows_near_the_start(fleet, 2, seed=1)
    run, world = torch.tensor([0, 0, 0, 1, 1]), torch.tensor([0, 1])
    found = fleet.evaluate(x, mean, run, world)
    assert set(found) == set(problem.metrics)
    one = 1.01 / len(data.test)  # an image whose best classes float32 cannot tell apart
    for r in range(2):
        loss, _ = exact_score(problem, mean[r], data.train)
        assert found["train_loss"][r].item() == pytest.approx(loss, rel=1e-5)
        for name in ("validation", "test"):
            _, accuracy = exact_score(problem, mean[r], getattr(data, name))
            assert found[f"{name}_accuracy"][r].item() == pytest.approx(accuracy, abs=one)
        rows = [exact_score(problem, x[a], data.test)[1] for a in range(5) if run[a] == r]
        assert found["test_accuracy_rows"][r].item() == pytest.approx(np.mean(rows), abs=one)


@pytest.mark.parametrize("model", ["logistic", {"name": "mlp", "hidden": [12]}])
@pytest.mark.parametrize("decay", [0.0, 0.1])
@pytest.mark.parametrize("compiled", [False, True])
def test_the_gradient_norm_is_of_the_whole_regularised_objective(model, decay, compiled):
    """Of the mean model, without batches or augmentation, in both engines."""
    if compiled and not native.available():
        pytest.skip("no C++ compiler on this machine")
    problem = problem_of(model, augment="crop_flip", batch_size=7)
    fleet = problem.fleet([Member(0, 5, 3)], CPU)
    if compiled:
        assert fleet.compile(native.Rows(torch.arange(3)))
    mean = rows_near_the_start(fleet, 3, seed=1)
    found = fleet.gradient_norm2(mean, decay)
    assert found.dtype == torch.float64
    train = problem.dataset.train
    gradients = [exact_gradient(problem, row, train.images, train.labels, decay) for row in mean]
    expected = [float((gradient**2).sum()) for gradient in gradients]
    assert found.tolist() == pytest.approx(expected, rel=1e-4)
    alone = fleet.gradient_norm2(mean[1:2], decay).item()
    assert alone == (found[1].item() if compiled else pytest.approx(found[1].item(), rel=1e-5))


@pytest.mark.parametrize("model", ["logistic", {"name": "mlp", "hidden": [16]}])
def test_a_run_stops_when_its_gradient_is_small_enough(model):
    """The metric is only available to runs that request it."""
    asked = {"metric": "gradient_norm2", "value": 0.1, "window": 2, "every": 2}
    shared = {
        **{"algorithm": "dsgd", "nodes": 4, "lr": 0.2, "rounds": 120, "eval_every": 40},
        **{"weight_decay": 0.01, "topology": "ring"},
        "problem": {"name": "classification", "model": model, "data": "digits"},
    }
    silent = RunSpec.model_validate(shared)
    assert "gradient_norm2" not in silent.resolve().known_metrics()
    specs = [RunSpec.model_validate(shared | {"stop": asked, "seed": s}) for s in (0, 1)]
    assert "gradient_norm2" in specs[0].resolve().known_metrics()
    together = Fleet(specs, compiled=native.available()).advance()
    for outcome in together:
        curve = outcome.curves["gradient_norm2"]
        assert outcome.reached_at is not None
        assert 0 < outcome.reached_at < 120
        assert curve[-1] < 2 * 0.1 < curve[0]
    (plain,) = Fleet([silent], compiled=native.available()).advance()
    assert "gradient_norm2" not in plain.curves
    bad = asked | {"metric": "gradient_norm"}
    with pytest.raises(ValidationError, match="unknown metric 'gradient_norm'"):
        RunSpec.model_validate(shared | {"stop": bad})


def test_rows_equal_to_their_mean_are_evaluated_once(monkeypatch):
    fleet = problem_of().fleet([Member(0, 5, 3), Member(1, 5, 2)], CPU)
    x, run = rows_near_the_start(fleet, 5), torch.tensor([0, 0, 0, 1, 1])
    x[1:3] = x[0]
    mean = torch.stack([x[0], x[3:].mean(0)])
    scored, scores = [], fleet.scores

    def watched(x, wanted):
        scored.extend((name, len(x)) for name in wanted)
        return scores(x, wanted)

    monkeypatch.setattr(fleet, "scores", watched)
    found = fleet.evaluate(x, mean, run, torch.tensor([0, 1]))
    assert [n for name, n in scored if name == "test"] == [2, 2]  # the means, and the second run's
    assert found["test_accuracy_rows"][0] == found["test_accuracy"][0]
    (own,) = scores(x[3:], {"test": ["accuracy"]})["test"]
    assert found["test_accuracy_rows"][1].item() == pytest.approx(own.mean().item(), rel=1e-15)


# What a record and a user are told


@pytest.mark.parametrize("n_nodes", [1, 7, 100])
def test_an_epoch_has_one_gradient_for_every_sample_of_the_shards(n_nodes):
    problem = problem_of(batch_size=5)
    used = 1079 // n_nodes * n_nodes
    # batches of 5 until `used` samples were drawn, five times over
    assert problem.epochs(n_nodes, used) == 5
    assert problem.epochs(n_nodes, 0) == 0
    assert problem.epochs(n_nodes, 3 * used) == 15


def test_the_description_has_the_label_histogram_and_the_checksum_of_the_data():
    problem = problem_of(partition={"name": "dirichlet", "alpha": 0.1})
    said = problem.describe(3, 10)
    assert json.loads(json.dumps(said)) == said
    assert said["data"]["sha256"] == DIGITS_SHA256
    assert said["parameters"] == 650
    assert said["shard_size"] == 107
    labels = load({"name": "digits"}).train.labels
    shards = partition_samples({"name": "dirichlet", "alpha": 0.1}, labels, 10, 3)
    naive = [[Counter(labels[s].tolist())[c] for c in range(10)] for s in shards]
    assert said["label_histogram"] == naive


@pytest.mark.parametrize(
    "option",
    [
        {"batch_size": 0},
        {"batches": "shuffled"},
        {"augment": "flip"},
        {"batch": 3},
        {"partition": {"name": "iid", "a": 1}},
    ],
    ids=str,
)
def test_errors_about_options_out_of_range_name_them(option):
    (name,) = option
    with pytest.raises(ValidationError, match=name):
        problem_of(**option)


# A channel that is the same everywhere


@given(
    levels=st.lists(st.integers(0, 255), min_size=1, max_size=3),
    scale=st.sampled_from([255.0, 16.0, 100.3]),
    varied=st.booleans(),
)
def test_a_constant_channel_becomes_zero_and_the_others_are_normalised(levels, scale, varied):
    shape = (20, len(levels), 3, 3)
    images = np.broadcast_to(np.array(levels, np.uint8)[:, None, None], shape).copy()
    if varied:
        images[:, -1] = np.random.default_rng(0).integers(256, size=images[:, -1].shape)
    split = Split(images, np.arange(20) % 2)
    data = Dataset("constant", split, split, split, n_classes=2, scale=scale)
    factors, shifts = (torch.from_numpy(v)[:, None, None] for v in normalisation(data))
    assert factors.dtype == shifts.dtype == torch.float32
    seen = torch.from_numpy(images).float().mul_(factors).add_(shifts)
    n_constant = len(levels) - varied
    assert (seen[:, :n_constant] == 0).all()
    # a test image that differs there is still seen, in units of the scale
    assert torch.allclose(factors[:n_constant], torch.tensor(1 / scale))
    if varied:
        mean, std = (v[-1] for v in data.mean_std)
        assert factors[-1].item() == np.float32(1 / (scale * std))
        assert shifts[-1].item() == -mean / std


@pytest.mark.parametrize("compiled", [False, True])
def test_a_check_of_the_mean_model_has_the_bits_of_an_evaluation(compiled: bool) -> None:
    if compiled and not native.available():
        pytest.skip("no C++ compiler on this machine")
    problem = PROBLEMS.build(PROBLEMS.resolve(SETTINGS_OF_A_LOOK))
    members = [Member(seed, 5, 5) for seed in range(3)]
    fleet = problem.fleet(members, CPU)
    if compiled:
        assert fleet.compile(native.Rows(torch.arange(15)))
    x = torch.stack([fleet.initial(seed) for seed in range(15)])
    run = torch.arange(3).repeat_interleave(5)
    mean = torch.stack([x[run == i].mean(0) for i in range(3)])
    found = fleet.evaluate(x, mean, run, torch.arange(3))
    for name in ("train_loss", "validation_accuracy", "test_accuracy"):
        looked = fleet.at_mean(name, mean)
        assert looked is not None
        assert torch.equal(looked, found[name])
    assert fleet.at_mean("test_accuracy_rows", mean) is None


SETTINGS_OF_A_LOOK = {"name": "classification", "model": "logistic", "data": "digits"}


def test_worst_model_and_own_classes_are_metrics_on_request():
    partition = {"name": "dirichlet", "alpha": 0.05}
    problem = {"name": "classification", "model": "logistic", "data": "digits"}
    shared = {"algorithm": "dsgd", "nodes": 4, "lr": 0.1, "rounds": 3, "eval_every": 3}
    plain = tb.RunSpec(problem=problem | {"partition": partition}, **shared)
    names = ("test_accuracy_worst", "test_accuracy_local")
    asked = tb.RunSpec(**plain.model_dump(exclude={"metrics", "losses"}), metrics=names)
    assert "metrics" not in plain.model_dump()
    assert asked.id != plain.id
    usual, more = tb.run(plain), tb.run(asked)
    assert set(more.curves) == {*usual.curves, *names}
    assert more.final("test_accuracy_rows") == usual.final("test_accuracy_rows")
    anyway = plain.varied(metrics=("test_accuracy", "consensus", "epochs"))
    assert tb.run(anyway).curves == usual.curves
    assert more.final("test_accuracy_worst") < more.final("test_accuracy_rows")
    assert more.final("test_accuracy_local") > more.final("test_accuracy_rows"), "few classes each"
    with pytest.raises(
        ValueError, match="'test_acuracy_worst' is not a metric that can be requested"
    ):
        tb.RunSpec(problem=problem, metrics=("test_acuracy_worst",), **shared)


def test_validation_metrics_of_local_models_are_those_of_each_model():
    names = tuple(f"validation_accuracy_{kind}" for kind in ("rows", "worst", "local"))
    problem = SETTINGS_OF_A_LOOK | {"partition": {"name": "dirichlet", "alpha": 0.1}}
    spec = tb.RunSpec(algorithm="dsgd", nodes=6, lr=0.5, rounds=5, problem=problem, metrics=names)
    fleet = Fleet([spec.varied(seed=1), spec])
    curves = fleet.advance()[1].curves
    problem = fleet.runs[0].problem
    accuracies = [exact_score(problem, x, problem.dataset.validation)[1] for x in fleet.final[6:]]
    rows, worst, local = (curves[name][-1] for name in names)
    assert rows == pytest.approx(sum(accuracies) / 6)
    assert worst == pytest.approx(min(accuracies))
    assert local > rows > worst
