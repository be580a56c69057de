"""Runs, records and suites as Python and notebooks show them."""

from __future__ import annotations

from html.parser import HTMLParser
from typing import Any

import matplotlib as mpl
import numpy as np
import pandas as pd
import pytest
import torch

import teleport_bench as tb
from teleport_bench import RunSpec

MLP = {"name": "mlp", "hidden": [8]}
SPECS: dict[str, dict[str, Any]] = {
    "RunSpec(algorithm='dsgd', nodes=4, problem='quadratic', lr=0.1, rounds=6)": {"active": 4},
    "RunSpec(algorithm='teleportation', nodes=4, active=4, topology='star', problem='quadratic', "
    "lr=0.1, rounds=6, seed=3)": {
        "algorithm": "teleportation",
        "active": 4,
        "seed": 3,
        "topology": {"name": "star"},
    },
    "RunSpec(algorithm='allreduce', nodes=4, problem={'name': 'classification', 'model': {'name': "
    "'mlp', 'hidden': (8,)}, 'data': {'name': 'digits'}}, lr=0.1, rounds=6)": {
        "algorithm": "allreduce",
        "problem": {"name": "classification", "model": MLP, "data": "digits"},
    },
    "RunSpec(algorithm='dsgd', nodes=4, problem='quadratic', lr=0.1, rounds=6, eval_every=2, "
    "stop={'metric': 'consensus', 'value': 1.0}, message_loss=0.1)": {
        "eval_every": 2,
        "stop": {"metric": "consensus", "value": 1},
        "loss": 0.1,
    },
}


def spec(**settings: Any) -> RunSpec:
    common = {"algorithm": "dsgd", "nodes": 4, "problem": "quadratic", "lr": 0.1, "rounds": 6}
    return RunSpec(**(common | settings))


@pytest.mark.parametrize("call", SPECS, ids=range(len(SPECS)))
def test_a_spec_is_shown_as_the_shortest_call_that_makes_it(call: str) -> None:
    made = spec(**SPECS[call])
    assert repr(made) == str(made) == call
    assert eval(call).id == made.id


def text_of(shown: str) -> str:
    """Return the text of some HTML, and check that every tag is closed that needs it."""
    texts, ahead = list[str](), list[str]()
    parser = HTMLParser()
    parser.handle_data = texts.append  # type: ignore[method-assign]
    parser.handle_starttag = lambda tag, _: ahead.append(tag)  # type: ignore[method-assign]
    parser.handle_endtag = lambda tag: _closed(ahead.pop(), tag)  # type: ignore[method-assign]
    parser.feed(shown)
    assert ahead == []
    return " ".join(texts)


def _closed(opened: str, closed: str) -> None:
    assert opened == closed


def test_a_record_has_a_repr_a_frame_and_a_plot() -> None:
    mpl.use("agg")
    one, two = tb.run_fleet([spec(), spec(algorithm="teleportation", active=2)])
    assert repr(one) == str(one)
    assert repr(one).startswith(f"<Record {one.id}: dsgd, n = 4, finished after 6 rounds, ")
    assert len(repr(one)) < 120
    frame = one.to_frame()
    assert frame["rounds"].tolist() == [0, 1, 2, 3, 4, 5, 6]
    assert {name: frame[name].tolist() for name in one.curves} == one.curves
    ax = one.plot("objective_gap")
    assert two.plot("objective_gap", ax=ax) is ax
    assert [line.get_label() for line in ax.lines] == ["dsgd, n = 4", "teleportation, n = 4, k = 2"]
    assert ax.lines[0].get_ydata().tolist() == one.curves["objective_gap"]
    assert (ax.get_yscale(), ax.get_ylabel()) == ("log", "f(x̄) − f*")
    mpl.pyplot.close(ax.figure)
    shown = one._repr_html_()
    assert "finished after 6 rounds" in text_of(shown)
    assert shown.count("<polyline") == 6
    with pytest.raises(tb.UserError, match="no curve 'consesus'; did you mean 'consensus'"):
        one.plot("consesus")


def test_records_are_one_frame_with_their_settings() -> None:
    problem = {"name": "classification", "model": MLP, "data": "digits"}
    runs = [spec(problem=problem), spec(algorithm="teleportation", active=2, seed=3), spec()]
    records = tb.run_fleet(runs)
    frame = tb.to_frame(records)
    assert frame["id"].tolist() == [record.id for record in records for _ in range(7)]
    pd.testing.assert_frame_equal(tb.to_frame(records[1]), records[1].to_frame())
    last = frame.groupby("method", sort=False).last()
    assert last.index.tolist() == ["D-SGD", "TELEPORTATION, k=2"]
    assert last["algorithm.name"].tolist() == ["dsgd", "teleportation"]
    assert last["algorithm"].tolist() == ["dsgd", "teleportation (holders uniform)"]
    assert last[["seed", "nodes", "active", "lr"]].to_numpy().tolist() == [
        [0, 4, 4, 0.1],
        [3, 4, 2, 0.1],
    ]
    assert frame["problem.model.hidden"].dropna().unique().tolist() == ["[8]"]
    assert frame["rounds"].tolist() == [*range(7)] * 3  # the axis, and not the setting
    failed = records[0].model_copy(update={"status": "failed", "curves": {}})
    assert len(tb.to_frame([failed])) == len(tb.to_frame([])) == 0


def test_a_record_without_curves_shows_the_reason() -> None:
    failed = tb.run(spec()).model_copy(
        update={"status": "failed", "curves": {}, "error": "x < <b>"}
    )
    assert repr(failed) == f"<Record {failed.id}: dsgd, n = 4, failed: x < <b>>"
    assert "failed: x < <b>" in text_of(failed._repr_html_())
    with pytest.raises(tb.UserError, match="has no curves, since it is failed"):
        failed.plot()


def test_a_topology_is_drawn_unless_it_is_too_large_to_see() -> None:
    graph = tb.topology("one_peer_exponential", np.int64(8))
    assert repr(graph) == "<Topology: 8 nodes, 3 rounds that repeat>"
    drawn = graph._repr_svg_()
    assert (drawn.count("<circle"), drawn.count("<path")) == (24, 3)
    assert tb.topology("ring", torch.tensor(1000))._repr_svg_() is None


def test_a_suite_is_shown_with_its_methods() -> None:
    suite = tb.Suite.load("demo")
    assert repr(suite) == "<Suite demo: 200 runs, 240 that tune>"
    assert "TELEPORTATION, k=8 40 48" in text_of(suite._repr_html_())
