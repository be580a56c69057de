"""All CSV files have the same bytes on every system, keep their numbers, and have no formulas."""

from __future__ import annotations

import io
import math
from collections.abc import Callable

import pandas as pd
import pytest

import teleport_bench as tb
from teleport_bench.report.build import build
from teleport_bench.report.csv_files import frame_to_csv, to_csv, with_columns

FRAME = pd.DataFrame(
    {
        "label": ["ζ², a", 'say "b"', "two\nlines", None],
        "gap": [-1 / 3, -2.5e-17, -math.inf, math.nan],
        "seed": [-1, 0, 1, 2**62],
        "setting": ["-1e-05", 0.1, True, None],
    }
)


@pytest.mark.parametrize("form", [None, ".6g"])
def test_a_frame_is_written_as_pandas_writes_it_on_linux(
    form: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = FRAME.to_csv(index=False, lineterminator="\n", float_format=form and f"%{form}")
    monkeypatch.setattr("os.linesep", "\r\n")
    assert frame_to_csv(FRAME, form) == expected.encode("utf-8")


def test_formulas_are_quoted_once() -> None:
    content = to_csv(["=a", "b"], [["@x", "'=1"], ["-x", "'plain"], ["-3", -3]])
    assert content == b"'=a,b\n'@x,''=1\n'-x,'plain\n-3,-3\n"
    assert with_columns(content, {"c": "=2"}) == content.replace(b"\n", b",'=2\n").replace(
        b"b,'=2", b"b,c"
    )


def test_the_csv_files_of_a_report(make_record: Callable[..., tb.Record]) -> None:
    claim = {"name": "c", "text": "t", "source": "assumed", "metric": "objective_gap"}
    source = {
        "title": "Formulas",
        "run": {"nodes": 4, "rounds": 5, "lr": 0.1, "problem": "quadratic"},
        "grid": {"seed": [0, 1, 2, 3, 4]},
        "method": [{"algorithm": "dsgd", "label": "=1+1"}, {"algorithm": "d2", "label": "B"}],
        "table": [{"name": "gap", "values": ["objective_gap"]}],
        "claim": [claim | {"better": "=1+1", "than": "B"}],
    }
    suite = tb.Suite.from_source("formulas", source)
    gaps = {"=1+1": 0.1, "B": 1.0}
    records = [make_record(run.spec, objective_gap=gaps[run.label]) for run in suite.planned()]
    _, files = build(suite, {record.id: record for record in records})
    frames = {name: pd.read_csv(io.BytesIO(files[name])) for name in files if ".csv" in name}
    for name in ("runs.csv", "tables/gap.csv"):
        assert set(frames[name]["method"]) == {"'=1+1", "B"}
    (row,) = frames["tables/claims.csv"].to_dict("records")
    assert (row["verdict"], row["holds"]) == ("holds", "1 of 1")
    assert row["metric"] in row["sentence"]
