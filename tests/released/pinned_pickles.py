"""The objects that users pickle, as with `torch.save` beside a model, or in a notebook's cache."""

from __future__ import annotations

import contextlib
import dataclasses
import lzma
import pickle
from pathlib import Path
from typing import Any

from pinned_benchmark import places, rank, rank_on_own_task, rank_per_seed, standings
from pinned_results import (
    BASE,
    CLOCKS,
    LIMITED_NETWORKS,
    STRAGGLING,
    STREAMING,
    Values,
    by_position,
    numbers_of,
)
from pinned_tables import cells

import teleport_bench as tb

FILE = "objects.pickle.xz"
BUDGET_FILE = "budgets.pickle.xz"
CLIMB_FILE = "climbs.pickle.xz"
PER_SEED_FILE = "per-seed.pickle.xz"
LABELS_FILE = "labels.pickle.xz"


def public_objects(release: Path) -> dict[str, Any]:
    """Make an object of each public class that has state; results come from a release's folder."""
    spec = tb.RunSpec(
        algorithm="teleportation",
        active=3,
        nodes=6,
        lr=0.05,
        rounds=12,
        problem={"name": "quadratic", "dim": 4},
        away={"share": 0.2, "spell": 3},
        stop={"metric": "objective_gap", "value": 1e-9},
    )
    with contextlib.chdir(release):  # so that the pickles have no absolute path
        results, used_results = tb.load_results("short"), tb.load_results("short")
    return {
        "spec": spec,
        "run": spec.resolve(),
        "record": tb.run(spec, "cpu", keep="mean"),
        "network": tb.Network(),
        "costs": tb.simulate(spec, tb.Network()),
        "suite": results.suite,
        "results": results,
        "used results": used_results,
        "table": used_results.table("gap"),
        "topology": tb.topology("base", 6),
        "random topology": tb.topology("random_regular", 6),
        "compressor": tb.COMPRESSORS.build(tb.COMPRESSORS.resolve("qsgd")),
    }


def budget_objects() -> dict[str, Any]:
    """Make objects with budgets, unequal machines and a user's methods, from the folder `made`."""
    network = tb.Network(**STRAGGLING)
    spec = tb.with_budget(tb.RunSpec(**BASE | {"algorithm": "swift"}), network, "1 s")
    return {
        "spec": spec,
        "record": tb.run(tb.RunSpec(**BASE | {"algorithm": "own_silent"}), "cpu", keep="mean"),
        "network": network,
        "costs": tb.simulate(spec, network),
        "range": tb.Range(0.1, 1, log=True),
        "results": tb.load_results("made/budgets"),
        "ranking": rank(Path("made/ranking")),
    }


def climb_objects() -> dict[str, Any]:
    """Make objects with links, a climb and a user's task, from the folder `made`."""
    ranking = rank_on_own_task(Path("made/own-ranking"))
    return {
        "spec": tb.RunSpec(**BASE | STREAMING | {"nodes": 4, "accumulate": 2}),
        "network": tb.Network(**CLOCKS["file of links"]),
        "range": tb.Range(0.999, 0.9999, off=0.999),
        "suite": tb.Suite.load("short_trials.toml"),
        "ranking": dataclasses.replace(ranking),  # without its figures, which take 150 kB
    }


def per_seed_objects() -> dict[str, Any]:
    """Make objects with two limits, searches by seed and differences, from the folder `made`."""
    spec = tb.RunSpec(**BASE | {"algorithm": "own_silent"})
    network = tb.Network(**LIMITED_NETWORKS["phones"])
    return {
        "spec": tb.with_budget(spec, network, "3 s or 40 gradients"),
        "results": tb.load_results("made/per_seed"),
        "table": tb.load_results("made/blocks").table("ratio"),
        "ranking": dataclasses.replace(rank_per_seed(Path("made/per-seed-ranking"))),
    }


def label_objects() -> dict[str, Any]:
    """Make objects with `active = "all"`, rounds as a limit and labels, from the folder `made`."""
    spec = tb.RunSpec(**BASE | {"algorithm": "teleportation", "active": "all"})
    network = tb.Network(**LIMITED_NETWORKS["phones"])
    results = tb.load_results("made/labels")
    return {
        "spec": tb.with_budget(spec, network, "30 s or 7 rounds"),
        "results": results,
        "table": results.table("gap"),
    }


def store_pickles(path: Path, objects: dict[str, Any]) -> None:
    """Pickle each object by itself, so that one that cannot be loaded does not hide the others."""
    pickles = {name: pickle.dumps(value) for name, value in objects.items()}
    path.write_bytes(lzma.compress(pickle.dumps(pickles)))


def stored_pickles(release: Path, file: str = FILE) -> dict[str, bytes]:
    """Return the pickle of each object."""
    pickles: dict[str, bytes] = pickle.loads(lzma.decompress((release / file).read_bytes()))
    return pickles


def budget_pickles(release: Path) -> Values:
    """Use each of the pickled `budget_objects`."""
    pickles = stored_pickles(release, BUDGET_FILE).values()
    spec, record, network, costs, interval, results, ranking = map(pickle.loads, pickles)
    return {
        "spec": tb.run(spec, "cpu").final("objective_gap"),
        "record": numbers_of(record.state_dict()) | {"time": tb.simulate(record, network).time[-1]},
        "costs": costs.idle_share[-1],
        "range": interval.at(0.5),
        "results": by_position(results.table("gap").to_frame()["time_mean"].tolist()),
        "ranking": standings(ranking)["own_damped"] | {"files": "index.html" in ranking.files()},
    }


def climb_pickles(release: Path) -> Values:
    """Use each of the pickled `climb_objects`."""
    pickles = stored_pickles(release, CLIMB_FILE).values()
    spec, network, interval, suite, ranking = map(pickle.loads, pickles)
    return {
        "spec": tb.run(spec, "cpu").final("objective_gap"),
        "network": tb.simulate(spec, network).time[-1],
        "range": {"at": interval.at(0.3), "off": interval.off},
        "suite": {run.spec.id: True for run in suite.tuning},
        "ranking": places(ranking),
    }


def per_seed_pickles(release: Path) -> Values:
    """Use each of the pickled `per_seed_objects`."""
    pickles = stored_pickles(release, PER_SEED_FILE).values()
    spec, results, table, ranking = map(pickle.loads, pickles)
    return {
        "spec": tb.run(spec, "cpu").final("objective_gap"),
        "results": results.runs["objective_gap"].to_dict() | {"trials": len(results.tuning)},
        "table": cells(table.to_frame()),
        "ranking": places(ranking),
    }


def label_pickles(release: Path) -> Values:
    """Use each of the pickled `label_objects`."""
    spec, results, table = map(pickle.loads, stored_pickles(release, LABELS_FILE).values())
    return {
        "spec": tb.run(spec, "cpu").final("objective_gap"),
        "results": results.runs["objective_gap"].to_dict() | {"trials": len(results.tuning)},
        "table": cells(table.to_frame()) | {"float": "\\caption" in table.latex_float()},
    }
