"""RelaySum: the rounds to the target in Fig. 2, next to those that the authors logged."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pandas as pd

import teleport_bench as tb
from published_papers.paper import RESULTS, Paper, markdown_table

SOURCE = (
    "https://github.com/epfml/relaysgd/blob/e1e332bfaf6a2b29f1677b7fa31a27b6e0d2802a/"
    "paper-figures/figure_2_topology_and_scalability.ipynb"
)
LOGGED = Path(__file__).with_name("relaysum_fig2.csv")
"""The number of rounds that the notebook at `SOURCE` printed for each run of the suite."""

CHECKED_ROUNDS = np.unique(np.geomspace(1, 20000, 1000).round().astype(int))
"""The rounds after which the authors evaluated the objective."""


def _compare() -> pd.DataFrame:
    """Return a row for each run, with the authors' `rounds` and `ours` at their evaluations."""
    runs = tb.load_results(RESULTS / "relaysum_fig2").runs
    runs = runs.rename(columns={"problem.zeta2": "zeta2"})
    runs["ours"] = CHECKED_ROUNDS[np.searchsorted(CHECKED_ROUNDS, runs["rounds_to_target"])]
    keys = ["method", "zeta2", "nodes", "seed"]
    return pd.read_csv(LOGGED).merge(runs[[*keys, "ours"]], on=keys, validate="one_to_one")


def section() -> str:
    """Return the comparison as Markdown."""
    runs = _compare()
    runs["equal"] = runs["ours"] == runs["rounds"]
    rows = []
    for method, of_method in runs.groupby("method", sort=False):
        first_seed = of_method[of_method["seed"] == 0]
        largest = first_seed.sort_values(["nodes", "zeta2"]).iloc[-1]
        equal = f"{of_method['equal'].sum()} of {len(of_method)}"
        rows.append([method, equal, *(str(largest[key]) for key in ("nodes", "rounds", "ours"))])
    header = ["method", "runs with equal rounds", "largest n", "its rounds, logged", "ours"]
    return f"""
![Rounds to the target against the number of nodes](relaysum_fig2/figures/rounds-against-nodes.svg)

Fig. 2 counts the rounds until f(x̄) - f* < 1e-6 on random quadratics. The authors'
[notebook]({SOURCE}) printed the tuned learning rate and the rounds of each run.
With the same functions and learning rates,
**{runs["equal"].sum()} of {len(runs)} runs take exactly as many rounds** here. The
last three columns show one run: seed 0, with the most nodes and the most heterogeneity.

{markdown_table(header, rows)}

- The authors evaluated at {len(CHECKED_ROUNDS)} rounds, which get sparser as a run goes on.
  The table rounds our counts up to the next of those; the figure does not.
- The gradient of ‖Ax - b‖² is 2 Aᵀ(Ax - b), and their `random_quadratics.py` lacks the factor 2.
  On the runs that we tried, their code only gives the logged rounds if its steps are doubled, while
  ζ² is still measured without the factor. So we step along the true gradient, and the option
  `zeta2` of our problem follows their measure.
"""


PAPER = Paper(
    name="RelaySum",
    authors="Vogels et al. 2021",
    url="https://arxiv.org/abs/2110.04175",
    suites=("relaysum_fig2", "relaysum_2021_cifar10"),
    state="reproduced",
    missing=(
        "CIFAR-10 is not reproduced, and our VGG-11 differs from theirs. Their SGP with two "
        "gossips in a round is missing, also from Fig. 2."
    ),
    section=section,
)
