"""Checkpoints: their content, and which are used; test_promises.py kills their runs."""

from __future__ import annotations

import contextlib
import pickle
import shutil
import signal
from pathlib import Path
from typing import Any

import pytest
import torch
from killed import KilledError, advance
from systems import needs_posix

from teleport_bench import RunSpec, UserError
from teleport_bench.cli.execute import stoppable
from teleport_bench.engine import pacing
from teleport_bench.engine.fleet import Fleet, Tick
from teleport_bench.execution import fingerprints, fleets
from teleport_bench.execution.fleets import execute_fleet
from teleport_bench.execution.work_units import Setup, Unit, perform
from teleport_bench.record import Store, checkpoint
from teleport_bench.record.checkpoint import Checkpoint
from teleport_bench.record.store import OWNER_FILE

SETTINGS: dict[str, Any] = {"nodes": 5, "lr": 0.1, "rounds": 150, "momentum": 0.9}
SPECS = [
    RunSpec(algorithm="dsgd", problem={"name": "quadratic", "dim": 7}, seed=seed, **SETTINGS)
    for seed in (0, 1)
]


@pytest.fixture(autouse=True)
def quick_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let rounds count as quick on any machine."""
    monkeypatch.setattr(pacing, "STRETCH_SECONDS", 1e9)


@pytest.fixture
def always(monkeypatch: pytest.MonkeyPatch) -> None:
    """Save a checkpoint at every opportunity."""
    monkeypatch.setattr(checkpoint, "EVERY", 0)


@pytest.fixture
def kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the checkpoint of a killed fleet."""
    monkeypatch.setattr(checkpoint, "EVERY", 0)
    with pytest.raises(KilledError):
        advance(SPECS, False, tmp_path, 66)
    (path,) = tmp_path.iterdir()
    return path


def begins_at(path: Path) -> int:
    return advance(SPECS, False, path.parent)[2][0]


def test_a_checkpoint_is_saved_after_its_interval(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    advance(SPECS, False, tmp_path)
    assert list(tmp_path.iterdir()) == []  # a minute has not passed
    monkeypatch.setattr(checkpoint, "EVERY", 0)
    advance(SPECS, False, tmp_path)
    assert len(list(tmp_path.iterdir())) == 1


@pytest.mark.usefixtures("always")
def test_a_checkpoint_is_not_larger_than_the_state(tmp_path: Path) -> None:
    sizes = []
    for dim in (1000, 2000):
        specs = [
            spec.model_copy(update={"problem": {**spec.problem, "family": "curvature", "dim": dim}})
            for spec in SPECS
        ]
        with pytest.raises(KilledError):
            advance(specs, False, tmp_path / str(dim), 66)
        sizes.append(next((tmp_path / str(dim)).iterdir()).stat().st_size)
    rows, tensors = 10, 2  # parameters and momentum
    assert sizes[1] - sizes[0] == pytest.approx(4 * rows * tensors * 1000, rel=0.05)
    assert sizes[0] < 4 * rows * tensors * 1000 + 20_000


@pytest.mark.usefixtures("always")
@pytest.mark.parametrize("saved_at", [1, 5, 64, 67])
@pytest.mark.parametrize(
    "settings",
    [
        {"algorithm": {"name": "diloco", "local_steps": 2}, "optimizer": "adamw"},
        {"algorithm": "teleportation", "active": 3, "message_loss": 0.2, "momentum": 0.5},
        {"algorithm": "gradient_tracking", "topology": "one_peer_exponential"},
        {"algorithm": "dsgd", "away": {"share": 0.3, "spell": 2}},
    ],
)
def test_slow_rounds_resume_from_any_round_with_the_same_bits(
    settings: dict[str, Any],
    saved_at: int,
    compiled: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    problem = {"name": "quadratic", "dim": 7}
    specs = [RunSpec(nodes=4, problem=problem, lr=0.05, rounds=70, eval_every=67, **settings)]
    (expected,), final, _ = advance(specs, compiled)
    save = Checkpoint.save

    def save_and_die(self: Checkpoint, state: dict[str, Any]) -> None:
        if state["round"] == saved_at:
            save(self, state)
            raise KilledError

    with monkeypatch.context() as patch:
        patch.setattr(pacing, "STRETCH_SECONDS", 1e-9)  # every round is slow
        patch.setattr(Checkpoint, "save", save_and_die)
        with pytest.raises(KilledError):
            advance(specs, compiled, tmp_path)
    (outcome,), resumed, reached = advance(specs, compiled, tmp_path)
    assert reached[0] == saved_at
    assert outcome.curves == expected.curves
    assert torch.equal(resumed, final)


@pytest.mark.parametrize("at", [0, 100, -1])
def test_a_damaged_checkpoint_is_ignored_with_one_note(kept: Path, at: int) -> None:
    content, specs = kept.read_bytes(), SPECS
    changed = bytearray(content)
    changed[at] ^= 1
    for damaged in (content[:at], changed, b""):
        kept.write_bytes(damaged)
        said = list[str]()
        assert Checkpoint(kept.parent, specs, note=said.append).load() is None
        assert said == [f"{kept}: it is damaged; its runs start again"]
    assert begins_at(kept) == 0
    kept.write_bytes(content)
    assert begins_at(kept) == 64


def test_a_checkpoint_executes_nothing(kept: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Hostile:
        def __reduce__(self) -> tuple[Any, ...]:
            return Path.touch, (Path("executed"),)

    monkeypatch.chdir(kept.parent)
    kept.unlink()
    Checkpoint(kept.parent, SPECS).save({"x": Hostile()})
    with pytest.raises(pickle.UnpicklingError):
        Checkpoint(kept.parent, SPECS).load()
    assert not Path("executed").exists()


@contextlib.contextmanager
def largest_file(size):
    """Let writes fail as on a full disk, in the middle of a file."""
    import resource

    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)


@needs_posix
def test_a_full_disk_is_reported_once_and_leaves_the_earlier_checkpoint(tmp_path):
    said = []
    saved = Checkpoint(tmp_path, SPECS, note=said.append)
    saved.save({"round": 1})
    with largest_file(10**7):
        for _ in range(2):
            saved.save({"round": 2, "x": torch.zeros(3 * 10**6)})
    (warning,) = said
    assert warning.startswith("cannot write the checkpoint")
    assert len([*tmp_path.iterdir()]) == 1
    assert Checkpoint(tmp_path, SPECS).load() == {"round": 1}
    saved.save({"round": 3})
    assert said[1].endswith("is written again")


@needs_posix
def test_a_model_that_cannot_be_written_is_an_error_that_keeps_the_record(tmp_path):
    problem = {"name": "quadratic", "family": "curvature", "dim": 300_000}
    spec = RunSpec(algorithm="dsgd", nodes=2, problem=problem, lr=0.1, rounds=1)
    with largest_file(10**6), pytest.raises(UserError, match="free some space"):
        perform(Unit((spec,), Setup(keep="mean"), models="models"), tmp_path)
    assert Store(tmp_path).read()[spec.id].status == "finished"


@pytest.mark.usefixtures("always")
def test_the_seconds_of_all_processes_are_counted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    specs, device = SPECS, torch.device("cpu")
    save = Checkpoint.save

    def much_later(self: Checkpoint, state: dict[str, Any]) -> None:
        self.spent += 1000
        save(self, state)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(Checkpoint, "save", much_later)
        for _ in range(2):
            with pytest.raises(KeyboardInterrupt):
                execute_fleet(specs, device, lambda _: None, False, tmp_path)
    for record in execute_fleet(specs, device, lambda _: None, False, tmp_path):
        assert 2000 < record.made.seconds < 2100


def test_a_checkpoint_of_other_code_of_ours_resumes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkpoint, "EVERY", 0)
    specs, device, rounds, said = SPECS, torch.device("cpu"), [0], list[str]()

    def killed(tick: Tick) -> None:
        if tick.round > 66:
            raise KeyboardInterrupt

    def first_round(**facts: Any) -> int:
        with pytest.raises(KeyboardInterrupt):
            execute_fleet(specs, device, killed, False, tmp_path)
        with monkeypatch.context() as patch:
            for name, value in facts.items():
                patch.setattr(fingerprints, name, lambda *_, value=value: value)
            rounds.clear()
            execute_fleet(
                specs, device, lambda t: rounds.append(t.round), False, tmp_path, said.append
            )
        for path in tmp_path.iterdir():
            path.unlink()
        return rounds[0]

    code = fleets.code()
    assert first_round() == 64
    assert first_round(code=code | {"sources": "0" * 12, "version": "99"}) == 64
    assert not said


def test_a_checkpoint_depends_on_data_and_libraries(compiled: bool) -> None:
    digits = {"name": "classification", "model": "logistic", "data": "digits"}
    specs = [RunSpec(algorithm="dsgd", problem=digits, **SETTINGS)]
    fingerprint = fingerprints.fingerprint_of(Fleet(specs, compiled=compiled))
    assert len(fingerprint.run["the data"]) == 64
    assert ("the compiled C++" in fingerprint.platform) == compiled


UNIT = Unit(tuple(SPECS), Setup())


def first_round_of(folder, unit=UNIT, said=None, stopped_after=None):
    """Execute a fleet of a suite, or a part of it, and return the first round that it reports."""
    rounds = []

    def on_tick(tick):
        rounds.append(tick.round)
        if stopped_after and tick.round > stopped_after:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt) if stopped_after else contextlib.nullcontext():
        perform(unit, folder, on_tick=on_tick, note=[].append if said is None else said.append)
    return rounds[0] if rounds else None


def curves_in(folder):
    return {record.id: record.curves for record in Store(folder).every()}


@pytest.mark.usefixtures("always")
def test_other_hardware_resumes_with_a_note(compiled, tmp_path, monkeypatch):
    first_round_of(tmp_path / "whole")
    first_round_of(tmp_path, Unit(UNIT.specs, Setup(compiled=compiled)), stopped_after=66)
    machine = fleets.environment(torch.device("cpu")) | {"processor": "another"}
    monkeypatch.setattr(fingerprints, "environment", lambda _: machine)
    said = []
    assert first_round_of(tmp_path, said=said) == 64
    (note,) = said
    assert "the bits may differ" in note
    assert "the processor" in note
    for run_id, curves in curves_in(tmp_path / "whole").items():
        gaps = curves_in(tmp_path)[run_id]["objective_gap"]
        assert gaps == pytest.approx(curves["objective_gap"], rel=1e-3)
    assert Store(tmp_path).clear_checkpoints() == []


@pytest.mark.usefixtures("always")
def test_the_checkpoint_of_another_run_outlives_this_one(tmp_path, monkeypatch):
    def with_data(version):
        monkeypatch.setattr(fingerprints, "version_of_data", lambda _: version * 64)

    store, said = Store(tmp_path), []
    with_data("a")
    first_round_of(tmp_path, stopped_after=66)
    (path,) = store.checkpoints.glob("*/*.pt")
    content = path.read_bytes()
    with_data("b")
    assert first_round_of(tmp_path, said=said, stopped_after=130) == 0
    assert "it is outdated (the data have changed), and is kept" in said[0]
    assert first_round_of(tmp_path) == 128
    assert store.clear_checkpoints() == [path]
    assert path.read_bytes() == content

    with_data("a")
    shutil.rmtree(store.runs)
    store.discard_checkpoints({SPECS[0].id})  # the other run still needs it
    assert first_round_of(tmp_path, stopped_after=66) == 64
    store.discard_checkpoints({spec.id for spec in SPECS})
    assert store.clear_checkpoints() == []


@pytest.mark.usefixtures("always")
@pytest.mark.parametrize("may_give_up", [True, False])
def test_three_kills_leave_the_checkpoint(may_give_up, tmp_path):
    unit = Unit(UNIT.specs, Setup(), may_give_up=may_give_up)
    first_round_of(tmp_path, unit, stopped_after=66)
    for _ in range(3):
        with Store(tmp_path).unit(unit.id) as (folder, _):
            left = (folder / OWNER_FILE).read_bytes()
        (folder / OWNER_FILE).write_bytes(left)
    if may_give_up:
        assert first_round_of(tmp_path, unit) is None
        assert len(Store(tmp_path).clear_checkpoints()) == 1
    assert first_round_of(tmp_path, unit) == 64


@pytest.mark.parametrize("signalled_at", [64, 150])
def test_sigterm_takes_effect_once_the_rounds_are_saved(signalled_at, tmp_path):
    def on_tick(tick):
        if tick.round == signalled_at:
            for _ in range(2):  # from Slurm, and again from torchrun
                signal.raise_signal(signal.SIGTERM)

    with stoppable():
        with pytest.raises(KeyboardInterrupt):
            perform(UNIT, tmp_path, on_tick=on_tick)
        assert signal.getsignal(signal.SIGTERM) is signal.default_int_handler
    assert first_round_of(tmp_path) == (64 if signalled_at == 64 else None)
    first_round_of(tmp_path / "whole")
    assert curves_in(tmp_path) == curves_in(tmp_path / "whole")
