"""The results folder of a suite, which stores the records of its runs."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import tempfile
import time
import weakref
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

from teleport_bench.core import files, heartbeats, locks, references
from teleport_bench.core.errors import DISK_FULL, UserError, first_few
from teleport_bench.core.files import PART, write_atomically, write_once
from teleport_bench.core.heartbeats import Heartbeat, Worker, live_worker
from teleport_bench.record.checkpoint import USED, runs_in
from teleport_bench.record.records import EDITED, Fault, Faults, Records
from teleport_bench.record.schema import Record, digest_of
from teleport_bench.spec.run import RunSpec

SUITE_FILE = "suite.json"  # the suite as it was run, overrides applied; the report is built from it
RECORDS_FILE = "records.jsonl.xz"  # all records of the folder, one per line
DAMAGED_FILE = "records.damaged-{}.jsonl.xz"  # keeps a RECORDS_FILE that could not be read whole
CHANGED_DATA_FILE = "changed-data.json"  # `Records.changed_data`, unless that is empty
ACCEPTED_FILE = "accepted-changes.json"  # `Records.accepted`, unless that is empty
SET_ASIDE_FOLDER = "set-aside"  # has numbered folders with the runs that others have replaced
LOCK_FILE = ".lock"  # locked by the process that has the folder, until it ends in any way

OWNER_FILE = ".owner"  # names the process that has the folder, or executes a unit
TURN_FILE = ".turn"  # names the shard that is dealing with outdated records
TURN_PAUSE = 0.5  # seconds between two attempts of the other shards

FLEET = "[0-9a-f]" * 20  # matches the folder of a fleet in checkpoints/, where users have others
CHECKPOINT = f"{FLEET}/{FLEET}*"  # matches a checkpoint there, without its ending

# records of earlier releases, the newest first: unfinished ones, one file for each, many in one
EARLIER_FILES = ("unsaved.jsonl", "checkpoints/*/unsaved.jsonl", "runs/*.json", "runs/*.jsonl.gz")

KEPT = (
    f"is an earlier {RECORDS_FILE} that could not be read whole, and whose intact records were "
    "taken over: remove it unless you want to repair it"
)


class Store:
    """The results folder of a suite, with the records of all configurations that were run.

    Any number of processes can save records at the same time, each fleet (runs trained together) in
    a new file in `runs/`. A process that has called `prepare` has exclusive access until the end of
    its `with` block, and can `pack` those files into one.

    Args:
        folder: The results folder, or a folder inside it with the report of one configuration.

    Attributes:
        report: The folder as it was given, which has the report.
        folder: The folder with the records.
        faults: The faults of the files that were read last.
        runs: The folder of the records that are not packed yet.
        checkpoints: The folder of the checkpoints.
    """

    def __init__(self, folder: Path) -> None:
        self.report = folder
        self.folder = records_folder(folder)
        self.faults = Faults(self.folder)
        self.runs = self.folder / "runs"
        self.checkpoints = self.folder / "checkpoints"
        self._owner = self.folder / OWNER_FILE
        self._held: contextlib.ExitStack | None = None
        self._is_damaged = False  # whether RECORDS_FILE could not be read whole the last time

    def __enter__(self) -> Store:
        return self

    def __exit__(self, *_: object) -> None:
        if self._held:
            with contextlib.suppress(OSError):  # Ctrl-C just when a file was begun
                self._remove_unfinished()
                # This process stopped its workers itself. Remove their owner files, which would
                # otherwise count as crashes of their fleets.
                for mark in self.checkpoints.glob(f"{FLEET}/{OWNER_FILE}"):
                    if not live_worker(mark):
                        files.remove(mark)
            self._held.close()
            self._held = None

    def prepare(self) -> None:
        """Create the folders, and take exclusive access to them.

        Raises:
            UserError: If the folder cannot be written, or if another process uses it.
        """
        with writing(self.folder):
            self._make_folders()
            self._lock()
            self._remove_unfinished()

    def join(self) -> None:
        """Create the folders, for a process that saves records in parallel with others.

        Raises:
            UserError: If the folder cannot be written, or if a process has exclusive access.
        """
        with writing(self.folder):
            self._make_folders()
            if other := live_worker(self._owner):
                raise self._in_use_error(other)
            files.remove_abandoned(self.folder.rglob(f".*{PART}"))
            for path in self.checkpoints.glob("*/unsaved.jsonl"):  # a unit's process removes it
                files.rename(path, self.runs / f"{path.parent.name}.0.jsonl")
                with contextlib.suppress(OSError):  # it is not empty: there are checkpoints
                    path.parent.rmdir()

    def _make_folders(self) -> None:
        """Create the folders, and raise now for whatever would later prevent writing results."""
        if self.report != self.folder:
            refuse_link(self.report)
        for folder in (self.runs, self.report / "tables", self.report / "figures"):
            refuse_link(folder)
            folder.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryFile(dir=folder):
                pass
        store_files = (self.folder / name for name in (RECORDS_FILE, LOCK_FILE, OWNER_FILE))
        for path in (*store_files, self.report / SUITE_FILE, self.report / "index.html"):
            if path.is_dir():
                raise IsADirectoryError(f"{path.name} is a folder")
        for path in (self.folder / RECORDS_FILE, self.checkpoints, self._owner):
            refuse_link(path)
        if self.checkpoints.exists() and not self.checkpoints.is_dir():
            raise NotADirectoryError("checkpoints is not a folder")

    def _lock(self) -> None:
        """Lock the folder for this process. Raises UserError if another process uses it."""
        if self._held:
            return
        with contextlib.ExitStack() as held:
            try:
                # The system releases a file lock however the process ends. But some file systems
                # have no locks, so a heartbeat file also marks the folder as being in use.
                if (handle := locks.lock(self.folder / LOCK_FILE)) is not None:
                    held.callback(os.close, handle)
                held.enter_context(Heartbeat(self._owner, exclusive=True))
            except BlockingIOError:
                raise self._in_use_error(heartbeats.read_worker(self._owner)) from None
            self.refuse_workers()
            self._held = held.pop_all()
        weakref.finalize(self, self._held.close)

    def refuse_workers(self) -> None:
        """Raise UserError if any process is executing runs into this folder."""
        if workers := list(self.working().values()):
            raise self._in_use_error(workers[0])

    @contextlib.contextmanager
    def turn(self) -> Iterator[None]:
        """Let one of the processes that have joined the folder into this block; the others wait."""
        with contextlib.ExitStack() as held:
            with writing(self.folder):
                while True:
                    with contextlib.suppress(BlockingIOError):
                        held.enter_context(Heartbeat(self.folder / TURN_FILE, exclusive=True))
                        break
                    time.sleep(TURN_PAUSE)
            yield

    def revision(self) -> object:
        """Return a value that changes when a run stores another suite, or packs new records."""
        suite, records = self.report / SUITE_FILE, self.folder / RECORDS_FILE
        with contextlib.suppress(OSError):  # whoever reads the folder says what is wrong with it
            packed = records.stat() if records.exists() else None
            stored = suite.read_bytes() if suite.is_file() else None  # a pipe might never end
            return stored, packed and (packed.st_mtime_ns, packed.st_size)
        return None

    @contextlib.contextmanager
    def unchanged_since(self, revision: object) -> Iterator[None]:
        """Keep runs from starting in this block, which writes the report of that `revision`.

        Raises:
            UserError: If a run has changed the folder since.
        """
        with contextlib.ExitStack() as held:
            # A run that has the lock writes its own report later, after it has packed its records.
            with writing(self.folder), contextlib.suppress(BlockingIOError):
                if (handle := locks.lock(self.folder / LOCK_FILE)) is not None:
                    held.callback(os.close, handle)
            if self.revision() != revision:
                raise UserError(
                    f"another command has changed {self.report} while its report was drawn, so "
                    "nothing was written: run this command again"
                )
            yield

    def _in_use_error(self, by: Worker | None) -> UserError:
        return UserError(
            f"another process already uses {self.folder}: wait until it ends, or choose another "
            f"folder with --out{f' (it is {by})' if by else ''}"
        )

    def working(self) -> dict[str, Worker]:
        """Return the processes that are executing runs into this folder, by their fleet's id."""
        marks = self.checkpoints.glob(f"*/{OWNER_FILE}")
        return {path.parent.name: worker for path in marks if (worker := live_worker(path))}

    def _remove_unfinished(self) -> None:
        """Remove the half-written files of processes that have ended."""
        # Nobody else writes records now, but another process may be writing a report.
        files.remove_abandoned(self.runs.glob(f".*{PART}"), age=0)
        files.remove_abandoned(self.folder.rglob(f".*{PART}"))

    @property
    def is_empty(self) -> bool:
        """Whether the folder has no records and no checkpoints."""
        inside = itertools.chain(self._unpacked_files(), self.checkpoints.glob("*/*"))
        return not (self.folder / RECORDS_FILE).exists() and next(inside, None) is None

    def reports(self) -> Iterator[Path]:
        """Yield the folders with reports: first the folder of the records, then folders inside."""
        yield self.folder
        yield from sorted(path.parent for path in self.folder.glob(f"*=*/**/{SUITE_FILE}"))

    def set_aside(self) -> list[Store]:
        """Return the folders with the records that this one has set aside, the latest first."""
        folders = [p.parent for p in self.folder.glob(f"{SET_ASIDE_FOLDER}/*/{RECORDS_FILE}")]
        numbered = [folder for folder in folders if folder.name.isdecimal()]
        return [Store(folder) for folder in sorted(numbered, key=lambda path: -int(path.name))]

    def clear_checkpoints(self) -> list[Path]:
        """Remove what finished fleets have left behind. This requires exclusive access.

        Returns:
            The checkpoints that stay, since no run has finished from them.
        """
        if used := [*self.checkpoints.glob(f"{CHECKPOINT}{USED}")]:  # their processes were killed
            records = Store(self.folder).read()
            for path in used:
                refuse_link(path.parent)
                if all(map(records.has_result, runs_in(path))):
                    files.remove(path)
        for folder in self.checkpoints.glob(FLEET):
            _remove_unless_resumable(folder)
        with contextlib.suppress(OSError):  # the folder is missing, or not empty
            self.checkpoints.rmdir()
        return sorted(self.checkpoints.glob(f"{CHECKPOINT}.pt"))

    def discard_checkpoints(self, run_ids: Collection[str]) -> None:
        """Remove the checkpoints of runs that the user wants to start again."""
        for path in [*self.checkpoints.glob(f"{CHECKPOINT}.pt")]:
            refuse_link(path.parent)
            if (saved := runs_in(path)) and saved.issubset(run_ids):
                files.remove(path)

    @contextlib.contextmanager
    def unit(self, key: str, **facts: Any) -> Iterator[tuple[Path, int]]:
        """Within this context, tell other processes that this one is executing a fleet.

        Args:
            key: The id of the unit.
            **facts: JSON values that other processes can read with `live_worker`.

        Yields:
            A folder for checkpoints, and the number of processes in a row that were killed before
            they saved a new one. If the context ends without an error, the used ones are removed.
        """
        folder = self.checkpoints / key
        refuse_link(folder)
        with writing(self.folder):
            folder.mkdir(parents=True, exist_ok=True)
        files.remove_abandoned(folder.glob(f".*.pt.*{PART}"), age=0)  # each may have gigabytes
        predecessor = heartbeats.read_worker(folder / OWNER_FILE)
        checkpoint_time = max((path.stat().st_mtime_ns for path in folder.glob("*.pt")), default=0)
        kills = 0
        # An owner file that was left behind means that the last worker was killed. That counts
        # against this fleet unless the worker saved a new checkpoint.
        if predecessor and predecessor.facts.get("kept") == checkpoint_time:
            kills = predecessor.facts.get("kills", 0) + 1
        with Heartbeat(folder / OWNER_FILE, kills=kills, kept=checkpoint_time, **facts):
            yield folder, kills
        for path in [*folder.glob(f"*{USED}")]:
            with contextlib.suppress(OSError):
                files.remove(path)
        _remove_unless_resumable(folder)

    def keep(self, suite: str) -> None:
        """Write the suite as JSON next to its report."""
        with writing(self.report):
            write_atomically(self.report / SUITE_FILE, suite.encode())

    def save(self, *records: Record, unit: str = "") -> None:
        """Write records to a new file, atomically.

        Args:
            *records: The records.
            unit: The id of their fleet, which names the file; by default the id of the first run.

        Raises:
            UserError: If the file cannot be written.
        """
        content = b"".join(record.to_line() for record in records)
        with writing(self.folder):
            for path in self._files_of(unit or records[0].id):
                if not path.exists() and write_once(path, content) == content:
                    return

    def saved(self, unit: str) -> Records:
        """Return the records of one fleet that are not yet in the combined file."""
        records = Records(self.faults)
        paths = itertools.takewhile(Path.exists, self._files_of(unit))
        for path in reversed([*paths]):
            records.read(path, self._name(path))
        return records

    def _files_of(self, unit: str) -> Iterator[Path]:
        """Yield the names of the files that may hold the records of a fleet."""
        return (self.runs / f"{unit}.{number}.jsonl" for number in itertools.count(1))

    def read(self) -> Records:
        """Read all records of the folder, whichever release wrote them."""
        return self._read([*self._unpacked_files()])

    def _read(self, loose: list[Path]) -> Records:
        """Read the files in `loose`, then the combined file, to which they may have moved."""
        refuse_link(self.runs)
        refuse_link(self.folder / RECORDS_FILE)
        self.faults.clear()
        records = Records(self.faults)
        for path in (*loose, self.folder / RECORDS_FILE):
            records.read(path, self._name(path))
        for name, fault in [*self.faults.items()]:
            if fault.lost and name.endswith(".json") and name[-17:-5] in records:
                del self.faults[name]  # the run was made again
        self._is_damaged = any(
            name.startswith(RECORDS_FILE) and fault.why != EDITED
            for name, fault in self.faults.items()
        )
        for path in sorted(self.folder.glob(DAMAGED_FILE.format("*"))):
            self.faults[path.name] = Fault(KEPT, lost=False)
        records.changed_data = self._read_notes(CHANGED_DATA_FILE, dict)
        records.accepted = set(map(str, self._read_notes(ACCEPTED_FILE, list)))
        return records

    def _read_notes[Notes: (dict[str, str], list[str])](
        self, name: str, kind: type[Notes]
    ) -> Notes:
        """Return a file that `keep_changes` has written; empty if it is missing or damaged."""
        path = self.folder / name
        refuse_link(path)
        if not path.is_file():
            return kind()
        with contextlib.suppress(OSError, ValueError, RecursionError):
            if isinstance(notes := json.loads(path.read_bytes()), kind):
                return notes
        why = "is damaged: run the suite to find the runs that are outdated"
        self.faults[name] = Fault(why, lost=False)
        return kind()

    def keep_changes(self, records: Records) -> None:
        """Store the changes of data, which reports do not read, and those that were accepted."""
        notes = {CHANGED_DATA_FILE: records.changed_data, ACCEPTED_FILE: sorted(records.accepted)}
        with writing(self.folder):
            for name, content in notes.items():
                if content:
                    text = json.dumps(content, indent=0, sort_keys=True)
                    write_atomically(self.folder / name, f"{text}\n".encode())
                else:
                    files.remove(self.folder / name)

    def _unpacked_files(self) -> Iterator[Path]:
        """Yield the files with records that are not yet in the combined file, the newest first."""
        yield from sorted(self.runs.glob("*.jsonl"), key=_file_number, reverse=True)
        for pattern in EARLIER_FILES:
            yield from sorted(self.folder.glob(pattern))

    def _name(self, path: Path) -> str:
        return path.relative_to(self.folder).as_posix()

    def pack(self) -> Records:
        """Move all records into one file. This requires exclusive access.

        Files that cannot be read completely stay, and nothing is lost if the process is killed.

        Returns:
            All records of the folder.
        """
        records = self.combine()
        with contextlib.suppress(OSError):  # the folder has other files
            self.runs.rmdir()
        return records

    def combine(self) -> Records:
        """Do what `pack` does, but leave the folder `runs` to processes that have just joined."""
        loose = [*self._unpacked_files()]
        records = self._read(loose)
        damaged = {name.partition(",")[0] for name, fault in self.faults.items() if fault.lost}
        intact = [path for path in loose if self._name(path) not in damaged]
        if intact or self._is_damaged:
            self.write(records)
        with contextlib.suppress(OSError):  # it is a folder
            for path in intact:
                files.remove(path)
        return records

    def write(self, records: Records) -> None:
        """Replace the combined file of all records, keeping a backup if it is damaged."""
        with writing(self.folder):
            if self._is_damaged:
                self._keep_damaged()
            records.write(self.folder / RECORDS_FILE)
        self._is_damaged = False

    def _keep_damaged(self) -> None:
        """Keep a damaged file of records under a second name.

        It is not renamed, since a crash could then leave the folder without records.
        """
        packed = self.folder / RECORDS_FILE
        paths = (self.folder / DAMAGED_FILE.format(number) for number in itertools.count(1))
        backup = next(path for path in paths if not os.path.lexists(path))
        files.link_or_copy(packed, backup)

    def load(self, spec: RunSpec) -> Record | None:
        """Return the record of a run, or None; `read` is faster for many."""
        records = self.read()
        if spec.id not in records and references.objects_of(spec.problem):
            spec = spec.varied(problem=references.with_earlier_hashes(spec.problem)).validated()
        return records.get(spec.id)

    def every(self) -> Iterator[Record]:
        """Yield all records."""
        yield from self.read().values()


def check_mergeable(store: Store, records: Records, folder: Path, other: Records) -> None:
    """Raise UserError unless two folders have the same suite, and agree on their common runs.

    Args:
        store: A results folder.
        records: Its records.
        folder: The other results folder.
        other: Its records.
    """
    suite = (folder / SUITE_FILE).read_bytes()
    suite_file = store.report / SUITE_FILE
    present = suite_file.read_bytes() if suite_file.is_file() else suite
    other_suite = json.loads(suite)["name"]
    this_suite = json.loads(present)["name"]
    if other_suite != this_suite:
        raise UserError(
            f"{folder} has results of the suite {other_suite}, but {store.folder} of "
            f"{this_suite}: merge folders of the same suite"
        )
    # Records of the same run differ in date and timing, which is no conflict; their results must
    # agree.
    conflicts = [
        key
        for key in ({*records.differing(other)} & {*records}) - records.failed - other.failed
        if digest_of(other[key].result()) != digest_of(records[key].result())
    ]
    if conflicts:
        raise UserError(
            f"{folder} and {store.folder} have different results of {len(conflicts)} runs "
            f"({first_few(conflicts)}), from different code, data or processors: keep both "
            "folders apart, and see their differences with `teleport-bench compare`"
        )


def merge(store: Store, records: Records, folder: Path, other: Records) -> int:
    """Copy the missing or failed runs from a folder after `check_mergeable`, and count them."""
    # A run that failed here is replaced if it succeeded in the other folder.
    repaired_ids = records.failed - other.failed
    new = other.of({*other} - ({*records} - repaired_ids))
    records.take(new)
    if new:
        store.write(records)
    store.keep_changes(records)
    suite_file = store.report / SUITE_FILE
    if not suite_file.is_file():
        with writing(store.folder):
            write_atomically(suite_file, (folder / SUITE_FILE).read_bytes())
    store.faults.adopt(other.faults, other.faults)
    return len(new)


def records_folder(report: Path) -> Path:
    """Return the folder with the records of a report.

    That is the report's own folder, or one above it if its name has "=", as in
    `results/demo/topology=torus`.
    """
    while "=" in report.name and (report.parent / SUITE_FILE).is_file():
        report = report.parent
    return report


def _remove_unless_resumable(folder: Path) -> None:
    """Remove the folder of a fleet, unless it has a checkpoint or a file that we did not write."""
    if folder.is_symlink() or any(folder.glob("*.pt")):
        return
    with contextlib.suppress(OSError):  # the folder is missing, or not empty
        files.remove(folder / OWNER_FILE)
        files.remove_abandoned(folder.glob(f".*{PART}"), age=0)
        folder.rmdir()


def _file_number(path: Path) -> int:
    """Return the serial number of a file among those with records of the same fleet."""
    number = path.name.split(".")[-2]
    return int(number) if number.isdecimal() else 0


def refuse_link(path: Path) -> None:
    """Raise UserError for a link inside a results folder, since it may lead anywhere."""
    if os.path.islink(path):  # noqa: PTH114 - pathlib raises for a name too long
        raise UserError(
            f"{path} is a link to another place, where results are not read or written: replace "
            "it by a copy"
        )


@contextlib.contextmanager
def writing(folder: Path) -> Iterator[None]:
    """Turn errors of the file system in this block into a UserError with a remedy."""
    try:
        yield
    except OSError as error:
        remedy = (
            "free some space, and run the same command again to resume"
            if error.errno in DISK_FULL
            else "choose another folder with --out"
        )
        raise UserError(
            f"cannot write results to {folder}: {error.strerror or error}; {remedy}"
        ) from error
