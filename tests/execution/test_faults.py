"""Short sweeps with the accidents of long ones on shared machines: afterwards, the same command has
the results of an undisturbed sweep.

The test with many kills is slow and prints a table: run it with `pytest -m slow -s` and this file.
"""

from __future__ import annotations

import datetime
import errno
import functools
import itertools
import multiprocessing.connection
import os
import random
import shutil
import signal
import subprocess
import sys
import time
import types
from collections.abc import Callable, Iterator
from multiprocessing.process import BaseProcess
from pathlib import Path

import psutil
import pytest
from forked import LIMIT, end, start
from systems import KILLED, needs_posix

from teleport_bench import UserError
from teleport_bench.cli import main
from teleport_bench.execution import fleets, work_units
from teleport_bench.record import Record, Records, Store, checkpoint, store
from teleport_bench.record.store import RECORDS_FILE
from teleport_bench.suite.catalog import built_in
from teleport_bench.suite.suite import Suite


def command(
    arguments: list[str], log: Path, before: Callable[..., None] | None, *given: object
) -> None:
    """Run the command line in a separate process. before: called with `given` first."""
    import torch

    torch.set_num_threads(1)
    with log.open("w", buffering=1) as file:
        sys.stdout = sys.stderr = file
        if before:
            before(*given)
        code = main(arguments)
    os._exit(code)


class Sweep:
    """One command, run in processes that may be killed."""

    def __init__(self, folder: Path, suite: Path, *options: str) -> None:
        folder.mkdir(exist_ok=True)
        self.out, self.suite, self.options = folder / "out", suite, options
        self.folder = self.out / Suite.load(str(suite)).name
        self.log = folder / "log"

    def start(self, before: Callable[..., None] | None = None, *given: object) -> BaseProcess:
        arguments = ["run", str(self.suite), "--out", str(self.out), "--device", "cpu"]
        return start(command, [*arguments, *self.options], self.log, before, *given)

    def run(self, before: Callable[..., None] | None = None, *given: object) -> int | None:
        return end(self.start(before, *given))

    @property
    def said(self) -> str:
        return self.log.read_text()

    @property
    def records(self) -> list[Record]:
        return [*Store(self.folder).every()]

    def results(self) -> dict[str, object]:
        """Return the results that settings decide, of every run and every table."""
        found: dict[str, object] = {record.id: record.result() for record in self.records}
        for path in (self.folder / "tables").glob("[!.]*"):  # without half-written files
            found[path.name] = path.read_bytes()
        return found

    def files(self) -> set[str]:
        return {str(p.relative_to(self.folder)) for p in self.folder.rglob("*") if p.is_file()}


@pytest.fixture(scope="module")
def suite(tmp_path_factory: pytest.TempPathFactory, texts: dict[str, str]) -> Path:
    path = tmp_path_factory.mktemp("suite") / "swept.toml"
    few = (
        texts["tuned"].replace("[4, 6]", "[4]").replace("[1, 2]", "[1]").replace("0.1, 1e6", "1e6")
    )
    path.write_text(few.replace("rounds = 8", "rounds = 130"))
    return path


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory, suite: Path) -> Sweep:
    """The results of a single process without accidents."""
    sweep = Sweep(tmp_path_factory.mktemp("undisturbed"), suite, "--compile", "off")
    assert sweep.run() == 0, sweep.said
    return sweep


@pytest.fixture
def sweep(tmp_path: Path, suite: Path, undisturbed: Sweep) -> Iterator[Sweep]:
    """A sweep to disturb. The same command finishes it, with the same results and files."""
    sweep = Sweep(tmp_path, suite, "--compile", "off")
    yield sweep
    assert sweep.run() == 0, sweep.said
    assert sweep.results() == undisturbed.results()
    assert sweep.files() == undisturbed.files()


def before_fleet(number: int, happens: Callable[[], None]) -> None:
    """Call a function just before the process saves the records of its fleet with this number."""
    write, written = store.write_once, itertools.count(1)

    def write_or_not(path: Path, content: bytes) -> bytes:
        if path.parent.name == "runs" and next(written) == number:
            happens()
        return write(path, content)

    store.write_once = write_or_not


def die() -> None:
    psutil.Process().kill()


def interrupt() -> None:
    """Interrupt the process like Ctrl-C."""
    signal.raise_signal(signal.SIGINT)


def fill() -> None:
    """Let all further writes fail, as on a full disk."""
    import resource

    resource.setrlimit(resource.RLIMIT_FSIZE, (1200, 1200))


def refuse_files(code: int) -> None:
    """Refuse to open files, as on a file system that is full or read-only."""

    def refuse(*_: object, **__: object) -> None:
        raise OSError(code, os.strerror(code))

    os.open = refuse


def test_a_killed_sweep_leaves_complete_fleets_and_an_unlocked_folder(sweep: Sweep) -> None:
    assert sweep.run(before_fleet, 2, die) == KILLED
    assert len(sweep.records) == sum({r.made.fleet["runs"] for r in sweep.records}) > 0
    with Store(sweep.folder) as opened:
        opened.prepare()
        with Store(sweep.folder) as another, pytest.raises(UserError, match="another process"):
            another.prepare()


def die_while_packing(replaced: int) -> None:
    """Kill the process before or after it has written all records into one file."""
    write = Records.write

    def write_and_die(self: Records, path: Path) -> None:
        if replaced:
            write(self, path)
        die()

    Records.write = write_and_die  # type: ignore[method-assign]


@pytest.mark.parametrize("replaced", [0, 1])
def test_a_process_killed_while_it_packs_records_loses_nothing(
    sweep: Sweep, undisturbed: Sweep, replaced: int
) -> None:
    assert sweep.run(die_while_packing, replaced) == KILLED
    assert {r.id for r in sweep.records} == {r.id for r in undisturbed.records}


def test_ctrl_c_reports_finished_and_missing_runs(sweep: Sweep) -> None:
    assert sweep.run(before_fleet, 2, interrupt) == 130
    there = len(sweep.records)
    assert 0 < there < 12
    expected = f"{there} of 12 runs are saved in {sweep.folder}, {12 - there} are missing"
    assert expected in sweep.said
    assert "Traceback" not in sweep.said
    assert not list(sweep.folder.rglob(".*.tb-part"))


@pytest.mark.parametrize(
    ("number", "happens", "words"),
    [
        pytest.param(1, fill, ["File too large", "free some space"], marks=needs_posix),
        (2, functools.partial(refuse_files, errno.EROFS), ["Read-only", "--out"]),
    ],
)
def test_a_failed_write_ends_a_sweep_with_a_remedy(
    sweep: Sweep, number: int, happens: Callable[[], None], words: list[str]
) -> None:
    assert sweep.run(before_fleet, number, happens) == 2
    last = sweep.said.splitlines()[-1]
    assert last.startswith(f"teleport-bench: cannot write results to {sweep.folder}: ")
    assert all(word in last for word in words)
    assert "Traceback" not in sweep.said
    assert bool(sweep.records) == (number > 1)
    assert not list(sweep.folder.rglob(".*.tb-part"))


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="there is no full device")
@pytest.mark.parametrize(
    "options", [pytest.param(["--profile", "/dev/full"], marks=pytest.mark.slow), []]
)
def test_a_full_disk_for_a_log_or_a_trace_stops_no_run(
    sweep: Sweep, undisturbed: Sweep, options: list[str]
) -> None:
    shutil.copytree(undisturbed.out, sweep.out)
    arguments = [str(sweep.suite), "--out", str(sweep.out), "--compile", "off", *options]
    with Path(os.devnull if options else "/dev/full").open("w") as full:
        done = subprocess.run(
            [sys.executable, "-m", "teleport_bench", "run", *arguments],
            stdout=full,
            stderr=subprocess.PIPE,
            text=True,
            check=False,
        )
    assert done.returncode != 0
    assert "No space left on device; " in done.stderr
    assert "Traceback" not in done.stderr


def test_damaged_records_are_made_again(
    sweep: Sweep, undisturbed: Sweep, unpack: Callable[[Path], Path]
) -> None:
    shutil.copytree(undisturbed.out, sweep.out)
    rng = random.Random(0)
    for path in sorted(unpack(sweep.folder).iterdir()):
        content = path.read_bytes()
        cut = rng.randrange(len(content) - 1)
        garbage = rng.randbytes(50)
        path.write_bytes(content[:cut] + rng.choice([b"", garbage, garbage + content[cut:]]))
    assert not sweep.records


def wait_for(file: Path) -> None:
    until = time.monotonic() + LIMIT
    while not file.exists() and time.monotonic() < until:
        time.sleep(0.01)


def test_only_one_of_several_simultaneous_processes_runs(sweep: Sweep) -> None:
    folder, logs = sweep.out.parent, [sweep.log.with_name(f"log{i}") for i in range(3)]
    running: list[BaseProcess] = []
    for log in logs:
        sweep.log = log
        running.append(sweep.start(before_fleet, 2, functools.partial(wait_for, folder / "go")))
    ended: list[int | None] = []
    while len(ended) < 2:  # the third one waits in the middle of its sweep
        ready = multiprocessing.connection.wait([p.sentinel for p in running], LIMIT)
        assert ready, "no process has ended"
        for handle in ready:
            (process,) = (p for p in running if p.sentinel == handle)
            running.remove(process)
            ended.append(end(process))
    (folder / "go").touch()
    assert (ended, end(running[0])) == ([2, 2], 0)
    said = sorted(log.read_text() for log in logs)
    assert sum(f"another process already uses {sweep.folder}: wait" in s for s in said) == 2
    assert sum("12 runs, 12 of them new" in s for s in said) == 1


def test_unfinished_files_are_only_removed_by_the_next_exclusive_process(tmp_path: Path) -> None:
    with Store(tmp_path) as opened:
        opened.prepare()
        left = opened.runs / ".unit.1.jsonl.abcdefgh.tb-part"
        left.write_bytes(b"half")
        with Store(tmp_path) as another, pytest.raises(UserError, match="another process"):
            another.prepare()
        assert left.exists()
    assert not left.exists()


@pytest.mark.parametrize("name", [".lock", RECORDS_FILE, "checkpoints"])
@needs_posix
def test_a_link_to_another_place_is_not_followed(tmp_path: Path, name: str) -> None:
    (tmp_path / "out").mkdir()
    (tmp_path / "out" / name).symlink_to(tmp_path / "elsewhere")
    with Store(tmp_path / "out") as opened, pytest.raises(UserError, match="out"):
        opened.prepare()
    assert not (tmp_path / "elsewhere").exists()


def set_clock_back() -> None:
    """Set the clock back by a day at each call."""
    now, looks = time.time(), itertools.count()

    def earlier() -> float:
        return now - 86400 * next(looks)

    class Earlier(datetime.datetime):
        @classmethod
        def now(cls, tz: datetime.tzinfo | None = None) -> Earlier:
            return cls.fromtimestamp(earlier(), tz)

    time.time = earlier
    # not `datetime.datetime` for all: packages in C that are imported later rely on its layout
    clock = types.SimpleNamespace(datetime=Earlier, UTC=datetime.UTC)
    fleets.datetime = clock  # type: ignore[assignment]


def test_a_clock_that_is_set_back_changes_nothing(sweep: Sweep) -> None:
    assert sweep.run(set_clock_back) == 0, sweep.said
    made = [record.made for record in sweep.records]
    assert len({each.date for each in made}) == len({each.date[:10] for each in made}) > 1
    assert all(each.seconds > 0 for each in made)


def die_at_checkpoint(number: int) -> None:
    """Save a checkpoint after every block, and kill the process after this number of them."""
    save, saved = checkpoint.Checkpoint.save, itertools.count(1)

    def save_and_die(self: checkpoint.Checkpoint, state: dict[str, object]) -> None:
        save(self, state)
        if next(saved) == number:
            die()

    checkpoint.EVERY = 0
    checkpoint.Checkpoint.save = save_and_die  # type: ignore[method-assign]


def test_a_fleet_resumes_from_its_checkpoint(sweep: Sweep) -> None:
    assert sweep.run(die_at_checkpoint, 3) == KILLED
    (path,) = sweep.folder.glob("checkpoints/*/*.pt")
    assert sweep.run(die_at_checkpoint, 1) == KILLED
    assert [path] == list(sweep.folder.glob("checkpoints/*/*.pt"))  # of the same fleet


def often() -> None:
    """Save a checkpoint after every block, and never give up a fleet for being killed."""
    checkpoint.EVERY = 0
    work_units.MAX_KILLS = sys.maxsize  # random kills may hit it several times in a row


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "options", "longest"),
    [
        ("swept", ("--compile", "off"), 1.5),
        ("demo", ("--compile", "on", "--set", "rounds=130"), 5.0),
    ],
)
@needs_posix
def test_fifty_kills_do_not_change_the_results(
    tmp_path: Path, suite: Path, name: str, options: tuple[str, ...], longest: float
) -> None:
    """Each sweep is killed at random moments until it is finished, with fifty kills in all."""
    path = suite if name == "swept" else built_in()[name]
    undisturbed = Sweep(tmp_path / "undisturbed", path, *options)
    assert undisturbed.run() == 0, undisturbed.said
    rng = random.Random(0)
    kills = sweeps = within = 0
    while kills < 50:
        sweep = Sweep(tmp_path / str(sweeps), path, *options)
        sweeps += 1
        code: int | None = None
        while code is None:
            process = sweep.start(often)
            # on a busy machine, writing the report may take longer than any of these moments
            process.join(rng.uniform(0, longest) if kills < 50 else None)
            process.kill()
            end(process)
            if process.exitcode != KILLED:
                code = process.exitcode
                continue
            kills += 1
            within += bool(list(sweep.folder.glob("checkpoints/*/*.pt")))
        assert code == 0, sweep.said
        assert sweep.results() == undisturbed.results()
        # half-written files of a report stay for a while, since their writer might still live
        young = {
            file for file in sweep.files() if file.endswith(".tb-part") and "runs/" not in file
        }
        assert sweep.files() - young == undisturbed.files()
    print(f"\n{name}: {kills} kills, {within} of them with a checkpoint, in {sweeps} sweeps: equal")
