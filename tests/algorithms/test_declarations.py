"""What an algorithm declares: its documentation, warnings, and the reasons for refusals."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

import teleport_bench as tb
from teleport_bench.algorithms import Round, State
from teleport_bench.algorithms.dsgd import DSGD

CONDITIONS: list[tuple[str, bool, dict[str, Any]]] = [
    ("lossy", True, {"message_loss": 0.1}),
    ("lossy", True, {"bursts": {"share": 0.2, "spell": 3}}),
    ("lossy", True, {"noise": 0.1}),
    ("lossy", True, {"byzantine": {"share": 0.2}}),
    ("lossy", True, {"mixing": "median"}),
    ("at_nodes", True, {"away": {"share": 0.2, "spell": 3}}),
    ("fixed", False, {"topology": "one_peer_exponential"}),
    ("fixed", False, {"topology": "random_pairs"}),
    ("balanced", False, {"topology": "random_digraph"}),
]
"""An attribute, its value that allows a condition, and settings with this condition."""


class Undeclared(tb.Algorithm):
    """D-SGD of a user."""

    label = "Undeclared"

    def step(self, state: State, r: Round) -> State:
        return {"x": self.descend(r.fetch(state["x"]), None, r)}


@pytest.fixture(autouse=True)
def _own_registry(monkeypatch: pytest.MonkeyPatch) -> None:
    tb.ALGORITHMS.names()
    monkeypatch.setattr(tb.ALGORITHMS, "_entries", tb.ALGORITHMS._entries.copy())


def registered(name: str, base: type[tb.Algorithm], **attributes: object) -> str:
    members = {"__doc__": "A user's method.", "__module__": __name__} | attributes
    tb.ALGORITHMS.register(name)(type(name, (base,), members))
    return name


def a_run(name: str, **given: Any) -> tb.RunSpec:
    active = {"active": 4} if tb.ALGORITHMS[name].component.partial else {}
    usual = {"algorithm": name, "nodes": 8, "problem": "quadratic", "lr": 0.1, "rounds": 2}
    return tb.RunSpec(**usual | active | given)


def test_the_docs_have_every_attribute_with_its_default() -> None:
    page = (Path(__file__).parents[2] / "docs" / "extend.md").read_text("utf-8")
    documented = dict(re.findall(r"^\| `(\w+)`(?: \*)? \| (?:`(.*?)` )?\|", page, re.MULTILINE))
    defaults = {
        name: repr(getattr(tb.Algorithm, name)).replace("'", '"')
        for name in tb.Algorithm.__annotations__
        if name != "label"
    }
    assert documented == defaults | {"label": ""}


@pytest.mark.parametrize(("attribute", "allows", "given"), CONDITIONS, ids=str)
def test_an_undeclared_condition_warns(attribute: str, allows: bool, given: dict[str, Any]) -> None:
    """Other warnings are errors in tests, so the declared algorithms have none."""
    with pytest.warns(RuntimeWarning, match=f"'mine' does not declare .* {attribute} = {allows} "):
        a_run(registered("mine", Undeclared), **given)
    a_run("mine")
    a_run(registered("declared", Undeclared, **{attribute: allows}), **given)
    a_run(registered("inherits", tb.ALGORITHMS["declared"].component), **given)
    a_run(registered("renamed", DSGD, label="Renamed"), **given)


@pytest.mark.parametrize("name", tb.ALGORITHMS.names())
def test_changed_messages_are_refused_for_a_true_reason(name: str) -> None:
    method = tb.ALGORITHMS[name].component
    a_run(name, byzantine={"share": 0.2, "attack": "label_flip"})  # which changes no message
    if method.communication == "gossip" and method.lossy:
        return
    reason = "assumes that messages" if method.communication == "gossip" else "averages"
    for key, value in {"noise": 0.1, "byzantine": {"share": 0.2}, "mixing": "median"}.items():
        with pytest.raises(ValueError, match=f"{name} does not support {key}, because it {reason}"):
            a_run(name, **{key: value})
