"""Processes of tests, forked from a server that has already made a few runs: a new interpreter
would take seconds to import torch."""

from __future__ import annotations

import functools
import multiprocessing
import sys
from collections.abc import Callable
from multiprocessing import forkserver
from multiprocessing.process import BaseProcess

import pytest

FORKS = sys.platform == "linux"
"""Other systems start a new interpreter, as the package does."""
PROCESSES = multiprocessing.get_context("forkserver" if FORKS else "spawn")

LIMIT = 300.0  # seconds after which a process counts as hanging


@functools.cache
def _start_server() -> None:
    """Start the server, instead of one that the package has started with fewer imports."""
    forkserver._forkserver._stop()
    PROCESSES.set_forkserver_preload(["warmed"])
    with pytest.MonkeyPatch.context() as patch:
        # else their waiting threads take time, too
        patch.setenv("OMP_WAIT_POLICY", "passive")
        forkserver.ensure_running()


def start(function: Callable[..., None], *arguments: object) -> BaseProcess:
    """Call a function of a module in another process."""
    if FORKS:
        _start_server()
    process = PROCESSES.Process(target=function, args=arguments, name=function.__name__)
    process.start()
    return process


def end(process: BaseProcess) -> int | None:
    """Wait for the end of a process, and return its exit code. Kill it if it hangs."""
    process.join(LIMIT)
    if process.exitcode is None:
        process.kill()
        raise TimeoutError(f"{process.name}, process {process.pid}, did not end in {LIMIT:g} s")
    return process.exitcode


def call_in_a_process(function: Callable[..., None], *arguments: object) -> None:
    """Call a function of a module in another process, and wait until it has succeeded."""
    assert end(start(function, *arguments)) == 0
