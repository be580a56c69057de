"""Chooses what the command `run` executes: suites, a check, or the leaderboard's baselines."""

from __future__ import annotations

import argparse

from teleport_bench.benchmark.tasks import GROUP
from teleport_bench.cli import execute
from teleport_bench.core.errors import UserError


def run(options: argparse.Namespace) -> int:
    """Execute the command `run`, and return its exit code."""
    if options.check:
        from teleport_bench.cli.spot_check import spot_check  # loads pandas

        return spot_check(options)
    if options.seconds:
        raise UserError("--seconds only limits a check: add --check, or remove --seconds")
    if options.suite.rstrip("/") != GROUP or options.overrides:
        return execute.run(options)
    from teleport_bench.cli.rank import run_leaderboard  # loads matplotlib

    options.tuning_only = False
    with execute.profiled(options.profile), execute.stoppable():
        return run_leaderboard(options)
