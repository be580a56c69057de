"""Commands on finished results repeat none of the work that grows with the number of runs."""

import shutil
from unittest import mock

import pytest

import teleport_bench as tb
from teleport_bench.record import Records
from teleport_bench.suite import suite as suite_module

pytestmark = pytest.mark.usefixtures("undrawn")

SUITE = """title = "Finished"
run = { rounds = 20, nodes = 4, problem = { name = "quadratic", dim = 3 } }
method = [{ algorithm = "dsgd" }, { algorithm = "allreduce" }]
grid = { seed = [0, 1] }
tune = { lr = [0.01, 0.1, 0.3], extend = 0, metric = "objective_gap" }
"""


@pytest.fixture
def finished(bench, tmp_path):
    """The results folder of the suite `s.toml`."""
    path = tmp_path / "s.toml"
    path.write_text(SUITE)
    assert bench("run", path, "--out", tmp_path / "out", "--compile", "off").code == 0
    return tmp_path / "out" / "s"


def watching(owner, name):
    return mock.patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


def test_an_edited_suite_is_planned_once_besides_the_stored_one(bench, finished, tmp_path):
    (suite := tmp_path / "s.toml").write_text(SUITE.replace("Finished", "Edited"))
    with watching(suite_module, "expand") as expand:
        assert "Edited" in bench("report", suite, "--out", finished.parent).out
    assert expand.call_count == 2
    assert bench("report", suite, "--out", finished.parent, "--check").code == 0


def test_a_finished_suite_is_read_once_for_its_runs_and_once_for_its_report(
    bench, finished, tmp_path
):
    with watching(Records, "read") as read:
        again = bench("run", tmp_path / "s.toml", "--out", finished.parent, "--compile", "off")
    assert "0 of them new" in again.err
    assert sum(call.args[1].parent == finished for call in read.call_args_list) == 2


def test_merging_a_copy_writes_no_records(bench, finished, tmp_path):
    shutil.copytree(finished, tmp_path / "copy")
    with watching(Records, "write") as write:
        assert "0 records" in bench("merge", finished, tmp_path / "copy").err
    write.assert_not_called()


def test_trials_that_differ_in_rate_and_seed_are_validated_once(finished):
    results = tb.load_results(finished)
    with watching(tb.RunSpec, "model_validate") as validate:
        trials = results.tuning
    assert (len(trials), validate.call_count) == (2 * 3 * 5, 2)
    for run_id, trial in trials.iterrows():
        stored = results.records[run_id].spec
        assert (trial["lr"], trial["seed"]) == (stored["lr"], stored["seed"])
