"""Results of short runs, and of using what a release stored, as values that JSON can hold.

The functions that run commands write into the working directory.
"""

from __future__ import annotations

import contextlib
import csv
import functools
import io
import json
import os
import pickle
import re
import shutil
from pathlib import Path
from typing import Any
from unittest import mock

import torch

import teleport_bench as tb
import teleport_kernels as tk
from teleport_bench.cli import WAITING, main
from teleport_bench.distributed.threads import Mailboxes, ThreadWire

STORED = Path(__file__).resolve().with_name("stored")
"""A folder for each release, with what it wrote. Its file expected.jsonl has the promise of each
public name that is new or has grown, and under "values" what the functions below returned."""
DATA = STORED / "data"
"""24 random samples in the formats of LIBSVM, NumPy and LEAF."""
SOME_RESULTS = STORED / "a7cd79ad" / "short"
"""A folder of results with the table "gap", for describing the interface of both."""
PLUGINS = (STORED / "own_methods.py", STORED / "own_methods_2.py")
"""They register the algorithms whose names begin with "own_"."""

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
CONVEX = """title = "Convex"
grid = { seed = [0, 1] }
network = { compute = 0.001, latencies = "ping.csv", latencies_unit = "ms" }
tune = { lr = [0.2, 0.8], seeds = [100], metric = "objective_gap" }
table = [{ name = "gap", values = ["objective_gap", "time", "bytes_busiest"] }]
method = [
  { algorithm = "dsgd", tune = { momentum = [0.0, 0.5] } },
  { algorithm = "dsgd", topology = "hypercube" },
  { algorithm = "scaffold", tune = { lr = [0.3], "algorithm.local_steps" = [1, 3] } },
  { algorithm = "teleportation", tune = { active = [2, 3] } },
]
[run]
nodes = 4
rounds = "3 epochs"
precision = "float64"
schedule = { name = "step", milestones = ["2 epochs"] }
[run.problem]
name = "logistic_regression"
data = { name = "libsvm", source = "tiny" }
l2 = 0.1
batch_size = 2
"""
PING = ",a,b,c,d\na,,12.5,80,140\nb,13,,75,150\nc,81,74,,210\nd,141,149,209,\n"
BUDGETS = """title = "Budgets"
run = { nodes = 4, rounds = "1 s", ending = "average", problem = { name = "quadratic", dim = 4 } }
network = { name = "home", compute = "machines.csv", upload = "machines.csv" }
grid = { "network.latency" = [0.004, 0.03], seed = [0, 1] }
table = [{ name = "gap", values = ["objective_gap", "rounds", "time", "idle_share", "staleness"] }]
timeline = [{ name = "nodes", nodes = 2, where = { "network.latency" = 0.03 } }]
map = [{ name = "winners", metric = "objective_gap", columns = ["network.latency"] }]
method = [
  { algorithm = "teleportation" },
  { algorithm = "swift" },
  { algorithm = "own_damped" },
  { algorithm = "own_silent" },
]
[tune]
trials = 4
stages = 2
seeds = [100]
metric = "objective_gap"
lr = { low = 0.02, high = 0.5, log = true }
active = [2, 4]
"""
MACHINES = "node,compute (ms),upload (kbit/s)\na,20,100\nb,35,12.5\nc,11,80\nd,47,50\n"
EDGES = "a,b\nb,c\nc,d\nb,d\n"  # the names are those of MACHINES
CLIMB = """title = "Climb"
network = { name = "home-v2", compute = "machines.csv", links = "edges.csv" }
grid = { seed = [0, 1] }
table = [{ name = "gap", values = ["objective_gap", "rounds", "time", "bytes_per_node"] }]
method = [{ algorithm = "dsgd" }, { algorithm = "teleportation" }, { algorithm = "own_lazy" }]
[run]
nodes = 4
rounds = "1 s"
ending = "average"
precision = "float64"
schedule = "trapezoid"
problem = { name = "quadratic", family = "regression", dim = 4 }
[tune]
strategy = "climb"
trials = 4
studies = 2
free_studies = 1
sweeps = 1
pair_sweeps = 1
max_rise = 100
seeds = [100, 101, 102]
metric = "objective_gap"
lr = { low = 0.02, high = 1.0, log = true }
momentum = [0.0, 0.5]
active = [2, 4]
topology = ["network", "complete"]
"""
SHORT_TRIALS = """title = "Short trials"
network = { name = "home-v2", compute = "11 ms" }
method = [{ algorithm = "diloco" }]
[run]
nodes = 4
rounds = "3 s"
precision = "float64"
problem = { name = "quadratic", dim = 4 }
[tune]
strategy = "climb"
trials = 4
short_trials = 0.25
whole_runs = ["accumulate", "lr"]
start.allreduce = { lr = 0.2, momentum = 0.5 }
seeds = [100, 101, 102]
metric = "objective_gap"
lr = { low = 0.02, high = 1.0, log = true }
momentum = [0.0, 0.5]
"""
OWN_TASK = """title = "An own task"
network = { name = "home-v2", compute = "21 ms" }
grid = { seed = [0, 1, 2] }
method = [{ algorithm = "dsgd" }, { algorithm = "allreduce" }, { algorithm = "fedavg" }]
[run]
nodes = 4
rounds = "1 s"
ending = "average"
precision = "float64"
metrics = ["objective_gap_rows"]
problem = { name = "quadratic", dim = 4 }
[tune]
strategy = "climb"
trials = 4
seeds = [100, 101, 102]
metric = "objective_gap_rows"
lr = { low = 0.02, high = 1.0, log = true }
active = [2, 4]
"""
OURS = """title = "To be measured"
equal = "time"
run = { nodes = 4, rounds = 20, problem = { name = "quadratic", dim = 4 } }
tune = { lr = [0.05, 0.2], seeds = [100], metric = "objective_gap" }
table = [{ name = "gap", values = ["objective_gap", "rounds", "time"] }]
method = [{ algorithm = "dsgd" }, { algorithm = "allreduce" }]
"""
PER_SEED = """title = "Each seed on its own"
network = { name = "home-v2", compute = "21 ms" }
grid = { seed = [0, 1] }
table = [{ name = "gap", values = ["objective_gap", "rounds"], pivot = "nodes" }]
method = [{ algorithm = "dsgd" }, { algorithm = "teleportation" }]
[run]
nodes = 6
rounds = "1 s or 90 gradients"
ending = "average"
precision = "float64"
metrics = ["objective_gap_rows"]
problem = { name = "quadratic", dim = 4, draw_optimum = true }
[tune]
strategy = "climb"
per_seed = true
start.all = { lr = 0.1 }
trials = 4
seeds = [100, 101, 102]
metric = "objective_gap_rows"
lr = { low = 0.02, high = 1.0, log = true }
active = [2, 4]
"""
BLOCKS = """title = "Blocks"
network = { name = "home-v2", compute = "21 ms" }
run = { rounds = 10, precision = "float64", problem = { name = "quadratic", dim = 4 } }
grid = { nodes = [6, 8], topology = ["ring", "base-2"], seed = [0, 1, 2] }
tune = { lr = [0.1, 0.3], seeds = [100], metric = "objective_gap" }
method = [
  { label = "A", algorithm = "dsgd" },
  { label = "B", algorithm = "teleportation", active = 5 },
]
figure = [{ name = "curves", y = "objective_gap", columns = ["nodes"], rows = ["topology.name"] }]
[[table]]
name = "gap"
values = ["objective_gap"]
pivot = ["nodes", "topology.name"]
style.width = 6
[[table]]
name = "ratio"
values = ["objective_gap"]
pivot = "nodes"
difference = ["B", "A"]
[[table]]
name = "rows"
values = ["idle_share"]
rows = ["nodes", "topology.name"]
difference = ["B", "A"]
[[table]]
name = "chosen"
chosen = "lr"
pivot = "nodes"
rows = ["topology.name"]
"""
LABELS = """title = "Labels"
network = { name = "home-v2", compute = "21 ms" }
tune = { lr = [0.1, 0.3], seeds = [100], metric = "objective_gap" }
figure = [{ name = "curves", y = "objective_gap", columns = ["nodes"], where.rounds = "2 epochs" }]
method = [
  { label = "all", algorithm = "teleportation", active = "all" },
  { label = "central", algorithm = "allreduce" },
  { label = "gossip", algorithm = "dsgd" },
]
[run]
precision = "float64"
problem = { name = "logistic_regression", l2 = 0.1, batch_size = 2 }
[grid]
nodes = [4, 5]
rounds = ["2 epochs", "10 s or 7 rounds"]
"problem.data" = [{ name = "libsvm", source = "tiny", label = "Tiny, 24 samples" }]
seed = [0, 1, 2]
[[table]]
name = "gap"
values = ["objective_gap", "time"]
rows = ["problem.data", "rounds"]
pivot = "nodes"
difference = ["all", "central", "gossip"]
best = "bold"
"""
ALGORITHMS_IN_GRID = """title = "Algorithms in a grid"
run = { nodes = 6, rounds = 6, precision = "float64", problem = { name = "quadratic", dim = 3 } }
grid."*" = [{ algorithm = "dsgd", lr = 0.1 }, { algorithm = "fedavg", active = "all", lr = 0.05 }]
method = [{}]
[tune]
trials = 4
seeds = [100]
metric = "objective_gap"
lr = { low = 0.02, high = 0.5, log = true }
"""
DASHES = "Paris - Nord,Lille\nLille,Gent - Zuid\nGent - Zuid,Breda\nBreda,Lille\n"
REAL = """title = "Real"
run = { nodes = 4, lr = 0.05, rounds = 20, problem = { name = "quadratic", dim = 4 } }
table = [{ name = "gap", values = ["objective_gap", "bytes_per_node"] }]
method = [{ algorithm = "teleportation", active = 2, momentum = 0.5, ending = "average" }]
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
    *("slowmo", "client_sampling", "extra", "momentum_tracking", "nids", "proxskip", "scaffold"),
    *("accelerated_gossip", "moshpit", "motef", "streaming_diloco", "own_silent", "own_peers"),
    *("dsgd_compressed", "eager_diloco", "overlap_sgp", "own_lazy", "own_ramp", "own_sparse"),
)
GRAPHS = ("double_binary_trees", "dynamic_regular", "hypercube", "od_equi_dyn", "u_equi_static")
LIBSVM = {"name": "libsvm", "source": "tiny"}
LOGISTIC = {"name": "logistic_regression", "data": LIBSVM, "l2": 0.1}
SQUARES = {"name": "least_squares", "data": {"name": "npz", "source": "tiny"}, "intercept": True}
USERS = {
    "data": {"name": "leaf", "source": "users"},
    "partition": {"name": "by_column", "column": "user"},
}
FLOAT64 = {"precision": "float64"}
SLOW = [{"share": 0.7, "value": "10 ms"}, {"share": 0.3, "value": "37 ms"}]
UNEQUAL = {"compute": SLOW, "latency": 0.003, "upload": "20 kbit/s", "download": "1 Mbit/s"}
STRAGGLING = UNEQUAL | {"stragglers": {"share": 0.2, "factor": 5}}
BY_SIZE = DIGITS | {"model": MLP, "partition": {"name": "by_size", "alpha": 1}}
RUNS: dict[str, Values] = {name: {"algorithm": name} for name in WITH_DEFAULTS}
RUNS |= {name: {"topology": name} for name in GRAPHS}
RUNS |= {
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
    "by_size": {"problem": BY_SIZE},
    "supervised": {"problem": DIGITS | {"name": "supervised", "model": MLP}},
    "self_weight": {"topology": {"name": "ring", "self_weight": 0.6}, "clip": 0.5},
    "stem": {"topology": {"name": "tree", "stem": True}, "schedule": "inverse_time"},
    "two trees": {"algorithm": {"name": "relaysgd", "trees": 2}, "topology": "double_binary_trees"},
    "d2, nesterov": {"algorithm": "d2", "momentum": 0.5, "nesterov": True, "topology": "complete"},
    "stays": {
        "algorithm": {"name": "teleportation", "momentum_buffer": "stays"},
        "active": 3,
        "momentum": 0.5,
    },
    "paper": TOKENS | {"problem": {"name": "quadratic", "family": "paper", "dim": 4}},
    "relaysum": {"problem": {"name": "relaysum_quadratic", "dim": 4}},
    "logistic": {"problem": LOGISTIC, "metrics": ["test_accuracy", "test_loss"]},
    "epochs": {
        **TOKENS,
        "problem": LOGISTIC | {"batch_size": 2},
        "rounds": "2 epochs",
        "schedule": {"name": "step", "milestones": ["1 epoch"], "warmup": "0.25 epochs"},
    },
    "validation = 0": {"problem": DIGITS | {"data": {"name": "digits", "validation": 0}}},
    "libsvm, a model": {"problem": DIGITS | {"data": LIBSVM}},
    "float64 quadratic": FLOAT64 | {"algorithm": "choco_sgd"},
    "float64 consensus": FLOAT64 | {"problem": "consensus", "lr": 0.0},
    "float64 logistic": FLOAT64 | {"problem": LOGISTIC, "algorithm": "nids", "lr": 0.5},
    "float64 npz": FLOAT64 | {"problem": SQUARES, "algorithm": "extra"},
    "float64 leaf": FLOAT64 | {"problem": LOGISTIC | USERS, "nodes": 3},
    "float64 model": FLOAT64 | {"problem": DIGITS | {"model": MLP}},
    "ad_psgd_async": {"algorithm": "ad_psgd_async", "network": STRAGGLING},
    "swift": {"algorithm": "swift", "network": STRAGGLING},
    "own_push": {"algorithm": "own_push", "network": UNEQUAL},
    "own_layers": {"algorithm": "own_layers", "problem": BY_SIZE, "weight_decay": 0.01},
    "own_holders": TOKENS | {"algorithm": "own_holders", "problem": BY_SIZE},
    "walk": TOKENS | {"algorithm": "teleportation_walk"},
    "d_cliques": {"algorithm": {"name": "d_cliques", "clique_size": 3}, "problem": BY_SIZE},
    "float64 demo": FLOAT64 | {"algorithm": "demo", "lr": 0.01},
    "muon": {"optimizer": "muon", "problem": BY_SIZE, "lr": 0.01},
    "ending": TOKENS | {"ending": "average", "metrics": ["objective_gap_rows"]},
    "bytes": {"algorithm": "gradient_tracking", "rounds": "2 kB", "schedule": "cosine"},
    "gradients": {"algorithm": "local_sgd", "rounds": "200 gradients"},
    "validation of rows": {"problem": DIGITS, "metrics": ["validation_accuracy_rows"]},
    "long outages": {"rounds": 200, "away": {"share": 0.2, "spell": 3}},
}
"""The settings in which each run differs from BASE."""

AWAY = {"away": {"share": 0.3, "spell": 2}}
BACKGROUND = {"algorithm": {"name": "ad_psgd_async", "exchange": "background"}}
STREAMING = {"algorithm": {"name": "streaming_diloco", "delay": 0.5, "compressor": "top_k"}}
TWO_TREES = {"algorithm": {"name": "relaysgd", "trees": 2}}
WITH_MOMENTUM = (
    *("ad_psgd", "choco_sgd", "dcd", "deep_squeeze", "demo", "extra", "gradient_tracking"),
    *("motef", "nids", "noloco", "proxskip", "scaffold"),
)
RUNS |= {f"{name}, momentum": {"algorithm": name, "momentum": 0.5} for name in WITH_MOMENTUM}
RUNS |= {
    f"{name}, momentum": {"algorithm": name, "momentum": 0.5, "active": 3}
    for name in ("fedavg", "teleportation_ahead")
}
RUNS |= {
    f"{name}, server": {"algorithm": {"name": name, "mean_by": "server"}}
    for name in ("allreduce", "diloco", "slowmo")
}
RUNS |= {
    "dadam": {"algorithm": "dadam", "optimizer": "adamw"},
    "accumulate": {"accumulate": 3, "problem": DIGITS, "clip": 0.5},
    "accumulate, tokens": TOKENS | {"accumulate": 2, "rounds": "60 gradients"},
    "accumulate, losses": {"algorithm": "own_peers", "accumulate": 2},
    "background": BACKGROUND | {"network": STRAGGLING},
    "diloco, compressed": {
        "algorithm": {"name": "diloco", "compressor": "qsgd", "error_decay": 0.9}
    },
    "diloco, away": AWAY | {"algorithm": "diloco"},
    "streaming, compressed": STREAMING,
    "streaming, away": AWAY | {"algorithm": "streaming_diloco"},
    "scaffold, all_reduce": {"algorithm": {"name": "scaffold", "mean_by": "all_reduce"}},
    "two trees on a ring": TWO_TREES,
    "hidden_only": {
        "optimizer": {"name": "muon", "hidden_only": True},
        "problem": BY_SIZE,
        "lr": 0.01,
    },
    "trapezoid": {"schedule": {"name": "trapezoid", "decay": 0.5, "warmup": 2}},
    "no decay": {"schedule": {"name": "trapezoid", "decay": 0.0}},
    "float64 regression": FLOAT64
    | {"problem": {"name": "quadratic", "family": "regression", "dim": 4}},
    "float64 rotate": FLOAT64 | {"problem": LOGISTIC | {"rotate": True}, "optimizer": "adamw"},
}
SAMPLED = ("sampled_allreduce", "sampled_allreduce_compressed", "sampled_aggregator")
DRAWN = {"name": "quadratic", "family": "regression", "dim": 4, "draw_optimum": True}
LBFGS = {"name": "lbfgs", "pairs": 3, "max_step": 1.0}
OPAPC = {"name": "opapc", "tau": 0.2, "pull": 0.1, "gossips": 2}
TWO_RATES = {"optimizer": {"name": "muon", "adamw_factor": 0.1}, "lr": 0.01}
RUNS |= {f"float64 {name}": FLOAT64 | {"algorithm": name, "active": 3} for name in SAMPLED}
RUNS |= {
    "float64 lbfgs": FLOAT64 | {"algorithm": LBFGS, "problem": LOGISTIC},
    "float64 opapc": FLOAT64 | {"algorithm": OPAPC},
    "lbfgs": {"algorithm": "lbfgs", "rounds": 5},
    "opapc": {"algorithm": "opapc", "lr": 0.01},
    "sampled, local steps": {
        "algorithm": {"name": "sampled_allreduce", "local_steps": 2},
        "active": 3,
        "momentum": 0.5,
        "problem": BY_SIZE,
    },
    "float64 draw_optimum": FLOAT64 | {"problem": DRAWN, "weight_decay": 0.01},
    "base-3": {"topology": "base-3", "nodes": 7},
    "small_cnn": FLOAT64 | {"problem": DIGITS | {"model": "small_cnn"}, "rounds": 3},
    "bytes first": {"rounds": "2 kB or 600 gradients"},
    "gradients first": {"rounds": "2 kB or 60 gradients"},
    "muon, decay": FLOAT64 | TWO_RATES | {"problem": BY_SIZE, "weight_decay": 0.5},
    "diloco, away, unequal": FLOAT64
    | AWAY
    | {"algorithm": "diloco", "problem": BY_SIZE, "rounds": 4},
}
RUNS |= {
    f"float64 {name}, all": FLOAT64 | {"algorithm": name, "active": "all"}
    for name in ("teleportation", "fedavg")
}
RUNS |= {
    "labelled data": {"problem": DIGITS | {"data": {"name": "digits", "label": "Digits 8×8"}}},
    "rounds first": {"rounds": "600 gradients or 5 rounds"},
    "rounds last": {"rounds": "60 gradients or 50 rounds"},
    "diverges between evaluations": {"lr": 1e6, "rounds": 200, "eval_every": 200},
    "float64 losses, draw_optimum": FLOAT64 | {"algorithm": "own_peers", "problem": DRAWN},
    "dashes in names": {"nodes": 4, "topology": {"name": "graph", "edges": "dashes.csv"}},
}

NETWORKS: dict[str, Values] = {
    "table": {"latencies": "ping.csv", "latencies_unit": "ms", "compute": 0.001},
    "delays": {
        "latency": 2e-4,
        "delay": 5e-6,
        "distance": "paper",
        "transmission": 1e-4,
        "compute": 0.001,
    },
    "free": {
        "latencies": "ping.csv",
        "latencies_unit": "us",
        "compute": 1e-5,
        "mode": "barrier_free",
    },
}
MACHINE_NETWORKS = {
    name: {"name": name, "compute": SLOW} for name in ("datacenter", "wide_area")
} | {
    "home": {"name": "home", "compute": "machines.csv", "upload": "machines.csv", "form": "fused"},
    "phones": {"name": "phones", "compute": [0.1, 0.2, 0.1, 0.4], "server_bandwidth": "50 kbit/s"},
    "free": STRAGGLING | {"mode": "barrier_free", "all_reduce": "halving", "forward": 0.3},
}
ON_MACHINES = ("dsgd", "teleportation", "allreduce", "fedavg", "motef", "swift", "own_peers")
CLOCKS: dict[str, Values] = {
    f"{name}-v2": {"name": f"{name}-v2", "compute": SLOW}
    for name in ("datacenter", "wide_area", "regions", "home", "phones")
}
CLOCKS |= {
    "overlap": UNEQUAL | {"overlap": True},
    "overhead": UNEQUAL | {"overhead": "1.3 ms", "latency": "3 ms"},
    "direct": UNEQUAL | {"all_reduce": "direct", "regions": [[0.001, 0.017], [0.019, 0.002]]},
    "free": STRAGGLING
    | {"overlap": True, "all_reduce": "fastest", "mode": "barrier_free", "form": "fused"},
    "ring of links": UNEQUAL | {"links": "ring"},
    "file of links": {
        "name": "home-v2",
        "compute": "machines.csv",
        "links": "edges.csv",
        "form": "fused",
    },
}
ON_CLOCKS: dict[str, Values] = {
    name: {"algorithm": name} for name in ("dsgd", "allreduce", "gradient_tracking", "own_sparse")
}
ON_CLOCKS |= {
    "overlap_sgp": {"algorithm": "overlap_sgp", "accumulate": 2},
    "teleportation": TOKENS | {"active": 2, "momentum": 0.5, "ending": "average"},
    "ahead": {"algorithm": "teleportation_ahead", "active": 2},
    "server": {"algorithm": {"name": "allreduce", "mean_by": "server"}},
    "streaming": STREAMING,
    "background": BACKGROUND,
}
ON_LINKS = {"walk": {"algorithm": "teleportation_walk", "active": 2}, "two trees": TWO_TREES}
LIMITED_NETWORKS: dict[str, Values] = {
    "phones": {"name": "phones-v2", "compute": SLOW, "form": "fused"},
    "fastest path": {
        "compute": 0.011,
        "links": "ring",
        "latencies": "ping.csv",
        "latencies_unit": "ms",
    },
}
LIMITED = {name: {"algorithm": name, "active": 3} for name in (*SAMPLED, "teleportation", "fedavg")}
LIMITED |= {name: {"algorithm": name} for name in ("lbfgs", "opapc", "swift", "own_silent")}
NODES: dict[str, Values] = {
    "adam": {},
    "choco_sgd": {"algorithm": "choco_sgd", "lr": 0.05, "momentum": 0.5},
    "float64 d2": {"algorithm": "d2", "lr": 0.05, "topology": "complete"},
}
"""The settings of each `tb.Node` with checkpoints. Without any, it has Adam and a scheduler."""
MORE_NODES: dict[str, Values] = {
    "fused": TOKENS | {"active": 2, "lr": 0.05, "momentum": 0.5, "form": "fused"},
    "streaming": STREAMING | {"lr": 0.02, "accumulate": 2},
    "ending": {"algorithm": "overlap_sgp", "lr": 0.05, "rounds": 9, "ending": "average"},
}
"""The same for the settings that nodes have had since 0.4.0."""


def read_expected() -> dict[str, Values]:
    """Return the content of each release's expected.jsonl."""
    return {
        path.parent.name: dict(map(json.loads, path.read_text("utf-8").splitlines()))
        for path in sorted(STORED.glob("*/expected.jsonl"))
    }


def write_suites() -> None:
    """Write the suites, and the tables of latencies, machines and links."""
    Path("budgets.toml").write_text(BUDGETS)
    Path("machines.csv").write_text(MACHINES)
    Path("short.toml").write_text(SHORT)
    Path("long.toml").write_text(LONG)
    Path("convex.toml").write_text(CONVEX)
    Path("ping.csv").write_text(PING)
    Path("edges.csv").write_text(EDGES)
    Path("climb.toml").write_text(CLIMB)
    Path("short_trials.toml").write_text(SHORT_TRIALS)
    Path("my-task.toml").write_text(OWN_TASK)
    Path("ours.toml").write_text(OURS)
    Path("real.toml").write_text(REAL)
    Path("per_seed.toml").write_text(PER_SEED)
    Path("blocks.toml").write_text(BLOCKS)
    Path("labels.toml").write_text(LABELS)
    Path("algorithms.toml").write_text(ALGORITHMS_IN_GRID)
    Path("dashes.csv").write_text(DASHES)


def command(*words: object, code: int = 0) -> str:
    """Run a command that must end with this exit code, and return all that it prints."""
    output = io.StringIO()
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
        ended_with = main([str(word) for word in words])
    assert ended_with == code, output.getvalue()
    return output.getvalue()


def final_values(settings: Values) -> Values:
    """Make a run like those of RUNS; return its id, its status and the ends of its curves."""
    record = tb.run(tb.RunSpec(**BASE | settings), device="cpu")
    ends = {metric: curve[-1] for metric, curve in record.curves.items() if metric != "seconds"}
    return {"id": record.id, "status": record.status, "reached_at": record.reached_at} | ends


def files_in(folder: Path) -> Values:
    """Return the relative paths of a folder's files as keys, so that more files are an addition."""
    return {path.relative_to(folder).as_posix(): True for path in sorted(folder.rglob("[!.]*.*"))}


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


def finished(release: Path, suite: str = "short") -> Values:
    """Use a finished folder with every command; none may have to make a run."""
    folder = shutil.copytree(release / suite, Path("out", suite))
    as_stored = content_of(folder)
    command("status", folder)
    command("compare", folder, folder)
    command("merge", f"all/{suite}", folder)
    command("report", f"{suite}.toml", "--out", "out")
    command("export", f"{suite}.toml", "--out", "out")
    assert " 0 of them new" in command("run", f"{suite}.toml", "--out", "out", "--device", "cpu")
    merged = content_of(Path("all", suite))
    return {"as stored": as_stored, "reported again": content_of(folder), "merged": merged}


def half_finished(release: Path) -> Values:
    """Finish the interrupted folder. Its checkpoint is only used by the code that wrote it."""
    folder = shutil.copytree(release / "long", Path("out/long"))
    command("status", folder, code=WAITING)
    output = command("run", "long.toml", "--out", "out", "--device", "cpu")
    assert " 2 of them new" in output
    assert "start again" not in output or any(folder.glob("checkpoints/**/*.pt"))
    return content_of(folder)


def mixings(release: Path) -> Values:
    """Mix with a matrix that was saved in each of three ways."""
    saved = torch.load(release / "mixing.pt", weights_only=True)
    matrices = {
        "torch.load": saved["whole"],
        "parts": tk.Mixing.from_tensors(saved["parts"]),
        "pickle": pickle.loads((release / "mixing.pickle").read_bytes()),
    }
    x = torch.arange(18.0).reshape(6, 3)
    mixed = {way: tk.sgd_mix(tk.gossip_mix(x, w), x, w, lr=0.1) for way, w in matrices.items()}
    return {way: by_position(rows.ravel().tolist()) for way, rows in mixed.items()}


def convex_folder(release: Path) -> Values:
    """Use a folder with LIBSVM data, epochs, tuned settings, latencies and kept models."""
    Path("ping.csv").unlink()
    with mock.patch.dict(os.environ, TELEPORT_BENCH_DATA="nowhere"):
        times = tb.load_results(release / "convex").table("gap").to_frame()["time_mean"].tolist()
    write_suites()
    values = finished(release, "convex") | {"time, without the files": by_position(times)}
    models = sorted(Path("all/convex/models").glob("*.pt"))
    return values | {path.name: numbers_of(tb.load_state_dict(path)) for path in models}


def convex_anew(_: Path) -> Values:
    """Run that suite in a new folder: tuning chooses the same, and the same files are written."""
    tb.run_suite("convex.toml", "anew", device="cpu", progress=False, keep="mean")
    return content_of(Path("anew/convex"))


def networks(_: Path) -> Values:
    """Return the seconds and the bytes of the busiest node of two runs on each of the NETWORKS."""
    values = {}
    for name, keys in NETWORKS.items():
        for settings in ({}, TOKENS):
            costs = tb.simulate(tb.RunSpec(**BASE | settings | {"nodes": 4}), tb.Network(**keys))
            ends = [float(costs.time[-1]), int(costs.busiest_bytes[-1])]
            values[f"{name} {settings}"] = by_position(ends)
    return values


def frozen_module() -> torch.nn.Sequential:
    """Return a module with fixed parameters, whose first layer is frozen."""
    module = torch.nn.Sequential(torch.nn.Linear(3, 2), torch.nn.Tanh(), torch.nn.Linear(2, 1))
    module[0].requires_grad_(False)
    with torch.no_grad():
        for parameter in module.parameters():
            parameter.copy_(torch.arange(parameter.numel()).cos().view_as(parameter))
    return module


def keep_frozen_models(folder: Path) -> list[Path]:
    """Train `frozen_module` on two nodes, and save the mean model and the local models."""
    x = torch.arange(120.0).sin().reshape(40, 3)
    pair = (x, x[:, :1] * 0.5)
    problem = tb.from_module(frozen_module, train=pair, test=pair, loss="mse", batch_size=4)
    record = tb.run(tb.RunSpec(**BASE | {"problem": problem, "nodes": 2}), "cpu", keep="rows")
    return tb.save_models(record, folder)


def kept_models(release: Path) -> Values:
    """Load stored and new models of a module with frozen parameters, whole and strictly."""
    stored = [path for path in release.glob("models/*.pt") if "frozen" not in path.name]
    stored.sort(key=lambda path: path.stem)  # the mean model first
    values = {}
    for origin, paths in {"stored": stored, "new": keep_frozen_models(Path("models"))}.items():
        for number, path in enumerate(paths):
            module = frozen_module()
            module.load_state_dict(tb.load_state_dict(path))
            values[f"{origin} {number}"] = numbers_of(module.state_dict())
            values[f"{origin} {number}, by torch"] = numbers_of(torch.load(path, weights_only=True))
    return values


def train_nodes(name: str, folder: Path | None, rounds: int) -> Values:
    """Train two of the NODES until a round; return the round at which they began, and their mean.

    Their checkpoints are in a subfolder of `folder`.
    """
    checkpoints = folder and folder / name.replace(" ", "-")

    def train(wire: ThreadWire) -> Values:
        module = frozen_module().double() if "float64" in name else frozen_module()
        x = torch.arange(24.0).reshape(8, 3).sin().to(next(module.parameters())) + wire.rank
        settings = (NODES | MORE_NODES)[name]
        if not settings:
            adam = torch.optim.Adam(module[2].parameters(), 0.05)
            scheduler = torch.optim.lr_scheduler.StepLR(adam, 3, 0.5)
            settings = {"optimizer": adam, "scheduler": scheduler}
        node = tb.Node(module, wire=wire, checkpoints=checkpoints, every=5, **settings)
        began = node.round
        while node.round < rounds:
            node.step(lambda: (module(x) - x[:, :1]).square().mean())
            if "scheduler" in settings:
                settings["scheduler"].step()
        node.average()
        node.close()
        return {"began": began} | numbers_of({"x": node.flat()})

    # threads must not import the same modules at once
    torch.optim.SGD([torch.zeros(1)], 1.0)
    tb.RunSpec(**BASE)
    return Mailboxes(2).together(train)[0]


def node_checkpoints(release: Path) -> Values:
    """Resume each of the NODES from its checkpoint."""
    folder = shutil.copytree(release / "nodes", Path("nodes"))
    return {name: train_nodes(name, folder, 9) for name in NODES}


def more_node_checkpoints(release: Path) -> Values:
    """Resume each of the MORE_NODES from its checkpoint."""
    folder = shutil.copytree(release / "nodes", Path("nodes"))
    return {name: train_nodes(name, folder, 9) for name in MORE_NODES}


def budgets_folder(release: Path) -> Values:
    """Use a folder with a search, budgets, unequal machines, a map, and a user's methods."""
    return finished(release, "budgets")


def budgets_anew(_: Path) -> Values:
    """Run that suite in a new folder."""
    tb.run_suite("budgets.toml", "anew", device="cpu", progress=False)
    return content_of(Path("anew/budgets"))


def machines(_: Path) -> Values:
    """Return the rounds that three seconds pay for on unequal machines, and their costs."""
    axes = ("rounds", "time", "total_bytes", "busiest_bytes", "idle_share", "staleness")
    values = {}
    for name, keys in MACHINE_NETWORKS.items():
        network = tb.Network(**keys)
        for method in ON_MACHINES:
            active = {"active": 2} if method in ("teleportation", "fedavg") else {}
            spec = tb.RunSpec(**BASE | active | {"nodes": 4, "algorithm": method})
            spec = tb.with_budget(spec, network, "3 s")
            costs = tb.simulate(tb.run(spec, "cpu") if spec.budget else spec, network)
            ends = {axis: float(getattr(costs, axis)[-1]) for axis in axes}
            values[f"{name}, {method}"] = ends | {"id": spec.id}
    return values


def clocks(_: Path) -> Values:
    """Return the rounds that two seconds pay for on each of the CLOCKS, and their costs."""
    values = {}
    for name, keys in CLOCKS.items():
        network = tb.Network(**keys)
        graph = {"topology": "network"} if "links" in keys else {}
        for method, settings in (ON_CLOCKS | (ON_LINKS if graph else {})).items():
            spec = tb.RunSpec(**BASE | settings | {"nodes": 4})
            spec = tb.with_budget(spec, network, "2 s", **graph)
            costs = tb.simulate(spec, network)
            ends: Values = {
                axis: float(f"{getattr(costs, axis)[-1]:.8g}")
                for axis in ("rounds", "time", "total_bytes")
            }
            if graph:
                ends["gap"] = tb.run(spec, "cpu").final("objective_gap")
            values[f"{name}, {method}"] = ends | {"id": spec.id}
    return values


def two_limits(_: Path) -> Values:
    """Return the costs of budgets that the time ends, and of those that the gradients end."""
    values = {}
    for name, keys in LIMITED_NETWORKS.items():
        network = tb.Network(**keys)
        for method, settings in LIMITED.items():
            for budget in ("3 s or 4000 gradients", "30 s or 40 gradients"):
                spec = tb.with_budget(tb.RunSpec(**BASE | settings | {"nodes": 4}), network, budget)
                costs = tb.simulate(tb.run(spec, "cpu") if spec.budget else spec, network)
                axes = ("rounds", "time", "total_bytes")
                ends = {axis: float(getattr(costs, axis)[-1]) for axis in axes}
                values[f"{name}, {method}, {budget}"] = ends | {"id": spec.id}
    return values


def own_module(_: Path) -> Values:
    """Make a run of `from_module`. Unlike a function, a partial has one id in all Pythons."""
    x = torch.arange(160.0).reshape(40, 4) % 7 / 8
    pair = (x, x[:, :1] / 2)
    make = functools.partial(torch.nn.Linear, 4, 1)
    return final_values({"problem": tb.from_module(make, pair, pair, loss="mse", batch_size=4)})


def pooled_convolution(_: Path) -> Values:
    """Train a first convolution of colour images, which C++ computes together with its pooling."""

    def build() -> torch.nn.Module:
        return torch.nn.Sequential(
            torch.nn.Conv2d(3, 6, 5),
            torch.nn.MaxPool2d(2),
            torch.nn.Tanh(),
            torch.nn.Flatten(),
            torch.nn.Linear(6 * 14 * 14, 2),
        )

    pixels = (torch.arange(64 * 3 * 32 * 32).double() ** 1.5).sin()
    pair = (pixels.float().reshape(64, 3, 32, 32), torch.arange(64) % 2)
    problem = tb.from_module(build, pair, pair, batch_size=16)
    ends = final_values({"problem": problem, "nodes": 2, "rounds": 3})
    # not the id, which depends on the bytecode of `build`
    return {name: ends[name] for name in ("status", "train_loss", "consensus")}


def algorithms_in_grid(_: Path) -> Values:
    """Tune a grid whose entries name different algorithms, and also set the tuned step size."""
    results = tb.run_suite("algorithms.toml", "anew", device="cpu", progress=False)
    return results.runs[["objective_gap", "lr"]].to_dict("index") | {"trials": len(results.tuning)}


def by_position(values: list[float]) -> Values:
    """Turn a list into a dict, whose entries are compared one by one."""
    return {str(position): value for position, value in enumerate(values)}


def numbers_of(state: dict[str, torch.Tensor]) -> Values:
    """Return the entries and the type of each tensor."""
    return {
        name: by_position(tensor.ravel().tolist()) | {"dtype": str(tensor.dtype)}
        for name, tensor in state.items()
    }
