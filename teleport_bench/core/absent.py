"""The mark of a setting whose value ids and records may leave out."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

from pydantic import BaseModel, Field


def Absent(value: Any) -> Any:  # noqa: N802 - it stands in annotations, like pydantic's Field
    """Name the value that a setting has if a run's id or record lacks its key.

    A setting that is added later gets this mark, so that stored runs keep their ids. The default
    may change afterwards, but this value never does:
    `draw_optimum: Annotated[bool, Absent(False)] = True`.

    Args:
        value: The value. None, which switches a setting off, is left out as well.

    Returns:
        The mark, for `typing.Annotated`.
    """
    return Field(exclude_if=_IsAbsent(value))


@dataclass(frozen=True, eq=False)
class _IsAbsent:
    """Tells pydantic which values to leave out."""

    value: Any

    def __call__(self, value: Any) -> bool:
        return value is None or bool(value == self.value)


class AbsentValue(NamedTuple):
    """What it means if settings lack a key."""

    path: tuple[str, ...]
    """The key, after those of the dicts around it."""
    value: Any
    """The value that is meant."""
    is_default: bool
    """Whether a user who omits the key today gets the same."""


def absent_values(model: type[BaseModel]) -> Iterator[AbsentValue]:
    """Yield the marked fields of a model, under the keys that its dumps have."""
    for name, field in model.model_fields.items():
        if isinstance(field.exclude_if, _IsAbsent):
            value = field.exclude_if.value
            key = field.serialization_alias or name
            is_default = field.default in (None, value) or value == {"name": field.default}
            yield AbsentValue((key,), list(value) if type(value) is tuple else value, is_default)
