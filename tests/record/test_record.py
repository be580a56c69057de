"""Records are consistent or refused."""

import json
import re
from pathlib import Path

import pytest

from teleport_bench import Record, RunSpec
from teleport_bench.record.schema import Made

SPEC = RunSpec(algorithm="dsgd", nodes=4, problem="quadratic", lr=0.1, rounds=8, eval_every=4)


@pytest.fixture
def record(make_record):
    """A finished run."""
    return make_record(SPEC, objective_gap=0.5)


def change(record, **fields):
    """Return the record with changed content, validated again."""
    return Record.model_validate(record.model_dump() | fields)


def test_a_record_survives_json(make_record):
    for status in ("finished", "diverged", "failed"):
        record = make_record(SPEC, status)
        assert Record.model_validate_json(record.model_dump_json()) == record


NONSENSE = {
    "curves of two lengths": ({"curves": {"rounds": [0, 1], "consensus": [0]}}, "one length"),
    "a failed run with curves": (
        {"status": "failed", "error": "boom", "curves": {"rounds": [0]}},
        "failed run has no curves",
    ),
    "a failed run without an error": ({"status": "failed", "curves": {}}, "error belongs to"),
    "a finished run with an error": ({"error": "boom"}, "error belongs to"),
    "a diverged run without a round": ({"status": "diverged"}, "diverged_at belongs to"),
    "a finished run that diverged": ({"diverged_at": 4}, "diverged_at belongs to"),
    "a failed run that diverged": (
        {"status": "failed", "error": "boom", "curves": {}, "diverged_at": 4},
        "diverged_at belongs to",
    ),
    "an unknown status": ({"status": "killed"}, "status"),
    "another version of the layout": ({"schema_version": 2}, "schema_version"),
    "an unknown key": ({"comment": "x"}, "unknown key 'comment'"),
    "no settings": ({"spec": None}, "spec"),
    "a curve of text": ({"curves": {"rounds": ["many"]}}, "curves"),
}


@pytest.mark.parametrize(("fields", "message"), NONSENSE.values(), ids=NONSENSE)
def test_a_record_that_contradicts_itself_is_refused(record, fields, message):
    with pytest.raises(ValueError, match=message):
        change(record, **fields)


@pytest.mark.parametrize("number", [float("nan"), float("inf"), -float("inf")])
def test_a_record_only_has_finite_numbers(record, number):
    with pytest.raises(ValueError, match="finite"):
        change(record, curves={"objective_gap": [1.0, number]})
    with pytest.raises(ValueError, match="finite"):
        Made.model_validate(record.made.model_dump() | {"seconds": number})
    with pytest.raises(ValueError, match="finite"):
        Made.model_validate(record.made.model_dump() | {"phases": {"mix": number}})


def test_a_finished_run_has_final_values(record):
    assert record.final("objective_gap") == 0.5
    assert record.final("rounds") == 8
    with pytest.raises(KeyError, match="test_accuracy"):
        record.final("test_accuracy")


@pytest.mark.parametrize("status", ["diverged", "failed"])
def test_a_run_that_did_not_finish_has_no_final_value(make_record, status):
    record = make_record(SPEC, status, **({} if status == "failed" else {"objective_gap": 0.5}))
    for metric in ("objective_gap", "rounds"):
        with pytest.raises(KeyError, match=f"no final {metric}, since it is {status}"):
            record.final(metric)


def test_a_result_is_the_record_without_made(record):
    other = change(record, made=record.made.model_dump() | {"seconds": 99.0, "date": "tomorrow"})
    assert other != record
    assert other.result() == record.result()
    only_of_some_methods = {"calls", "node_data"}
    assert set(record.result()) == set(Record.model_fields) - {"made"} - only_of_some_methods


def test_the_example_in_the_reference_is_a_record(make_record):
    page = (Path(__file__).parents[2] / "docs/reference/files.md").read_text()
    (example,) = re.findall(r"```json\n(.*?)```", page, re.DOTALL)
    content = json.loads(example)
    spec = RunSpec.model_validate(content["spec"])
    assert content["spec"] == spec.model_dump(mode="json")
    assert content["id"] == spec.id
    record = Record.model_validate(content)
    assert record.model_dump().keys() == content.keys()
    assert make_record(spec, objective_gap=1.0).made.model_dump().keys() == content["made"].keys()
    assert {"`" + key + "`" for key in content} - {"`schema_version`"} <= set(
        re.findall(r"`\w+`", page.partition("| key | what |")[2])
    )


def test_an_early_record_without_later_fields_is_read(record):
    """As written before there were targets."""
    content = json.loads(record.model_dump_json())
    del content["reached_at"], content["made"]["engine"]
    assert Record.model_validate(content) == record
