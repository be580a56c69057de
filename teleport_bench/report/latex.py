"""Texts and tables as LaTeX source that needs no package except booktabs."""

from __future__ import annotations

import functools
import itertools
import math
import re
import unicodedata
from collections.abc import Iterable, Mapping, Sequence
from typing import Any


def _commands(characters: str, names: str) -> dict[str, str]:
    """Map each character to the LaTeX command of the corresponding word in `names`."""
    return {c: rf"\{name} " for c, name in zip(characters, names.split(), strict=True)}


RELATIONS = {"−": "-", "+": "+", "<": "<", ">": ">", "=": "="} | _commands(
    "±×÷·≥≤≠≈≡∼≃≅∝≪≫∈∉⊂⊆⊃⊇∪∩∧∨⊕⊗∘→←↔⇒⇐⇔↦↑↓",
    "pm times div cdot ge le ne approx equiv sim simeq cong propto ll gg in notin subset subseteq "
    "supset supseteq cup cap wedge vee oplus otimes circ to leftarrow leftrightarrow Rightarrow "
    "Leftarrow Leftrightarrow mapsto uparrow downarrow",
)
"""The LaTeX source of relations and operators, such as ≤, by their Unicode character."""

SYMBOLS = {
    **RELATIONS,
    **_commands(
        "αβγδεζηθικλμνξπρςστυφχψωϵϑϖϱϕΓΔΘΛΞΠΣΥΦΨΩ",
        "alpha beta gamma delta varepsilon zeta eta theta iota kappa lambda mu nu xi pi rho "
        "varsigma sigma tau upsilon varphi chi psi omega epsilon vartheta varpi varrho phi "
        "Gamma Delta Theta Lambda Xi Pi Sigma Upsilon Phi Psi Omega",
    ),
    **{
        c: rf"\mathrm{{{latin}}}"
        for c, latin in zip("ΑΒΕΖΗΙΚΜΝΟΡΤΧο", "ABEZHIKMNOPTXo", strict=True)
    },
    **_commands(
        "∇√∞∂∑∏∫∀∃¬∅∗⋆△⟨⟩⌈⌉⌊⌋ℓℏℜℑℵ⊤⊥",
        "nabla surd infty partial sum prod int forall exists neg emptyset ast star triangle langle "
        "rangle lceil rceil lfloor rfloor ell hbar Re Im aleph top bot",
    ),
    **{c: rf"\mathbf{{{unicodedata.normalize('NFKC', c)}}}" for c in "ℂℍℕℙℚℝℤ"},
    "‖": r"\|",
    "∥": r"\|",
}
"""The LaTeX source of mathematical symbols, such as Greek letters, by their Unicode character."""

ACCENTS = _commands(
    "\u0300\u0301\u0302\u0303\u0304\u0305\u0306\u0307\u0308\u030a\u030c\u20d7",
    "grave acute hat tilde bar bar breve dot ddot mathring check vec",
)
"""The LaTeX commands for Unicode's combining accents, such as the bar in x̄."""

RAISED = "⁰¹²³⁴⁵⁶⁷⁸⁹⁺⁻⁼⁽⁾ⁿⁱᵀ"
LOWERED = "₀₁₂₃₄₅₆₇₈₉₊₋₌₍₎ₐₑₒₓₕₖₗₘₙₚₛₜᵢⱼ"

_DINGBATS = {i: chr(0x26E0 + i) for i in range(33, 127)} | dict(
    zip((37, 42, 43, 72, 108, 110, 115, 116, 117, 119), "☎☛☞★●■▲▼◆◗", strict=True)
)
"""The position of some symbols in the font Zapf Dingbats, by their Unicode character."""

OTHERS = {
    "\\": r"\textbackslash{}",
    **{c: rf"\{c}" for c in "&%$#_{}"},
    "~": r"\textasciitilde{}",
    "^": r"\textasciicircum{}",
    "`": r"\textasciigrave{}",
    "'": r"\textquotesingle{}",
    '"': r"\texttt{\symbol{34}}",
    "<": r"\ensuremath{<}",
    ">": r"\ensuremath{>}",
    "|": r"\textbar{}",
    "–": "--",
    "—": "---",
    "…": r"\dots{}",
    **{c: rf"{{\fontencoding{{T1}}\selectfont {c}}}" for c in "«»‹›„‚ÐðÞþĐđŊŋĄąĘęĮįŲųǪǫ"},
    **{c: rf"{{\usefont{{U}}{{pzd}}{{m}}{{n}}\symbol{{{i}}}}}" for i, c in _DINGBATS.items()},
}
"""The LaTeX source of further characters that need escaping in ordinary text."""

_PART = (
    rf"(?:x_i|x0(?!\w)|(?<![A-Za-z])[A-Za-z](?![A-Za-z])[{''.join(ACCENTS)}]?|(?<=[A-Za-z])\*"
    rf"|(?<=\d)e[+-]?\d+|[\d()\[\]/.,%{re.escape(''.join(SYMBOLS))}{RAISED}{LOWERED}])"
)
_JOIN = rf"(?: (?=[{re.escape(''.join(RELATIONS))}])|(?<=[{re.escape(''.join(RELATIONS))}]) )"
_ALIKE = re.compile(rf"(?<!\S)(?!= )({_PART}+(?:{_JOIN}{_PART}+)*(?<![,.]))(?=[,.;:]*(?: |$))")
"""A regex for words joined by relations, such as `k = 4`, which could be set as one formula."""
_FORMULA = re.compile(r"[^\x00-\x7f]|x0|f\*|[<>=]| \+ |^\d*[nkpTxf](\(.*)?$")
"""A regex that tells whether such words really are a formula: `k`, `2T`, `k=4`, `f*` and `f(x0)`
are, `a` and `5` are not.
"""


@functools.lru_cache(maxsize=10_000)
def latex(text: str) -> str:
    """Convert a string to LaTeX source, with formulas in math mode: `k = 4` becomes `$k = 4$`."""
    parts = _ALIKE.split(unicodedata.normalize("NFC", text))
    return "".join(
        f"${_symbols(part)}$" if i % 2 and _FORMULA.search(part) else _plain(part)
        for i, part in enumerate(parts)
    )


_TOKEN = re.compile(
    rf"""(?P<letter>[A-Za-z{"".join(SYMBOLS)}])(?P<accents>[{"".join(ACCENTS)}]+)
    | (?P<scripts>[{RAISED}]+|[{LOWERED}]+)
    | (?P<apostrophe>(?<=[^\W\d_])'(?=[^\W\d_]))
    | (?P<ligature>-(?=-)|,(?=,))
    | .""",
    re.VERBOSE,
)
"""A regex for one symbol of a formula: a character, or several that LaTeX writes as one."""


def _symbols(text: str) -> str:
    """Return the LaTeX source of a formula."""
    text = re.sub(r"(?<=[A-Za-z])\*", "^*", text.replace("x0", "x_0").replace("%", r"\%"))
    text = _TOKEN.sub(lambda token: _symbol(token) or token[0], text)
    text = re.sub(r"(?<=\d),(?=\d)", "{,}", text)
    text = re.sub(r"(?<=\d)e\+?(-?)0*(\d+)", r"\\mathrm{e}{\1\2}", text)
    return re.sub(r" +(?=[\])}^,. ]|$)", "", text)


def _symbol(token: re.Match[str]) -> str | None:
    """Return the LaTeX source of a character in a formula, or None if it has none there."""
    if token["accents"]:
        source = SYMBOLS.get(token["letter"], token["letter"]).strip()
        for accent in token["accents"]:
            source = f"{ACCENTS[accent].strip()}{{{source}}}"
        return source
    if script := token["scripts"]:
        # LaTeX refuses two superscripts in a row, so a later one is attached to an empty group {}.
        first = token.string[token.start() - 1 : token.start()] not in (*RAISED, *LOWERED, "*")
        inner = unicodedata.normalize("NFKC", script).replace("−", "-")
        inner = inner if len(inner) == 1 else f"{{{inner}}}"
        return ("" if first else "{}") + ("^" if script[0] in RAISED else "_") + inner
    return SYMBOLS.get(token[0])


def _plain(text: str) -> str:
    """Return the LaTeX source of a text without formulas."""
    return _TOKEN.sub(_character, text)


def _character(token: re.Match[str]) -> str:
    """Return the source of a character outside formulas.

    One without a LaTeX form, such as a Cyrillic letter, is kept and needs a suitable font.
    """
    character = token[0]
    if token["apostrophe"]:
        return character
    if token["ligature"]:
        return f"{character}{{}}"
    if character in OTHERS or character.isascii():
        return OTHERS.get(character, character)
    if source := _symbol(token):
        return f"${source.strip()}$"
    apart = unicodedata.normalize("NFD" if character < "\u2000" else "NFKC", character)
    if apart != character and (apart[0] in SYMBOLS or character > "\u2fff"):
        return _plain(apart)  # for example, a letter with an accent, or of another width or font
    return "" if unicodedata.category(character) == "Cf" or character == "\ufe0f" else character


class Formula(str):
    """A formula as plain text, such as `√(Dσ²/n) + (D²V/T²)^(1/3)`."""

    @property
    def tex(self) -> str:
        """The formula's source in LaTeX."""
        text = re.sub(r"[{}]", r"\\\g<0>", self)
        text = re.sub(r"√\((.*?)\)(?= \+ |$)", r"\\sqrt{\1}", text)  # roots are whole terms
        text = re.sub(r"\^\((.*?)\)", r"^{\1}", text)
        return _symbols(re.sub(r"log|max|min", r"\\\g<0>", text))


FONT = 8  # the size of a table's font, in points
LINE = 9.5  # the distance between its lines, in points
SPACE = 4  # half the space between its columns, in points
TITLE = 14.5  # the height of the title of a block of rows with the rule above it, in points
PAGE = 520  # height of a table on a page, in points; a longer one continues on the next page


def tabular(
    table: Any,
    rows: Sequence[Sequence[str]],
    stub: int,
    points: float,
    titles: Mapping[int, str] = {},
) -> str:
    """Typeset a table for documents that load booktabs.

    LaTeX wraps the cells of columns that are too wide. Columns that still do not fit continue in
    another table below.

    Args:
        table: A `report.table.Table`, which gives the headings and the alignment.
        rows: Its cells as strings.
        stub: The number of leading columns that identify a row, which each continuation repeats.
        points: The largest width.
        titles: The title of each block of rows, by its first row. It takes the place of the
            columns that make the blocks.

    Returns:
        The LaTeX source.
    """
    columns = [*zip(table.short or table.columns, *rows, strict=True)]
    # A heading may always be wrapped, a cell only if necessary.
    narrowest = [max(map(_unbreakable_width, column)) for column in columns]
    unwrapped = [
        max([least, *map(_width, cells)])
        for least, (_, *cells) in zip(narrowest, columns, strict=True)
    ]
    padded = [least + 2 * SPACE for least in narrowest]
    padded[: table.blocks] = [0.0] * table.blocks
    stub = max(stub, table.blocks + 1)
    while stub > table.blocks + 1 and sum(padded[:stub]) > points / 2:
        # repeat fewer leading columns in each part of a split table, to leave room for the rest
        stub -= 1
    parts = []
    for indices in split(padded, stub, points, table.groups):
        shown = indices[table.blocks :]
        room = points - 2 * SPACE * len(shown)
        parts += _pages(table, rows, _shrink_columns(shown, narrowest, unwrapped, room), titles)
    setup = rf"{{\fontsize{{{FONT}}}{{{LINE}}}\selectfont\setlength{{\tabcolsep}}{{{SPACE}pt}}"
    setup += r"\relpenalty10000\binoppenalty10000%"  # no line ends inside of `k = 4` or `1 ± 2`
    return "\n".join([setup, "\n\\par\\medskip\n".join(parts) + "}"])


def _shrink_columns(
    block: Sequence[int], narrowest: Sequence[float], unwrapped: Sequence[float], room: float
) -> dict[int, float]:
    """Narrow the widest columns in `block` until all fit into `room`, and return their widths."""
    # Lower a common cap on the widths in steps of 2.5 %, but never below a column's longest word.
    for step in range(40, -1, -1):
        cap = max(unwrapped) * step / 40
        widths = {i: max(narrowest[i], min(unwrapped[i], cap)) for i in block}
        if sum(widths.values()) <= room:
            return widths
    return {i: narrowest[i] for i in block}


def split(
    widths: Sequence[float], stub: int, room: float, groups: Sequence[str] = ()
) -> list[list[int]]:
    """Divide the columns of a wide table among several narrower ones.

    Args:
        widths: The width of each column.
        stub: The number of leading columns that every table repeats.
        room: The largest width of a table. Each gets one further column even if that exceeds it.
        groups: The heading above each column. Those below one heading stay together if they fit.

    Returns:
        The indices of the columns of each table.
    """

    def fits(*columns: int) -> bool:
        return sum(widths[i] for i in columns) <= room

    tables = [[*range(stub)]]
    further = range(stub, len(widths))
    for _, members in itertools.groupby(further, lambda i: (groups and groups[i]) or i):
        group = [*members]
        for columns in [group] if fits(*range(stub), *group) else [[i] for i in group]:
            if len(tables[-1]) > stub and not fits(*tables[-1], *columns):
                tables.append([*range(stub)])
            tables[-1] += columns
    return tables


def _pages(
    table: Any,
    rows: Sequence[Sequence[str]],
    widths: Mapping[int, float],
    titles: Mapping[int, str],
) -> list[str]:
    """Split a long table into one `tabular` for each page, with the given column widths."""
    side = {i: "left" if i in table.texts else "right" for i in widths}
    heads = table.short or table.columns
    above = [_row([_cell(heads[i], w, f"b{side[i]}") for i, w in widths.items()])]
    if any(table.groups):  # headings that columns share, with rules below them
        groups = []
        rules = ""
        first = 1  # the group's first column, as LaTeX counts
        for name, columns in itertools.groupby(widths, lambda i: table.groups[i]):
            padded = [widths[i] + 2 * SPACE for i in columns]
            text = _cell(name, sum(padded) - 2 * SPACE, "bcenter")
            groups.append(rf"\multicolumn{{{len(padded)}}}{{c}}{{{text}}}")
            if name:
                rules += rf"\cmidrule(lr){{{first}-{first + len(padded) - 1}}}"
            first += len(padded)
        above = [_row(groups), rules, *above]
    pages: list[list[str]] = []
    room = 0.0
    # LaTeX may need a little more than the width of the text
    heights = [
        LINE * max(math.ceil(1.1 * _width(row[i]) / w) if w else 1 for i, w in widths.items())
        for row in rows
    ]
    page_height = PAGE - 2 * len(above) * LINE
    for r, row in enumerate(rows):
        needed = heights[r]
        if r in titles:  # a block begins on the next page if it does not fit on this one
            after = min((first for first in titles if first > r), default=len(rows))
            needed = min(page_height, TITLE + sum(heights[r:after]))
        if needed > room:
            pages.append([])
            room = page_height
        room -= heights[r]
        if r in titles:
            room -= TITLE
            title = rf"\multicolumn{{{len(widths)}}}{{@{{}}l}}{{\emph{{{latex(titles[r])}}}}}"
            pages[-1].append(("\\midrule\n" if pages[-1] else "") + _row([title]))
        cells = {i: _cell(row[i], w, f"t{side[i]}") for i, w in widths.items()}
        cells |= {i: rf"\textbf{{\boldmath {cells[i]}}}" for i in widths if (r, i) in table.bold}
        pages[-1].append(_row(cells.values()))
    align = "".join(of[0] for of in side.values())
    start = [rf"\begin{{tabular}}{{@{{}}{align}@{{}}}}", r"\toprule", *above, r"\midrule"]
    end = [r"\bottomrule", r"\end{tabular}"]
    broken = any(r"\parbox" in row for page in pages for row in page)
    space = "\n\\addlinespace[1.5pt]\n" if broken else "\n"
    return ["\n".join([*start, space.join(page), *end]) for page in pages or [[]]]


def _row(cells: Iterable[str]) -> str:
    row = " & ".join(cells) + r" \\"
    # after the end of a row, LaTeX reads these characters as options of the row
    return "{}" + row if row.startswith(("[", "*")) else row


BOX = {"left": r"\raggedright", "right": r"\raggedleft", "center": r"\centering"}


def _cell(text: str, width: float, place: str) -> str:
    """Return the source of a cell, in a box that wraps its lines if it is wider than its column.

    `place` is "t" or "b", to align the top or bottom line with other cells, then a key of `BOX`.
    """
    source = f"${text.tex}$" if isinstance(text, Formula) else latex(text)
    if _width(text) <= width + 0.01:
        return source
    if isinstance(text, Formula):  # its lines end after a plus
        source = rf"\binoppenalty0 {source}"
    else:
        source = re.sub(r" (?=\\%|\*)", "~", source).replace(r"\_", r"\_\allowbreak ")
    return rf"\parbox[{place[0]}]{{{width:.1f}pt}}{{{BOX[place[1:]]} {source}\strut}}"


def _unbreakable_width(text: str) -> float:
    """Return the width of the longest part of a text that LaTeX does not break."""
    if isinstance(text, Formula):
        return max(map(_width, re.split(r"(?<= \+) ", text)))
    glued = re.sub(r" (?=[±−=≥≤<>*%])|(?<=[±−=≥≤<>]) ", "\u00a0", " ".join(text.split()))
    return max(map(_width, re.split(r" |(?<=[a-z]{3}[-_])(?=[a-z]{3})", glued)))


def _width(text: str) -> float:
    """Return the approximate width of a text in a table, in points."""
    spaced = re.sub(r"(?<=\w)=(?=\w)", " = ", text)  # with spaces, as in a formula
    return 0.55 * FONT * len(spaced) + 0.25 * FONT * len(re.findall(r"[A-Zmw]", text))
