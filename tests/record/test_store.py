"""Records on disk: one file for a suite, many writers, and messages about every fault."""

import errno
import json
import lzma
import os
import shutil
from pathlib import Path

import numpy as np
import pytest
from systems import make_pipe, needs_posix

from teleport_bench import Record, RunSpec, UserError
from teleport_bench.core import heartbeats, locks
from teleport_bench.record import Records, Store
from teleport_bench.record.records import EDITED
from teleport_bench.record.store import RECORDS_FILE

SPEC = RunSpec(algorithm="dsgd", nodes=4, problem="quadratic", lr=0.1, rounds=8, eval_every=4)


@pytest.fixture
def record(make_record):
    """A finished run."""
    return make_record(SPEC, objective_gap=0.5)


def runs_of(make_record, n):
    problem = {"name": "quadratic", "dim": 2}
    shared = {"algorithm": "dsgd", "nodes": 2, "problem": problem, "lr": 0.1, "rounds": 1}
    return [make_record(RunSpec(seed=s, **shared), objective_gap=float(s)) for s in range(n)]


def spec_of(record):
    return RunSpec.model_validate(record.spec)


def packed(folder, records):
    """A folder with one file of these records."""
    with Store(folder) as store:
        store.prepare()
        store.save(*records)
        store.pack()
    return folder / RECORDS_FILE


def test_every_float_is_stored_exactly(record, tmp_path):
    values = [0.1, 1 / 3, 5e-324, 1.7976931348623157e308, -0.0, float(np.nextafter(1, 2))]
    curves = {name: [*range(6)] for name in record.curves} | {"objective_gap": values}
    before = Record.model_validate(record.model_dump() | {"curves": curves})
    packed(tmp_path, [before])
    after = Store(tmp_path).load(SPEC).curves["objective_gap"]
    assert np.array(after).tobytes() == np.array(values).tobytes()


def test_a_record_is_found_by_its_settings_only(record, tmp_path):
    store = Store(tmp_path)
    assert store.load(SPEC) is None
    store.save(record)
    assert store.load(SPEC) == record
    assert store.load(SPEC.model_copy(update={"seed": 1})) is None


def test_packed_records_equal_the_saved_ones(make_record, tmp_path):
    records = runs_of(make_record, 5)
    with Store(tmp_path) as store:
        store.prepare()
        store.save(*records[:2], unit="a")
        assert [*store.pack().values()] == records[:2]
        store.save(*records[2:4], unit="b")
        store.save(records[4], unit="c")
        assert sorted(store.saved("b")) == sorted(r.id for r in records[2:4])
        store.pack()
        assert not store.runs.exists()
    assert {r.id: r for r in records} == dict(Store(tmp_path).read())


def test_equal_records_make_equal_files_in_any_order(make_record, tmp_path):
    records = runs_of(make_record, 4)
    files = [packed(tmp_path / str(i), order) for i, order in enumerate([records, records[::-1]])]
    assert files[0].read_bytes() == files[1].read_bytes()


def test_the_newest_record_of_a_run_counts_unless_it_failed(make_record, tmp_path):
    store, (record,) = Store(tmp_path), runs_of(make_record, 1)
    newer = record.model_copy(update={"made": record.made.model_copy(update={"seconds": 9.0})})
    failed = record.model_copy(update={"status": "failed", "curves": {}, "error": "x"})
    packed(tmp_path, [record])
    for one, expected in ((newer, newer), (failed, newer), (record, record)):
        store.save(one)
        assert store.load(spec_of(record)) == expected
    packed(tmp_path, [failed])
    assert store.load(spec_of(record)) == record


def test_a_reader_misses_nothing_while_records_are_packed(make_record, tmp_path, monkeypatch):
    records = runs_of(make_record, 6)
    with Store(tmp_path) as packer:
        packer.prepare()
        for i in range(3):
            packer.save(*records[2 * i : 2 * i + 2], unit=str(i))
        read, seen = Records.read, []

        def read_after_packing(self, path, name):
            seen.append(path)
            if len(seen) == 2:  # it has read one file, and knows of two more
                packer.pack()
            read(self, path, name)

        monkeypatch.setattr(Records, "read", read_after_packing)
        found = Store(tmp_path).read()
    assert dict(found) == {r.id: r for r in records}


def test_a_record_of_a_later_schema_is_refused_and_kept(record, tmp_path):
    store = Store(tmp_path)
    store.save(record)
    (path,) = store.runs.iterdir()
    path.write_text(path.read_text().replace('"schema_version":1', '"schema_version":2'))
    with pytest.raises(
        UserError, match=r"has schema version 2, but this teleport-bench only reads up to 1"
    ):
        store.load(SPEC)
    with pytest.raises(UserError, match="schema version 2"):
        Store(tmp_path).pack()
    assert path.exists()


def test_the_error_for_a_store_that_cannot_be_written_has_path_and_remedy(tmp_path):
    (tmp_path / "file").write_text("x")
    with pytest.raises(UserError, match=r"cannot write results to .*file.suite.*--out"):
        Store(tmp_path / "file" / "suite").prepare()


@pytest.mark.parametrize("cut", [0.3, 0.7, 0.95])
def test_the_readable_part_of_a_truncated_file_is_used(make_record, tmp_path, cut):
    records = {r.id: r for r in runs_of(make_record, 50)}
    path = packed(tmp_path, records.values())
    path.write_bytes(path.read_bytes()[: int(cut * path.stat().st_size)])
    store = Store(tmp_path)
    found = store.read()
    assert len(found) < 50
    assert dict(found) == {key: records[key] for key in found}
    assert all(fault.lost for fault in store.faults.values())
    assert store.faults


@pytest.mark.parametrize(
    ("damage", "words", "left"),
    [
        (lambda _: b"", "", 0),
        (lambda lines: b"no json\n" + lines, "is not a record", 3),
        (lambda lines: b"[]\n" + lines, "is not a record", 3),
        (lambda lines: lines.replace(b'"seconds":1.0', b'"seconds":2.0'), EDITED, 3),
        (lambda lines: lines.replace(b'"finished"', b'"done"', 1), "is not a record (status", 2),
    ],
)
def test_faults_of_a_line_are_described(make_record, tmp_path, damage, words, left):
    path = packed(tmp_path, runs_of(make_record, 3))
    path.write_bytes(lzma.compress(damage(lzma.decompress(path.read_bytes()))))
    store = Store(tmp_path)
    assert len(store.read()) == left
    assert all(words in fault.why for fault in store.faults.values())
    assert all(name.startswith(f"{RECORDS_FILE}, line ") for name in store.faults)
    assert bool(store.faults) == bool(words)


@needs_posix
def test_a_file_system_without_locks_works(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.ENOLCK, "no locks")

    monkeypatch.setattr("fcntl.flock", fail)
    with Store(tmp_path) as store:
        store.prepare()
        with pytest.raises(UserError, match=f"it is process {os.getpid()} on "):
            Store(tmp_path).prepare()
    Store(tmp_path).prepare()


# records in files of their own, as earlier releases wrote them


@pytest.fixture
def loose(record, tmp_path):
    """The file of a record."""
    path = tmp_path / "runs" / f"dsgd-ring-n4-k4-lr0.1-s0-{record.id}.json"
    path.parent.mkdir()
    path.write_bytes(record.to_line())
    return path


def edited(path, **changes):
    content = json.loads(path.read_text())
    path.write_text(json.dumps(content | changes, indent=1))


def test_a_changed_record_is_read_with_a_warning(record, loose, tmp_path):
    edited(loose)  # other spaces are the same content
    store = Store(tmp_path)
    assert store.load(SPEC) == record
    assert not store.faults
    for changes in (
        {"curves": json.loads(loose.read_text())["curves"] | {"objective_gap": [1.0, 0.25]}},
        {"status": "failed", "curves": {}, "error": "x"},
        {"digest": "0" * 32},
    ):
        loose.write_bytes(record.to_line())
        edited(loose, **changes)
        assert store.load(SPEC) is not None
        ((name, fault),) = store.faults.items()
        assert (name, fault) == (f"runs/{loose.name}", (EDITED, False))
        packed(tmp_path / "packed", [store.load(SPEC)])
        with Store(tmp_path) as packer:
            packer.prepare()
            packer.pack()
        assert [fault.why for fault in Store(tmp_path).read().faults.values()] == [EDITED]
        (tmp_path / RECORDS_FILE).unlink()
        loose.parent.mkdir(exist_ok=True)


def of_another(path):
    edited(path, spec=json.loads(path.read_text())["spec"] | {"seed": 5})


def sparse(path):
    with path.open("wb") as file:
        file.truncate(2**40)


WRONG = {
    "a folder": (lambda p: (p.unlink(), p.mkdir()), "is a folder"),
    "a pipe": (lambda p: (p.unlink(), make_pipe(p)), "is a pipe or a device"),
    "a link": (lambda p: p.symlink_to(p.rename(p.parents[1] / "moved")), "is a link"),
    "far too large": (sparse, "too many for a record"),
    "empty": (lambda p: p.write_bytes(b""), "is not a record"),
    "cut": (lambda p: p.write_bytes(p.read_bytes()[:-9]), "is not a record"),
    "of other settings": (of_another, "settings that do not belong to its id"),
    "of another id": (lambda p: edited(p, id="0" * 12), "settings that do not belong to its id"),
    "endless digits": (lambda p: edited(p, reached_at=10**4000), "is not a record (reached_at"),
}


OF_POSIX = ("a link", "far too large")  # elsewhere a large empty file fills the disk


@pytest.mark.parametrize(
    ("damage", "words"),
    [
        pytest.param(*WRONG[kind], id=kind, marks=[needs_posix] * (kind in OF_POSIX))
        for kind in WRONG
    ],
)
def test_other_things_in_place_of_a_record_are_reported_and_kept(
    record, loose, tmp_path, damage, words
):
    damage(loose)
    with Store(tmp_path) as store:
        store.prepare()
        assert not store.pack()
        ((name, fault),) = store.faults.items()
        assert name == f"runs/{loose.name}"
        assert fault.lost
        assert words in fault.why
        assert os.path.lexists(loose)
        store.save(record)  # until its run was made again
        assert dict(store.pack()) == {record.id: record}
        assert not store.faults


def test_each_fault_is_reported_once_and_only_the_first_few(make_record, tmp_path):
    store = Store(tmp_path)
    store.runs.mkdir()
    for record in runs_of(make_record, 9):
        (store.runs / f"{record.id}.json").write_bytes(b"")
    store.read()
    said = store.faults.unreported(lost=True)
    assert len(said) == 6
    assert said[-1] == "and 4 more files"
    assert store.faults.unreported(lost=True) == store.faults.unreported(lost=False) == []


def test_report_names_a_changed_record(finished_tables, bench, tmp_path, monkeypatch):
    out = tmp_path / "out"
    shutil.copytree(finished_tables / "out", out)
    monkeypatch.chdir(finished_tables)
    assert bench("report", "suite", "--out", out, "--check").code == 0
    path = out / "suite" / RECORDS_FILE
    lines = lzma.decompress(path.read_bytes()).splitlines(keepends=True)
    lines[3] = lines[3].replace(b'"seconds":', b'"seconds":1')
    path.write_bytes(lzma.compress(b"".join(lines)))
    done = bench("report", "suite", "--out", out, "--check")
    assert done.code == 1
    assert done.out.splitlines()[0] == f"{out / 'suite'}: {RECORDS_FILE}, line 4: {EDITED}"
    assert "line 4" in bench("report", "suite", "--out", out).err
    done = bench("run", "suite.toml", "--out", out, "--compile", "off")
    assert "12 runs, 0 of them new" in done.err
    lines[3] = b"{}\n"
    path.write_bytes(lzma.compress(b"".join(lines)))
    done = bench("run", "suite.toml", "--out", out, "--compile", "off")
    assert "12 runs, 1 of them new" in done.err
    assert f"{path}, line 4 is not a record" in done.err


@pytest.mark.parametrize("name", [RECORDS_FILE, ".lock", "suite.json", "index.html"])
def test_a_folder_in_place_of_a_file_is_refused(tmp_path, name):
    (tmp_path / name).mkdir(parents=True)
    with Store(tmp_path) as store, pytest.raises(UserError, match=r"director|is a folder"):
        store.prepare()


def test_checkpoints_that_are_a_file_are_refused(tmp_path):
    (tmp_path / "checkpoints").write_text("x")
    with Store(tmp_path) as store, pytest.raises(UserError, match="checkpoints is not a folder"):
        store.prepare()


def test_a_run_keeps_the_users_files_among_its_checkpoints(tmp_path, texts, write, run):
    names = ["step-500/model.safetensors", "best/last.used.pt", f"{'a' * 20}/weights.pth", "notes"]
    paths = [tmp_path / "out" / "tiny" / "checkpoints" / name for name in names]
    for path in paths:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("weights")
    done = run(write(texts["tiny"]), "--rerun")
    assert done.code == 0, done.err
    assert [path.read_text() for path in paths] == ["weights"] * len(paths)
    assert "checkpoint" not in done.err


def test_files_that_another_process_writes_are_kept(tmp_path):
    """A report does not lock the folder."""
    written, left = (
        tmp_path / "tables" / f".{name}.md.abcdefgh.tb-part" for name in ("new", "old")
    )
    written.parent.mkdir()
    for path in (written, left):
        path.write_bytes(b"half")
    os.utime(left, (0, 0))
    with Store(tmp_path) as store:
        store.prepare()
        assert (written.exists(), left.exists()) == (True, False)
    assert written.exists()


def test_records_are_stored_unchanged_in_memory(make_record):
    records, many = runs_of(make_record, 3), Records()
    for record in records:
        many[record.id] = record
    assert list(many.values()) == records
    assert type(many[records[0].id].curves["rounds"][0]) is float
    assert many[records[0].id].result() == records[0].result()
    del many[records[0].id]
    assert records[0].id not in many


# many writers


def test_a_process_that_joins_keeps_the_files_of_others(tmp_path):
    other = Store(tmp_path)
    other.join()
    parts = [other.runs / f".{name}.jsonl.abcdefgh.tb-part" for name in ("new", "old")]
    for part in parts:
        part.write_bytes(b"half")
    os.utime(parts[1], (0, 0))
    with other.unit("a") as (checkpoints, _):
        (checkpoints / "state.pt").write_bytes(b"state")
        with Store(tmp_path) as store:
            store.join()
            with store.unit("b"):
                pass
        assert [part.exists() for part in parts] == [True, False]
        assert (checkpoints / "state.pt").exists()
        with Store(tmp_path) as alone, pytest.raises(UserError, match="another process"):
            alone.prepare()
    with Store(tmp_path) as alone:
        alone.prepare()
        with pytest.raises(UserError, match="another process"):
            other.join()
    assert not parts[0].exists()


def test_a_folder_is_reserved_even_if_other_machines_do_not_see_locks(tmp_path, monkeypatch):
    """As on NFS mounted with `nolock`, where each machine grants the lock."""
    with Store(tmp_path) as store:
        store.prepare()
        monkeypatch.setattr(locks, "lock", lambda _: None)
        monkeypatch.setattr(heartbeats, "_try_lock", lambda _: None)
        monkeypatch.setattr(heartbeats, "_machine", lambda: "another")
        monkeypatch.setattr("platform.node", lambda: "another")
        with pytest.raises(UserError, match="another process"):
            Store(tmp_path).prepare()
        os.utime(tmp_path / ".owner", (0, 0))  # no sign of life
        with Store(tmp_path) as another:
            another.prepare()


def test_all_shipped_records_are_sealed():
    files = [*(Path(__file__).parents[2] / "results").rglob(RECORDS_FILE)]
    assert files
    assert [path for path in files if path.read_bytes()[7] != lzma.CHECK_SHA256] == []


@pytest.mark.parametrize("data", [{}, {"label_histogram": [[7]]}, {"label_histogram": [["]]"]]}])
def test_each_reader_of_a_record_gets_its_own_histogram(data, make_record):
    spec = RunSpec(algorithm="dsgd", nodes=2, problem="quadratic", lr=0.1, rounds=1)
    problem = {"data": data, "label_histogram": [[1, 2], [3, 4]]}
    records = Records()
    records[spec.id] = make_record(spec).model_copy(update={"problem": problem})
    records[spec.id].problem["label_histogram"][0].clear()
    assert records[spec.id].problem == problem
