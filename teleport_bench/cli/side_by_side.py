"""Runs several commands of this program at once, each in a process of its own."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor, wait

from tqdm import tqdm

from teleport_bench.core.machine import cores
from teleport_bench.core.waiting import BAR

PROGRESS = re.compile(r"(\d+)%[,:]|(?:reading data|drawing)$")
"""How the lines begin with which a command logs its progress; with its percentage, if any."""

WAKE_SECONDS = 0.1
"""The longest time for which the main thread waits without looking for an interruption."""


def run_side_by_side(commands: Mapping[str, Sequence[str]]) -> dict[str, int]:
    """Run one command on each core until all have ended, and pass on their messages.

    A terminal gets one bar for the progress of all of them, and a log gets their own lines.
    After an interruption, the running commands are stopped and the others are not started.

    Args:
        commands: The words after `teleport-bench`, by the label that precedes their messages.

    Returns:
        The exit code of each command.
    """
    n_processes = max(1, min(cores(), len(commands)))
    started: list[subprocess.Popen[str]] = []
    stopped = threading.Event()
    lock = threading.Lock()
    percentages = dict.fromkeys(commands, 0)
    is_log = not sys.stderr.isatty()
    bar = tqdm(
        total=100 * len(commands),
        desc=f"{len(commands)} tasks on {n_processes} cores",
        bar_format=BAR,
        dynamic_ncols=True,
        leave=False,
        disable=is_log,
    )

    def advance(label: str, percentage: int) -> None:
        percentages[label] = percentage
        bar.n = sum(percentages.values())
        bar.refresh()

    def pass_on(label: str, line: str) -> None:
        progress = PROGRESS.match(line)
        if is_log or not progress:
            bar.write(f"{label}: {line}", file=sys.stderr)
        elif progress[1]:
            advance(label, int(progress[1]))

    def run(label: str) -> int:
        """Run a command in this thread, where no interruption can lose a process that starts."""
        with lock:
            if stopped.is_set():
                raise CancelledError
            if is_log:
                print(f"{len(started) + 1} of {len(commands)}: {label}", file=sys.stderr)
            process = _start(commands[label], threads=cores() // n_processes)
            started.append(process)
        with process:
            for line in filter(None, map(str.strip, process.stderr or ())):
                with lock:
                    pass_on(label, line)
        with lock:
            advance(label, 100)
        return process.returncode

    with bar, ThreadPoolExecutor(n_processes) as pool:
        try:
            futures = {label: pool.submit(run, label) for label in commands}
            return {label: _exit_code(future) for label, future in futures.items()}
        finally:
            stopped.set()
            with lock:
                for process in started:
                    process.terminate()  # which leaves those alone that have ended
            for process in started:
                process.wait()


def _exit_code(future: Future[int]) -> int:
    """Wait for a command in short spells, since a signal to another thread ends no wait."""
    while not future.done():
        wait([future], WAKE_SECONDS)
    return future.result()


def _start(words: Sequence[str], threads: int) -> subprocess.Popen[str]:
    """Start this program with the modules that this process sees, and without its usual output."""
    variables = {
        "PYTHONPATH": os.pathsep.join(sys.path),
        "PYTHONIOENCODING": "utf-8",
        "OMP_NUM_THREADS": str(threads),
    }
    return subprocess.Popen(
        [sys.executable, "-P", "-m", "teleport_bench", *words],
        env=os.environ | variables,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        encoding="utf-8",
        errors="replace",
    )
