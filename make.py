"""The commands of this checkout, on Linux, macOS and Windows: `python make.py bench`.

Each command installs what it needs into .venv, once. This file needs only the standard library, and
starts on old versions of Python, to say which one is needed.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import platform
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parent
VENV = ROOT / ".venv"
PYTHON = VENV / ("Scripts/python.exe" if os.name == "nt" else "bin/python")

OLDEST_PYTHON = (3, 14)

NO_SOLUTION = ("ResolutionImpossible", "No matching distribution")
"""What pip says if no versions fit, but also if it cannot reach its index."""
NO_NETWORK = "Retrying ("

UNPINNED = (
    "Note: the versions in constraints.txt do not exist for this Python or system, so .venv has "
    "the newest that do. Results may differ from the committed ones in their last digits."
)


class Command(NamedTuple):
    """A command of this file."""

    summary: str
    extra: str | None
    """What must be installed: an extra of pyproject.toml, "run" for none, None for nothing."""
    action: Callable[[Sequence[str]], object]
    """Takes the arguments after the command's name."""


def why_no_torch(target: str, libc: tuple[str, str], macos: str) -> str | None:
    """Return why this project cannot be installed on a machine, or None if it can.

    Args:
        target: The platform of Python, as `sysconfig.get_platform` names it, except that on macOS
            it ends with the processor that Python runs as.
        libc: The result of `platform.libc_ver`.
        macos: The version of macOS, or "".
    """
    if target.startswith("macosx"):
        if target.endswith("x86_64"):
            return (
                "PyTorch 2.15 and newer does not exist for Macs with Intel processors. On Apple "
                "silicon, use a Python for arm64; otherwise use Linux in a container."
            )
        if macos.startswith(("11.", "12.", "13.")):
            return f"PyTorch does not exist for macOS {macos}: update to macOS 14 or newer."
    elif target.startswith("win") and target != "win-amd64":
        return f"PyPI has no PyTorch for {target}: use a Python for x86-64, or Linux in WSL."
    elif target.startswith("linux"):
        if not target.endswith(("x86_64", "aarch64")):
            return f"PyPI has no PyTorch for {target}: use Linux on x86-64 or ARM64."
        name, version = libc
        if name != "glibc" or tuple(map(int, version.split(".")[:2])) < (2, 28):
            return "PyTorch needs glibc 2.28 or newer: use a container of Debian or Ubuntu."
    return None


def check_machine() -> None:
    """Exit with the reason if this Python cannot have the dependencies."""
    if sys.version_info < OLDEST_PYTHON:
        sys.exit(
            f"Python 3.14 or newer is needed, got {platform.python_version()}: start this with a "
            "newer one, such as `python3.15 make.py bench` or `make PYTHON=python3.15 bench`"
        )
    target = sysconfig.get_platform()
    if target.startswith("macosx"):  # which may be "universal2"
        target = f"macosx-{platform.machine()}"
    reason = why_no_torch(target, platform.libc_ver(), platform.mac_ver()[0])
    if reason:
        sys.exit(f"{reason} Nothing was installed; see docs/install.md.")


def create_environment() -> None:
    """Create .venv, or exit with the reason why that is not possible."""
    check_machine()
    print(
        "Installing PyTorch and what else is needed into .venv, once: 1.6 GB, or more than 5 GB\n"
        "with PyTorch for CUDA, which pip takes on Linux. It takes about three minutes with pip,\n"
        "less with uv.",
        flush=True,
    )
    if subprocess.call([sys.executable, "-m", "venv", str(VENV)]):
        shutil.rmtree(VENV, ignore_errors=True)
        sys.exit("no virtual environment could be made: on Debian, apt install python3-venv")


def try_to_install(arguments: Sequence[str]) -> str | None:
    """Install into .venv with uv, or else with pip. Return pip's errors, or None after success."""
    # only wheels: a dependency without one would be compiled for minutes, and mostly fail
    options = ["--quiet", "--only-binary", ":all:", *arguments]
    installers = [[str(PYTHON), "-m", "pip", "install", "--disable-pip-version-check"]]
    if shutil.which("uv"):
        # uv takes seconds, and the build of torch that fits the machine. Like pip it is to compile
        # modules: where Python may not write bytecode, each process would do so again.
        uv = ["uv", "pip", "install", "--compile-bytecode", "--torch-backend=auto"]
        installers.insert(0, [*uv, "--python", str(PYTHON)])
    env = {**os.environ, "TELEPORT_KERNELS_COMPILED_APART": "1"}  # see `prepare`
    for installer in installers:
        process = subprocess.run(
            [*installer, *options],
            env=env,
            capture_output=True,
            text=True,
            errors="replace",
            check=False,
        )
        if not process.returncode:
            return None
    return process.stdout + process.stderr


def install(extra: str, *, pinned_only: bool) -> str:
    """Install the project with an extra, and return a note for each later command, or ""."""
    project = ["-e", "." if extra == "run" else f".[{extra}]"]
    errors = try_to_install(["-c", "constraints.txt", *project])
    if errors is None:
        return ""
    pins_missing = any(words in errors for words in NO_SOLUTION) and NO_NETWORK not in errors
    if pins_missing and not pinned_only:
        print("The pinned versions do not exist for this machine: trying others.", flush=True)
        errors = try_to_install(project)
        if errors is None:
            return UNPINNED
    sys.exit(f"{errors}The installation failed. docs/install.md lists the supported machines.")


def prepare(extra: str, *, pinned_only: bool) -> None:
    """Bring .venv and the compiled C++ up to date. A second call installs nothing."""
    if not PYTHON.exists():
        create_environment()
    stamp = VENV / f"{extra}.stamp"
    changed = max((ROOT / name).stat().st_mtime for name in ("pyproject.toml", "constraints.txt"))
    # Compiles what has changed or failed, and prints the reason of a failure. Tests compare the
    # libraries for different processors.
    compiler = [str(PYTHON), "kernels/hatch_build.py", *([] if extra == "test" else ["--here"])]
    with subprocess.Popen(compiler):
        if not stamp.exists() or stamp.stat().st_mtime < changed:
            packages = "the dependencies" if extra == "run" else f'the extra "{extra}"'
            print(
                f"Installing {packages} and compiling the C++: this may take minutes.", flush=True
            )
            note = install(extra, pinned_only=pinned_only)
            for path in (stamp, VENV / "run.stamp"):  # each extra has what runs need
                path.write_text(note, "utf-8")
    note = stamp.read_text("utf-8")
    if note:
        print(note, file=sys.stderr, flush=True)


def run_module(*arguments: str, folder: Path = ROOT, env: dict[str, str] | None = None) -> None:
    """Run a module in .venv. Raises CalledProcessError if it fails."""
    print(*arguments, flush=True)
    with subprocess.Popen([str(PYTHON), "-m", *arguments], cwd=folder, env=env) as process:
        while process.returncode is None:
            # Ctrl-C reaches the process, too, which saves its work: `subprocess.run` would kill it
            with contextlib.suppress(KeyboardInterrupt):
                process.wait()
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, process.args)


def run_bench(*arguments: str) -> None:
    """Run a command of teleport-bench."""
    run_module("teleport_bench", *arguments)


def run_tests(*arguments: str, seconds: int = 600) -> None:
    """Run pytest. A test that hangs for these seconds, or LIMIT, fails, and the others go on."""
    env = os.environ.copy()  # a change of the original could break another thread's `Popen`
    # processes that tests start load the bytecode that the first one has compiled
    env.pop("PYTHONDONTWRITEBYTECODE", None)
    if os.name == "nt":
        env["PYTHONUTF8"] = "1"  # tests read the files of the checkout without an encoding
    limit = f"faulthandler_timeout={os.environ.get('LIMIT') or seconds}"
    options = ("-o", limit, "-o", "faulthandler_exit_on_timeout=true")
    # tests/conftest.py counts the workers
    run_module("pytest", "-n", "auto", "--dist", "worksteal", "-q", *options, *arguments, env=env)


def check_style() -> None:
    """Run the linter, and check the formatting."""
    run_module("ruff", "check", ".")
    run_module("ruff", "format", "--check", ".")


def check_types() -> None:
    """Check the types as on Linux, so that the result is the same on every system."""
    run_module("mypy", "--platform", "linux")


def lint() -> None:
    """Check style and types."""
    check_style()
    check_types()


def test(arguments: Sequence[str]) -> None:
    """Check the style, and then types and quick tests side by side."""
    check_style()
    with ThreadPoolExecutor() as pool:
        types = pool.submit(check_types)
        run_tests(*arguments)
    types.result()


def check_reports() -> None:
    """Rebuild the committed reports, and compare them."""
    for suite in ("versus", "demo", "paper", "published"):
        run_bench("report", suite, "--check")
    for program in ("docs/published.py", "docs/versus.py"):
        subprocess.run([str(PYTHON), program, "--check"], check=True)


def build_distributions() -> None:
    """Build both packages into dist/."""
    shutil.rmtree(ROOT / "dist", ignore_errors=True)
    for project in (ROOT, ROOT / "kernels"):
        run_module("hatchling", "build", "-d", str(ROOT / "dist"), folder=project)


def clean() -> None:
    """Remove the environment, the builds and the caches. Results and measurements stay."""
    caches = (".pytest_cache", ".mypy_cache", ".ruff_cache", ".hypothesis")
    for name in (VENV.name, "out/docs", "out/site", "dist", "build", *caches):
        shutil.rmtree(ROOT / name, ignore_errors=True)
    for folder in list(ROOT.rglob("__pycache__")):
        shutil.rmtree(folder, ignore_errors=True)


ON_CPU = ("--device", "cpu", "--out", "out")

COMMANDS = {
    "bench": Command(
        "compare TELEPORTATION with D-SGD on the CPU: tables and figures in out/versus/quick",
        "run",
        lambda more: run_bench("run", "versus/quick", *ON_CPU, *more),
    ),
    "paper": Command(
        "every table and figure of the paper, at a small scale",
        "run",
        lambda more: run_bench("run", "paper", "--scale", "small", *ON_CPU, *more),
    ),
    "test": Command("lint, types and the quick tests: what CI runs first", "test", test),
    "quick": Command("only the quick tests", "test", lambda more: run_tests(*more)),
    "extended": Command(
        "the tests that tests/quick.txt does not list, except the slow ones",
        "test",
        lambda more: run_tests("-m", "extended and not slow", *more, seconds=1200),
    ),
    "slow": Command(
        "tests that take minutes each",
        "test",
        lambda more: run_tests("-m", "slow", "--hypothesis-profile=default", *more, seconds=7200),
    ),
    "platforms": Command(
        "tests of other compilers, processors and systems, as far as their tools are installed",
        "test",
        lambda more: run_tests("-m", "", "-rs", "tests/platforms", *more, seconds=1800),
    ),
    "lint": Command("style and types", "test", lambda _: lint()),
    "style": Command("only the style", "test", lambda _: check_style()),
    "types": Command("only the types", "test", lambda _: check_types()),
    "report-check": Command(
        "rebuild the committed tables and figures and compare byte for byte",
        "run",
        lambda _: check_reports(),
    ),
    "kernels": Command(
        "time the mixing kernels against a copy and plain torch: results/kernels/MACHINE",
        "run",
        lambda more: run_bench("kernels", *more),
    ),
    "rounds": Command(
        "time whole rounds next to a loop over modules: results/rounds/MACHINE",
        "test",
        lambda more: run_bench("rounds", *more),
    ),
    "docs": Command(
        "build the site in out/site; fails for broken links",
        "docs",
        lambda _: subprocess.run([str(PYTHON), "docs/build.py"], check=True),
    ),
    "dist": Command(
        "wheels and source distributions of both packages, in dist/",
        "test",
        lambda _: build_distributions(),
    ),
    "clean": Command(
        "remove the environment and all built files, but no results", None, lambda _: clean()
    ),
}


def build_parser() -> argparse.ArgumentParser:
    """Return the parser of this file's command line."""
    parser = argparse.ArgumentParser(
        prog="python make.py",
        description="\n".join(f"{name:14}{command.summary}" for name, command in COMMANDS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--pinned", action="store_true", help="fail if constraints.txt cannot be installed"
    )
    parser.add_argument("command", nargs="?", choices=COMMANDS, metavar="COMMAND")
    parser.add_argument("arguments", nargs=argparse.REMAINDER, help="for teleport-bench or pytest")
    return parser


def main() -> int:
    """Run the command of the command line, and return its exit code."""
    parser = build_parser()
    options = parser.parse_args()
    if options.command is None:
        parser.print_help()
        return 0
    command = COMMANDS[options.command]
    os.chdir(ROOT)
    try:
        if command.extra:
            prepare(command.extra, pinned_only=options.pinned)
        command.action(options.arguments)
    except subprocess.CalledProcessError as error:
        return error.returncode
    except KeyboardInterrupt:
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main())
