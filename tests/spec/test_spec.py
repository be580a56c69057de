"""The settings of a run: complete, checked, and identified by a hash of all of them."""

import functools
import pydoc
import re

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from teleport_bench import RunSpec, UserError
from teleport_bench.core.registry import TOPOLOGIES, Registry
from teleport_bench.spec.run import id_of

DSGD = {"algorithm": "dsgd", "nodes": 4, "problem": "quadratic", "lr": 0.1, "rounds": 100}
TELEPORTATION = DSGD | {"algorithm": "teleportation", "active": 2}
CLASSIFICATION = DSGD | {
    "problem": {
        "name": "classification",
        "model": {"name": "mlp", "hidden": [8]},
        "data": "digits",
        "partition": {"name": "dirichlet", "alpha": 0.5},
    }
}


def spec(base=DSGD, **settings):
    return RunSpec(**(base | settings))


def test_defaults_are_filled_in_for_the_run_and_for_its_components():
    filled = spec()
    assert filled.active == 4
    assert filled.seed == 0
    assert filled.topology == {"name": "ring"}
    assert filled.algorithm == {"name": "dsgd"}
    assert filled.schedule == {"name": "constant", "warmup": 0}
    assert filled.problem["dim"] == 50
    assert filled.problem["family"] == "spectrum"


@pytest.mark.parametrize(
    ("rounds", "eval_every", "expected"),
    [
        (100, None, list(range(0, 101, 5))),
        (7, None, list(range(8))),
        (10, 4, [0, 4, 8, 10]),
        (10, 5, [0, 5, 10]),
        (10, 10, [0, 10]),
        (10, 99, [0, 10]),
        (1, 1, [0, 1]),
    ],
)
def test_round_0_and_the_last_round_are_always_evaluated(rounds, eval_every, expected):
    assert spec(rounds=rounds, eval_every=eval_every).resolve().evaluations() == expected


EQUAL = {
    "nothing changed": (DSGD, {}),
    "a name as a table": (DSGD, {"topology": {"name": "ring"}}),
    "active of an algorithm without choice": (DSGD, {"active": 4}),
    "eval_every by default": (DSGD, {"eval_every": 5}),
    "seed by default": (DSGD, {"seed": 0}),
    "loss by default": (DSGD, {"loss": 0}),
    "nobody away": (DSGD, {"away": {"share": 0, "spell": 3}}),
    "an option by default": (DSGD, {"problem": {"name": "quadratic", "dim": 50}}),
    "all options by default, permuted": (
        DSGD,
        {
            "problem": {
                "L": 1.0,
                "mu": 0.1,
                "sigma2": 1.0,
                "zeta2": 1.0,
                "dim": 50,
                "family": "spectrum",
                "name": "quadratic",
            }
        },
    ),
    "an integer where a float is meant": (DSGD | {"lr": 1.0}, {"lr": 1}),
    "an option of the algorithm by default": (
        TELEPORTATION,
        {"algorithm": {"name": "teleportation", "holders": "uniform"}},
    ),
    "a list as a tuple": (
        CLASSIFICATION,
        {"problem": CLASSIFICATION["problem"] | {"model": {"hidden": (8,), "name": "mlp"}}},
    ),
    "a default inside a component of a component": (
        CLASSIFICATION,
        {"problem": CLASSIFICATION["problem"] | {"batch_size": 32, "batches": "replacement"}},
    ),
}


@pytest.mark.parametrize(("base", "same"), EQUAL.values(), ids=EQUAL)
def test_the_same_settings_have_the_same_id_however_they_are_written(base, same):
    assert spec(base, **same).id == spec(base).id


@given(st.permutations(list(TELEPORTATION.items())))
def test_the_order_of_the_keys_does_not_matter(items):
    assert RunSpec(**dict(items)).id == spec(TELEPORTATION).id


DIGITS = {"name": "classification", "model": "logistic", "data": "digits"}

CHANGED = {
    "algorithm": {"algorithm": {"name": "teleportation", "holders": "fixed"}},
    "nodes": {"nodes": 5},
    "active": {"active": 3},
    "topology": {"topology": "star"},
    "an option of the topology": {"topology": {"name": "random_regular", "seed": 1}},
    "another option of it": {"topology": {"name": "random_regular", "degree": 2}},
    "problem family": {"problem": {"name": "quadratic", "family": "curvature"}},
    "problem dim": {"problem": {"name": "quadratic", "dim": 51}},
    "problem zeta2": {"problem": {"name": "quadratic", "zeta2": 2.0}},
    "problem sigma2": {"problem": {"name": "quadratic", "sigma2": 2.0}},
    "problem mu": {"problem": {"name": "quadratic", "mu": 0.2}},
    "problem L": {"problem": {"name": "quadratic", "L": 2.0}},
    "problem": {"problem": DIGITS},
    "metrics": {"problem": DIGITS, "metrics": ["gradient_norm2"]},
    "lr": {"lr": 0.1000001},
    "schedule": {"schedule": "cosine"},
    "an option of the schedule": {"schedule": {"name": "constant", "warmup": 1}},
    "momentum": {"momentum": 0.9},
    "nesterov": {"momentum": 0.9, "nesterov": True},
    "weight_decay": {"weight_decay": 0.1},
    "optimizer": {"optimizer": "adamw"},
    "an option of the optimizer": {"optimizer": {"name": "adamw", "beta1": 0.8}},
    "rounds": {"rounds": 101},
    "eval_every": {"eval_every": 6},
    "eval_at": {"eval_at": [7]},
    "stop": {"stop": {"metric": "gradient_norm2", "value": 0.1}},
    "value of stop": {"stop": {"metric": "gradient_norm2", "value": 0.2}},
    "window of stop": {"stop": {"metric": "gradient_norm2", "value": 0.1, "window": 2}},
    "share": {"share": {"first": 0, "among": 2}},
    "first of share": {"share": {"first": 1, "among": 3}},
    "seed": {"seed": 1},
    "storage": {"storage": "nodes"},
    "precision": {"precision": "tf32"},
    "message_loss": {"message_loss": 0.1},
    "value of message_loss": {"message_loss": 0.2},
    "away": {"away": {"share": 0.1, "spell": 5}},
    "share of away": {"away": {"share": 0.2, "spell": 5}},
    "spell of away": {"away": {"share": 0.1, "spell": 6}},
    "bursts": {"bursts": {"share": 0.1, "spell": 5}},
    "accumulate": {"accumulate": 2},
    "clip": {"clip": 1.0},
    "noise": {"noise": 0.1},
    "byzantine": {"byzantine": {"share": 0.4}},
    "attack": {"byzantine": {"share": 0.4, "attack": "large_value"}},
    "scale of an attack": {"byzantine": {"share": 0.4, "scale": 2}},
    "mixing": {"mixing": "median"},
    "ending": {"ending": "average"},
    "network": {"algorithm": "swift", "active": None, "network": {"compute": 2}},
}


def test_runs_with_repeated_graphs_have_another_id():
    """Earlier releases repeated losses, Epidemic and random graphs after 64 rounds. Their records
    do not count as runs of today. Other runs, and those with an explicit period, keep their ids."""
    earlier = functools.partial(spec, problem={"name": "quadratic", "draw_optimum": False})
    assert earlier().id == "bf4597c74d4a"
    assert earlier(base=TELEPORTATION).id == "4bab86df66f0"
    old = {"loss": "a4cba69969ee", "epidemic": "4c87880c8866", "random_regular": "23e80e57dad3"}
    assert earlier(loss=0.3).id != old["loss"]
    assert earlier(algorithm="epidemic").id != old["epidemic"]
    assert earlier(algorithm={"name": "epidemic", "period": 64}).id == old["epidemic"]
    graph = {"name": "random_regular"}
    assert earlier(topology=graph).id != old["random_regular"]
    assert earlier(topology=graph | {"seed": 0}).id == old["random_regular"]
    lossy = earlier(loss=0.3).model_dump(mode="json")
    assert RunSpec.model_validate(lossy).id == earlier(loss=0.3).id
    assert id_of({key: lossy[key] for key in lossy if key != "losses"}) == old["loss"]


def test_every_change_of_a_setting_changes_the_id():
    ids = {name: spec(TELEPORTATION, **change).id for name, change in CHANGED.items()}
    ids["nothing"] = spec(TELEPORTATION).id
    assert len(set(ids.values())) == len(ids)


def test_a_varied_run_equals_a_validated_one():
    base = spec(TELEPORTATION)
    assert base.id  # a cached one is not kept
    varied = base.varied(lr=0.3, seed=7)
    assert varied == spec(TELEPORTATION, lr=0.3, seed=7)
    assert varied.id == spec(TELEPORTATION, lr=0.3, seed=7).id != base.id
    assert varied.varied(seed=8).id == spec(TELEPORTATION, lr=0.3, seed=8).id
    for change in CHANGED.values():
        if all(isinstance(value, int | float) for value in change.values()):
            other = varied.varied(**change)
            assert other.id == id_of(other.model_dump(mode="json"))


def test_the_test_of_ids_changes_every_setting():
    settings = RunSpec.model_fields.keys() - {"losses", "budget"}  # these follow from others
    assert {key for change in CHANGED.values() for key in change} == settings


def test_the_earlier_name_of_message_loss_still_works():
    named = spec(message_loss=0.3)
    assert named.message_loss == spec().varied(loss=0.3).message_loss == 0.3
    assert spec(loss=0.3) == named
    assert spec(loss=0.3).id == named.id
    assert named.model_dump(mode="json")["loss"] == named.settings()["loss"] == 0.3
    with pytest.raises(ValueError, match="loss and message_loss are two names of one setting"):
        spec(loss=0.1, message_loss=0.2)
    with pytest.raises(ValueError, match="did you mean 'loss'"):  # as suites call it
        spec(los=0.1)


@pytest.mark.parametrize("base", [DSGD, TELEPORTATION, CLASSIFICATION])
def test_a_spec_keeps_its_id_through_json(base):
    first = spec(base)
    assert RunSpec.model_validate_json(first.model_dump_json()).id == first.id


def test_a_spec_cannot_be_changed():
    with pytest.raises(ValueError, match="frozen"):
        spec().lr = 0.2


BAD = [  # tests/bad_suites has the mistakes that a suite can make, too
    ({"holders": "fixed", **TELEPORTATION}, ["'holders', which is an option of teleportation"]),
    ({"algorithm": "DSGD"}, ["unknown algorithm 'DSGD'; did you mean 'dsgd'?"]),
    ({"algorithm": {"name": "qg_dsgdm", "compressor": "sign"}}, ["'compressor', and none exists"]),
    ({"algorithm": {"name": "dsgd", "holders": "fixed"}}, ["unknown key 'holders'"]),
    ({"byzantine": 0.2}, ["byzantine: expected a table, got 0.2"]),
    ({"topology": 3}, ["expected a topology name", "got 3"]),
    ({"problem": {"name": "quadratic", "zeta2": float("nan")}}, ["zeta2", "finite"]),
    ({"momentum": float("nan")}, ["momentum"]),
    ({"weight_decay": float("inf")}, ["weight_decay", "finite"]),
    ({"storage": "disk"}, ["storage", "slots", "nodes"]),
    ({"schedule": {"name": "cosine", "final": 2.0}}, ["schedule.final", "less than or equal to 1"]),
    ({"schedule": "step"}, ["schedule.milestones"]),
]


@pytest.mark.parametrize(("settings", "words"), BAD, ids=[str(settings) for settings, _ in BAD])
def test_invalid_settings_are_value_errors_with_a_reason(settings, words):
    with pytest.raises(ValueError) as caught:  # noqa: PT011 - the words are checked below
        spec(**settings)
    for word in words:
        assert word in str(caught.value)


def test_teleportation_needs_a_number_of_active_nodes():
    with pytest.raises(ValueError, match="teleportation needs a number of active nodes"):
        spec(TELEPORTATION, active=None)


@pytest.mark.parametrize("key", ["algorithm", "nodes", "problem", "lr", "rounds"])
def test_the_error_for_a_missing_setting_names_it(key):
    with pytest.raises(ValueError, match=f"{key}: is missing"):
        RunSpec(**{k: v for k, v in DSGD.items() if k != key})


def test_there_is_no_suggestion_for_a_name_unlike_all_known_ones():
    with pytest.raises(UserError) as caught:
        TOPOLOGIES["xyzzy"]
    assert "did you mean" not in str(caught.value)
    assert "Known: " in str(caught.value)


def test_a_name_is_registered_once():
    registry = Registry("thing", "teleport_bench.report")
    registry.register("one")(lambda: None)
    with pytest.raises(ValueError, match="thing 'one' is registered twice"):
        registry.register("one")(test_a_name_is_registered_once)


def test_options_of_a_component_are_its_keyword_only_parameters():
    registry = Registry("thing", "teleport_bench.report")

    @registry.register("one")
    def one(x: int, *, size: int, share: float = 0.5) -> tuple[int, int, float]:
        """Summary in one line.

        And more.
        """
        return x, size, share

    assert registry["one"].summary == "Summary in one line."
    assert registry.resolve({"name": "one", "size": 3}) == {"name": "one", "size": 3, "share": 0.5}
    assert registry.build({"name": "one", "size": 3, "share": 0.25}, 7) == (7, 3, 0.25)
    for options in ({}, {"size": "many"}, {"size": 3, "x": 1}, {"size": 3, "share": float("nan")}):
        with pytest.raises(ValueError, match=r"size|share|unknown key 'x'"):
            registry.resolve({"name": "one", **options})


NUMBERS = {
    "nodes": [np.int64(4), np.int8(4), np.uint64(4), np.array(4), torch.tensor(4)],
    "lr": [np.float32(0.5), np.float64(0.5), np.longdouble(0.5), torch.tensor(0.5), np.array(0.5)],
    "rounds": [np.int16(8)],
    "seed": [torch.tensor(0)],
    "nesterov": [np.bool_(False), torch.tensor(False)],
    "problem": [{"name": "quadratic", "dim": np.int64(5)}],
    "stop": [{"metric": "objective_gap", "value": np.float32(0.25), "window": np.int64(3)}],
}


@pytest.mark.parametrize("key", NUMBERS)
def test_scalars_of_numpy_and_torch_are_accepted_as_numbers(key):
    plain = {"nodes": 4, "lr": 0.5, "rounds": 8, "problem": {"name": "quadratic", "dim": 5}}
    plain["stop"] = {"metric": "objective_gap", "value": 0.25, "window": 3}
    expected = RunSpec(algorithm="dsgd", **plain)
    for value in NUMBERS[key]:
        found = RunSpec(algorithm="dsgd", **plain | {key: value})
        assert found == expected
        assert found.id == expected.id
        assert type(getattr(found, key)) is type(getattr(expected, key))
        if key in ("lr", "seed"):
            assert spec().varied(**{key: value}).id == spec().varied(**{key: value.item()}).id


def test_a_copy_of_a_spec_has_the_id_of_its_own_settings():
    first = spec()
    assert first.id != first.model_copy(update={"seed": 7}).id
    assert first.model_copy(update={"seed": 7}).id == spec(seed=7).id


def test_help_shows_the_names_and_defaults_of_settings():
    first, *_ = re.split(r"\n \| *\n", pydoc.plain(pydoc.render_doc(RunSpec)))
    first = re.sub(r"\n \| +", " ", first)  # it has a line for each argument
    assert "algorithm, nodes, active=None" in first
    assert "topology='ring'" in first
    assert len(first) < 700
