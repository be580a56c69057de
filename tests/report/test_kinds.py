"""Each kind of item declares itself once, and all parts of the program follow."""

import pytest

import teleport_bench as tb
from teleport_bench.report.items.kinds import BUILDERS, content_of
from teleport_bench.report.items.tables import comparison
from teleport_bench.report.results import Results
from teleport_bench.suite.keys import ITEMS

SUITE = {
    "title": "Kinds",
    "run": {"nodes": 4, "problem": "quadratic", "lr": 0.1, "rounds": 3},
    "method": [{"algorithm": "dsgd"}],
}
REQUIRED = {
    "table": {"values": ["consensus"]},
    "figure": {"y": "consensus"},
    "profile": {"metric": "consensus"},
    "timeline": {},
    "map": {"metric": "consensus", "columns": ["nodes"]},
}


def test_each_kind_with_files_has_a_builder():
    assert {kind for kind in ITEMS.values() if kind.files} == set(BUILDERS)


@pytest.mark.parametrize("key", ITEMS)
def test_an_invalid_item_is_the_only_mistake_of_its_suite(key):
    with pytest.raises(tb.UserError, match=key) as error:
        tb.Suite.from_source("kinds", SUITE | {key: [3]})
    assert len(str(error.value).splitlines()) == 1


@pytest.mark.parametrize("key", [key for key, kind in ITEMS.items() if kind.files])
def test_a_kind_makes_the_files_that_it_declares(key):
    suite = tb.Suite.from_source("kinds", SUITE | {key: [{"name": "x", **REQUIRED[key]}]})
    (item,) = suite.spec.items
    table, draw = content_of(Results.of(suite, {}), item)
    assert (table is not None, draw is not None) == ("table" in item.files, "figure" in item.files)


def test_compare_shows_the_metric_of_a_map():
    def results(lr):
        winners = {"name": "winners", "metric": "objective_gap", "columns": ["nodes"]}
        source = SUITE | {"run": SUITE["run"] | {"lr": lr}, "map": [winners]}
        suite = tb.Suite.from_source("kinds", source)
        records = tb.run_fleet([run.spec for run in suite.planned()], compile="off")
        return Results.of(suite, {record.id: record for record in records})

    assert "objective_gap-changed" in [t.name for t in comparison(results(0.1), results(0.2))]
