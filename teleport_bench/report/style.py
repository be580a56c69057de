"""Chooses each method's colour, marker and dashes, which are the same in every figure."""

from __future__ import annotations

import hashlib
import itertools
import math
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from teleport_bench.algorithms import Algorithm
from teleport_bench.core.registry import ALGORITHMS
from teleport_bench.record.own_components import own_components
from teleport_bench.report.results import Results
from teleport_bench.spec.run import RunSpec
from teleport_bench.suite.styles import StyleSpec, of_label

# Any two colours differ by 15 or more (CIE 1976), also for readers with red-green colour blindness,
# and each has a contrast of 3 or more on white.
BLACK = "#000000"
VERMILION = "#d55e00"
TEAL = "#127b66"
OCHRE = "#bd8746"
GREEN = "#2aa271"
MAGENTA = "#b64091"
OLIVE = "#4f5800"
GREY = "#8c9296"
WINE = "#7a0f51"
VIOLET = "#592aa6"
CYAN = "#1c9ec1"
AZURE = "#407be0"
BLUE = "#055ae0"
NAVY = "#17387c"
INK = "#040c33"
PALETTE = (
    *(VERMILION, BLUE, GREEN, MAGENTA, BLACK, CYAN, OLIVE, VIOLET, OCHRE, NAVY, GREY, WINE),
    *(AZURE, TEAL, INK),
)

USERS_COLOURS = ("#d00850", "#0000f8", "#684030", "#f830b8", "#285870", "#c00818")
"""The colours of users' methods. They differ from each other and from those of `PALETTE` by 28 or
more, and by 13 or more for readers with red-green colour blindness.
"""

METHOD_PARTS = ("algorithm", "optimizer", "mixing", "topology")
"""The settings in which a user's component can make a method the user's own."""

FIRST_STYLES = {
    "dsgd": (VERMILION, "X"),
    "accelerated_gossip": (VERMILION, "D"),
    "ad_psgd": (GREEN, "v"),
    "ad_psgd_async": (GREEN, "^"),
    "allreduce": (BLACK, "p"),
    "choco_sgd": (OLIVE, "s"),
    "client_sampling": (GREEN, "s"),
    "d2": (MAGENTA, "*"),
    "d_cliques": (OCHRE, "p"),
    "dadam": (GREY, "^"),
    "dcd": (MAGENTA, "p"),
    "decentlam": (OLIVE, "h"),
    "deep_squeeze": (GREEN, "8"),
    "demo": (BLACK, "d"),
    "diloco": (BLACK, "s"),
    "dsgd_compressed": (VERMILION, "s"),
    "eager_diloco": (BLACK, ">"),
    "epidemic": (GREY, "d"),
    "exact_diffusion": (WINE, "8"),
    "extra": (OLIVE, "d"),
    "fedavg": (OCHRE, "v"),
    "gossip_pga": (VERMILION, "^"),
    "gradient_tracking": (GREEN, "P"),
    "lbfgs": (BLACK, "*"),
    "local_sgd": (TEAL, "<"),
    "momentum_tracking": (OLIVE, "P"),
    "moshpit": (BLACK, "P"),
    "motef": (GREEN, "X"),
    "nids": (TEAL, "h"),
    "noloco": (GREY, "o"),
    "opapc": (OLIVE, "*"),
    "overlap_sgp": (TEAL, "X"),
    "proxskip": (MAGENTA, "D"),
    "qg_dsgdm": (VIOLET, ">"),
    "relaysgd": (OCHRE, "h"),
    "sampled_aggregator": (CYAN, "p"),
    "sampled_allreduce": (VERMILION, "p"),
    "sampled_allreduce_compressed": (INK, "p"),
    "scaffold": (TEAL, "s"),
    "sgp": (VIOLET, "X"),
    "slowmo": (TEAL, "D"),
    "streaming_diloco": (BLACK, "D"),
    "swift": (MAGENTA, "v"),
    "teleportation_ahead": (VIOLET, "o"),
    "teleportation_compressed": (WINE, "o"),
    "teleportation_walk": (NAVY, "o"),
}
"""Colour and marker of each algorithm; for other algorithms they follow from the name."""
TOKENS = (CYAN, AZURE, BLUE, NAVY, INK)
"""Colours of TELEPORTATION with k = 1, 2, 4, 8, and 16 or more active nodes."""
K_MARKERS = {"search": ">", "best": "<"} | dict(enumerate("os^DvP*"))
"""The marker for each number of active nodes k, by log2(k), or by the way in which k is tuned."""
WITH_OTHER_K_MARKERS = (
    *("sampled_aggregator", "sampled_allreduce", "sampled_allreduce_compressed"),
    "teleportation_walk",
)
"""The algorithms for which no colour is left with all of `K_MARKERS`."""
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
    "hypercube": (6, 1, 1, 1),
    "double_binary_trees": (3, 1, 3, 1, 1, 1),
    "u_equi_static": (2, 1, 1, 3),
    "od_equi_dyn": (5, 1, 3, 1),
    "dynamic_regular": (2, 3),
    "d_cliques": (4, 3),
    "one_peer_ring": (3, 1),
}
"""Dash patterns, as lengths of dashes and gaps in line widths. Each is short enough to repeat
within a legend entry.
"""
NAMED = {"solid": (), "dashed": (4, 1.5), "dotted": (1, 1), "dashdot": (4, 1.2, 1, 1.2)}


class Style(NamedTuple):
    """The style of a line."""

    colour: str
    """Its colour, as matplotlib accepts it."""
    marker: str
    """The marker of its points, as a code of matplotlib."""
    dashes: tuple[float, ...]
    """The lengths of dashes and gaps, in line widths; empty for a solid line."""
    is_users: bool = False
    """Whether the method is a user's. Its line is then thicker, and its markers are outlined."""

    @property
    def linestyle(self) -> Any:
        """The dashes in the form of matplotlib."""
        return (0, self.dashes) if self.dashes else "-"

    @property
    def line(self) -> dict[str, Any]:
        """Colour, marker and dashes as arguments of `Axes.plot`."""
        width = {"linewidth": 2.2} if self.is_users else {}
        return self.marks | {"linestyle": self.linestyle} | width

    @property
    def marks(self) -> dict[str, Any]:
        """Arguments of `Axes.plot` for points that no line joins."""
        edge = "black" if self.is_users else "white"
        look = {"color": self.colour, "marker": self.marker, "markeredgecolor": edge}
        return look | {"linestyle": "none"}


def style_of(algorithm: str, active: int | str, topology: str) -> Style:
    """Choose the default style of a method.

    Args:
        algorithm: The registered name, which decides colour and marker.
        active: The number of active nodes k, or how it is tuned ("search" or "best"). It decides
            the marker of algorithms that have active nodes, and the colour of TELEPORTATION.
        topology: The registered name, which decides the dashes.

    Returns:
        The style, which another method may have too; see `styles_of`.
    """
    # A hash of the name gives an unlisted algorithm or topology the same style in every report.
    number = _hash(algorithm)
    fallback = (PALETTE[number % len(PALETTE)], MARKERS[number % len(MARKERS)])
    colour, marker = FIRST_STYLES.get(algorithm, fallback)
    component = ALGORITHMS[algorithm].component
    if (
        isinstance(component, type)
        and issubclass(component, Algorithm)
        and component.partial_participation
    ):
        step = active if isinstance(active, str) else min(round(math.log2(active)), 6)
        marker = K_MARKERS[step]
        if algorithm in WITH_OTHER_K_MARKERS and isinstance(step, int):
            marker = "<>p8dhH"[step]
        if algorithm == "teleportation":
            colour = BLUE if isinstance(step, str) else TOKENS[min(step, len(TOKENS) - 1)]
    dashes = DASHES.get(topology, (2 + _hash(topology) % 4, 1, 1 + _hash(topology) % 2, 1))
    return Style(colour, marker, dashes)


def alternatives(style: Style, *, colours: bool = False) -> Iterator[Style]:
    """Yield a style, and then endless variations to use if it is taken.

    Args:
        style: The preferred style.
        colours: Try all other colours before changing the dashes. Otherwise only dashes change.

    Yields:
        Styles, in order of preference.
    """
    # After the named dashes come ever longer dash-dot patterns, so the supply never ends.
    more = ((4 + i, 2, 1, 2) for i in itertools.count())
    start = PALETTE.index(style.colour) if colours else 0
    others = PALETTE[start:] + PALETTE[:start] if colours else (style.colour,)
    for dashes in itertools.chain((style.dashes,), DASHES.values(), more):
        for colour in others:
            yield style._replace(colour=colour, dashes=dashes)


def markers_from(marker: str) -> tuple[str, ...]:
    """List a marker, and then those to use if it is taken.

    Args:
        marker: The preferred marker, which need not be one of `MARKERS`.

    Returns:
        Distinct markers, in order of preference.
    """
    start = MARKERS.index(marker) if marker in MARKERS else 0
    return tuple(dict.fromkeys((marker, *MARKERS[start:], *MARKERS[:start])))


def _hash(name: str) -> int:
    return hashlib.blake2b(name.encode(), digest_size=4).digest()[0]


def _users_methods(specs: Mapping[str, RunSpec]) -> list[str]:
    """Return the labels of the methods with a user's algorithm or another part of the user's own.

    A part that all methods have, such as a topology, belongs to the task and does not count.
    """
    own = {}
    for label, spec in specs.items():
        settings = spec.model_dump(mode="json", include={*METHOD_PARTS})
        own[label] = set(own_components(settings | {"problem": {"name": None}}))
    common = set.intersection(*own.values()) if own else set()
    return [
        label
        for label, spec in specs.items()
        if own[label] - common or ALGORITHMS.describe(spec.algorithm["name"]) in own[label]
    ]


def styles_of(results: Results, look: StyleSpec | None = None) -> dict[str, Style]:
    """Give each method a style, so that no two of the suite share both colour and dashes.

    Methods of one built-in algorithm share its colour. Users' methods have colours that no built-in
    one has, in the order of the suite.

    Args:
        results: The results of a suite, or the part of them that a figure shows.
        look: The style keys of that figure; by default the suite's.

    Returns:
        The style of each method that has reported runs, by label, in the order of the legend.
    """
    runs = {run.label: run for run in results.suite.planned()}
    graphs = {(run.label, run.spec.topology["name"]) for run in results.suite.planned()}
    n_graphs = Counter(label for label, _ in graphs)
    users_labels = _users_methods({label: run.spec for label, run in runs.items()})
    styles: dict[str, Style] = {}
    used_lines: set[tuple[str, tuple[float, ...]]] = set()  # colour and dashes
    marker_uses: Counter[tuple[str, str]] = Counter()  # by colour and marker
    for label in sorted(runs, key=lambda label: label in users_labels):  # built-in ones first
        spec = runs[label].spec
        active = runs[label].search or spec.n_active
        # Dashes name a graph, so a method on several has the solid line of the ring.
        graph = spec.topology["name"] if n_graphs[label] == 1 else "ring"
        preferred = style_of(spec.algorithm["name"], active, graph)
        if label in users_labels:
            colour = USERS_COLOURS[users_labels.index(label) % len(USERS_COLOURS)]
            uses = Counter(style.marker for style in styles.values())
            marker = min(MARKERS, key=lambda marker: uses[marker])
            preferred = preferred._replace(colour=colour, marker=marker, is_users=True)
        style = next(s for s in alternatives(preferred) if (s.colour, s.dashes) not in used_lines)

        # Take the marker that this colour has used least, starting at the preferred one.
        marker = min(markers_from(style.marker), key=lambda m: marker_uses[style.colour, m])
        styles[label] = style._replace(marker=marker)
        used_lines.add((style.colour, style.dashes))
        marker_uses[style.colour, marker] += 1

    reported = {run.method for run in results.reported}
    look = look or results.suite.style()
    labels = [label for label in look.sorted(runs) if label in reported]
    return {label: apply_overrides(styles[label], label, look) for label in labels}


def apply_overrides(style: Style, label: str, look: StyleSpec) -> Style:
    """Return a style with the changes that the style keys have for the label."""
    changes: dict[str, Any] = {
        "colour": of_label(look.colours, label),
        "marker": of_label(look.markers, label),
        "dashes": NAMED.get(of_label(look.lines, label) or ""),
    }
    return style._replace(**{name: value for name, value in changes.items() if value is not None})
