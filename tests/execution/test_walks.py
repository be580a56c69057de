"""Seeded random walks over what users do. Each command is a process, which may be killed.

After each step, no file of the user has changed, and every value without a mark of being outdated
is the one that a new folder would get.
"""

import contextlib
import itertools
import json
import os
import random
import sys
from pathlib import Path

import forked
import pytest
from local_ray import home_for_ray, needs_ray

import teleport_bench as tb
from teleport_bench.cli import main
from teleport_bench.core import files

PLUGIN = """
import importlib, json, os
import teleport_bench as tb


@tb.ALGORITHMS.register("mine")
class Mine(tb.Algorithm):
    search_space = {{}}

    def __init__(self):
        with open("config.json") as file:
            self.factor = json.load(file)["factor"] * float(os.environ["WALK_FACTOR"])
        self.gossips = importlib.import_module("my_" + "gossips").COUNT

    def step(self, state, r):
        x = state["x"]
        y = r.sgd_step(x, {code} * self.factor * r.gradient(x), state.get("momentum"))
        for _ in range(self.gossips):
            y = r.mix(y)
        return state | {{"x": y}}
"""
SUITE = """
title = "A walk"
equal = "bytes"
method = [{ algorithm = "dsgd" }, { algorithm = "mine" }]
run = { nodes = 6, rounds = 12, problem = { name = "quadratic", dim = 3 } }
grid.seed = [0, 1]
tune = { lr = [0.1, 0.6], seeds = [9], extend = 0, metric = "distance_rows" }
table = [{ name = "error", values = ["distance_rows"] }]
"""
TASK = """
title = "A task"
network = { name = "home", compute = "21 ms" }
grid.seed = [0, 1, 2]
method = [{ algorithm = "dsgd" }]

[run]
nodes = 4
rounds = "0.3 s"
ending = "average"
metrics = ["distance_rows"]
problem = { name = "quadratic", dim = 3 }

[tune]
lr = { low = 0.02, high = 1.0, log = true }
trials = 4
seeds = [100, 101, 102]
metric = "distance_rows"
"""
INPUTS = {"code": (1.0, 0.3), "file": (1.0, 4.0), "module": (1, 3), "variable": (1.0, 0.5)}
COMMANDS = [
    *["run s.toml --out out"] * 3,
    "run out/s",
    "run s.toml --out out --set topology=star",
    "run s.toml --out out --set grid.seed=[5]",
    "report s.toml --out out",
    "report all --out out",
    "report s.toml --out out --to paper",
    "report s.toml --out out --to paper --only error",
    "export s.toml --out out",
    "rank task.toml --out out",
]
NAMES = [
    *("paper/s/tables/error.tex", "paper/s/tables/error.csv", "paper/s/index.html"),
    *("paper/s/tables/mine.csv", "out/s/tables/mine.md", "out/s/parquet/runs.parquet"),
    *("out/tables/mine.csv", "out/figures/curves-other.pdf", "out/overview.html", "out/s/notes.md"),
]
"""Where the user writes: beside reports and over exports, but under no name of stored results."""


def _process(folder, variable, words, renames_left):
    """Execute a command, and store the values that each report then shows without a mark."""
    os.chdir(folder)
    os.environ["WALK_FACTOR"] = str(variable)
    if "ray" in words:
        os.environ["HOME"] = home_for_ray(folder.parent)
    sys.dont_write_bytecode = True  # Python misses an edit of the same size within a second
    rename, count = files.rename, itertools.count()

    def rename_or_die(source, target):
        if next(count) == renames_left:
            os._exit(9)
        rename(source, target)

    files.rename = rename_or_die
    with (
        Path("log").open("w") as log,
        contextlib.redirect_stdout(log),
        contextlib.redirect_stderr(log),
    ):
        code = main([*words, "--plugin", "mine.py"]) if words else 0
        tb.load_plugin("mine.py")
        top = Path(words[-1] if words[-1:] == ["fresh"] else "out", "s")
        reports = [
            path.parent for path in (*top.glob("suite.json"), *top.glob("*=*/**/suite.json"))
        ]
        values = {}
        for results in map(tb.load_results, reports):
            runs = results.runs.query("status == 'finished'")
            for _, run in (runs.query("outdated == ''") if "outdated" in runs else runs).iterrows():
                spec = results.records[run.name].spec
                key = f"{run.method} {spec['topology']['name']} {spec['seed']}"
                values[key] = [spec["lr"], spec["rounds"], run.distance_rows]
    Path("values.json").write_text(json.dumps([code, values]))


class Project:
    def __init__(self, folder):
        self.folder = folder
        folder.mkdir()
        (folder / "s.toml").write_text(SUITE)
        (folder / "task.toml").write_text(TASK)

    def execute(self, state, command="", renames_left=None):
        """Return the exit code and the unmarked values; None after a kill."""
        (self.folder / "mine.py").write_text(PLUGIN.format(code=state["code"]))
        (self.folder / "config.json").write_text(json.dumps({"factor": state["file"]}))
        (self.folder / "my_gossips.py").write_text(f"COUNT = {state['module']}\n")
        arguments = self.folder, state["variable"], command.split(), renames_left
        code = forked.end(forked.start(_process, *arguments))
        assert code in (0, 9), self.log
        return None if code else json.loads((self.folder / "values.json").read_text())

    @property
    def log(self):
        return (self.folder / "log").read_text()


@pytest.fixture(scope="module")
def fresh_values(tmp_path_factory):
    known = {}

    def values(state):
        if (key := json.dumps(state)) not in known:
            project = Project(tmp_path_factory.mktemp("fresh") / "project")
            grid = """--set grid.seed=[0,1,5] --set grid.topology=["ring","star"]"""
            _, known[key] = project.execute(state, f"run s.toml {grid} --out fresh")
            assert len(known[key]) == 12
        return known[key]

    return values


@pytest.mark.parametrize(
    "seed",  # 3 edits every input
    [0, 3, *(pytest.param(n, marks=pytest.mark.slow) for n in (1, 2, 4, 5))],
)
def test_no_file_is_lost_and_no_unmarked_value_is_stale(seed, tmp_path, fresh_values):
    rng = random.Random(seed)
    project = Project(tmp_path / "project")
    states = [{name: values[0] for name, values in INPUTS.items()}]
    own_files, steps = {}, []
    project.execute(states[-1], COMMANDS[0])
    for number in range(30):
        action = rng.choices(["command", "kill", "edit", "undo", "write"], [8, 3, 4, 2, 3])[0]
        command = rng.choice(COMMANDS) if action in ("command", "kill") else ""
        if action == "edit":
            name = rng.choice([*INPUTS])
            (other,) = {*INPUTS[name]} - {states[-1][name]}
            states.append(states[-1] | {name: other})
        elif action == "undo" and len(states) > 1:
            states.pop()
        elif action == "write":
            path = project.folder / rng.choice(NAMES)
            path.parent.mkdir(parents=True, exist_ok=True)
            own_files[path] = f"my own text {number}".encode()
            path.write_bytes(own_files[path])
        steps.append((action, command, states[-1]))
        renames_left = rng.randrange(12) if action == "kill" else None
        outcome = project.execute(states[-1], command, renames_left)
        code, values = outcome or project.execute(states[-1])

        assert {path: path.read_bytes() for path in own_files} == own_files, steps
        assert values.items() <= fresh_values(states[-1]).items(), steps
        if code:  # only for a file of the user's, so none of ours looks foreign after a kill
            message = project.log.partition(", which")[0]
            named = message.rpartition(" has ")[2].split("; ")
            assert all(any(path.match(name) for path in own_files) for name in named), project.log
        elif outcome and command == COMMANDS[0]:
            assert {f"{method} ring {n}" for method in ("mine", "D-SGD") for n in (0, 1)} <= {
                *values
            }


@pytest.mark.parametrize(
    "executor",
    [
        "processes:2",
        pytest.param("dask", marks=pytest.mark.slow),
        pytest.param("ray", marks=[pytest.mark.slow, needs_ray]),
    ],
)
def test_workers_record_what_they_used(executor, tmp_path, fresh_values):
    project = Project(tmp_path / "project")
    first = {name: values[0] for name, values in INPUTS.items()}
    last = {name: values[1] for name, values in INPUTS.items()}
    for state, other in ((first, last), (last, first)):
        code, values = project.execute(state, f"{COMMANDS[0]} --executor {executor}")
        assert (code, len(values)) == (0, 4), project.log
        assert values.items() <= fresh_values(state).items()
        for name in INPUTS:
            _, unmarked = project.execute(state | {name: other[name]})
            assert [*unmarked] == ["D-SGD ring 0", "D-SGD ring 1"], name
