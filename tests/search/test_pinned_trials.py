"""Every search keeps its trials and its choice, since stored results depend on them.

The scores are made up from the run ids. A pin is a digest of the ids of each stage in their order,
of the choices, and of the reported runs. If one changes, a folder without stored choices no longer
opens: keep the earlier behaviour as one of the `Rules` in teleport_bench/legacy.
"""

import json
import math
from pathlib import Path

import pytest
from earlier_rules import with_rules

import teleport_bench as tb
from teleport_bench.analysis.tune import choose, tuned_runs, tuning_stages
from teleport_bench.compressors.usual import USUAL_COMPRESSORS
from teleport_bench.spec.run import id_of
from teleport_bench.suite.catalog import built_in
from teleport_bench.suite.sources import read_source

PINS = json.loads(Path(__file__).with_name("pinned_trials.json").read_text("utf-8"))

AS_PINNED = {"extend": 0, "margin": 0}
UNSHIFTED = {"name": "quadratic", "draw_optimum": False}
RANGE = {"low": 0.01, "high": 1.0, "log": True}
STEPS = {"low": 1, "high": 8, "log": True, "integer": True}
LISTS = {"momentum": [0.9, 0.0], "topology": ["ring", "complete"]}
BOX = {
    "strategy": "box",
    "trials": 12,
    "stages": 3,
    "lr": RANGE,
    "algorithm.local_steps": STEPS,
    **LISTS,
}
CLIMB = BOX | {"strategy": "climb", "active": [2, 4], "seeds": [100, 101, 102, 103]}
TARGET = {"stop": {"metric": "objective_gap", "value": 0.1}}
SEARCH, BEST = ({"algorithm": "teleportation", "active": word} for word in ("search", "best"))
CHOCO_SPACE = {
    "algorithm.compressor": USUAL_COMPRESSORS,
    "algorithm.consensus_lr": {"low": 0.03, "high": 1, "log": True},
}
CHOCO = {"algorithm": "choco_sgd", "tune": CHOCO_SPACE}


def source_of(methods, tune, run=(), **keys):
    return keys | {
        "title": "Pinned",
        "network": {"name": "datacenter-v2", "compute": "10 ms", "form": "simple"},
        "run": {"nodes": 4, "rounds": 20, "problem": UNSHIFTED | {"dim": 3}} | dict(run),
        "method": [each if isinstance(each, dict) else {"algorithm": each} for each in methods],
        "tune": {"seeds": [100, 101], "metric": "objective_gap", "runners_up": True}
        | AS_PINNED
        | tune,
    }


PROCEDURES = {
    "step sizes": source_of(["dsgd", "extra"], {"lr": [0.4, 0.1, 0.2]}, grid={"nodes": [3, 4]}),
    "grid": source_of(
        ["dsgd", {"algorithm": "teleportation", "tune": {"active": [4, 2, 8]}}],
        {"lr": [0.2, 0.1], **LISTS},
    ),
    "grid at fixed step sizes": source_of(["dsgd"], LISTS, grid={"lr": [0.1, 0.2], "seed": [0, 1]}),
    "grid to a target": source_of(
        ["local_sgd"],
        {"lr": [0.1, 0.2], "algorithm.local_steps": [1, 4], "metric": "rounds_to_target"},
        TARGET | {"rounds": "1 s"},
    ),
    "k": source_of([SEARCH, BEST], {"lr": [0.2, 0.1], "momentum": [0.9, 0.0]}, {"nodes": 6}),
    "box": source_of(["local_sgd", CHOCO], BOX, {"rounds": "1 s"}, grid={"nodes": [4, 5]}),
    "box of lists": source_of(["local_sgd"], BOX | {"lr": [0.2, 0.1], "trials": 24, "stages": 6}),
    "box with invalid trials": source_of(
        ["dsgd"],
        {
            "strategy": "box",
            "trials": 8,
            "stages": 4,
            "lr": RANGE,
            "momentum": [0.0, 0.5, 0.7, 0.9],
        },
        {"nesterov": True},
    ),
    "box of a narrow range": source_of(["dsgd"], BOX | {"lr": {"low": 0.1, "high": 0.101}}),
    "climb": source_of(
        ["streaming_diloco", "diloco", "allreduce", "teleportation", "dsgd"],
        CLIMB,
        {"rounds": "1 s", "ending": "average"},
    ),
    "climb on a small budget": source_of(["local_sgd"], CLIMB, {"rounds": "0.1 s"}),
    "climb on a grid": source_of(
        ["local_sgd", "dsgd"], CLIMB | {"lr": [0.4, 0.1, 0.2]}, grid={"nodes": [4, 5]}
    ),
    "climb with studies and sweeps": source_of(
        ["local_sgd"],
        CLIMB
        | {"studies": 2, "free_studies": 1, "sweeps": 1, "pair_sweeps": 1}
        | {"start": {"dsgd": {"lr": 0.02, "momentum": 0.9}}},
    ),
    "climb with short trials": source_of(
        ["local_sgd", "dsgd"],
        CLIMB | {"short_trials": 0.5, "whole_runs": ["topology", "lr"], "whole_lists": True},
    ),
    "climb to a target": source_of(
        ["local_sgd"], CLIMB | {"metric": "rounds_to_target"}, TARGET | {"rounds": "1 s"}
    ),
}

EARLIER = {
    "k": {"candidates": "powers_of_two"},
    "grid to a target": {"tuning_version": 1},
    "box of a narrow range": {"tuning_version": 1},
}
"""The fields of `Rules` that give a procedure the rules of an earlier release."""

SEARCHES = [name for name, path in built_in().items() if "\ntrials =" in path.read_text("utf-8")]


def made_up(spec, metric, make_record):
    """Let one run in eight diverge, and give the others so few scores that many tie."""
    luck = int(spec.id, 16)
    if luck % 8 == 0:
        return make_record(spec, "diverged", objective_gap=0.0)
    score = round(abs(math.log10(spec.lr / 0.1))) + luck // 8 % 2
    names = {"objective_gap", metric, metric.removesuffix("_rows")} - {"rounds_to_target"}
    record = make_record(spec, **dict.fromkeys(names, float(score)))
    reached_at = spec.rounds // (1 + luck % 3) if spec.stop and not score else None
    return record.model_copy(update={"reached_at": reached_at})


def pin_of(suite, make_record):
    records = {}
    while True:
        stages = tuning_stages(suite, records)
        missing = [run.spec for runs in stages for run in runs if run.spec.id not in records]
        if not missing:
            break
        records |= {spec.id: made_up(spec, suite.spec.tune.metric, make_record) for spec in missing}
    choices = [
        [each.chosen, [*each.scores.items()], each.n_tried, each.n_scored, len(each.refused)]
        + [round(share, 9) for share in each.frequencies.values()]
        for each in choose(suite, records).values()
    ]
    ids = [[run.spec.id for run in runs] for runs in (*stages, tuned_runs(suite, records))]
    return f"{len(records)} runs {id_of({'ids': ids})}, choices {id_of({'choices': choices})}"


def pin_of_built_in(name, make_record):
    """Pin the spaces of all methods, and the whole search of one, which each suite picks anew."""
    source, _ = read_source(name)
    spaces = id_of({key: source[key] for key in ("method", "tune")})
    tuned = [method for method in source["method"] if method["tune"]]
    method = tuned[int(spaces, 16) % len(tuned)]
    grid = {key: values[:1] for key, values in source["grid"].items()}
    kept = {key: source[key] for key in ("title", "network", "run", "tune") if key in source}
    # Data would have to be downloaded, and budgets take minutes to plan. PROCEDURES has budgets.
    kept["run"] = kept["run"] | {"problem": UNSHIFTED, "metrics": [], "rounds": 40}
    kept["run"].pop("eval_every", None)
    kept["tune"] = kept["tune"] | {"metric": "objective_gap"}
    grid = {key: grid[key] for key in grid if not key.startswith("problem")}
    suite = tb.Suite.from_source("pinned", kept | {"grid": grid, "method": [method]})
    return f"spaces {spaces}, {pin_of(suite, make_record)}"


@pytest.mark.parametrize("name", PROCEDURES)
def test_a_procedure_keeps_its_trials_and_its_choice(name, make_record):
    assert pin_of(tb.Suite.from_source("pinned", PROCEDURES[name]), make_record) == PINS[name]


@pytest.mark.parametrize("name", EARLIER)
def test_the_rules_of_earlier_releases_keep_theirs(name, make_record):
    suite = with_rules(tb.Suite.from_source("pinned", PROCEDURES[name]), **EARLIER[name])
    assert pin_of(suite, make_record) == PINS[f"{name}, earlier"] != PINS[name]


@pytest.mark.parametrize("name", SEARCHES)
def test_a_built_in_search_keeps_its_spaces_its_trials_and_its_choice(name, make_record):
    assert pin_of_built_in(name, make_record) == PINS[name]
