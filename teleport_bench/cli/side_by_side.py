"""Runs several commands of this program at once, each in a process of its own."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from concurrent.futures import CancelledError, ThreadPoolExecutor

from teleport_bench.core.machine import cores


def run_side_by_side(commands: Mapping[str, Sequence[str]]) -> dict[str, int]:
    """Run one command on each core until all have ended, and pass on their messages.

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

    def run(label: str) -> int:
        """Run a command in this thread, where no interruption can lose a process that starts."""
        with lock:
            if stopped.is_set():
                raise CancelledError
            print(f"{len(started) + 1} of {len(commands)}: {label}", file=sys.stderr)
            process = _start(commands[label], threads=cores() // n_processes)
            started.append(process)
        with process:
            for line in filter(None, map(str.strip, process.stderr or ())):
                with lock:
                    print(f"{label}: {line}", file=sys.stderr)
        return process.returncode

    with ThreadPoolExecutor(n_processes) as pool:
        try:
            return dict(zip(commands, pool.map(run, commands), strict=True))
        finally:
            stopped.set()
            with lock:
                for process in started:
                    process.terminate()  # which leaves those alone that have ended
            for process in started:
                process.wait()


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
