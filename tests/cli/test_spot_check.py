"""`run --check` trains stored runs again. No test depends on the speed of the machine."""

from __future__ import annotations

import math
import shutil
import signal
import subprocess
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from systems import needs_posix
from torch.backends.cpu import get_cpu_capability

import teleport_bench as tb
from teleport_bench import native
from teleport_bench.cli import INTERRUPTED
from teleport_bench.core import plugins
from teleport_bench.data.watched import forget_changed_data
from teleport_bench.record import Store
from teleport_bench.spec import schedules

AMPLE = ("--check", "--seconds", "1e6")
needs_cpp = pytest.mark.skipif(not native.available(), reason="no C++ compiler on this machine")

PLUGIN = """
import teleport_bench as tb

@tb.ALGORITHMS.register("mine")
class Mine(tb.Algorithm):
    def step(self, state, r):
        return state | {"x": r.sgd_mix(state["x"], r.gradient(state["x"]), None)}
"""

WITH_COSINE = """
title = "Cosine"
method = [{ algorithm = "dsgd" }]
grid.seed = [0, 1, 2, 3, 4]
style.formats = []

[run]
nodes = 4
problem = { name = "quadratic", dim = 20, sigma2 = 1.0 }
lr = 0.1
rounds = 100
eval_every = 20
schedule = { name = "cosine", warmup = 20 }
"""


@pytest.fixture
def folder(finished_tables, tmp_path):
    """A copy of the results of the tiny suite."""
    shutil.copytree(finished_tables / "out", tmp_path / "out")
    return tmp_path / "out" / "suite"


@pytest.fixture
def check(finished_tables, run):
    def check(*options):
        done = run(finished_tables / "suite.toml", *(options or AMPLE))
        return done._replace(out=" ".join(done.out.split()))

    return check


def edit(folder, change, n_runs=1):
    """Change some records and store them with valid checksums; return the id of the last."""
    store = Store(folder)
    records = store.read()
    for key in list(records)[:n_runs]:
        record = records[key]
        change(record)
        records[key] = record
    store.write(records)
    return key


def scaled(factor, **code):
    def change(record):
        record.curves["objective_gap"][-1] *= factor
        record.made.code.update(code)

    return change


def contents(folder):
    return {path: path.is_file() and path.read_bytes() for path in folder.rglob("*")}


@needs_cpp
def test_an_untouched_suite_is_identical_and_nothing_is_written(folder, check):
    before = contents(folder.parent)
    done = check()
    assert done.code == 0, done.err
    assert "Compared 12 of 12 reported runs, with 96 rounds and 12 final values" in done.out
    assert "Identical: 12 runs, with 12 final values" in done.out
    assert "its instructions are the same" in done.out
    assert "Not checked" not in done.out
    assert contents(folder.parent) == before


@needs_cpp
def test_with_the_same_code_and_build_the_smallest_edit_fails(folder, check):
    key = edit(folder, scaled(1 + 1e-9))
    done = check()
    assert done.code == 1
    assert "Different: 1 of 12" in done.out
    assert f"({key}): objective_gap after 8 rounds was" in done.out
    assert "although the code, the build and the instructions are the same" in done.out


@pytest.mark.parametrize("other", [{"sources": "other"}, {"build": "other"}])
@pytest.mark.parametrize(("factor", "code"), [(1.001, 0), (1.05, 1)])
def test_with_other_code_only_rounding_passes(folder, check, other, factor, code):
    edit(folder, scaled(factor, **other))
    done = check()
    assert done.code == code
    assert ("1 of them up to rounding", "which rounding does not explain")[code] in done.out
    assert f"What differs from the records: {'build' if 'build' in other else 'code'}:" in done.out


def test_a_wrong_checksum_fails_even_if_no_curve_differs(folder, check, unpack):
    path = min(unpack(folder).iterdir())
    path.write_text(path.read_text().replace('"date":"2', '"date":"1'))
    done = check()
    assert done.code == 1
    assert "its checksum is wrong" in done.err


def test_a_long_run_stops_early_and_one_without_an_early_evaluation_is_left_out(folder, check):
    edit(folder, lambda record: record.made.phases.update(gradient=4e5), n_runs=3)
    edit(folder, lambda record: record.made.phases.update(gradient=4e7))
    done = check()
    assert done.code == 0
    assert "Compared 11 of 12 reported runs, with 80 rounds and 9 final values" in done.out
    assert "Not checked (1 run): no evaluation is early enough" in done.out


def test_a_cosine_that_never_decays_is_found(write, run, tmp_path, monkeypatch):
    """The shares of the time end with the warm-up, but all of it pays for one whole run."""
    suite = write(WITH_COSINE)
    assert run(suite).code == 0

    def slow(record):
        record.made.phases.update(gradient=9e5)
        record.made.code.update(sources="other")

    edit(tmp_path / "out" / "tiny", slow, n_runs=5)
    assert "with 180 rounds and 1 final value" in run(suite, *AMPLE).out
    monkeypatch.setattr(schedules, "math", SimpleNamespace(**vars(math) | {"cos": lambda _: 1.0}))
    done = run(suite, *AMPLE)
    assert done.code == 1
    assert "Different: 1 of 5" in done.out


def test_it_says_if_no_whole_run_fits(write, run, tmp_path):
    suite = write(WITH_COSINE)
    run(suite)
    edit(tmp_path / "out" / "tiny", lambda r: r.made.phases.update(gradient=1.2e6), n_runs=5)
    done = run(suite, *AMPLE)
    assert done.code == 0
    assert "no run was compared to its end: raise --seconds" in " ".join(done.out.split())


@pytest.mark.usefixtures("folder")
def test_a_check_without_time_for_any_run_does_not_pass(check):
    done = check("--check", "--seconds", "1e-12")
    assert done.code == 2
    assert "was checked" in done.err
    assert "Not checked (12 runs)" in done.err


def test_runs_without_their_data_are_not_called_checked(texts, write, run, tmp_path):
    path = tmp_path / "own.npz"
    x, y = np.random.default_rng(0).normal(size=(200, 3)), np.arange(200) % 2
    np.savez(path, x_train=x, y_train=y, x_test=x, y_test=y)
    own = "{ name = 'npz', source = 'own.npz' }"
    text = texts["digits"].replace('data = "digits"\n', "").replace("nodes = [4, 6]", "nodes = [4]")
    suite = write(text.replace("[grid]", f'[grid]\n"problem.data" = ["digits", {own}]'))
    assert run(suite, "--data", tmp_path).code == 0
    path.unlink()
    forget_changed_data()
    done = run(suite, "--data", tmp_path, *AMPLE)
    assert done.code == 0, done.err
    assert "Compared 6 of 12 reported runs" in done.out
    assert "Not checked (6 runs)" in done.out
    assert "own.npz" in done.out.replace("\n", "")


def test_a_changed_plugin_is_caught_and_named(texts, write, run, tmp_path, monkeypatch):
    suite = write(texts["tiny"].replace('"dsgd"', '"mine"'))
    plugin = tmp_path / "mine.py"
    built_in = tb.ALGORITHMS.names() and tb.ALGORITHMS.entries()

    def command(source, *options):
        """Run as a new process would, which has not loaded the plugin."""
        monkeypatch.setattr(plugins, "LOADED", {})
        tb.ALGORITHMS.restore(built_in)
        plugin.write_text(source)
        return run(suite, "--plugin", plugin, *options)

    assert command(PLUGIN).code == 0
    done = command(PLUGIN.replace("r.gradient(", "0.9 * r.gradient("), *AMPLE)
    assert done.code == 1, done.err
    assert "plugin mine.py: changed (4 runs)" in done.out
    assert "Different: 4 of 12" in done.out


@needs_cpp
@pytest.mark.skipif(get_cpu_capability() != "AVX512", reason="needs two sets of instructions")
def test_a_record_gets_its_own_instructions(folder, check):
    edit(folder, lambda record: record.made.environment.update(instructions="AVX2"), n_runs=2)
    done = check()
    assert done.code == 0, done.err
    assert "Compared 12 of 12" in done.out
    assert "What differs from the records: build: changed (2 runs) " in done.out
    assert "instructions:" not in done.out


@needs_posix
@pytest.mark.skipif(get_cpu_capability() != "AVX512", reason="needs two sets of instructions")
def test_sigterm_ends_the_second_process_and_removes_its_files(folder, check, monkeypatch):
    edit(folder, lambda record: record.made.environment.update(instructions="AVX2"), n_runs=2)
    started = []
    communicate = subprocess.Popen.communicate

    def signalled(process, *arguments, **options):
        if str(process.args[-1]).endswith(".pickle"):
            started.append(process)
            assert signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL
            signal.raise_signal(signal.SIGTERM)
        return communicate(process, *arguments, **options)

    monkeypatch.setattr(subprocess.Popen, "communicate", signalled)
    assert check().code == INTERRUPTED
    (process,) = started
    assert process.wait() == -signal.SIGKILL
    assert not Path(process.args[-1]).parent.exists()


def test_set_chooses_among_the_reports(folder, check, finished_tables, run):
    assert "no results with these values of --set" in check(*AMPLE, "--set", "rounds=4").err
    assert run(finished_tables / "suite.toml", "--set", "rounds=4").code == 0
    assert "with 48 rounds" in check(*AMPLE, "--set", "rounds=4").out
    assert "with 96 rounds" in check().out
    assert Path(folder, "rounds=4").is_dir()


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (["--check"], "has no results"),
        (["--check", "--rerun", "--executor", "processes"], "remove --rerun and --executor"),
        (["--seconds", "5"], "add --check"),
    ],
)
def test_mistakes_have_a_remedy_and_create_nothing(check, out, options, words):
    done = check(*options)
    assert done.code == 2
    assert words in done.err
    assert not out.exists()
