"""Uses of the package whose values are pinned. Each returns what JSON can hold.

A program needs nothing stored. Any other use gets a folder, and is named in an expected.jsonl.
"""

import json
import shutil

import teleport_bench as tb
from pinned import costs, folders, kernels, models, rankings, runs, speed, suites
from pinned.common import FOLDER, STORED

PROGRAMS_FILE = FOLDER / "programs.jsonl"
"""The interface of the latest release, and what its programs gave."""

PROGRAMS = (
    *(runs.own_module, runs.pooled_convolution, runs.ignored_setting),
    *(costs.networks, costs.machines, costs.clocks, costs.two_limits, costs.new_costs),
    *(suites.convex_anew, suites.budgets_anew, suites.short_trials, suites.search_spaces),
    *(suites.tables_of_algorithms, suites.pairs_anew, suites.own_conditions),
    suites.published_records,
    *(rankings.tasks, rankings.tasks_v2, rankings.tasks_v3),
    *(rankings.shipped_scores, rankings.shipped_scores_v3, rankings.repeated_baselines),
    *(kernels.stacked_kernels, kernels.beta_of_rows),
    *(speed.benchmark_ids, speed.own_kernel_cases),
)


def enter_new_folder(folder, patch):
    """Make an empty folder the current one, with the suites and tables that the uses read."""
    shutil.copytree(FOLDER / "inputs", folder, dirs_exist_ok=True)
    patch.chdir(folder)
    patch.setenv("XDG_CONFIG_HOME", str(folder))  # not the user's style
    patch.setenv("TELEPORT_BENCH_DATA", str(STORED / "a7cd79ad" / "data"))
    patch.setenv("HF_HUB_OFFLINE", "1")


def load_plugins():
    for plugin in sorted((FOLDER / "plugins").glob("*.py")):
        tb.load_plugin(plugin)


def read_pins(path):
    return dict(map(json.loads, path.read_text("utf-8").splitlines()))


def program_value(name):
    """Execute a program, or with "run NAME" one of `RUNS`."""
    if name.startswith("run "):
        return runs.run(runs.RUNS[name.removeprefix("run ")])
    return next(program for program in PROGRAMS if program.__name__ == name)()


def stored_value(release, key):
    """Execute a key of an expected.jsonl: a function, and perhaps the subfolder that it gets."""
    name, _, subfolder = key.partition(" ")
    modules = (folders, kernels, models, rankings, speed)
    use = next(getattr(module, name) for module in modules if hasattr(module, name))
    return use(STORED / release / subfolder)
