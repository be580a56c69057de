"""The command `check`: shows what a user's algorithms do, and tests them."""

from __future__ import annotations

import argparse
import shutil
import textwrap

from teleport_bench.benchmark.contestants import Contestant
from teleport_bench.benchmark.plugin_checks import NODES, PARAMETERS, check_algorithm
from teleport_bench.cli import OK, SOME_FAILED
from teleport_bench.cli.rank import chosen_methods


def check(options: argparse.Namespace) -> int:
    """Print the rounds of each algorithm, and the verdicts of its checks.

    Args:
        options: The parsed command line.

    Returns:
        The exit code: `SOME_FAILED` if a check has failed.

    Raises:
        UserError: If there is no algorithm to check, or a name or an option is unknown.
    """
    methods = {name: Contestant.read(name) for name in chosen_methods(options, "check")}
    failed = []
    for name, method in methods.items():
        print(f"{name}, on {NODES} nodes with {PARAMETERS} parameters", flush=True)
        report = check_algorithm(method)
        for line in report.description:
            print(f"  {line}")
        for subject, status, explanation in report.verdicts:
            if explanation or status != "skipped":
                _print_entry(status, ": ".join(filter(None, (subject, explanation))))
        for note in report.notes:
            _print_entry("note", note)
        print()
        if any(verdict.status == "FAILED" for verdict in report.verdicts):
            failed.append(name)
    print(f"Failed: {', '.join(failed)}." if failed else "All checks have passed.")
    return SOME_FAILED if failed else OK


def _print_entry(status: str, text: str) -> None:
    width = shutil.get_terminal_size().columns
    print(textwrap.fill(text, width, initial_indent=f"  {status:9}", subsequent_indent=" " * 11))
