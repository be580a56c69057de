"""Methods that would have the same label are named by the settings in which they differ."""

from __future__ import annotations

import pytest

import teleport_bench as tb
from teleport_bench import Suite, UserError
from teleport_bench.suite.stored import from_json, to_json

RUN = {"algorithm": "dsgd", "nodes": 9, "rounds": 12, "lr": 0.1, "problem": "quadratic"}

CASES = {
    "graphs": (
        [{}, {"topology": "torus"}, {"topology": "base", "grid": {"topology.degree": [1, 2]}}],
        ["D-SGD, ring", "D-SGD, torus", "D-SGD, base, degree=1", "D-SGD, base, degree=2"],
    ),
    "only what differs": (
        [{"momentum": 0.9}, {"momentum": 0.9, "nesterov": True}],
        ["D-SGD, nesterov=false", "D-SGD, nesterov=true"],
    ),
    "step sizes": ([{}, {"lr": 0.5}], ["D-SGD, lr=0.1", "D-SGD, lr=0.5"]),
    "settings that records omit": (
        [{}, {"clip": 1.0}, {"byzantine": {"share": 0.2, "attack": "sign_flip"}}],
        ["D-SGD", "D-SGD, clip=1", "D-SGD, byzantine=0.2, attack=sign_flip"],
    ),
    "options of the algorithm": (
        [{"algorithm": {"name": "local_sgd", "local_steps": steps}} for steps in (2, 3)],
        ["Local SGD, local_steps=2", "Local SGD, local_steps=3"],
    ),
    "other methods keep theirs": (
        [{"label": "D-SGD"}, {"topology": "star"}, {"algorithm": "allreduce"}],
        ["D-SGD", "D-SGD, star", "All-reduce SGD"],
    ),
}


def suite_of(methods, **keys):
    source = {"title": "Labels", "run": RUN, "grid": {"seed": [0, 1]}, "method": methods}
    return Suite.from_source("labels", source | keys)


def labels_of(suite):
    return list(dict.fromkeys(run.label for run in suite.planned()))


@pytest.mark.parametrize(("methods", "expected"), CASES.values(), ids=CASES)
def test_labels_name_the_differences(methods, expected):
    suite = suite_of(methods)
    assert labels_of(suite) == expected
    assert labels_of(from_json(to_json(suite))) == expected


def test_differences_that_follow_from_others_are_not_named():
    methods, expected = CASES["options of the algorithm"]
    assert labels_of(suite_of(methods, equal="epochs")) == expected


def test_a_tuned_setting_is_not_named_by_its_placeholder():
    tune = {"seeds": [100], "metric": "objective_gap"}
    suite = suite_of([{}, {"tune": {"momentum": [0.0, 0.5]}}], tune=tune)
    assert labels_of(suite) == ["D-SGD, momentum=0", "D-SGD, tuned momentum"]
    assert {run.label for run in suite.tuning} == {"D-SGD, tuned momentum"}


def test_methods_that_do_not_differ_are_refused():
    with pytest.raises(UserError, match="are the same run"):
        suite_of([{}, {"topology": "ring"}])


@pytest.mark.parametrize("text", [r"Mine, $\beta_{max}$", r"$x^{2}_{i,j}$", "{}", "a { b"])
def test_braces_in_the_label_of_an_algorithm_are_kept(text):
    @tb.ALGORITHMS.register("mine")
    class Mine(tb.ALGORITHMS["teleportation"].component):
        label = text

    run = {"nodes": 4, "active": 2, "rounds": 2, "lr": 0.1, "problem": "quadratic"}
    source = {"title": "T", "run": run, "method": [{"algorithm": "mine"}]}
    assert tb.Suite.from_source("t", source).planned()[0].label == f"{text}, k=2"
