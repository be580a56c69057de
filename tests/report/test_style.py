"""The style of methods: the same in every figure, and different between methods."""

import copy
import dataclasses
from itertools import combinations

import numpy as np
import pytest
from pages import ONE_FIGURE, colours, draw

from teleport_bench.core.registry import ALGORITHMS, TOPOLOGIES
from teleport_bench.report.items import figures
from teleport_bench.report.results import Results
from teleport_bench.report.style import DASHES, PALETTE, USERS_COLOURS, style_of, styles_of

METHODS = {
    "D-SGD": {"algorithm": "dsgd"},
    "TELEPORTATION, k=1": {"algorithm": "teleportation", "active": 1},
    "TELEPORTATION, k=2": {"algorithm": "teleportation", "active": 2},
}


def test_the_style_of_a_method_does_not_depend_on_other_methods(hand):
    own = {
        "D-SGD": style_of("dsgd", 4, "ring").colour.lower(),
        "TELEPORTATION, k=1": style_of("teleportation", 1, "ring").colour.lower(),
        "TELEPORTATION, k=2": style_of("teleportation", 2, "ring").colour.lower(),
    }
    assert len(set(own.values())) == 3
    for size in (1, 3):
        for names in combinations(METHODS, size):

            def edit(source, names=names):
                source["method"] = [copy.deepcopy(METHODS[name]) for name in reversed(names)]
                source["figure"] = [ONE_FIGURE]

            seen = colours(draw(*hand(edit=edit))["svg"])
            assert {name for name in METHODS if own[name] in seen} == set(names)


# Machado, Oliveira and Fernandes 2009: how readers without red or green cones see linear RGB
VISION = {
    "normal": np.eye(3),
    "protan": [[0.1523, 1.0526, -0.2049], [0.1145, 0.7863, 0.0992], [-0.0039, -0.0481, 1.0520]],
    "deutan": [[0.3673, 0.8606, -0.2280], [0.2801, 0.6725, 0.0474], [-0.0118, 0.0429, 0.9689]],
}
XYZ = np.array([[0.4125, 0.3576, 0.1804], [0.2127, 0.7152, 0.0722], [0.0193, 0.1192, 0.9503]])


def linear(colour):
    c = np.array([int(colour[i : i + 2], 16) for i in (1, 3, 5)]) / 255
    return np.where(c <= 0.04045, c / 12.92, ((c + 0.055) / 1.055) ** 2.4)


def lab(rgb):
    """Return CIE L*a*b* of linear RGB."""
    t = XYZ @ np.clip(rgb, 0, 1) / XYZ.sum(1)
    x, y, z = np.where(t > 0.008856, np.cbrt(t), 7.787 * t + 16 / 116)
    return np.array([116 * y - 16, 500 * (x - y), 200 * (y - z)])


@pytest.mark.parametrize("vision", VISION)
def test_any_two_colours_differ_for_every_reader(vision):
    seen = {c: lab(np.array(VISION[vision]) @ linear(c)) for c in PALETTE}
    near = [(a, b) for a, b in combinations(seen, 2) if np.linalg.norm(seen[a] - seen[b]) < 15]
    assert near == []


@pytest.mark.parametrize("vision", VISION)
def test_the_colours_of_users_differ_from_all_others(vision):
    seen = {c: lab(np.array(VISION[vision]) @ linear(c)) for c in (*USERS_COLOURS, *PALETTE)}
    pairs = [(a, b) for a, b in combinations(seen, 2) if a in USERS_COLOURS]
    least = min(np.linalg.norm(seen[a] - seen[b]) for a, b in pairs)
    assert round(least) >= (28 if vision == "normal" else 13)


def test_every_colour_can_be_seen_on_white():
    contrast = {c: 1.05 / (XYZ[1] @ linear(c) + 0.05) for c in (*PALETTE, *USERS_COLOURS)}
    assert min(contrast.values()) >= 3, contrast


def test_every_registered_method_and_graph_has_its_own_style():
    topologies = TOPOLOGIES.names()
    assert len({style_of("dsgd", 8, name).dashes for name in topologies}) == len(topologies)
    looks = [
        (style.colour, style.marker)
        for entry in ALGORITHMS
        for k in ((1, 2, 4, 8, 16, 32, 64) if entry.component.partial_participation else (8,))
        for style in [style_of(entry.name, k, "ring")]
    ]
    assert len(set(looks)) == len(looks)
    assert {colour for colour, _ in looks} <= set(PALETTE)


@pytest.mark.parametrize("algorithm", ["teleportation", "sampled_allreduce"])
@pytest.mark.parametrize("k", [2**i for i in range(8)])
def test_a_method_gets_the_marker_of_its_k(algorithm, k, hand):
    def edit(source):
        source["method"] = [{"algorithm": algorithm, "active": k}]
        source["grid"] = {"nodes": [128], "seed": [0]}
        source["table"] = []

    (style,) = styles_of(Results.of(*hand(edit=edit))).values()
    assert style.marker == style_of(algorithm, k, "ring").marker


def test_dashes_appear_twice_in_a_legend():
    handle = 3.4 * 8.7 / 1.4  # its length over the width of a line
    assert max(map(sum, DASHES.values())) <= handle / 2


def test_your_own_methods_differ_in_colour_or_dashes(hand, monkeypatch):
    """With 17 of them and two of the project's, which keep their style."""
    names = [f"own_{i}" for i in range(17)]
    component = type("Own", (ALGORITHMS["dsgd"].component,), {})
    for name in names:
        entry = dataclasses.replace(ALGORITHMS["dsgd"], name=name, component=component)
        monkeypatch.setitem(ALGORITHMS._entries, name, entry)

    def edit(source):
        source["method"] = [{"algorithm": n, "label": n} for n in names]
        source["method"] += [{"algorithm": "dsgd"}, {"algorithm": "teleportation", "active": 4}]
        source["grid"] = {"nodes": [4], "seed": [0]}
        source["table"] = []

    looks = styles_of(Results.of(*hand(edit=edit)))
    assert len(looks) == 19
    assert len({(look.colour, look.dashes) for look in looks.values()}) == 19
    assert {looks[name].colour for name in names} == set(USERS_COLOURS)
    assert [label for label, look in looks.items() if look.is_users] == names
    assert looks["D-SGD"] == style_of("dsgd", 4, "ring")


def test_k_does_not_change_the_style_of_algorithms_that_do_not_choose_it():
    assert len({style_of("dsgd", k, "ring") for k in (1, 2, 8, 100)}) == 1


def test_methods_that_would_look_alike_differ_in_their_markers(hand):
    def edit(source):
        source["method"] = [
            {"algorithm": "dsgd", "momentum": beta, "label": f"beta {beta}"}
            for beta in (0.0, 0.5, 0.9)
        ] + [{"algorithm": "teleportation", "active": 2}]
        source["figure"] = [ONE_FIGURE | {"methods": ["beta 0.9"]}, ONE_FIGURE | {"name": "all"}]

    suite, records = hand(edit=edit)
    data = Results.of(suite, records)
    looks = styles_of(data)
    assert len(set(map(str, looks.values()))) == 4
    few = data.view(suite.spec.figure[0])
    assert styles_of(few) == {"beta 0.9": looks["beta 0.9"]}  # whatever else is shown


@pytest.mark.parametrize("x", ["nodes", "active"])  # against k, one line joins the methods
def test_the_style_of_a_figure_overrides_the_suite_s_in_that_figure_alone(hand, x):
    def edit(source):
        source["method"] = [method | {"label": label} for label, method in METHODS.items()]
        source["style"] = {"colours": {"TELEPORTATION*": "#123456"}}
        own = {"colours": {"TELEPORTATION*": "#654321"}, "order": ["TELEPORTATION*"]}
        figure = ONE_FIGURE | {"x": x} | ({"columns": "nodes"} if x == "active" else {})
        source["figure"] = [figure | {"style": own}, figure | {"name": "plain"}]

    suite, records = hand(edit=edit)
    results = Results.of(suite, records)
    own, plain = (figures.draw(results, spec).forms["svg"] for spec in suite.spec.figure)
    assert colours(own) - colours(plain) == {"#654321"}
    assert colours(plain) - colours(own) == {"#123456"}
    first = [next(iter(figures.lines_of(results, spec))) for spec in suite.spec.figure]
    assert [label[:5] for label in first] == ["TELEP", "D-SGD"]


def test_a_tuned_k_has_its_own_style():
    ways = ["search", "best", *(2**i for i in range(7))]
    assert len({style_of("teleportation", k, "ring")[:2] for k in ways}) == len(ways)
