"""Single runs, which keep their ids and final values. The methods own_* are in ../plugins."""

import functools

import torch

import teleport_bench as tb


def with_options(name, **options):
    return {"algorithm": {"name": name, **options}}


BASE = {
    "nodes": 6,
    "lr": 0.05,
    "rounds": 12,
    "algorithm": "dsgd",
    "problem": {"name": "quadratic", "dim": 6, "draw_optimum": False},
}
LOCKED = {"name": "ad_psgd_async", "exchange": "locked"}
MUON = {"name": "muon", "hidden_only": False}
DIGITS = {"name": "classification", "model": "logistic", "data": "digits", "batch_size": 4}
MLP, TELE = {"name": "mlp", "hidden": [8]}, {"algorithm": "teleportation", "active": 3}
PLAIN = [
    "ad_psgd",
    "allreduce",
    "choco_sgd",
    "d2",
    "dcd",
    "deep_squeeze",
    "diloco",
    "dsgd",
    "epidemic",
    "exact_diffusion",
    "gossip_pga",
    "gradient_tracking",
    "local_sgd",
    "noloco",
    "slowmo",
]
RUNS = {name: {"algorithm": name} for name in PLAIN} | {
    "decentlam": {"algorithm": "decentlam", "momentum": 0.5, "topology": "torus"},
    "qg_dsgdm": {"algorithm": "qg_dsgdm", "momentum": 0.9, "topology": "base"},
    "fedavg": {"algorithm": "fedavg", "active": 3, "schedule": "cosine"},
    "relaysgd": {"algorithm": "relaysgd", "topology": "tree"},
    "sgp": {"algorithm": "sgp", "topology": "random_digraph", "seed": 2},
    "teleportation": TELE | {"momentum": 0.9, "nesterov": True, "weight_decay": 0.01},
    "ahead": TELE | {"algorithm": "teleportation_ahead", "topology": "equi_dyn"},
    "compressed": TELE | {"algorithm": "teleportation_compressed"},
    "qsgd": {"algorithm": {"name": "choco_sgd", "compressor": "qsgd"}, "topology": "star"},
    "adamw": TELE | {"optimizer": "adamw", "away": {"share": 0.2, "spell": 3}},
    "faults": {"message_loss": 0.2, "noise": 0.01, "bursts": {"share": 0.2, "spell": 3}},
    "liars": {"topology": "complete", "mixing": "median", "byzantine": {"share": 0.2}},
    "own graph": {"nodes": 4, "topology": {"name": "graph", "edges": [[0, 1], [1, 2], [1, 3]]}},
    "stop": {"stop": {"metric": "objective_gap", "value": 1.5, "window": 2, "every": 1}},
    "diverges": {"lr": 1e6},
    "dirichlet": TELE | {"problem": DIGITS | {"partition": {"name": "dirichlet", "alpha": 0.3}}},
    "by_size": {"problem": DIGITS | {"model": MLP, "partition": {"name": "by_size", "alpha": 1}}},
    "supervised": {"problem": DIGITS | {"name": "supervised", "model": MLP}},
}
SVM, F64 = {"name": "libsvm", "source": "tiny"}, {"precision": "float64"}
LOGISTIC = {"name": "logistic_regression", "data": SVM, "l2": 0.1}
SQUARES = {"name": "least_squares", "data": {"name": "npz", "source": "tiny"}, "intercept": True}
USERS = {"data": {"name": "leaf", "source": "users"}}
USERS["partition"] = {"name": "by_column", "column": "user"}
METHODS = ["client_sampling", "extra", "momentum_tracking", "nids", "proxskip", "scaffold"]
GRAPHS = ["double_binary_trees", "dynamic_regular", "hypercube", "od_equi_dyn", "u_equi_static"]
IN_EPOCHS = {"name": "step", "milestones": ["1 epoch"], "warmup": "0.25 epochs"}
RUNS |= {name: {"algorithm": name} for name in METHODS}
RUNS |= {name: {"topology": name} for name in GRAPHS} | {
    "self_weight": {"topology": {"name": "ring", "self_weight": 0.6}, "clip": 0.5},
    "stem": {"topology": {"name": "tree", "stem": True}, "schedule": "inverse_time"},
    "two trees": {"algorithm": {"name": "relaysgd", "trees": 2}, "topology": "double_binary_trees"},
    "d2, nesterov": {"algorithm": "d2", "momentum": 0.5, "nesterov": True, "topology": "complete"},
    "stays": TELE
    | {"algorithm": {"name": "teleportation", "momentum_buffer": "stays"}, "momentum": 0.5},
    "paper": TELE
    | {"problem": {"name": "quadratic", "family": "paper", "dim": 4, "draw_optimum": False}},
    "relaysum": {"problem": {"name": "relaysum_quadratic", "dim": 4}},
    "logistic": {"problem": LOGISTIC, "metrics": ["test_accuracy", "test_loss"]},
    "epochs": TELE
    | {"problem": LOGISTIC | {"batch_size": 2}, "rounds": "2 epochs", "schedule": IN_EPOCHS},
    "validation = 0": {"problem": DIGITS | {"data": {"name": "digits", "validation": 0}}},
    "libsvm, a model": {"problem": DIGITS | {"data": SVM}},
    "float64 quadratic": F64 | {"algorithm": "choco_sgd"},
    "float64 consensus": F64 | {"problem": "consensus", "lr": 0.0},
    "float64 logistic": F64 | {"problem": LOGISTIC, "algorithm": "nids", "lr": 0.5},
    "float64 npz": F64 | {"problem": SQUARES, "algorithm": "extra"},
    "float64 leaf": F64 | {"problem": LOGISTIC | USERS, "nodes": 3},
    "float64 model": F64 | {"problem": DIGITS | {"model": MLP}},
}
SLOW = [{"share": 0.7, "value": "10 ms"}, {"share": 0.3, "value": "37 ms"}]
UNEQUAL = {"compute": SLOW, "latency": 0.003, "upload": "20 kbit/s", "download": "1 Mbit/s"}
STRAGGLING = UNEQUAL | {"stragglers": {"share": 0.2, "factor": 5}}
BY_SIZE = DIGITS | {"model": MLP, "partition": {"name": "by_size", "alpha": 1}}
LATER = ["accelerated_gossip", "moshpit", "motef", "streaming_diloco", "own_silent", "own_peers"]
RUNS |= {name: {"algorithm": name} for name in LATER}
RUNS |= {
    "ad_psgd_async": {"algorithm": LOCKED, "network": STRAGGLING},
    "swift": {"algorithm": "swift", "network": STRAGGLING},
    "own_push": {"algorithm": "own_push", "network": UNEQUAL},
    "own_layers": {"algorithm": "own_layers", "problem": BY_SIZE, "weight_decay": 0.01},
    "own_holders": TELE | {"algorithm": "own_holders", "problem": BY_SIZE},
    "walk": TELE | {"algorithm": "teleportation_walk"},
    "d_cliques": {"algorithm": {"name": "d_cliques", "clique_size": 3}, "problem": BY_SIZE},
    "float64 demo": F64 | {"algorithm": "demo", "lr": 0.01},
    "muon": {"optimizer": MUON, "problem": BY_SIZE, "lr": 0.01},
    "ending": TELE | {"ending": "average", "metrics": ["objective_gap_rows"]},
    "bytes": {"algorithm": "gradient_tracking", "rounds": "2 kB", "schedule": "cosine"},
    "gradients": {"algorithm": "local_sgd", "rounds": "200 gradients"},
    "validation of rows": {"problem": DIGITS, "metrics": ["validation_accuracy_rows"]},
    "long outages": {"rounds": 200, "away": {"share": 0.2, "spell": 3}},
}
BUFFERED = [
    "ad_psgd",
    "choco_sgd",
    "dcd",
    "deep_squeeze",
    "demo",
    "extra",
    "fedavg",
    "gradient_tracking",
    "motef",
    "nids",
    "noloco",
    "proxskip",
    "scaffold",
    "teleportation_ahead",
]
AWAY = {"away": {"share": 0.3, "spell": 2}}
BACKGROUND = with_options("ad_psgd_async", exchange="background")
STREAMING = with_options("streaming_diloco", delay=0.5, compressor="top_k")
HIDDEN = {"name": "muon", "hidden_only": True}
NEWEST = ["dsgd_compressed", "eager_diloco", "overlap_sgp", "own_lazy", "own_ramp", "own_sparse"]
RUNS |= {name: {"algorithm": name} for name in NEWEST} | {
    "dadam": {"algorithm": "dadam", "optimizer": "adamw"},
    "accumulate": {"accumulate": 3, "problem": DIGITS, "clip": 0.5},
    "accumulate, tokens": TELE | {"accumulate": 2, "rounds": "60 gradients"},
    "accumulate, losses": {"algorithm": "own_peers", "accumulate": 2},
    "background": BACKGROUND | {"network": STRAGGLING},
    "diloco, compressed": with_options("diloco", compressor="qsgd", error_decay=0.9),
    "diloco, away": AWAY | {"algorithm": "diloco"},
    "streaming, compressed": STREAMING,
    "streaming, away": AWAY | {"algorithm": "streaming_diloco"},
    "scaffold, all_reduce": with_options("scaffold", mean_by="all_reduce"),
    "two trees on a ring": with_options("relaysgd", trees=2),
    "hidden_only": {"optimizer": HIDDEN, "problem": BY_SIZE, "lr": 0.01},
    "trapezoid": {"schedule": {"name": "trapezoid", "decay": 0.5, "warmup": 2}},
    "no decay": {"schedule": {"name": "trapezoid", "decay": 0.0}},
    "float64 regression": F64
    | {"problem": {"name": "quadratic", "family": "regression", "dim": 4, "draw_optimum": False}},
    "float64 rotate": F64 | {"problem": LOGISTIC | {"rotate": True}, "optimizer": "adamw"},
}
for name in ("allreduce", "diloco", "slowmo"):
    RUNS[f"{name}, server"] = with_options(name, mean_by="server")
for name in BUFFERED:
    active = {"active": 3} if name in ("fedavg", "teleportation_ahead") else {}
    RUNS[f"{name}, momentum"] = dict(algorithm=name, momentum=0.5, **active)
SAMPLED = ["sampled_allreduce", "sampled_allreduce_compressed", "sampled_aggregator"]
DRAWN = {"name": "quadratic", "family": "regression", "dim": 4, "draw_optimum": True}
TWO_RATES = MUON | {"adamw_factor": 0.1}
RUNS |= {f"float64 {name}": F64 | {"algorithm": name, "active": 3} for name in SAMPLED} | {
    "float64 lbfgs": F64 | with_options("lbfgs", pairs=3, max_step=1.0) | {"problem": LOGISTIC},
    "float64 opapc": F64 | with_options("opapc", tau=0.2, pull=0.1, gossips=2),
    "lbfgs": {"algorithm": "lbfgs", "rounds": 5},
    "opapc": {"algorithm": "opapc", "lr": 0.01},
    "sampled, local steps": with_options(SAMPLED[0], local_steps=2)
    | {"active": 3, "momentum": 0.5, "problem": BY_SIZE},
    "float64 draw_optimum": F64 | {"problem": DRAWN, "weight_decay": 0.01},
    "base-3": {"topology": "base-3", "nodes": 7},
    "small_cnn": F64 | {"problem": DIGITS | {"model": "small_cnn"}, "rounds": 3},
    "bytes first": {"rounds": "2 kB or 600 gradients"},
    "gradients first": {"rounds": "2 kB or 60 gradients"},
    "muon, decay": F64
    | {"optimizer": TWO_RATES, "problem": BY_SIZE, "lr": 0.01, "weight_decay": 0.5},
    "diloco, away, unequal": F64 | AWAY | {"algorithm": "diloco", "problem": BY_SIZE, "rounds": 4},
}
RUNS |= {
    f"float64 {k}, all": F64 | {"algorithm": k, "active": "all"}
    for k in ("teleportation", "fedavg")
}
RUNS |= {
    "labelled data": {"problem": DIGITS | {"data": {"name": "digits", "label": "Digits 8×8"}}},
    "rounds first": {"rounds": "600 gradients or 5 rounds"},
    "rounds last": {"rounds": "60 gradients or 50 rounds"},
    "diverges between evaluations": {"lr": 1e6, "rounds": 200, "eval_every": 200},
    "float64 losses, draw_optimum": F64 | {"algorithm": "own_peers", "problem": DRAWN},
    "dashes in names": {"nodes": 4, "topology": {"name": "graph", "edges": "dashes.csv"}},
}
CLASSES = {"name": "by_class", "classes": [[0, 1, 2], [2, 3], [4, 5, 6], [7, 8, 9, 0]]}
CLASSES["equal_shards"] = True
GOSSIPED = {
    "dsgd": with_options("dsgd", gossip_momentum=True) | {"momentum": 0.5},
    "teleportation": with_options("teleportation", gossip_momentum=True, local_steps=2)
    | {"active": 4, "momentum": 0.5, "nesterov": True},
}
ONE_PEER = {f"{n} nodes": {"topology": "one_peer_ring", "nodes": n} for n in (2, 5, 6)}
RUNS |= {f"float64 one_peer_ring, {name}": F64 | own for name, own in ONE_PEER.items()}
RUNS |= {f"float64 gossip_momentum, {name}": F64 | own for name, own in GOSSIPED.items()} | {
    "gossip_momentum, unequal": F64 | GOSSIPED["teleportation"] | {"problem": BY_SIZE},
    "by_class, classes": F64 | {"nodes": 4, "problem": DIGITS | {"partition": CLASSES}},
    "edges below a title": {"nodes": 4, "topology": {"name": "graph", "edges": "titled.csv"}},
}
BLURRED = {"data": "corners", "partition": "blurred", "model": "tanh_net"}
EXAMPLES = ["clipped", "shared_momentum", "demuon", "event_triggered", "similar_peers"]
PLUGGED = {name: F64 | {"algorithm": name, "problem": DIGITS, "lr": 0.01} for name in EXAMPLES} | {
    "lion": F64 | {"algorithm": "clipped", "optimizer": "lion", "lr": 0.001},
    "path": {"topology": "path"},
    "corners": {"problem": DIGITS | BLURRED},
    "robust_mean": {"problem": "robust_mean"},
}
RUNS |= {f"plugin {name}": own for name, own in PLUGGED.items()}


def run(own):
    record = tb.run(tb.RunSpec(**BASE | own), device="cpu")
    last = {name: curve[-1] for name, curve in record.curves.items() if name != "seconds"}
    return {"id": record.id, "status": record.status, "reached_at": record.reached_at} | last


def own_module():
    """A run of `from_module` keeps its id. A partial has no bytecode, which differs by Python."""
    x = torch.arange(160.0).reshape(40, 4) % 7 / 8
    pair, module = (x, x[:, :1] / 2), functools.partial(torch.nn.Linear, 4, 1)
    return run({"problem": tb.from_module(module, pair, pair, loss="mse", batch_size=4)})


def pooled_convolution():
    """A first convolution of colour images, which C++ computes in one step with its pooling."""

    def build():
        layers = (
            torch.nn.Conv2d(3, 6, 5),
            torch.nn.MaxPool2d(2),
            torch.nn.Tanh(),
            torch.nn.Flatten(),
        )
        return torch.nn.Sequential(*layers, torch.nn.Linear(6 * 14 * 14, 2))

    x = (torch.arange(64 * 3072.0).double() ** 1.5).sin().float().reshape(64, 3, 32, 32)
    pair = (x, torch.arange(64) % 2)
    last = run(
        {"problem": tb.from_module(build, pair, pair, batch_size=16), "nodes": 2, "rounds": 3}
    )
    return {name: last[name] for name in ("status", "train_loss", "consensus")}


def ignored_setting():
    """A record named the settings that a plugin's step never applied."""
    spec = tb.RunSpec(**BASE | {"algorithm": "own_layers", "problem": BY_SIZE, "momentum": 0.5})
    try:
        record = tb.Record.model_validate_json(tb.run(spec, "cpu").model_dump_json())
    except tb.UserError as error:
        return {"ignored": str(error), "same id": True}
    return {"ignored": record.made.ignored, "same id": tb.RunSpec(**record.spec).id == spec.id}
