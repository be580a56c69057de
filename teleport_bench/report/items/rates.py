"""Tables of theoretical convergence rates, and a figure of the best number of active nodes."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from fractions import Fraction
from statistics import fmean
from typing import Any

import numpy as np
import pandas as pd
from matplotlib.lines import Line2D

from teleport_bench.analysis import theory
from teleport_bench.analysis.theory import SCALINGS
from teleport_bench.core.metrics import METRICS
from teleport_bench.core.registry import TOPOLOGIES, Choice
from teleport_bench.report.drawing import PLAIN, Drawing, Part, fixed_ticks, panels, render
from teleport_bench.report.latex import Formula
from teleport_bench.report.results import Results, grouped
from teleport_bench.report.style import BLUE, GREEN, GREY, MAGENTA, OCHRE, alternatives, style_of
from teleport_bench.report.table import Cell, Table
from teleport_bench.spec.theory import TheorySpec
from teleport_bench.suite.keys import MeasuredTheory
from teleport_bench.suite.styles import StyleSpec

COLOURS = {"ring": BLUE, "torus": GREEN, "exponential": OCHRE, "complete": MAGENTA}
POINTS_PER_DECADE = 20  # points of a predicted curve in each decade of T
MEASURED: dict[str, Any] = {"ls": "", "marker": "o", "markersize": 6, "markeredgecolor": "white"}

DERIVED = (
    "The bounds are Proposition 1 and Theorem 1 of Takezawa and Stich 2025. For graphs that "
    "change, which those do not cover, p/τ stands for p."
)
SYMBOLS = (
    "D = L (f(x0) − f*), V = σ² + ζ²; n nodes, k of them active, T rounds; τ rounds contract by "
    "1 − p. Upper bounds on the mean of ‖∇f(x̄)‖² over the rounds, up to constants."
)


AGREED = "√(Dσ²/(nT)) + "
"""The first term of every convergence bound: the rate if all n nodes agreed exactly. A sparse graph
adds further terms.
"""

_EXACT = f"{AGREED}D/T"
_LOGARITHMIC = f"{AGREED}(D²(σ²(1 + log n) + ζ²(1 + log n)²)/T²)^(1/3) + D(1 + log n)/T"
_LOGARITHMIC_AT_K = f"{AGREED}(D²V(1 + log k)/T²)^(1/3) + D(1 + log k)/T"
FORMULAS = {
    "ring": (
        "Θ(1/k²)",
        f"{AGREED}(D²(n²σ² + n⁴ζ²)/T²)^(1/3) + Dn²/T",
        "max{1, min{n, (VT/D)^(1/7), (VT/D)^(1/5)}}",
        f"{AGREED}(D⁴V³/T⁴)^(1/7) + (D³V²/T³)^(1/5) + D/T",
    ),
    "torus": (
        "Θ(1/k)",
        f"{AGREED}(D²(nσ² + n²ζ²)/T²)^(1/3) + Dn/T",
        "max{1, min{n, (VT/D)^(1/5)}}",
        f"{AGREED}(D³V²/T³)^(1/5) + (D⁴V/T⁴)^(1/5) + D/T",
    ),
    "exponential": (
        "Θ(1/(1 + log k))",
        _LOGARITHMIC,
        "max{1, min{n, (VT/D)^(1/3), VT/D}}",
        _LOGARITHMIC_AT_K,
    ),
    "base": (
        "1/τ, τ = Θ(1 + log k)",
        _LOGARITHMIC,
        "max{1, min{n, (VT/D)^(1/3)}}",
        _LOGARITHMIC_AT_K,
    ),
    "complete": ("1", _EXACT, "n", _EXACT),
}
"""Spectral gap, bound of D-SGD, best k, and bound of TELEPORTATION at that k, up to constants."""


def content(results: Results) -> list[Part]:
    """Return the derived rates next to the suite's measurements; nothing without [theory]."""
    suite = results.suite
    if not suite.spec.theory:
        return []
    tables, drawing = report(suite.spec.theory, measured(results), suite.note, suite.style())
    return [*tables, drawing]


def build(spec: TheorySpec) -> tuple[list[Table], dict[str, bytes]]:
    """Return the tables and the files, by path, of a report on the theory alone, without runs."""
    tables, drawing = report(spec, None, None, PLAIN)
    files = drawing.files()
    for table in tables:
        files |= table.files()
    return tables, files


def report(
    spec: TheorySpec, measured: pd.DataFrame | None, note: str | None, look: StyleSpec
) -> tuple[list[Table], Drawing]:
    """Build the tables and the figure of the theory.

    Args:
        spec: The constants, topologies, numbers of nodes and rounds at which bounds are evaluated.
        measured: The best k in experiments, as the function `measured` returns it, or None.
        note: Small print below the figure.
        look: The style of the figure.

    Returns:
        The tables, and the figure of the best k.
    """
    with_formulas = [
        graph["name"] for graph in spec.topologies if TOPOLOGIES.built_in_name(graph) in SCALINGS
    ]
    tables = [_rates(with_formulas), _exponents(with_formulas)] if with_formulas else []
    tables += [_gaps(spec), _best(spec)]
    if covered := [name for name in with_formulas if name in theory.THEOREM_2_ROOTS]:
        tables.append(_theorem_2(spec, covered))
    how = ""
    if measured is not None:
        assert isinstance(spec, MeasuredTheory)
        tables.append(_measured(spec, measured))
        how = ", measured and"
    caption = f"The best number of active nodes{how} by the bounds. {DERIVED}"
    return tables, Drawing("best-k", caption, draw_best_k(spec, measured, note, look))


def measured(results: Results) -> pd.DataFrame | None:
    """Find the k at which TELEPORTATION did best in a suite's runs.

    Args:
        results: The results of a suite. Only its finished runs count.

    Returns:
        A row for each "topology", "nodes" and "rounds", with the "best_k" by the mean over seeds,
        and that mean as "value". None if the suite's `[theory]` names no metric to measure.
    """
    spec = results.suite.spec.theory
    if spec is None or spec.measured is None or not results.runs:
        return None
    teleporting = [run for run in results.runs if run.spec.algorithm["name"] == "teleportation"]
    finished = [run for run in teleporting if run.status == "finished"]
    sign = METRICS[spec.measured].sign
    rows = []
    places = grouped(finished, lambda r: (label(r.spec.topology), r.spec.nodes, r.spec.rounds))
    for place, runs in places.items():
        by_k = grouped(runs, lambda run: run.spec.n_active)
        means = {k: fmean(run.final[spec.measured] for run in by_k[k]) for k in sorted(by_k)}
        best = max(means, key=lambda k: sign * means[k])
        rows.append((*place, best, means[best]))
    return pd.DataFrame(rows, columns=["topology", "nodes", "rounds", "best_k", "value"])


def _measured(spec: MeasuredTheory, measured: pd.DataFrame) -> Table:
    """Tabulate the measured best k next to the one that minimises the bound."""
    metric = str(spec.measured)
    name = METRICS[metric].label
    form = METRICS[metric].format
    graphs = {label(graph): graph for graph in spec.topologies}
    rows: list[list[Cell]] = []
    for graph, n, T, best, value in measured.itertuples(index=False):
        derived = theory.best_k(graphs[graph], n, T, spec).k if graph in graphs else ""
        rows.append([graph, n, T, best, form.format(value), derived])
    return Table(
        "best-k-measured",
        "Best k, measured and predicted",
        ["topology", "n", "T", "best k, measured", name, "best k, derived"],
        ["topology", "nodes", "rounds", "best_k", metric, "best_k_derived"],
        rows,
        [
            f"Measured: the best mean {name} over the seeds after T rounds, each k at its own step "
            "size. Derived: the k that minimises the bound, whose constant factors are unknown."
        ],
    )


def label(graph: Choice) -> str:
    """Name a topology, with the options that are not its defaults."""
    usual = TOPOLOGIES.resolve(graph["name"])
    options = [f"{key} = {value}" for key, value in graph.items() if usual.get(key) != value]
    return ", ".join([graph["name"], *options])


def draw_best_k(
    spec: TheorySpec, measured: pd.DataFrame | None, note: str | None, look: StyleSpec
) -> dict[str, bytes]:
    """Draw the best k against the rounds T, with a panel for each number of nodes.

    Args:
        spec: The constants, topologies, numbers of nodes and rounds. Each topology has a line.
        measured: The best k in experiments, drawn as markers in their topology's colour, or None.
        note: Small print below the figure.
        look: The style of the figure.

    Returns:
        The content of the figure's files, by format.
    """
    low, high = np.log10([spec.rounds[0], spec.rounds[-1]])
    rounds = np.logspace(low, high, round((high - low) * POINTS_PER_DECADE) + 1).tolist()
    styles: dict[str, dict[str, Any]] = {}
    for graph in spec.topologies:
        name = graph["name"]
        first = style_of("dsgd", 1, name)._replace(colour=COLOURS.get(name, GREY))
        lines = ({"color": s.colour, "linestyle": s.linestyle} for s in alternatives(first))
        # Two variants of a topology share its colour, and take the first dashes that are still
        # free.
        styles[label(graph)] = next(line for line in lines if line not in styles.values())
    with panels("best-k", len(spec.nodes), look, (2.5, 2.3)) as (figure, grid, _):
        for ax, n in zip(grid, spec.nodes, strict=True):
            for j, graph in enumerate(spec.topologies):
                name = label(graph)
                best = [theory.best_k(graph, n, T, spec).k for T in rounds]
                # later lines are thinner, so that those below them can be seen
                width = 1.2 + 0.7 * (len(styles) - 1 - j)
                ax.plot(rounds, best, linewidth=width, drawstyle="steps-mid", **styles[name])
                if measured is None:
                    continue
                here = measured[(measured["topology"] == name) & (measured["nodes"] == n)]
                ax.plot(here["rounds"], here["best_k"], **MEASURED, color=styles[name]["color"])
            ax.set(xscale="log", title=f"nodes n = {n}")
            ax.set(xlabel="rounds T", ylabel="best number of active nodes k")
            ax.set_yscale("log", base=2)
            fixed_ticks(ax.yaxis, theory.powers_of_two(spec.nodes[-1]))
        handles = [Line2D([], [], label=f"{name}, derived", **styles[name]) for name in styles]
        if measured is not None:
            handles.append(Line2D([], [], label="measured", **MEASURED, color=GREY))
        return render(figure, note, look, handles, _constants(spec))


def _constants(spec: TheorySpec) -> str:
    return f"L = {spec.L:g}, f(x0) − f* = {spec.r0:g}, σ² = {spec.sigma2:g}, ζ² = {spec.zeta2:g}"


def _rates(names: Sequence[str]) -> Table:
    """Tabulate the `FORMULAS` of these topologies."""
    columns = ["topology", "p/τ", "D-SGD", "best k", "TELEPORTATION at its best k"]
    keys = ["topology", "spectral_gap", "dsgd", "best_k", "teleportation"]
    rows: list[list[Cell]] = [[name, *map(Formula, FORMULAS[name])] for name in names]
    caption = "Rates of D-SGD and TELEPORTATION"
    origin = (
        "k, rounded up, and the rate of TELEPORTATION on the ring and on the exponential graph are "
        "Theorem 2 of the paper, which has log(VT/D) in place of 1 + log k. All other formulas are "
        "derived from the bounds."
    )
    return Table("rates", caption, columns, keys, rows, [SYMBOLS, DERIVED, origin], texts=range(5))


def _theorem_2(spec: TheorySpec, names: Sequence[str]) -> Table:
    """Tabulate the k that Theorem 2 of the paper prescribes, by topology, nodes and rounds."""
    rows: list[dict[str, Cell]] = []
    for name, n in itertools.product(names, spec.nodes):
        by_rounds = {f"T{T}": theory.theorem_2_k(name, n, T, spec) for T in spec.rounds}
        rows.append({"topology": name, "nodes": n, **by_rounds})
    heads = {"topology": "topology"} | {f"T{T}": f"T = {T:,}" for T in spec.rounds}
    notes = [f"{_constants(spec)}. This k gives the theorem's rate; it ignores constant factors."]
    return Table.of("theorem-2", "The k of Theorem 2", rows, heads, notes=notes)


def _exponents(names: Sequence[str]) -> Table:
    """Tabulate the derived exponents of T next to those found by minimising the bound."""

    def cells(derived: Fraction | None, minimised: float | None) -> list[Cell]:
        if derived is None or minimised is None:
            return ["k = n", "k = n"]
        return [f"{derived} = {float(derived):.3f}", round(minimised, 3)]

    rows: list[list[Cell]] = []
    for name in names:
        rate = SCALINGS[name]
        slope = theory.exponents(name)
        rows.append([name, *cells(rate.bound, slope.bound), *cells(rate.best_k, slope.best_k)])
    low, high = theory.DECADES
    return Table(
        "exponents",
        "Exponents of T in the bound at the best k, and in that k, n unlimited (derived)",
        ["topology", "bound, derived", "by minimising", "best k, derived", "by minimising"],
        ["topology", "bound", "bound_minimised", "best_k", "best_k_minimised"],
        rows,
        [
            f"By minimising: slope over T = 1e{low:g} .. 1e{high:g} of the smallest bound over k. "
            "For the exponential and the base graph, the derived exponents ignore logarithms.",
            DERIVED,
        ],
    )


def _gaps(spec: TheorySpec) -> Table:
    """Tabulate the spectral gap of each topology at several sizes."""
    sizes = sorted({*spec.nodes, *theory.powers_of_two(spec.nodes[-1])[1:]})
    rows: list[list[Cell]] = []
    for graph in spec.topologies:
        gaps = {}
        for n, rate in theory.consensus(graph, sizes).items():
            gaps[n] = f"{rate.p:.4g}" if rate.tau == 1 else f"{rate.p:.4g} / {rate.tau}"
        rows.append([label(graph), *(gaps.get(n, "") for n in sizes)])
    return Table(
        "spectral-gaps",
        "Spectral gap p of the graphs on k nodes, where they change over τ rounds: p / τ",
        ["topology", *(f"k = {n}" for n in sizes)],
        ["topology", *(f"k{n}" for n in sizes)],
        rows,
        [
            "Computed from the matrices: 1 − p = ‖W − J‖² of a static graph (τ = 1), or of the "
            "product of τ rounds of a changing one. τ is the divisor of the period with the "
            "largest p/τ, on which the bounds depend."
        ],
    )


def _best(spec: TheorySpec) -> Table:
    """Tabulate the best k, TELEPORTATION's bound at that k, and the bound of D-SGD."""
    rows: list[list[Cell]] = []
    for graph in spec.topologies:
        rates = theory.consensus(graph, spec.nodes)
        for n in spec.nodes:
            cells: list[Cell] = [label(graph), n]
            for T in spec.rounds:
                best = theory.best_k(graph, n, T, spec)
                dsgd = ""
                if n in rates:
                    dsgd = f"{theory.dsgd_bound(rates[n].p, n, T, spec, rates[n].tau):.3g}"
                cells += [best.k, f"{best.bound:.3g}", dsgd]
            rows.append(cells)
    short = ("best k", "bound", "D-SGD")
    columns = [(f"T = {T:,}: best k", *short[1:]) for T in spec.rounds]
    keys = [(f"best_k_T{T}", f"teleportation_T{T}", f"dsgd_T{T}") for T in spec.rounds]
    return Table(
        "best-k",
        "Best k, and the bounds of TELEPORTATION with it and of D-SGD (derived)",
        ["topology", "n", *itertools.chain(*columns)],
        ["topology", "nodes", *itertools.chain(*keys)],
        rows,
        [
            f"{_constants(spec)}. k is 1, 2, 4, .. up to n. Bounds lack a "
            "constant factor: only their order, and their dependence on n and T, have a meaning.",
            DERIVED,
        ],
        short=["topology", "n", *short * len(spec.rounds)],
        groups=["", "", *(f"T = {T:,}" for T in spec.rounds for _ in short)],
    )
