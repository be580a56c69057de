"""The summary at the end of `make gpu`, in Markdown, short enough to paste into an issue."""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import ledger

MAX_FAILURES = 5
"""Number of failures whose errors are shown."""


def summarise(results: Path, steps: Sequence[str], commit: str) -> str:
    """Describe the machine, the outcome of each step, the kernels' speed and the first failures.

    Args:
        results: The file with a line for each test.
        steps: The names of the steps that this machine can make.
        commit: The version of the code.

    Returns:
        The text. It has no names of hosts, and no paths besides those in error messages.
    """
    lines = ledger.read(results)
    verdicts = {line["step"]: line["verdict"] for line in lines if "verdict" in line}
    tests = list({(line["step"], line["test"]): line for line in lines if "test" in line}.values())
    text = [f"### make gpu at {commit}", "", *_machine(lines), ""]
    text += ["| step | verdict | passed | failed | skipped |", "| --- | --- | --- | --- | --- |"]
    for step in steps:
        counts = Counter(test["outcome"] for test in tests if test["step"] == step)
        failed = counts["failed"] + counts[ledger.BEGUN]
        verdict = verdicts.get(step, "not finished")
        text.append(f"| {step} | {verdict} | {counts['passed']} | {failed} | {counts['skipped']} |")
    return "\n".join([*text, "", *_speed(tests), *_failures(tests)]).rstrip() + "\n"


def _machine(lines: Sequence[dict[str, Any]]) -> list[str]:
    line = next(line for line in lines if "machine" in line)
    machine = line["machine"]
    capability = "".join(map(str, machine["capability"]))
    backend = (
        ledger.describe_backend(machine) if "backend" in machine else []
    )  # a resumed file may lack it
    return [
        *(f"{each}\n" for each in backend),
        f"{machine['gpu']} (sm_{capability}), CUDA {machine['cuda']}, torch {machine['torch']}, "
        f"Triton {machine['triton']}, Python {machine['python_version']}. "
        f"A copy moves {line['copy_gb_per_s']} GB/s.",
    ]


def _speed(tests: Sequence[dict[str, Any]]) -> list[str]:
    shares: dict[str, list[float]] = {}
    for test in tests:
        if test["step"] == "kernels" and test["outcome"] == "passed":
            facts = test["extra_info"]
            shares.setdefault(facts["op"], []).append(facts["share"])
    return [
        f"- `{op}` reaches {statistics.median(values):.0%} of a copy's bandwidth "
        f"(median of {len(values)}, from {min(values):.0%} to {max(values):.0%})"
        for op, values in sorted(shares.items())
    ]


def _failures(tests: Sequence[dict[str, Any]]) -> list[str]:
    failures = [test for test in tests if test["outcome"] not in ledger.PASSED]
    text = []
    for test in failures[:MAX_FAILURES]:
        error = " ".join(test.get("error", "its process ended during the test").split())
        text.append(f"- **failed** `{test['test']}`: {error:.200}")
    if len(failures) > MAX_FAILURES:
        text.append(f"- and {len(failures) - MAX_FAILURES} more failures, in log.txt")
    return text
