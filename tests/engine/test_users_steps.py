"""Mistakes in a user's step, optimiser, compressor or mixing rule do not go unnoticed."""

# ruff: noqa: ARG001, ARG005 - the signatures are those of an algorithm

from __future__ import annotations

import dataclasses
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import teleport_bench as tb
from teleport_bench.engine.fleet import Fleet
from teleport_bench.engine.groups import group
from teleport_bench.execution.preflight import mistakes_with_data
from teleport_bench.models.seeding import generator_states
from teleport_bench.record import checkpoint
from teleport_bench.record.corrections import faults_of

Change = Callable[[Any, Any], Any]
CPU = torch.device("cpu")


def register(step: Callable[..., Any], **members: Any) -> None:
    members |= {"label": "Mine", "step": step, "__doc__": "Mine.", "__module__": __name__}
    tb.ALGORITHMS.register("mine")(type("Mine", (tb.Algorithm,), members))


def register_changing_gradients(change: Change) -> None:
    def step(_: Any, state: Any, r: Any) -> Any:
        x = state["x"]
        return {"x": r.sgd_mix(x, change(r.gradient(x), r).contiguous(), None)}

    register(step)


def spec(**settings: Any) -> tb.RunSpec:
    usual = {"algorithm": "mine", "nodes": 4, "problem": "quadratic", "lr": 0.1, "rounds": 12}
    return tb.RunSpec(**usual | settings)


def assert_alone_and_right(reason: str, **settings: Any) -> None:
    specs = [spec(**settings), spec(**settings, seed=1, lr=0.01)]
    before = generator_states(CPU)
    with pytest.warns(tb.TeleportWarning, match=f"one by one.*{reason}"):
        together = tb.run_fleet(specs)
    assert [record.status for record in together] == ["finished"] * 2
    assert [record.curves for record in together] == [tb.run(each).curves for each in specs]
    assert generator_states(CPU) == before


COUPLING: dict[str, Change] = {
    "mean": lambda g, _: g.mean(0).expand_as(g),
    "clipping": lambda g, _: g * (500 / g.norm()).clamp(max=1),
    "least": lambda g, _: g * g.norm(dim=1).min().clamp(max=1e-2),
    "shift": lambda g, _: g.roll(2, 0),
    "coefficient": lambda g, r: r.combine((1 / (1 + g.abs().max()), g)),
    "tenth round": lambda g, r: g.mean(0).expand_as(g) if r.t == 9 else g,
    "own matrix": lambda g, _: torch.full((4, 4), 0.25) @ g,
}


@pytest.mark.parametrize("name", COUPLING)
def test_a_step_that_couples_rows_runs_alone(name: str) -> None:
    register_changing_gradients(COUPLING[name])
    assert spec().resolve().users_code().couples_rows
    assert_alone_and_right("influence each other")


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda g, r: r.combine((1 / len(g), g)), "number or the order"),
        (lambda g, _: g * (torch.arange(len(g))[:, None] > 0), "number or the order"),
        (lambda g, r: g * r.step_sizes()[0], "number or the order"),
        (lambda g, r: g / r.mean(g).abs().max(), "number or the order"),
        (lambda g, r: g + r.normal(shared=True)[0], "number or the order"),
        (lambda g, _: g + torch.randn_like(g), "global random generator"),
        (lambda g, r: r.combine((random.random(), g)), "global random generator"),
        (lambda g, r: r.combine((np.random.rand(), g)), "global random"),  # noqa: NPY002
        (lambda g, _: torch.tensor(g.tolist()), "reads the values"),
    ],
)
def test_other_steps_run_alone_without_coupling_rows(change: Change, reason: str) -> None:
    register_changing_gradients(change)
    assert not spec().resolve().users_code().couples_rows
    assert_alone_and_right(reason)


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda g, r: g.mean(0).expand_as(g) if r.t == 135 else g, "did not reach"),
        (lambda g, r: r.combine((random.random() if r.t == 135 else 1, g)), "random generator"),
    ],
)
def test_a_fleet_starts_over_if_a_late_round_is_new(change: Change, reason: str) -> None:
    register_changing_gradients(change)
    assert_alone_and_right(reason, rounds=140)
    assert spec(rounds=140).resolve().users_code().couples_rows == (reason == "did not reach")


@pytest.mark.parametrize(
    "change",
    [
        lambda g, _: g / g.norm(dim=1, keepdim=True),
        lambda g, r: g.sign() / (1 + r.t),
        lambda g, r: r.mean(g) + r.normal() * r.uniform(1, shared=True) * r.step_sizes(),
        lambda g, r: torch.cat([x.flatten(1).sign() for x in r.layers.split(g)], 1),
        lambda g, _: torch.linalg.qr(g.view(len(g), -1, 2))[0].flatten(1),
        lambda g, _: g * (torch.arange(g.shape[1]) % 2),
    ],
)
def test_steps_that_treat_each_row_on_its_own_share_a_fleet(change: Change) -> None:
    register_changing_gradients(change)
    assert [record.made.fleet["runs"] for record in tb.run_fleet([spec(), spec(seed=1)])] == [2, 2]


@pytest.mark.filterwarnings("ignore:.*one by one")
def test_a_log_of_all_rows_is_no_communication_and_only_sees_its_own_run() -> None:
    register_changing_gradients(lambda g, r: r.log("gap", (g - g.mean(0)).norm(dim=1)) or g)
    assert not spec().resolve().users_code().couples_rows
    together, _ = tb.run_fleet([spec(), spec(seed=1)])
    np.testing.assert_equal(together.curves, tb.run(spec()).curves)


def test_a_start_that_couples_rows_is_found() -> None:
    register(
        lambda _, s, r: s | {"x": r.sgd_mix(s["mean"], r.gradient(s["x"]), None)},
        start=lambda _, x, *, momentum: {"x": x, "mean": x.mean(0).repeat(len(x), 1)},
    )
    assert_alone_and_right("influence each other")


def test_a_generator_without_a_seed_is_named() -> None:
    def build(self: Any) -> None:
        self.generator = np.random.default_rng()

    register(lambda self, s, r: {"x": s["x"] * self.generator.random()}, __init__=build)
    with pytest.warns(tb.TeleportWarning, match="not reproducible"):
        assert len(group([spec(), spec(seed=1)])) == 2


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda x: x / (1 + x.norm()), "influence each other"),
        (lambda x: x * torch.rand_like(x), "random generator"),
        (lambda x: x / (1 + x.norm(dim=1, keepdim=True)), None),
    ],
)
@pytest.mark.parametrize("kind", ["optimizer", "compressor", "mixing"])
def test_other_components_are_probed_too(kind: str, change: Any, reason: str | None) -> None:
    class Direction(tb.Optimizer):
        """Mine."""

        vectors = 1

        def direction(self, grad: Any, kept: Any, step: Any) -> Any:
            return change(kept[0].add_(grad))

    class Shrunk(tb.Compressor):
        """Mine."""

        def size(self, n_params: int) -> int:
            return n_params

        def compress(self, x: Any, key: Any) -> Any:
            return change(x)

    class Rule(tb.MixingRule):
        """Mine."""

        def combine(self, own: Any, values: Any, weights: Any) -> Any:
            return own + change(values.mean(1) - own)

    tb.OPTIMIZERS.register("direction")(Direction)
    tb.COMPRESSORS.register("shrunk")(Shrunk)
    tb.MIXINGS.register("rule")(Rule)
    settings = {
        "optimizer": {"algorithm": "dsgd", "optimizer": "direction"},
        "compressor": {"algorithm": {"name": "choco_sgd", "compressor": "shrunk"}},
        "mixing": {"algorithm": "dsgd", "mixing": "rule"},
    }[kind]
    if reason:
        assert_alone_and_right(reason, **settings)
    else:
        assert len(group([spec(**settings), spec(**settings, seed=1)])) == 1


def test_random_numbers_differ_between_rounds_and_seeds() -> None:
    register(lambda _, s, r: {"x": s["x"] + torch.randn_like(s["x"])})
    first, second = (tb.run(spec(seed=seed, nodes=64, rounds=100)) for seed in (0, 1))
    variance = first.final("consensus") / first.problem["parameters"]
    assert variance == pytest.approx(100, rel=0.15)  # 100 ** 2 if each round drew the same
    assert first.final("consensus") != second.final("consensus")


def resumed_curves(run: tb.RunSpec, folder: Path) -> Any:
    def interrupt(tick: Any) -> None:
        if tick.round == 8:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        Fleet([run]).advance(interrupt, checkpoint.Checkpoint(folder, [run]))
    return Fleet([run]).advance(checkpoint=checkpoint.Checkpoint(folder, [run]))[0].curves


def test_random_numbers_and_attributes_of_start_survive_a_resume(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def start(self: Any, x: Any, *, momentum: bool) -> Any:
        self.offset = torch.rand(1)
        return {"x": x}

    monkeypatch.setattr(checkpoint, "EVERY", 0.0)
    register(lambda self, s, r: {"x": s["x"] + torch.rand_like(s["x"]) - self.offset}, start=start)
    assert resumed_curves(spec(), tmp_path) == tb.run(spec(), "cpu", "off").curves
    assert list(tmp_path.iterdir())


@pytest.mark.parametrize("zero", [int, lambda: torch.zeros(()), lambda: np.zeros(())])
def test_a_counter_on_self_is_not_lost_in_a_resume(
    zero: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def build(self: Any) -> None:
        self.count = zero()

    def step(self: Any, state: Any, r: Any) -> Any:
        self.count += 1
        return {"x": r.sgd_mix(state["x"], r.gradient(state["x"]) / float(self.count), None)}

    monkeypatch.setattr(checkpoint, "EVERY", 0.0)
    register(step, __init__=build)
    with pytest.warns(tb.TeleportWarning, match="would lose Mine.count"):
        assert resumed_curves(spec(), tmp_path) == tb.run(spec(), "cpu", "off").curves


@dataclasses.dataclass
class Clock:
    t: int = 0


CLOCK = Clock()


def _count_globally(g: Any, r: Any) -> Any:
    CLOCK.t += 1
    return r.combine((1 / CLOCK.t, g))


def test_a_global_counter_is_refused_and_not_advanced_by_rehearsals() -> None:
    register(lambda _, s, r: {"x": r.sgd_mix(s["x"], _count_globally(r.gradient(s["x"]), r), None)})
    CLOCK.t = 0
    with pytest.raises(tb.UserError, match=r"changes Clock\.t.*may depend on those before it"):
        tb.run(spec())
    assert CLOCK.t == 0


@pytest.mark.parametrize("setting", ["weight_decay", "momentum"])
@pytest.mark.parametrize(
    ("step", "applied"),
    [
        (lambda _, s, r: s | {"x": r.mix(s["x"], r.gradient(s["x"]))}, ""),
        (lambda _, s, r: s | {"x": r.sgd_mix(s["x"], r.gradient(s["x"]), None)}, "weight_decay"),
        (lambda _, s, r: s | {"x": r.combine((r.beta, s["x"]))}, "momentum"),
        (
            lambda _, s, r: s | {"x": r.decayed(s["x"], s["x"]) if r.t > 9 else s["x"]},
            "weight_decay",
        ),
        (
            lambda a, s, r: s | {"x": a.descend(s["x"], s.get("momentum"), r)},
            "weight_decay momentum",
        ),
    ],
)
def test_a_setting_that_the_step_ignores_is_refused(step: Any, applied: str, setting: str) -> None:
    register(step)
    if setting in applied:
        for rounds in (2, 12):  # a step may only apply it in later rounds
            assert tb.run(spec(rounds=rounds, **{setting: 0.5})).status == "finished"
    else:
        with pytest.raises(tb.UserError, match=f"never applies the run's {setting}"):
            tb.run(spec(**{setting: 0.5}))


def test_a_start_that_drops_the_momentum_is_refused_before_any_run(tmp_path: Path) -> None:
    def step(_: Any, state: Any, r: Any) -> Any:
        return state | {"x": r.sgd_mix(state["x"], r.gradient(state["x"]), state.get("momentum"))}

    register(step, start=lambda _, x, *, momentum: {"x": x})
    run = {"nodes": 4, "problem": "quadratic", "lr": 0.1, "rounds": 4, "momentum": 0.5}
    suite = {"title": "T", "run": run, "method": [{"algorithm": "dsgd"}, {"algorithm": "mine"}]}
    with pytest.raises(tb.UserError, match=r"its `start` leaves out .* super\(\)\.start"):
        tb.run_suite(suite, tmp_path, progress=False)
    assert not [*tmp_path.rglob("*.jsonl*")]


@pytest.mark.parametrize("attribute", ["activation", "communication"])
def test_an_unknown_declaration_is_refused(attribute: str) -> None:
    register(lambda _, state, r: state, **{attribute: "walk"})
    with pytest.raises(tb.UserError, match=f"{attribute} = 'walk': set it to"):
        tb.run(spec())


def test_the_error_of_a_step_is_printed(capsys: pytest.CaptureFixture[str]) -> None:
    register(lambda _, state, r: state["y"])
    assert tb.run(spec()).status == "failed"
    assert "1 run failed: KeyError: 'y' (test_users_steps.py:" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("change", "runs", "faults"),
    [
        (COUPLING["mean"], 2, ["influence each other", "0 bytes"]),
        (COUPLING["mean"], 1, ["0 bytes"]),
        (lambda g, _: g + torch.randn_like(g), 1, ["not seeded"]),
        (lambda g, _: g.sign(), 2, []),
    ],
)
def test_affected_records_are_marked(change: Change, runs: int, faults: list[str]) -> None:
    register_changing_gradients(change)
    record = tb.run(spec())
    assert faults_of(record, record.id) == []
    earlier = {"code": record.made.code | {"corrections": 2}, "fleet": {"runs": runs, "rows": 8}}
    counted = {"bytes_total": tb.run(spec(algorithm="dsgd")).curves["bytes_total"]}
    made = record.made.model_copy(update=earlier)
    record = record.model_copy(update={"made": made, "curves": record.curves | counted})
    found = faults_of(record, record.id)
    assert all(fault in text for fault, text in zip(faults, found, strict=True))


def test_outages_are_refused_until_the_step_declares_them() -> None:
    register_changing_gradients(lambda g, _: g)
    away = spec(away={"share": 0.2, "spell": 3})  # a stored one can still be read
    with pytest.raises(tb.UserError, match="set supports_outages = True if it does"):
        tb.run(away)


UNUSUAL_GOSSIP = [
    ({"message_loss": 0.2}, "supports_message_faults", True),
    ({"noise": 0.1}, "supports_message_faults", True),
    ({"topology": "one_peer_exponential"}, "needs_static_graph", False),
    ({"topology": "random_digraph"}, "needs_doubly_stochastic", False),
]


def with_copy(_, state, r):
    """Gossips on a copy of the model, as methods with compression do."""
    copy = r.combine((0.5, state.get("copy", state["x"])), (0.5, state["x"]))
    y = r.sgd_step(state["x"], r.gradient(state["x"]), None)
    return {"x": r.combine((1, y), (0.5, r.differences(copy))), "copy": copy}


@pytest.mark.parametrize(("settings", "attribute", "allows"), UNUSUAL_GOSSIP)
def test_a_step_with_a_copy_must_declare_unusual_gossip(settings, attribute, allows):
    register(with_copy)
    asks = rf'keeps state\["copy"\], but .* set {attribute} = {allows} if it does'
    with pytest.raises(tb.UserError, match=asks):
        tb.run(spec(**settings))
    specs = [spec(), spec(**settings)]
    assert len(mistakes_with_data(specs)) == 1  # so a suite stops before its first run
    register(with_copy, **{attribute: allows})
    assert tb.run(spec(**settings)).status == "finished"


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("settings", [settings for settings, *_ in UNUSUAL_GOSSIP])
def test_a_step_that_remembers_nothing_needs_no_declaration(settings):
    register_changing_gradients(lambda g, _: g)
    built_in = tb.run(spec(algorithm="dsgd", **settings), "cpu", "off")
    assert tb.run(spec(**settings), "cpu", "off").curves == built_in.curves
