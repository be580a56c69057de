"""Notes and warnings on a topology that is ignored, and on lost messages in exact methods."""

from __future__ import annotations

import warnings
from typing import Any

import pytest

import teleport_bench as tb

RUN = {"nodes": 6, "rounds": 2, "lr": 0.1, "problem": {"name": "quadratic", "dim": 3}}
BOTH = [{"algorithm": "dsgd"}, {"algorithm": "epidemic"}]


def notes(**keys: Any) -> list[str]:
    source = {"title": "Notes", "method": BOTH} | keys | {"run": RUN | keys.get("run", {})}
    return tb.Suite.from_source("notes", source).notes()


@pytest.mark.parametrize(
    "keys",
    [
        {"run": {"topology": "torus"}},
        {"set": {"topology": {"name": "torus"}}},
        {"grid": {"topology": ["torus"]}},
        {"grid": {"*": [{"topology": "torus"}]}},
        {"grid": {"algorithm": ["dsgd", "epidemic"]}, "method": [{"topology": "torus"}]},
    ],
    ids=str,
)
def test_a_shared_topology_that_a_method_ignores_gets_a_note(keys: dict[str, Any]) -> None:
    (note,) = notes(**keys)
    assert note.startswith("epidemic has its own graph, so it does not run on the topology 'torus'")


def test_the_default_ring_only_gets_a_note_if_no_method_uses_it() -> None:
    assert notes(run={"topology": "ring"}) == []
    assert notes(method=[BOTH[0] | {"topology": "torus"}, BOTH[1]]) == []
    assert len(notes(run={"topology": "ring"}, method=BOTH[1:])) == 1


@pytest.mark.parametrize("name", ["d2", "exact_diffusion", "gradient_tracking"])
def test_exact_methods_miss_the_minimum_with_lost_messages_as_noted(name: str) -> None:
    (note,) = notes(run={"message_loss": 0.1}, method=[{"algorithm": name}, *BOTH])
    assert note.startswith(f"{name} does not converge to the minimum with message_loss")

    problem = RUN["problem"] | {"sigma2": 0.0}
    settings = RUN | {"algorithm": name, "problem": problem, "rounds": 1000}
    with pytest.warns(RuntimeWarning, match="does not converge to the minimum"):
        lossy = tb.RunSpec(**settings, message_loss=0.1)
    intact, damaged = tb.run_fleet([tb.RunSpec(**settings), lossy])
    assert intact.final("objective_gap") < 1e-10 < 1e-5 < damaged.final("objective_gap")


@pytest.mark.parametrize("name", ["allreduce", "gradient_tracking", "nids", "scaffold"])
def test_exact_methods_miss_the_minimum_with_clipping_as_noted(name: str) -> None:
    (note,) = notes(run={"clip": 0.5}, method=[{"algorithm": name}, *BOTH])
    assert note.startswith(f"{name} does not converge to the minimum with clip")

    problem = RUN["problem"] | {"sigma2": 0.0, "zeta2": 10.0}
    settings = RUN | {"algorithm": name, "problem": problem, "rounds": 1000}
    with pytest.warns(RuntimeWarning, match="does not converge to the minimum with clip"):
        clipped = tb.RunSpec(**settings, clip=0.5)
    intact, damaged = tb.run_fleet([tb.RunSpec(**settings), clipped])
    assert intact.final("objective_gap") < 1e-9 < 1e-4 < damaged.final("objective_gap")


def test_python_warns_of_an_ignored_topology_but_not_of_a_copy() -> None:
    with pytest.warns(RuntimeWarning, match="allreduce has its own graph.*'ring'") as caught:
        spec = tb.RunSpec(algorithm="allreduce", topology="ring", **RUN)
    assert caught[0].filename == __file__
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert tb.RunSpec(algorithm="allreduce", **RUN).id == spec.id
        assert tb.RunSpec(**spec.model_dump()).id == spec.validated().id == spec.id
