"""Texts as LaTeX source that needs no package."""

from __future__ import annotations

import functools
import re
import unicodedata
from collections.abc import Sequence
from decimal import Decimal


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

THIN = "\u2009"  # a narrow space, at which LaTeX ends no line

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
    THIN: r"\,",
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
        f"${_symbols(part)}$" if i % 2 and _is_formula(part) else _plain(part)
        for i, part in enumerate(parts)
    )


def _is_formula(words: str) -> bool:
    """Tell whether words that `_ALIKE` has found are a formula, and not a tag such as `<b>`."""
    return bool(_FORMULA.search(words)) and not re.search(r"</?[A-Za-z]\d?/?>", words)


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
    text = re.sub(r"(?<=\d),(?=\d|\\,)", "{,}", text)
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


_SCIENTIFIC = re.compile(r"(?<![\w.])(\d+(?:\.(\d+))?)e([+-]\d{1,3})\b")


def with_powers(text: str, exact: Sequence[float] = ()) -> str:
    """Write `3.1e-04` as `3.1·10⁻⁴`.

    Args:
        text: A cell of a table.
        exact: Its numbers before rounding: a mean and its spread, or a ratio and the ends of its
            interval. They then share their power, as in `(3.1 ± 0.6)·10⁻⁴`.

    Returns:
        The text, which `latex` can convert.
    """
    found = _SCIENTIFIC.findall(text)
    if len(found) != len(exact) or len(exact) < 2 or max(exact) > 10 * abs(exact[0]):
        return _SCIENTIFIC.sub(lambda match: match[1] + _power(int(match[3])), text)
    if len(found) > 2:  # with the least power, each number keeps its digits
        exponent = min(int(power) for *_, power in found)
        ratio, low, high = (Decimal(n).scaleb(int(power) - exponent) for n, _, power in found)
        return f"{ratio:f}{THIN}[{low:f},{THIN}{high:f}]{_power(exponent)}"
    exponent = int(found[0][-1])
    digits = max(len(decimals) for _, decimals, _ in found)
    mean, spread = (f"{Decimal(number).scaleb(-exponent):.{digits}f}" for number in exact)
    return f"({mean} ± {spread}){_power(exponent)}" if exponent else f"{mean} ± {spread}"


def _power(exponent: int) -> str:
    raised = str(exponent).translate(str.maketrans("0123456789+-", RAISED[:12]))
    return f"·10{raised}" if exponent else ""
