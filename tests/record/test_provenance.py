"""Records name the code and the machine that made them."""

import os
import shutil
import subprocess
from pathlib import Path

import numpy as np
import pytest
import torch

from teleport_bench.core.version import installed_version
from teleport_bench.record import provenance
from teleport_bench.record.provenance import environment


def test_the_id_of_an_environment_is_a_hash_of_its_facts(monkeypatch):
    first = environment(torch.device("cpu"))
    assert environment(torch.device("cpu")) == first
    monkeypatch.setattr(torch, "get_num_threads", lambda: 999)
    other = environment(torch.device("cpu"))
    assert other["threads"] == 999
    assert other["id"] != first["id"]
    assert {k: v for k, v in other.items() if k not in ("id", "threads")} == {
        k: v for k, v in first.items() if k not in ("id", "threads")
    }


def test_avx2_and_avx512_are_different_environments(monkeypatch):
    ids = set()
    for level in ("AVX2", "AVX512"):
        monkeypatch.setattr(torch.backends.cpu, "get_cpu_capability", lambda level=level: level)
        facts = environment(torch.device("cpu"))
        assert facts["instructions"] == level
        ids.add(facts["id"])
    assert len(ids) == 2


def test_an_environment_lists_everything_that_may_change_a_float():
    facts = environment(torch.device("cpu"))
    # the metadata of PyPI's wheels has no "+cpu"
    assert facts["packages"]["torch"].partition("+")[0] == torch.__version__.partition("+")[0]
    assert facts["packages"]["numpy"] == np.__version__
    assert facts["device"] == "cpu"
    assert facts["cuda"] is None
    assert facts["threads"] == torch.get_num_threads()


def test_without_git_a_record_has_a_version_and_no_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")
    provenance.code.cache_clear()
    try:
        assert provenance.code()["commit"] is None
    finally:
        provenance.code.cache_clear()
    assert installed_version("no-such-package") is None


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_git_variables_of_the_environment_are_ignored(monkeypatch, tmp_path):
    other = tmp_path / "other"
    other.mkdir()
    clean = {k: v for k, v in os.environ.items() if not k.startswith("GIT_")}
    for call in (
        ["init", "-q"],
        ["-c", "user.name=x", "-c", "user.email=x@x", "commit", "-q", "--allow-empty", "-m", "x"],
    ):
        subprocess.run(["git", *call], cwd=other, env=clean, check=True)
    provenance.code.cache_clear()
    expected = provenance.code()
    for names in (("GIT_DIR",), ("GIT_DIR", "GIT_WORK_TREE"), ("GIT_INDEX_FILE",)):
        with monkeypatch.context() as patch:
            for name in names:
                patch.setenv(name, str(other / (".git" if name == "GIT_DIR" else "")))
            provenance.code.cache_clear()
            assert provenance.code() == expected
    provenance.code.cache_clear()


def test_git_is_ignored_if_it_hangs_or_describes_another_folder(monkeypatch, tmp_path):
    root = Path(provenance.__file__).parents[2]
    if not (root / ".git").exists():
        pytest.skip("no checkout")
    monkeypatch.setattr(provenance, "GIT_TIMEOUT", 0.2)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    for script in ("exec sleep 60", f"echo {tmp_path}", "exit 128", "printf '\\377'"):
        (tmp_path / "git").write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / "git").chmod(0o755)
        provenance.code.cache_clear()
        assert provenance.code()["commit"] is None
    provenance.code.cache_clear()


def test_sources_are_identified_by_their_content(tmp_path):
    """Two checkouts with different uncommitted changes have different hashes."""
    for name, content in (("a", "1"), ("b", "1"), ("c", "2")):
        (tmp_path / name / "package").mkdir(parents=True)
        (tmp_path / name / "package" / "x.py").write_text(content)
    a, b, c = (provenance._digest((tmp_path / n).rglob("*.py")) for n in "abc")
    assert a == b != c
    names = {path.name for path in provenance._source_files()}
    assert {"fleet.py", "rounds.cpp", "mixing.hpp", "cpu_mix.cpp", "ops.py"} <= names
    assert provenance.code()["sources"] == provenance._digest(provenance._source_files())[:12]
