"""Callbacks follow runs, and an interrupt returns all results so far."""

from __future__ import annotations

import io
import sys
import time
from collections.abc import Mapping
from typing import Any

import pytest

import teleport_bench as tb
from teleport_bench import Record, RunSpec
from teleport_bench.engine.fleet import Tick
from teleport_bench.execution.progress import Meter


def specs(**settings: Any) -> list[RunSpec]:
    common = {"nodes": 4, "problem": "quadratic", "lr": 0.1, "rounds": 130, "eval_every": 10}
    methods: list[dict[str, Any]] = [
        {"algorithm": "dsgd"},
        {"algorithm": "dsgd", "lr": 0.2},
        {"algorithm": "teleportation", "active": 2},
    ]
    return [RunSpec(**(common | method | settings)) for method in methods]


class Seen:
    """Stores the arguments of all its calls."""

    def __init__(self) -> None:
        self.points: dict[str, list[Mapping[str, float]]] = {}
        self.records: list[Record] = []

    def on_point(self, spec: RunSpec, point: Mapping[str, float]) -> None:
        assert spec.id not in {record.id for record in self.records}
        self.points.setdefault(spec.id, []).append(point)

    def on_record(self, record: Record) -> None:
        self.records.append(record)


def curves(points: list[Mapping[str, float]]) -> dict[str, list[float]]:
    return {name: [point[name] for point in points] for name in points[0]}


@pytest.mark.parametrize("stop", [None, {"metric": "objective_gap", "value": 0.05, "window": 2}])
def test_a_callback_sees_every_point_and_every_record(stop: Any) -> None:
    seen = Seen()
    records = tb.run_fleet(specs(stop=stop), callbacks=[seen])
    assert sorted(r.id for r in seen.records) == sorted(r.id for r in records)
    for record in records:
        assert curves(seen.points[record.id]) == record.curves


def test_a_callback_that_raises_is_removed_and_the_runs_continue() -> None:
    class Broken(Seen):
        def on_point(self, spec: RunSpec, point: Mapping[str, float]) -> None:
            super().on_point(spec, point)
            if point["rounds"] == 20:
                raise OSError("no connection")

    broken, seen = Broken(), Seen()
    with pytest.warns(RuntimeWarning, match="Broken.on_point raised OSError: no connection"):
        record = tb.run(specs()[0], callbacks=[broken, seen])
    assert record.status == "finished"
    assert (len(broken.points[record.id]), len(seen.points[record.id])) == (3, 14)
    with pytest.raises(
        tb.UserError, match="a callback needs on_point and on_record, got <built-in"
    ):
        tb.run(specs()[0], callbacks=[print])  # type: ignore[list-item]


def test_an_interrupt_returns_all_records_so_far(capsys: pytest.CaptureFixture[str]) -> None:
    """The first fleet has ended, and the second one is at round 60; no other one starts."""
    expected = tb.run_fleet(specs())

    def interrupt(tick: Tick) -> None:
        if tick.evaluation and tick.round == 60 and len(tick.evaluation.specs) == 1:
            raise KeyboardInterrupt

    last = specs(topology="star")[0].model_copy(update={"momentum": 0.5})
    records = tb.run_fleet([*specs(), last], on_tick=interrupt)
    statuses = [record.status for record in records]
    assert statuses == ["finished", "finished", "interrupted", "interrupted"]
    assert [r.result() for r in records[:2]] == [r.result() for r in expected[:2]]
    part = {name: values[:7] for name, values in expected[2].curves.items()}
    assert records[2].curves == part
    assert records[3].curves == {}
    assert "interrupted: 2 of 4 runs had finished" in capsys.readouterr().err
    with pytest.raises(KeyError, match="is interrupted"):
        records[2].final("objective_gap")


def test_progress_in_a_notebook_is_a_bar(monkeypatch: pytest.MonkeyPatch) -> None:
    import tqdm.auto

    class Stream:
        """The stderr of a notebook's kernel."""

        __module__ = "ipykernel.iostream"
        texts: list[str] = []

        def write(self, text: str) -> None:
            self.texts.append(text)

        def flush(self) -> None: ...

    monkeypatch.setattr(sys, "stderr", Stream())
    bars = []
    real = tqdm.auto.tqdm
    monkeypatch.setattr(tqdm.auto, "tqdm", lambda **o: bars.append(real(**o)) or bars[-1])
    tb.run_fleet(specs(), progress=True)
    (bar,) = bars
    assert bar.n == bar.total == 130 * (4 + 4 + 2)
    assert "100%" in Stream.texts[-2] + Stream.texts[-1]


def test_progress_on_a_terminal_counts_later_runs_and_hides_unknown_times(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class Terminal(io.StringIO):
        def isatty(self) -> bool:
            return True

    now = 0.0
    monkeypatch.setattr(time, "monotonic", lambda: now)
    monkeypatch.setattr(sys, "stderr", screen := Terminal())
    given = specs()
    work = sum(spec.n_active * spec.rounds for spec in given)
    with Meter() as meter:
        meter.stage("reading data")
        assert screen.getvalue().endswith("reading data ...\r")
        meter.start(given)
        shares: list[float] = []
        for phase in ("tuning", "reported"):
            meter.phase(phase, 5)
            meter.fleet(given)
            for step in range(1, 11):
                now += 1
                meter.tick(Tick(work // 10, 13 * step))
                bar: Any = meter._bar
                shares.append(bar.n / bar.total)
                assert ("left" in bar.postfix) == (now >= 4), now
                assert bar.desc == f"{phase} runs 1-3 of 5"
            if phase == "tuning":
                meter.start(given)
        assert min(shares[10:]) > 0.5  # it does not begin anew
        assert shares[-1] == 1


def test_progress_of_an_enlarged_suite_only_counts_its_new_runs(monkeypatch, tmp_path):
    def suite(nodes):
        source = {
            "title": "Enlarged",
            "run": {"problem": "quadratic", "rounds": 10},
            "grid": {"nodes": nodes, "seed": [0, 1, 2]},
            "tune": {"lr": [0.01, 0.1], "seeds": [100], "extend": 0, "metric": "objective_gap"},
            "method": [{"algorithm": "dsgd"}],
        }
        return tb.Suite.from_source("enlarged", source)

    counted = []
    monkeypatch.setattr(Meter, "start", lambda _, runs: counted.append([run.nodes for run in runs]))
    tb.run_suite(suite([8]), out=tmp_path)
    tb.run_suite(suite([8, 4]), out=tmp_path)
    assert counted == [[8] * 5, [8] * 3, [4] * 5, [4] * 3]  # two trials, then three seeds


def test_progress_only_shows_a_recent_metric(monkeypatch):
    meter, shown = Meter(show=False), []
    monkeypatch.setattr(meter, "moved", lambda _, text: shown.append("accuracy" in text))
    for t, value in ((0, 0.1), (64, None), (100, 0.9), (110, None), (192, None)):
        meter.tick(Tick(0, t, "test_accuracy", value))
    assert shown == [False, False, True, True, False]
