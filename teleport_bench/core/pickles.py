"""Completes objects that an earlier release pickled, when their class had fewer fields.

Settings get this from `StrictModel`. In other classes, give a new attribute a default in the class
body, or derive from `FillsNewFields`.
"""

from __future__ import annotations

import dataclasses
from typing import Any


class FillsNewFields:
    """A base class whose unpickled objects get the initial values of attributes that they lack."""

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(self._initial_state() | state)

    def _initial_state(self) -> dict[str, Any]:
        """Return the defaults of a dataclass. Other classes override this."""
        factories = {
            field.name: field.default_factory
            for field in dataclasses.fields(self)  # type: ignore[arg-type]
        }
        # plain defaults are attributes of the class
        return {name: make() for name, make in factories.items() if make is not dataclasses.MISSING}
