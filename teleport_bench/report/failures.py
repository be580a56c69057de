"""Lets a report go on without the tables, figures and claims that cannot be made."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from pathlib import Path

from teleport_bench.core.errors import UserError
from teleport_bench.report import ownership
from teleport_bench.report.stored_reports import Report


class IncompleteReportError(UserError):
    """Some items of a report have failed.

    Attributes:
        files: The content of all other files, by their path.
    """

    def __init__(self, message: str, files: Mapping[str, bytes] = {}) -> None:
        super().__init__(message)
        self.files = dict(files)


class Failures:
    """The errors of a report's items."""

    def __init__(self) -> None:
        self._errors: dict[str, Exception] = {}

    @contextlib.contextmanager
    def of(self, item: str) -> Iterator[None]:
        """Keep an error of this block under a name such as "figure 'curves'"."""
        try:
            yield
        except Exception as error:  # matplotlib and users' metrics raise all kinds
            self._errors[item] = error

    def raise_if_any(self, files: Mapping[str, bytes] = {}) -> None:
        """Raise an `IncompleteReportError` that names each failed item, and has the other files."""
        lines = [
            f"{item} was not made: {error}"
            if isinstance(error, UserError)
            else f"{item} was not made ({type(error).__name__}: {error}): please report this fault"
            for item, error in self._errors.items()
        ]
        if lines:
            first, *_ = self._errors.values()
            raise IncompleteReportError("\n".join(lines), files) from first


@contextlib.contextmanager
def keeping_the_rest(
    folder: Path, report: Report, guard: contextlib.AbstractContextManager[None] | None = None
) -> Iterator[None]:
    """If this block builds an incomplete report, write what it has, and remove no earlier file.

    The files are written within the `guard`.
    """
    try:
        yield
    except IncompleteReportError as error:
        with guard or contextlib.nullcontext():
            ownership.write(folder, report, error.files)
        raise UserError(f"{error}\nThe rest of the report is in {folder}") from error
