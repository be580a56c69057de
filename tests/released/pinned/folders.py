"""Stored folders of results, which are opened, reported, merged and resumed."""

import gzip
import json
import lzma
import os
import re
import shutil
import tomllib
from pathlib import Path
from unittest import mock

import pandas as pd

import teleport_bench as tb
from pinned.common import STORED, as_pinned, call, command, content, files_in, numbers
from pinned.runs import (
    BASE,
)


def finished(kept, name="short"):
    folder, merged = shutil.copytree(kept / name, Path("out", name)), Path("all", name)
    found = {"as stored": content(folder)}
    for words in (("status", folder), ("compare", folder, folder), ("merge", merged, folder)):
        command(*words)
    for word in ("report", "export"):
        command(word, f"{name}.toml", "--out", "out")
    command("run", f"{name}.toml", "--out", "out", "--device", "cpu", "--accept-outdated", new=0)
    return found | {"reported again": content(folder), "merged": content(merged)}


def half_finished(kept):
    folder = shutil.copytree(kept / "long", Path("out/long"))
    command("status", folder, code=3)
    text = command("run", "long.toml", "--out", "out", "--device", "cpu", new=2)
    if "start again" in text:  # allowed if it is said: a checkpoint belongs to one code and machine
        print("note: the checkpoint was not used, and `run` said so")
    is_lost = "start again" in text and not any(folder.glob("checkpoints/**/*.pt"))
    return content(folder) | {"the checkpoint is used or kept": not is_lost}  # since 588b8d65


def convex_folder(kept):
    """A folder with LIBSVM data, epochs, tuned settings, latencies and models."""
    with mock.patch.dict(os.environ, TELEPORT_BENCH_DATA="nowhere"):  # it opens without the data
        Path("ping.csv").rename("away.csv")
        try:
            alone = tb.load_results(kept / "convex").table("gap").to_frame()["time_mean"].tolist()
        finally:
            Path("away.csv").rename("ping.csv")
    found = finished(kept, "convex") | {"time, without the files": dict(enumerate(alone))}
    models = sorted(Path("all/convex/models").glob("*.pt"))
    return found | {path.name: numbers(tb.load_state_dict(path)) for path in models}


def budgets_folder(kept):
    """A folder with a search, budgets, unequal machines, a map, and methods of one's own."""
    return finished(kept, "budgets")


def choices(runs):
    """The settings of each method's reported runs."""
    tuned = [
        "lr",
        "momentum",
        "accumulate",
        "active",
        "topology",
        "algorithm.lazy",
        "algorithm.outer_lr",
    ]
    first = runs.sort_values("seed").groupby("method").head(1).set_index("method")
    first["topology"] = first["topology"].str.split().str[0]  # without the list of edges
    return {name: dict(row.reindex(tuned).dropna().map(str)) for name, row in first.iterrows()}


def climb_folder(kept):
    """A finished climb on a file of links, and one of which only the first trials were made."""
    folder = shutil.copytree(kept / "climb", Path("out/climb"))
    found = {"as stored": content(folder)}
    command("run", "climb.toml", "--out", "out", "--device", "cpu", new=0)
    shutil.copytree(kept / "begun/climb", Path("begun/climb"))
    command("status", "begun/climb", code=3)
    begun = tb.load_results("begun/climb").tuning["objective_gap"].dropna().to_dict()
    results = tb.run_suite("climb.toml", "begun", device="cpu", progress=False)
    resumed = content(Path("begun/climb"), results)
    return found | {"begun": begun, "resumed": resumed, "chosen": choices(results.runs)}


def measured_files(kept):
    """`run` reads what `measure` wrote, and `launch --method` takes the tuned step size from it."""
    shutil.copytree(kept / "measured", ".", dirs_exist_ok=True)
    suite = Path("ours-measured.toml")  # the upgrade step of a default
    suite.write_text(suite.read_text("utf-8").replace("dim = 4", "dim = 4, draw_optimum = false"))
    command("run", "ours-measured.toml", "--device", "cpu")
    command("launch", "ours-measured.toml", "--method", "D-SGD", "--processes", 2)
    real = tb.load_results("results/ours-measured-real").runs["objective_gap"].to_dict()
    return content(Path("results/ours-measured")) | {"launched": real}


def launch_checkpoint(kept):
    """An interrupted `launch` ends as if it had not been."""
    shutil.copytree(kept / "real", Path("out/real"))
    if "start again" in command("launch", "real.toml", "--out", "out", "--processes", 2):
        print("note: the checkpoint of real nodes was not used, and `launch` said so")
    return content(Path("out/real"))


def per_seed_folder(kept):
    """A search with `choices` in its suite.json needs no run, and a begun one ends like it."""
    folder = shutil.copytree(kept / "per_seed", Path("out/per_seed"))
    found = {"as stored": content(folder)}
    command("run", "per_seed.toml", "--out", "out", "--device", "cpu", new=0)
    command("report", "per_seed.toml", "--out", "out", "--check")
    shutil.copytree(kept / "begun", Path("begun"))
    command("status", "begun/per_seed", code=3)
    results = tb.run_suite("per_seed.toml", "begun", device="cpu", progress=False)
    chosen = results.runs[["seed", "lr", "active", "accumulate", "rounds"]].to_dict("index")
    return found | {"resumed": content(Path("begun/per_seed"), results), "chosen": chosen}


def cells(frame):
    """The numbers of a table, by their settings and column. The order of both is free."""
    names = [key for key in ("nodes", "topology", "topology.name", "method") if key in frame]
    rows = frame.set_index(names).iterrows()
    return {str(name): row.dropna().to_dict() for name, row in rows}


def blocks_folder(kept):
    """Tables with lists as `rows` and `pivot`, and `difference`: stored, and anew from a dict."""
    source = tomllib.loads(Path("blocks.toml").read_text("utf-8")) | {"name": "blocks"}
    stored = tb.load_results(kept / "blocks")
    tb.run_suite(source, "anew", device="cpu", progress=False)
    found = {"figure": Path("anew/blocks/figures/curves.svg").is_file()}
    for name in (table["name"] for table in source["table"]):
        found[f"stored {name}"] = cells(stored.table(name).to_frame())
        found[f"{name}.csv"] = cells(pd.read_csv(f"anew/blocks/tables/{name}.csv"))
    return found | {
        "algorithm.name": "algorithm.name" in tb.to_frame([tb.run(tb.RunSpec(**BASE), "cpu")])
    }


def labelled_cells(frame):
    """Each cell that is not empty, by the settings and the method of its row."""
    names = [key for key in ("problem.data", "rounds", "method") if key in frame]
    return {str(name): row.dropna().to_dict() for name, row in frame.set_index(names).iterrows()}


def labels_folder(kept):
    """`active = "all"`, a data set's label, rounds as a limit, and a difference of three
    methods."""
    folder = shutil.copytree(kept / "labels", Path("out/labels"))
    stored = tb.load_results(folder)
    found = {"runs": stored.runs[["objective_gap", "rounds", "active", "limit"]].to_dict("index")}
    found["stored"] = labelled_cells(stored.table("gap").to_frame())
    command("report", folder, "--to", "paper")  # a folder in place of the suite's file
    command("run", "labels.toml", "--out", "out", "--device", "cpu", new=0)
    floats = (folder / "tables/gap.float.tex").read_text("utf-8")
    found["labels of floats"] = dict.fromkeys(re.findall(r"\\label\{(.+?)\}", floats), True)
    found["the label is shown"] = "Tiny, 24 samples" in (folder / "tables/gap.md").read_text(
        "utf-8"
    )
    found["gap.csv"] = labelled_cells(pd.read_csv(folder / "tables/gap.csv"))
    return found | {"files": files_in(folder), "exported": files_in("paper")}


def numbers_in(frame):
    """The sorted numbers of each column of a table. The names and the order of its rows are
    free."""
    columns = frame.select_dtypes("number").items()
    numbers = {name: [as_pinned(name, float(v)) for v in each.dropna()] for name, each in columns}
    return {name: dict(enumerate(sorted(numbers[name]))) for name in numbers}


def of_pairs(results):
    """No run may be added here, since `exclude` and the one run of all-reduce SGD decide that."""
    runs = results.runs[["objective_gap", "bytes_total", "lr"]].to_dict("index")
    tables = {name: numbers_in(results.table(name).to_frame()) for name in ("gap", "all")}
    return tables | {"runs": runs, "counts": f"{len(runs)} runs, {len(results.tuning)} trials"}


def origin_of(record):
    made = record.made
    return {
        "instructions": made.environment["instructions"],
        "build": made.code["build"],
        "ignored": made.ignored,
    }


def pairs_folder(kept):
    """`exclude`, all-reduce SGD beside several graphs, a list of pairs, and `bytes_total`."""
    folder = shutil.copytree(kept / "pairs", Path("out/pairs"))
    results = tb.load_results(folder)
    found = {"stored": of_pairs(results), "made": origin_of(results.records[min(results.records)])}
    command("run", "pairs.toml", "--out", "out", "--device", "cpu", "--style", "width=6", new=0)
    return found | {"gap.csv": numbers_in(pd.read_csv(folder / "tables/gap.csv"))}


def tie_in(folder):
    results = tb.load_results(folder)
    rates = {results.records[run].spec["lr"] for run in results.runs.index}
    return {
        "lr": sorted(rates),
        "tolerance": repr(results.suite.plan.rules.tie_tolerance or None),
    }


def ties_folders(kept):
    """Two stored scores differ by rounding. A folder without `tie_tolerance` keeps the larger
    learning rate until `--update`."""
    found = {}
    for name, updates in (("ties", 0), ("exact/ties", 2)):
        folder = shutil.copytree(kept / name, Path("out", name))
        for step, flags, new in (("run", (), 0), ("update", ("--update",), updates)):
            command("run", "ties.toml", "--out", folder.parent, "--device", "cpu", *flags, new=new)
            found[f"{name}, {step}"] = tie_in(folder)
    return found


def checks(kept):
    """The exit codes of `run --check`, which writes nothing."""

    def check_with(name, change):
        folder = shutil.copytree(kept / "pairs", Path(name, "pairs"))
        path = folder / "records.jsonl.xz"
        if change:
            records = [*map(json.loads, lzma.decompress(path.read_bytes()).splitlines())]
            path.write_bytes(
                lzma.compress("".join(f"{json.dumps(change(r))}\n" for r in records).encode())
            )
        before = {path: path.read_bytes() for path in folder.rglob("*.*")}
        code, _ = call(
            "run", "pairs.toml", "--out", name, "--device", "cpu", "--check", "--seconds", 20
        )
        return {
            "exit": code,
            "writes": before != {path: path.read_bytes() for path in folder.rglob("*.*")},
        }

    def other_curves(record):  # without a digest, as in the first releases: only training tells
        record.pop("digest")
        record["curves"]["objective_gap"] = [2 * gap for gap in record["curves"]["objective_gap"]]
        return record

    changes = {
        "same": None,
        "checksum": lambda record: record | {"digest": "0" * 64},
        "curves": other_curves,
    }
    found = {name: check_with(name, change) for name, change in changes.items()}
    return found | {"no results": call("run", "pairs.toml", "--out", "nowhere", "--check")[0]}


def menu_folder(kept):
    """A stored simulated-costs.json has the costs that `report --check` simulates again."""
    folder = shutil.copytree(kept / "menu", Path("out/menu"))
    command("report", "menu.toml", "--out", "out")
    command("report", "menu.toml", "--out", "out", "--check")
    (costs,) = json.loads((folder / "simulated-costs.json").read_bytes()).values()
    return {name: float(curve[-1]) for name, curve in costs.items()}


def former_folders(kept):
    """A folder of a suite by its former name, and one with the keys `storage` and `loss`."""
    shutil.copytree(kept / "former", "out")
    command("report", "all", "--out", "out")
    command("report", "paper/best_k", "--scale", "small", "--out", "out")
    runs = {
        name: tb.load_results(Path("out", name)).runs for name in ("keys", "paper/best_k-small")
    }
    return {name: frame["objective_gap"].to_dict() for name, frame in runs.items()}


def ids_in(folder):
    """The ids of all records in a folder, read without the package."""
    ids = {json.loads(path.read_bytes())["id"] for path in folder.glob("runs/*.json")}
    for name, opened in (("records.jsonl.xz", lzma.open), ("runs/packed.jsonl.gz", gzip.open)):
        if (folder / name).is_file():
            with opened(folder / name) as lines:
                ids |= {json.loads(line)["id"] for line in lines}
    return ids


def early_folder(kept):
    """No cell of its report is missing, `merge` keeps every record, and `run` needs no run."""
    folder = shutil.copytree(kept, Path("out", kept.name))
    suite = STORED / "early" / "suites" / f"{kept.name}.toml"
    missing = re.findall(r"(?m).*missing(?: {2,}.*)?$", command("report", suite, "--out", "out"))
    command("export", suite, "--out", "out")
    for words in (("status", folder), ("compare", folder, folder), ("merge", "merged", folder)):
        command(*words)
    command("run", suite, "--out", "out", "--device", "cpu", "--accept-outdated", new=0)
    return {"missing": missing, "merged": dict.fromkeys(sorted(ids_in(Path("merged"))), True)}
