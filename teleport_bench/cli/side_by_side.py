"""Runs several commands of this program at once, each in a process of its own."""

from __future__ import annotations

import os
import queue
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence

from teleport_bench.core.machine import cores


def run_side_by_side(commands: Mapping[str, Sequence[str]]) -> dict[str, int]:
    """Run one command on each core until all have ended, and pass on their messages.

    After an interruption, the running commands are stopped and the others are not started.

    Args:
        commands: The words after `teleport-bench`, by the label that precedes their messages.

    Returns:
        The exit code of each command.
    """
    waiting = [*commands]
    n_processes = min(cores(), len(waiting))
    running: dict[str, subprocess.Popen[str]] = {}
    lines: queue.SimpleQueue[tuple[str, str | None]] = queue.SimpleQueue()
    codes = {}

    def read(label: str, process: subprocess.Popen[str]) -> None:
        """Queue each line of a process, and None once it has ended."""
        with process:
            for line in process.stderr or ():
                lines.put((label, line))
        lines.put((label, None))

    try:
        while waiting or running:
            while waiting and len(running) < n_processes:
                label = waiting.pop(0)
                print(
                    f"{len(commands) - len(waiting)} of {len(commands)}: {label}", file=sys.stderr
                )
                running[label] = _start(commands[label], threads=cores() // n_processes)
                threading.Thread(target=read, args=(label, running[label]), daemon=True).start()
            label, line = lines.get()
            if line is None:
                codes[label] = running.pop(label).returncode
            elif line.strip():
                print(f"{label}: {line.strip()}", file=sys.stderr)
    finally:
        for process in running.values():
            process.terminate()
        for process in running.values():
            process.wait()
    return codes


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
