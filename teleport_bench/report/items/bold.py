"""Finds the cells of a table that are printed in bold, as the best of their comparisons."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Mapping, Sequence

from teleport_bench.core.metrics import METRICS
from teleport_bench.report.items.cells import Configuration
from teleport_bench.report.items.matches import TableComparisons, places_of
from teleport_bench.report.results import grouped
from teleport_bench.report.table import Stat
from teleport_bench.suite.items import TableSpec


def find_best[Place: Hashable](
    shown: Mapping[Place, Configuration],
    spec: TableSpec,
    compared: TableComparisons,
    block_of: Callable[[Place], Hashable],
) -> set[tuple[Place, str]]:
    """Find the cells that are printed in bold.

    A cell competes with those in its block that it is compared with. If there are none, as for
    all-reduce SGD beside blocks of graphs, it competes with all that it is compared with. Of the
    cells of one method that meet the same baseline in a block, only the best can be bold.

    Args:
        shown: The configurations of a table, by their place in it.
        spec: The table's entry in the suite.
        compared: Its comparisons.
        block_of: Returns what is equal for the places of one block and column.

    Returns:
        The place and the metric of each cell that has competitors, and none that may be better.
    """
    places = places_of(shown)
    blocks = {place: block_of(place) for place in shown}
    best = set()
    for metric in spec.values if spec.best else ():
        stats = {place: cell.stats[metric] for place, cell in shown.items()}
        rivals: dict[Place, set[Place]] = defaultdict(set)
        for comparison in compared.listed[metric]:
            for a, b in compared.parts_that_meet(comparison, shown, places):
                rivals[a].add(b)
                rivals[b].add(a)

        # Within a group, all compete. Its strongest cells stand for it, so that time stays linear.
        groups: list[list[Place]] = []
        for others in rivals.values():
            groups += grouped(others, lambda at: (shown[at].method, blocks[at])).values()
        for cells in compared.variants[metric]:
            group = [place for cell in cells for place in places[cell.configuration]]
            in_blocks = grouped(group, blocks.get).values()
            groups += in_blocks if len(in_blocks) < len(group) else [group]
        for group in (group for group in groups if len(group) > 1):
            strongest = _strongest(group, stats)
            for place in group:
                rivals[place].update(strongest)

        for place, others in rivals.items():
            nearest = {other for other in others if blocks[other] == blocks[place]}
            # A cell that is the strongest of a group has itself as a rival.
            contest = nearest if nearest - {place} else others
            if all(_is_no_worse(stats[place], stats[other]) for other in contest):
                best.add((place, metric))
    return best


def _strongest[Place: Hashable](
    group: Sequence[Place], stats: Mapping[Place, Stat]
) -> Collection[Place]:
    """Return the few cells that a cell must equal in order to equal all of a group."""
    sign = METRICS[stats[group[0]].metric].sign
    summaries = {place: stats[place].summary for place in group}
    means = {at: sign * s.mean for at, s in summaries.items() if s.mean is not None}
    bounds = {at: sign * s.bound for at, s in summaries.items() if s.bound is not None}
    missing = [at for at, s in summaries.items() if s.is_open]
    by_value = [at for of in (means, bounds) for at in sorted(of, key=of.__getitem__)[-2:]]
    outdated = [place for place in group if stats[place].is_outdated]
    return [*by_value, *missing[:1], *outdated[:1]]


def _is_no_worse(a: Stat, b: Stat) -> bool:
    """Tell whether a mean is known to be no worse; means that are printed alike are equal."""
    mean, other = a.summary.mean, b.summary.mean
    sign = METRICS[a.metric].sign
    if mean is None or a.is_outdated or b.is_outdated:
        return False
    if b.summary.bound is not None:
        return sign * (mean - b.summary.bound) >= 0
    if other is None:  # a run that has diverged loses, but one that is yet to be made may win
        return not b.summary.is_open
    return sign * (mean - other) >= 0 or a.format(mean) == b.format(other)
