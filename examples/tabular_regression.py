"""Regression on a table whose rows are divided among the nodes by the value to predict.

Each of sixteen hospitals has patients with few degrees of severity. D-SGD and TELEPORTATION train
the same small network; the data are the 442 patients with diabetes that come with scikit-learn.
Step sizes are chosen on separate seeds.

    python examples/tabular_regression.py

    method                step size    gradients    root mean squared error    mean error
    ------------------  -----------  -----------  -------------------------  ------------
    D-SGD                      0.03         8000                       58.8          45.0
    TELEPORTATION, k=4         0.01         2000                       58.4          45.6

These are means over three seeds. Guessing the mean for every patient has a root mean squared error
of 72. Tables, records and a page are in results/hospitals.
"""

from __future__ import annotations

from pathlib import Path

from sklearn.datasets import load_diabetes
from sklearn.model_selection import train_test_split
from sklearn.preprocessing import StandardScaler
from tabulate import tabulate
from torch import nn

import teleport_bench as tb


def network() -> nn.Module:
    """A network with one hidden layer."""
    return nn.Sequential(nn.Linear(10, 32), nn.ReLU(), nn.Linear(32, 1))


def main(
    nodes: int = 16,
    rounds: int = 500,
    lrs: tuple[float, ...] = (0.003, 0.01, 0.03, 0.1),
    out: str | Path = "results",
) -> str:
    """Train with each method at its best step size, and return a table of the errors."""
    patients, progress = load_diabetes(return_X_y=True)
    x, x_test, y, y_test = train_test_split(patients, progress, test_size=0.2, random_state=0)
    inputs, target = StandardScaler().fit(x), StandardScaler().fit(y[:, None])
    problem = tb.from_module(
        network,
        train=(inputs.transform(x), target.transform(y[:, None])),
        test=(inputs.transform(x_test), target.transform(y_test[:, None])),
        loss="mse",
        metrics=["rmse", "mae"],
        partition_by="by_class",
        batch_size=8,
    )
    suite = tb.Suite.from_source(
        "hospitals",
        {
            "title": "Progress of diabetes, learned by hospitals",
            "run": {"nodes": nodes, "rounds": rounds, "eval_every": rounds, "problem": problem},
            "grid": {"seed": [0, 1, 2]},
            "method": [
                {"algorithm": "dsgd"},
                {"algorithm": "teleportation", "active": nodes // 4},
            ],
            "tune": {"lr": list(lrs), "metric": "validation_rmse"},
            "table": [{"name": "error", "values": ["test_rmse", "test_mae"]}],
        },
    )
    columns = ["lr", "gradients", "test_rmse", "test_mae"]
    means = tb.run_suite(suite, out).runs.groupby("method")[columns].mean()
    means[columns[2:]] *= target.scale_[0]
    headers = ["method", "step size", "gradients", "root mean squared error", "mean error"]
    return tabulate(means.reset_index().to_numpy(), headers, floatfmt=("", "", "g", ".1f", ".1f"))


if __name__ == "__main__":
    print(main())
