"""Tests and benchmarks on a CUDA device, most important first: `make gpu`.

    python3 suites/bench/gpu.py OUT [--seconds LIMIT] [--small]

One call runs all steps, repeats the tests that have not passed, and prints a summary to paste into
an issue, which is also in OUT/summary.md. After Ctrl-C or the time limit, the same command resumes.
OUT/results.jsonl gets a line for each test and benchmark as soon as it ends, and OUT/log.txt their
output. Nothing is installed: the tests use the packages of this Python, and the code of the
checkout. Tests of kernels need torch, Triton and pytest. If other tests lack packages, the output
has their names, and commands that install them without a network.

Exit code 0: all tests have passed; 1: some have failed, or are left for another call; 2: there is
no CUDA device, a package is missing, or OUT has results of the other size.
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

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "suites" / "bench"))

with contextlib.suppress(ModuleNotFoundError):  # without pytest, `main` names what is missing
    import ledger
    import summary

TOGETHER = 8
"""The most processes of a step that times nothing: it mostly compiles."""
PROCESS_BYTES = 8 * 10**9
"""The memory of the device that each of these processes gets."""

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
    small: str = ""
    """The same with --small."""
    untimed: bool = False
    """Whether nothing is timed, so that processes may share the tests."""
    kernels: bool = True
    """Whether torch, Triton and pytest are enough."""
    counted: bool = False
    """Whether Nsight Compute reads the device's counters."""


KERNELS, SIZES, ROUNDS = (f"suites/bench/test_{name}.py" for name in ("kernels", "sizes", "rounds"))
OURS = (
    "teleport_kernels and (gossip or sgd) and (float32 or bfloat16) "
    "and (ring or exponential or complete or fleet)"
)
FIVE = (
    "float32-teleport_kernels and (gossip_mix-complete-64x or (gossip or sgd) and ring "
    "and (64x1048576 or 1024x65536))"
)
THEIRS = "(32-torch or 16-torch or teleport-torch) and (64x1048576 or 1024x65536 or 20000x50)"
SWEPT = " or ".join(f"ring-64x{4096 * 4**i}-" for i in (0, 1, 2, 3, 5))  # the fourth is above
ONE_SMALL = "sgd_mix-ring-8x1000-float32-teleport_kernels"
SMALL_SIZE = "THREADS-64 and gossip_mix"
STEPS = [
    Step("bits", "tests/kernels/test_gpu.py", untimed=True),
    # several processes compile and check the kernels first, so that the next step only times them
    Step("kernels, checked", KERNELS, OURS, ONE_SMALL, untimed=True),
    Step("kernels", KERNELS, OURS, ONE_SMALL),
    Step("captured rounds", "tests/engine/test_graphs.py", *["captured_rounds"] * 2, kernels=False),
    Step("repeatable", "tests/execution/test_repeatable_on_cuda.py", untimed=True, kernels=False),
    Step("sizes, checked", SIZES, "changed", SMALL_SIZE, untimed=True),
    Step("sizes", SIZES, "", SMALL_SIZE),
    Step("models", ROUNDS, "test_models", "test_models and lenet-graph", kernels=False),
    Step("counters", KERNELS, FIVE, ONE_SMALL, untimed=True, counted=True),
    Step("rivals", KERNELS, THEIRS, "gossip_mix-exponential-8x1000-float32-torch"),
    Step("bandwidth", KERNELS, f"({SWEPT}) and not eager", "ring-64x4096-float32-teleport_kernels"),
    Step(
        "rounds",
        ROUNDS,
        "not test_models and not test_modules",
        "logistic-16-teleportation-compiled or logistic-16-dsgd-vmap or curvature and choco_sgd",
        kernels=False,
    ),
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
    small: bool = False

    @property
    def results(self) -> Path:
        return self.out / "results.jsonl"

    @property
    def scale(self) -> str:
        return "small" if self.small else "full"

    def verdicts(self) -> dict[str, str]:
        """Return the last verdict of each step that has ended."""
        lines = ledger.read(self.results)
        return {line["step"]: line["verdict"] for line in lines if "verdict" in line}

    def command(self, step: Step, part: str, *, again: bool) -> list[str]:
        """Return the call of pytest for a part, "I/N", of a step's tests."""
        folder, program = Path(step.file).parent, [sys.executable]
        chosen = step.small if self.small else step.chosen
        if step.counted:
            program = [
                *("ncu", "--clock-control=none", "--target-processes=all", "--csv"),
                *(
                    "--kernel-name=regex:(streamed|direct|on_chip|scratch|step)_kernel",
                    f"--metrics={','.join(COUNTERS)}",
                ),
                *("--force-overwrite", f"--log-file={self.out / 'counters.csv'}", sys.executable),
            ]
        options = [f"--ledger={self.results}", f"--step={step.name}", f"--part={part}"]
        if folder.name == "bench":
            options += ["--device=cuda", f"--scale={self.scale}"]
            options += ["--untimed"] * step.untimed
        usual = ["-m", "pytest", "-q", "-p", "no:cacheprovider", "-W", "default", "-p", "ledger"]
        if util.find_spec("pytest_benchmark"):
            usual += ["-p", "benchmark"]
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
        variables = {"PYTHONPATH": os.pathsep.join(map(str, paths)), "TEST_SCALE": self.scale}
        variables["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"  # a user's plugin may have our options
        return os.environ | variables | {"PYTHONUNBUFFERED": "1"}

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
        parts = count_processes() if step.untimed and not (self.small or step.counted) else 1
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
                return {program.wait(self._seconds_left()) for program in programs}
            except subprocess.TimeoutExpired:
                return None
            finally:
                for program in programs:
                    program.kill()
                    program.wait()

    def _seconds_left(self) -> float | None:
        return None if self.deadline == math.inf else max(0, self.deadline - time.monotonic())


def count_processes() -> int:
    """Return how many processes have a core each, and enough of the device's free memory."""
    probe = "import torch; print(torch.cuda.mem_get_info()[0])"
    done = subprocess.run([sys.executable, "-c", probe], capture_output=True, check=False)
    free = 0 if done.returncode else int(done.stdout.split()[-1])
    cores = os.process_cpu_count() or 1
    return max(1, min(TOGETHER, cores, free // PROCESS_BYTES))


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


def has_device() -> bool:
    probe = "import torch, sys; sys.exit(not torch.cuda.is_available())"
    return not subprocess.run([sys.executable, "-c", probe], check=False).returncode


def possible() -> list[Step]:
    """Return the steps that this machine can make, and print the reason for each omission."""
    missing, counts = lacking(), shutil.which("ncu")
    if missing:
        print(f"only kernels are tested, no rounds: {how_to_bring(missing)}", flush=True)
    if not counts:
        print("no counters: Nsight Compute (ncu) is not on the path", flush=True)
    return [s for s in STEPS if (s.kernels or not missing) and (counts or not s.counted)]


def commit() -> str:
    """Return the commit of the checkout, with "-dirty" if files have been changed."""
    command = ["git", "describe", "--always", "--dirty"]
    try:
        return subprocess.check_output(command, cwd=ROOT, text=True, stderr=subprocess.PIPE).strip()
    except OSError, subprocess.CalledProcessError:
        return "an unknown commit"


def execute_steps(call: Call, steps: list[Step]) -> None:
    """Run the steps that have not ended, then those that have failed, until the time is over."""
    for again in (False, True):
        for step in steps:
            earlier = call.verdicts().get(step.name)
            if earlier == "passed" or (earlier and not again):
                continue
            began = time.monotonic()
            verdict = call.execute(step, again=again)
            if verdict is None:
                return
            print(f"{step.name}: {verdict}, {time.monotonic() - began:.0f} s", flush=True)
            ledger.write(call.results, step=step.name, verdict=verdict)


def positive_seconds(text: str) -> float:
    if not float(text) > 0:
        raise argparse.ArgumentTypeError(f"expected a positive number of seconds, got {text}")
    return float(text)


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="gpu.py", description="See the head of this file.")
    parser.add_argument("out", type=Path, help="folder for results and a log")
    parser.add_argument(
        "--seconds", type=positive_seconds, default=math.inf, help="time limit; none by default"
    )
    parser.add_argument(
        "--small",
        action="store_true",
        help="a few tiny cases of each step, whose times mean little",
    )
    options = parser.parse_args(arguments)
    if missing := [name for name in KERNELS_NEED if util.find_spec(name) is None]:
        print(how_to_bring(missing), file=sys.stderr)
        return 2
    call = Call(options.out.resolve(), time.monotonic() + options.seconds, options.small)
    machines = [line for line in ledger.read(call.results) if "machine" in line]
    if machines and (scale := machines[0].get("scale", "full")) != call.scale:
        print(f"{call.out} has results at the {scale} size: use another folder", file=sys.stderr)
        return 2
    if not has_device():
        print("no CUDA device: torch.cuda.is_available() is False", file=sys.stderr)
        return 2
    call.out.mkdir(parents=True, exist_ok=True)
    if not machines:
        probe = [sys.executable, ledger.__file__, str(call.results), call.scale]
        subprocess.run(probe, env=call.environment(), check=True)
    steps = possible()
    with contextlib.suppress(KeyboardInterrupt):
        execute_steps(call, steps)
    names = [step.name for step in steps]
    text = summary.summarise(call.results, names, commit() + " (--small)" * call.small)
    (call.out / "summary.md").write_text(text, encoding="utf-8")
    verdicts = call.verdicts()
    if not verdicts.keys() >= set(names):
        print("not finished: run the same command again to resume")
    print(
        f"{call.out} has results.jsonl, log.txt and this summary to paste into an issue:\n\n{text}"
    )
    return int(any(verdicts.get(name) != "passed" for name in names))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
