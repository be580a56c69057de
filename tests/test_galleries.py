"""The generated pages are current, and agree with the literature."""

from __future__ import annotations

import math
import re
import runpy
import sys
from pathlib import Path

import pytest
from forked import call_in_a_process

DOCS = Path(__file__).parents[1] / "docs"


def check_page(name: str) -> None:
    program = str(DOCS / f"{name}.py")
    sys.path.insert(0, str(DOCS))
    sys.argv = [program, "--check"]
    runpy.run_path(program, run_name="__main__")


def cells_of(page: str, link_target: str) -> list[str]:
    """Return the other cells of the table row that begins with a link to this heading."""
    text = (DOCS / "reference" / f"{page}.md").read_text("utf-8")
    (row,) = re.findall(rf"^\| \[.*#{link_target}\) \|(.*)\|$", text, re.MULTILINE)
    return [cell.strip() for cell in row.split("|")]


@pytest.mark.parametrize("name", ["methods", "topologies", "published"])
def test_the_page_is_up_to_date(name: str) -> None:
    """In a separate process, since other tests register components."""
    call_in_a_process(check_page, name)


@pytest.mark.parametrize(
    ("name", "vectors"),
    [
        ("dsgd", 2 * 16),  # to both neighbours on a ring
        ("gradient_tracking", 2 * 2 * 16),  # the parameters and the tracker
        ("allreduce", 2 * (16 - 1)),  # Patarasuk and Yuan 2009
        ("relaysgd", 2 * (16 - 1)),  # both ways over each edge of a tree
        ("fedavg", 2 * 4),  # down to the active nodes, and back
        ("choco_sgd", 2 * 16 * 0.1 * 2),  # a tenth of the entries, each with its index
        ("demo", 7.4),  # 16 * 15 messages: 32 values and indices of 6 chunks, and a bias of 10
    ],
)
def test_methods_send_what_their_papers_say(name: str, vectors: float) -> None:
    assert float(cells_of("methods", name)[0]) == pytest.approx(vectors)


@pytest.mark.parametrize(
    ("name", "expected"),
    [  # momentum, local steps, AdamW, overlap, lost messages, dropout
        ("dsgd", ["✓", "", "✓", "", "✓", "✓*"]),  # it sends the result of its step
        ("extra", ["buffer", "", "", "✓", "", ""]),  # it sends the model before its step
        ("gradient_tracking", ["buffer", "", "", "partly", "✓", ""]),  # the tracker can wait
        ("fedavg", ["buffer", "✓", "", "", "", "✓"]),
    ],
)
def test_the_overview_tells_supported_settings_from_refused_ones(
    name: str, expected: list[str]
) -> None:
    assert cells_of("methods", name)[1:] == expected


def test_checks_that_need_the_graph_count_too() -> None:
    page = (DOCS / "reference/methods.md").read_text("utf-8")
    graphs = dict(re.findall(r"^## `(\w+)`$.*?\*\*Graphs:\*\* (.*?)$", page, re.M | re.DOTALL))
    assert graphs["d2"].endswith("Refused: only row-stochastic.")
    assert "Refused" not in graphs["sgp"]


def test_the_page_of_published_results_lists_every_such_suite() -> None:
    page = (DOCS.parent / "results/published/README.md").read_text("utf-8")
    files = {path.name for path in (DOCS.parent / "suites/published").glob("*.toml")}
    assert set(re.findall(r"suites/published/(\w+\.toml)", page)) == files


def test_the_rate_of_the_ring_is_its_spectral_gap() -> None:
    for n, cell in zip((12, 96), cells_of("topologies", "ring")[-2:], strict=True):
        second_eigenvalue = (1 + 2 * math.cos(2 * math.pi / n)) / 3
        assert cell == f"{1 - second_eigenvalue**2:.2g}"
