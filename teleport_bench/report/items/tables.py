"""The tables of a suite: final values by method and setting, and the results of tuning.

`comparison` tabulates the changes between two results of one suite, such as those of two commits.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

import numpy as np

from teleport_bench.analysis.tune import RUNNER_UP
from teleport_bench.analysis.tuning_costs import costs
from teleport_bench.core.dotted_keys import is_part
from teleport_bench.core.errors import UserError, counted, suggest_name
from teleport_bench.core.metrics import AXES, METRICS, ROUND_TIME, is_simulated
from teleport_bench.report.drawing import Content
from teleport_bench.report.edges import edges_of
from teleport_bench.report.items.bold import find_best
from teleport_bench.report.items.cells import Configuration, with_one_notation
from teleport_bench.report.items.matches import TableComparisons
from teleport_bench.report.items.pivots import axes_of_one_method, build_pivot
from teleport_bench.report.items.table_notes import with_notes
from teleport_bench.report.items.trials import chosen_trials, notes_on_scores, score_label
from teleport_bench.report.items.unequal_settings import note_on_settings, shows_k
from teleport_bench.report.layout import base_graph_title, unnamed_axes, with_written_lengths
from teleport_bench.report.results import (
    ReportedRun,
    Results,
    chosen_value,
    column_settings,
    grouped,
    name_limits,
    other_tuned_keys,
    swept_apart,
)
from teleport_bench.report.statistics import UNKNOWN, Result, compare, summarise
from teleport_bench.report.table import Cell, Table, Titled, equation, label_of, percent, rounded
from teleport_bench.search.choice import Tuned
from teleport_bench.search.keys import Tune
from teleport_bench.search.races import Trial
from teleport_bench.suite.checks import TUNED_SETTINGS
from teleport_bench.suite.items import TableSpec, as_list, of_metric
from teleport_bench.suite.keys import format_value
from teleport_bench.suite.plan import PlannedRun
from teleport_bench.suite.roles import Role
from teleport_bench.suite.settings import Scalar, show

BUDGET = "rounds"
COST_COLUMNS = ("gradients", "megabytes_per_node")
GRAPH, DEGREE = "topology.name", "topology.degree"

MAX_COLUMNS = 4  # settings that get a column each; more of them share one


def content(results: Results, spec: TableSpec) -> Content:
    """Return the table of a `[[table]]`."""
    return Content(build_table(results, spec))


def default_tables(results: Results) -> list[Table]:
    """Return a table of final values for a suite that has no table, claim or theory of its own."""
    spec = results.suite.spec
    has_own = spec.claim or spec.theory or any("table" in item.files for item in spec.items)
    finals = [] if has_own else [run.final for run in results.runs if run.final]
    # The metric of a figure, or else that of tuning on the test set, or else the first known one.
    of_tuning = [spec.tune.metric.replace("validation_", "test_", 1)] if spec.tune else []
    of_items = [name for item in spec.items for _, name in item.named("metric")]
    for name in (*of_items, *of_tuning, *METRICS) if finals else ():
        if name not in AXES and all(name in final for final in finals):
            item = TableSpec(name="results", caption="Final results", values=[name])
            table = build_table(results, item)
            return [_select(table, [key for key in table.keys if key not in COST_COLUMNS])]
    return []


def tuning_tables(results: Results) -> list[Table]:
    """Return the tables of the choices and the cost of tuning; none without [tune]."""
    tables: list[Table] = []
    tune = results.suite.spec.tune
    if tune is None:
        return tables
    grids = [run.space for run in results.suite.planned()]
    if any(grid.step_sizes for grid in grids):
        tables.append(step_sizes(results, tune))
    if any(grid.is_sampled for grid in grids):
        tables.append(chosen_trials(results, tune, _cell_columns(results)))
    elif any(grid.others for grid in grids):
        tables.append(tuned_settings(results, tune))
    scores = [replace(_with_graph_titles(table), is_detail=True) for table in tables]
    return [*scores, tuning_cost(results)]


def build_table(results: Results, spec: TableSpec) -> Table:
    """Return a table of a suite. With `spec.pivot`, each value of this setting has a column."""
    view = results.view(spec, spec.values)
    noted = with_one_notation(_with_scaled_gradients(spec), view.runs)
    table = _select_and_rename(_build_whole(view, noted), spec)
    table = replace(with_notes(table, view, noted), item=spec)
    names_degree = DEGREE in (*spec.columns, *spec.rename)
    return _with_graph_titles(table) if _lists_details(spec) and not names_degree else table


def _with_scaled_gradients(spec: TableSpec) -> TableSpec:
    """Add the gradients, which a table of details lists anyway, if it gives them a notation."""
    by_metric = [option for option in (spec.scale, spec.format) if isinstance(option, dict)]
    if not (_lists_details(spec) and any("gradients" in option for option in by_metric)):
        return spec
    return spec.model_copy(update={"values": [*dict.fromkeys([*spec.values, "gradients"])]})


def unknown_names(results: Results, spec: TableSpec) -> Iterator[tuple[str, str]]:
    """Find the names in a table's `columns` and `rename` that the table does not have.

    Args:
        results: The runs of the suite, which need no records.
        spec: The entry of the table in the suite.

    Yields:
        The key ("columns" or "rename"), and an error message.
    """
    yield from _unknown_names(_build_whole(results.view(spec), spec), spec)


def _unknown_names(table: Table, spec: TableSpec) -> Iterator[tuple[str, str]]:
    """Yield what `unknown_names` does, for a table that still has all of its columns."""
    labels = dict.fromkeys(str(row[table.keys.index("method")]) for row in table.rows)
    # Only the results tell whether there are rows of differences, or of ratios.
    labels |= dict.fromkeys(("difference", "ratio") if spec.difference else ())
    valid = {"columns": table.keys, "rename": [*table.keys, *labels, *sorted(table.left_out)]}
    for key, names in (("columns", spec.columns), ("rename", spec.rename)):
        for name in names:
            if name not in valid[key]:
                fault = f"'{name}' does not exist{suggest_name(name, valid[key])}"
                yield key, f"table '{spec.name}', {key}: {fault}"


def _build_whole(view: Results, spec: TableSpec) -> Table:
    """Return a table with all of its columns, under their own names."""
    with_budgets = with_written_lengths(view)
    compared = TableComparisons(with_budgets, spec)
    if _lists_details(spec):
        table = _build_details(view, spec, compared)
    else:
        table = build_pivot(with_budgets, spec, compared)
    return replace(table, headline=compared.verdict())


def _lists_details(spec: TableSpec) -> bool:
    """Tell whether a table has no layout of its own, and so lists settings and costs."""
    return not (spec.pivot or spec.rows or spec.difference)


def _select_and_rename(table: Table, spec: TableSpec) -> Table:
    """Apply the keys `columns` and `rename` of a table's entry in the suite."""
    if messages := [message for _, message in _unknown_names(table, spec)]:
        raise UserError("\n".join(messages))

    def rename(heads: Sequence[str]) -> list[str]:
        return [spec.rename.get(key, head) for key, head in zip(table.keys, heads, strict=False)]

    # `rename` applies to the labels of methods as well as to the headings.
    method = table.keys.index("method")
    rows = [[*row] for row in table.rows]
    for row in rows:
        row[method] = spec.rename.get(str(row[method]), row[method])
    renamed = replace(table, columns=rename(table.columns), short=rename(table.short), rows=rows)
    return _select(renamed, spec.columns or table.keys)


def _select(table: Table, keys: Sequence[str]) -> Table:
    """Return a table with only these columns, in this order."""
    chosen = [table.keys.index(key) for key in keys]

    def pick[T](values: Sequence[T]) -> list[T]:
        return [values[i] for i in chosen] if values else []

    leading = itertools.takewhile(lambda i: i < table.blocks, chosen[:-1])
    return replace(
        table,
        columns=pick(table.columns),
        short=pick(table.short),
        keys=pick(table.keys),
        groups=pick(table.groups),
        rows=[*map(pick, table.rows)],
        blocks=len([*leading]),
        texts=[j for j, i in enumerate(chosen) if i in table.texts],
        bold=frozenset((r, chosen.index(i)) for r, i in table.bold if i in chosen),
        marked=frozenset((r, chosen.index(i)) for r, i in table.marked if i in chosen),
    )


def _with_graph_titles(table: Table) -> Table:
    """Show "Base-2" in place of a name and a degree. The CSV file keeps both columns."""
    if not {GRAPH, DEGREE} <= {*table.keys}:
        return table
    graph, degree = table.keys.index(GRAPH), table.keys.index(DEGREE)
    rows = [[*row] for row in table.rows]
    for row in rows:
        if row[graph] == "base":
            row[graph] = Titled("base", base_graph_title(int(str(row[degree]))))
    titled = replace(table, rows=rows)
    if any(row[graph] != "base" and row[degree] != show(None) for row in rows):
        return titled  # another graph needs the column
    titled = replace(titled, csv_only={DEGREE: [str(r[degree]) for r in rows], **table.csv_only})
    return _select(titled, [key for key in table.keys if key != DEGREE])


def _build_details(results: Results, spec: TableSpec, compared: TableComparisons) -> Table:
    """Return a row for each configuration and learning rate, with the costs of its runs."""
    cells = [
        *grouped(results.runs, lambda run: (run.seed_group, run.planned.configuration)).values()
    ]
    settings = [runs[0].planned_settings for runs in cells]
    tuned_keys = other_tuned_keys(results.runs)
    chosen_keys = [*dict.fromkeys(["lr", *tuned_keys, *as_list(spec.chosen)])]
    if _needs_k(results.runs) and "active" not in chosen_keys:
        chosen_keys.insert(0, "active")
    differ = [key for key in column_settings(runs[0].planned for runs in cells) if key != "nodes"]
    differ += unnamed_axes(results.runs, ["nodes", *differ, *chosen_keys])
    has_limits = any(run.planned.has_several_limits for run in results.runs)
    rows = []
    configurations = dict(enumerate(Configuration.of(runs, spec) for runs in cells))
    has_budgets = any(runs[0].planned.varies(BUDGET) for runs in cells)
    for r, columns in enumerate(setting_columns(differ, settings)):
        runs, stats = configurations[r]
        row: dict[str, Cell] = {"method": runs[0].label, "nodes": runs[0].spec.nodes, **columns}
        if key := next((key for key in columns if is_part(key, "problem.data")), None):
            row[key] = Titled(columns[key], runs[0].planned.data_label or "")
        if BUDGET in columns and has_budgets:
            row[BUDGET] = Titled(columns[BUDGET], show(runs[0].written[BUDGET]))
        if "rounds" in spec.values:  # the rounds that were made, beside those that were set
            row = {"budget" if key == "rounds" else key: cell for key, cell in row.items()}
        for key in chosen_keys:
            is_unchosen = all(run.lacks_choice_of(key) for run in runs)
            row[key] = "none" if is_unchosen else show(chosen_value(runs, key))
        if "active" in row and runs[0].planned.role_of("active") is Role.UNUSED:
            row["active"] = ""
        row |= stats
        row |= {key: "" for key in COST_COLUMNS if key not in stats}
        if finals := [run.final for run in runs if run.status == "finished"]:
            if "gradients" not in stats:
                row["gradients"] = rounded(
                    np.mean([final["gradients"] for final in finals]), "{:.0f}"
                )
            megabytes = np.mean([final["bytes_per_node"] for final in finals]) / 1e6
            row["megabytes_per_node"] = rounded(megabytes, "{:.2f}")
            if np.isnan(megabytes):
                row["megabytes_per_node"] = Titled("", UNKNOWN)
        if has_limits:
            row["limit"] = name_limits(runs)
        rows.append(row)
    heads = {"megabytes_per_node": "MB sent per node"}
    heads |= {name: label_of(name, of_metric(spec.scale, name, 1.0)) for name in spec.values}
    # A column for each option of every method would push the results off the page.
    is_crowded = len(tuned_keys) > MAX_COLUMNS and not spec.columns
    hidden = [key for key in tuned_keys if is_crowded and key not in (*spec.rename, spec.chosen)]
    csv_only = {key: [str(row.pop(key)) for row in rows] for key in hidden}
    own = axes_of_one_method(results.runs, differ)
    shared = [key for key in differ if key not in own]
    best = find_best(
        configurations, spec, compared, lambda r: (*map(cells[r][0].written.get, shared),)
    )
    bold = frozenset((r, [*rows[r]].index(metric)) for r, metric in best)
    table = Table.of(spec.name, spec.caption, rows, heads, csv_only=csv_only, bold=bold)

    def is_shown(_cell: PlannedRun, key: str) -> bool:
        columns = [*differ, *table.keys] if not spec.columns else spec.columns
        return any(is_part(column, key) for column in columns)

    notes = note_on_settings(results.runs, compared.shown, is_shown, spec.rename)
    return replace(table, notes=[*notes])


def _needs_k(runs: Sequence[ReportedRun]) -> bool:
    """Tell whether rows with the same label and n could have different k."""
    cells = (run.planned for run in runs if not shows_k(run.label))
    return any(cell.varies("active") or cell.role_of("active") is Role.TUNED for cell in cells)


def setting_columns(
    keys: Sequence[str], rows: Sequence[Mapping[str, Scalar]]
) -> list[dict[str, str]]:
    """Format the settings that tell the rows of a table apart.

    Args:
        keys: The settings to show.
        rows: All settings of each row.

    Returns:
        The cells of each row by column key. Each setting has a column, unless there are more than
        `MAX_COLUMNS`: then they share one, called "settings".
    """
    if len(keys) <= MAX_COLUMNS:
        return [{key: show(row.get(key)) for key in keys} for row in rows]
    cells = []
    for row in rows:
        # the name of the problem, then what sets the row apart from others of the same problem
        problem = row.get("problem.name")
        alike = [other for other in rows if other.get("problem.name") == problem]
        differing = [key for key in keys if any(other.get(key) != row.get(key) for other in alike)]
        # an option of another row's component, such as the `source` of its data, says nothing here
        shown = {k: row.get(k) for k in differing if k in row or not _is_option(k, row)}
        if row.get(GRAPH) == "base" and GRAPH in shown and DEGREE in shown:
            shown |= {GRAPH: base_graph_title(int(row[DEGREE])), DEGREE: None}
        equations = [equation(k, v) for k, v in shown.items() if k != DEGREE or v is not None]
        cells.append({"settings": ", ".join([str(problem), *equations])})
    return cells


def _is_option(key: str, settings: Mapping[str, Scalar]) -> bool:
    """Tell whether a dotted key lies within a component that these settings choose."""
    return f"{key.rpartition('.')[0]}.name" in settings


def _cell_columns(results: Results) -> Iterator[tuple[PlannedRun, dict[str, Cell]]]:
    """Yield one run of each search, with the table columns for its method and settings."""
    runs = list({run.search_key: run for run in results.suite.planned()}.values())
    columns = setting_columns(results.distinct_settings, [run.settings for run in runs])
    has_swept_k = any("active" in swept_apart(run) for run in runs)
    for run, of_run in zip(runs, columns, strict=True):
        if has_swept_k:
            of_run["active"] = show(run.spec.active) if run.role_of("active") >= Role.FIXED else ""
        seed = {} if run.tuned_for is None else {"seed": run.tuned_for}
        yield run, {"method": run.label, "nodes": run.spec.nodes, **of_run, **seed}


def _has_one_grid(results: Results) -> bool:
    """Tell whether all methods try the same step sizes, and no lists of other settings."""
    grids = [run.space for run in results.suite.planned()]
    step_size_sets = {frozenset(grid.step_sizes) for grid in grids}
    return len(step_size_sets) == 1 and all(grid.step_sizes and not grid.others for grid in grids)


def step_sizes(results: Results, tune: Tune) -> Table:
    """Tabulate the tuning score of every step size for each configuration; mark the best."""
    rows = []
    cells = [(run, row) for run, row in _cell_columns(results) if run.space.step_sizes]
    of_cell = {run.cell: results.choices.get(run.cell, run).space.step_sizes for run, _ in cells}
    grid = {f"lr{lr:g}": lr for lr in sorted({lr for each in of_cell.values() for lr in each})}
    for run, row in cells:
        row |= dict.fromkeys(grid, "")
        tried = {f"lr{lr:g}": lr for lr in sorted(of_cell[run.cell])}
        if choice := results.choices.get(run.cell):
            for key, lr in tried.items():
                score = choice.scores[lr]
                text = (
                    choice.failures[lr]
                    if score is None
                    else choice.format_score(score, tune.metric)
                )
                row[key] = f"{text} *" if lr == choice.lr else text
            row["chosen"] = "none" if choice.lr is None else f"{choice.lr:g}"
            row["resamples"] = _format_shares(choice)
        else:
            row |= dict.fromkeys(tried, "missing") | {"chosen": "", "resamples": ""}
        rows.append(row)
    what = "the same grid and the same seeds" if _has_one_grid(results) else "the same seeds"
    return Table.of(
        "step-sizes",
        f"Learning rates, tuned on {what} for every method",
        rows,
        {key: f"{lr:g}" for key, lr in grid.items()} | {"resamples": "bootstrap"},
        notes=[*_tuning_notes(results, tune), *notes_on_scores(results, tune)],
        texts=(0, len(rows[0]) - 1),
        groups=["learning rate" if key in grid else "" for key in rows[0]],
    )


def tuned_settings(results: Results, tune: Tune) -> Table:
    """Tabulate the tuning scores of settings other than the step size, for each configuration."""
    rows = []
    n_at_edge = 0
    for run, columns in _cell_columns(results):
        choice = results.choices.get(run.cell)
        for key, values in run.space.others.items():
            row = columns | {"lr": "", "setting": key, "scores": "missing"}
            row |= {"chosen": "", "resamples": ""}
            if not run.space.step_sizes:
                row["lr"] = f"{run.spec.lr:g}"
            rows.append(row)
            if choice is None:
                continue
            best = values.index(choice.best[key]) if choice.best else None
            scores = []
            for position, value in enumerate(values):
                score = choice.best_score({key: value})
                text = "no result" if score is None else choice.format_score(score, tune.metric)
                mark = " *" if position == best else ""
                scores.append(f"{format_value(value)}: {text}{mark}")
            row["scores"] = "; ".join(scores)
            row["chosen"] = "none" if best is None else format_value(values[best])
            row["resamples"] = _format_shares(choice)
            if best is not None:
                row["lr"] = f"{choice.lr:g}"
                n_at_edge += key in edges_of(run, results.choices)
    notes = [
        f"{_describe_scores(results, tune)} Each value is shown at the best values of the other "
        "hyperparameters, and * marks the chosen one. no result: runs diverged or failed.",
        f"{n_at_edge} of {counted(len(rows), 'choice')} {'lies' if n_at_edge == 1 else 'lie'} at "
        "an end of a list of numbers.",
        "bootstrap: how often each combination is chosen if the tuning seeds are resampled.",
        *notes_on_scores(results, tune),
    ]
    heads = {"scores": "value: score", "resamples": "bootstrap"}
    last = len(rows[0]) - 1
    texts = (0, last - 3, last - 2, last)
    return Table.of(
        TUNED_SETTINGS, "Other tuned hyperparameters", rows, heads, notes=notes, texts=texts
    )


def _describe_scores(results: Results, tune: Tune) -> str:
    """Return the sentence that says what the scores of tuning are."""
    seeds = counted(len(tune.deciding_seeds), "tuning seed")
    return f"Scores: {score_label(results, tune)}, at the end of a run, averaged over {seeds}."


def _tuning_notes(results: Results, tune: Tune) -> list[str]:
    """Explain the table of step sizes, and count the choices at an end of the grid."""
    grids = {run.cell: run.space for run in results.suite.planned()}
    cells = [cell for cell in results.suite.cells() if grids[cell[0]].step_sizes]
    edges = sum(results.choices[cell].at_edge for cell, *_ in cells if cell in results.choices)
    notes = [
        f"{_describe_scores(results, tune)} * marks the chosen value: the best one, or the smaller "
        "of equal ones.",
        f"{edges} of {counted(len(cells), 'choice')} {'lies' if edges == 1 else 'lie'} at an end "
        "of the grid of learning rates.",
    ]
    if tune.extend:
        notes.append(_describe_added(results, tune))
    if tune.extend or not _has_one_grid(results):
        notes.append(
            "A method did not try the learning rates whose entries are empty. If it tunes other "
            "settings too, each learning rate is shown at their best values."
        )
    chosen = [
        (spec.nodes, choice.active, sorted(choice.by_active))
        for cell, _, spec in cells
        if (choice := results.choices.get(cell)) and choice.active and choice.by_active
    ]
    if chosen:  # k is tuned too
        n_largest = sum(k == tried[-1] for _, k, tried in chosen)
        n_smallest = sum(k == tried[0] for _, k, tried in chosen)
        n_all_active = sum(k == n for n, k, _ in chosen)
        notes.append(
            f"Of {len(chosen)} choices of k, {n_largest} are the largest that was tried "
            f"({n_all_active} are k = n) and {n_smallest} the smallest."
        )
    run = f" Values of at least {percent(RUNNER_UP)} are run on the reported seeds too."
    notes.append(
        "bootstrap: how often each value is chosen if the tuning seeds are resampled. The "
        f"validation data stay the same.{run if tune.runners_up else ''}"
    )
    return notes


def _describe_added(results: Results, tune: Tune) -> str:
    """Return the sentences that say how many step sizes `extend` could add, and has added."""
    listed = {run.cell: run.space for run in results.suite.planned() if run.space.step_sizes}
    added = [
        len(results.choices[cell].space.step_sizes) - len(space.step_sizes)
        for cell, space in listed.items()
        if cell in results.choices
    ]
    return (
        f"Every list could grow by {counted(tune.extend, 'learning rate')} at each end, as long as "
        f"the score rose towards that end. Tuning added {sum(added)} to "
        f"{sum(map(bool, added))} of {counted(len(listed), 'list')}."
    )


def _format_shares(choice: Tuned) -> str:
    """Format how often bootstrap resamples of the seeds choose each value.

    An example is `0.2: 60 %; 0.4: 37 %; others: 3 %`.
    """
    if choice.n_seeds == 1:
        return "one seed"
    texts = [
        f"{_format_trial(trial, choice)}: {percent(share)}"
        for trial, share in choice.frequencies.items()
        if share >= RUNNER_UP
    ]
    rest = sum(share for share in choice.frequencies.values() if share < RUNNER_UP)
    more = [f"others: {percent(rest)}"] if rest >= 0.005 else []
    return "; ".join([*texts, *more])


def _format_trial(trial: Trial, choice: Tuned) -> str:
    """Format a combination of tuned values: `k = 4, 0.2`, or `β = 0, lr = 1`."""
    parts = [] if choice.active is None else [f"k = {trial['active']}"]
    for key in choice.space.others:
        parts.append(equation(key, format_value(trial[key])))
    if choice.space.step_sizes:
        parts.append(f"{'lr = ' if choice.space.others else ''}{trial['lr']:g}")
    return ", ".join(parts)


def tuning_cost(results: Results) -> Table:
    """Return the trials, rounds and gradients that tuning took, by method."""
    by_method = costs(results.suite, results.records)
    cells = Counter(label for _, label, _ in results.suite.cells())
    planned = {run.label: run for run in results.suite.planned()}
    is_search = any(run.space.is_sampled for run in planned.values())
    has_one_grid = is_search or _has_one_grid(results)
    rows: list[dict[str, Cell]] = []
    for label, cost in by_method.items():
        row: dict[str, Cell] = {"method": label, "cells": cells[label]}
        if not has_one_grid:
            row["tuned"] = ", ".join(planned[label].tuned)
            row["combinations"] = planned[label].space.size
        rows.append(row | cost)
    if is_search:
        opening = "Every method may draw equally many trials, but they do not have the same cost"
    elif has_one_grid:
        opening = (
            "Every method has the same learning rates and seeds to choose from, but not the same "
            "cost"
        )
    else:
        opening = (
            "Each configuration tries every combination of the listed values on every tuning seed, "
            "which favours methods with more combinations. Trials also differ in cost"
        )
    notes = [
        f"{opening}: a trial of k active nodes computes k gradients in a round, a trial that "
        "reaches its target ends there, and a search for k has a trial for every k. Trials "
        "that share the network count its rounds once."
    ]
    if (tune := results.suite.spec.tune) and tune.extend:
        notes.append(_describe_added(results, tune))
    return Table.of(
        "tuning-cost",
        "Cost of tuning",
        rows,
        {"rounds": "rounds of the network", "cells": "configurations"},
        texts=(0,) if has_one_grid else (0, 2),
        notes=notes,
    )


def comparison(first: Results, second: Results) -> list[Table]:
    """Compare two results of one suite, configuration by configuration on their common seeds.

    Args:
        first: The results to compare with, such as those of an earlier commit.
        second: The results whose changes are shown.

    Returns:
        A table for each metric that changed, and last a summary.
    """
    first_cells = _runs_by_cell(first)
    second_cells = _runs_by_cell(second)
    common = [name for name in first_cells if name in second_cells]
    tables: list[Table] = []
    n_equal = 0
    n_changed = 0
    for metric in _compared_metrics(first):
        rows: list[list[Cell]] = []
        for name in common:
            before, after = _pair_by_seed(first_cells[name], second_cells[name], metric)
            if not before:
                continue
            if before == after:
                n_equal += 1
                continue
            means = [_format_mean(before, metric), _format_mean(after, metric)]
            rows.append([name, *means, *_format_change(before, after, metric)])
        n_changed += len(rows)
        if rows:
            heads = ["configuration", "first", "second", "change", "result"]
            keys = ["cell", *heads[1:-1], "that is"]
            caption = METRICS[metric].label
            tables.append(Table(f"{metric}-changed", caption, heads, keys, rows, texts=(0, 4)))
    unmatched = [
        counted(len(cells) - len(common), "configuration") for cells in (first_cells, second_cells)
    ]
    summary: list[Cell] = ["first and second", n_equal, n_changed, *unmatched]
    heads = ["of", "values equal", "changed", "only in first", "only in second"]
    notes = [
        "Changes are means over common seeds: second - first, or × for second / first, with the "
        "95 % interval by Student's t. open: the interval includes no change. Measured "
        "times have no interval."
    ]
    return [*tables, Table("comparison", "What changed", heads, heads, [summary], notes)]


def _pair_by_seed(
    first: Sequence[ReportedRun], second: Sequence[ReportedRun], metric: str
) -> tuple[list[Result], list[Result]]:
    """Return the results of both lists of runs, for the seeds at which both have the metric."""
    before = {run.spec.seed: run.result(metric) for run in first if metric in run.final}
    after = {run.spec.seed: run.result(metric) for run in second if metric in run.final}
    seeds = sorted(before.keys() & after.keys())
    return [before[seed] for seed in seeds], [after[seed] for seed in seeds]


def _compared_metrics(results: Results) -> list[str]:
    """Return the metrics that a suite shows, except simulated costs, and the time of a round."""
    names = [name for item in results.suite.spec.items for _, name in item.named("metric")]
    return [name for name in dict.fromkeys([*names, ROUND_TIME]) if not is_simulated(name)]


def _runs_by_cell(results: Results) -> dict[str, list[ReportedRun]]:
    """Return the runs of each configuration, by the configuration's name."""
    cells = grouped(results.runs, lambda run: run.seed_group).values()
    return {results.name_of(runs[0]): runs for runs in cells}


def _format_mean(results: list[Result], metric: str) -> str:
    """Format the mean of some results, or its lower bound if a run missed its target."""
    summary = summarise(results)
    mean = summary.bound if summary.mean is None else summary.mean
    prefix = "> " if summary.censored else ""
    return prefix + METRICS[metric].format.format(mean)


def _format_change(before: list[Result], after: list[Result], metric: str) -> tuple[str, str]:
    """Return a change with its interval, and whether it is "better", "worse" or "open"."""
    change = compare(after, before, "higher", METRICS[metric].log)
    if change.effect is None or change.low is None or change.high is None:
        return "", "open"
    text = ("×{:.3g}" if change.ratio else "{:+.2g}").format(change.effect)
    if metric == ROUND_TIME:  # the load of a machine affects all runs alike
        return text, ""

    has_increased = change.exceeds()
    if has_increased is None:
        verdict = "open"
    elif has_increased == (METRICS[metric].sign > 0):
        verdict = "better"
    else:
        verdict = "worse"
    return f"{text} [{change.low:.2g}, {change.high:.2g}]", verdict
