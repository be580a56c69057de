"""Lists the statements that only run with CUDA, and that no test executes on the emulated device.

`python tests/cuda_coverage.py` runs all lanes of the emulator but those with more random cases or
other GPUs, which takes several minutes. Further arguments go to pytest.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import coverage
from emulated_cuda import cuda_statements, process

SETTINGS = """\
[run]
data_file = {folder}/lines
include = {patterns}
parallel = true
disable_warnings = no-data-collected
# worker processes end with os._exit
patch = _exit
"""


def measure(folder: Path, pytest_arguments: list[str]) -> int:
    """Run the tests so that each process writes its executed lines into a folder.

    Args:
        folder: An empty folder.
        pytest_arguments: Further arguments of pytest.

    Returns:
        The exit code of pytest.
    """
    patterns = ",".join(f"{process.ROOT / package}/*" for package in cuda_statements.PACKAGES)
    settings = folder / "settings.ini"
    settings.write_text(SETTINGS.format(folder=folder, patterns=patterns))
    lanes = process.HERE / "test_emulated_lanes.py"
    chosen = "-m", "", "-k", "not random_cases and not other_gpus"
    command = [sys.executable, "-m", "pytest", "-q", lanes, *chosen, *pytest_arguments]
    environment = os.environ | {"COVERAGE_PROCESS_START": str(settings)}
    return subprocess.call(command, cwd=process.ROOT, env=environment)


def executed_lines(folder: Path) -> coverage.CoverageData:
    """Return the lines that any process has executed, from the files of `measure`."""
    measurement = coverage.Coverage(config_file=folder / "settings.ini")
    measurement.combine()
    return measurement.get_data()


def report(executed: coverage.CoverageData) -> int:
    """Print the statements that need CUDA and were not executed, and return their number."""
    total = 0
    missed = 0
    for file, statements in cuda_statements.by_file().items():
        path = process.ROOT / file
        lines = set(executed.lines(str(path)) or ())
        total += len(statements)
        for statement in statements:
            if lines.isdisjoint(range(statement.lineno, statement.end_lineno + 1)):
                missed += 1
                text = path.read_text("utf-8").splitlines()[statement.lineno - 1].strip()
                print(f"{file}:{statement.lineno}: {text}")
    print(f"{total - missed} of {total} statements that need CUDA were executed")
    return missed


def main(pytest_arguments: list[str]) -> int:
    """Measure and report. Return 1 if a test has failed or a statement was missed, else 0."""
    if reason := process.missing_requirement():
        sys.exit(reason)
    with tempfile.TemporaryDirectory() as folder:
        failed = measure(Path(folder), pytest_arguments)
        missed = report(executed_lines(Path(folder)))
    return int(bool(failed or missed))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
