"""Results of short runs, and of using what a release stored, as values that JSON can hold.

The functions that run commands write into the working directory.
"""

from __future__ import annotations

import contextlib
import csv
import io
import json
import pickle
import re
import shutil
from pathlib import Path
from typing import Any

import torch

import teleport_bench as tb
import teleport_kernels as tk
from teleport_bench.cli import WAITING, main

STORED = Path(__file__).resolve().with_name("stored")
"""What the release wrote: the finished suite SHORT, the interrupted suite LONG, saved matrices."""
EXPECTED = STORED / "expected.jsonl"
"""The promise of each public name, and under "values" what the functions below returned."""

SHORT = """title = "Kept"
run = { rounds = 10, problem = { name = "quadratic", dim = 4 } }
grid = { nodes = [6], seed = [0, 1, 2, 3, 4] }
tune = { lr = [0.1, 0.3], seeds = [100, 101, 102, 103, 104], metric = "objective_gap" }
table = [{ name = "gap", values = ["objective_gap", "time"], pivot = "nodes" }]
method = [
  { algorithm = "dsgd" },
  { algorithm = "teleportation", active = "search" },
  { label = "lossy", algorithm = "dsgd", message_loss = 0.2, topology = "random_regular" },
  { label = "QSGD", algorithm = { name = "choco_sgd", compressor = "qsgd" } },
]
[[claim]]
name = "loss"
text = "Lost messages hurt."
source = "assumed"
metric = "objective_gap"
better = "D-SGD"
than = "lossy"
"""
LONG = """title = "Half"
run = { nodes = 6, lr = 0.02, problem = { name = "quadratic", dim = 4 } }
grid = { seed = [0, 1] }
table = [{ name = "gap", values = ["objective_gap"] }]
method = [
  { algorithm = "dsgd", rounds = 10 },
  { algorithm = "teleportation", active = 3, momentum = 0.5, rounds = 3000 },
]
"""


Values = dict[str, Any]

BASE = {
    "algorithm": "dsgd",
    "nodes": 6,
    "lr": 0.05,
    "rounds": 12,
    "problem": {"name": "quadratic", "dim": 6},
}
DIGITS = {"name": "classification", "model": "logistic", "data": "digits", "batch_size": 4}
MLP = {"name": "mlp", "hidden": [8]}
TOKENS = {"algorithm": "teleportation", "active": 3}
SOMETIMES = {"share": 0.2, "spell": 3}
WITH_DEFAULTS = (
    *("ad_psgd", "allreduce", "choco_sgd", "d2", "dcd", "deep_squeeze", "diloco", "dsgd"),
    *("epidemic", "exact_diffusion", "gossip_pga", "gradient_tracking", "local_sgd", "noloco"),
    "slowmo",
)
RUNS: dict[str, Values] = {name: {"algorithm": name} for name in WITH_DEFAULTS} | {
    "decentlam": {"algorithm": "decentlam", "momentum": 0.5, "topology": "torus"},
    "qg_dsgdm": {"algorithm": "qg_dsgdm", "momentum": 0.9, "topology": "base"},
    "fedavg": {"algorithm": "fedavg", "active": 3, "schedule": "cosine"},
    "relaysgd": {"algorithm": "relaysgd", "topology": "tree"},
    "sgp": {"algorithm": "sgp", "topology": "random_digraph", "seed": 2},
    "teleportation": TOKENS | {"momentum": 0.9, "nesterov": True, "weight_decay": 0.01},
    "ahead": TOKENS | {"algorithm": "teleportation_ahead", "topology": "equi_dyn"},
    "compressed": TOKENS | {"algorithm": "teleportation_compressed"},
    "qsgd": {"algorithm": {"name": "choco_sgd", "compressor": "qsgd"}, "topology": "star"},
    "adamw": TOKENS | {"optimizer": "adamw", "away": SOMETIMES},
    "faults": {"message_loss": 0.2, "noise": 0.01, "bursts": SOMETIMES},
    "liars": {"topology": "complete", "mixing": "median", "byzantine": {"share": 0.2}},
    "own graph": {"nodes": 4, "topology": {"name": "graph", "edges": [[0, 1], [1, 2], [1, 3]]}},
    "stop": {"stop": {"metric": "objective_gap", "value": 1.5, "window": 2, "every": 1}},
    "diverges": {"lr": 1e6},
    "dirichlet": TOKENS | {"problem": DIGITS | {"partition": {"name": "dirichlet", "alpha": 0.3}}},
    "by_size": {"problem": DIGITS | {"model": MLP, "partition": {"name": "by_size", "alpha": 1}}},
    "supervised": {"problem": DIGITS | {"name": "supervised", "model": MLP}},
}
"""The settings in which each run differs from BASE."""


def write_suites() -> None:
    """Write short.toml and long.toml."""
    Path("short.toml").write_text(SHORT)
    Path("long.toml").write_text(LONG)


def command(*words: object, code: int = 0) -> str:
    """Run a command that must end with this exit code, and return all that it prints."""
    output = io.StringIO()
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
        ended_with = main([str(word) for word in words])
    assert ended_with == code, output.getvalue()
    return output.getvalue()


def final_values(name: str) -> Values:
    """Make one of the RUNS, and return its id, its status and the ends of its curves."""
    record = tb.run(tb.RunSpec(**BASE | RUNS[name]), device="cpu")
    ends = {metric: curve[-1] for metric, curve in record.curves.items() if metric != "seconds"}
    return {"id": record.id, "status": record.status, "reached_at": record.reached_at} | ends


def content_of(folder: Path) -> Values:
    """Return the names of a folder's files, its gaps by run id, its table, and its verdicts."""
    results = tb.load_results(folder)
    paths = (path for path in folder.rglob("[!.]*.*") if path.suffix != ".html")
    content: Values = {"files": {path.relative_to(folder).as_posix(): True for path in paths}}
    for frame in (results.runs, results.tuning):
        if len(frame):
            content |= frame["objective_gap"].to_dict()
    with (folder / "tables" / "gap.csv").open(encoding="utf-8", newline="") as file:
        for number, row in enumerate(csv.DictReader(file)):
            cells = {key: float(x) if re.match(r"-?\d", x) else x for key, x in row.items()}
            content[f"gap.csv, row {number}"] = cells
    if (path := folder / "claims.json").exists():
        claims = json.loads(path.read_text("utf-8"))["claims"]
        content["verdicts"] = " ".join(claim["verdict"] for claim in claims)
    return content


def finished() -> Values:
    """Use the finished folder with every command; none may have to make a run."""
    folder = shutil.copytree(STORED / "short", Path("out/short"))
    as_stored = content_of(folder)
    command("status", folder)
    command("compare", folder, folder)
    command("merge", "all/short", folder)
    command("report", "short.toml", "--out", "out")
    command("export", "short.toml", "--out", "out")
    assert " 0 of them new" in command("run", "short.toml", "--out", "out", "--device", "cpu")
    merged = content_of(Path("all/short"))
    return {"as stored": as_stored, "reported again": content_of(folder), "merged": merged}


def half_finished() -> Values:
    """Finish the interrupted folder. Its checkpoint is only used by the code that wrote it."""
    folder = shutil.copytree(STORED / "long", Path("out/long"))
    command("status", folder, code=WAITING)
    assert " 2 of them new" in command("run", "long.toml", "--out", "out", "--device", "cpu")
    return content_of(folder)


def mixings() -> Values:
    """Mix with a matrix that was saved in each of three ways."""
    saved = torch.load(STORED / "mixing.pt", weights_only=True)
    matrices = {
        "torch.load": saved["whole"],
        "parts": tk.Mixing.from_tensors(saved["parts"]),
        "pickle": pickle.loads((STORED / "mixing.pickle").read_bytes()),
    }
    x = torch.arange(18.0).reshape(6, 3)
    mixed = {way: tk.sgd_mix(tk.gossip_mix(x, w), x, w, lr=0.1) for way, w in matrices.items()}
    return {
        way: {str(i): value for i, value in enumerate(rows.ravel().tolist())}
        for way, rows in mixed.items()
    }


USES = (finished, half_finished, mixings)
