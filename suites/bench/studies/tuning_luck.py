"""Does a verdict depend on the luck of the tuning seeds, and does the margin prevent divergence?

    python suites/bench/studies/tuning_luck.py [PROBLEM ..]

Each cell compares TELEPORTATION with the best D-SGD, and is tuned with 20 disjoint sets of seeds. A
verdict misleads if it names a winner whose lead is under half the stated one when all these seeds
tune together. For the margin, each choice is run on the seeds that have not chosen it. It takes
about ten minutes, and stores nothing.
"""

from __future__ import annotations

import argparse
import math
import statistics
from collections import Counter
from typing import Any, NamedTuple

import torch
from tabulate import tabulate
from torch import nn

import teleport_bench as tb
from teleport_bench.analysis.tune import choose, tuned_runs, tuning_runs
from teleport_bench.core.metrics import METRICS
from teleport_bench.report.items.tables import build_table
from teleport_bench.report.results import Results
from teleport_bench.report.table import Difference

N_SETS = 20
SEEDS = list(range(400, 500))  # none of them has suggested a rule
CELLS = [("ring", 16), ("base-2", 32)]
METHODS = [
    {"algorithm": "dsgd", "label": "D-SGD"},
    {"algorithm": {"name": "dsgd", "gossip_momentum": True}, "label": "D-SGD, gossiped momentum"},
    {"algorithm": "teleportation", "active": 8, "label": "TELEPORTATION"},
]
NON_IID = {"name": "dirichlet", "alpha": 0.1}


class Problem(NamedTuple):
    """A problem, the metric that tunes it, and the one that is reported."""

    settings: Any
    tuned_by: str
    reported: str


def problems() -> dict[str, Problem]:
    """Return small problems with different metrics. Three are tables of 4,000 made-up rows."""
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(4000, 8, generator=generator)
    y = (
        x[:, 0]
        + 2 * x[:, 1] * (x[:, 2] > 0)
        + x[:, 3]
        + 0.3 * torch.randn(4000, generator=generator)
    )
    classes = torch.bucketize(y, y.quantile(torch.tensor([0.25, 0.5, 0.75])))

    # With heavy tails, a rare batch can throw a run off, so it diverges with only some seeds.
    skewed = (0.6 * x).exp() * x.sign()

    def on_table(x: torch.Tensor, targets: torch.Tensor, n_outputs: int, **options: Any) -> Any:
        def build() -> nn.Module:
            return nn.Sequential(nn.Linear(8, 32), nn.ReLU(), nn.Linear(32, n_outputs))

        train, test = (x[:3000], targets[:3000]), (x[3000:], targets[3000:])
        return tb.from_module(build, train, test, batch_size=16, **options)

    digits = {"name": "classification", "model": {"name": "mlp", "hidden": [16]}, "data": "digits"}
    digits |= {"partition": NON_IID, "batch_size": 8}
    accuracy = "validation_accuracy_rows", "test_accuracy_rows"
    regression = {"loss": "mse", "metrics": ["rmse"]}
    error = "validation_rmse_rows", "test_rmse_rows"
    quadratic = {"name": "quadratic", "dim": 20, "zeta2": 1.0, "sigma2": 1.0}
    return {
        "classes": Problem(on_table(x, classes, 4, partition=NON_IID), *accuracy),
        "digits": Problem(digits, *accuracy),
        "numbers": Problem(on_table(x, y[:, None], 1, **regression), *error),
        "skewed": Problem(on_table(skewed, y[:, None], 1, **regression), *error),
        "quadratic": Problem(quadratic, "distance_rows", "distance_rows"),
    }


class Cell:
    """One problem on one graph. Its suites share their records."""

    def __init__(self, problem: Problem, topology: str, nodes: int) -> None:
        self.problem = problem
        self.records: dict[str, tb.Record] = {}
        run = {"problem": problem.settings, "topology": topology, "nodes": nodes, "rounds": 200}
        run |= {"momentum": 0.9, "schedule": {"name": "cosine", "warmup": 20}, "eval_every": 200}
        table = {"name": "t", "values": [problem.reported]}
        table |= {"difference": ["TELEPORTATION", "D-SGD*"]}
        self.source = {"title": "Luck", "run": run, "method": METHODS, "table": [table]}
        self.source |= {"grid": {"seed": [5, 6, 7, 8, 9]}}

    def finished(self, specs: list[tb.RunSpec]) -> bool:
        """Execute the runs that have no record, and tell whether there were none."""
        missing = [spec for spec in specs if spec.id not in self.records]
        self.records |= {record.id: record for record in tb.run_fleet(missing, "cpu")}
        return not missing

    def tuned(self, seeds: list[int], **tune: Any) -> tb.Suite:
        """Return the suite that tunes on some seeds, after all of its runs."""
        tune |= {"lr": [0.025, 0.05, 0.1, 0.2], "seeds": seeds, "metric": self.problem.tuned_by}
        suite = tb.Suite.from_source("luck", self.source | {"tune": tune})
        for runs_of in (tuning_runs, tuned_runs):
            while not self.finished([run.spec for run in runs_of(suite, self.records)]):
                pass
        return suite

    def verdict(self, seeds: list[int]) -> tuple[bool, float]:
        """Return whether a winner is named, and the difference or the logarithm of the ratio."""
        suite = self.tuned(seeds)
        table = build_table(Results.of(suite, self.records), suite.spec.table[0])
        cells = (cell for row in table.rows for cell in row if isinstance(cell, Difference))
        lead = next((math.log(c.mean) if c.is_ratio else c.mean for c in cells), math.nan)
        outcome = table.headline.partition(": ")[2]
        return outcome.startswith(("ahead", "behind")), lead

    def on_other_seeds(self, seeds: list[int], margin: float) -> list[tuple[float, list[float]]]:
        """Return each method's chosen rate with its scores on all other seeds; NaN if diverged."""
        suite = self.tuned(seeds, margin=margin)
        trials = {run.search_key: run.spec for run in suite.tuning}
        outcomes = []
        for key, choice in choose(suite, self.records).items():
            specs = [trials[key].varied(lr=choice.lr, seed=s) for s in SEEDS if s not in seeds]
            self.finished(specs)
            records = [self.records[spec.id] for spec in specs]
            metric = self.problem.tuned_by
            scores = [r.final(metric) if r.status == "finished" else math.nan for r in records]
            outcomes.append((choice.lr, scores))
        return outcomes


def sets_of(size: int) -> list[list[int]]:
    """Return disjoint sets of tuning seeds."""
    return [SEEDS[i * size : (i + 1) * size] for i in range(N_SETS)]


def count_verdicts(cell: Cell, size: int) -> Counter[str]:
    """Count the verdicts that mislead, and those that name no winner."""
    _, true_lead = cell.verdict(SEEDS)
    counts = Counter({"verdicts": N_SETS, "mislead": 0, "no winner": 0})
    for has_winner, lead in (cell.verdict(seeds) for seeds in sets_of(size)):
        counts["no winner"] += not has_winner
        counts["mislead"] += has_winner and not true_lead / lead >= 0.5
    return counts


def count_choices(cell: Cell, size: int) -> dict[str, Any]:
    """Compare the choices that the margin changes with those that it replaces."""
    counts: dict[str, Any] = Counter({"changed": 0, "diverged before": 0, "after": 0})
    changes = []
    for seeds in sets_of(size):
        without, within = (cell.on_other_seeds(seeds, margin) for margin in (0, 0.01))
        for (best, before), (safe, after) in zip(without, within, strict=True):
            counts["changed"] += best != safe
            counts["diverged before"] += sum(map(math.isnan, before))
            counts["after"] += sum(map(math.isnan, after))
            if best != safe:
                old, new = (statistics.median(filter(math.isfinite, s)) for s in (before, after))
                changes.append(METRICS[cell.problem.tuned_by].sign * (new / old - 1))
    return {**counts, "gain (%)": 100 * statistics.fmean(changes) if changes else None}


def main() -> None:
    """Print a row for each cell and each number of tuning seeds."""
    known = problems()
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("problems", nargs="*", choices=known, metavar="PROBLEM")
    rows = []
    for name in parser.parse_args().problems or known:
        for topology, nodes in CELLS:
            cell = Cell(known[name], topology, nodes)
            for size in (1, 5):
                row = {"problem": name, "graph": topology, "n": nodes, "seeds": size}
                rows.append({**row, **count_verdicts(cell, size), **count_choices(cell, size)})
    print(tabulate(rows, "keys", floatfmt=".2f"))


if __name__ == "__main__":
    main()
