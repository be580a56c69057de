"""Reads the PTX of one kernel, as Triton writes it."""

from __future__ import annotations

import re
from typing import NamedTuple


class Instruction(NamedTuple):
    """An instruction such as `@!%p1 add.rn.f32 %r1, %r2, %r3`."""

    name: str
    """Here "add"."""
    modifiers: list[str]
    """["rn", "f32"]."""
    operands: list[str]
    """["%r1", "%r2", "%r3"]. A vector in braces is one operand."""
    guard: str | None
    """The predicate under which it runs, here "!%p1"."""
    line: int

    @property
    def type(self) -> str:
        """The type of its source operands, such as "f32"."""
        return self.modifiers[-1]


class Label(NamedTuple):
    """The target of a branch."""

    name: str


class Entry(NamedTuple):
    """A kernel."""

    parameters: dict[str, int]
    """The bytes of each parameter, in their order."""
    threads: int
    """The number of threads that a program must have."""
    body: list[Instruction | Label]


def parse(ptx: str) -> Entry:
    """Return the one kernel in a text of PTX."""
    code = ptx.partition(".section")[0]  # the rest is for debuggers
    entry = re.search(r"\.entry \w+\((.*?)\)(.*?)\{(.*)\}", code, re.DOTALL)
    assert entry, "no kernel in the PTX"
    declarations, directives, text = entry.groups()
    parameters = re.findall(r"\.param \.[a-z](\d+)[^,]*? (\w+_param_\d+)", declarations)
    (threads,) = re.findall(r"\.reqntid (\d+)", directives)
    first_line = code.count("\n", 0, entry.start(3)) + 1
    body = []
    for number, line in enumerate(text.split("\n"), first_line):
        for statement in line.partition("//")[0].split(";"):
            statement = statement.strip().lstrip("{}").strip()  # the braces of a scope
            if statement and not statement.startswith("."):  # a declaration or a source location
                body.append(_parse_statement(statement, number))
    return Entry({name: int(bits) // 8 for bits, name in parameters}, int(threads), body)


def _parse_statement(statement: str, line: int) -> Instruction | Label:
    if statement.endswith(":"):
        return Label(statement[:-1])
    parts = re.fullmatch(r"(?:@(\S+)\s+)?(\S+)\s*(.*)", statement)
    assert parts, statement
    guard, operation, rest = parts.groups()
    name, *modifiers = operation.split(".")
    operands = [operand.strip() for operand in re.findall(r"\s*(\{[^}]*\}|[^,]+)", rest)]
    return Instruction(name, modifiers, operands, guard, line)


def elements(operand: str) -> list[str]:
    """Return the elements of a vector such as "{%r1, %r2}", or a single operand as a list."""
    return [element.strip() for element in operand.strip("{} ").split(",")]
