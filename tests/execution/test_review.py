"""What `run` and `launch` do with stored runs that no longer answer their question."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

import teleport_bench as tb
from teleport_bench.core import plugins, registry
from teleport_bench.execution.executors.slurm import JobChain
from teleport_bench.record import Store, corrections
from teleport_bench.record.corrections import Correction

PLUGIN = """
import teleport_bench as tb
from my_share import SHARE


@tb.ALGORITHMS.register("lazy")
class Lazy(tb.Algorithm):
    search_space = {}

    def step(self, state, r):
        x = state["x"]
        y = r.sgd_step(x, r.gradient(x), state.get("momentum"))
        return state | {"x": r.combine((1 - SHARE, y), (SHARE, r.mix(y)))}
"""
SUITE = """
title = "A comparison"
method = [{ algorithm = "local_sgd" }, { algorithm = "lazy" }]
run = { nodes = 4, rounds = 30, lr = 0.1, problem = "quadratic" }
grid.seed = [0, 1, 2]
table = [{ name = "error", values = ["distance_rows"] }]
"""
TUNED = SUITE.replace("lr = 0.1, ", "") + (
    'tune = { lr = [0.01, 0.1, 0.3], seeds = [9], extend = 0, metric = "distance_rows" }\n'
)
ONLY_LAZY = ("--set", 'method=[{ algorithm = "lazy" }]')
FOLDER = Path("results/s")
RUN = ("run", "s.toml", "--plugin", "lazy.py", "--device", "cpu")


@pytest.fixture
def command(bench, tmp_path, monkeypatch):
    """Run a command as a new process would, which reads the user's files again."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    Path("lazy.py").write_text(PLUGIN)
    Path("s.toml").write_text(SUITE)
    share(0.01)
    tb.ALGORITHMS.names()
    entries = tb.ALGORITHMS.entries()

    def command(*words):
        tb.ALGORITHMS.restore(entries)
        registry.clear_component_caches()
        plugins.LOADED.clear()
        sys.modules.pop("my_share", None)
        return bench(*words)

    return command


def share(value, comment=""):
    Path("my_share.py").write_text(f"SHARE = {value}  # {comment}\n")


def curves(folder=FOLDER):
    return {record.id: record.curves for record in Store(Path(folder)).every()}


def final_errors(folder=FOLDER):
    return tb.load_results(folder).runs["distance_rows"].to_dict()


@pytest.mark.parametrize(("suite", "n_repeated"), [(SUITE, 3), (TUNED, 6)], ids=["plain", "tuned"])
def test_an_edit_repeats_its_runs_and_keeps_the_earlier_ones(suite, n_repeated, command):
    Path("s.toml").write_text(suite)
    command(*RUN)
    earlier = curves()
    share(1.0)
    assert f"{n_repeated} stored runs are outdated" in command(*RUN, "--dry-run").out
    assert curves() == earlier

    done = command(*RUN)
    assert f"{n_repeated} stored runs are outdated by an edit of the module my_share" in done.err
    assert f"{n_repeated} of them new" in done.err
    aside = curves(FOLDER / "set-aside" / "1")
    assert len(aside) == n_repeated
    assert aside.items() <= earlier.items()
    command(*RUN, "--out", "fresh")
    assert final_errors() == final_errors("fresh/s")
    assert " 0 of them new" in command(*RUN).err
    assert "set-aside" not in command("report", "all", "--plugin", "lazy.py").out


@pytest.mark.parametrize("suite", ["s.toml", FOLDER], ids=["file", "folder"])
def test_an_edit_that_changes_the_costs_plans_a_budget_again(command, suite):
    Path("lazy.py").write_text(PLUGIN.replace("r.mix(y)", "r.mix(r.mix(y) if SHARE == 1 else y)"))
    Path("s.toml").write_text(SUITE.replace("rounds = 30", 'rounds = "100 kB"'))
    assert command(*RUN).code == 0
    earlier = final_errors()
    share(1.0)
    command("run", suite, *RUN[2:])
    command(*RUN, "--out", "fresh")
    assert final_errors() == final_errors("fresh/s")
    assert final_errors().keys() != earlier.keys()


def test_rounds_that_other_code_could_pay_are_outdated_even_if_their_runs_are_current(command):
    Path("lazy.py").write_text(PLUGIN.replace("r.mix(y)", "r.mix(r.mix(y) if SHARE == 1 else y)"))
    Path("s.toml").write_text(SUITE.replace("rounds = 30", 'rounds = "100 kB"'))
    command(*RUN)
    rounds = tb.load_results(FOLDER).runs.query("method == 'lazy'")["rounds"].iloc[0]
    share(1.0)
    assert " 3 of them new" in command(*RUN, "--set", f"rounds={rounds:.0f}", *ONLY_LAZY).err
    assert (tb.load_results(FOLDER).runs["outdated"] != "").sum() == 3
    assert " 3 of them new" in command(*RUN).err


@pytest.mark.parametrize("suite", [SUITE, TUNED], ids=["plain", "tuned"])
def test_switching_between_two_versions_trains_nothing_twice(command, suite):
    Path("s.toml").write_text(suite)
    seen = {}
    for value in (0.01, 1.0, 0.01, 1.0, 0.01):
        share(value)
        done = command(*RUN, "--keep", "mean")
        assert (" 0 of them new" in done.err) == ("took back" in done.err) == (value in seen)
        errors = final_errors()
        models = [(FOLDER / "models" / f"{key}.pt").read_bytes() for key in errors]
        assert seen.setdefault(value, (errors, models)) == (errors, models)
        assert "outdated" not in tb.load_results(FOLDER).runs


def test_merge_prefers_the_current_one_of_two_records(command):
    command(*RUN)
    earlier = curves()
    share(1.0)
    command(*RUN)
    later = curves()
    for value, expected in ((1.0, later), (0.01, earlier)):
        share(value)
        assert command("merge", FOLDER, FOLDER / "set-aside" / "1", "--plugin", "lazy.py").code == 0
        assert curves() == expected


def test_a_run_with_other_settings_leaves_the_runs_of_the_report_that_it_keeps(command):
    Path("s.toml").write_text(TUNED)
    command(*RUN)
    share(0.01, "a comment")
    command(*RUN, "--set", "topology=star")
    assert " 0 of them new" in command(*RUN, "--accept-outdated").err


def test_a_search_repeats_an_outdated_run_that_it_comes_to_choose(command):
    Path("s.toml").write_text(TUNED)
    for lr in (0.01, 0.1, 0.3):
        command(*RUN, "--set", f"lr={lr}")
    share(1.0)
    command(*RUN)
    command(*RUN, "--out", "fresh")
    report = next(path for path in Store(FOLDER).reports() if tb.load_results(path).suite.tuning)
    assert final_errors(report) == final_errors("fresh/s")


def test_a_choice_by_outdated_trials_is_outdated(command):
    Path("s.toml").write_text(TUNED)
    command(*RUN)
    share(0.02)
    command(*RUN, "--set", "grid.seed=[7]")  # repeats the trials, which both reports share
    share(0.01)
    command("status", FOLDER, "--plugin", "lazy.py")
    assert (tb.load_results(FOLDER).runs["outdated"] != "").sum() == 3


def test_an_accepted_edit_stays_accepted_until_the_next(command):
    command(*RUN)
    share(0.01, "a comment")
    for words in (["--accept-outdated"], []):
        done = command(*RUN, *words)
        assert " 0 of them new" in done.err
        assert "outdated" not in (done.out + done.err).lower()
    assert command("report", "s.toml", "--plugin", "lazy.py", "--check").code == 0
    share(1.0)
    assert " 3 of them new" in command(*RUN).err
    assert command(*RUN, "--update", "--accept-outdated").code == 2


def test_merge_takes_back_what_was_set_aside(command):
    command(*RUN, "--keep", "mean")
    earlier = curves()
    share(0.01, "a comment")
    command(*RUN, "--shard", "1/1000")  # as if it had been stopped at once
    assert len([*FOLDER.glob("models/*")]) == 3
    command("merge", FOLDER, FOLDER / "set-aside" / "1", "--plugin", "lazy.py")
    assert " 0 of them new" in command(*RUN, "--accept-outdated").err
    assert curves() == earlier
    assert len([*FOLDER.glob("models/*")]) == 6


JUDGED = """
title = "With every kind of verdict"
method = [{ algorithm = "local_sgd" }, { algorithm = "dsgd" }, { algorithm = "lazy" }]
run = { nodes = 4, rounds = 30, lr = 0.1, problem = "quadratic" }
grid.seed = [0, 1, 2]
grid.topology = ["ring", "complete"]

[[table]]
name = "error"
values = ["distance_rows"]
difference = [["lazy", "D-SGD"], ["D-SGD", "Local SGD"]]

[[map]]
name = "best"
metric = "distance_rows"
columns = ["topology"]

[[claim]]
name = "better"
text = "It is better."
source = "assumed"
metric = "distance_rows"
better = "D-SGD"
than = "lazy"
"""


def test_a_report_shows_the_values_of_edited_code_with_a_mark_and_without_a_verdict(command):
    Path("s.toml").write_text(JUDGED)
    first = command(*RUN)
    assert "lazy against D-SGD" in first.out, first.err
    earlier = final_errors()
    share(1.0)
    done = command("report", "s.toml", "--plugin", "lazy.py")
    of_lazy, _, of_others = done.out.partition("lazy against D-SGD")[2].partition("D-SGD against")
    assert (of_lazy.count("no verdict on outdated runs"), "behind" in of_lazy) == (2, False)
    assert "behind" in of_others
    assert done.out.count("(outdated)") == 2
    assert "not tested" in (FOLDER / "claims.json").read_text()

    results = tb.load_results(FOLDER)
    assert final_errors() == earlier
    assert "6 outdated" in repr(results)
    for frame in (results.runs, results.curves):
        assert ((frame["outdated"] != "") == (frame["method"] == "lazy")).all()
    assert "my_share" in results.table("error").to_frame()["outdated"][0]
    assert results.table("best").to_frame()["rank"].isna().all()


def test_earlier_and_current_runs_are_never_averaged(command):
    command(*RUN, "--out", "earlier")
    share(1.0)
    command(*RUN, "--set", "grid.seed=[3]", "--out", "later")
    later = tb.load_results("later/s").runs["distance_rows"].iloc[-1]
    command(*RUN, "--set", "grid.seed=[0,1,2,3]", "--shard", "1000/1000")
    command("merge", FOLDER, "earlier/s", "later/s", "--plugin", "lazy.py")
    results = tb.load_results(FOLDER)
    assert (results.runs["outdated"] != "").tolist() == [False] * 4 + [True] * 3 + [False]
    assert results.runs["distance_rows"].iloc[4:].dropna().tolist() == [later]


def test_shards_that_start_together_set_the_runs_aside_once(command):
    command(*RUN)
    share(1.0)
    words = [sys.executable, "-m", "teleport_bench", *RUN, "--shard"]
    variables = os.environ | {"PYTHONDONTWRITEBYTECODE": "1"}
    shards = [subprocess.Popen([*words, f"{i}/3"], env=variables) for i in (1, 2, 3)]
    assert [shard.wait(300) for shard in shards] == [0, 0, 0]
    assert [path.name for path in FOLDER.glob("set-aside/*")] == ["1"]
    command(*RUN, "--out", "fresh")
    assert curves() == curves("fresh/s")


def test_slurm_gets_its_jobs_after_the_runs_are_set_aside(command, monkeypatch):
    command(*RUN)
    share(1.0)
    n_records = []
    monkeypatch.setattr(JobChain, "submit", lambda _: n_records.append(len(curves())) or ["1"])
    assert "3 stored runs are outdated" in command(*RUN, "--executor", "slurm").err
    assert n_records == [3]


@pytest.mark.parametrize("words", [(), ("--shard", "1/1"), ("--executor", "slurm")], ids=str)
def test_a_correction_never_starts_training(words, command, monkeypatch):
    command(*RUN)
    before = (FOLDER / "records.jsonl.xz").read_bytes()
    later = Correction(10**6, "seed 0 was wrong", lambda record: record.spec["seed"] == 0)
    monkeypatch.setattr(corrections, "CORRECTIONS", (later,))
    done = command(*RUN, *words, "--set", "grid.seed=[0,1,2,3]")
    assert done.code == 2
    assert "has 2 outdated runs" in done.err
    assert "--update" in done.err
    assert len(curves()) == 6
    assert (FOLDER / "records.jsonl.xz").read_bytes() == before
    with pytest.raises(tb.UserError, match="update=True"):
        tb.run_suite("s.toml", progress=False)
    accepted = tb.run_suite("s.toml", progress=False, accept_outdated=True)
    assert (accepted.runs["outdated"] != "").sum() == 2


def test_another_version_of_an_installed_plugin_is_an_upgrade(command, bench):
    command(*RUN[:2], "--plugin", "lazy.py", "--dry-run")
    for version, code in (("1.0", 0), ("1.1", 2)):
        plugins.LOADED["lazy.py"] = plugins.Plugin(version, frozenset(["lazy"]))
        assert bench("run", "s.toml", "--device", "cpu").code == code


@pytest.mark.parametrize("words", [(), ("--rerun",)], ids=str)
def test_a_model_never_stays_under_the_id_of_a_later_run(words, command):
    command(*RUN, "--keep", "rows")
    earlier = {path.name: tb.load_state_dict(path) for path in FOLDER.glob("models/*")}
    (FOLDER / "models" / "mine.pt").touch()
    share(1.0)
    command(*RUN, *words, "--keep", "mean")
    command(*RUN, "--out", "fresh", "--keep", "rows")
    assert (FOLDER / "models" / "mine.pt").exists()
    for name, state in earlier.items():
        path, aside = FOLDER / "models" / name, FOLDER / "set-aside" / "1" / "models" / name
        if path.exists():
            fresh = tb.load_state_dict(Path("fresh/s/models", name))
            torch.testing.assert_close(tb.load_state_dict(path), fresh)
        torch.testing.assert_close(tb.load_state_dict(aside if aside.exists() else path), state)


def test_a_launch_only_uses_runs_on_as_many_processes(command):
    Path("s.toml").write_text(SUITE.replace("[0, 1, 2]", "[0]").replace('"lazy"', '"dsgd"'))

    def processes(*words):
        done = command(*words)
        assert done.code == 0, done.err
        networks = [record.made.network for record in Store(FOLDER).every()]
        return {network and network.processes for network in networks}, " 0 of them" not in done.err

    assert processes(*RUN) == ({None}, True)
    assert processes("launch", "s.toml", "--processes", 1) == ({1}, True)
    assert processes("launch", "s.toml", "--processes", 2) == ({2}, True)
    assert processes("launch", "s.toml", "--processes", 2, "--form", "fused") == ({2}, False)
    assert processes(*RUN) == ({2}, False)
    Path("s.toml").write_text(Path("s.toml").read_text().replace("distance_rows", "round_time"))
    assert processes(*RUN) == ({None}, True)


def test_a_launch_of_a_method_does_not_take_the_choice_of_outdated_trials(command):
    Path("s.toml").write_text(TUNED)
    command("tune", *RUN[1:])
    share(1.0)
    launch = ("launch", "s.toml", "--plugin", "lazy.py", "--processes", 1, "--method")
    refused = command(*launch, "lazy")
    assert (refused.code, "outdated by an edit of the module my_share" in refused.err) == (2, True)
    assert command(*launch, "local_sgd").code == 0


TASK = """
title = "A task"
method = [{ algorithm = "dsgd" }]
run = { nodes = 4, rounds = "30 ms", problem = "quadratic", ending = "average" }
network = { name = "datacenter", compute = "1 ms" }
grid.seed = [0, 1, 2]

[tune]
strategy = "climb"
trials = 4
lr = { low = 0.01, high = 0.3 }
seeds = [7, 8, 9]
extend = 0
metric = "objective_gap"
"""


def test_rank_repeats_after_an_edit_and_asks_after_a_correction(command, monkeypatch):
    Path("task.toml").write_text(TASK)
    rank = ("rank", "task.toml", "--plugin", "lazy.py", "--device", "cpu")
    first = command(*rank)
    assert first.code == 0, first.err
    share(1.0)
    again = command(*rank)
    assert again.err.count("outdated by an edit of the module my_share") == 1
    fresh = command(*rank, "--out", "fresh")
    assert again.out == fresh.out.replace("fresh", "ranking") != first.out

    later = Correction(10**6, "all was wrong", lambda _: True)
    monkeypatch.setattr(corrections, "CORRECTIONS", (later,))
    assert command(*rank).code == 2
    accepted = command(*rank, "--accept-outdated")
    assert (accepted.code, "all was wrong" in accepted.err) == (0, True)
