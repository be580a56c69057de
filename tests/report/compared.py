"""A suite of two methods with hand-made results, for the tests of comparisons."""

import random

import teleport_bench as tb
from teleport_bench.report.items.tables import build_table
from teleport_bench.report.results import Results

GAP = "objective_gap"
A = {"algorithm": "teleportation", "active": 2, "label": "A"}
B = {"algorithm": "dsgd", "label": "B"}
TABLE = {"name": "t", "values": [GAP], "difference": ["A", "B"], "best": "bold"}
CLAIM = {"name": "c", "text": "A wins.", "source": "assumed", "metric": GAP, "min_seeds": 2}
CLAIM |= {"better": "A", "than": "B"}


def score(spec):
    return random.Random(spec.id).uniform(1, 2)


def results_of(make_record, methods=(A, B), table=None, grid=None, score=score, **keys):
    """Plan a suite. `score` gives a run its value of all metrics, a status, or no record."""
    source = {"title": "T", "method": [*methods], "table": [TABLE | (table or {})]}
    source["run"] = {"problem": {"name": "quadratic", "dim": 2}, "nodes": 4, "lr": 0.1, "rounds": 4}
    source["grid"] = {"seed": [0, 1, 2]} | (grid or {})
    suite = tb.Suite.from_source("t", source | keys)
    records = {}
    for spec in (run.spec for run in suite.planned()):
        value = score(spec)
        if isinstance(value, str):
            records[spec.id] = make_record(spec, value, **{GAP: 1.0})
        elif value is not None:
            metrics = (GAP, "consensus", "test_accuracy", "test_accuracy_rows")
            records[spec.id] = make_record(spec, **dict.fromkeys(metrics, value))
    return Results.of(suite, records)


def table_of(results):
    return build_table(results, results.suite.spec.table[0])


def cells_of(table, kind):
    return [cell for row in table.rows for cell in row if isinstance(cell, kind)]
