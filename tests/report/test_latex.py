"""Tables in LaTeX: every committed one fits its column of text, as checked by pdflatex."""

from __future__ import annotations

import dataclasses
import re
import shutil
import subprocess
import unicodedata
from pathlib import Path

import pytest
from pages import rows_of

from teleport_bench.report.latex import THIN, latex, with_powers
from teleport_bench.report.table import Table

RESULTS = Path(__file__).parents[2] / "results"
DOCUMENT = r"""\documentclass{article}
\usepackage[paperwidth=20cm, paperheight=29cm, textwidth=%dpt, textheight=%s]{geometry}
\usepackage{booktabs}
\setlength{\parindent}{0pt}\hfuzz=0.1pt
\begin{document}
%s
\end{document}
"""


def read(path: Path) -> Table:
    """Return the table of a Markdown file, with its texts and their alignment."""
    text = re.sub(r"\\([!-/:-@\[-`{-~])", r"\1", path.read_text("utf-8").replace(r"\|", "¦"))
    heads, rule, *rows = rows_of(text)
    texts = [i for i, cell in enumerate(rule) if not cell.endswith(":")]
    return Table(path.stem, path.stem, heads, heads, rows, texts=texts)


def compiled(folder: Path, tables: dict[str, str], points: int, height="26cm") -> dict[str, str]:
    """Set tables with pdflatex on a page each, and return its errors by name, for tables that are
    too large or not valid LaTeX."""
    body = "\n".join(
        f"\\typeout{{TABLE {name}}}\n{text}\n\\clearpage" for name, text in tables.items()
    )
    (folder / "all.tex").write_text(DOCUMENT % (points, height, body), "utf-8")
    command = ["pdflatex", "-interaction=nonstopmode", "all.tex"]
    done = subprocess.run(command, cwd=folder, capture_output=True, check=False)
    log = re.split(r"TABLE (.*)\n", done.stdout.decode("latin-1"))
    assert len(log) == 2 * len(tables) + 1, log[-1][-3000:]
    return {
        name: found[0]
        for name, text in zip(log[1::2], log[2::2], strict=True)
        if (found := re.search(r"Overfull \\[hv]box.*|Float too large.*|! .*\n.*\n.*", text))
    }


LABELS = [
    'a | b "c"',
    "`a` 'b' -- c, ,,d ?`",
    "μ-law κ λ π ω Ω",
    "k ≠ 4 ≈ 5",
    "linux0 half* 8 x y",
    "a\\b{c}&d",
    "Müller, Łódź 20°C",
    "10⁻⁵ CO₂ x₁²₂ f*²",
    "ŷ x̂ θ̂",
    "✓ ✗ ★",
    "λάδα «q» ą",
    "𝒩(0, 1)",
]


def test_a_label_is_printed_unchanged(tmp_path: Path) -> None:
    if not shutil.which("pdflatex") or not shutil.which("pdftotext"):
        pytest.skip("no pdflatex and pdftotext on this machine")
    tables = {str(i): Table("t", "", ["m"], ["m"], [[x]]).latex() for i, x in enumerate(LABELS)}
    assert compiled(tmp_path, tables, 397) == {}
    command = ["pdftotext", "-layout", "all.pdf", "-"]
    pages = subprocess.run(command, cwd=tmp_path, capture_output=True, check=True).stdout.decode()
    for label, page in zip(LABELS, pages.split("\f"), strict=False):
        found = set(unicodedata.normalize("NFKC", page))
        # what old fonts draw from parts, or under another name, is no letter of the text
        expected = {*unicodedata.normalize("NFKC", label)} - {*"≠Łźą«»̂ŷά−*"}
        assert expected <= found, (label, page)


@pytest.mark.parametrize("points", [397, 240], ids=["one column", "one of two columns"])
def test_every_committed_table_fits_its_column_in_latex(points: int, tmp_path) -> None:
    if not shutil.which("pdflatex"):
        pytest.skip("no pdflatex on this machine")
    files = sorted(RESULTS.rglob("tables/*.md"))
    tables = {p.relative_to(RESULTS).as_posix(): read(p).latex(points) for p in files}
    assert len(tables) > 70
    assert compiled(tmp_path, tables, points) == {}, "see"


def test_floats_with_long_captions_and_wrapped_cells_fit_a_page_of_nine_inches(tmp_path) -> None:
    if not shutil.which("pdflatex"):
        pytest.skip("no pdflatex on this machine")
    tables = {}
    for path in sorted(RESULTS.glob("paper/*/tables/*.md")):
        caption = "A run reaches a value at the first evaluation that is at least as good. " * 15
        table = dataclasses.replace(read(path), caption=caption)
        tables[f"{path.parts[-3]}/{path.stem}"] = table.latex_float()
    assert len(tables) > 30
    errors = compiled(tmp_path, tables, 397, "9in")
    # Without the groups of their headings, a few of these tables need both columns of a paper.
    assert {name: text for name, text in errors.items() if "hbox" not in text} == {}


@pytest.mark.parametrize("label", ["<b>A</b>", "<i>k</i>=4", "A <p> B"])
def test_tags_are_no_formula(label: str) -> None:
    assert "$" not in latex(label)


@pytest.mark.parametrize(
    ("numbers", "shown"),
    [
        ((7.4e-5, 1.3e-5, 4.2e-4), "7.4 [1.3, 42]·10⁻⁵"),
        ((1.2e-3, 9e-4, 1.6e-3), "12 [9.0, 16]·10⁻⁴"),
    ],
)
def test_a_ratio_and_its_interval_keep_their_digits(numbers: tuple[float, ...], shown: str) -> None:
    assert with_powers("×{:.1e} [{:.1e}, {:.1e}]".format(*numbers), numbers) == shown.replace(
        " ", THIN
    )
