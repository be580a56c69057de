"""Adjusts what griffe reads from the sources, before mkdocstrings renders the Python reference."""

from __future__ import annotations

import re
from typing import Any

import griffe


class ReadableReference(griffe.Extension):
    """Shows examples as code, and pydantic fields as users write them."""

    def on_instance(self, *, obj: griffe.Object, **_: Any) -> None:
        """Write the sections of a docstring as griffe expects them."""
        if not obj.docstring:
            return
        # griffe only finds doctests under `Examples:`
        text = re.sub(r"(?m)^Example:$", "Examples:", obj.docstring.value)
        # It takes everything before a colon for the returned type, so give it an empty one.
        obj.docstring.value = re.sub(r"(?m)^((?:Returns|Yields):\n +)", r"\1: ", text)

    def on_attribute_instance(self, *, attr: griffe.Attribute, **_: Any) -> None:
        """Replace `Field(default=x, ...)` by x, and `REGISTRY.field()` by the types it accepts."""
        if _is_call(attr.annotation, "field"):
            attr.annotation = "str | dict[str, Any]"
        if _is_call(attr.value, "Field"):
            keywords = [a for a in attr.value.arguments if isinstance(a, griffe.ExprKeyword)]
            attr.value = next((k.value for k in keywords if k.name == "default"), attr.value)


def _is_call(expression: object, name: str) -> bool:
    """Tell whether an expression calls a function or method of this name."""
    if not isinstance(expression, griffe.ExprCall):
        return False
    return str(expression.function).rpartition(".")[2] == name
