"""Lines of keys: those of the real keys, for any similar texts and comments."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from teleport_bench import Suite, UserError
from teleport_bench.suite.toml import Loc, lines_of

Lines = dict[Loc, int]

LURES = ["[run]", "[[method]]", "rounds = -3", "# no", "}", "]", ",", "a.b = 1", "=", "'", " ", "é"]
"""Texts that look like TOML, but are in a string or a comment."""

words = st.sampled_from(["a", "b", "run", "rounds", "x-1", "1", "é", "a.b", 'q"', "\\", "[", "#"])
plain = st.lists(st.sampled_from(LURES), max_size=3).map("".join)
gaps = st.sampled_from(["", " ", "\t "])
comments = st.one_of(st.just(""), plain.map(lambda text: f" # {text} \"\"\" ''' "))


def quoted(text: str) -> str:
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


@st.composite
def keys(draw: st.DrawFn, name: str) -> str:
    """Write a part of a key in one of the valid ways."""
    ways = [quoted(name)]
    if name.isascii() and name.replace("-", "").isalnum():
        ways.append(name)
    if "'" not in name:
        ways.append(f"'{name}'")
    return draw(st.sampled_from(ways))


@st.composite
def strings(draw: st.DrawFn) -> str:
    text = draw(plain)
    lines = draw(st.lists(plain, min_size=1, max_size=3))
    return draw(
        st.sampled_from(
            [
                quoted(text),
                "'" + text.replace("'", "") + "'",
                '"""' + "\n".join(lines) + '\\""" ""\\\n  """' + '"' * draw(st.integers(0, 2)),
                "'''" + "\n".join(lines).replace("'", '"""') + "'''",
            ]
        )
    )


scalars = strings() | st.sampled_from(
    ["1", "-0x_f".replace("_", ""), "1_000", "true", "inf", "1e-3", "1979-05-27 07:32:00Z"]
).map(lambda text: text.lstrip("-"))


class Writer:
    """A document, and the line of each of its settings."""

    def __init__(self, draw: st.DrawFn) -> None:
        self.draw, self.text = draw, ""
        self.lines: Lines = {}

    def put(self, text: str) -> None:
        self.text += text

    def note(self, loc: Loc) -> None:
        self.lines.setdefault(loc, self.text.count("\n") + 1)

    def gap(self, newlines: bool = False) -> None:
        self.put(self.draw(gaps))
        if newlines and self.draw(st.booleans()):
            self.put(self.draw(comments) + "\n" + self.draw(gaps))

    def key(self, table: Loc, names: list[str]) -> Loc:
        self.gap()
        self.note((*table, *names))
        for i, name in enumerate(names):
            self.put(self.draw(gaps) + "." + self.draw(gaps) if i else "")
            self.put(self.draw(keys(name)))
        return (*table, *names)

    def value(self, loc: Loc, deep: int) -> None:
        self.put(self.draw(gaps))
        kind = self.draw(st.sampled_from(["scalar", "list", "table"] if deep else ["scalar"]))
        if kind == "scalar":
            self.put(self.draw(scalars))
        elif kind == "list":
            self.put("[")
            n = self.draw(st.integers(0, 3))
            for i in range(n):
                self.gap(newlines=True)
                self.note((*loc, i))
                self.value((*loc, i), deep - 1)
                self.gap(newlines=True)
                self.put("," if i < n - 1 or self.draw(st.booleans()) else "")
            self.gap(newlines=True)
            self.put("]")
        else:
            self.put("{")
            for i, name in enumerate(self.draw(st.lists(words, max_size=3, unique=True))):
                self.put("," if i else "")
                more = self.draw(st.lists(words, max_size=1))
                inner = self.key(loc, [name, *more])
                self.put(" =")
                self.value(inner, deep - 1)
                self.gap()
            self.put("}")

    def body(self, table: Loc, deep: int) -> None:
        for name in self.draw(st.lists(words, max_size=3, unique=True)):
            names = [f"k{name}", *self.draw(st.lists(words, max_size=2))]
            loc = self.key(table, names)
            self.put(self.draw(gaps) + "=")
            self.value(loc, deep)
            self.put(self.draw(comments) + "\n" * self.draw(st.integers(1, 2)))


@st.composite
def documents(draw: st.DrawFn) -> tuple[str, Lines]:
    writer = Writer(draw)
    writer.body((), 2)
    for name in draw(st.lists(words, max_size=3, unique=True)):
        if draw(st.booleans()):  # [a] or [a.b]
            names = [name, *draw(st.lists(words, max_size=2))]
            writer.put(draw(gaps) + "[")
            loc = writer.key((), names)
            writer.put(draw(gaps) + "]" + draw(comments) + "\n")
            writer.body(loc, 2)
            continue
        for i in range(draw(st.integers(1, 3))):  # [[a]], and in it [a.b] and [[a.c]]
            writer.gap()
            writer.note((name,))
            writer.note((name, i))
            writer.put("[[")
            writer.put(draw(gaps) + draw(keys(name)) + draw(gaps) + "]]\n")
            writer.body((name, i), 1)
            if draw(st.booleans()):
                writer.note((name, i, "b"))
                writer.put(f"[ {quoted(name)}.b ]\n")
                writer.body((name, i, "b"), 1)
            for j in range(draw(st.integers(0, 2))):
                writer.note((name, i, "c"))
                writer.note((name, i, "c", j))
                writer.put(f"[[{quoted(name)} . c]]\n")
                writer.body((name, i, "c", j), 1)
    return writer.text, writer.lines


@settings(deadline=None)
@given(documents())
def test_every_key_is_found_at_its_line(document: tuple[str, Lines]) -> None:
    text, lines = document
    found = lines_of(text)
    assert {place: found.get(place) for place in lines} == lines


def test_a_very_long_value_ends_the_search_for_lines() -> None:
    text = "a = 1\nb = [\n" + "1,\n" * 40_000 + "]\nc = 1"
    assert lines_of(text) == {("a",): 1}


SUITE = '''title = "t"
about = """
[run]
rounds = -3
"""
[run]
nodes = 4
rounds = -8
lr = 0.1
problem = "quadratic"
[[method]]
algorithm = "dsgd"
'''


@pytest.mark.parametrize(
    ("old", "new", "line"),
    [
        ("rounds = -3", "rounds = 3", 8),
        ("rounds = -8", "'rounds' = -8 # rounds = 1", 8),
        ("rounds = -8", '"ro\\u0075nds" = -8', 8),
        ("rounds = -8\n", "", 10),  # is missing where a method might say it
        ("[run]\nnodes = 4\nrounds = -8", "[run]\nrounds = 8\nnodes =\t-4", 8),
        ("rounds = -8", "rounds = 8\nschedule = { name = 'step', milestones = [\n1,\n0,\n] }", 11),
        ("rounds = -8", "rounds = 8\nschedule.name = 'step'\nschedule.milestones = [0]", 10),
        ("[[method]]", "[grid]\nseed = [\n0,\n-1]\n[[method]]", 12),
        ('lr = 0.1\nproblem = "quadratic"\n', 'lr = 0.1\nproblem = { name = "quad" }\n', 10),
        ("[[method]]\nalgorithm", "[[method]]\nlabel = '[[method]]'\nrounds = 0\nalgorithm", 13),
        ('title = "t"', "method = [\n{ algorithm = 'dsg' },\n]\ntitle = 't'", 2),
    ],
)
def test_a_mistake_has_the_line_of_the_real_key(
    write: Callable[..., Path], old: str, new: str, line: int
) -> None:
    text = SUITE.replace(old, new, 1)
    assert text != SUITE
    if line != 8:
        text = text.replace("rounds = -8", "rounds = 8")
    if new.startswith("method"):
        text = text.replace('[[method]]\nalgorithm = "dsgd"\n', "")
    path = write(text)
    with pytest.raises(UserError) as error:
        Suite.load(str(path))
    assert str(error.value).startswith(f"{path}, line {line}: ")
