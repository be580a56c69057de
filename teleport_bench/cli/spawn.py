"""The command `spawn`, which starts a script in several processes of this machine.

It stands in for `torchrun --standalone`, whose store listens on all addresses.
"""

import argparse
import os
import subprocess
import sys
import time
from collections.abc import Sequence

from teleport_bench.cli import OK, SOME_FAILED, warn
from teleport_bench.cli.execute import stoppable
from teleport_bench.core.errors import UserError
from teleport_bench.distributed.rendezvous import LOOPBACK, Rendezvous, interface_of

POLL_SECONDS = 0.05
GRACE_SECONDS = 30.0  # for a process to save its checkpoint after SIGTERM, as under torchrun


def spawn(options: argparse.Namespace) -> int:
    """Run a script in several processes, and start all of them again if one fails."""
    if not os.path.isfile(options.script):  # noqa: PTH113 - pathlib raises for a name too long
        raise UserError(f"there is no script {options.script}: give the path of a Python file")
    if options.processes < 1 or options.max_restarts < 0:
        raise UserError("--processes must be at least 1, and --max-restarts at least 0")
    command = [sys.executable, "-u", options.script, *options.words]
    with stoppable():
        for attempt in range(options.max_restarts + 1):
            failure = _run_once(command, options.processes, attempt)
            if failure is None:
                return OK
            is_last = attempt == options.max_restarts
            warn(failure if is_last else f"{failure}: starting all processes again")
    return SOME_FAILED


def _run_once(command: Sequence[str], size: int, attempt: int) -> str | None:
    """Run the processes until all have ended, or describe the first one that fails."""
    # This process hosts the store, as torchrun does, so it outlives each of the others.
    world, _store = Rendezvous(0, size).open()
    defaults = {"OMP_NUM_THREADS": "1"}
    shared = {
        "WORLD_SIZE": str(size),
        "LOCAL_WORLD_SIZE": str(size),
        "MASTER_ADDR": LOOPBACK,
        "MASTER_PORT": str(world.port),
        "TORCHELASTIC_USE_AGENT_STORE": "True",
        "TORCHELASTIC_RESTART_COUNT": str(attempt),
    }
    if loopback := interface_of(LOOPBACK):  # for the process groups of the script itself
        shared |= {"GLOO_SOCKET_IFNAME": loopback, "NCCL_SOCKET_IFNAME": loopback}
    processes: list[subprocess.Popen[bytes]] = []
    try:
        for rank in map(str, range(size)):
            own = {"RANK": rank, "LOCAL_RANK": rank}
            processes.append(subprocess.Popen(command, env=defaults | os.environ | shared | own))
        while True:
            codes = [process.poll() for process in processes]
            for index, code in enumerate(codes):
                if code:
                    how = f"by signal {-code}" if code < 0 else f"with exit code {code}"
                    return f"process {index} ended {how}"
            if None not in codes:
                return None
            time.sleep(POLL_SECONDS)
    finally:
        _end(processes)


def _end(processes: Sequence[subprocess.Popen[bytes]]) -> None:
    """Ask the processes to stop, and kill those that do not."""
    deadline = time.monotonic() + GRACE_SECONDS
    try:
        for process in processes:
            process.terminate()
        while time.monotonic() < deadline and None in [process.poll() for process in processes]:
            time.sleep(POLL_SECONDS)
    finally:  # also after a second Ctrl-C
        for process in processes:
            process.kill()
            process.wait()
