"""The style of each method, which is the same in every figure."""

from __future__ import annotations

import hashlib
import itertools
import math
from collections import Counter
from collections.abc import Iterator
from typing import Any, NamedTuple

from teleport_bench.algorithms import Algorithm
from teleport_bench.core.registry import ALGORITHMS
from teleport_bench.report.results import Results
from teleport_bench.suite.styles import StyleSpec, of_label

# Any two differ by 15 or more (CIE 1976) for readers with and without red or green cones, and each
# has a contrast of 3 or more on white.
BLACK, VERMILION, TEAL, OCHRE, GREEN = "#000000", "#d55e00", "#127b66", "#bd8746", "#2aa271"
MAGENTA, OLIVE, GREY, WINE, VIOLET = "#b64091", "#4f5800", "#8c9296", "#7a0f51", "#592aa6"
CYAN, AZURE, BLUE, NAVY, INK = "#1c9ec1", "#407be0", "#055ae0", "#17387c", "#040c33"
PALETTE = (
    *(VERMILION, BLUE, GREEN, MAGENTA, BLACK, CYAN, OLIVE, VIOLET, OCHRE, NAVY, GREY, WINE),
    *(AZURE, TEAL, INK),
)

FIRST_STYLES = {
    "dsgd": (VERMILION, "X"),
    "ad_psgd": (GREEN, "v"),
    "allreduce": (BLACK, "p"),
    "choco_sgd": (OLIVE, "s"),
    "client_sampling": (GREEN, "s"),
    "d2": (MAGENTA, "*"),
    "dcd": (MAGENTA, "p"),
    "decentlam": (OLIVE, "h"),
    "deep_squeeze": (GREEN, "8"),
    "diloco": (BLACK, "s"),
    "epidemic": (GREY, "d"),
    "exact_diffusion": (WINE, "8"),
    "fedavg": (OCHRE, "v"),
    "gossip_pga": (VERMILION, "^"),
    "gradient_tracking": (GREEN, "P"),
    "local_sgd": (TEAL, "<"),
    "noloco": (GREY, "o"),
    "qg_dsgdm": (VIOLET, ">"),
    "relaysgd": (OCHRE, "h"),
    "sgp": (VIOLET, "X"),
    "slowmo": (TEAL, "D"),
    "teleportation_ahead": (VIOLET, "o"),
    "teleportation_compressed": (WINE, "o"),
}
"""Colour and marker of each algorithm; for other algorithms they follow from the name."""
TOKENS = (CYAN, AZURE, BLUE, NAVY, INK)
"""Colours of TELEPORTATION with k = 1, 2, 4, 8, and 16 or more active nodes."""
K_MARKERS = {"search": ">", "best": "<"} | dict(enumerate("os^DvP*"))
"""Markers by log2(k), or by the way in which k is tuned."""
MARKERS = tuple("os^DvPX<>phd8*")

DASHES: dict[str, tuple[float, ...]] = {
    "ring": (),
    "exponential": (2, 1),
    "base": (5, 2),
    "torus": (4, 1.2, 1, 1.2),
    "one_peer_exponential": (1, 1),
    "complete": (4, 1, 1, 1, 1, 1),
    "star": (1, 2.5),
    "random_regular": (3, 3),
    "erdos_renyi": (2, 1, 2, 3),
    "simple_base": (5, 1, 2, 1),
    "hyper_hypercube": (3, 1, 1, 1, 1, 2.5),
    "equi_static": (1, 1, 1, 3),
    "equi_dyn": (6.5, 1),
    "chain": (1, 1, 3, 1),
    "tree": (4, 1, 2, 1, 1, 1),
    "grid": (3, 1, 3, 3),
    "graph": (2, 2),
    "k_regular_cycles": (5, 1, 1, 1, 1, 1),
    "matcha": (1, 1, 1, 1, 1, 4),
    "random_pairs": (3, 1.5, 1, 1.5),
    "random_digraph": (2, 1, 1, 1, 1, 1),
}
"""Dashes and gaps, in widths of the line: short enough to be seen twice in a legend."""
NAMED = {"solid": (), "dashed": (4, 1.5), "dotted": (1, 1), "dashdot": (4, 1.2, 1, 1.2)}


class Style(NamedTuple):
    """The style of a line; dashes: lengths of dashes and gaps, () for a solid line."""

    colour: str
    marker: str
    dashes: tuple[float, ...]

    @property
    def linestyle(self) -> Any:
        """The dashes in the form of matplotlib."""
        return (0, self.dashes) if self.dashes else "-"

    @property
    def line(self) -> dict[str, Any]:
        """Colour, marker and dashes as arguments of `Axes.plot`."""
        return self.marks | {"linestyle": self.linestyle}

    @property
    def marks(self) -> dict[str, Any]:
        """Arguments of `Axes.plot` for points that no line joins."""
        look = {"color": self.colour, "marker": self.marker, "markeredgecolor": "white"}
        return look | {"linestyle": "none"}


def style_of(algorithm: str, active: int | str, topology: str) -> Style:
    """Choose colour and marker by algorithm, in TELEPORTATION also by k, or by how it is tuned
    ("search", "best"), and dashes by topology."""
    number = _hash(algorithm)
    usual = PALETTE[number % len(PALETTE)], MARKERS[number % len(MARKERS)]
    colour, marker = FIRST_STYLES.get(algorithm, usual)
    component = ALGORITHMS[algorithm].component
    if isinstance(component, type) and issubclass(component, Algorithm) and component.partial:
        step = active if isinstance(active, str) else min(round(math.log2(active)), 6)
        marker = K_MARKERS[step]
        if algorithm == "teleportation":
            colour = BLUE if isinstance(step, str) else TOKENS[min(step, len(TOKENS) - 1)]
    dashes = DASHES.get(topology, (2 + _hash(topology) % 4, 1, 1 + _hash(topology) % 2, 1))
    return Style(colour, marker, dashes)


def alternatives(style: Style, *, colours: bool = False) -> Iterator[Style]:
    """Yield the style, then an endless series of others: first with other `colours` if set, then
    with other dashes."""
    more = ((4 + i, 2, 1, 2) for i in itertools.count())
    start = PALETTE.index(style.colour) if colours else 0
    others = PALETTE[start:] + PALETTE[:start] if colours else (style.colour,)
    for dashes in itertools.chain((style.dashes,), DASHES.values(), more):
        for colour in others:
            yield style._replace(colour=colour, dashes=dashes)


def _hash(name: str) -> int:
    return hashlib.blake2b(name.encode(), digest_size=4).digest()[0]


def styles_of(results: Results) -> dict[str, Style]:
    """Return the style of each method shown; no two methods of the suite share colour and dashes.
    Methods of one algorithm share its colour. The user's own algorithms have unused colours, if
    there are any."""
    runs = {run.label: run for run in results.suite.planned()}
    ours = {*FIRST_STYLES, "teleportation"}
    own = {label: run.spec.algorithm["name"] not in ours for label, run in runs.items()}
    styles: dict[str, Style] = {}
    lines: set[tuple[Any, ...]] = set()  # colour and dashes of the methods so far
    marked: Counter[tuple[str, str]] = Counter()  # how many of them have a colour and a marker
    for label in sorted(runs, key=lambda label: own[label]):
        spec = runs[label].spec
        active = runs[label].search or spec.n_active
        first = style_of(spec.algorithm["name"], active, spec.topology["name"])
        free = (s for s in alternatives(first, colours=own[label]) if s[::2] not in lines)
        used = {colour for colour, _ in lines}
        if own[label] and len(used) < len(PALETTE):  # rather another colour than other dashes
            free = (s for s in alternatives(first, colours=True) if s.colour not in used)
        style = next(free)
        start = MARKERS.index(style.marker)
        marker = min(MARKERS[start:] + MARKERS[:start], key=lambda m: marked[style.colour, m])
        styles[label] = style = style._replace(marker=marker)
        lines.add(style[::2])
        marked[style[:2]] += 1
    shown = {run.label for run in results.reported}
    look = results.suite.style()
    return {
        label: _styled(styles[label], label, look) for label in look.sorted(runs) if label in shown
    }


def _styled(style: Style, label: str, look: StyleSpec) -> Style:
    """Return a style with the changes that [style] has for the label."""
    own = {"colour": of_label(look.colours, label), "marker": of_label(look.markers, label)}
    changes: dict[str, Any] = own | {"dashes": NAMED.get(of_label(look.lines, label) or "")}
    return style._replace(**{name: value for name, value in changes.items() if value is not None})
