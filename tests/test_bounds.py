"""Excessive values, and values without effect, are refused with a message before anything runs."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from pydantic import ValidationError
from systems import make_pipe

from teleport_bench import RunSpec, UserError, load_plugin, topology
from teleport_bench.conditions.network import Network
from teleport_bench.core import registry
from teleport_bench.data.partition import partition_samples

# Plugins


def test_a_plugin_that_is_a_pipe_or_too_long_is_not_read(tmp_path: Path) -> None:
    make_pipe(tmp_path / "pipe.py")
    with (tmp_path / "huge.py").open("wb") as file:
        file.truncate(2**30)
    with pytest.raises(UserError, match="not a regular file"):
        load_plugin(tmp_path / "pipe.py")
    with pytest.raises(UserError, match=r"more than 16,777,216 bytes"):
        load_plugin(tmp_path / "huge.py")


@pytest.mark.parametrize("name", ["", " ", "a\nb", "x" * 65, None, 3])
def test_a_component_needs_a_name_that_can_be_written(name: Any) -> None:
    with pytest.raises(UserError, match="must have 1 to 64 characters"):
        registry.TOPOLOGIES.register(name)(raw)


def test_an_option_cannot_be_called_name() -> None:
    def mine(n_nodes: int, *, name: str = "x") -> None: ...

    with pytest.raises(UserError, match="mine has an option 'name'"):
        registry.TOPOLOGIES.register("mine")(mine)


def raw(n_nodes: int, *, values: Any = frozenset({1})) -> None: ...


def text(n_nodes: int, *, values: bytes = b"\xff") -> None: ...


def hidden(n_nodes: int, *, _values: int = 1) -> None: ...


def more(n_nodes: int, k: int) -> None: ...


@pytest.mark.parametrize(
    ("component", "words"),
    [
        (raw, "topology 'mine' has an option that is not a string, number"),
        (text, "topology 'mine' has an option that is not a string, number"),
        (hidden, "option '_values' of hidden begins with '_'"),
        (more, r"topology 'mine': TypeError: more\(\) missing 1 required positional argument"),
    ],
)
def test_a_component_that_cannot_be_chosen_is_refused(component: Any, words: str) -> None:
    def chosen() -> None:
        registry.TOPOLOGIES.register("mine")(component)
        topology("mine", 4)

    with pytest.raises(UserError, match=words):
        chosen()


GIVEN = {
    # by the kind: a setting of a run, and what it is beside
    "topology": (registry.TOPOLOGIES, {}),
    "algorithm": (registry.ALGORITHMS, {}),
    "schedule": (registry.SCHEDULES, {}),
    "problem": (registry.PROBLEMS, {}),
}


@pytest.mark.parametrize("kind", GIVEN)
@pytest.mark.parametrize("gives", [None, 3, "text", 1.5])
def test_the_error_for_a_wrong_result_names_the_component(kind: str, gives: Any) -> None:
    reg, _ = GIVEN[kind]
    reg.register("mine")(lambda *_: gives)
    settings: dict[str, Any] = {
        "algorithm": "dsgd",
        "nodes": 4,
        "lr": 0.1,
        "rounds": 2,
        "problem": "quadratic",
    }
    with pytest.raises((ValidationError, UserError), match=f"{kind} 'mine'.* returns"):
        RunSpec(**settings | {kind: "mine"}).resolve()


@pytest.mark.parametrize(
    ("gives", "words"),
    [
        (None, "returns None"),
        ([[0, 1]] * 3, "returns list"),
        (np.zeros((2, 2), int), r"int64 of shape \(2, 2\), expected \(3, 2\)"),
        (np.zeros((3, 2)), "float64 of shape"),
        (np.full((3, 2), 6), "sample 6, expected 0..5"),
        (np.full((3, 2), -1), "shards without samples"),
        (np.array([[0, 1], [-1, 2], [3, 4]]), "with -1 before a sample"),
    ],
)
def test_your_own_partition_must_return_sample_ids(gives: Any, words: str) -> None:
    registry.PARTITIONS.register("mine")(lambda *_: gives)
    with pytest.raises(UserError, match=f"partition 'mine'.*{words}"):
        partition_samples({"name": "mine"}, np.arange(6) % 2, 3, 0)


# Numbers

EXTREMES: list[Any] = [
    *(0, -1, 1, 1e-17, 5e-324, 0.5, 1e9, 10**9, 1e300, 2**31, 2**63, 10**30),
    *(float("nan"), float("inf"), True, "1"),
]

OPTIONS = [
    (kind, entry.name, option)
    for kind, (reg, _) in GIVEN.items()
    for entry in reg
    if entry.name != "classification"
    for option in entry.options.model_fields
]


def tried(**settings: Any) -> RunSpec | None:
    """Make the run with these settings, and draw its graphs; None if it is refused."""
    given = {"algorithm": "dsgd", "nodes": 8, "lr": 0.1, "rounds": 4, "problem": "quadratic"}
    try:
        spec = RunSpec(**given | settings)
        run = spec.resolve()
        assert run.graphs_after_faults.size == spec.n_active
        period = run.graphs_after_faults.period
        assert period is None or period >= 1
        assert 0 <= run.schedule(3) <= 1
    except ValidationError, UserError:
        return None
    return spec


@pytest.mark.parametrize(("kind", "name", "option"), OPTIONS, ids=lambda part: str(part))
def test_options_accept_any_number_or_refuse_it_with_a_message(
    kind: str, name: str, option: str
) -> None:
    partial = kind == "algorithm" and registry.ALGORITHMS[name].component.partial_participation
    for value in EXTREMES:
        more = {"milestones": [1]} if name == "step" else {}
        given = [value] if option == "milestones" else value
        tried(**{kind: {"name": name, **more, option: given}}, **{"active": 3} if partial else {})


@pytest.mark.parametrize(
    "key",
    ["lr", "momentum", "weight_decay", "rounds", "eval_every", "seed", "loss", "noise", "nodes"],
)
def test_settings_accept_any_number_or_refuse_it_with_a_message(key: str) -> None:
    for value in EXTREMES:
        tried(**{key: value})


def test_an_interval_of_gossip_pga_that_would_fill_the_memory_is_refused() -> None:
    method = {"name": "gossip_pga", "every": 10**9}
    with pytest.raises(UserError, match="lower it, or use dsgd"):
        RunSpec(algorithm=method, nodes=8, lr=0.1, rounds=4, problem="quadratic").check()


def test_conditions_targets_and_networks_accept_any_number_or_refuse_it() -> None:
    for value in EXTREMES:
        for away in ({"share": value, "spell": 3}, {"share": 0.2, "spell": value}):
            tried(away=away)
        for byzantine in ({"share": value}, {"share": 0.2, "scale": value}):
            tried(byzantine=byzantine)
        for key in ("value", "window", "every"):
            tried(stop={"metric": "consensus", "value": 1.0} | {key: value})
        for key in ("first", "among"):
            share = {"first": 0, "among": 5} | {key: value}
            tried(algorithm="teleportation", active=2, share=share)
        stragglers = ({"share": value, "factor": 2.0}, {"share": 0.1, "factor": value})
        for network in (
            {"tau": value},
            {"compute": value},
            *({"stragglers": s} for s in stragglers),
        ):
            try:
                Network.model_validate(network)
            except ValidationError, UserError:
                continue


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        (
            {"nodes": 10**6, "topology": {"name": "erdos_renyi", "degree": 0.001}},
            "set degree = 17 or more",
        ),
        ({"topology": {"name": "erdos_renyi", "p": 1e-17}}, "set degree = 6 or more"),
        ({"away": {"share": 0.2, "spell": 1e9}}, "less than or equal to 10000"),
        (
            {
                "away": {"share": 0.2, "spell": 9},
                "nodes": 10**7,
                "algorithm": "fedavg",
                "active": 2,
            },
            "use fewer nodes",
        ),
        ({"algorithm": {"name": "local_sgd", "local_steps": 10**9}}, "less than or equal to 10000"),
        ({"algorithm": {"name": "epidemic", "period": 10**9}}, "less than or equal to 65536"),
        ({"topology": {"name": "equi_dyn", "period": 10**6}}, "less than or equal to 65536"),
    ],
)
def test_one_number_cannot_request_unlimited_work(settings: dict[str, Any], words: str) -> None:
    given = {"algorithm": "dsgd", "nodes": 8, "lr": 0.1, "rounds": 4, "problem": "quadratic"}
    with pytest.raises(ValidationError, match=words):
        RunSpec(**given | settings)


@pytest.mark.parametrize(
    "name", sorted({*registry.TOPOLOGIES.names()} - {"graph", "hyper_hypercube"})
)
def test_a_graph_that_does_not_fit_into_memory_is_not_begun(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("teleport_bench.topologies.rounds.free_memory", lambda: 2**30)
    with pytest.raises(UserError, match="use fewer nodes"):
        topology(name, 22_000_000)
