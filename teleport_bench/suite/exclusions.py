"""The `exclude` of a grid: filters like the `where` of a table, whose runs are left out."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from teleport_bench.core.dotted_keys import is_part
from teleport_bench.core.errors import UserError, brief, suggest_name
from teleport_bench.core.strict_model import Loc, StrictModel
from teleport_bench.spec.run import flatten
from teleport_bench.suite.items import Filter
from teleport_bench.suite.mistakes import Mistakes
from teleport_bench.suite.plan import PlannedRun
from teleport_bench.suite.points import EXCLUDE
from teleport_bench.suite.settings import Scalar, keys_of, meets, with_full_graph_names


class _Entry(StrictModel):
    exclude: Filter


@dataclass
class Exclusion:
    """One entry of a grid's `exclude`."""

    place: Loc
    """The path of the entry in the suite."""
    conditions: Mapping[str, Any]
    """The excluded value, or a list of them, by dotted key."""
    has_matched: bool = False
    """Whether it has left out any run so far."""


def read_exclusions(grid: Mapping[str, Any], owner: Loc, mistakes: Mistakes) -> list[Exclusion]:
    """Validate the `exclude` in the grid of a method, or of the suite if `owner` is empty."""
    exclusions = []
    for index, entry in enumerate(grid.get(EXCLUDE, ())):
        place = (*owner, "grid", EXCLUDE, index)
        with mistakes.collecting():
            exclusions.append(Exclusion(place, _validated(entry, place, mistakes)))
    return exclusions


def _validated(entry: Any, place: Loc, mistakes: Mistakes) -> Mapping[str, Any]:
    """Return the conditions of an entry by dotted key. Raises UserError if they are invalid."""
    if not isinstance(entry, dict) or not flatten(entry):
        example = 'exclude = [{ nodes = 256, topology = "ring" }]'
        message = f"exclude needs tables of settings, as in {example}, got {brief(entry)}"
        raise UserError(mistakes.where.at(place, message))
    return mistakes.where.validated(_Entry, {EXCLUDE: flatten(entry)}, lambda _: [place]).exclude


def excludes_settings(exclusions: Sequence[Exclusion], settings: Mapping[str, Any]) -> bool:
    """Tell whether a grid point is left out by its settings as written, which may be invalid."""
    if not exclusions:
        return False
    written = {key: value for key, value in flatten(settings).items() if isinstance(value, Scalar)}
    # A component may be written as its name alone, or as a table that has the name.
    written = {key.removesuffix(".name"): value for key, value in written.items()} | written
    names = {f"{key}.name": value for key, value in written.items() if isinstance(value, str)}
    return _note_matches(exclusions, [names | with_full_graph_names(written)])


def excludes_run(exclusions: Sequence[Exclusion], run: PlannedRun) -> bool:
    """Tell whether a valid run is left out, by the settings that `where` compares."""
    # Tuned settings only have placeholders yet; `check_exclusions` refuses these entries.
    untuned = [each for each in exclusions if not _tuned_keys(each, run)]
    return bool(untuned) and _note_matches(untuned, [run.written, run.settings])


def _note_matches(exclusions: Sequence[Exclusion], forms: Sequence[Mapping[str, Scalar]]) -> bool:
    """Mark the entries that match any form of a run's settings, and tell whether there is one."""
    matching = [each for each in exclusions if any(meets(form, each.conditions) for form in forms)]
    for exclusion in matching:
        exclusion.has_matched = True
    return bool(matching)


def _tuned_keys(exclusion: Exclusion, run: PlannedRun) -> list[str]:
    return [key for key in exclusion.conditions if any(is_part(key, each) for each in run.tuned)]


def check_exclusions(
    exclusions: Sequence[Exclusion], runs: Sequence[PlannedRun], mistakes: Mistakes
) -> None:
    """Refuse unknown and tuned keys, and note entries without effect, given the remaining runs."""
    unused = [each for each in exclusions if not each.has_matched]
    if not (unused and runs and mistakes.has_all_labels):
        return
    examples = {run.cell: run for run in runs}.values()
    known = {key for run in examples for key in keys_of(run.settings)}
    for exclusion in unused:
        tuned = [key for run in examples for key in _tuned_keys(exclusion, run)]
        unknown = [key for key in exclusion.conditions if key not in known]
        if tuned:
            message = f"[tune] chooses {tuned[0]}, so exclude cannot name it: remove it"
            mistakes.add(mistakes.where.at(exclusion.place, message))
        elif unknown:
            message = f"exclude: unknown setting '{unknown[0]}'{suggest_name(unknown[0], known)}"
            mistakes.add(mistakes.where.at(exclusion.place, message))
        else:
            message = f"exclude has no effect, since no run has {dict(exclusion.conditions)}"
            mistakes.where.note(exclusion.place, message)
