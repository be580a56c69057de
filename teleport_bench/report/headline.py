"""The sentence that names the best row of a table, if there is one."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

from teleport_bench.core.errors import counted
from teleport_bench.core.metrics import METRICS
from teleport_bench.report.ranks import is_ahead
from teleport_bench.report.results import grouped
from teleport_bench.report.statistics import compare_on_common_seeds
from teleport_bench.report.table import Stat, Table, identifying, in_prose, listed

MAX_TIED = 6  # the tied rows that a sentence names


def best_row_sentence(table: Table) -> str:
    """Name the best row of a table, or those that are tied, by its first metric's last column."""
    stats = [(i, c) for row in table.rows for i, c in enumerate(row) if isinstance(c, Stat)]
    if not stats:
        return ""
    _, first_stat = stats[0]
    metric = METRICS[first_stat.metric]
    # The last column of a metric is usually the hardest setting, such as the most nodes.
    column = max(i for i, cell in stats if METRICS[cell.metric] == metric)
    cells = {r: cell for r, row in enumerate(table.rows) if isinstance(cell := row[column], Stat)}
    method = table.keys.index("method") if "method" in table.keys else 0
    where = ""
    if table.short and table.columns[column] != metric.label:
        where = f", {table.columns[column].removeprefix(f'{metric.label}, ')}"
    by_task = grouped(cells, lambda r: cells[r].problem).values()
    if len(by_task) > 1:
        contests = [_best_rows({r: cells[r] for r in rows}) for rows in by_task if len(rows) > 1]
        wins = _count_wins(
            [{str(table.rows[r][method]) for r in rows} for rows in contests if rows]
        )
        return f"Best {metric.label}{where}: {wins}." if wins else ""
    tied = _best_rows(cells)
    if not tied:
        return ""

    texts = table.format_cells()
    key_columns = identifying([texts[r] for r in cells])

    def name(r: int) -> str:
        settings = (f"{table.columns[i]} = {texts[r][i]}" for i in key_columns if i != method)
        return in_prose(", ".join([texts[r][method], *settings]))

    if len(tied) > 1:
        names = listed([*map(name, tied)], MAX_TIED)
        return f"No single best {metric.label}{where}. Tied: {names}."
    return f"Best {metric.label}{where}: {name(tied[0])}, {cells[tied[0]]}."


def _best_rows(cells: Mapping[int, Stat]) -> list[int]:
    """Return the row with the best mean, and those that are tied with it; none without a mean."""
    means = {r: mean for r, cell in cells.items() if (mean := cell.summary.mean) is not None}
    ranked = sorted(means, key=lambda r: -METRICS[cells[r].metric].sign * means[r])
    return [r for r in ranked if _is_tie(cells[ranked[0]], cells[r])]


def _count_wins(winners: Sequence[set[str]]) -> str:
    """Count who is the only best method, as in `A in 2 of 3 settings and a tie in 1`."""
    wins = Counter(in_prose(*labels) if len(labels) == 1 else "a tie" for labels in winners)
    parts = [f"{name} in {count}" for name, count in wins.most_common()]
    if parts:
        parts[0] += f" of {counted(len(winners), 'setting')}"
    return listed(parts, MAX_TIED)


def _is_tie(best: Stat, other: Stat) -> bool:
    """Tell whether two cells are printed alike, or the paired interval does not separate them."""
    if str(best) == str(other):
        return True
    metric = METRICS[best.metric]
    comparison = compare_on_common_seeds(best.by_seed, other.by_seed, metric.better, metric.log)
    return comparison.n > 0 and not is_ahead(comparison)
