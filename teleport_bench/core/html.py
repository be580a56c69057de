"""Small pieces of HTML that show objects in notebooks, in the colours of the page."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

from markupsafe import Markup as Markup  # callers import it from here
from markupsafe import escape

WIDTH, HEIGHT = 120, 20  # size of a small curve in pixels


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> Markup:
    """Return a table; cells are escaped unless they are `Markup`."""

    def line(cells: Sequence[str], tag: str) -> str:
        return "".join(
            f'<{tag} style="text-align:{"right" if i else "left"}">{escape(cell)}</{tag}>'
            for i, cell in enumerate(cells)
        )

    body = "".join(f"<tr>{line(row, 'td')}</tr>" for row in rows)
    return Markup(f"<table><thead><tr>{line(head, 'th')}</tr></thead><tbody>{body}</tbody></table>")


def titled(title: str, *parts: str) -> str:
    """Return a title in bold with parts below it; texts are escaped unless they are `Markup`."""
    below = "".join(f"<div>{escape(part)}</div>" for part in parts if part)
    return f"<div><strong>{escape(title)}</strong>{below}</div>"


def curve(x: Sequence[float], y: Sequence[float]) -> Markup:
    """Return a small curve without axes, as SVG."""
    known = [(a, b) for a, b in zip(x, y, strict=True) if not math.isnan(b)]
    heights = [b for _, b in known] or [0.0]
    low, high, first = min(heights), max(heights), x[0]
    across, up = x[-1] - first or 1, high - low or 1
    points = " ".join(
        f"{WIDTH * (a - first) / across:.1f},{HEIGHT * (high - b) / up:.1f}" for a, b in known
    )
    return Markup(
        f'<svg width="{WIDTH}" height="{HEIGHT}" viewBox="-2 -2 {WIDTH + 4} {HEIGHT + 4}">'
        f'<polyline points="{points}" fill="none" stroke="currentColor" stroke-width="1.5"/></svg>'
    )


def graphs(n_nodes: int, rounds: Sequence[Iterable[tuple[int, int]]]) -> Markup:
    """Return graphs side by side as SVG, their nodes on a circle; rounds: the edges of each."""
    side, radius = 160, 70
    angles = [2 * math.pi * i / n_nodes for i in range(n_nodes)]
    at = [(side / 2 + radius * math.sin(a), side / 2 - radius * math.cos(a)) for a in angles]
    size = max(1.0, 4.0 - n_nodes / 32)
    shown = []
    for t, edges in enumerate(rounds):
        ends = ((*at[i], *at[j]) for i, j in edges)
        lines = "".join(f"M{a:.1f} {b:.1f}L{c:.1f} {d:.1f}" for a, b, c, d in ends)
        dots = "".join(f'<circle cx="{x:.1f}" cy="{y:.1f}" r="{size:.1f}"/>' for x, y in at)
        path = f'<path d="{lines}" stroke="#888" stroke-width="1" fill="none"/>'
        shown.append(f'<g transform="translate({t * side})" fill="#0072B2">{path}{dots}</g>')
    width = side * len(shown)
    return Markup(
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{side}">'
        f"{''.join(shown)}</svg>"
    )
