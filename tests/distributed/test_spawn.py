"""The command `spawn`."""

import subprocess
import sys
import time

import psutil
from systems import needs_linux

NODE = """
import os, pathlib, sys, time
import torch, torch.distributed as dist

dist.init_process_group("gloo")
total = torch.tensor([dist.get_rank() + 1])
dist.all_reduce(total)
pathlib.Path(f"sum-{dist.get_rank()}-{total.item()}").touch()
while not os.path.exists("end"):
    time.sleep(0.01)
dist.destroy_process_group()
"""
FAILING = """
import os, sys, time
attempt, rank = os.environ["TORCHELASTIC_RESTART_COUNT"], os.environ["RANK"]
if attempt == "0":
    time.sleep(60) if rank == "0" else sys.exit(5)
open(os.path.join(sys.argv[2], rank), "w").close()
"""


@needs_linux
def test_the_processes_form_a_group_and_only_listen_on_loopback(tmp_path):
    (tmp_path / "node.py").write_text(NODE)
    words = [sys.executable, "-m", "teleport_bench", "spawn", "--processes", "2", "node.py"]
    with subprocess.Popen(words, cwd=tmp_path) as job:
        try:
            while len([*tmp_path.glob("sum-?-3")]) < 2:
                assert job.poll() is None
                time.sleep(0.05)
            parent = psutil.Process(job.pid)
            sockets = [s for p in (parent, *parent.children()) for s in p.net_connections("tcp")]
        finally:
            (tmp_path / "end").touch()
    assert {each.laddr.ip for each in sockets if each.status == "LISTEN"} == {"127.0.0.1"}
    assert job.returncode == 0


def test_a_failure_ends_all_processes_and_may_start_them_again(tmp_path, bench):
    script = tmp_path / "failing.py"
    script.write_text(FAILING)
    for restarts, code in ((0, 1), (1, 0)):
        done = bench(
            "spawn", "--processes", 2, "--max-restarts", restarts, script, "--to", tmp_path
        )
        assert (done.code, "process 1 ended with exit code 5" in done.err) == (code, True)
    assert {"0", "1"} < {path.name for path in tmp_path.iterdir()}
