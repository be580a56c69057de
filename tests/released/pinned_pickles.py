"""The objects that users pickle, as with `torch.save` beside a model, or in a notebook's cache."""

from __future__ import annotations

import contextlib
import lzma
import pickle
from pathlib import Path
from typing import Any

import teleport_bench as tb

FILE = "objects.pickle.xz"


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


def store_pickles(release: Path) -> None:
    """Pickle each object by itself, so that one that cannot be loaded does not hide the others."""
    pickles = {name: pickle.dumps(value) for name, value in public_objects(release).items()}
    (release / FILE).write_bytes(lzma.compress(pickle.dumps(pickles)))


def stored_pickles(release: Path) -> dict[str, bytes]:
    """Return the pickle of each object."""
    pickles: dict[str, bytes] = pickle.loads(lzma.decompress((release / FILE).read_bytes()))
    return pickles
