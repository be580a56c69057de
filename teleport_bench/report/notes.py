"""The notes below a table, who reads each of them, and how they become a paper's caption."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import Flag, auto
from typing import Self


class Audience(Flag):
    """Who reads a note."""

    TERMINAL = auto()
    """Those who read the table as plain text."""
    PAGE = auto()
    """Those who read it on the report's page, or as Markdown."""
    PAPER = auto()
    """Those who read the caption of its float in a paper."""
    AUTHOR = auto()
    """The suite's author, who gets advice as a warning and as a comment in LaTeX."""

    READERS = TERMINAL | PAGE | PAPER


class Note(str):
    """A sentence below a table. A plain string counts as a note for all readers."""

    audience: Audience

    def __new__(cls, text: str, audience: Audience = Audience.READERS) -> Self:
        """Return the text, for this audience."""
        note = super().__new__(cls, text)
        note.audience = audience
        return note


class Legend(Note):
    """A note that says what the cells of a table mean."""


class Limit(Note):
    """A note that qualifies the result, in one neutral clause."""


def read_by(audience: Audience, notes: Iterable[str]) -> list[str]:
    """Select the notes that some of an audience read."""
    return [note for note in notes if audience & getattr(note, "audience", Audience.READERS)]


def caption_of(title: str, notes: Sequence[str]) -> list[str]:
    """Return the sentences of a float's caption: all legends make one, and so do all limits."""
    printed = read_by(Audience.PAPER, notes)
    legends = _joined([note for note in printed if isinstance(note, Legend)])
    limits = _joined([note for note in printed if isinstance(note, Limit)])
    others = [note for note in printed if not isinstance(note, Legend | Limit)]
    return [*filter(None, [title, legends, *others, limits])]


def _joined(sentences: Sequence[str]) -> str:
    """Join sentences by semicolons. All but the first must begin with an ordinary word."""
    later = [sentence[0].lower() + sentence[1:] for sentence in sentences[1:]]
    return "; ".join(clause.removesuffix(".") for clause in (*sentences[:1], *later))
