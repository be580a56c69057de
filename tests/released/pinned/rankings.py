"""The tasks, the scores of their baselines, and stored rankings."""

import hashlib
import json
import shutil
import statistics
import tomllib
from pathlib import Path

import teleport_bench as tb
from pinned.common import ROOT, command

CONTESTANTS = ("own_lazy", "diloco:outer_lr=1,momentum=0")


def names_of(version):
    return [path.stem for path in sorted(ROOT.glob(f"suites/leaderboard/*-v{version}.toml"))]


def tasks(version=1):
    """A version of a task never changes, and keeps its name."""
    listed, found = command("list", "tasks"), {}
    for name in names_of(version):
        source = tomllib.loads((ROOT / f"suites/leaderboard/{name}.toml").read_text("utf-8"))
        fixed = {key: source[key] for key in ("network", "run", "grid", "tune")}
        present = [sorted(table) for table in fixed.values()]  # here an addition is a change too
        found[name] = fixed | {"listed": name in listed, "keys": present}
    return found


def tasks_v2():
    return tasks(2)


def tasks_v3():
    return tasks(3)


def shipped():
    package = Path(tb.__file__).parent
    in_checkout = package.parent / "results/leaderboard/baselines.json"
    file = next(package.rglob("baselines.json"), in_checkout)
    return json.loads(file.read_text("utf-8"))["entries"]


def shipped_scores(version=2):
    """The baselines with which `rank` compares, and from which climbs start."""
    found = {name: {} for name in names_of(version)}
    for entry in shipped():
        if entry["task"] in found:
            scores = [score for score in entry["scores"] if score is not None]
            score = float(f"{statistics.fmean(scores):.6g}") if scores else None
            settings = entry["settings"]
            if by_seed := entry.get("choices"):
                # The Muon baseline now writes out the default that it had.
                text = json.dumps(by_seed, sort_keys=True)
                text = text.replace(' "optimizer.hidden_only": false,', "")
                settings = {"choices": hashlib.sha256(text.encode()).hexdigest()[:8]}
            found[entry["task"]][entry["label"]] = {"score": score} | settings
    return found


def shipped_scores_v3():
    return shipped_scores(3)


def repeated_baselines():
    """With its shipped settings, a baseline reaches its shipped score on the first seed."""
    found = {}
    for entry in shipped():
        task, method = entry["task"], entry["method"]
        if task in ("quadratic-v3", "logistic_ring-v3") and method in ("dsgd", "teleportation"):
            source = tomllib.loads((ROOT / f"suites/leaderboard/{task}.toml").read_text("utf-8"))
            source = {key: source[key] for key in ("title", "network", "run")}
            source["grid"] = {key: [value] for key, value in entry["settings"].items()}
            (one,) = tb.Suite.from_source(
                "one", source | {"method": [{"algorithm": method}]}
            ).planned()
            ratio = tb.run(one.spec, "cpu").final("objective_gap") / entry["scores"][0]
            found[f"{task}, {entry['label']}"] = round(ratio, 2)
    return found


def ranking_folder(kept):
    """A ranking on a task that no longer exists keeps its tables, and its records open."""
    folder = shutil.copytree(kept / "ranking", Path("ranking"))
    before = {path: path.read_bytes() for path in folder.rglob("*.*")}
    command("rank", "quadratic", "--method", "own_damped", "--device", "cpu", code=2)
    is_kept = all(path.read_bytes() == was for path, was in before.items())
    results = tb.load_results(folder / "methods/own_damped/leaderboard/quadratic-v1")
    return {"records are kept": is_kept, "runs": len(results.records)}


def rank_own(folder):
    return tb.rank(CONTESTANTS, "my-task.toml", folder, device="cpu", progress=False)


def places(ranking):
    frame = ranking.to_frame().set_index("label")
    ranks = frame[["rank", "best_rank", "worst_rank"]].fillna(0)  # a reference has none
    entries = frame[["score", "settings", "rounds", "is_baseline"]].join(ranks)
    names = dict.fromkeys([*frame, *ranking.tables, *(f"curves {k}" for k in ranking.curves)], True)
    return entries.to_dict("index") | {"columns and tables": names}


def own_task_folder(kept):
    """The stored ranking on one's own task needs no run, and a new one gives the same."""
    folder = shutil.copytree(kept / "ranking", Path("ranking"))
    before = {path: path.read_bytes() for path in folder.rglob("records.*")}
    found = {"stored": places(rank_own(folder))}
    found["records are kept"] = all(path.read_bytes() == was for path, was in before.items())
    methods = [word for method in CONTESTANTS for word in ("--method", method)]
    command("rank", "my-task.toml", *methods, "--out", "again", "--device", "cpu")
    for path in sorted(Path("again").rglob("suite.json")):
        runs = tb.load_results(path.parent).runs["objective_gap"].to_dict()
        found[path.parent.as_posix()] = runs
    files = (*Path("again").glob("*/[!.]*.*"), *Path("again").glob("*.html"))
    return found | {"files": {path.relative_to("again").as_posix(): True for path in files}}


def rank_per_seed(folder):
    return tb.rank("sampled_allreduce", "per_seed.toml", folder, device="cpu", progress=False)


def per_seed_ranking(kept):
    folder = shutil.copytree(kept / "ranking", Path("ranking"))
    before = {path: path.read_bytes() for path in folder.rglob("records.*")}
    ranking = rank_per_seed(folder)
    by_seed = ranking.to_frame().set_index("label")[["choices", "limits", "is_tuned_less"]]
    is_kept = all(path.read_bytes() == was for path, was in before.items())
    return places(ranking) | {"by seed": by_seed.to_dict("index"), "records are kept": is_kept}
