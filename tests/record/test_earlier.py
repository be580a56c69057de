"""Results of earlier releases open completely, resume, and are never repeated.

`earlier/COMMIT-FORM` has the results of `earlier/earlier.toml` by that commit: one file for each
record, some packed, or the files of a process that was killed after its first record.
"""

from __future__ import annotations

import gzip
import json
import lzma
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from teleport_bench import load_results
from teleport_bench.record import Store
from teleport_bench.record.schema import digest_of
from teleport_bench.record.store import RECORDS_FILE, merge
from teleport_bench.spec.absent import to_stored
from teleport_bench.spec.run import id_of

EARLIER = Path(__file__).parent / "earlier"
FORMS = sorted(path.name for path in EARLIER.iterdir() if path.is_dir())


def written(folder: Path) -> dict[str, dict[str, Any]]:
    """Return all records in the files of a folder, by id."""
    lines = [path.read_bytes() for path in folder.glob("runs/*.json")]
    for path in folder.rglob("unsaved.jsonl"):
        lines += path.read_bytes().splitlines()
    for path in folder.glob("runs/*.gz"):
        lines += gzip.decompress(path.read_bytes()).splitlines()
    return {record["id"]: record for record in map(json.loads, lines)}


@pytest.fixture(params=FORMS)
def earlier(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """A copy of such a folder in tmp_path/out/earlier."""
    return Path(shutil.copytree(EARLIER / request.param, tmp_path / "out" / "earlier"))


def test_every_record_of_an_earlier_release_is_read(earlier: Path, tmp_path: Path) -> None:
    expected = written(earlier)
    store = Store(earlier)
    for records in (store.read(), store.pack(), store.read()):
        assert records.keys() == expected.keys()
        for key, record in records.items():
            assert record.curves == expected[key]["curves"]
            assert to_stored(record.spec) == expected[key]["spec"]
            assert record.made.model_dump()["code"] == expected[key]["made"]["code"]
    assert not store.faults
    with Store(tmp_path / "new") as new:
        assert merge(new, new.read(), earlier, Store(earlier).read()) == len(expected)
        assert new.read().keys() == expected.keys()


def test_runs_of_an_earlier_release_are_reported_and_not_repeated(
    earlier: Path, bench: Callable[..., Any]
) -> None:
    before = written(earlier)
    suite = (EARLIER / "earlier.toml", "--out", earlier.parent)
    done = bench("run", *suite, "--device", "cpu", "--compile", "off", "--accept-outdated")
    assert done.code == 0, done.err
    assert f"6 runs, {6 - len(before)} of them new" in done.err
    assert Store(earlier).read().keys() >= before.keys()
    assert load_results(earlier).runs["status"].tolist() == ["finished"] * 2
    by_earlier_rules = "made by earlier rules" in (earlier / "index.html").read_text()
    assert by_earlier_rules == any(
        record["spec"].get("loss") and "losses" not in record["spec"] for record in before.values()
    )


def test_qsgd_with_one_scale_is_marked_until_it_is_repeated(
    bench: Callable[..., Any], tmp_path: Path
) -> None:
    """Settings of earlier releases had no buckets, so that the run had another id."""
    suite = tmp_path / "q.toml"
    suite.write_text(
        """
title = "QSGD"
[run]
nodes = 4
rounds = 5
lr = 0.1
problem = { name = "quadratic", dim = 3 }
[[method]]
algorithm = "dcd"
[[method]]
algorithm = "dsgd"
"""
    )
    out = tmp_path / "out"
    assert bench("run", suite, "--out", out).code == 0
    path = out / "q" / RECORDS_FILE
    with lzma.open(path, "rt") as file:
        records = [json.loads(line) for line in file]
    for record in records:
        if record["spec"]["algorithm"]["name"] == "dcd":
            del record["spec"]["algorithm"]["compressor"]["bucket"]
            record["id"] = id_of(record["spec"])
            record["digest"] = digest_of(record)
    with lzma.open(path, "wt") as file:
        file.writelines(json.dumps(record, separators=(",", ":")) + "\n" for record in records)

    def rule() -> bool:
        assert bench("report", suite, "--out", out).code == 0
        assert load_results(out / "q").runs["status"].tolist() == ["finished"] * 2
        text = "(1) were made by earlier rules, by which QSGD had one scale for a whole message"
        return text in (out / "q" / "index.html").read_text()

    assert rule()
    assert "0 of them new" in bench("run", suite, "--out", out, "--accept-outdated").err
    assert rule()
    assert bench("run", suite, "--out", out, "--rerun").code == 0
    assert not rule()
