"""Accuracy and rounds after 600 seconds on unequal machines, next to another simulator's."""

from __future__ import annotations

import teleport_bench as tb
from published_papers.paper import RESULTS, Paper, markdown_table, spread_in_percent

SUITE = "unequal_machines_2026"
REPOSITORY = "https://github.com/sacs-epfl/decentralized-learning-simulator"
SUMMARY = (
    f"{REPOSITORY}/blob/3723378d54b712de3d0a29b8aa67872f524f7f64/output/"
    "conflux-v2-expanded-20261031/progress-20261031-1747/summary.csv"
)

THEIRS = {
    "TELEPORTATION": (79 / 4, {"iid": 33.6, "dirichlet": 15.2}),
    "D-SGD": (260 / 16, {"iid": 28.6, "dirichlet": 13.0}),
}
"""By method: their training tasks over the active nodes, and their accuracy in percent for each
partition, at the learning rate 0.01."""


def section() -> str:
    """Return the comparison as Markdown."""
    curves = tb.load_results(RESULTS / SUITE).curves
    partition = "problem.partition.name"
    final = curves.sort_values("rounds").groupby(["method", partition, "seed"]).tail(1)
    rows = []
    for method, (rounds, accuracies) in THEIRS.items():
        theirs = [f"{accuracy:.1f}" for accuracy in accuracies.values()]
        rows.append([f"{method}, 600 s", "theirs", f"{rounds:g}", *theirs])
        for label, runs in final[final["method"].str.startswith(method)].groupby("method"):
            made = " to ".join(f"{count:g}" for count in sorted({*runs["rounds"]}))
            ours = [runs[runs[partition] == name]["test_accuracy_rows"] for name in accuracies]
            rows.append([str(label), "ours", made, *map(spread_in_percent, ours)])
    header = ["method and budget", "simulator", "rounds", "accuracy in %, IID", "alpha = 0.1"]
    return f"""
Sixteen nodes train a LeNet with GroupNorm on CIFAR-10, with 5 local steps and the learning rate
0.01. A quarter of them has 8 times the bandwidth of the others, and sending takes far longer than
computing. TELEPORTATION has 4 tokens on a ring, and D-SGD a 3-regular graph.

[Their numbers]({SUMMARY}) are from one seed of a tuning stage, on 1,000 validation images. Their
rounds are their training tasks divided by the active nodes. Ours are the mean ± standard deviation
of the local models' test accuracy over {final["seed"].nunique()} seeds, without barriers.

{markdown_table(header, rows)}

- At their 19 whole rounds, TELEPORTATION is within 1.5 points of their accuracy on IID data, and
  within our spread with alpha = 0.1. They average over the last models of all 16 nodes, of which
  most are older than our 4 tokens.
- Our time model gives TELEPORTATION fewer rounds than theirs, and D-SGD more. The fast nodes
  are drawn differently. For D-SGD, our 21 rounds are what a slow node's link allows: it needs 28 s
  for its three messages. We have not traced why their simulator makes fewer.
- Their D-SGD is no reference for ours: its accuracy is so low that it seems to be evaluated before
  the averaging, whereas ours is evaluated after it.
"""


PAPER = Paper(
    name="Unequal machines",
    authors="decentralized-learning-simulator 2026",
    url=REPOSITORY,
    suites=(SUITE,),
    state="reproduced",
    missing=(
        "Only TELEPORTATION on CIFAR-10 is compared, at one of their two learning rates. The "
        "source is a repository's preliminary result, not a paper."
    ),
    section=section,
)
