"""`run FOLDER`: goes on with the suite that a folder of results has stored, without its file."""

from __future__ import annotations

import argparse
import dataclasses
import os
from pathlib import Path

from teleport_bench.analysis.outdated import with_current_lengths
from teleport_bench.core.errors import UserError
from teleport_bench.core.paths import without_home
from teleport_bench.record.store import SUITE_FILE
from teleport_bench.suite.sources import is_built_in
from teleport_bench.suite.suite import Suite, plan_anew


def stored_folder(options: argparse.Namespace) -> Path | None:
    """Return the folder of results that the command names as `report` does; None for a suite."""
    name = options.suite
    if is_built_in(name) or name.endswith(".toml") or os.path.isfile(name):  # noqa: PTH113
        return None
    from teleport_bench.cli.report import results_of  # loads pandas

    folder = results_of(name, options.scale, options.out)
    return folder if os.path.lexists(folder / SUITE_FILE) else None


def stored_suite(folder: Path, options: argparse.Namespace) -> Suite:
    """Load a folder's suite. To repeat runs, plan it by today's rules, but with its defaults."""
    from teleport_bench.report.folders import open_report

    suite, records = open_report(folder)
    # The commands that messages suggest repeat the overrides, which the stored suite has.
    if others := [text for text in options.overrides if without_home(text) not in suite.overrides]:
        raise UserError(
            f"{folder} is a folder of results, whose suite cannot be changed by --set {others[0]}: "
            "remove that, or run the suite's file"
        )
    if options.update or options.rerun:
        then = suite.plan.rules
        rules = dataclasses.replace(then.of_new_suite(suite.name), defaults=then.defaults)
        return plan_anew(suite, rules)
    return suite if options.accept_outdated else with_current_lengths(suite, records)
