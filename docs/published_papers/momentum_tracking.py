"""The final accuracy of four methods with momentum on CIFAR-10, next to the authors'."""

from __future__ import annotations

import teleport_bench as tb
from published_papers.paper import RESULTS, Paper, markdown_table, spread_in_percent

SUITE = "momentum_tracking_2023"
NOTEBOOK = (
    "https://github.com/yukiTakezawa/MomentumTracking/blob/"
    "980da5e6ab655c63debc32fc22ff423bbe762e1e/notebook/CIFAR10%20%2B%20LeNet.ipynb"
)

THEIRS = {"DSGDm": 35.6, "QG-DSGDm": 49.4, "DecentLaM": 54.9, "Momentum Tracking": 66.8}
"""By method: the final test accuracy of the local models in percent, from their notebook."""


def section() -> str:
    """Return the comparison as Markdown."""
    curves = tb.load_results(RESULTS / SUITE).curves
    final = curves.sort_values("rounds").groupby(["method", "seed"]).tail(1)
    rows, distances = [], []
    for method, theirs in THEIRS.items():
        runs = final[final["method"] == method]
        local, mean = runs["test_accuracy_rows"], runs["test_accuracy"]
        rows.append([method, f"{theirs}", *map(spread_in_percent, (local, mean))])
        distances.append(abs(100 * local.mean() - theirs))
    header = ["method", "their local models (%)", "our local models (%)", "our mean model (%)"]
    return f"""
Eight nodes on a ring, with four classes each, train LeNet on CIFAR-10 for 500 epochs. The learning
rates are the authors': 0.001 for Momentum Tracking, and 0.005 for the others. We tuned nothing.

![Test accuracy of the four methods during training]({SUITE}/figures/accuracy.svg)

[Their notebook]({NOTEBOOK}) prints the final test accuracy of one seed. Ours is the mean ± standard
deviation over {final["seed"].nunique()} seeds.

{markdown_table(header, rows)}

The methods end in the same order, and each is within {max(distances):.1f} points of the authors'
number. These things still differ:

- They also erase random patches of the training images.
- They scale all pixels to the range from -1 to 1, and we standardize each channel.
- Each of their local models is scored on the whole test set, and each of ours on an eighth of it.
- The last batch of their epochs has 50 images, and all of ours have 100.
"""


PAPER = Paper(
    name="Momentum Tracking",
    authors="Takezawa et al. 2023",
    url="https://arxiv.org/abs/2209.15505",
    suites=(SUITE,),
    state="reproduced",
    missing=(
        "Only LeNet on CIFAR-10 with four classes per node is compared, and without the authors' "
        "random erasing of patches."
    ),
    section=section,
)
