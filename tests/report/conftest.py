"""Fixtures: suites with hand-made records, and the panels that are drawn."""

import shutil
import tomllib

import pytest
from pages import ONE_FIGURE

from teleport_bench import Suite
from teleport_bench.report import chart_drawing
from teleport_bench.report.items import figures


@pytest.fixture
def hand(texts, make_record):
    """Make a suite and hand-made records of its runs: (suite, records by id).

    score: (planned run) -> final objective gap, a status, or None for no record. Figures are only
    SVG, unless `edit` sets another style.
    """

    def hand(score=lambda run: run.spec.seed + 1.0, name="tiny", edit=None):
        source = tomllib.loads(texts[name]) | {"style": {"formats": []}}
        if edit:
            edit(source)
        suite = Suite.from_source("hand", source)
        records = {}
        for run in suite.planned():
            value = score(run)
            if isinstance(value, str):
                finals = {} if value == "failed" else {"objective_gap": 1.0, "consensus": 1.0}
                records[run.spec.id] = make_record(run.spec, value, **finals)
            elif value is not None:
                finals = {"objective_gap": value, "consensus": 0.5}
                records[run.spec.id] = make_record(run.spec, **finals)
        return suite, records

    return hand


@pytest.fixture
def folder(finished, tmp_path):
    """A copy of the finished run's folder, out/suite, which a test may change."""
    shutil.copytree(finished, tmp_path / "copy")
    return tmp_path / "copy" / "out" / "suite"


@pytest.fixture
def drawn(monkeypatch):
    """The axes of each panel that is drawn, with its points as a list of dicts."""
    found = []
    axes = []
    draw_panel, draw = chart_drawing.draw_panel, figures.draw

    def watch(*arguments):
        axes.clear()
        drawing = draw(*arguments)
        for i, ax in enumerate(axes):
            found.append((ax, [point for point in drawing.points if point["panel"] == i]))
        return drawing

    monkeypatch.setattr(figures, "draw", watch)
    monkeypatch.setattr(
        chart_drawing, "draw_panel", lambda ax, *rest: axes.append(ax) or draw_panel(ax, *rest)
    )
    return found


@pytest.fixture
def zetas(hand):
    """A suite over two n, zeta2 and sigma2, and records whose gap is 100 n + 10 zeta2 + sigma2."""

    def zetas(edit=None, score=None):
        def change(source):
            source["grid"] |= {"problem.zeta2": [0.5, 8.0], "problem.sigma2": [0.0, 1.0]}
            source["table"] = []
            if edit:
                edit(source)

        def gap(run):
            problem = run.spec.problem
            return 100 * run.spec.nodes + 10 * problem["zeta2"] + problem["sigma2"]

        return hand(score or gap, edit=change)

    return zetas


@pytest.fixture
def targets(hand):
    """Make the tiny suite with a target; reached: returns the round of a run, or None."""

    def targets(reached, edit=None):
        def change(source):
            source["run"]["stop"] = {"metric": "objective_gap", "value": 0.01}
            source["table"] = [{"name": "t", "values": ["rounds_to_target"], "pivot": "nodes"}]
            source["figure"] = [ONE_FIGURE | {"y": "rounds_to_target"}]
            if edit:
                edit(source)

        suite, records = hand(lambda _: 0.02, edit=change)
        at = {run.spec.id: reached(run) for run in suite.planned()}
        return suite, {k: r.model_copy(update={"reached_at": at[k]}) for k, r in records.items()}

    return targets
