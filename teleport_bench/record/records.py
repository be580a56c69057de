"""Compact storage of many records, read from the files of any release."""

from __future__ import annotations

import contextlib
import gzip
import itertools
import json
import lzma
import re
import stat
import zlib
from collections.abc import Iterable, Iterator, Mapping, MutableMapping
from pathlib import Path
from typing import Any, NamedTuple

from pydantic_core import from_json

from teleport_bench.core.errors import UserError, first_line
from teleport_bench.core.files import replacing
from teleport_bench.core.metrics import of_test_set
from teleport_bench.record.schema import SCHEMA, Made, RealNetwork, Record, digest_of, with_nan
from teleport_bench.spec.run import RunSpec, id_of
from teleport_bench.spec.settings import usual_eval_every

PRESET = 3  # compression of xz: presets above take four times as long for a tenth less
FIRST_DRAWS = (("period", 64), ("seed", 0))
"""Options of random graphs in the first releases, which drew 64 graphs for all seeds."""

ONE_SCALE = re.compile(rb'"name":"qsgd","bits":\d+}')  # before it had buckets
SEAL = lzma.CHECK_SHA256  # checksum by which xz detects a changed file
MAX_RECORD_BYTES = 2**27  # limit for a line, since a few compressed bytes may become any number

MAX_SHOWN = 5  # number of faults that are listed; the others are only counted
BEGIN = b'{"schema_version":1,"id":"'  # the first bytes of a line that `Record.to_line` wrote

EDITED = "was changed after it was written: its checksum is wrong"


class Fault(NamedTuple):
    """A fault of a file with records. lost: True if no record could be read from it."""

    why: str
    lost: bool


class Faults(dict[str, Fault]):
    """The faults of the files in a results folder, by their relative path."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._folder = folder
        self._said: set[str] = set()

    def say(self, *, lost: bool) -> list[str]:
        """Return messages for new faults of that kind: the first few, then the number of others."""
        found = {name: fault.why for name, fault in self.items() if fault.lost == lost}
        new = [f"{self._folder / n} {why}" for n, why in found.items() if n not in self._said]
        self._said |= found.keys()
        more = [f"and {len(new) - MAX_SHOWN:,} more files"] if len(new) > MAX_SHOWN else []
        return new[:MAX_SHOWN] + more


class Records(MutableMapping[str, Record]):
    """Records by run id. Each record is kept as a line of a few kB, and only parsed on request.
    Earlier releases drew lost messages and random graphs by other rules, and QSGD had one scale for
    a whole message: their runs had other ids. Such a record is also found by the present id of its
    run, unless that id has a newer record. failed: the ids of failed runs."""

    def __init__(self, faults: Faults | None = None) -> None:
        self.faults = Faults(Path()) if faults is None else faults
        self.failed: set[str] = set()
        self.derived: dict[str, Any] = {}  # values computed from these records, until one changes
        self._lines: dict[str, bytes] = {}
        self._edited: set[str] = set()
        self._old: set[str] = set()  # the records whose runs may have another id now
        self._renamed: dict[str, str] | None = None

    def read(self, path: Path, name: str, *, trusted: bool = True) -> None:
        """Add the records of a file, except for runs that already have one and did not fail. name:
        the file's name in `faults`. trusted: do not check the lines of a file with an unbroken
        seal. Raises UserError if a later release wrote the file."""
        number, added = 0, []
        try:
            trusted = trusted and _is_sealed(path)
            for number, line in enumerate(_lines(path), 1):
                where = name if path.suffix == ".json" else f"{name}, line {number}"
                key, line, why = _checked(line, path, trusted=trusted)
                if why:
                    self.faults[where] = Fault(why, lost=key is None)
                if key and (key not in self._lines or (key in self.failed and not _failed(line))):
                    self._put(key, line, edited=bool(why))
                    added.append(key)
        except FileNotFoundError:  # its records are in the file that is read next
            pass
        except (OSError, EOFError, lzma.LZMAError, zlib.error) as error:
            if trusted:
                for key in added:
                    del self[key]
                return self.read(path, name, trusted=False)
            why = str(getattr(error, "strerror", None) or error)
            rest = f"cannot be read after line {number} ({why})" if number else why
            self.faults[name] = Fault(rest, lost=True)

    def write(self, path: Path) -> None:
        """Write all records into one file, a line each; equal records have equal bytes. The file is
        sealed unless a record was changed by hand, so that this is reported again."""
        check = lzma.CHECK_CRC64 if self._edited else SEAL
        with replacing(path) as raw, lzma.open(raw, "wb", check=check, preset=PRESET) as file:
            for key in sorted(self):
                file.write(self._line(key) + b"\n")

    def of(self, ids: Iterable[str]) -> Records:
        """Return the records of the runs with these ids."""
        found = Records(self.faults)
        keys = {key: stored for key in ids if (stored := self._stored(key))}
        found._lines = {key: self._lines[stored] for key, stored in keys.items()}
        found.failed = {key for key, stored in keys.items() if stored in self.failed}
        found.derived = {**self.derived}
        return found

    def sound(self, key: str) -> bool:
        """Whether the run has a record and did not fail."""
        stored = self._stored(key)
        return stored is not None and stored not in self.failed

    def _stored(self, key: str) -> str | None:
        """Return the id under which a run is stored, or None."""
        if key in self._lines:
            return key
        return self.renamed().get(key)

    def renamed(self) -> dict[str, str]:
        """Return the ids that runs of earlier releases have today, each with the stored id."""
        if self._renamed is None:
            records = {key: from_json(self._line(key)) for key in sorted(self._old)}
            self._renamed = {now: key for key, old in records.items() for now in _ids_today(old)}
        return self._renamed

    def without(self, ids: Iterable[str]) -> Records:
        """Return a copy without the records that are stored under these ids."""
        others = Records(self.faults)
        others.take(self)
        for key in ids:
            del others[key]
        return others

    def take(self, other: Records) -> None:
        """Add all records of `other`."""
        for key in other:
            self._put(key, other._line(key), edited=key in other._edited)

    def _put(self, key: str, line: bytes, *, edited: bool = False) -> None:
        """Keep the line of a record."""
        self.derived.clear()
        (self.failed.add if _failed(line) else self.failed.discard)(key)
        (self._edited.add if edited else self._edited.discard)(key)
        if b'"digest":' not in line[-50:] or ONE_SCALE.search(line):
            self._old.add(key)
            self._renamed = None
        self._lines[key] = line

    def _line(self, key: str) -> bytes:
        return self._lines[self._stored(key) or key]

    def __setitem__(self, key: str, record: Record) -> None:
        self._put(key, record.to_line().strip())

    def __getitem__(self, key: str) -> Record:
        content = from_json(self._line(key), cache_strings="keys")  # was checked
        content.pop("digest", None)
        content["curves"] = with_nan(content.get("curves", {}))
        made = content.pop("made")
        if network := made.get("network"):
            made["network"] = RealNetwork.model_construct(**network)
        return Record.model_construct(made=Made.model_construct(**made), **content)

    def __delitem__(self, key: str) -> None:
        del self._lines[key]
        for ids in (self.failed, self._edited, self._old):
            ids.discard(key)
        self._renamed = None
        self.derived.clear()

    def __contains__(self, key: object) -> bool:
        return isinstance(key, str) and self._stored(key) is not None

    def __iter__(self) -> Iterator[str]:
        return iter(self._lines)

    def __len__(self) -> int:
        return len(self._lines)


def _failed(line: bytes) -> bool:
    """Whether a stored line is the record of a failed run."""
    return b'"status":"failed"' in line[:200]


def has_one_scale(settings: Mapping[str, Any]) -> bool:
    """Return whether a run was compressed by QSGD before it had buckets."""
    compressor: Mapping[str, object] = settings["algorithm"].get("compressor", {})
    return compressor.get("name") == "qsgd" and "bucket" not in compressor


def _ids_today(record: Mapping[str, Any]) -> Iterator[str]:
    """Yield further ids by which the run of an earlier release may be known today."""
    settings = record["spec"]
    if "digest" in record:  # records with a digest only differ in QSGD
        with contextlib.suppress(UserError):
            yield RunSpec.model_validate(settings).id
        return
    today = settings | {
        part: {k: v for k, v in settings[part].items() if (k, v) not in FIRST_DRAWS}
        for part in ("algorithm", "topology")
    }
    rounds, every = settings["rounds"], settings["eval_every"]
    between = {min(every, rounds)}
    if every == usual_eval_every(rounds):  # at equal epochs, which now stretch the default, too
        more = settings["nodes"]
        fewer = settings["active"] * settings["algorithm"].get("local_steps", 1)
        between.add(usual_eval_every(rounds * fewer // more) * more // fewer)
    stops = [stop := settings.get("stop")]
    if stop and of_test_set(stop["metric"]):  # at which runs that tune stop no longer
        stops.append(None)
    for today["eval_every"], today["stop"] in itertools.product(between, stops):
        if today != settings or settings.get("loss") or has_one_scale(settings):
            with contextlib.suppress(UserError):  # today's release refuses it
                yield RunSpec.model_validate(today).id


def _lines(path: Path) -> Iterator[bytes]:
    """Yield the records of a file as lines; a .json has one record, on any number of lines. Raises
    OSError for anything except a file."""
    found = path.lstat()
    if stat.S_ISLNK(found.st_mode):
        raise OSError("is a link to another place, which is ignored")
    if not stat.S_ISREG(found.st_mode):
        kind = "a folder" if stat.S_ISDIR(found.st_mode) else "a pipe or a device"
        raise OSError(f"is {kind}, not a file")
    if path.suffix == ".json":
        if found.st_size > MAX_RECORD_BYTES:
            raise OSError(f"has more than {MAX_RECORD_BYTES:,} bytes, too many for a record")
        yield path.read_bytes()
        return
    opened: Any = {".xz": lzma.open, ".gz": gzip.open}.get(path.suffix, open)
    with opened(path, "rb") as file:
        while line := file.readline(MAX_RECORD_BYTES):
            yield line


def _is_sealed(path: Path) -> bool:
    """Whether `Records.write` made a file, and thus a checksum by SHA-256. By default xz uses CRC,
    also for a file that was changed by hand."""
    if path.suffix != ".xz" or not path.is_file():
        return False
    with path.open("rb") as file:
        return file.read(8) == b"\xfd7zXZ\0\0" + bytes([SEAL])


def _checked(line: bytes, path: Path, *, trusted: bool) -> tuple[str | None, bytes, str]:
    """Return the run id of a record (None if the line is not a record), the line, and the fault, if
    any. Every value is checked unless the digest is correct. Raises UserError if a later release
    wrote it, since a rerun would replace a newer result."""
    line = line.strip()
    if trusted and line.startswith(BEGIN):
        return line[len(BEGIN) :].partition(b'"')[0].decode(), line, ""
    try:
        content = from_json(line)
    except ValueError as error:
        return None, line, f"is not a record ({error})"
    version = 0
    with contextlib.suppress(ValueError, TypeError, LookupError):  # the line is not a record
        version = int(content["schema_version"])
    if version > SCHEMA:
        raise UserError(
            f"{path} has schema version {version}, but this teleport-bench only reads up to "
            f"{SCHEMA}: install a newer version, or choose another folder with --out"
        )
    try:
        digest = content.get("digest") if isinstance(content, dict) else None
        written = digest is not None and digest == digest_of(content)
        if written and line.startswith(BEGIN):
            return content["id"], line, ""
        record = Record.model_validate(content)
    except (ValueError, RecursionError) as error:
        return None, line, f"is not a record ({first_line(error):.200})"
    if record.id != id_of(record.spec):
        return None, line, f"has settings that do not belong to its id {record.id[:50]}"
    line = record.model_dump_json().encode()
    if digest is not None:  # the first releases wrote none
        line = line[:-1] + f',"digest":{json.dumps(digest)}}}'.encode()
    return record.id, line, "" if written or digest is None else EDITED
