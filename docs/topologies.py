"""Writes docs/reference/topologies.md and its figure from the registered topologies.

With `--check`, an outdated page is named and nothing is written. The figure is not compared, since
its pixels depend on the fonts and the version of matplotlib.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from methods import update_page  # in this folder
from numpy.typing import NDArray
from reference import table

from teleport_bench.analysis.theory import consensus
from teleport_bench.core.registry import TOPOLOGIES, Choice, of_this_package
from teleport_bench.core.seeds import BLOCK
from teleport_bench.report.style import BLUE, GREY, VERMILION
from teleport_bench.topologies import AnyTopology, topology
from teleport_kernels import Mixing
from teleport_kernels.graphs.fixed import sides

PAGE = Path(__file__).parent / "reference" / "topologies.md"
FIGURE = Path(__file__).parent / "images" / "topologies.png"

NODES = 12
"""The size of the drawn graphs. It is no power of two, at which the base graphs would be equal."""
MANY_NODES = 96
"""A second size in the table, which shows how the rate of consensus scales."""
ROUNDS = 3
"""The number of rounds that are drawn of a graph that changes."""
COLUMNS = 6
"""The number of graphs side by side in the figure."""

OPTIONS: dict[str, dict[str, Any]] = {
    "graph": {"edges": sorted(nx.frucht_graph().edges)},
    "hyper_hypercube": {"degree": 2},
}
"""The options of those topologies that do not exist on `NODES` nodes with their defaults."""

INTRODUCTION = f"""\
# Topologies

A topology says who receives from whom in each round, and with which weights. A suite names one, as
in `topology = "ring"` or `topology = {{ name = "random_regular", degree = 4 }}`. In TELEPORTATION
it connects the k active nodes, not all n. You can also [add your own](extending.md#a-topology),
or use [your own mixing matrix](extending.md#your-own-mixing-matrix).

The Base-2 graph is `"base-2"`, Base-3 is `"base-3"`, and so on, wherever a topology can be written.
Base-N is `base` with `degree` N - 1: both forms give the same run, and records have the second.
A random topology depends on the run's seed, unless you give it a `seed` of its own. The topology
`graph` reads your own graph from a file with up to 100,000 links.

![Every topology on {NODES} nodes](../images/{FIGURE.name})

Grey lines carry messages in both directions, and orange arrows in one. All topologies have their
default options and seed 0, except that `hyper_hypercube` has `degree = 2`, and `graph`, which takes
any list of links, is given the Frucht graph.

## How fast they mix

*Senders* is the largest number of nodes from which one node receives in a round. *Rate* is p / tau,
where tau rounds remove at least the fraction p of the squared distance to consensus. For a static
graph it is the spectral gap, 1 - ||W - J||². Higher is faster, and 1 is an exact average in every
round. A name links to the definition and the options.
"""

CLOSING = """\
`random_digraph` has no rate, because its gossip converges to a weighted mean and not to the mean.
`teleport-bench theory --topology ring base --nodes 16,256` computes rates for other sizes, and
`python docs/topologies.py` generates this page and its figure.
"""


def built_in_choices() -> list[Choice]:
    """Return every topology of the package, with the options with which it is shown."""
    return [
        TOPOLOGIES.resolve({"name": entry.name, **OPTIONS.get(entry.name, {})})
        for entry in TOPOLOGIES
        if of_this_package(entry.component)
    ]


def links_of(W: Mixing) -> set[tuple[int, int]]:
    """Return the pairs (sender, receiver) of a mixing matrix."""
    entries = zip(W.indices.tolist(), W.rows.tolist(), strict=True)
    return {(sender, receiver) for sender, receiver in entries if sender != receiver}


def describe_period(graphs: AnyTopology) -> str:
    """Say how a topology changes between rounds."""
    if graphs.period is None:
        return "random"
    return "static" if graphs.period == 1 else f"period {graphs.period}"


def table_row(choice: Choice) -> list[str]:
    """Return the properties of one topology."""
    graphs = topology(choice, NODES)
    rounds = [nx.DiGraph(links_of(graphs.mixing(t))) for t in range(graphs.period or BLOCK)]
    directed = any(not links.has_edge(j, i) for links in rounds for i, j in links.edges)
    senders = max(degree for links in rounds for _, degree in links.in_degree)
    sizes = (NODES, MANY_NODES)
    rates = consensus(choice, sizes) if getattr(graphs, "balanced", True) else {}
    return [
        f"[`{choice['name']}`](components.md#{choice['name']})",
        describe_period(graphs),
        "✓" if directed else "",
        str(senders),
        *(f"{rates[n].rate:.2g}" if n in rates else "" for n in sizes),
    ]


def topologies_page() -> str:
    """Return the whole page."""
    headings = [
        "topology",
        f"rounds, n = {NODES}",
        "directed",
        f"senders, n = {NODES}",
        f"rate, n = {NODES}",
        f"rate, n = {MANY_NODES}",
    ]
    return "\n".join([INTRODUCTION, table(headings, map(table_row, built_in_choices())), CLOSING])


def place_nodes(name: str) -> NDArray[np.float64]:
    """Return the position of each node within [-1, 1]^2: on a circle, or in the graph's shape."""
    nodes = np.arange(NODES)
    if name in ("grid", "torus"):
        height, width = sides(NODES)
        row, column = np.divmod(nodes, width)
        return np.column_stack([2 * column / (width - 1) - 1, 0.7 - 1.4 * row / (height - 1)])
    if name == "tree":
        level = np.log2(nodes + 1).astype(int)
        across = (nodes + 1.5) / 2**level - 1
        return np.column_stack([2.2 * across - 1.1, 0.9 - 1.8 * level / level.max()])
    on_circle = NODES - 1 if name == "star" else NODES
    angles = 2 * np.pi * nodes / on_circle
    positions = np.column_stack([np.sin(angles), np.cos(angles)])
    if name == "star":
        positions[0] = 0
    return positions


def draw_graph(axes: Axes, name: str, W: Mixing) -> None:
    """Draw the links of one round.

    Args:
        axes: The panel to draw in.
        name: The name of the topology, which decides where the nodes are placed.
        W: The mixing matrix of the round.
    """
    positions = place_nodes(name)
    links = links_of(W)
    for sender, receiver in sorted(links):
        mutual = (receiver, sender) in links
        if mutual and sender > receiver:
            continue
        # links that wrap around a torus are bent, or they would hide behind the others
        wraps = name == "torus" and np.linalg.norm(positions[sender] - positions[receiver]) > 1
        style = {
            "arrowstyle": "-" if mutual else "-|>",
            "color": GREY if mutual else VERMILION,
            "connectionstyle": f"arc3,rad={0.25 if wraps else 0}",
            "linewidth": 0.9 if mutual else 0.6,
            "mutation_scale": 6,
        }
        axes.annotate("", positions[receiver], positions[sender], arrowprops=style)
    axes.scatter(*positions.T, s=14, color=BLUE, zorder=4)
    axes.set(xlim=(-1.25, 1.25), ylim=(-1.15, 1.15), aspect="equal", xticks=[], yticks=[])
    axes.set_frame_on(False)


def draw_gallery() -> Figure:
    """Draw each static topology once, and the first rounds of each other one in a column."""
    graphs = {choice["name"]: topology(choice, NODES) for choice in built_in_choices()}
    static = [name for name in graphs if graphs[name].period == 1]
    changing = [name for name in graphs if name not in static]
    n_rows = -(-len(static) // COLUMNS)
    n_bands = -(-len(changing) // COLUMNS)
    heights = [1.35 * n_rows + 0.3, n_bands * (1.15 * ROUNDS + 0.25) + 0.25]
    figure = Figure(figsize=(7.6, sum(heights)), layout="constrained")
    upper, lower = figure.subfigures(2, height_ratios=heights)

    upper.suptitle("Static graphs", fontweight="bold")
    grid = upper.add_gridspec(n_rows, COLUMNS)
    for i, name in enumerate(static):
        axes = upper.add_subplot(grid[i])
        draw_graph(axes, name, graphs[name].mixing(0))
        axes.set_title(name, fontsize=9)

    lower.suptitle("Graphs that change from round to round", fontweight="bold")
    grid = lower.add_gridspec(n_bands * ROUNDS, COLUMNS)
    for i, name in enumerate(changing):
        band, column = divmod(i, COLUMNS)
        for t in range(ROUNDS):
            axes = lower.add_subplot(grid[band * ROUNDS + t, column])
            draw_graph(axes, name, graphs[name].mixing(t))
            if t == 0:
                axes.set_title(name, fontsize=9)
            if column == 0:
                axes.set_ylabel(f"round {t}", fontsize=9)
    return figure


if __name__ == "__main__":
    if "--check" not in sys.argv[1:]:
        draw_gallery().savefig(FIGURE, dpi=110, metadata={"Software": None})
    sys.exit(update_page(PAGE, topologies_page()))
