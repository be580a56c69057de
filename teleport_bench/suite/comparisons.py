"""Lists the comparisons of a table or claim. Everything that says who is ahead reads this list.

A *cell* is what a mean is taken over: the runs of one method at one point of its grid. Any of its
planned runs stands for it. Two cells are compared if

- they agree in all that both methods sweep;
- they have the same graph, if one method sweeps graphs and the other has a graph;
- their conditions agree: problem, n, budget, target, faults and objective. A pair that the suite
  names may differ in a fault, target or objective that one of them fixes, and in a problem, n or
  budget that both fix. A metric that depends on the objective is never compared across objectives.

Only the roles of the settings decide this, and neither the layout nor the runs that are left.
"""

from __future__ import annotations

import functools
import itertools
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass

from teleport_bench.core.dotted_keys import is_part
from teleport_bench.core.metrics import METRICS, TO_TARGET
from teleport_bench.suite.effects import Condition, condition_of, objective_of
from teleport_bench.suite.items import ClaimSpec
from teleport_bench.suite.plan import PlannedRun
from teleport_bench.suite.roles import GRAPH, Role, Roles, overlaps
from teleport_bench.suite.settings import Scalar, labels_like, value_of

Pair = tuple[str, str]
"""A method and its baseline as the suite names them: labels, or patterns such as "D-SGD*"."""

NO_PAIR = (
    "no runs that agree in their problem, number of nodes, budget, target, faults and objective, "
    "and in what both sweep"
)

ONE_MAY_FIX = (Condition.FAULTS, Condition.TARGET, Condition.OBJECTIVE)
"""The conditions in which a named pair may differ even if one of its methods sweeps them."""


@dataclass(frozen=True, eq=False)
class Comparison:
    """A cell of a method against one of a baseline."""

    method: PlannedRun
    baseline: PlannedRun
    pair: Pair | None = None
    """The names under which the suite asks for it, if it does."""

    def reversed(self) -> Comparison:
        """Return the same comparison from the baseline's side, under the same `pair`."""
        return Comparison(self.baseline, self.method, self.pair)

    def holder_of(self, key: str) -> PlannedRun:
        """Return the cell whose value of a setting says where they meet: the one that varies it."""
        return max(self.method, self.baseline, key=lambda cell: cell.role_of(key))

    def where(self, key: str) -> Scalar | None:
        """Return the value of a setting at which they meet."""
        return value_of(self.holder_of(key).settings, key)

    @functools.cached_property
    def differs(self) -> list[str]:
        """The sorted dotted keys whose values, as the suite writes them, are not the same."""
        unequal = self.method.written.items() ^ self.baseline.written.items()
        return sorted({key for key, _ in unequal} - {"seed"})

    def agrees_in(self, keys: Iterable[str]) -> bool:
        """Tell whether both have the same value of each setting that the suite gives to both."""
        cells = self.method, self.baseline
        given = (key for key in keys if all(cell.role_of(key) >= Role.FIXED for cell in cells))
        return all(len({value_of(cell.written, key) for cell in cells}) == 1 for key in given)


def comparisons(
    runs: Iterable[PlannedRun], named: Sequence[Pair] = (), *, metric: str
) -> list[Comparison]:
    """List the comparisons between the methods of an item.

    Args:
        runs: The runs that the item shows, with any number of seeds.
        named: The pairs that it asks for.
        metric: What is compared.

    Returns:
        The comparisons of each named pair, and then those of all other pairs, in the order of the
        suite. The labels of one `[[method]]` only meet if they are named; see `variants`.
    """
    cells = _cells_of(runs)
    by_label = _grouped(cells, lambda cell: cell.label)
    listed = []
    for pair in named:
        is_exact = all(name in by_label for name in pair)
        for a, b in itertools.product(*(labels_like(name, by_label) for name in pair)):
            if a != b:
                met = _join(by_label[a], by_label[b], metric, is_named=True, is_exact=is_exact)
                listed += [Comparison(method, baseline, pair) for method, baseline in met]

    asked = {frozenset((each.method.label, each.baseline.label)) for each in listed}
    by_method = _grouped(cells, lambda cell: cell.roles.method)
    for first, second in itertools.combinations(by_method.values(), 2):
        met = _join(first, second, metric)
        listed += [Comparison(a, b) for a, b in met if frozenset((a.label, b.label)) not in asked]
    return listed


def comparisons_of_claim(claim: ClaimSpec, runs: Iterable[PlannedRun]) -> list[Comparison]:
    """Return the comparisons that a claim names, and that agree in its `by` and `match`."""
    cells = _cells_of(runs)
    keys = [key for _, key in claim.named("setting")]
    asked = {  # two patterns may match the same label
        (each.method.configuration, each.baseline.configuration): each
        for each in comparisons(cells, claim.pairs, metric=claim.metric)
        if each.pair and each.agrees_in(keys)
    }
    position = {label: i for i, label in enumerate(dict.fromkeys(cell.label for cell in cells))}
    return sorted(
        asked.values(), key=lambda c: (position[c.baseline.label], position[c.method.label])
    )


def explain_unmet(runs: Sequence[PlannedRun], named: Sequence[Pair], *, metric: str) -> str:
    """Say why named pairs have no comparison, in words that can follow "since"."""
    # The consensus distance means the same under every objective.
    in_consensus, in_metric = (
        any(each.pair for each in comparisons(runs, named, metric=name))
        for name in ("consensus", metric)
    )
    if in_consensus and not in_metric:
        return f"{METRICS[metric].label} depends on the objective, and theirs differ"
    return f"they have {NO_PAIR}"


def variants(runs: Iterable[PlannedRun], *, metric: str) -> list[list[PlannedRun]]:
    """Group the cells of a `[[method]]` that only differ in what their labels show, such as k.

    Any two cells of a group may be compared. They are not listed in pairs, since a sweep of a
    thousand values has half a million.
    """
    groups: list[list[PlannedRun]] = []
    for cells in _grouped(_cells_of(runs), lambda cell: cell.roles).values():
        keys = _keys_to_agree(cells, cells, metric) if cells[0].roles.labelled else None
        if keys is not None:
            groups += _grouped(cells, functools.partial(_values, keys)).values()
    return [group for group in groups if len({cell.label for cell in group}) > 1]


def _cells_of(runs: Iterable[PlannedRun]) -> list[PlannedRun]:
    """Return the first run of each cell."""
    return [of_cell[0] for of_cell in _grouped(runs, lambda run: run.configuration).values()]


def _join(
    first: Sequence[PlannedRun],
    second: Sequence[PlannedRun],
    metric: str,
    *,
    is_named: bool = False,
    is_exact: bool = False,
) -> Iterator[tuple[PlannedRun, PlannedRun]]:
    """Yield the cells of two methods that meet; `is_exact` if they are named without patterns."""
    # A method that sweeps algorithms under one label has other roles for each.
    sides = (_grouped(cells, lambda cell: cell.roles).values() for cells in (first, second))
    for own, others in itertools.product(*sides):
        keys = _keys_to_agree(own, others, metric, is_named=is_named, is_exact=is_exact)
        if keys is not None:
            partners = _grouped(others, functools.partial(_values, keys))
            yield from ((a, b) for a in own for b in partners.get(_values(keys, a), ()))


def _keys_to_agree(
    first: Sequence[PlannedRun],
    second: Sequence[PlannedRun],
    metric: str,
    *,
    is_named: bool = False,
    is_exact: bool = False,
) -> list[str] | None:
    """Return the keys on which two methods are joined; None if they are never compared."""
    a, b = _roles_in_pair(first[0].roles, second[0].roles, is_exact=is_exact)
    targets = {cell.spec.stop.metric for cell in (*first, *second) if cell.spec.stop}
    measured = targets if metric in TO_TARGET else {metric}
    of_objective = {key for name in measured for key in objective_of(name)}
    if any(roles.of(key) is Role.TUNED for roles in (a, b) for key in of_objective):
        return None  # each has chosen its own objective
    graph_a, graph_b = ({key for key in roles.swept if is_part(key, GRAPH)} for roles in (a, b))

    def must_agree(key: str) -> bool:
        roles = a.of(key), b.of(key)
        if min(roles) < Role.FIXED:
            return False
        if is_part(key, GRAPH):
            return overlaps(key, graph_a) if graph_a == graph_b else True
        condition = condition_of(key)
        if condition is None:
            # Each problem may have its own batch size, for example, and so may each method.
            return all(overlaps(key, each.swept - {"problem"}) for each in (a, b))
        n_sweeping = roles.count(Role.SWEPT)
        if condition is Condition.BUDGET and metric in TO_TARGET:
            return n_sweeping > 0  # a fixed budget only says when to give up
        if not is_named or key in of_objective:
            return True
        return n_sweeping > (condition in ONE_MAY_FIX)

    keys = [{key for cell in cells for key in cell.written} for cells in (first, second)]
    # An option that only one of the algorithms has is unused by the other.
    unused = {key for key in keys[0] ^ keys[1] if overlaps(key, ("algorithm", "network"))}
    return [*filter(must_agree, sorted((keys[0] | keys[1]) - unused))]


def _roles_in_pair(a: Roles, b: Roles, *, is_exact: bool) -> tuple[Roles, Roles]:
    """Adjust the roles of two methods to each other."""
    # "A, k=2" against "A, k=4" is about k, and so is any pair of such labels that is spelt out.
    about = a.labelled & b.labelled
    if not is_exact:
        about = frozenset(key for key in about if a.method == b.method and not condition_of(key))
    a, b = a.fixing(about), b.fixing(about)
    if GRAPH in a.unused | b.unused:  # what follows from the graph must then agree by itself
        return a.without_graph(), b.without_graph()
    return a, b


def _values(keys: Sequence[str], cell: PlannedRun) -> tuple[Scalar | None, ...]:
    return tuple(map(cell.written.get, keys))


def _grouped[K: Hashable](
    cells: Iterable[PlannedRun], key: Callable[[PlannedRun], K]
) -> dict[K, list[PlannedRun]]:
    groups = defaultdict(list)
    for cell in cells:
        groups[key(cell)].append(cell)
    return dict(groups)
