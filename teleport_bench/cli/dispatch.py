"""Chooses what the command `run` executes: suites, or the baselines that the leaderboard lacks."""

from __future__ import annotations

import argparse

from teleport_bench.benchmark.tasks import GROUP
from teleport_bench.cli import execute


def run(options: argparse.Namespace) -> int:
    """Execute the command `run`, and return its exit code."""
    if options.suite.rstrip("/") != GROUP or options.overrides:
        return execute.run(options)
    from teleport_bench.cli.rank import run_leaderboard  # loads matplotlib

    options.tuning_only = False
    with execute.profiled(options.profile), execute.stoppable():
        return run_leaderboard(options)
