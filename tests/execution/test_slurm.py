"""Batch scripts: sbatch and the shell read every value unchanged."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from teleport_bench import UserError
from teleport_bench.execution.executors.slurm import Job, JobChain


def read_by_sbatch(line: str) -> str:
    """Return an option of a batch script as Slurm's `get_argument` reads it."""
    found, quote, rest = "", "", iter(line)
    for c in rest:
        if c == "\\":
            found += next(rest)
        elif c == quote or (not quote and c in "\"'"):
            quote = "" if quote else c
        else:
            assert quote or not (c.isspace() or c == "#"), line
            found += c
    assert not quote
    return found


@pytest.mark.parametrize("name", ["my suite", "50 %a", "a#b", "it's", 'a "b"', "für", "plain"])
def test_a_batch_script_quotes_every_value_correctly(name: str, tmp_path: Path) -> None:
    chain = JobChain(
        (), tmp_path / name / "slurm", (f"comment={name}", 'licenses="a b"', "exclusive")
    )
    script = chain.script(Job("reported", ("run", name), 2))
    options = [read_by_sbatch(line[10:]) for line in script.splitlines() if line[:8] == "#SBATCH "]
    values = dict(option.partition("=")[::2] for option in options)
    assert values["job-name"] == f"{name}-reported"
    assert values["output"] == f"{tmp_path}/{name.replace('%', '%%')}/slurm/reported-%a.log"
    assert [values[key] for key in ("comment", "licenses", "exclusive")] == [name, "a b", ""]
    assert shlex.split(script.splitlines()[-1])[5] == name


def test_a_batch_script_refuses_values_that_slurm_cannot_read(tmp_path: Path) -> None:
    for folder, option in ((tmp_path / "a\\b", "x=1"), (tmp_path, "comment=two\nlines")):
        with pytest.raises(UserError):
            JobChain((), folder, (option,)).script(Job("report", ("merge",)))
