"""Each program in suites/bench runs to its end at a tiny size."""

import importlib.util
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from systems import needs_linux

ROOT = Path(__file__).parents[2]
BENCH = ROOT / "suites" / "bench"
PLUGIN = f"--plugin={BENCH}/studies/challengers.py"

PROGRAMS = {
    "overhead.py": (["--rounds=5", "--repeats=1"], "us at each end"),
    "clock/clock.py": (["--rounds=2", "--seeds=1"], "|"),
    "clock/measured_network.py": (["--only=latency", "--seconds=5"], "The command took"),
    "clock/network.py": (["--cases", "0", "--unit=0.005"], "D-SGD"),
    "peers/convex_peers.py": (["--repeats=1"], "least_squares"),
    "peers/decent_bench_rates.py": ([], "gradients a CPU second"),
    "peers/jax_peer.py": (["without noise"], "without noise"),
    "studies/aids.py": (["quadratic", PLUGIN, "--methods=decayed"], "beats all"),
    "studies/asynchronous.py": (["--repetitions=1"], "swift"),
    "studies/backends.py": (["--models=fastText", "--turns=1"], "fastText"),
    "studies/cpu_paths.py": (["--sizes=small", "--turns=1"], "over the fastest"),
    "studies/devices.py": (["--gradients=64"], "on_fast_phones"),
    "studies/estimates.py": (["mlp, digits"], "mlp, digits"),
    "studies/grouped_convolutions.py": (["small_cnn", "--turns=1"], "small_cnn"),
    "studies/many_nodes.py": (["--nodes=16"], "GiB"),
    "studies/tasks.py": (["seeds", "quadratic"], "quadratic"),
    "studies/threads.py": (["--cases=2", "--turns=1"], "torch"),
    "studies/traffic.py": (["lenet"], "operations"),
    "studies/tuning_luck.py": (["quadratic"], "quadratic"),
}
"""The arguments of each program, and words of its output."""
PACKAGES = {"peers/convex_peers.py": "decent_bench", "peers/jax_peer.py": "jax"}


def test_every_program_is_listed():
    paths = [path for path in BENCH.rglob("*.py") if '== "__main__"' in path.read_text("utf-8")]
    on_the_emulator = {"gpu.py", "ledger.py"}
    assert {path.relative_to(BENCH).as_posix() for path in paths} == {*PROGRAMS, *on_the_emulator}


@needs_linux
@pytest.mark.slow
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_prints_its_result(name, tmp_path, require_data):
    if name in PACKAGES and not importlib.util.find_spec(PACKAGES[name]):
        pytest.skip(f"{PACKAGES[name]} is not installed")
    if name == "clock/measured_network.py" and (os.geteuid() or not shutil.which("tc")):
        pytest.skip("network namespaces need root and iproute2")
    if name == "studies/devices.py":
        require_data("fashion_mnist")
    arguments, words = PROGRAMS[name]
    command = [sys.executable, BENCH / name, *arguments]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert words in done.stdout
