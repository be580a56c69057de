"""Tests and benchmarks on a CUDA device, most important first, in four minutes: `make gpu`.

    python3 suites/gpu.py OUT [--rehearse]

Call it twice. Each call resumes where the last one stopped, and finally repeats the tests that have
not passed. OUT/results.jsonl gets a line for each test and benchmark as soon as it ends, and
OUT/log.txt their output. Nothing is installed: the tests use the packages of this Python, and the
code of the checkout. Tests of kernels need torch, Triton and pytest. If other tests lack packages,
the output has their names, and commands that install them without a network.

--rehearse: run the tests of kernels on small CPU tensors in Triton's interpreter, without a device.

Exit code 0: all tests have passed; 1: some have failed, or are left for another call; 2: there is
no CUDA device, a package is missing, or Triton's interpreter needs other versions (--rehearse).
"""

from __future__ import annotations

import argparse
import contextlib
import math
import os
import re
import shutil
import subprocess
import sys
import time
from importlib import metadata, util
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT / "suites" / "bench"))

with contextlib.suppress(ModuleNotFoundError):  # without pytest, `main` names what is missing
    import ledger

SECONDS = 230
"""Time limit of a call."""
TOGETHER = 8
"""Number of processes of a step that times nothing: it mostly compiles."""

KERNELS_NEED = ("pytest", "torch", "triton")
"""Modules that every test needs."""
NEEDED = ("filelock", "networkx", "numpy", "pydantic", "scikit-learn", "scipy", "tqdm")
"""Packages that rounds need; the others of the benchmark suite read data and write reports."""


class Step(NamedTuple):
    """Some tests of a file."""

    name: str
    file: str
    chosen: str = ""
    """An expression for pytest's -k; empty for all tests."""
    untimed: bool = False
    """Whether nothing is timed, so that processes may share the tests."""
    kernels: bool = True
    """Whether torch, Triton and pytest are enough."""
    rehearsed: bool = True
    counted: bool = False
    """Whether Nsight Compute reads the device's counters."""


KERNELS, SIZES, ROUNDS = (f"suites/bench/test_{name}.py" for name in ("kernels", "sizes", "rounds"))
OURS = (
    "teleport_kernels and (gossip or sgd) and (float32 or bfloat16) "
    "and (ring or exponential or complete or 25x44470)"
)
FIVE = (
    "teleport_kernels and float32 and (gossip_mix-complete-64x or (gossip or sgd) and ring "
    "and (64x1048576 or 1024x65536))"
)
THEIRS = "(compiled or CSR or dense) and (64x1048576 or 1024x65536)"
SWEPT = " or ".join(f"ring-64x{4096 * 4**i}-" for i in (0, 1, 2, 3, 5))  # the fourth is above
STEPS = [
    Step("bits", "tests/kernels/test_gpu.py", untimed=True),
    # several processes compile and check the kernels first, so that the next step only times them
    Step("kernels, checked", KERNELS, OURS, untimed=True, rehearsed=False),
    Step("kernels", KERNELS, OURS),
    Step("captured rounds", "tests/engine/test_graphs.py", "captured_rounds", kernels=False),
    Step("sizes, checked", SIZES, untimed=True, rehearsed=False),
    Step("sizes", SIZES),
    Step("models", ROUNDS, "test_models", kernels=False),
    Step("counters", KERNELS, FIVE, untimed=True, rehearsed=False, counted=True),
    Step("rivals", KERNELS, THEIRS, rehearsed=False),
    Step("bandwidth", KERNELS, SWEPT, rehearsed=False),
    Step("rounds", ROUNDS, "not test_models and not test_modules", kernels=False),
]
COUNTERS = (
    *("gpu__time_duration.sum", "dram__bytes_read.sum", "dram__bytes_write.sum"),
    *("lts__t_sector_hit_rate.pct", "l1tex__t_sector_hit_rate.pct"),
    *("sm__warps_active.avg.pct_of_peak_sustained_active", "smsp__issue_active.avg.pct"),
)


class Call(NamedTuple):
    """A call of this program."""

    out: Path
    deadline: float
    rehearses: bool

    @property
    def results(self) -> Path:
        return self.out / "results.jsonl"

    def verdicts(self) -> dict[str, str]:
        """Return the last verdict of each step that has ended."""
        lines = ledger.read(self.results)
        return {line["step"]: line["verdict"] for line in lines if "verdict" in line}

    def command(self, step: Step, part: str, *, again: bool) -> list[str]:
        """Return the call of pytest for a part, "I/N", of a step's tests."""
        folder, chosen, program = Path(step.file).parent, step.chosen, [sys.executable]
        if step.counted:
            program = [
                *("ncu", "--clock-control=none", "--target-processes=all", "--csv"),
                *("--kernel-name=regex:mix_kernel", f"--metrics={','.join(COUNTERS)}"),
                *("--force-overwrite", f"--log-file={self.out / 'counters.csv'}", sys.executable),
            ]
        options = [f"--ledger={self.results}", f"--step={step.name}", f"--part={part}"]
        if folder.name == "bench":
            options += ["--device=cpu", "--scale=small"] if self.rehearses else ["--device=cuda"]
            options += ["--untimed"] * step.untimed
            if self.rehearses:  # the interpreter cuts bfloat16 off where devices round
                chosen = " and ".join([*[f"({chosen})"] * bool(chosen), "not bfloat16"])
        usual = ["-m", "pytest", "-q", "-p", "no:cacheprovider", "-W", "default", "-p", "ledger"]
        # the tests of the kernels need no package of the benchmark suite
        usual += [f"--confcutdir={folder}", step.file, "-k", chosen]
        return [*program, *usual, *options, *["--again"] * again]

    def environment(self) -> dict[str, str]:
        paths = [
            ROOT,
            ROOT / "kernels",
            ROOT / "suites" / "bench",
            os.environ.get("PYTHONPATH", ""),
        ]
        own = {"PYTHONPATH": os.pathsep.join(map(str, paths)), "PYTHONUNBUFFERED": "1"}
        if self.rehearses:
            own |= {"TRITON_INTERPRET": "1", "TELEPORT_KERNELS_BACKEND": "triton"}
        return os.environ | own

    def execute(self, step: Step, *, again: bool) -> str | None:
        """Run the remaining tests of a step, and return its verdict; None if the time is over."""
        while True:
            before = len(ledger.read(self.results))
            codes = self._processes(step, again=again)
            if codes is None:
                return None
            if codes <= {0, 1, 5}:  # 1: a test has failed; 5: none was left
                found = ledger.outcomes(self.results, step.name).values()
                return "passed" if set(found) <= set(ledger.PASSED) else "failed"
            if again or len(ledger.read(self.results)) == before:
                return f"failed with exit code {max(codes, key=abs)}"

    def _processes(self, step: Step, *, again: bool) -> set[int] | None:
        """Run a step's tests, and return the exit codes; None if the time is over."""
        parts = TOGETHER if step.untimed and not (self.rehearses or step.counted) else 1
        with (self.out / "log.txt").open("a") as log:
            print(f"==== {step.name}", file=log, flush=True)
            programs = [
                subprocess.Popen(
                    self.command(step, f"{part}/{parts}", again=again),
                    cwd=ROOT,
                    env=self.environment(),
                    stdout=log,
                    stderr=subprocess.STDOUT,
                )
                for part in range(parts)
            ]
            try:
                return {p.wait(max(0, self.deadline - time.monotonic())) for p in programs}
            except subprocess.TimeoutExpired:
                return None
            finally:
                for program in programs:
                    program.kill()
                    program.wait()


def lacking() -> list[str]:
    """Return the packages that rounds need and that are missing here."""
    there = {re.sub(r"[-_.]+", "-", d.name).lower() for d in metadata.distributions()}
    return [name for name in NEEDED if name not in there]


def how_to_bring(names: list[str]) -> str:
    """Return the commands that install packages, also on a machine without a network."""
    version, some = ".".join(map(str, sys.version_info[:2])), " ".join(names)
    return (
        f"this Python lacks {', '.join(names)}: run `pip install {some}`. If this machine has no "
        f"network, run `pip download --only-binary=:all: --python-version {version} -d wheels "
        f"{some}` on one that has, copy the folder, and run `pip install --no-index --find-links "
        f"wheels {some}` here"
    )


def interpreter_fault(triton: str, numpy: str) -> str | None:
    """Return the versions to use if Triton's interpreter fails with these two, else None."""
    old, new = ([int(n) for n in re.findall(r"\d+", v)[:2]] for v in (triton, numpy))
    if old >= [3, 7] or new < [2, 4]:
        return None
    return (
        f"the interpreter of Triton {triton} fails with NumPy {numpy}: "
        "use Triton 3.7 or newer, or NumPy before 2.4"
    )


def has_device() -> bool:
    probe = "import torch, sys; sys.exit(not torch.cuda.is_available())"
    return not subprocess.run([sys.executable, "-c", probe], check=False).returncode


def possible(*, rehearses: bool) -> list[Step]:
    """Return the steps that this machine can make, and print the reason for each omission."""
    if rehearses:
        return [step for step in STEPS if step.kernels and step.rehearsed]
    missing, counts = lacking(), shutil.which("ncu")
    if missing:
        print(f"only kernels are tested, no rounds: {how_to_bring(missing)}", flush=True)
    if not counts:
        print("no counters: Nsight Compute (ncu) is not on the path", flush=True)
    return [s for s in STEPS if (s.kernels or not missing) and (counts or not s.counted)]


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="gpu.py", description="See the head of this file.")
    parser.add_argument("out", type=Path, help="folder for results and a log")
    parser.add_argument("--rehearse", action="store_true", help="only kernels, without a device")
    options = parser.parse_args(arguments)
    if missing := [name for name in KERNELS_NEED if util.find_spec(name) is None]:
        print(how_to_bring(missing), file=sys.stderr)
        return 2
    seconds = math.inf if options.rehearse else SECONDS
    call = Call(options.out.resolve(), time.monotonic() + seconds, options.rehearse)
    if call.rehearses and (fault := interpreter_fault(*map(metadata.version, ("triton", "numpy")))):
        print(fault, file=sys.stderr)
        return 2
    if not (call.rehearses or has_device()):
        print("no CUDA device: torch.cuda.is_available() is False", file=sys.stderr)
        return 2
    call.out.mkdir(parents=True, exist_ok=True)
    if not call.results.exists():
        probe = [sys.executable, ledger.__file__, str(call.results)]
        subprocess.run(probe, env=call.environment(), check=True)
    steps = possible(rehearses=call.rehearses)
    for again in (False, True):
        for step in steps:
            known = call.verdicts().get(step.name)
            if known == "passed" or (known and not again):
                continue
            began, verdict = time.monotonic(), call.execute(step, again=again)
            said = verdict or "not finished: run the same command again to resume"
            print(f"{step.name}: {said}, {time.monotonic() - began:.0f} s", flush=True)
            if verdict is None:
                return 1
            ledger.write(call.results, step=step.name, verdict=verdict)
    bad = [name for name, verdict in call.verdicts().items() if verdict != "passed"]
    print(f"{call.out}: results.jsonl, log.txt" + (f"; not passed: {', '.join(bad)}" * bool(bad)))
    return bool(bad)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
