"""`rank` tunes and runs a user's method as the baselines were, and gives nothing for free."""

import os
import re
import signal
import subprocess
import sys
import threading
import time
from dataclasses import replace
from pathlib import Path

import numpy as np
import psutil
import pytest
import torch

import teleport_bench as tb
from teleport_bench.benchmark.contests import note_on_other_tasks, notes_on, plan_contests
from teleport_bench.benchmark.entries import baselines
from teleport_bench.benchmark.own_tasks import read_tasks
from teleport_bench.benchmark.ranking import Ranking
from teleport_bench.benchmark.ranks import Standings
from teleport_bench.benchmark.summary import summaries
from teleport_bench.benchmark.tasks import all_tasks, choose_tasks
from teleport_bench.cli.execute import stoppable
from teleport_bench.cli.parser import build_parser
from teleport_bench.cli.side_by_side import run_side_by_side
from teleport_bench.execution.executors.slurm import JobChain

SMALL_TASKS = ["quadratic-v3", "quadratic_torus-v3"]

OWN_TASK = """title = "Small"
network = { name = "datacenter-v2", compute = "10 ms" }
run = { nodes = 4, rounds = "0.5 s", ending = "average", problem = "quadratic" }
grid = { seed = [0, 1] }
method = [{ algorithm = "dsgd" }]
[tune]
strategy = "climb"
trials = 4
seeds = [100, 101, 102]
metric = "objective_gap"
lr = { low = 0.01, high = 1.0, log = true }
"""

COPY = """
import teleport_bench as tb

@tb.ALGORITHMS.register("copy")
class Copy(tb.Algorithm):
    label = "D-SGD"
    search_space = {}
    needs_static_graph = needs_doubly_stochastic = False

    def step(self, state, r):
        x = state["x"]
        return state | {"x": r.sgd_mix(x, r.gradient(x), state.get("momentum"))}
"""


@pytest.fixture(autouse=True)
def _elsewhere(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


def plan(method):
    return plan_contests([method], choose_tasks(["quadratic-v3"]), Path("ranking"))


def register(**members):
    def step(_, state, r):
        return {"x": r.mix(state["x"], r.gradient(state["x"]))}

    defaults = {"label": "Mine", "step": step, "needs_static_graph": False, "__module__": __name__}
    tb.ALGORITHMS.register("mine")(type("Mine", (tb.Algorithm,), defaults | members))


def test_a_copy_of_dsgd_is_tied_with_it(bench):
    Path("mine.py").write_text(COPY)
    outcome = bench("rank", "--plugin", "mine.py", "quadratic-v3", "--device", "cpu")
    assert outcome.code == 0, outcome.err
    assert "search_space" not in outcome.err
    assert re.search(
        r"^1 of 1: copy on quadratic-v3: \d+ runs, \d+ of them new$", outcome.err, re.M
    )
    *_, sentence, table = re.split(r"\n\n|(?<=\.)\n", outcome.out)
    assert " ".join(sentence.split()) == (
        "On quadratic-v3, D-SGD (yours) is not first, and is tied with D-SGD."
    )
    assert re.search(r"\nquadratic-v3 +\d+ of \d+ \S+ +\S+ +tied +[\d.]+× worse\n$", table)
    for name in ("index.html", "figures/ranks.svg", "tables/scores.tex", "tables/places.tex"):
        assert "D-SGD (yours)" in Path("ranking", name).read_text("utf-8")

    this, other = read_tasks(["quadratic-v3", "logistic-v3"])
    assert note_on_other_tasks([this, other], Path("ranking")) is None
    assert "also has runs on quadratic-v3," in note_on_other_tasks([other], Path("ranking"))

    stored = Path("ranking/methods/copy/leaderboard/quadratic-v3/records.jsonl.xz")
    written = stored.stat().st_mtime_ns
    frame = tb.rank(tasks="quadratic-v3").to_frame().set_index("method")
    assert stored.stat().st_mtime_ns == written
    assert frame.best_rank["copy"] <= frame["rank"]["dsgd"] <= frame.worst_rank["copy"]


def test_an_edited_method_is_run_again():
    Path("task.toml").write_text(OWN_TASK)

    def rank(factor):
        steps = {
            1: lambda _, state, r: {"x": r.mix(state["x"], r.gradient(state["x"]))},
            0: lambda _, state, r: {"x": r.mix(state["x"], r.combine((0, r.gradient(state["x"]))))},
        }
        register(step=steps[factor])
        frame = tb.rank("mine", "task.toml", progress=False).to_frame()
        return frame.set_index("method").score["mine"]

    assert rank(1) < rank(0) / 2


def test_shards_and_processes_reach_the_same_ranking(bench):
    Path("mine.py").write_text(COPY)
    Path("task.toml").write_text(OWN_TASK)
    command = ("rank", "--plugin", "mine.py", "task.toml", "--device", "cpu")
    assert bench(*command, "--executor", "processes:2", "--out", "whole").code == 0
    codes = (bench(*command, "--shard", f"{i}/2").code for _ in range(20) for i in (1, 2))
    assert next(codes) == 3
    assert 0 in codes
    assert bench(*command, "--shard", "2/2").code == 0  # also once the ranking is finished
    whole, sharded = (Path(out, "tables/places.md").read_text() for out in ("whole", "ranking"))
    assert whole == sharded


def rank_as_program():
    """Start `rank` on two small tasks, in a program that believes it has two cores."""
    code = (
        "import teleport_bench.core.machine as machine; machine.cores = lambda: 2\n"
        "from teleport_bench.cli import main; raise SystemExit(main())"
    )
    command = [sys.executable, "-c", code, "rank", "--plugin", "mine.py", "--device", "cpu"]
    command += ["--method", "dsgd"]
    return subprocess.Popen(
        [*command, *SMALL_TASKS],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        encoding="utf-8",
    )


@pytest.mark.slow
def test_tasks_side_by_side_stop_together_and_reach_the_shipped_settings():
    Path("mine.py").write_text(COPY)
    with rank_as_program() as stopped:
        next(line for line in stopped.stderr if line.startswith("2 of 2"))
        while len(children := psutil.Process(stopped.pid).children()) < 2:
            assert stopped.poll() is None
            time.sleep(0.1)
        stopped.terminate()
        stopped.communicate()
    if os.name == "posix":  # Windows kills a process without a signal that it could handle
        assert stopped.returncode == 130
        assert not any(child.is_running() for child in children)
    psutil.wait_procs(children)

    resumed = rank_as_program()
    messages = resumed.communicate()[1]
    assert resumed.returncode == 0, messages
    assert re.search(r"^dsgd on quadratic_torus-v3: \d+ runs, \d+ of them new$", messages, re.M)
    for contest in plan_contests(["dsgd"], choose_tasks(SMALL_TASKS), Path("ranking")):
        (entry,) = contest.entries()
        assert entry.is_up_to_date
        shipped = {each.key: each.settings for each in baselines(contest.task)}
        assert entry.settings == shipped["dsgd"]


def test_naming_the_default_executor_is_told_from_naming_none():
    given, default = (build_parser().parse_args(["rank", *w]) for w in (["--executor=local"], []))
    assert given.executor == default.executor == "local"
    assert (given.has_executor, default.has_executor) == (True, False)


@pytest.mark.skipif(os.name != "posix", reason="needs signals for threads")
@pytest.mark.parametrize("receiver", [threading.main_thread, threading.current_thread])
def test_an_interruption_also_stops_a_command_that_is_just_starting(monkeypatch, receiver):
    """The system may hand a signal to any thread, also to the one that starts a command."""
    started = []

    def start(*_, **__):
        command = [sys.executable, "-c", "import time; time.sleep(20)"]
        started.append(subprocess.Popen(command, stderr=subprocess.PIPE, text=True))
        time.sleep(0.1)  # until the main thread waits
        signal.pthread_kill(receiver().ident, signal.SIGTERM)
        time.sleep(0.5)
        return started[-1]

    monkeypatch.setattr("teleport_bench.cli.side_by_side.cores", lambda: 1)
    monkeypatch.setattr("teleport_bench.cli.side_by_side._start", start)
    with pytest.raises(KeyboardInterrupt), stoppable():
        run_side_by_side({"first": [], "second": []})
    assert [process.returncode for process in started] == [-signal.SIGTERM]


def test_commands_side_by_side_pass_on_their_errors_and_exit_codes(capsys):
    codes = run_side_by_side({"good": ["--help"], "bad": ["--no-such"], "last": ["--version"]})
    assert codes == {"good": 0, "bad": 2, "last": 0}
    out, err = capsys.readouterr()
    assert not out
    assert re.search("^bad: .*--no-such", err, re.M)


def test_a_terminal_gets_one_bar_for_commands_side_by_side(capsys, monkeypatch):
    def start(words, **_):
        code = f"import sys; print({words[0]!r}, file=sys.stderr)"
        return subprocess.Popen([sys.executable, "-c", code], stderr=subprocess.PIPE, text=True)

    monkeypatch.setattr("teleport_bench.cli.side_by_side.cores", lambda: 1)
    monkeypatch.setattr("teleport_bench.cli.side_by_side._start", start)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    run_side_by_side({"a": [" 50%, 00:10 left: tuning 1 of 2"], "b": ["3 runs, 3 of them new"]})
    err = capsys.readouterr().err
    assert " 25%|" in err
    assert err.count("\n") == 1
    assert "b: 3 runs, 3 of them new\n" in err


def test_the_summary_of_a_method_on_all_tasks_fits_80_columns():
    tasks = [task for task in all_tasks().values() if task.per_seed]
    for key in ("dsgd", "teleportation"):
        standings = []
        for task in tasks:
            known = baselines(task)
            new = [replace(e, label="Mine", is_baseline=False) for e in known if e.key == key]
            standings.append(Standings.of(task, [*known, *new]))
        (table,) = summaries(standings)
        lines = table.terminal(80).splitlines()
        assert len(lines) == 2 + len(table.rows)
        assert max(map(len, lines)) <= 80


@pytest.mark.usefixtures("undrawn")
def test_the_page_of_a_method_that_lost_begins_by_saying_so():
    task = all_tasks()["quadratic-v3"]
    known = baselines(task)
    mine = [replace(e, label="<Mine>", is_baseline=False) for e in known if e.key == "dsgd"]
    standings = Standings.of(task, [*known, *mine])
    top = Ranking([standings]).files()["index.html"].decode().partition("</h1>")[2][:600]
    assert "On quadratic-v3, &lt;Mine&gt; is not first, and is tied with D-SGD." in top
    rank = f"rank {standings.ranks['<Mine>']} of {len(standings.ranks)}"
    assert f"{rank}, behind {standings.best_baseline.label} by a factor of " in top


def test_slurm_s_jobs_run_the_task_with_only_that_method(bench):
    Path("mine.py").write_text(COPY)
    out = bench(
        "rank", "--plugin", "mine.py", "quadratic-v3", "--executor", "slurm", "--dry-run"
    ).out
    assert """run leaderboard/quadratic-v3 --set 'method=[{algorithm="copy"}]'""" in out
    assert "--out ranking/methods/copy" in out.replace("\\", "/")
    assert not Path("ranking").exists()


def test_the_command_that_follows_slurm_s_jobs_knows_the_plugin(bench, monkeypatch):
    Path("mine.py").write_text(COPY)
    monkeypatch.setattr(JobChain, "submit", lambda _: ["1"])
    outcome = bench("rank", "--plugin", "mine.py", "quadratic-v3", "--executor", "slurm")
    assert outcome.code == 3
    assert re.search(r"teleport-bench status \S+quadratic-v3\S? --plugin mine.py\n", outcome.out)


@pytest.mark.parametrize(
    ("members", "message"),
    [
        (
            {
                "step": lambda _, s, r: {
                    "x": s["x"] - 0.1 * r.gradient(s["x"]).mean(0, keepdim=True)
                }
            },
            "lets rows influence each other outside of r",
        ),
        (
            {"step": lambda _, s, r: {"x": s["x"].roll(1, 0) if r.t == 200 else r.mix(s["x"])}},
            "lets rows influence each other outside of r",
        ),
        ({"message": lambda *_: 1}, "declares its own costs in `message`"),
        ({"carried": lambda _, **__: 0}, "declares its own costs in `carried`"),
        ({"step": lambda _, s, r: {"x": r.mixx(s["x"])}}, "made-up values.*AttributeError.*mixx"),
        (
            {
                "step": lambda _, s, r: {"x": r.mix(s["x"] - 0.1 * r.gradient(s["x"]))},
                "finishes": lambda _, n, seed: np.tile(np.arange(n) > seed, (64, 1)),
            },
            "uses the gradients of nodes that do not finish",
        ),
        ({"communication": "server", "graph": "complete", "count_clients": lambda *_: 1}, "count"),
        ({"sends_ahead": True}, "remove sends_ahead"),
        (
            {
                "partial_participation": True,
                "activation": "uniform",
                "search_space": {"ending": ["none"]},
            },
            "not all of its nodes would have a model",
        ),
    ],
)
def test_a_method_that_does_not_pay_is_refused(members, message):
    register(**members)
    with pytest.raises(tb.UserError, match=message):
        plan("mine")


@pytest.mark.parametrize("name", ["scaffold", "client_sampling", "teleportation_ahead", "swift"])
def test_a_subclass_of_a_baseline_obeys_the_rules(name):
    parent = tb.ALGORITHMS[name].component
    members = {"step": lambda *arguments: parent.step(*arguments)} if "ahead" not in name else {}
    members |= {"__module__": __name__, "needs_static_graph": parent.needs_static_graph}
    tb.ALGORITHMS.register("mine")(type("Mine", (parent,), members))
    assert len(plan("mine")) == 1


def test_a_required_option_may_come_from_the_space():
    def init(_, *, gamma: float):
        pass

    register(__init__=init, search_space={"gamma": tb.Range(0.5, 1)})
    (contest,) = plan("mine")
    values = {run.spec.algorithm["gamma"] for run in contest.suite.tuning}
    assert 0.5 <= min(values) < 0.6 < 0.9 < max(values) <= 1


def test_a_method_for_sgd_skips_the_task_with_adamw_unless_that_is_all():
    tasks = choose_tasks(["quadratic-v3", "language"])
    contests = plan_contests(["extra"], tasks, Path("ranking"))
    assert [contest.task for contest in contests] == tasks[:1]
    assert ["skips language-v2" in note for note in notes_on(contests, tasks)] == [True]
    with pytest.raises(tb.UserError, match="only works with SGD"):
        plan_contests(["extra"], tasks[1:], Path("ranking"))


class Half(tb.Compressor):
    def size(self, n_params):
        return 2 * n_params

    def compress(self, x, key):
        return x.half().float()


class Packed(Half):
    def pack(self, row, key):
        return row.half().view(torch.uint8)

    def unpack(self, message, n_params, key):
        return message.view(torch.float16).float()


class Precise(Packed):
    def compress(self, x, key):
        return x.clone()


class Understated(Packed):
    def size(self, n_params):
        return n_params


@pytest.mark.parametrize(
    ("compressor", "message"),
    [
        (Half, "declares 64 bytes for 32 parameters, but packs 128"),
        (Understated, "returns 64 bytes for 32 parameters, but its size is 32"),
        (Precise, "does not restore the vector"),
        (Packed, None),
    ],
)
def test_a_compressor_must_fit_its_result_into_its_size(compressor, message):
    def step(_, state, r):
        return {"x": r.mix(r.compress(r.sgd_step(state["x"], r.gradient(state["x"]), None)))}

    register(step=step, compressor=compressor())
    if message is None:
        assert len(plan("mine")) == 1
    else:
        with pytest.raises(tb.UserError, match=message):
            plan("mine")


def test_a_plugin_cannot_change_a_task():
    def flat(_, *, decay: float = 0.2):
        return lambda _: decay

    with pytest.warns(tb.TeleportWarning):
        tb.SCHEDULES.register("trapezoid")(flat)
    with pytest.raises(tb.UserError, match="your schedule 'trapezoid' takes the place"):
        plan("dsgd")


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ((), "rank needs a method"),
        (("--method", "dsdg"), "did you mean 'dsgd'"),
        (("--method", "dsgd", "mnist"), "unknown task 'mnist'"),
        (("--method", "dsgd", "quadratic-v1"), "the tasks are quadratic-v3, "),
        (("--method", "dsgd", "mnist_fast_links"), "cifar10-v2, language-v2"),
        (("--plugin", "other.py"), "the plugins register no algorithm"),
    ],
)
def test_wrong_commands_are_refused_before_anything_is_written(bench, words, message):
    schedule = "import teleport_bench as tb\ntb.SCHEDULES.register('s')(lambda rounds: abs)\n"
    Path("other.py").write_text(schedule)
    outcome = bench("rank", *words)
    assert outcome.code == 2
    assert message in outcome.err
    assert not Path("ranking").exists()
