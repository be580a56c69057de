"""Writes the files of reports, and keeps the list by which they are replaced and removed."""

import contextlib
import hashlib
import json
import os
import time
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from teleport_bench.core import locks
from teleport_bench.core.errors import UserError, first_few
from teleport_bench.core.files import remove, write_atomically
from teleport_bench.record.store import refuse_link, writing
from teleport_bench.report.file_names import parts_in
from teleport_bench.report.stored_reports import UNREADABLE, Report, other_names, stored_report

LIST_FILE = ".written.json"
LOCK_FILE = ".written.lock"
LOCK_PAUSE = 0.05  # seconds between two attempts to lock the list
FORMAT = 1

GUESTS = {(Report.OVERVIEW, Report.RANKING), *((Report.FRAMES, kind) for kind in Report)}
"""Pairs of a report, and the stored results beside which it may stand under names of its own."""

SUCCESSORS = {(Report.SUITE, Report.EXPORT), (Report.RANKING, Report.OVERVIEW)}
"""Pairs of a report, and one whose files it may replace: a suite may be run where its published
records were reported, and the overview moves aside for a ranking."""


class Written(NamedTuple):
    """An entry of the list."""

    report: Report
    hashes: tuple[str, ...]
    """The SHA-256 of the file. While it is being replaced, that of either version."""


def written_files(folder: Path) -> dict[str, Written]:
    """Return the listed files that a folder still has, by their path; none for a damaged list."""
    with contextlib.suppress(*UNREADABLE):
        if (folder / LIST_FILE).is_file():
            return {
                name: Written(Report[entry["report"].upper()], tuple(entry["sha256"]))
                for name, entry in json.loads((folder / LIST_FILE).read_bytes())["files"].items()
                if _exists(folder / name)
            }
    return {}


def refuse_foreign(folder: Path, report: Report, names: Iterable[str]) -> None:
    """Make sure that a report would only replace its own files.

    These are the listed files that nobody has edited. In a folder that stores the report's results,
    they are also all files under the names that this report has.

    Args:
        folder: The folder into which the report is written. It need not exist.
        report: The kind of the report.
        names: The paths of the files that it may write, within the folder.

    Raises:
        UserError: If the folder has another kind of report, or a file that must not be replaced.
    """
    # Another process may be writing here. It lists a file before it writes it, and suite.json tells
    # of itself, so whatever exists at this point is known to the two look-ups after it.
    existing = sorted({name for name in names if _exists(folder / name)})
    stored = stored_report(folder)
    if stored not in (None, report) and (report, stored) not in GUESTS:
        raise _other_report_error(folder, stored, report)
    listed = written_files(folder)
    edited = []
    unlisted = []
    for name in existing:
        if name not in listed:
            unlisted.append(name)
        elif not _takes_over(report, owner := listed[name].report):
            raise _other_report_error(folder, owner, report)
        elif owner != stored and not _is_unchanged(folder / name, listed[name]):
            edited.append(name)
    if unlisted and stored == report:
        unlisted = other_names(folder, report, unlisted)
    if unlisted:
        them = "it" if len(unlisted) == 1 else "them"
        raise UserError(
            f"{folder} has {first_few(unlisted)}, which teleport-bench did not write and would "
            f"replace: move {them} away, or choose another folder. If an earlier release wrote "
            f"{them}, delete {them} once"
        )
    if edited:
        them = "it" if len(edited) == 1 else "them"
        raise UserError(
            f"{folder} has {first_few(edited)}, which somebody has edited since teleport-bench "
            f"wrote {them}: rename or delete {them}, or choose another folder"
        )


def _takes_over(report: Report, owner: Report) -> bool:
    return report == owner or (report, owner) in SUCCESSORS


def _other_report_error(folder: Path, present: Report, report: Report) -> UserError:
    return UserError(
        f"{folder} has {present.value}, so {report.value} cannot be written there: choose another "
        "folder"
    )


def write(
    folder: Path, report: Report, files: Mapping[str, bytes], *, is_whole: bool = False
) -> list[str]:
    """Write files of a report, each atomically, and list them.

    Args:
        folder: The folder of the report.
        report: Its kind.
        files: The content of each file, by its path within the folder.
        is_whole: Whether these are all its files. Its other listed tables and figures are then
            removed, unless they were edited.

    Returns:
        The paths of the removed files.

    Raises:
        UserError: As `refuse_foreign`, if a subfolder is a symbolic link, or if the folder cannot
            be written.
    """
    # Replacing a file by the same bytes loses nothing, whoever wrote it.
    changing = [name for name in files if _content_of(folder / name) != files[name]]
    refuse_foreign(folder, report, changing)
    with writing(folder), _locked(folder):
        listed = written_files(folder)
        # Samples and other results cannot be made again, so only parts are ever removed.
        parts = (parts_in(folder) & listed.keys()) - files.keys() if is_whole else ()
        obsolete = sorted(name for name in parts if _takes_over(report, listed[name].report))
        for name in (*obsolete, *files):
            if (folder / name).parent != folder:
                refuse_link((folder / name).parent)
        removed = [name for name in obsolete if _is_unchanged(folder / name, listed[name])]
        new = {name: Written(report, (_sha256(content),)) for name, content in files.items()}
        # Until the last file is in place, both versions are listed, so a kill leaves none foreign.
        both = {
            name: Written(report, (*listed[name].hashes, *new[name].hashes))
            for name in changing
            if name in listed
        }
        _store(folder, listed | new | both)
        for name in removed:
            remove(folder / name)
        for name, content in files.items():
            write_atomically(folder / name, content)
        _store(folder, {name: listed[name] for name in listed.keys() - obsolete} | new)
    return removed


def discard(folder: Path, report: Report, name: str) -> None:
    """Remove a file of a report, if it exists. Raises UserError as `refuse_foreign` does."""
    refuse_foreign(folder, report, [name])
    if _exists(folder / name):
        with writing(folder):
            remove(folder / name)


@contextlib.contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Wait for other processes that change a folder's list, such as the exports of `make -j`."""
    folder.mkdir(parents=True, exist_ok=True)
    while True:
        try:
            handle = locks.lock(folder / LOCK_FILE)
            break
        except BlockingIOError:
            time.sleep(LOCK_PAUSE)
    try:
        yield
    finally:
        if handle is not None:
            os.close(handle)


def _store(folder: Path, listed: Mapping[str, Written]) -> None:
    entries = {
        name: {"report": entry.report.name.lower(), "sha256": entry.hashes}
        for name, entry in listed.items()
    }
    text = json.dumps({"format": FORMAT, "files": entries}, indent=1, sort_keys=True)
    write_atomically(folder / LIST_FILE, f"{text}\n".encode())


def _is_unchanged(path: Path, entry: Written) -> bool:
    content = _content_of(path)
    if content is None:
        return False
    # On Windows, git checks text out with other line endings.
    return any(_sha256(one) in entry.hashes for one in (content, content.replace(b"\r\n", b"\n")))


def _exists(path: Path) -> bool:
    """Tell whether writing to a path would replace something. A folder makes the write fail."""
    # os.path: pathlib raises for a name that is too long
    return os.path.lexists(path) and (os.path.islink(path) or not os.path.isdir(path))  # noqa: PTH112, PTH114


def _content_of(path: Path) -> bytes | None:
    """Return the bytes of a regular file; None for a link, which we never write."""
    with contextlib.suppress(OSError):
        if path.is_file() and not path.is_symlink():
            return path.read_bytes()
    return None


def _sha256(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()
