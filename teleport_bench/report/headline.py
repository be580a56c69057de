"""The sentence that names the best row of a table, if there is one."""

from __future__ import annotations

from teleport_bench.core.metrics import METRICS
from teleport_bench.report.ranks import is_ahead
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
    if (n_problems := len({cell.problem for cell in cells.values()})) > 1:
        return f"The table has {n_problems} problems, so compare the methods on each of them."
    scores = {r: metric.sign * m for r, c in cells.items() if (m := c.summary.mean) is not None}
    if not scores:
        return ""

    best, *others = sorted(scores, key=lambda r: -scores[r])
    tied = [best, *(r for r in others if _is_tie(cells[best], cells[r]))]
    texts = table.format_cells()
    key_columns = identifying([texts[r] for r in cells])
    method = table.keys.index("method") if "method" in table.keys else 0

    def name(r: int) -> str:
        settings = (f"{table.columns[i]} = {texts[r][i]}" for i in key_columns if i != method)
        return in_prose(", ".join([texts[r][method], *settings]))

    where = ""
    if table.short and table.columns[column] != metric.label:
        where = f", {table.columns[column].removeprefix(f'{metric.label}, ')}"
    if len(tied) > 1:
        names = listed([*map(name, tied)], MAX_TIED)
        return f"No single best {metric.label}{where}. Tied: {names}."
    return f"Best {metric.label}{where}: {name(best)}, {cells[best]}."


def _is_tie(best: Stat, other: Stat) -> bool:
    """Tell whether two cells are printed alike, or the paired interval does not separate them."""
    if str(best) == str(other):
        return True
    metric = METRICS[best.metric]
    comparison = compare_on_common_seeds(best.by_seed, other.by_seed, metric.better, metric.log)
    return comparison.n > 0 and not is_ahead(comparison)
