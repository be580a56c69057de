"""Installs what `make dist` built as a user would, and runs it: `python tests/release.py dist`.

For each Python (`--python 3.14 3.15`; default: this one) it makes an environment, without a
C++ compiler. `teleport-kernels` is installed and mixes; then `teleport-bench` is, and
`teleport-kernels` is removed again. The demo runs in short, in the compiled C++ of the wheel, and
its committed report is rebuilt byte for byte. For the first Python the source distributions are
tested as well, which run in torch here. It prints times and sizes.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
MIX = """
import torch, teleport_kernels as tk
W = torch.full((4, 4), 0.25)
x = torch.arange(8.0).reshape(4, 2)
assert tk.gossip_mix(x, tk.Mixing.from_dense(W)).tolist() == [[3.0, 4.0]] * 4
"""
SHORT = ["nodes=8", "rounds=5", "lr=0.1", "grid.seed=[0]", "grid.nodes=[8]"]
SHORT_DEMO = ["run", "demo", "--device", "cpu", "--out", "out", *(f"--set={s}" for s in SHORT)]


def build_parser() -> argparse.ArgumentParser:
    """Return the parser of this script's command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("dist", type=Path)
    parser.add_argument("--python", nargs="+", default=[sys.executable], metavar="VERSION")
    return parser


def main() -> None:
    """Check all distributions in all environments; the first failure ends it."""
    options = build_parser().parse_args()
    for i, python in enumerate(options.python):
        for suffix in (".whl", ".tar.gz")[: 1 if i else 2]:
            bench, kernels = (
                next(file for file in options.dist.glob(f"teleport_{name}-*{suffix}"))
                for name in ("bench", "kernels")
            )
            with tempfile.TemporaryDirectory() as folder:
                check(python, bench.resolve(), kernels.resolve(), Path(folder))


def check(python: str, bench: Path, kernels: Path, folder: Path) -> None:
    """Install both distributions, one after the other, and run each."""
    program = python if os.sep in python else f"python{python}"
    subprocess.run([program, "-m", "venv", folder / "env"], check=True)
    bin_ = folder / "env" / "bin"
    # no compiler is on this path, and nothing that was compiled before is in this cache
    alone = {"PATH": str(bin_), "HOME": str(folder), "XDG_CACHE_HOME": str(folder / "cache")}
    alone["OMP_NUM_THREADS"] = "1"  # two threads wait for each other on busy cores

    def run(*command: str | Path) -> None:
        subprocess.run([bin_ / command[0], *command[1:]], check=True, cwd=folder, env=alone)

    def install(distribution: Path) -> str:
        start = time.monotonic()
        pip = [bin_ / "python", "-m", "pip", "install", "--quiet", "--no-compile"]
        subprocess.run([*pip, "-c", ROOT / "constraints.txt", distribution], check=True)
        return f"{distribution.name}: {time.monotonic() - start:.0f} s"

    times = [install(kernels)]
    run("python", "-c", MIX)
    times.append(install(bench))
    subprocess.run(
        [bin_ / "python", "-m", "pip", "uninstall", "-qy", "teleport-kernels"], check=True
    )
    run("python", "-c", MIX)
    size = sum(file.lstat().st_size for file in (folder / "env").rglob("*")) / 1e6
    run("teleport-bench", *SHORT_DEMO, "--compile", "on" if bench.suffix == ".whl" else "auto")
    run("teleport-bench", "report", "demo", "--out", "out", "--check")
    shutil.copytree(ROOT / "results" / "demo", folder / "results" / "demo")
    run("teleport-bench", "report", "demo", "--check")
    print(f"{program}: works. Installed in {', '.join(times)}; {size:,.0f} MB", flush=True)


if __name__ == "__main__":
    main()
