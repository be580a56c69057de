"""The home folder gets into no file, and stored runs whose settings had it keep their ids."""

import lzma
from pathlib import Path

import numpy as np
import pytest

import teleport_bench as tb
from teleport_bench.core import paths

pytestmark = pytest.mark.usefixtures("undrawn")

SUITE = """
title = "Paths"
method = [{{ algorithm = "dsgd" }}]
table = [{{ name = "error", values = ["objective", "time"] }}]
network = {{ compute = "10 ms", transmission = "1 ms", latency = 0 }}

[run]
nodes = 2
rounds = 3
lr = 0.1
problem = {{ name = "least_squares", data = {{ name = "npz", source = '{home}/set.npz' }} }}
schedule = {{ name = "stored", file = '{home}/factor.txt' }}
"""


@pytest.fixture
def home(tmp_path, monkeypatch):
    home = tmp_path / "privateaccount"
    (home / "project").mkdir(parents=True)
    monkeypatch.chdir(home / "project")
    for variable in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(variable, str(home))
    x = np.random.default_rng(0).normal(size=(40, 3))
    np.savez(home / "set.npz", x=x, y=x[:, 0])
    (home / "factor.txt").write_text("0.5")
    (home / "times.csv").write_text("# one-way in ms\n0,5\n5,0\n")
    Path("s.toml").write_text(SUITE.format(home=home))

    @tb.SCHEDULES.register("stored")
    def stored(_rounds, *, file: str):
        factor = float(Path(file).read_text())
        return lambda _: factor

    return home


def files_that_name(home, folder):
    contents = {path.name: path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}
    if "records.jsonl.xz" in contents:
        contents["records.jsonl.xz"] = lzma.decompress(contents["records.jsonl.xz"])
    return sorted(name for name, content in contents.items() if home.name.encode() in content)


def test_paths_in_a_suite_and_in_flags_are_stored_from_the_home_folder(home, bench):
    words = ("run", "s.toml", "--set", f"network.latencies={home / 'times.csv'}")
    assert bench(*words).code == 0
    assert files_that_name(home, "results") == []
    for again in (words, ("run", "results/s", *words[2:])):
        assert " 0 of them new" in bench(*again).err
    (home / "factor.txt").write_text("0.25")
    assert "a change of the file ~/factor.txt" in bench(*words).err


def test_a_folder_with_absolute_paths_keeps_its_ids_and_needs_no_run(home, bench, monkeypatch):
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(paths, "_spellings", lambda _: [])
        assert bench("run", "s.toml").code == 0
        ids = [*tb.load_results("results/s").runs.index]
    assert "records.jsonl.xz" in files_that_name(home, "results")
    assert bench("report", "s.toml", "--to", "paper").code == 0
    assert files_that_name(home, "paper") == []
    assert " 0 of them new" in bench("run", "s.toml").err
    assert files_that_name(home, "results") == ["records.jsonl.xz"]  # which is never rewritten
    runs = tb.load_results("results/s").runs
    assert [*runs.index] == ids
    assert "outdated" not in runs
