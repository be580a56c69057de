"""Small suites, the command line in process, and records made by hand."""

from __future__ import annotations

import contextlib
import gc
import importlib.util
import inspect
import io
import json
import lzma
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, NamedTuple

import pytest

# before NumPy and pyarrow are imported here, or in a process that a test starts: their threads
# would wait for cores, and might hold a lock at a fork
os.environ |= {"OPENBLAS_NUM_THREADS": "1", "JE_ARROW_MALLOC_CONF": "background_thread:false"}

if TYPE_CHECKING:  # the process that only distributes tests does not need to import torch
    from teleport_bench.record import Record
    from teleport_bench.spec.run import RunSpec

if importlib.util.find_spec("hypothesis"):  # which the tests of a device do without
    from hypothesis import settings

    # the same examples each time; `make slow` draws others, and more of them
    settings.register_profile("seeded", derandomize=True, database=None, max_examples=30)
    settings.load_profile("seeded")

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    # as in a shell's background: the programs that tests interrupt would inherit it
    signal.signal(signal.SIGINT, signal.default_int_handler)


FOLDER = Path(__file__).resolve().parent
QUICK = [
    f"tests/{line}"
    for line in (FOLDER / "quick.txt").read_text("utf-8").splitlines()
    if line and not line.startswith("#")
]

WORKER_BYTES = 3 * 2**30
"""The memory to allow for a worker of pytest-xdist, with the processes that its tests start."""


def pytest_addoption(pluginmanager: pytest.PytestPluginManager) -> None:
    """Load the options of the benchmarks if one is written with a space.

    Before it knows `--device`, it reads `--device cpu` as a path, and so ignores its `testpaths`.
    """
    if not {"--device", "--scale", "--seconds"} & {*sys.argv}:
        return
    file = FOLDER.parent / "suites" / "bench" / "conftest.py"
    if file.exists() and not pluginmanager.has_plugin(str(file)):
        sys.path.insert(0, str(file.parent))
        spec = importlib.util.spec_from_file_location("benchmark_conftest", file)
        module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
        pluginmanager.register(module, str(file))  # the name under which pytest would load it


@pytest.hookimpl(trylast=True)  # after suites/bench/conftest.py has chosen tests or benchmarks
def pytest_configure(config: pytest.Config) -> None:
    """Collect only the quick tests, unless a path, -k or -m selects others."""
    is_plain = config.option.markexpr == "not slow" and not config.option.keyword
    if is_plain and config.args_source is pytest.Config.ArgsSource.TESTPATHS:
        config.args[:] = QUICK


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers() -> int | None:
    """Give `-n auto` a worker for each core, as far as the memory allows."""
    from teleport_bench.core.machine import cores, free_memory

    if os.environ.get("PYTEST_XDIST_AUTO_NUM_WORKERS"):
        return None  # xdist reads it
    return max(1, min(cores(), free_memory() // WORKER_BYTES))


@pytest.hookimpl(tryfirst=True)  # before -m selects
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Give all other tests the mark `extended`."""
    quick = set(QUICK)
    for item in items:
        case = item.nodeid
        if quick.isdisjoint((case, case.partition("[")[0], case.partition("::")[0])):
            item.add_marker(pytest.mark.extended)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    """Hide a GPU from tests without the mark `gpu`, and from their fixtures and processes: they
    expect "auto" to be the CPU. With TEST_DEVICE=cuda, all tests see it."""
    import torch

    # CUDA reads its variable only once, so this process must ask before the variable is changed
    has_gpu = torch.cuda.is_available()
    wants_gpu = item.get_closest_marker("gpu") or os.environ.get("TEST_DEVICE") == "cuda"
    with pytest.MonkeyPatch.context() as patch:
        # this hook also gets the benchmarks, if they are in the same session
        if has_gpu and not wants_gpu and item.path.is_relative_to(Path(__file__).parent):
            patch.setenv("CUDA_VISIBLE_DEVICES", "")
            patch.setattr(torch.cuda, "is_available", lambda: False)
            patch.setattr(torch.cuda, "device_count", lambda: 0)
        return (yield)


TINY = """\
title = "A tiny suite"

[run]
rounds = 8
lr = 0.1
eval_every = 4
topology = "ring"

[run.problem]
name = "quadratic"
dim = 5

[grid]
nodes = [4, 6]
seed = [0, 1]

[[method]]
algorithm = "dsgd"

[[method]]
algorithm = "teleportation"
grid = { active = [1, 2] }

[[table]]
name = "gap"
values = ["objective_gap"]
pivot = "nodes"

[[table]]
name = "details"
values = ["objective_gap", "consensus"]
"""
"""12 runs: 3 methods x 2 n x 2 seeds, in two fleets."""

FIGURES = """
[[figure]]
name = "curves"
y = "objective_gap"
columns = "nodes"

[[figure]]
name = "finals"
y = "objective_gap"
x = "nodes"
"""

TUNED = (
    TINY.replace("lr = 0.1\n", "")
    + """
[tune]
lr = [0.05, 0.1, 1e6]
seeds = [100, 101]
extend = 0
metric = "objective_gap"
"""
)
"""6 cells x 3 step sizes x 2 seeds of tuning, and 12 reported runs."""

DIGITS = TINY.replace(
    'name = "quadratic"\ndim = 5',
    'name = "classification"\nmodel = "logistic"\ndata = "digits"\n'
    'partition = { name = "dirichlet", alpha = 1.0 }',
).replace("objective_gap", "train_loss")


@pytest.fixture(autouse=True, scope="session")
def _compiled_once() -> None:
    """Let processes that tests start store the package's bytecode for later ones."""
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)


@pytest.fixture(autouse=True, scope="session")
def _quick_collections() -> Iterator[None]:
    """Collect garbage as rarely as the command line does, and leave out imported objects."""
    from teleport_bench.cli import COLLECT_AFTER

    gc.set_threshold(COLLECT_AFTER)
    gc.freeze()
    yield
    gc.unfreeze()


@pytest.fixture(autouse=True, scope="session")
def _one_thread() -> Iterator[None]:
    """Use one thread, since the threads of several workers would wait for each other."""
    import torch

    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


@pytest.fixture(autouse=True, scope="session")
def _no_waiting_for_disks() -> Iterator[None]:
    """Skip syncs: a command makes about twenty of them, and no test cuts the power."""
    sync, os.fsync = os.fsync, lambda _: None
    yield
    os.fsync = sync


@pytest.fixture(autouse=True)
def _same_folder_of_data() -> Iterator[None]:
    """Undo `--data`, which a command sets in the environment for the rest of its process."""
    name = "TELEPORT_BENCH_DATA"
    before = os.environ.get(name)
    yield
    os.environ.pop(name, None)
    if before is not None:
        os.environ[name] = before


@pytest.fixture
def steady_caches() -> None:
    """Clear now what an earlier test's edits or data would clear at this test's first run."""
    from teleport_bench.core.registry import holding_versions
    from teleport_bench.data.watched import forget_changed_data

    with holding_versions():
        forget_changed_data()


@pytest.fixture
def require_data() -> Callable[[str], None]:
    """Return a function that skips the test unless TELEPORT_BENCH_DATA has a named data set."""

    def require(name: str) -> None:
        root = os.environ.get("TELEPORT_BENCH_DATA")
        if not root or not (Path(root) / name).is_dir():
            pytest.skip(f"TELEPORT_BENCH_DATA names no folder with {name}")

    return require


class Outcome(NamedTuple):
    code: int
    out: str
    err: str


def _run_quietly(*arguments: object) -> Outcome:
    from teleport_bench.cli import main

    out, err = io.StringIO(), io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
        try:
            code = main([str(a) for a in arguments])
        except SystemExit as leave:  # argparse's way to refuse
            code = int(leave.code or 0)
    return Outcome(code, out.getvalue(), err.getvalue())


@pytest.fixture(scope="session")
def texts() -> dict[str, str]:
    """Suite files by name."""
    return {"tiny": TINY, "figures": TINY + FIGURES, "tuned": TUNED, "digits": DIGITS}


@pytest.fixture(scope="session")
def bench() -> Callable[..., Outcome]:
    """The command line in process: `bench("list")` -> code, out, err."""
    return _run_quietly


@pytest.fixture(params=["torch", "compiled"])
def compiled(request: pytest.FixtureRequest) -> bool:
    """Run the test in C++ (True) and in torch (False)."""
    from teleport_bench import native

    if request.param == "compiled" and not native.available():
        pytest.skip("no C++ compiler on this machine")
    return bool(request.param == "compiled")


@pytest.fixture
def silent_port() -> Iterator[int]:
    """A port of this machine on which nobody listens, or can listen during the test."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield held.getsockname()[1]


@pytest.fixture(autouse=True)
def restored(request: pytest.FixtureRequest) -> Iterator[None]:
    """Remove the components, metrics and plugins that a test adds, and the modules it wrote."""
    from teleport_bench.core import plugins, registry
    from teleport_bench.core.metrics import METRICS
    from teleport_bench.problems.losses import MEASURES

    plugins.load_installed(registry.registering)  # they stay, as built-in components do
    components = [(kind, kind.entries()) for kind in registry.KINDS]
    tables = [(table, dict(table)) for table in (METRICS, MEASURES, plugins.LOADED)]
    replaceable = set(METRICS._replaceable)
    modules = set(sys.modules)
    folders = [*sys.path]
    yield
    if plugins.LOADED:  # each has added its folder
        sys.path[:] = [folder for folder in sys.path if folder in folders]
    for kind, entries in components:
        if kind.entries() != entries:
            kind.restore(entries)
    for table, content in tables:
        dict.clear(table)
        dict.update(table, content)
    METRICS._replaceable = replaceable
    folder = request.node.funcargs.get("tmp_path")
    for name in sys.modules.keys() - modules:
        # not getattr, at which a lazy module would be imported
        file = inspect.getattr_static(sys.modules[name], "__file__", None)
        is_written = folder and isinstance(file, str) and Path(file).is_relative_to(folder)
        if is_written or name.startswith("plugin "):
            del sys.modules[name]


@pytest.fixture
def write(tmp_path: Path) -> Callable[..., Path]:
    """Write a suite file."""

    def write(text: str, name: str = "tiny") -> Path:
        path = tmp_path / f"{name}.toml"
        path.write_text(text)
        return path

    return write


@pytest.fixture
def run(tmp_path: Path) -> Callable[..., Outcome]:
    """`teleport-bench run` of a suite file on the CPU, into tmp_path/out unless told otherwise."""

    def run(path: Path, *options: object, out: Path | None = None) -> Outcome:
        return _run_quietly(
            "run", path, "--out", out or tmp_path / "out", "--device", "cpu", *options
        )

    return run


def _finish(folder: Path, suite: str) -> Path:
    (folder / "suite.toml").write_text(suite)
    done = _run_quietly("run", folder / "suite.toml", "--out", folder / "out", "--device", "cpu")
    assert done.code == 0, done.err
    return folder


@pytest.fixture(scope="session")
def finished(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with suite.toml ("figures") and its finished run in out/suite. Do not change it."""
    return _finish(tmp_path_factory.mktemp("finished"), TINY + FIGURES)


@pytest.fixture(scope="session")
def finished_tables(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The same for "tiny", whose report takes a tenth of the time, since it has no figures."""
    return _finish(tmp_path_factory.mktemp("tables"), TINY)


@pytest.fixture
def undrawn(monkeypatch: pytest.MonkeyPatch) -> None:
    """Save empty figures: drawing one takes longer than the rest of a small test."""
    from matplotlib.figure import Figure

    def save(_: Figure, out: IO[bytes], **__: object) -> None:
        out.write(b'<svg xmlns="http://www.w3.org/2000/svg" width="9pt" height="9pt"></svg>')

    monkeypatch.setattr(Figure, "savefig", save)
    monkeypatch.setattr(Figure, "draw_without_rendering", lambda _: None)


@pytest.fixture(scope="session")
def unpack() -> Callable[[Path], Path]:
    """Write each record of a results folder to a separate file, as earlier releases did, and return
    the folder of these files."""
    from teleport_bench.record.store import RECORDS_FILE

    def unpack(folder: Path) -> Path:
        (folder / "runs").mkdir(exist_ok=True)
        for line in lzma.decompress((folder / RECORDS_FILE).read_bytes()).splitlines():
            (folder / "runs" / f"{json.loads(line)['id']}.json").write_bytes(line)
        (folder / RECORDS_FILE).unlink()
        return folder / "runs"

    return unpack


@pytest.fixture(scope="session")
def make_record() -> Callable[..., Record]:
    """Make a record by hand: `make_record(spec, objective_gap=0.5)`, or with a status other than
    finished."""
    from teleport_bench.record import Record
    from teleport_bench.record.schema import Made

    def make_record(spec: RunSpec, status: str = "finished", **finals: float) -> Record:
        state: dict[str, Any] = {"status": status}
        if status == "failed":
            state["error"] = "RuntimeError: boom (somewhere.py:1)"
        else:
            axes = dict.fromkeys(("epochs", "gradients", "bytes_total", "bytes_per_node"), 0.0)
            axes["gradients"] = float(
                spec.rounds * spec.n_active * spec.algorithm.get("local_steps", 1)
            )
            curves = {"rounds": float(spec.rounds)} | axes | finals
            state["curves"] = {
                name: [1.0, value] if name in finals else [0.0, value]
                for name, value in curves.items()
            }
        if status == "diverged":
            state["curves"] = {name: values[:1] for name, values in state["curves"].items()}
            state["diverged_at"] = spec.rounds
        made = Made(
            date="2026-01-01T00:00:00+00:00",
            seconds=1.0,
            fleet={"runs": 1, "rows": spec.n_active},
            phases={},
            environment={"id": "0" * 12, "device": "cpu", "processor": "a processor"},
            code={"version": "0", "commit": None, "dirty": None},
        )
        return Record(id=spec.id, spec=spec.model_dump(mode="json"), made=made, **state)

    return make_record


COMPILE = """
from teleport_bench.core.libraries import ROUNDS
from teleport_kernels import build

for library in (build.MIX, ROUNDS):
    library.compile(build.level())
"""


@pytest.fixture(scope="session")
def sanitized(
    tmp_path_factory: pytest.TempPathFactory,
) -> Callable[..., subprocess.CompletedProcess[str]]:
    """Run pytest in a process whose C++ is compiled with AddressSanitizer and UBSan:
    `sanitized("tests/kernels/test_cpu.py", "-k", "mix")`. At the first read or write outside of
    allocated memory, including torch's, the process ends with a report and a non-zero exit code.
    """
    compiler = shutil.which("g++")
    if compiler is None:
        pytest.skip("no g++ on this machine")
    command = [compiler, "-print-file-name=libasan.so"]
    found = subprocess.run(command, capture_output=True, text=True, check=True)
    runtime = Path(found.stdout.strip())
    command[1] = "-print-file-name=libstdc++.so.6"
    standard = subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()
    if not runtime.is_absolute():
        pytest.skip("g++ has no libasan.so on this machine: install it (Debian: libgcc-12-dev)")
    flags = "-fsanitize=address,undefined -fno-sanitize-recover=undefined -g1"
    folder = tmp_path_factory.mktemp("sanitized")
    wrapper = folder / "sanitizing-g++"
    wrapper.write_text(f'#!/bin/sh\nexec {compiler} "$@" {flags}\n')
    wrapper.chmod(0o755)

    root = Path(__file__).parents[1]
    unneeded = shutil.ignore_patterns("__pycache__", "*.so")
    for package in (root / "teleport_bench", root / "kernels" / "teleport_kernels"):
        shutil.copytree(package, folder / package.name, ignore=unneeded)
    shutil.copytree(root / "suites", folder / "teleport_bench" / "suites")
    environment = {"PYTHONPATH": str(folder)}
    subprocess.run(
        [sys.executable, "-c", COMPILE],
        cwd=folder,
        env=os.environ | environment | {"CXX": str(wrapper)},
        check=True,
    )

    def run(*arguments: str | Path, timeout: float = 1800) -> subprocess.CompletedProcess[str]:
        sanitizing = {
            # with the C++ library, whose exceptions it intercepts: Python itself has none
            "LD_PRELOAD": f"{runtime} {standard}",
            # Python keeps what it allocates; NumPy asks for more than there is to see it fail
            "ASAN_OPTIONS": "detect_leaks=0:allocator_may_return_null=1",
        }
        # --capture=sys: the report, which is written past Python, is not captured
        quiet = ("-q", "-x", "--capture=sys", "-p", "no:cacheprovider", "-p", "no:faulthandler")
        return subprocess.run(
            [sys.executable, "-m", "pytest", *quiet, *map(str, arguments)],
            cwd=folder,
            env=os.environ | environment | sanitizing,
            capture_output=True,
            text=True,
            timeout=timeout,
            check=False,
        )

    return run
