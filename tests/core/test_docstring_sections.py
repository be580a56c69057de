"""Docstrings are split into Google's sections, which `help` and `teleport-bench list` display."""

from __future__ import annotations

import pydoc
from collections.abc import Callable
from typing import Any

import teleport_bench as tb
from teleport_bench.core.docstrings import Docstring, describe_arguments

TEXT = """\
A summary that takes
two lines.

The update is:

    x <- W x

Args:
    rate: How fast; a long description
        continues: on the next line.
    *sizes (int): The sizes.

Returns:
    A function.

References:
    Someone 2020.

A last remark."""


def test_a_docstring_is_split_into_summary_details_and_sections() -> None:
    docstring = Docstring.parse(TEXT)
    assert docstring.summary == "A summary that takes two lines."
    assert docstring.details == "The update is:\n\n    x <- W x\n\nA last remark."
    assert docstring.arguments == {
        "rate": "How fast; a long description continues: on the next line.",
        "sizes": "The sizes.",
    }
    assert docstring.notes == {"References": "Someone 2020."}
    assert Docstring.parse("") == Docstring("", "", {})


def test_a_class_inherits_the_descriptions_that_it_does_not_replace() -> None:
    class Base:
        def __init__(self) -> None:
            """Set up.

            Args:
                first: Of the base.
                second: Of the base.
            """

    class Derived(Base):
        """A subclass.

        Args:
            second: Of the subclass.
        """

    assert describe_arguments(Derived) == {"first": "Of the base.", "second": "Of the subclass."}


def test_help_lists_each_setting_of_a_run_with_its_description() -> None:
    text = pydoc.plain(pydoc.render_doc(tb.RunSpec))
    assert " nodes: The number of nodes in the network (n in the paper).\n" in text
    for name, field in tb.RunSpec.model_fields.items():
        assert field.description
        assert f"\n |      {name}: {field.description.split()[0]}" in text


def test_list_describes_the_component_that_is_named_in_full(bench: Callable[..., Any]) -> None:
    words = " ".join(bench("list", "cosine").out.split())
    assert "final (default 0.0): The fraction of the learning rate that is left" in words
    assert "Args:" not in words
    assert "Returns:" not in words
    assert "The fraction" not in bench("list", "cosin").out


def test_list_keeps_equations_and_accepts_components_without_a_docstring(
    bench: Callable[..., Any],
) -> None:
    def described(rounds: int, *, rate: float) -> Callable[[int], float]:
        return lambda t: rate * t / rounds

    def bare(rounds: int, *, rate: float = 1.0) -> Callable[[int], float]:
        return lambda t: rate * t / rounds

    described.__doc__ = TEXT
    tb.SCHEDULES.register("described")(described)
    tb.SCHEDULES.register("bare")(bare)
    lines = [line.strip() for line in bench("list", "described").out.splitlines()]
    assert "x <- W x" in lines
    assert "References: Someone 2020." in lines
    assert any(line.startswith("rate (required): How fast") for line in lines)
    assert "rate (default 1.0)" in bench("list", "bare").out
