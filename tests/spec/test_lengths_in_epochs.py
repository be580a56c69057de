"""Lengths, warm-ups and milestones that are given in epochs."""

from __future__ import annotations

import pytest

import teleport_bench as tb
from teleport_bench.core.registry import DATA, clear_component_caches
from teleport_bench.suite.stored import from_json, to_json

DIGITS = {"name": "classification", "model": "logistic", "data": "digits", "batch_size": 10}


def cifar10(batch_size=25, **options):
    data = {"name": "cifar10"} | options
    return {"name": "classification", "model": "lenet", "data": data, "batch_size": batch_size}


def spec_of(**settings):
    defaults = {"algorithm": "dsgd", "nodes": 10, "lr": 0.1, "problem": cifar10(validation=0)}
    return tb.RunSpec(**defaults | settings)


def suite_of(run, methods=({"algorithm": "dsgd"},), **keys):
    run = {"nodes": 10, "lr": 0.1, "problem": cifar10(validation=0)} | run
    source = {"title": "Epochs", "run": run, "method": list(methods)}
    return tb.Suite.from_source("epochs", source | keys)


def test_a_run_in_epochs_is_the_run_in_rounds():
    """50,000 images in 10 batches of 25 take 200 rounds."""
    schedule = {"name": "step", "milestones": ["1.5 epochs", 500], "warmup": "0.25 epochs"}
    in_epochs = spec_of(rounds="3 epochs", eval_every="1 epoch", schedule=schedule)
    by_hand = {"name": "step", "milestones": [300, 500], "warmup": 50}
    assert in_epochs.id == spec_of(rounds=600, eval_every=200, schedule=by_hand).id
    assert schedule["warmup"] == "0.25 epochs"


@pytest.mark.parametrize(
    ("settings", "rounds"),
    [
        ({"problem": cifar10()}, 180),
        ({"problem": cifar10(validation=0.2)}, 160),
        ({"problem": cifar10(limit=1000)}, 4),
        ({"problem": cifar10(batch_size=32, validation=0), "nodes": 16}, 98),  # 97.66
        ({"problem": cifar10(batch_size=50_000)}, 1),
        ({"algorithm": "teleportation", "active": 4}, 500),
        ({"algorithm": {"name": "local_sgd", "local_steps": 8}}, 25),
    ],
)
def test_an_epoch_counts_the_samples_of_all_gradients(settings, rounds):
    assert spec_of(rounds="1 epoch", **settings).rounds == rounds


def test_a_run_ends_at_its_epochs_on_the_axis_of_its_record():
    spec = spec_of(rounds="2 epochs", problem=DIGITS, algorithm="teleportation", active=3)
    record = tb.run(spec, device="cpu", compile="off")
    assert record.final("epochs") == pytest.approx(2, abs=1 / spec.rounds)


@pytest.mark.parametrize("equal", ["rounds", "epochs"])
def test_every_method_of_a_suite_gets_the_epochs_once(equal):
    methods = [{"algorithm": "dsgd"}, {"algorithm": "teleportation", "active": 5}]
    suite = suite_of({"rounds": "2 epochs"}, methods, equal=equal)
    assert [run.spec.rounds for run in suite.planned()] == [400, 800]


def test_a_milestone_beyond_the_end_is_noted():
    schedule = {"name": "step", "milestones": ["1 epoch", "150 epochs"]}
    (note,) = suite_of({"rounds": "2 epochs", "schedule": schedule}).notes()
    assert "400 rounds end before the milestones 30000" in note


def test_a_stored_suite_opens_without_its_data():
    is_available = True

    @DATA.register("fleeting")
    def fleeting():
        if not is_available:
            raise tb.UserError("the files are gone")
        return DATA.build(DATA.resolve("digits"))

    run = {"rounds": "5 epochs", "problem": DIGITS | {"data": "fleeting"}}
    suite = suite_of(run)
    is_available = False
    clear_component_caches()
    assert from_json(to_json(suite)).planned()[0].spec.id == suite.planned()[0].spec.id
    with pytest.raises(tb.UserError, match="size of the training set, but the files are gone"):
        suite_of(run)


@pytest.mark.parametrize(
    ("run", "message"),
    [
        ({"epochs": 3}, 'as in rounds = "300 epochs"'),
        ({"rounds": "0 epochs"}, "rounds: input should be greater than 0"),
        ({"rounds": "-1 epochs"}, "rounds: input should be a valid integer"),
        ({"rounds": "99999999999 epochs"}, "expected at most 2,147,483,647"),
        ({"rounds": "3 epochs", "nodes": "ten"}, "nodes: input should be a valid integer"),
        ({"rounds": "3 epochs", "problem": cifar10(batch_size=0)}, "batch_size: input should be"),
    ],
)
def test_a_mistake_is_reported_once(run, message):
    with pytest.raises(tb.UserError, match=message) as refusal:
        suite_of(run)
    assert "\n" not in str(refusal.value)


def test_a_search_for_k_is_refused_since_its_candidates_share_their_rounds():
    tune = {"seeds": [100], "metric": "train_loss"}
    methods = [{"algorithm": "teleportation", "active": "search"}]
    with pytest.raises(tb.UserError, match="set lengths in rounds"):
        suite_of({"rounds": "1 epoch"}, methods, tune=tune)
