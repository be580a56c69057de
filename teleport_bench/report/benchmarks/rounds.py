"""Tables and a figure of suites/bench/test_rounds.py."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pandas as pd

from teleport_bench.report.benchmarks import SPREAD_NOTE, describe_speed_up, machine_line, ratio
from teleport_bench.report.benchmarks.charts import draw_measurements, measured_line
from teleport_bench.report.drawing import Drawing
from teleport_bench.report.style import BLACK, BLUE, CYAN, GREEN, VERMILION, Style
from teleport_bench.report.table import Cell, Table

SOURCE = "test_rounds.py"
TITLE = "The speed of whole rounds"
WHO = {
    "compiled": "teleport_bench, compiled",
    "torch": "teleport_bench, in torch",
    "vmap": "vmap",
    "loop": "loop over modules",
}
LOOKS = dict(zip(WHO, zip((BLUE, CYAN, GREEN, VERMILION), "osDX", strict=True), strict=True))
"""The colour and the marker of each."""
FLOOR = "the floor, D-SGD"
MODELS = {"logistic": "logistic regression", "mlp": "MLP 64-64-10", "lenet": "LeNet, 28x28"}
METHODS = {"dsgd": "D-SGD", "teleportation": "TELEPORTATION, k = 8"}

FLEETS = {
    "quadratic": "13 step sizes x 5 seeds, quadratic, d = 50, n = 25",
    "lenet": "4 seeds, LeNet, n = 8",
}
FIELD = {"mlp": MODELS["mlp"], "curvature": "quadratic, d = 5,000", "wide_mlp": "MLP 784-32-10"}
MODULES = {
    "recognised": "MLP with ReLU",
    "class": "MLP with ReLU, as a class",
    "mlp": "MLP with tanh",
    "layer_norm": "MLP with LayerNorm and GELU",
    "skip": "MLP with a skip connection",
    "mse": "MLP with the loss MSE",
    "dropout": "MLP with dropout",
    "mnist_example": "CNN of PyTorch's MNIST example",
    "lenet5": "LeNet-5 with tanh",
    "quickstart": "MLP of PyTorch's quickstart",
    "autoencoder": "autoencoder",
    "discriminator": "discriminator of a GAN",
    "cnn": "CNN with GroupNorm",
    "softplus": "MLP with softplus",
    "softplus_dropout": "MLP with softplus and dropout",
    "encoder": "transformer layer with dropout",
    "gru": "GRU",
    "lstm": "LSTM",
    "gpt": "GPT",
}
LONG_RUN_NOTE = (
    "Rounds are timed as those of a long run: in torch, a small module is traced before the clock "
    "starts, however few rounds are timed."
)
SHORT_RUN_NOTE = (
    "In torch, only runs of 32 rounds or more are traced. A module whose 16 rounds take 0.1 s "
    "is timed on no more than these, and may be faster in a long run."
)
"""How modules were timed, for result files that do not have the field `as_long_run`."""
ON_OTHERS = (
    "n = 16 on a ring, except for algorithms with their own graph; k = 8 active nodes for "
    "algorithms that choose them. Momentum 0.9 if the algorithm supports it, in D-SGD as well."
)
ON_WIDE_MLP = f"The {FIELD['wide_mlp']} has 32 active nodes on a ring, and its D-SGD no momentum."
NEEDS = ("updates_per_second", "who", "kind")
CASE = ("kind", "model", "method", "nodes", "graph", "who")

Rows = list[dict[str, Cell]]


def build(data: pd.DataFrame, machine: Mapping[str, Any]) -> tuple[list[Table], list[Drawing]]:
    """Return the tables and the figure."""
    kinds = {str(kind): samples for kind, samples in data.groupby("kind", sort=False)}
    rounds = kinds.get("rounds", data[:0])
    tables = [_updates(rounds, machine)] if len(rounds) else []
    if "times_dsgd" in rounds and rounds["times_dsgd"].notna().any():
        tables.append(_few_tokens(rounds))
    others = {
        "graph": _graphs,
        "fleet": _fleets,
        "algorithm": _algorithms,
        "module": _modules,
        "model": _models,
    }
    tables += [build(kinds[kind], machine) for kind, build in others.items() if kind in kinds]
    return tables, [_figure(rounds, machine)] if len(rounds) else []


def _speed(sample: Any) -> str:
    return f"{sample['updates_per_second']:,.0f}" if sample else ""


def _updates(rounds: pd.DataFrame, machine: Mapping[str, Any]) -> Table:
    """Tabulate the speed of each implementation, by model, number of nodes and method."""
    rows: Rows = []
    for model, name in MODELS.items():
        of_model = rounds[rounds["model"] == model]
        for (n, method), samples in of_model.groupby(["nodes", "method"]):
            by: Any = samples.set_index("who").to_dict("index")
            row: dict[str, Cell] = {"model": name, "n": int(str(n)), "method": METHODS[str(method)]}
            row |= {who: _speed(by.get(who, {})) for who in WHO}
            over = ("loop", "vmap", "torch")
            row |= {f"over {who}": ratio(by.get(who, {}), "times_ours") for who in over}
            ours = by.get("compiled", {})
            row["times the floor"] = ratio(ours, "times_floor")
            rows.append(row | {"times its products": ratio(ours, "times_products")})
    rates = [f"{rounds[name].median():.0f}" for name in ("matmul_gflop_per_s", "copy_gb_per_s")]
    notes = [
        f"{machine_line(machine)}. Matrix products {rates[0]} GFLOP/s, copies {rates[1]} GB/s.",
        "A node-update is one minibatch gradient of one active node, with its share of random "
        "choices, local step and mixing, but without evaluations. Batches of 16, LeNet 32.",
        "over: time of the other way divided by ours, compiled; median of pairs timed one after "
        "the other. The results were compared before they were timed.",
        "floor: operations over the rate of the fastest large matrix product, plus the time "
        "to read and write the parameters once, at the rate of a copy of equal size, on all cores. "
        "its products: only its matrix products, in their own sizes, by torch.bmm.",
        SPREAD_NOTE,
    ]
    loops = rounds[rounds["who"] == "loop"].get("times_ours", pd.Series())
    headline = describe_speed_up("a loop over modules, with built-in models", loops)
    return Table.of("updates", "Node-updates per second", rows, WHO, notes=notes, headline=headline)


def _few_tokens(rounds: pd.DataFrame) -> Table:
    """Tabulate the time per active node and round of TELEPORTATION, relative to D-SGD."""
    compiled = rounds[(rounds["who"] == "compiled") & rounds["times_dsgd"].notna()]
    compiled = compiled.sort_values("nodes")
    heading = "time of a node-update / D-SGD"
    rows: Rows = [
        {"model": name, "n": row["nodes"], heading: ratio(row, "times_dsgd", "{:.2f}")}
        for model, name in MODELS.items()
        for _, row in compiled[compiled["model"] == model].iterrows()
    ]
    notes = [
        "Both are compiled, and timed one after the other. A round of D-SGD has n rows, this one 8."
    ]
    caption = "TELEPORTATION with k = 8: the cost of a round with few rows"
    return Table.of("few-tokens", caption, rows, notes=notes)


def _graphs(rounds: pd.DataFrame, machine: Mapping[str, Any]) -> Table:
    """Tabulate the time of a round of both methods, by graph and number of nodes."""
    labels = {"dsgd": "D-SGD", "teleportation": "TELEPORTATION, k = 16"}
    rounds = rounds.assign(ms=1e3 * rounds["rows"] / rounds["updates_per_second"])
    rows: Rows = []
    for (graph, n), race in rounds.groupby(["graph", "nodes"], sort=False):
        times = race.set_index("method")["ms"].map("{:.3g}".format)
        row: dict[str, Cell] = {"graph": str(graph), "n": int(str(n))}
        rows.append(row | {label: times.get(method, "") for method, label in labels.items()})
    note = f"{machine_line(machine)}. {FIELD['wide_mlp']}, with momentum and batches of 32."
    return Table.of("graphs", "Milliseconds of a simulated round", rows, notes=[note])


def _fleets(fleets: pd.DataFrame, _: Mapping[str, Any]) -> Table:
    """Tabulate the speed of runs that are executed together, and of the same runs one by one."""
    rows: Rows = [
        {"runs": FLEETS[row["model"]], "who": row["who"]}
        | {"node-updates per second": _speed(row), "time / fleet": ratio(row, "times_ours")}
        for row in fleets.to_dict("records")
    ]
    note = "From the creation of each fleet to its end, without evaluations."
    return Table.of("fleets", "A fleet against the same runs one by one", rows, notes=[note])


def _algorithms(field: pd.DataFrame, _: Mapping[str, Any]) -> Table:
    """Tabulate the time of each algorithm, relative to D-SGD."""
    rows: Rows = []
    ordered = field.sort_values(["model", "method"], ascending=[False, True])
    for sample in ordered.to_dict("records"):
        tensors = int(sample["tensors"])
        steps = int(sample["local_steps"])
        row = {
            "model": FIELD[sample["model"]],
            "algorithm": sample["method"],
            "tensors": tensors,
            "gradients": steps,
            "a node-update": ratio(sample, "times_dsgd", "{:.2f}"),
            "a tensor": ratio(sample, "times_dsgd", "{:.2f}", tensors * steps),
        }
        rows.append(row)
    notes = [
        *dict.fromkeys(ON_WIDE_MLP if name == "wide_mlp" else ON_OTHERS for name in field["model"]),
        "tensors: mixed in a round; gradients: computed for a row in a round. a node-update: time "
        "of a round divided by its rows, and by the same for D-SGD; a tensor: this, divided by "
        "tensors and gradients. The quadratic has no noise and cheap gradients, so that mainly "
        "passes over memory are timed.",
        SPREAD_NOTE,
    ]
    caption = "Time of a round of each algorithm, divided by the time of D-SGD"
    return Table.of("algorithms", caption, rows, notes=notes)


def _modules(modules: pd.DataFrame, machine: Mapping[str, Any]) -> Table:
    """Tabulate the speed of torch modules, compared with ways to train them by hand."""
    names = MODULES | {model: model for model in modules["model"] if model not in MODULES}
    rows: Rows = [
        {
            "module": name,
            "n": row["nodes"],
            "way": row["who"],
            "computed in": "C++" if row.get("engine") == "compiled" else "torch",
            "node-updates per second": _speed(row),
            "over loop": ratio(row, "over_loop"),
            "over vmap": ratio(row, "over_vmap"),
        }
        | (_against_best(row) if "over_best" in row else {})
        for model, name in names.items()
        for row in modules[modules["model"] == model].to_dict("records")
    ]
    notes = [
        f"{machine_line(machine)}. D-SGD on a ring, with the modules of suites/bench/modules.py. "
        "An MLP without another name is 64-64-10. Batches of 16, GPT 8.",
        "over: time of a loop over one module per node, or of a plain `torch.vmap` of the "
        "gradient, divided by ours, without the time to compile.",
        LONG_RUN_NOTE if "as_long_run" in modules else SHORT_RUN_NOTE,
        SPREAD_NOTE,
    ]
    if "over_best" in modules:
        notes.append(
            "best: the fastest of these two, of a flat loop, which copies nothing and mixes by "
            "one product, and of layers that compute all nodes at once, by grouped convolutions "
            "and batched products. The models of modules_of_the_field.py have their own batches, "
            "and only race against the best."
        )
    over_best = modules.get("over_best", pd.Series())
    headline = describe_speed_up("the best plain torch, with torch modules", over_best)
    return Table.of("modules", "Rounds of torch modules", rows, notes=notes, headline=headline)


def _against_best(sample: Any) -> dict[str, Cell]:
    """Return the cells of a module that has raced against the best plain alternative."""
    return {
        "computed in": sample["backend"],
        "over the best": ratio(sample, "over_best", "{:.2f}"),
        "best": "" if pd.isna(sample["best"]) else sample["best"],
        "parameters": f"{sample['params']:,}",
    }


def _models(models: pd.DataFrame, machine: Mapping[str, Any]) -> Table:
    """Tabulate the speed of image models on a GPU, for each way of running the rounds."""
    rows: Rows = [
        {"model": row["model"], "way": row["who"], "node-updates per second": _speed(row)}
        | {
            "times the floor": ratio(row, "times_floor"),
            "from the CPU's": f"{row['difference']:.1g}",
        }
        for row in models.to_dict("records")
    ]
    notes = [
        f"{machine_line(machine)}. 8 nodes on a ring, batches of 32, momentum 0.9.",
        "graph: the default, with products of float32. one by one: without a graph. mixed by "
        "torch: without the mixing kernels. row by row: a convolution for each node. The others "
        "are precisions of products.",
        "from the CPU's: distance of all parameters from a CPU's after two rounds, divided by "
        "their distance from the start.",
        SPREAD_NOTE,
    ]
    return Table.of(
        "models", "Rounds of D-SGD on images, by how a device makes them", rows, notes=notes
    )


def _figure(rounds: pd.DataFrame, machine: Mapping[str, Any]) -> Drawing:
    """Draw the speed (active nodes times rounds per second) against n, a panel for each model."""
    styles = {FLOOR: Style(BLACK, "", ())} | {
        f"{METHODS[method]}: {WHO[who]}": Style(*LOOKS[who], () if method == "dsgd" else (2, 1))
        for method in METHODS
        for who in WHO
    }
    panels = {}
    for model in (model for model in MODELS if (rounds["model"] == model).any()):
        data = rounds[rounds["model"] == model].sort_values("nodes")
        lines = []
        for (method, who), cases in data.groupby(["method", "who"]):
            name = f"{METHODS[str(method)]}: {WHO[str(who)]}"
            lines.append(measured_line(name, cases["nodes"], cases["updates_per_second"]))
            if (method, who) == ("dsgd", "compiled"):
                rates = cases["floor_updates_per_second"]
                lines.append(measured_line(FLOOR, cases["nodes"], rates))
        panels[MODELS[model]] = lines
    return draw_measurements(
        "updates",
        "Node-updates per second on a ring, by the number of nodes",
        panels,
        styles,
        x="nodes n",
        y="node-updates per second",
        note=f"{machine_line(machine)}.",
        shares_y=False,
    )
