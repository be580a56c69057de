"""Notes on what limits a result: how its runs were made and tuned."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from teleport_bench.report.edges import notes_on_edges
from teleport_bench.report.few_seeds import describe_seeds, too_few_tuning_seeds
from teleport_bench.report.notes import Audience, Limit, Note
from teleport_bench.report.results import ReportedRun, Results, grouped
from teleport_bench.report.table import in_prose, listed
from teleport_bench.suite.suite import Suite

OF_CODE = {
    "commit": "different commits",
    "dirty": "code with and without uncommitted changes",
    "version": "different versions of the package",
}
"""What all runs of a table should have in common, with the words for those that do not."""

OF_CELL = {"plugins": "different versions of plugins", "data": "different versions of the data"}
"""The same for the seeds of one configuration. Other methods and problems have their own."""


def limits_of(view: Results, rename: Mapping[str, str] = {}) -> list[Note]:
    """Return the notes on the runs of a table, whose methods may have other labels there."""
    return [
        *_ignored_settings(view.runs, rename),
        *_few_tuning_seeds(view.runs),
        *notes_on_edges(view.suite, view.runs, view.choices),
        *_mixed_origins(view.runs),
    ]


def notes_of_suite(suite: Suite) -> list[Note]:
    """Return the note that all tables of a suite have, and what a paper says in its place."""
    clauses = {
        "Some runs are outdated.": suite.warning,
        "Hyperparameters were tuned on the test set.": suite.test_set_warning,
    }
    notes: list[Note] = [Limit(text, Audience.PAPER) for text in clauses if clauses[text]]
    notes += [Note(suite.scale_note, Audience.PAPER)] if suite.scale_note else []
    return [*notes, Note(suite.note, Audience.TERMINAL | Audience.PAGE)] if suite.note else []


def _ignored_settings(runs: Sequence[ReportedRun], rename: Mapping[str, str]) -> Iterator[Note]:
    """Yield a note for each setting that a user's step ignored, as earlier releases allowed."""
    ignored = ((key, run.label) for run in runs if run.record for key in run.record.made.ignored)
    for key, found in grouped(dict.fromkeys(ignored), lambda pair: pair[0]).items():
        names = [in_prose(rename.get(label, label)) for _, label in found]
        yield Limit(f"The setting {key} has no effect on {listed(names, len(names))}.")


def _few_tuning_seeds(runs: Sequence[ReportedRun]) -> Iterator[Note]:
    """Yield a note if other tuning seeds might well have led to other results."""
    if words := describe_seeds(too_few_tuning_seeds(runs)):
        yield Limit(f"Results rest on {words}, and their spread omits the variance of tuning.")


def _mixed_origins(runs: Sequence[ReportedRun]) -> Iterator[Note]:
    """Yield a note if runs that are averaged or compared were made with other code or data."""
    recorded = [run for run in runs if run.origin]
    cells = grouped(recorded, lambda run: run.cell).values()

    def is_mixed(fact: str, runs: Sequence[ReportedRun]) -> bool:
        return len({run.origin[fact] for run in runs}) > 1

    # Other commits imply other code, so only the first difference is named.
    mixed = [words for fact, words in OF_CODE.items() if is_mixed(fact, recorded)][:1]
    mixed += [words for fact, words in OF_CELL.items() if any(is_mixed(fact, c) for c in cells)]
    if mixed:
        yield Limit(f"The runs come from {listed(mixed)}.")
