"""The wheel has everything that it needs, and works outside of the checkout."""

from __future__ import annotations

import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from hatchling.builders.sdist import SdistBuilder

from teleport_bench.record.store import RECORDS_FILE, SUITE_FILE
from teleport_bench.report.stored_costs import COSTS_FILE
from teleport_bench.suite.published import SHIPPED
from teleport_kernels.backends import cpu

ROOT = Path(__file__).parents[1]
KERNELS = ROOT / "kernels"


def build(project: Path, folder: Path) -> Path:
    subprocess.run(
        [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", folder],
        cwd=project,
        check=True,
        capture_output=True,
    )
    (built,) = folder.glob("*.whl")
    return built


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build(ROOT, tmp_path_factory.mktemp("wheel"))


@pytest.fixture(scope="module")
def site(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The unpacked wheel, whose bytecode the tests share."""
    folder = tmp_path_factory.mktemp("site")
    zipfile.ZipFile(wheel).extractall(folder)
    return folder


def package(path: Path, folder: str) -> dict[str, bytes]:
    """Return the files of a wheel below a folder."""
    archive = zipfile.ZipFile(path)
    names = [name for name in archive.namelist() if name.startswith(folder)]
    return {name.removeprefix(folder): archive.read(name) for name in names}


def test_both_wheels_have_the_same_kernels_in_separate_places(wheel: Path, tmp_path: Path) -> None:
    alone = build(KERNELS, tmp_path)
    kernels = package(alone, "teleport_kernels/")
    assert kernels == package(wheel, "teleport_bench/bundled/teleport_kernels/")
    assert not package(wheel, "teleport_kernels/")
    assert any(name.endswith((".so", ".dll")) for name in kernels) == cpu.available()
    assert alone.name.split("-")[1] == wheel.name.split("-")[1]
    assert (KERNELS / "LICENSE").read_text() == (ROOT / "LICENSE").read_text()


def test_the_wheel_only_has_the_package_and_the_suites(wheel: Path) -> None:
    names = zipfile.ZipFile(wheel).namelist()
    tops = {name.split("/")[0] for name in names if ".dist-info" not in name}
    assert tops == {"teleport_bench", "teleport_bench.pth"}
    suites = {p.relative_to(ROOT / "suites").as_posix() for p in (ROOT / "suites").rglob("*.toml")}
    shipped = {name.removeprefix("teleport_bench/suites/") for name in names if "/suites/" in name}
    assert {name for name in shipped if not name.startswith("bench/")} == suites
    assert "teleport_bench/benchmark/baselines.json" in names
    assert "teleport_bench/py.typed" in names
    of_pages = {p.name for p in (ROOT / "teleport_bench/report").glob("*.*") if p.suffix != ".py"}
    assert {"page.html.j2", "page.css", "charts.js"} <= of_pages
    assert of_pages <= set(package(wheel, "teleport_bench/report/"))


def test_the_wheel_and_the_sdist_have_the_published_records(wheel: Path) -> None:
    expected = {f"{name}/{file}" for name in SHIPPED for file in (SUITE_FILE, RECORDS_FILE)}
    # one table has no runs, and the other has those of paper/fig2
    expected -= {f"paper/table{number}/{RECORDS_FILE}" for number in (1, 2)}
    expected |= {
        f"{n}/{COSTS_FILE}" for n in SHIPPED if (ROOT / "results" / n / COSTS_FILE).exists()
    }
    assert set(package(wheel, "teleport_bench/published/")) == expected
    in_sdist = SdistBuilder(str(ROOT)).recurse_included_files()
    assert {f"results/{name}" for name in expected} <= {
        Path(file.relative_path).as_posix() for file in in_sdist
    }


def test_the_installed_wheel_reports_published_records_and_stays_as_it_is(
    site: Path, tmp_path: Path
) -> None:
    published = site / "teleport_bench" / "published"
    before = sorted(published.rglob("*"))
    done = subprocess.run(
        [sys.executable, "-m", "teleport_bench", "report", "paper/table2"],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(site)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert "using the published records" in done.stderr
    assert (tmp_path / "results/paper/table2/index.html").is_file()
    assert sorted(published.rglob("*")) == before


def test_the_installed_wheel_times_the_kernels(site: Path, tmp_path: Path) -> None:
    (tmp_path / "pytest.ini").write_text("[pytest]\naddopts = --an-option-of-another-project\n")
    done = subprocess.run(
        [
            sys.executable,
            "-m",
            "teleport_bench",
            "kernels",
            "--scale",
            "small",
            "--rivals",
            "eager",
        ],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(site), "TORCHDYNAMO_DISABLE": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "Time of the best form of plain torch" in done.stdout
    assert len([*tmp_path.glob("results/kernels/*/benchmark.json")]) == 1


def test_the_installed_wheel_runs_a_built_in_suite(site: Path, tmp_path: Path) -> None:
    away = tmp_path / "away"
    away.mkdir()
    small = ["--set", "rounds=2", "--set", "grid.nodes=[4]", "--set", "grid.seed=[0]"]
    small += ["--set", "nodes=8", "--set", "lr=0.1"]
    done = subprocess.run(
        [sys.executable, "-m", "teleport_bench", "run", "demo", *small],
        cwd=away,
        env={**os.environ, "PYTHONPATH": str(site)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert (away / "results" / "demo" / "index.html").is_file()
    where = (
        "import teleport_bench, teleport_kernels as k; print(teleport_bench.__file__, k.__file__)"
    )
    found = subprocess.run(
        [sys.executable, "-c", where],
        cwd=away,
        env={**os.environ, "PYTHONPATH": str(site)},
        capture_output=True,
        text=True,
        check=True,
    )
    assert found.stdout.count(str(site)) == 2
