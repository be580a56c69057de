"""Tables and figures of suites/bench/test_kernels.py."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import pandas as pd
from matplotlib.lines import Line2D
from matplotlib.ticker import NullLocator

from teleport_bench.core.errors import counted
from teleport_bench.core.quantities import format_seconds
from teleport_bench.report.benchmarks import (
    MAX_SPREAD,
    SPREAD_NOTE,
    describe_speed_up,
    fallback_cause,
    machine_line,
    ratio,
)
from teleport_bench.report.benchmarks.charts import draw_measurements, measured_line
from teleport_bench.report.chart import Line
from teleport_bench.report.drawing import Drawing, canvas, render
from teleport_bench.report.style import BLACK, BLUE, GREEN, MAGENTA, OCHRE, VERMILION, Style
from teleport_bench.report.table import Table
from teleport_kernels import catalog

OURS = "teleport_kernels"
EAGER = "eager"
"""The best rival without torch.compile. The best of all is named "torch"."""
EAGER_NOTE = "torch.compile was left out, and may be faster: `kernels --rivals all` tries it."
WORK_NOTE = (
    "sgd_mix is with momentum. In a teleport an eighth of the rows move, or all of 32 or fewer."
)
STEP_NOTE = (
    "The step is torch's fused SGD alone, which moves the same bytes as sgd_mix. What is above 1 "
    "is the cost of the gossip."
)
EARLIER_NOTE = (
    "The times of torch are left out, since an earlier release measured them without giving torch "
    "the memory of its result. They are in benchmark.csv; measure again to compare."
)
ROUND = "16 active"
"""The variant of sgd_mix that is a round of TELEPORTATION."""
OPS = tuple(catalog.OPS)
SWEPT_ROWS = 64
"""The number of rows of the matrix in the benchmark cases that vary only the rows' length."""
COLOURS = dict(zip(OPS, itertools.cycle((BLUE, GREEN, VERMILION, MAGENTA)), strict=False))
MARKERS = {"ring": "o", "exponential": "s", "regular": "D", "base": "v", "complete": "*"}
MARKERS |= {"dense": "^", "fleet": "h", "-": "P"}
MARKERS |= {"base-2": "<", "irregular": "p", "nearly-dense": ">"}
GRAPHS = {"fleet": "many small rings", "base": "small components", "nearly-dense": "nearly dense"}
"""What tables and figures call a graph, if not by its name in the benchmarks, which stays."""
VARIANTS = {"new result": "without out="}
SOURCE = "test_kernels.py"
TITLE = "The speed of the kernels"

NEEDS = ("times_copy", "who")
CASE = ("op", "who", "rows", "params", "graph", "dtype", "variant")
KINDS = ["op", "graph", "dtype", "variant"]  # columns that name the rows of a table


def build(data: pd.DataFrame, machine: Mapping[str, Any]) -> tuple[list[Table], list[Drawing]]:
    """Return the tables and the figures."""
    shapes = [f"{k:,} x {p:,}" for k, p in zip(data["rows"], data["params"], strict=True)]
    data = data.assign(shape=shapes, variant=data.get("variant", ""))
    # In files of earlier releases, other code was not given the memory of its output.
    is_fair = _has_value(data, "times_ours")
    is_kept = (data["who"] == OURS) | is_fair
    data = _with_best_rivals(data[is_kept])
    setting = _describe_setting(data, machine)
    on_chip = data[_has_value(data, "scratch_seconds")]
    is_chosen = _has_value(data, "chosen")
    chosen, data = data[is_chosen], data[~is_chosen]
    by_nodes = _rounds_by_nodes(data)
    ring = (data["op"] == "gossip_mix") & (data["graph"] == "ring") & (data["dtype"] == "float32")
    swept = data.get("swept", pd.Series(data=False, index=data.index))  # earlier files have none
    alike = (data["rows"] == SWEPT_ROWS) & (data["params"] & (data["params"] - 1) == 0)
    by_size = data[ring & data["who"].isin(data[swept]["who"]) & alike & (data["variant"] == "")]
    data = data[~swept]
    ours = data[data["who"] == OURS]
    tables = [_times_copy(ours, setting)] if len(ours) else []
    if len(stepping := ours[_has_value(ours, "times_step")]):
        tables.append(_times_step(stepping, setting))
    if len(cached := ours[_has_value(ours, "times_copy_in_cache")]):
        tables.append(_in_cache(cached, setting))
    if len(ours) < len(data):
        tables.append(_race(data[data["who"] != OURS], setting))
    if len(chosen):
        tables.append(_chosen(chosen, setting))
    if len(on_chip):
        tables.append(_chip_or_scratch(on_chip, setting))
    if tables and not is_kept.all():
        tables[0] = dataclasses.replace(tables[0], notes=[*tables[0].notes, EARLIER_NOTE])
    single = data[(data["dtype"] == "float32") & (data["variant"] == "")]
    title = machine_line(machine)
    if fallback_cause(machine):
        title += "\nWARNING: plain torch was timed in place of our kernels"
    figures = [_step_and_mixing(by_nodes, title)] if len(by_nodes) else []
    if len(by_size):
        figures.append(_bandwidth(by_size, title))
    if len(single):
        figures.append(_roofline(single, title))
    return tables, figures


def _has_value(data: pd.DataFrame, column: str) -> pd.Series[bool]:
    """Tell which cases have a value in a column, which the samples of some runs lack altogether."""
    return data.get(column, pd.Series(index=data.index)).notna()


def _describe_setting(data: pd.DataFrame, machine: Mapping[str, Any]) -> str:
    """Name the device, and the backend that was timed under our name."""
    backends = data[data["who"] == OURS].get("backend", pd.Series()).dropna().unique()
    backend = " and ".join(backends) or machine.get("backend", "unknown")
    if backend == "triton" and machine.get("triton"):
        backend += f" {machine['triton']}"
    elif backend == "cpu" and machine.get("cpp_fault"):
        backend += " without its C++"
    return f"{machine_line(machine)}; backend {backend}"


def _with_best_rivals(data: pd.DataFrame) -> pd.DataFrame:
    """Keep one rival of each case under the name "torch"; `is_eager` if none was compiled."""
    is_eager = data["who"] == EAGER
    data = data.assign(is_eager=is_eager, who=data["who"].mask(is_eager, "torch"))
    return data[~(is_eager & data.duplicated([*CASE], keep=False))]


def _rival_label(data: pd.DataFrame) -> str:
    """Name the rivals in a legend."""
    return "the best eager torch" if data["is_eager"].any() else "the best torch"


def _chosen(data: pd.DataFrame, setting: str) -> Table:
    """Tabulate the cases that a user has chosen, one in each row."""
    has_step = bool(_has_value(data, "times_step").any())
    rows = []
    for _, race in data.groupby([*KINDS, "shape"], sort=False):
        by: Any = race.set_index("who").to_dict("index")
        ours = by[OURS]
        row = {
            "op": ", ".join(filter(None, (ours["op"], ours["variant"]))),
            **{key: ours[key] for key in ("graph", "shape", "dtype")},
            "a call": format_seconds(float(f"{ours['seconds']:.3g}")),
            "GB/s": f"{ours['gb_per_s']:.3g}",
            "ours / copy": ratio(ours, "times_copy", "{:.2f}"),
            **({"ours / step": ratio(ours, "times_step", "{:.2f}")} if has_step else {}),
            "torch / ours": ratio(by.get("torch", {}), "times_ours", "{:.2f}"),
        }
        rows.append(row)
    # what all cases share goes into the caption, so that the table fits a terminal
    shared = [key for key in ("shape", "dtype") if data[key].nunique() == 1]
    caption = ", ".join(["Time of teleport_kernels", *(rows[0][key] for key in shared)])
    rows = [{key: row[key] for key in row if key not in shared} for row in rows]
    notes = [
        f"{setting}. Medians over turns with a copy of the same rows and with the "
        f"best form of plain torch, which benchmark.csv names. {WORK_NOTE} GB/s counts the bytes "
        "that the op must read and write.",
        *[STEP_NOTE] * has_step,
        SPREAD_NOTE,
        *_notes_on_missing_rivals(data),
        *[EAGER_NOTE] * bool(data["is_eager"].any()),
    ]
    return Table.of("times", caption, rows, notes=notes, headline=_headline(data))


def _notes_on_missing_rivals(data: pd.DataFrame) -> list[str]:
    """Count the cases in which a form of plain torch was left out, by the reason."""
    reasons = {"not_supported": "is not supported here", "failed": "had a wrong result"}
    if "not_supported" not in data:  # earlier releases did not tell the two apart
        reasons = {"failed": "did not run here, or had a wrong result"}
    return [
        f"In {counted(n_cases, 'case')} a rival {reason}. benchmark.csv names them in the column "
        f"{column}."
        for column, reason in reasons.items()
        if column in data and (n_cases := int(data[column].dropna().astype(bool).sum()))
    ]


def _chip_or_scratch(ours: pd.DataFrame, setting: str) -> Table:
    """Tabulate the cases that Triton mixes on the chip, with their time through the scratch."""
    rows = [
        {
            "op": ", ".join(
                filter(None, (row["op"], VARIANTS.get(row["variant"], row["variant"])))
            ),
            "graph": GRAPHS.get(row["graph"], row["graph"]),
            **{key: row[key] for key in ("shape", "dtype")},
            "chip / copy": ratio(row, "times_copy", "{:.2f}"),
            "scratch / chip": ratio(row, "scratch_times_ours", "{:.2f}"),
        }
        for _, row in ours.iterrows()
    ]
    notes = [
        f"{setting}. If scratch / chip is above 1, mixing on the chip is faster. Medians over "
        f"turns in which both were timed. {WORK_NOTE}",
        SPREAD_NOTE,
    ]
    caption = "Time of a mix on the chip, and through a scratch buffer in global memory"
    return Table.of("chip-or-scratch", caption, rows, notes=notes)


def _by_shape(data: pd.DataFrame, keys: Sequence[str], cells: Iterable[str]) -> list[Any]:
    """Pivot measurements into table rows: one per combination of `keys`, with a column per shape.

    `cells` has the text to show for each row of `data`. The result is sorted by op.
    """
    table = data.assign(cell=[*cells]).set_index([*keys, "shape"])["cell"].unstack(sort=False)
    rows = table.reset_index().fillna("").replace("-", "")
    rows = rows.loc[
        (2 * rows["op"].map(OPS.index) + (rows["variant"] != "")).argsort(kind="stable")
    ]
    variant = rows.pop("variant").replace(VARIANTS)
    rows["graph"] = rows["graph"].replace(GRAPHS)
    rows["op"] = rows["op"].where(variant == "", rows["op"] + ", " + variant)
    return rows.to_dict("records")


def _times_copy(ours: pd.DataFrame, setting: str) -> Table:
    """Tabulate the time of each of our ops, relative to a plain copy of the same data."""
    bound = ours.assign(bound=ours["times_copy"] * ours["share"]).groupby(KINDS)["bound"]
    ours = ours.assign(bound=bound.transform("first").map("{:.2g}".format))
    cells = (ratio(row, "times_copy", "{:.2f}") for _, row in ours.iterrows())
    copies = ours.groupby("shape", sort=False)["copy_gb_per_s"].median()
    bandwidth = ", ".join(f"{rate:.0f} for {shape}" for shape, rate in copies.items())
    notes = [
        f"{setting}. Copies, GB/s read and written: {bandwidth}.",
        "bound: the bytes that the op reads and writes, over those of the copy. Each number is a "
        "median over rounds, each next to a copy timed just before. sgd_mix is with momentum.",
        f"~ the rounds of this case differ by more than {MAX_SPREAD:.0%}.",
    ]
    if "host_seconds" in ours:  # on a GPU, where the times are of the device
        each = f"{ours['host_seconds'].median() * 1e6:.0f} us"
        notes.append(f"On the host a call takes {each}, which a CUDA graph saves.")
    caption = "Time of each op, divided by the time of a copy of the same rows"
    return Table.of("times-a-copy", caption, _by_shape(ours, [*KINDS, "bound"], cells), notes=notes)


def _times_step(ours: pd.DataFrame, setting: str) -> Table:
    """Tabulate the time of `sgd_mix`, relative to the SGD step without a gossip."""
    cells = (ratio(row, "times_step", "{:.2f}") for _, row in ours.iterrows())
    caption = "Time of sgd_mix, divided by the time of the step alone"
    notes = [f"{setting}. {STEP_NOTE}", SPREAD_NOTE]
    return Table.of("times-the-step", caption, _by_shape(ours, KINDS, cells), notes=notes)


def _in_cache(ours: pd.DataFrame, setting: str) -> Table:
    """Tabulate the time of each op on data that fits into the cache, relative to the copy."""
    return Table.of(
        "in-cache",
        "Time of the same arithmetic without memory, over that of the copy",
        _by_shape(ours, KINDS, ours["times_copy_in_cache"].map("{:.2f}".format)),
        notes=[
            f"{setting}. The same number of values and neighbours for each row, in 16 rows that "
            "fit into the second-level cache of each core: the part of an op's time that is not "
            "memory."
        ],
    )


def _race(rivals: pd.DataFrame, setting: str) -> Table:
    """Tabulate the time of the best form of plain torch, relative to ours."""
    notes = [
        f"{setting}. Above 1, teleport_kernels is faster. Each number is a median "
        f"over rounds in which both were timed. {WORK_NOTE}",
        "Both sides get their output and temporaries in advance. For a new result, both allocate "
        "it in huge pages. benchmark.csv names all rivals of each case, and the best one.",
        f"~ the rounds of this case differ by more than {MAX_SPREAD:.0%}.",
    ]
    notes += _notes_on_missing_rivals(rivals)
    is_eager = rivals["is_eager"]
    mark = "" if is_eager.all() else "†"
    if is_eager.any():
        notes.append(f"{mark} {EAGER_NOTE}".lstrip())
    rows = rivals.to_dict("records")
    cells = (ratio(row, "times_ours", "{:.2f}") + mark * row["is_eager"] for row in rows)
    caption = "Time of the best form of plain torch, divided by the time of teleport_kernels"
    by_shape = _by_shape(rivals, KINDS, cells)
    return Table.of("rivals", caption, by_shape, notes=notes, headline=_headline(rivals))


def _headline(data: pd.DataFrame) -> str:
    """Sum up the races of some cases against torch."""
    rivals = data[data["who"] != OURS]
    return describe_speed_up(_rival_label(rivals), rivals.get("times_ours", pd.Series()))


def _rounds_by_nodes(data: pd.DataFrame) -> pd.DataFrame:
    """Select the rounds of TELEPORTATION, and the steps of D-SGD with the same shape and graph."""
    keys = ["op", "graph", "dtype", "shape"]
    cases = data[data["variant"] == ROUND][keys].drop_duplicates()
    return data[data["variant"].isin(["", ROUND])].merge(cases, on=keys)


def _step_and_mixing(data: pd.DataFrame, title: str) -> Drawing:
    """Draw the time of a round without its gradients against n, with a panel for each graph."""
    methods = {"": ("D-SGD", VERMILION), ROUND: ("TELEPORTATION, k = 16", BLUE)}
    programs = {OURS: ("our kernel", "o", ()), "torch": (_rival_label(data), "s", (4, 1.5))}
    styles = {
        f"{method}: {program}": Style(colour, marker, dashes)
        for method, colour in methods.values()
        for program, marker, dashes in programs.values()
    }
    panels: dict[str, list[Line]] = {str(graph): [] for graph in data["graph"]}
    for (graph, variant, who), cases in data.sort_values("rows").groupby(
        ["graph", "variant", "who"]
    ):
        name = f"{methods[str(variant)][0]}: {programs[str(who)][0]}"
        panels[str(graph)].append(measured_line(name, cases["rows"], 1e3 * cases["seconds"]))
    model = f"{data['params'].iloc[0]:,} parameters in float32, with momentum"
    return draw_measurements(
        "step-and-mixing",
        f"The time of a round without its gradients, for {model}",
        panels,
        styles,
        x="nodes n",
        y="step and mixing of a round (ms)",
        note=f"{model}. {title}.",
    )


def _bandwidth(data: pd.DataFrame, title: str) -> Drawing:
    """Draw the memory bandwidth of gossip, ours and torch's, against the size of the rows."""
    data = data.assign(size=data["rows"] * data["params"] * 4 / 2**20).sort_values("size")
    copies = data.groupby("size")["copy_gb_per_s"].median()
    rival = _rival_label(data)
    lines = [measured_line("a plain copy", copies.index, copies)]
    for who, samples in data.groupby("who", sort=False):
        # relative to the copy timed beside it, so that a busy moment moves no point
        rates = samples["share"] * samples["size"].map(copies)
        lines.append(measured_line(OURS if who == OURS else rival, samples["size"], rates))
    styles = {"a plain copy": Style(BLACK, "", ()), OURS: Style(BLUE, "o", ())}
    return draw_measurements(
        "bandwidth",
        "The bandwidth of gossip on a ring, by the size of all rows",
        {"gossip on a ring": lines},
        styles | {rival: Style(OCHRE, "X", ())},
        x="rows, MiB",
        y="bandwidth (GB/s)",
        note=f"{title}.",
    )


def _roofline(data: pd.DataFrame, title: str) -> Drawing:
    """Draw operations per second against operations per byte; the roofs are rates of copies."""
    with canvas("roofline", 5.0, 3.6) as figure:
        ax = figure.subplots()
        intensity = data["operations"] / data["bytes"]
        ends = [intensity.min() / 1.5, intensity.max() * 1.5]
        # a copy is faster if its rows fit into a cache
        copies = data.groupby(["rows", "params"])["copy_gb_per_s"].median()
        roofs = []
        for name, rate, style in (("fastest", copies.max(), "--"), ("slowest", copies.min(), "-")):
            label = f"{name} copy, {rate:.0f} GB/s"
            heights = [rate * 1e9 * end for end in ends]
            roofs += ax.plot(ends, heights, style, color=BLACK, linewidth=1, label=label)
        for (op, graph, who), samples in data.groupby(["op", "graph", "who"], sort=False):
            look: dict[str, Any]
            if who == OURS:
                look = {"marker": MARKERS[str(graph)], "markersize": 6, "color": COLOURS[str(op)]}
                look |= {"markeredgecolor": "white", "markeredgewidth": 0.5, "zorder": 3}
            else:
                look = {"marker": "x", "markersize": 4, "color": OCHRE, "zorder": 2}
                look |= {"markeredgecolor": OCHRE, "markeredgewidth": 1}
            per_byte = samples["operations"] / samples["bytes"]
            bandwidth = samples["share"] * samples["copy_gb_per_s"] * 1e9
            ax.plot(per_byte, bandwidth * per_byte, linestyle="", **look)
        ax.set_yscale("log")
        ax.set_xscale("log", base=2)  # few octaves: ticks only at 1/4, 1/2, 1, 2
        ax.xaxis.set_minor_locator(NullLocator())
        ax.xaxis.set_major_formatter("{x:g}")
        ax.set(xlabel="operations per byte read or written", ylabel="operations per second")
        ax.set_title(title, fontsize=9)
        graphs = {*data["graph"]} - {"-"}
        marks = [
            *((op, COLOURS[op], "o") for op in OPS if op in {*data["op"]}),
            (_rival_label(data), OCHRE, "x"),
            *(
                (GRAPHS.get(name, name), "#777777", marker)
                for name, marker in MARKERS.items()
                if name in graphs
            ),
        ]
        plain: dict[str, Any] = {"linestyle": "", "markersize": 6}
        handles = [Line2D([], [], color=c, marker=m, label=name, **plain) for name, c, m in marks]
        forms = render(figure, handles=[*roofs, *handles])
    caption = "Each op in float32, below the rates that the memory allows"
    return Drawing("roofline", caption, forms)
