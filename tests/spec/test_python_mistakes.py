"""Mistakes in calls of the Python interface are explained."""

from __future__ import annotations

import pickle
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from pydantic import ValidationError

import teleport_bench as tb
from teleport_bench import RunSpec, Suite

DSGD: dict[str, Any] = {
    "algorithm": "dsgd",
    "nodes": 4,
    "problem": "quadratic",
    "lr": 0.1,
    "rounds": 3,
}


DIGITS = {"name": "classification", "model": "mlp", "data": "digits"}


def spec(**settings: Any) -> RunSpec:
    return RunSpec(**(DSGD | settings))


PYTHON: dict[str, tuple[Callable[[], object], str]] = {
    "a setting as papers call it": (lambda: spec(learning_rate=1), "did you mean 'lr'?"),
    "a symbol of the paper": (lambda: spec(k=2), "did you mean 'active'?"),
    "an option of the problem": (lambda: spec(dim=2), 'write problem = { name = "quadratic", dim'),
    "an option of another problem": (lambda: spec(batch_size=2), "an option of classification"),
    "an option of another algorithm": (lambda: spec(outer_lr=2), 'as in algorithm = { name = "'),
    "an option in --set": (lambda: Suite.load("demo", ["batch_size=2"]), "problem.batch_size"),
    "a setting misspelt": (lambda: spec(round=3), "unknown key 'round'; did you mean 'rounds'?"),
    "a truth value of numpy": (
        lambda: spec(nodes=np.bool_(True)),
        "nodes: input should be a valid integer",
    ),
    "a text of numpy": (lambda: spec(lr=np.str_("0.1")), "expected a number, got '0.1'"),
    "a vector": (lambda: spec(nodes=np.array([4])), "nodes: input should be a valid integer"),
    "a tensor without a value": (
        lambda: spec(nodes=torch.tensor(4, device="meta")),
        "has none",
    ),
    "a seed of thousands of digits": (lambda: spec(seed=10**5000), "seed: input should be less"),
    "rounds of thousands of digits": (lambda: spec(rounds=10**5000), "rounds: input should be"),
    "a fleet of a table": (lambda: tb.run_fleet({"a": spec()}), "expected a list of RunSpecs"),
    "a fleet of a word": (lambda: tb.run_fleet("dsgd"), "expected a list of RunSpecs"),
    "a fleet of nothing": (lambda: tb.run_fleet(None), "expected a list of RunSpecs"),
    "a fleet of an empty place": (lambda: tb.run_fleet([spec(), None]), "NoneType None at place 1"),
    "a spec that was copied": (
        lambda: tb.run_fleet([spec().model_copy(update={"rounds": -1})]),
        "run 0: rounds: input should be greater than 0, got -1",
    ),
    "a device of another kind": (lambda: tb.run(spec(), device=3), "unknown device '3'"),
    "a model misspelt": (lambda: spec(problem=DIGITS | {"model": "mlpp"}), "did you mean 'mlp'?"),
    "no data": (
        lambda: spec(problem={"name": "classification", "model": "mlp"}),
        "problem.data: is missing",
    ),
    "a problem by its name that needs more": (
        lambda: spec(problem="classification"),
        "problem.model: is missing",
    ),
    "a model that wants larger images": (
        lambda: spec(problem=DIGITS | {"model": "lenet"}).check(),
        "lenet needs images of at least 16x16, got 8x8: use logistic or mlp",
    ),
    "a batch larger than a shard": (
        lambda: spec(nodes=400, problem=DIGITS | {"batches": "shuffle", "batch_size": 10}).check(),
        "batch_size 10 is more than the 2 samples of a shard",
    ),
    "too many looks": (
        lambda: spec(rounds=10**9, stop={"metric": "consensus", "value": 1, "every": 1}),
        "every 1 of 1000000000 rounds is over 100,000 times",
    ),
    "a run of no spec": (lambda: tb.run(None), "expected a list of RunSpecs"),
    "a run of a table": (lambda: tb.run(DSGD), "as in run_fleet([spec])"),
    "a fleet of one spec": (lambda: tb.run_fleet(spec()), "expected a list of RunSpecs"),
    "a compile mode": (lambda: tb.run(spec(), compile=True), "unknown compile mode 'True'"),
    "a scale": (lambda: Suite.load("demo", scale="tiny"), "unknown scale 'tiny'"),
    "a list for a suite": (lambda: Suite.from_source("x", []), "x: suite: "),
    "no name of a topology": (lambda: tb.topology(None, 3), "a topology name, or a table with"),
    "arguments the wrong way round": (lambda: tb.topology(3, "ring"), "got 'ring'"),
    "a complete graph of a million": (lambda: tb.topology("complete", 10**6), "1e+12 entries"),
    "a dense graph of a million": (
        lambda: tb.topology("erdos_renyi", 10**6, p=1.0),
        "use fewer nodes, fewer active ones, or a sparser graph",
    ),
    "cliques of a million": (lambda: tb.topology("base", 10**6, degree=10**6), "1e+12 entries"),
    "regular beyond memory": (
        lambda: tb.topology("random_regular", 10**6, degree=10**5),
        "1e+11 entries",
    ),
    "shifts beyond memory": (
        lambda: tb.topology("equi_static", 10, degree=10**12),
        "1e+12 entries",
    ),
    "a period beyond memory": (
        lambda: tb.topology("equi_dyn", 10**5, period=2**16),
        "1.3e+10 entries",
    ),
    "a dense matrix of a large graph": (
        lambda: tb.topology("ring", 20_000).matrix(),
        "4e+08 entries",
    ),
    "a source with a line break": (
        lambda: tb.DATA.resolve({"name": "hub", "source": "org/a\nb"}),
        "string should match pattern",
    ),
}


@pytest.mark.parametrize(("call", "words"), PYTHON.values(), ids=PYTHON)
def test_a_mistake_in_python_is_explained(call: Callable[[], object], words: str) -> None:
    with pytest.raises(tb.UserError) as error:
        call()
    assert words.lower() in str(error.value).lower()


def test_errors_can_be_caught_as_those_of_pydantic() -> None:
    with pytest.raises(ValidationError) as error:
        spec(lr=-1, rounds=0)
    assert [mistake["loc"] for mistake in error.value.errors()] == [("lr",), ("rounds",)]
    copy = pickle.loads(pickle.dumps(error.value))  # from a worker process
    assert isinstance(copy, tb.UserError)
    assert (
        str(copy)
        == str(error.value)
        == (
            "lr: input should be greater than or equal to 0, got -1\n"
            "rounds: input should be greater than 0, got 0"
        )
    )


@pytest.mark.parametrize("rounds", [3, "1 s"])
@pytest.mark.parametrize(
    ("members", "right"),
    [
        ({"start": lambda _, x: {"x": x}}, "start(self, x, *, momentum)"),
        ({"step": lambda _, state: state}, "step(self, state, r)"),
    ],
)
def test_a_wrong_signature_is_answered_with_the_right_one(
    members: dict[str, Any], right: str, rounds: int | str, tmp_path: Any
) -> None:
    usual = {"step": lambda _, state, r: {"x": r.mix(state["x"])}, "__module__": __name__}
    tb.ALGORITHMS.register("mine")(type("Mine", (tb.Algorithm,), usual | members))
    source = {"title": "T", "run": DSGD | {"rounds": rounds}, "method": [{"algorithm": "mine"}]}
    source["network"] = {"name": "home-v2", "compute": "20 ms"}
    with pytest.raises(tb.UserError) as error:
        tb.run_suite(Suite.from_source("s", source), tmp_path, progress=False)
    assert f"write def {right}" in str(error.value)


@pytest.mark.parametrize(
    "change", [{"lr": -0.1}, {"lr": float("nan")}, {"lr": "0.1"}, {"seed": False}, {"nodes": 0}]
)
def test_an_invalid_copy_is_refused_after_its_valid_original(change):
    spec = tb.RunSpec(algorithm="dsgd", nodes=4, problem="quadratic", lr=0.1, rounds=2)
    with pytest.raises(tb.UserError, match=f"run 2: {next(iter(change))}"):
        tb.run_fleet([spec, spec.varied(lr=0.2), spec.varied(**change)])
