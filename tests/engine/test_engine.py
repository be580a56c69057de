"""The choice of the engine that makes the rounds, and the measured time of rounds."""

from __future__ import annotations

import itertools
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

import teleport_bench as tb
from teleport_bench import RunSpec, UserError, native
from teleport_bench.core import trace
from teleport_bench.engine.fleet import Fleet, Tick
from teleport_bench.execution.device import pick_engine
from teleport_bench.record import Store
from teleport_kernels.build import Library

pytestmark = pytest.mark.usefixtures("undrawn")

CPU = torch.device("cpu")
needs_compiler = pytest.mark.skipif(
    not native.available(), reason="no C++ compiler on this machine"
)


def spec(**settings: Any) -> RunSpec:
    defaults = {"algorithm": "dsgd", "nodes": 4, "problem": "quadratic", "lr": 0.1, "rounds": 70}
    return RunSpec.model_validate(defaults | settings)


def test_without_a_compiler_on_is_an_error_and_auto_runs_in_torch(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(native, "available", lambda: False)
    with pytest.raises(UserError, match=r"needs the compiled C\+\+.*teleport_kernels.compile"):
        pick_engine("on", CPU)
    assert Fleet([spec()], compiled=True).engine == "torch"


@needs_compiler
@pytest.mark.parametrize("compiled", [True, False])
def test_torch_has_one_thread_while_the_pool_works(compiled: bool) -> None:
    program, seen = Fleet([spec()], compiled=compiled), []
    before = torch.get_num_threads()
    torch.set_num_threads(3)
    try:
        program.advance(lambda _: seen.append(torch.get_num_threads()))
        assert set(seen) == {1 if compiled else 3}
        assert torch.get_num_threads() == 3

        def stop(_: Tick) -> None:
            raise KeyboardInterrupt

        with pytest.raises(KeyboardInterrupt):
            Fleet([spec()], compiled=compiled).advance(stop)
        assert torch.get_num_threads() == 3
    finally:
        torch.set_num_threads(before)


def test_the_error_for_an_unknown_mode_suggests_the_nearest() -> None:
    with pytest.raises(UserError, match="did you mean 'auto'"):
        tb.run(spec(), compile="atuo")


def test_a_failure_of_the_compiler_causes_one_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    def fails(_: Library) -> Any:
        raise FileNotFoundError("no g++")

    monkeypatch.setattr(Library, "load", fails)
    native.calls.library.cache_clear()
    try:
        with pytest.warns(RuntimeWarning, match=r"rounds run in torch.*no g\+\+"):
            assert not native.available()
        assert not native.available()
    finally:
        native.calls.library.cache_clear()


def test_every_phase_of_a_run_is_timed() -> None:
    record = tb.run(spec(rounds=500), "cpu")
    assert set(record.made.phases) == {"data", "gradient", "mix", "metric"}
    assert all(seconds > 0 for seconds in record.made.phases.values())
    assert sum(record.made.phases.values()) <= record.made.seconds


@pytest.mark.parametrize("mode", ["off", pytest.param("on", marks=needs_compiler)])
def test_a_profile_is_a_trace_of_all_phases(
    mode: str,
    run: Callable[..., Any],
    write: Callable[..., Path],
    texts: dict[str, str],
    tmp_path: Path,
) -> None:
    file = tmp_path / "trace.json"
    done = run(write(texts["tiny"]), "--compile", mode, "--set", "rounds=200", "--profile", file)
    assert done.code == 0
    assert f"trace: {file}" in done.err
    events = json.loads(file.read_text())["traceEvents"]
    spans = [event for event in events if event["ph"] == "X"]
    rounds = 2 * 200  # of two fleets
    for name in ("gradient", "mix"):
        assert sum(event["name"] == name for event in spans) == rounds
    assert {"data", "metric", "dsgd", "teleportation"} <= {event["name"] for event in spans}
    for event in spans:
        assert event["dur"] >= 0
        assert event["ts"] >= 0
    # phases follow each other, and lie within their fleet
    inner = sorted((e["ts"], e["ts"] + e["dur"]) for e in spans if e["tid"] == 1)
    assert all(a[1] <= b[0] + 1e-3 for a, b in itertools.pairwise(inner))


def test_a_trace_has_a_limited_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trace, "MAX_EVENTS", 3)
    with trace.recording() as taken:
        assert trace.current() is taken
        for _ in range(5):
            taken.add("x", 0.0, 1.0)
    assert taken.dropped == 2
    assert trace.current() is None


def test_a_profile_that_cannot_be_written_is_refused_before_anything_runs(
    run: Callable[..., Any], write: Callable[..., Path], texts: dict[str, str], tmp_path: Path
) -> None:
    done = run(write(texts["tiny"]), "--profile", tmp_path / "no" / "where.json")
    assert done.code == 2
    assert "cannot write the trace" in done.err
    assert not list((tmp_path / "out").rglob("runs/*"))


TIMED = """
[[table]]
name = "time"
values = ["round_time"]

[[figure]]
name = "time"
y = "round_time"
x = "nodes"
"""


def test_round_time_is_a_metric_for_tables_and_figures_against_settings(
    run: Callable[..., Any], write: Callable[..., Path], texts: dict[str, str], tmp_path: Path
) -> None:
    done = run(write("alone = true\n" + texts["tiny"] + TIMED), "--verbose")
    assert done.code == 0, done.err
    assert "microseconds" in done.out  # and below it, in a narrow column, "a round"
    records = Store(tmp_path / "out" / "tiny").read()
    assert {record.made.fleet["runs"] for record in records.values()} == {1}
    assert (tmp_path / "out" / "tiny" / "figures" / "time.svg").exists()


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (TIMED.replace('x = "nodes"', 'x = "rounds"'), "and no curve: set x to a setting"),
        (
            '\n[tune]\nlr = [0.1]\nseeds = [9]\nmetric = "round_time"\n',
            "it cannot choose step sizes",
        ),
    ],
)
def test_round_time_is_refused_where_it_has_no_curve(
    text: str,
    message: str,
    run: Callable[..., Any],
    write: Callable[..., Path],
    texts: dict[str, str],
) -> None:
    suite = texts["tiny"].replace("lr = 0.1\n", "") if "tune" in text else texts["tiny"]
    done = run(write(suite + text))
    assert done.code == 2
    assert message in done.err
