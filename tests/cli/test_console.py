"""Any terminal or pipe works, and a full disk stops no run."""

import errno
import io
import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from systems import needs_posix
from written import records

from teleport_bench.cli import main


@needs_posix
def test_a_closed_pipe_is_not_an_error() -> None:
    with subprocess.Popen(
        [sys.executable, "-m", "teleport_bench", "list"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    ) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        process.stdout.close()
        assert process.stderr.read() == b""
    assert process.returncode == 0


def test_other_system_errors_are_not_reported_as_a_full_disk(
    monkeypatch: pytest.MonkeyPatch, bench: Callable[..., Any]
) -> None:
    def fail() -> None:
        raise OSError(errno.EIO, "no disk")

    monkeypatch.setattr("teleport_bench.cli.info.built_in", fail)
    with pytest.raises(OSError, match="no disk"):
        bench("list")


ENCODINGS = ("ascii", "latin-1", "cp1252", "utf-16", "ascii:strict")


@pytest.mark.parametrize(
    "encoding",
    [pytest.param(e, marks=[] if e == "ascii" else pytest.mark.slow) for e in ENCODINGS],
)
@needs_posix
def test_output_works_in_every_encoding(
    finished_tables: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, encoding: str
) -> None:
    name, _, errors = encoding.partition(":")
    raw = io.BytesIO()
    stream = io.TextIOWrapper(raw, name, errors or "strict")
    monkeypatch.setattr(sys, "stdout", stream)
    monkeypatch.setattr(sys, "stderr", stream)
    report = ["report", str(finished_tables / "suite.toml"), "--out", str(finished_tables / "out")]
    assert main([*report, "--to", str(tmp_path)]) == 0
    assert main(["theory", "--nodes", "4", "--out", str(tmp_path)]) == 0
    assert main(["list"]) == 0
    assert main(["run", "ǖ.toml"]) == 2
    assert sys.stdout is stream
    assert stream.errors == "strict"  # as it was
    stream.flush()
    text = raw.getvalue().decode(name)
    assert ("x\\u0304" in text) == (name != "utf-16")
    assert "unknown suite" in text or "cannot read suite" in text


LOCALE = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0", "TQDM_DISABLE": ""}


def in_shell(command: str, folder: Path, **more: str) -> subprocess.CompletedProcess[str]:
    program = f"{sys.executable} -m teleport_bench"
    return subprocess.run(
        ["bash", "-c", command.replace("teleport-bench", program)],
        cwd=folder,
        env=os.environ | more,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        errors="replace",
        check=False,
    )


@needs_posix
def test_files_are_utf_8_and_never_receive_the_output_of_closed_streams(
    finished: Path, tmp_path: Path
) -> None:
    shutil.copy(finished / "suite.toml", tmp_path)
    options = "suite.toml --out out --device cpu --compile off"
    done = in_shell(f"teleport-bench run {options} >&- 2>&-", tmp_path, **LOCALE)
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")
    place = Path("out", "suite")
    assert (tmp_path / place / "suite.json").read_bytes() == (
        finished / place / "suite.json"
    ).read_bytes()
    assert "±" in (tmp_path / place / "tables" / "gap.md").read_text("utf-8")
    assert len(records(tmp_path / "out", "suite")) == 12


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="no /dev/full")
def test_a_full_disk_behind_a_pipe_stops_no_run(finished: Path, tmp_path: Path) -> None:
    shutil.copy(finished / "suite.toml", tmp_path)
    run = "teleport-bench run suite.toml --out out --device cpu --compile off"
    done = in_shell(f"{run} > /dev/full", tmp_path)
    assert done.returncode == 1
    assert "cannot write the output: No space left on device; the results are saved" in done.stderr
    assert "Traceback" not in done.stderr
    assert "Exception ignored" not in done.stderr
    assert len(records(tmp_path / "out", "suite")) == 12
    done = in_shell(f"{run} --rerun 2> /dev/full", tmp_path)
    assert done.returncode == 0
    assert "The page" in done.stdout
    statuses = {record.status for record in records(tmp_path / "out", "suite").values()}
    assert statuses == {"finished"}


@pytest.mark.slow
@needs_posix
def test_a_closed_pipe_stops_no_run(finished: Path, tmp_path: Path) -> None:
    shutil.copy(finished / "suite.toml", tmp_path)
    run = "teleport-bench run suite.toml --out out --device cpu --compile off"
    done = in_shell(f"set -o pipefail; {run} 2>&1 | true", tmp_path)
    assert (done.returncode, done.stderr) == (0, "")
    assert (tmp_path / "out" / "suite" / "index.html").is_file()
    statuses = {record.status for record in records(tmp_path / "out", "suite").values()}
    assert statuses == {"finished"}


def test_a_folder_without_write_access_is_refused_with_a_message(monkeypatch, capsys):
    def export(_: object) -> int:
        raise PermissionError(errno.EACCES, "Permission denied", "results/parquet")

    monkeypatch.setattr("teleport_bench.cli.report.export", export)
    assert main(["export", "demo"]) == 2
    assert "'results/parquet'; choose another folder" in capsys.readouterr().err


@needs_posix
def test_ctrl_c_during_the_clean_up_ends_a_command_silently():
    script = """if True:
        import os, signal, sys, time
        from teleport_bench.cli import info, main
        def stopped(_): raise KeyboardInterrupt
        info.components = stopped
        sys.argv = ["teleport-bench", "list"]
        main()
        os.kill(os.getpid(), signal.SIGINT)
        time.sleep(60)"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert done.returncode == 130
    assert done.stderr.strip().startswith("teleport-bench: stopped")
    assert "Traceback" not in done.stderr
