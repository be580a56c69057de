"""Base-(k+1) graphs: the error of gossip, next to what the authors' code gives."""

from __future__ import annotations

from typing import NamedTuple

import teleport_bench as tb
from published_papers.paper import RESULTS, Paper, markdown_table

SOURCE = "https://github.com/yukiTakezawa/BaseGraph/tree/c89b116903dc3b3fc0670582e6e5fd27ef15e6cb"
ROUNDS = 4
"""The round after which errors are compared."""
EXACT = 1e-24
"""A relative squared error below this is a rounding error."""


class Reference(NamedTuple):
    """What follows from the matrices of the authors' code."""

    error: float
    """||P - J||_F^2 / (n - 1), where P is the product of the matrices of `ROUNDS` rounds and J
    averages all nodes. That is the expected relative squared error from normal starts."""
    exact_after: int | None = None
    """The number of rounds after which all nodes agree; None if they do not within 20."""


REFERENCES = {
    ("Ring", 22): Reference(0.1291),
    ("Exponential", 22): Reference(0.003525),
    ("One-peer exponential", 22): Reference(0.01786),
    ("Base-2", 22): Reference(0.1484, 8),
    ("Base-3", 22): Reference(0.08225, 6),
    ("Base-4", 22): Reference(0.04762, 5),
    ("Base-5", 22): Reference(0, 4),
    ("Ring", 25): Reference(0.1341),
    ("Exponential", 25): Reference(0.001127),
    ("One-peer exponential", 25): Reference(0.02344),
    ("Base-2", 25): Reference(0.08333, 9),
    ("Base-3", 25): Reference(0.0174, 6),
    ("Base-4", 25): Reference(0.01373, 5),
    ("Base-5", 25): Reference(0, 2),
}
"""By graph and number of nodes."""


def section() -> str:
    """Return the comparison as Markdown."""
    curves = tb.load_results(RESULTS / "base_graph_consensus").curves
    rows = []
    for (method, nodes), reference in REFERENCES.items():
        of_graph = curves[(curves["method"] == method) & (curves["nodes"] == nodes)]
        errors = of_graph.groupby("rounds")["relative_error"]
        exact_rounds = [int(t) for t, error in errors.max().items() if error < EXACT]
        error = errors.mean()[ROUNDS]
        rows.append(
            [
                method,
                str(nodes),
                str(reference.exact_after or "no"),
                str(min(exact_rounds, default="no")),
                f"{reference.error:.3g}",
                f"{error:.3g}" if error >= EXACT else "0",
            ]
        )
    error_heading = f"error after {ROUNDS} rounds, authors' code"
    header = ["graph", "n", "exact after rounds, authors' code", "ours", error_heading, "ours"]
    return f"""
![The error against rounds on seven graphs](base_graph_consensus/figures/error-against-rounds.svg)

Nodes gossip from different starts. We compare with **the matrices that the authors'
[code]({SOURCE}) builds**, not with numbers read from the paper's plots. The error is the squared
distance to the mean, relative to round 0. Theirs is its expectation over normal starts, and ours
the mean of {curves["seed"].nunique()} seeds.
"No" means not within {curves["rounds"].max():.0f} rounds.

{markdown_table(header, rows)}

- The authors' `notebook/visualization.ipynb` has pictures of Base-2, Base-3 and Base-4 on 5 and 6
  nodes. Our graphs have the same links in each of their 19 rounds.
- Their notebook on CIFAR-10 printed a final test accuracy of 87.1 % on Base-2 and of 85.6 % on the
  one-peer exponential graph, with seed 0 and the learning rate 0.1. We have not reproduced these.
"""


PAPER = Paper(
    name="Base graphs",
    authors="Takezawa et al. 2023",
    url="https://arxiv.org/abs/2305.11420",
    suites=("base_graph_consensus", "base_graph_2023_cifar10"),
    state="reproduced",
    missing=("CIFAR-10 is not reproduced, and lacks the authors' random erasing of patches."),
    section=section,
)
