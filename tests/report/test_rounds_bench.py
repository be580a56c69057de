"""The benchmarks of whole rounds, and their report."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from pages import rows_of

from teleport_bench import native
from teleport_bench.report.benchmarks import rounds

ROOT = Path(__file__).parents[2]
pytestmark = pytest.mark.skipif(not native.available(), reason="no C++ compiler on this machine")


@pytest.fixture(scope="module")
def measured(tmp_path_factory: pytest.TempPathFactory, bench: Callable[..., Any]) -> Path:
    """A folder with the report of a small run, in which all results were compared."""
    folder = tmp_path_factory.mktemp("rounds")
    done = bench("rounds", "--scale", "small", "--device", "cpu", "--out", folder)
    assert done.code == 0, done.err
    for caption in (
        "Node-updates per second",
        "the cost of a round with few rows",
        "one by one",
        "divided by the time of D-SGD",
    ):
        assert caption in done.out
    (place,) = (folder / "rounds").iterdir()
    return place


def test_a_run_leaves_tables_a_figure_and_all_samples(measured: Path) -> None:
    names = {p.relative_to(measured).as_posix() for p in measured.rglob("[!.]*") if p.is_file()}
    tables = {
        f"tables/{name}.{form}"
        for name in ("updates", "graphs", "few-tokens", "fleets", "algorithms", "modules", "models")
        for form in ("md", "csv", "tex")
    }
    figures = {f"figures/updates.{form}" for form in ("svg", "png", "pdf", "csv")}
    assert names == tables | figures | {"benchmark.csv", "benchmark.json", "index.html"}
    content = json.loads((measured / "benchmark.json").read_text())
    facts = [entry["extra_info"] for entry in content["benchmarks"]]
    assert {f["who"] for f in facts if f["kind"] == "rounds"} == set(rounds.WHO)
    for f, entry in zip(facts, content["benchmarks"], strict=True):
        assert f["updates_per_second"] == pytest.approx(f["rows"] / entry["stats"]["median"])
        if f["kind"] in ("graph", "baseline"):
            continue
        if f["kind"] == "module":
            assert f["over_best"] > 0
            assert f["model"] not in rounds.MODULES or f["over_loop"] > 0
            continue
        assert f["operations"] > 0
        assert f["times_floor"] > 0
        beside_ours = f["kind"] != "model" and f["who"] not in ("compiled", "fleet")
        assert ("times_ours" in f) == beside_ours


def test_samples_of_the_kernels_are_refused(tmp_path: Path, bench: Callable[..., Any]) -> None:
    path = next((ROOT / "results" / "kernels").glob("*/benchmark.json"))
    done = bench("rounds", "--json", path, "--out", tmp_path)
    assert done.code == 2
    assert "benchmarks of other files than test_rounds.py" in done.err


def case(**facts: Any) -> dict[str, Any]:
    shared = {"model": "mlp", "method": "dsgd", "nodes": 16, "kind": "rounds"}
    rates = {"matmul_gflop_per_s": 100.0, "copy_gb_per_s": 50.0, "floor_updates_per_second": 9e5}
    return {
        "extra_info": shared | rates | {"times_floor": 3.0, "times_floor_range": [2, 4]} | facts
    }


def test_tables_have_the_numbers_of_the_samples(tmp_path: Path, bench: Callable[..., Any]) -> None:
    loop = {"times_ours": 123.45, "times_ours_range": [120.0, 130.0]}
    vmap = {"times_ours": 7.0, "times_ours_range": [4.0, 9.0]}  # more than half apart
    few = {"method": "teleportation", "times_dsgd": 1.25, "times_dsgd_range": [1.2, 1.3]}
    products = {"times_products": 0.9, "times_products_range": [0.8, 1.0]}
    fleet = {"kind": "fleet", "model": "lenet", "who": "fleet", "updates_per_second": 2e3}
    alone = fleet | {"who": "one by one", "times_ours": 1.5, "times_ours_range": [1.4, 1.6]}
    tracking = {"kind": "algorithm", "method": "Gradient tracking", "tensors": 2, "local_steps": 1}
    tracking |= {"times_dsgd": 1.5, "times_dsgd_range": [1.4, 1.6]}
    faster = {"over_loop": 4.0, "over_loop_range": [3.9, 4.1]}
    content = {
        "machine_info": {"cpu": {"brand_raw": "A Processor"}, "threads": 2, "torch": "2.13.0"},
        "benchmarks": [
            case(who="compiled", updates_per_second=3e5, **products),
            case(who="loop", updates_per_second=2430.0, **loop),
            case(who="vmap", updates_per_second=43000.0, **vmap),
            case(who="compiled", updates_per_second=2.4e5, **few),
            case(**fleet),
            case(**alone),
            case(kind="module", model="gru", who="default", updates_per_second=700.0, **faster),
            case(who="compiled", updates_per_second=2e5, **tracking),
            case(kind="model", model="vgg11", who="tf32", updates_per_second=9e3, difference=2e-3),
        ],
    }
    (tmp_path / "x.json").write_text(json.dumps(content))
    done = bench("rounds", "--json", tmp_path / "x.json", "--out", tmp_path)
    assert done.code == 0, done.err
    place = tmp_path / "rounds" / "a-processor-2-threads" / "tables"

    def cells(name: str) -> list[list[str]]:
        return rows_of((place / f"{name}.md").read_text())[2:]

    mlp = ["MLP 64-64-10", "16"]
    speeds = ["300,000", "", "43,000", "2,430", "123.5", "~7.0", ""]
    assert cells("updates") == [
        [*mlp, "D-SGD", *speeds, "~3.0", "0.9"],
        [*mlp, "TELEPORTATION, k = 8", "240,000", *[""] * 6, "~3.0", ""],
    ]
    assert cells("few-tokens") == [[*mlp, "1.25"]]
    assert [row[1:] for row in cells("fleets")] == [
        ["fleet", "2,000", ""],
        ["one by one", "2,000", "1.5"],
    ]
    assert cells("modules") == [["GRU", "16", "default", "torch", "700", "4.0", ""]]
    assert cells("models") == [["vgg11", "tf32", "9,000", "~3.0", "0.002"]]
    assert cells("algorithms") == [["MLP 64-64-10", "Gradient tracking", "2", "1", "1.50", "0.75"]]
