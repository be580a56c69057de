"""Paths, the command line in process, and readers that several uses share."""

import contextlib
import csv
import io
import re
from pathlib import Path

import teleport_bench as tb
from teleport_bench.cli import main

FOLDER = Path(__file__).resolve().parents[1]
STORED = FOLDER / "stored"
ROOT = FOLDER.parents[1]


def call(*words):
    with contextlib.redirect_stdout(text := io.StringIO()), contextlib.redirect_stderr(text):
        return main([str(word) for word in words]), text.getvalue()


def command(*words, code=0, new=None):
    returned, text = call(*words)
    made = re.findall(r"(\d+) of them (?:new|now)", text)
    if returned != code or (new is not None and made != [str(new)]):
        raise RuntimeError(f"{words[0]}: exit {returned}, new runs {made}: {text[-200:]!r}")
    return text


def as_pinned(column, cell):
    """Round the megabytes of a table as the releases did. Its CSV file now has all digits."""
    is_rounded = column == "megabytes_per_node" and isinstance(cell, float)
    return round(cell, 2) if is_rounded else cell


def content(folder, results=None):
    """Final values by run id, every cell of the tables, the verdicts, and the names of files."""
    results = tb.load_results(folder) if results is None else results
    files = (p for p in folder.rglob("[!.]*.*") if p.suffix != ".html")
    found = {"files": {p.relative_to(folder).as_posix(): True for p in files}}
    for frame in (results.runs, results.tuning):
        found |= frame["objective_gap"].to_dict() if len(frame) else {}
    with (folder / "tables" / "gap.csv").open(encoding="utf-8", newline="") as file:
        for i, row in enumerate(csv.DictReader(file)):
            cells = ((k, float(v) if re.match(r"-?\d", v) else v) for k, v in row.items())
            found[f"gap.csv, row {i}"] = {key: as_pinned(key, cell) for key, cell in cells}
    if (claims := folder / "claims.json").exists():
        found["verdicts"] = " ".join(re.findall(r'"verdict": "(\w+)"', claims.read_text("utf-8")))
    return found


def files_in(folder):
    return {path.relative_to(folder).as_posix(): True for path in Path(folder).rglob("[!.]*.*")}


def numbers(state):
    return {
        name: dict(enumerate(tensor.ravel().tolist())) | {"dtype": str(tensor.dtype)}
        for name, tensor in state.items()
    }
