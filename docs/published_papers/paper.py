"""What the page of published results says about a paper, and helpers to write its section."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import pandas as pd

RESULTS = Path(__file__).parents[2] / "results" / "published"


@dataclass(frozen=True)
class Paper:
    """A paper whose experiments are suites in suites/published."""

    name: str
    """Its short name, which is the heading of its section."""
    authors: str
    """Its authors and year."""
    url: str
    """Where it can be read."""
    suites: tuple[str, ...]
    """The names of its suites, without the folder."""
    state: Literal["reproduced", "runs"]
    """Whether some result was compared with the authors' ("reproduced"), or none ("runs")."""
    missing: str = ""
    """What is not reproduced, or cannot be run yet."""
    section: Callable[[], str] | None = None
    """Returns the comparison as Markdown, with links relative to `RESULTS`, if there is one."""


def markdown_table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Format a table as Markdown, without a line break at its end.

    Args:
        header: The heading of each column.
        rows: The cells of each row.

    Returns:
        The lines of the table.
    """
    lines = [header, ["---"] * len(header), *rows]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def spread_in_percent(accuracy: pd.Series[float]) -> str:
    """Format the accuracies of several seeds as their mean ± standard deviation.

    Args:
        accuracy: One accuracy for each seed, between 0 and 1.

    Returns:
        Both numbers in percent, with one decimal.
    """
    return f"{100 * accuracy.mean():.1f} ± {100 * accuracy.std():.1f}"
