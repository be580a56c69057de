"""The commands `run` and `tune`: runs stop and resume, and every run has a record in the end."""

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from written import assert_close, boom, records, results

from teleport_bench import RunSpec
from teleport_bench.algorithms.teleportation import Teleportation
from teleport_bench.engine.round import TorchRound
from teleport_bench.record.store import RECORDS_FILE
from teleport_bench.suite.suite import Suite


def test_each_run_has_a_record_and_is_only_repeated_on_request(tiny, run, out):
    first = run(tiny)
    assert first.code == 0
    assert "12 runs, 12 of them new" in first.err
    planned = {planned.spec.id: planned.spec for planned in Suite.load(str(tiny)).planned()}
    before, result, path = records(out), results(out), out / "tiny" / RECORDS_FILE
    assert set(before) == set(planned)
    assert not (out / "tiny" / "runs").exists()
    for key, record in before.items():
        assert record.status == "finished"
        assert record.spec == planned[key].model_dump(mode="json")
        assert record.curves["rounds"] == [0, 4, 8]
        assert RunSpec.model_validate(record.spec).id == key

    written = path.stat().st_mtime_ns
    second = run(tiny)
    assert (second.code, second.out) == (0, first.out)
    assert "12 runs, 0 of them new" in second.err
    assert (records(out), path.stat().st_mtime_ns) == (before, written)

    assert "12 runs, 12 of them new" in run(tiny, "--rerun").err
    after = records(out)
    assert all(after[key].made != before[key].made for key in before)
    assert results(out) == result


def test_a_run_prints_its_answer_and_page_and_the_rest_on_request(tiny, run, out):
    done = run(tiny)
    lines = done.out.splitlines()
    assert lines[0] == "A tiny suite"
    assert "\n  n = 6:  no clear difference\n" in done.out  # after two seeds
    assert "TELEPORTATION, k=2" in done.out
    assert lines[-1] == f"The page: {out / 'tiny' / 'index.html'}"
    assert (out / "tiny" / "index.html").is_file()
    note = "Mean ± sample standard deviation over 2 seeds."
    assert done.out.count(note) == 1
    assert run(tiny, "--verbose").out.count(note) == 2  # each table has it


@pytest.mark.parametrize(
    ("target", "attribute", "failing"),
    [(Teleportation, "step", 8), (TorchRound, "gradient", 12)],
)
def test_a_run_that_raises_is_recorded_as_failed_and_repeated(
    tiny, run, out, monkeypatch, target, attribute, failing
):
    with monkeypatch.context() as patch:
        patch.setattr(target, attribute, boom)
        done = run(tiny)
    assert done.code == 1
    assert f"{failing} runs failed" in done.err
    assert "Traceback" not in done.err
    failed = [record for record in records(out).values() if record.status == "failed"]
    assert len(failed) == failing
    for record in failed:
        assert record.curves == {}
        assert record.error.startswith("RuntimeError: boom")
        with pytest.raises(KeyError, match="is failed"):
            record.final("objective_gap")
    page = (out / "tiny" / "index.html").read_text()
    assert f"{failing} runs failed: RuntimeError: boom" in page
    assert "the first with RuntimeError: boom" in done.err
    assert f"\n  teleport-bench run {tiny} --out {out} --device cpu\n" in done.err
    row = next(line for line in done.out.splitlines() if line.startswith("TELEPORTATION, k=1"))
    assert row.split("  ")[-1].strip() == "failed"

    again = run(tiny)
    assert again.code == 0
    assert f"12 runs, {failing} of them new" in again.err
    assert {record.status for record in records(out).values()} == {"finished"}


WILD = '\n[[method]]\nalgorithm = "dsgd"\nlabel = "wild"\nlr = %s\n'


@pytest.mark.parametrize("lr", ["30.0", "1e39"])  # large, yet finite; and not in float32
def test_a_diverged_run_has_no_final_value_and_does_not_affect_others(
    texts, write, run, tmp_path, lr
):
    run(write(texts["tiny"]), out=tmp_path / "without")
    done = run(write(texts["tiny"] + WILD % lr), out=tmp_path / "with")
    assert done.code == 0
    without, found = records(tmp_path / "without"), records(tmp_path / "with")
    diverged = {key: found[key] for key in found if key not in without}
    assert len(diverged) == 4
    for record in diverged.values():
        assert record.status == "diverged"
        assert 0 < record.diverged_at <= 8
        assert all(t < record.diverged_at for t in record.curves["rounds"])
        with pytest.raises(KeyError, match="is diverged"):
            record.final("objective_gap")
    for key, record in without.items():
        assert found[key].status == "finished"
        assert_close(found[key].curves, record.curves)

    folder = tmp_path / "with" / "tiny"
    markdown, table = ((folder / "tables" / f"gap.{form}").read_text() for form in ("md", "csv"))
    assert re.search(r"\| wild +\| +diverged +\| +diverged +\|", markdown)
    assert "wild,,,0,,,0" in table.splitlines()
    page = (folder / "index.html").read_text()
    assert re.search(r"<td[^>]*>wild *</td><td[^>]*> *diverged</td><td[^>]*> *diverged</td>", page)
    assert "4 runs diverged" in page
    assert page.count("seen after round") == 2  # with 4 nodes, and with 6


CLAIM = """
[[claim]]
name = "lower"
text = "It is lower."
source = "derived"
metric = "objective_gap"
better = "TELEPORTATION, k=2"
than = "D-SGD"
"""


def test_a_folder_of_suites_continues_after_errors_and_counts_its_claims(
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    texts: dict[str, str],
    write: Callable[..., Path],
    bench: Callable[..., Any],
) -> None:
    suites = {f"two/{name}": write(texts["tiny"] + CLAIM, name) for name in ("a", "b")}
    monkeypatch.setattr("teleport_bench.suite.sources.built_in", lambda: suites)
    done = bench("run", "two", "--out", tmp_path / "out", "--device", "cpu")
    assert done.code == 0
    total = [line.split() for line in done.out.splitlines() if line.startswith("all ")]
    assert [sum(map(int, counts)) for _, *counts in total] == [2]
    assert "\nall " in bench("report", "two", "--out", tmp_path / "out").out
    write(texts["tiny"].replace("lr =", "rl ="), "a")
    done = bench("run", "two", "--out", tmp_path / "out", "--device", "cpu")
    assert done.code == 2
    assert "a.toml, line 5: rl: unknown key" in done.err
    assert "\nall " in done.out
