"""Presents judged claims: a table of verdicts, tables of their cases, and claims.json."""

from __future__ import annotations

import json
import math
import statistics
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from teleport_bench.core.errors import UserError, counted
from teleport_bench.core.metrics import TO_TARGET, Metric, setting
from teleport_bench.report.drawing import Part
from teleport_bench.report.file_names import CLAIMS_FILE
from teleport_bench.report.items.claims import MIN_SEEDS, STATES, Case, Verdict, describe_states
from teleport_bench.report.limits import limits_of
from teleport_bench.report.results import Results, grouped
from teleport_bench.report.statistics import Result, format_advantage, summarise
from teleport_bench.report.table import Cell, Table, equation, percent
from teleport_bench.suite.settings import show
from teleport_bench.suite.toml import SourceMap, check_plain

BEST_CASE = "the best case is "
"""The words that introduce the deciding case of a claim such as "up to ten times faster"."""

UNCERTAIN = "settings uncertain"  # follows a verdict that other tuning seeds might have changed

COUNTED = {
    "contradicted": "contradicted in some",
    "not reproduced": "not reproduced in some",
    "not tested": "not tested in some",
    "open": "open in some",
    "holds": "hold in all cases",
}
"""The columns of the table that counts the verdicts of several suites, by verdict.

A claim is counted in the first column whose verdict applies to one of its comparisons.
"""


def content(results: Results, verdicts: Sequence[Verdict]) -> list[Part]:
    """Return claims.json, a table of claims for each simulated network, and one of all verdicts."""
    if not verdicts:
        return []
    verdict_table = claims_table(verdicts)
    compared = [run for verdict in verdicts for run in results.view(verdict.claim).runs]
    verdict_table.notes.extend(limits_of(replace(results, runs=compared)))
    files = {CLAIMS_FILE: to_json(results, verdicts).encode()}
    network_tables = [table for table in map(network_table, verdicts) if table]
    return [files, *network_tables, verdict_table]


def claims_table(verdicts: Sequence[Verdict]) -> Table:
    """Return a table with a row for each claim: its sentence, its source, and the verdict."""
    holding = []
    for verdict in verdicts:
        n_holding = sum(case.state == "holds" for case in verdict.cases)
        holding.append(f"{n_holding} of {len(verdict.cases)}")
    # Only the CSV file has these columns: on the page, the sentence and the verdict say the same.
    csv_only = {"metric": [verdict.measured.label for verdict in verdicts], "holds": holding}
    return Table.of(
        "claims",
        "Claims, each compared on common seeds",
        [_verdict_row(verdict) for verdict in verdicts],
        {"worst": "worst case"},
        notes=_verdict_notes(verdicts),
        texts=(0, 1, 2, 3, 5),
        csv_only=csv_only,
    )


def _verdict_row(verdict: Verdict) -> dict[str, Cell]:
    """Return the row of one claim, which ends with the numbers of its deciding case."""
    claim = verdict.claim
    deciding = verdict.deciding_case
    comparison = deciding.comparison
    seeds = f"{comparison.wins} of {comparison.n} seeds better" if comparison else deciding.reason
    numbers = ", ".join(filter(None, [_format_effect(claim.measured, deciding), seeds]))
    prefix = BEST_CASE if claim.cases == "best" else ""
    return {
        "claim": claim.name,
        "sentence": claim.sentence,
        "source": ", ".join(filter(None, [claim.origin, claim.section])),
        "verdict": "; ".join([verdict.verdict, *[UNCERTAIN] * verdict.fragile]),
        "cases": len(verdict.cases),
        "worst": f"{prefix}{deciding.name}: {numbers}",
    }


def _verdict_notes(verdicts: Sequence[Verdict]) -> list[str]:
    """Return the notes that explain the table of verdicts."""
    notes = [
        "A claim holds in a case if the whole 95 % interval of the paired advantage supports it. "
        "It is contradicted if the interval excludes it, and is otherwise open (inconclusive). A "
        "method that fails with every seed loses to one that does not. Not tested: runs are "
        f"missing, fewer than {MIN_SEEDS} seeds are common, or tuning had fewer than {MIN_SEEDS} "
        "seeds.",
        "The advantage of the first method over the second is a ratio (×) for metrics on a log "
        "scale, and a difference for others.",
    ]
    if any(case.state == "not reproduced" for v in verdicts for case in v.cases):
        notes.append(
            "Not reproduced: the interval excludes the claim, but with settings that we had to "
            "assume, so this does not contradict its source."
        )
    notes += [
        f"{claim.name}: tested from {counted(claim.min_seeds, 'seed')} and "
        f"{counted(claim.min_tuning_seeds, 'tuning seed')} on."
        for claim in (v.claim for v in verdicts)
        if (claim.min_seeds, claim.min_tuning_seeds) != (MIN_SEEDS, MIN_SEEDS)
    ]
    if any(v.fragile for v in verdicts):
        notes.append("Uncertain settings: other tuning seeds might have led to other settings.")
    notes += [f"{v.claim.name}: {v.tuning}." for v in verdicts if v.tuning]
    return notes


CASE_HEADS = {
    "took_better": "cost of the first",
    "took_than": "of the second",
    "mean_better": "mean of the first",
    "mean_than": "of the second",
    "counts": "better / equal / worse",
    "resamples": "bootstrap",
    "state": "result",
}
"""The headings of a table of cases, by the key of the column."""


def case_table(v: Verdict) -> Table:
    """Return a table with a row for each comparison (case) behind the verdict on a claim."""
    rows = [_case_row(v, case) for case in v.cases]
    return Table.of(
        f"claim-{v.claim.name}",
        f"{_capitalise(v.verdict)}: {v.claim.sentence}",
        rows,
        CASE_HEADS,
        notes=[*_case_notes(v), *v.notes],
        item=v.claim,
        texts=(0, 1, len(rows[0]) - 1),
    )


def _capitalise(text: str) -> str:
    """Capitalise the first letter and, unlike `str.capitalize`, leave the others as they are."""
    return text[0].upper() + text[1:]


def _case_row(verdict: Verdict, case: Case) -> dict[str, Cell]:
    """Return the row of one case. Its columns depend on the kind of claim."""
    metric = _with_enough_decimals(verdict.measured, case)
    comparison = case.comparison
    of_method, of_baseline = case.results

    row: dict[str, Cell] = {"better": case.better, "than": case.than}
    row |= {key: case.titles.cell(key, value) for key, value in case.settings.items()}
    row["seeds"] = comparison.n if comparison else ""
    if verdict.claim.kind == "time_to":
        row["took_better"] = _format_median_cost(of_method)
        row["took_than"] = _format_median_cost(of_baseline)
    if verdict.claim.kind in ("equal", "drop"):
        row["mean_better"] = summarise(of_method).text(metric.format)
        row["mean_than"] = summarise(of_baseline).text(metric.format)
    row["advantage"] = _format_effect(metric, case)
    if comparison:
        undecided = f" ({comparison.unknown} open)" if comparison.unknown else ""
        row["counts"] = f"{comparison.wins} / {comparison.ties} / {comparison.losses}{undecided}"
        row["p"] = f"{comparison.p:.3g}"
    else:
        row["counts"] = ""
        row["p"] = ""
    if verdict.tuning_seeds > 1:
        row["resamples"] = "" if case.certainty is None else percent(case.certainty)
    row["state"] = f"{case.state}: {case.reason}" if case.reason else case.state
    return row


def _case_notes(verdict: Verdict) -> list[str]:
    """Return the notes that explain a table of cases."""
    claim = verdict.claim
    metric = verdict.measured
    ratios = [case.comparison.ratio for case in verdict.cases if case.comparison]
    is_ratio = any(ratios) if ratios else metric.log
    effect, scale = ("ratio", " on logarithms") if is_ratio else ("difference", "")
    margin = ""
    if claim.margin is not None and claim.kind != "equal":
        margin = f" The claim needs more than {claim.margin:g}."
    notes = [
        f"Metric: {metric.label}; {metric.better} is better. The advantage is the mean {effect} "
        f"over the seeds, with its 95 % interval (Student's t{scale}).{margin} p is that of an "
        "exact two-sided sign test."
    ]
    if claim.kind == "equal":
        notes.append(
            f"The methods are equal if the interval lies within {claim.margin:g} either way."
        )
    if claim.kind == "drop":
        notes.append(
            "The largest drop of a run is the largest amount by which an evaluation is worse than "
            "the best earlier one."
        )
    if claim.cases == "best":
        notes.append(
            "The claim is about the best case. Its interval does not account for the choice among "
            "the cases."
        )
    if any(ratios) and not all(ratios):
        notes.append("If not all values are positive, the advantage is a difference.")
    if claim.metric in TO_TARGET:
        notes.append(
            "A run that ended before the target needs more rounds than it had: if this happened "
            "to one method only, the advantage is a bound; if it happened to both, there is no "
            "interval."
        )
    if claim.kind == "time_to":
        notes.append(
            "A run reaches a value at the first evaluation that is at least as good, if the mean "
            f"of {claim.window} evaluations from there on is too. The exact cost since the "
            "previous evaluation is unknown, so the interval assumes the least favourable costs, "
            "and seeds whose costs may be equal are open. If runs of one method never reach the "
            "value, the advantage is a bound; if runs of both never do, there is no interval. "
            "Costs are medians over the seeds."
        )
    if verdict.tuning:
        notes.append(_tuning_note(verdict))
    return [note.strip() for note in notes]


def _tuning_note(verdict: Verdict) -> str:
    """Return a note on how likely it is that other tuning seeds would choose the same settings."""
    note = f"{_capitalise(verdict.tuning)}."
    if verdict.tuning_seeds == 1:
        return note
    note += (
        " bootstrap: how often both methods keep their hyperparameters if the tuning seeds are "
        "resampled."
    )
    if verdict.runners_up:
        note += (
            " Every other choice of at least 5 % was run too: the advantage is the mean over the "
            "choices, its interval that of the mixture of their t distributions."
        )
    return note


def _format_median_cost(results: Sequence[Result]) -> str:
    """Format the median cost of reaching a value: `2390`, or `> 240 (not reached)`."""
    if not results:
        return ""
    costs = [math.inf if result.censored else result.value for result in results]
    n_missed = sum(result.censored for result in results)
    median = statistics.median_high(costs)
    if median < math.inf:
        remark = f" ({n_missed} of {len(costs)} not reached)" if n_missed else ""
        return f"{median:.4g}{remark}"

    costs_at_end = [r.value for r in results if r.censored and math.isfinite(r.value)]
    bound = f"> {max(costs_at_end):.4g} " if costs_at_end else ""
    count = f"{n_missed} of {len(costs)} " if n_missed < len(costs) else ""
    return f"{bound}({count}not reached)"


def network_table(v: Verdict) -> Table | None:
    """Tabulate the simulated networks on which a claim holds.

    Args:
        v: The verdict on the claim.

    Returns:
        A table with a column for each value of the network's `tau`, or of the alphabetically first
        setting if the claim does not vary `tau`. None if the claim varies no network setting.
    """
    claim = v.claim
    if not claim.networks:
        return None
    # Alphabetical, because a suite that is loaded from its results folder has its keys sorted.
    across = "network." + ("tau" if "tau" in claim.networks else min(claim.networks))
    columns = list(dict.fromkeys(case.settings[across] for case in v.cases))
    keys = [k for k in v.cases[0].settings if k not in (across, "value")]
    rows = []
    places = grouped(v.cases, lambda case: (case.better, case.than, *map(case.settings.get, keys)))
    heads = {f"{setting(across).short}_{show(at)}": at for at in columns}
    for first, *others in places.values():
        row = {"better": first.better, "than": first.than}
        row |= {key: first.titles.cell(key, first.settings[key]) for key in keys}
        for head, at in heads.items():
            row[head] = _list_states([c for c in (first, *others) if c.settings[across] == at])
        rows.append(row)
    note = "whether the claim holds."
    if claim.values:
        note = "the values for which the claim holds or fails; others are open."
    return Table.of(
        f"claim-{claim.name}-networks",
        f"Where it holds: {claim.sentence}",
        rows,
        {head: equation(across, at) for head, at in heads.items()},
        notes=[f"{v.measured.label}: {note}"],
        item=claim,
        texts=range(len(rows[0])),
    )


def _list_states(cases: Sequence[Case]) -> str:
    """List the verdict for each target value, as `holds: 0.6, 0.7; contradicted: 0.8`.

    If all have the same verdict, only that is returned.
    """
    if len(cases) == 1 and "value" not in cases[0].settings:
        return cases[0].state
    parts = []
    for state in STATES:
        values = [show(case.settings["value"]) for case in cases if case.state == state]
        # Open values are left out, to keep the cell short.
        if values and state != "open":
            listed = ", ".join(values) if len(values) < len(cases) else "all"
            parts.append(f"{state}: {listed}")
    return "; ".join(parts) or "open"


def to_json(results: Results, verdicts: Sequence[Verdict]) -> str:
    """Return the content of claims.json, with all verdicts and their cases."""
    suite = results.suite
    document = {
        "suite": suite.name,
        "title": suite.spec.title,
        "note": suite.note,
        "claims": [_dump_verdict(verdict) for verdict in verdicts],
    }
    return json.dumps(document, indent=2, ensure_ascii=False, allow_nan=False) + "\n"


def _dump_verdict(verdict: Verdict) -> dict[str, Any]:
    """Return the entry of one claim in claims.json."""
    claim = verdict.claim
    entry = claim.model_dump(include={"name", "text", "source", "metric", "margin"})
    entry["source"] = claim.origin
    entry |= claim.model_dump(include={"kind", "section"}, exclude_defaults=True)
    if claim.kind == "time_to":
        entry |= claim.model_dump(include={"values", "x", "window"})
    if claim.cases != "all":
        entry["about_cases"] = claim.cases
    if verdict.caveat:
        entry["caveat"] = verdict.caveat
    return entry | {
        "sentence": claim.sentence,
        "verdict": verdict.verdict,
        "tuning": verdict.tuning,
        "fragile": verdict.fragile,
        "reason": verdict.reason,
        "worst": verdict.deciding_case.name,
        "cases": [_dump_case(case, with_costs=claim.kind == "time_to") for case in verdict.cases],
    }


def _dump_case(case: Case, *, with_costs: bool) -> dict[str, Any]:
    """Return the entry of one case, with null for infinite numbers and for values not reached."""
    names = ("better", "than", "settings", "state", "reason")
    entry = {name: getattr(case, name) for name in names}
    entry["sure"] = case.certainty
    if case.comparison:
        for name, number in vars(case.comparison).items():
            entry[name] = number if number is not None and math.isfinite(number) else None
        entry["unknown"] = case.comparison.unknown
    if with_costs:
        for name, results in zip(("took_better", "took_than"), case.results, strict=True):
            entry[name] = [None if result.censored else result.value for result in results]
    return entry


def stored_verdict(claim: Mapping[str, Any]) -> str:
    """Put the verdict on a claim that was stored in claims.json into today's wording."""
    return describe_states(
        (case["state"] for case in claim["cases"]), claim.get("about_cases", "all")
    )


def counted_as(verdict: str) -> str:
    """Return the key of `COUNTED` under which a `stored_verdict` is counted."""
    return next(state for state in COUNTED if state in verdict)


def summary(folders: Sequence[Path]) -> Table:
    """Count the claims of several suites by their verdicts.

    Args:
        folders: The results folder of each suite. Folders without claims.json are skipped.

    Returns:
        A table with a row for each suite that has claims, and one for their total. If some are a
        paper's, the others are counted apart. Its notes name the claims that do not hold.

    Raises:
        UserError: If a claims.json is damaged.
    """
    notes: list[str] = []
    papers: list[tuple[str, Counter[str]]] = []
    own: list[tuple[str, Counter[str]]] = []
    for folder in folders:
        path = folder / CLAIMS_FILE
        try:
            content = json.loads(path.read_text("utf-8"))
            check_plain(content, SourceMap(str(path), ""))
            name = str(content["suite"])
            papers.append((name, Counter()))
            own.append((name, Counter()))
            for claim in content["claims"]:
                verdict = stored_verdict(claim)
                _, counts = (papers if claim["source"] == "paper" else own)[-1]
                counts[counted_as(verdict)] += 1
                if claim["reason"]:
                    notes.append(f"{name}, {claim['name']}: {verdict}: {claim['reason']}.")
        except FileNotFoundError:
            continue
        except (OSError, ValueError, LookupError, TypeError, RecursionError) as error:
            raise UserError(f"{path} cannot be read ({error}): report the suite again") from None
    rows = _counted_rows(own, "all")
    if of_papers := _counted_rows(papers, "all of the papers"):
        apart = [(f"{name}, our own", counts) for name, counts in own]
        rows = of_papers + _counted_rows(apart, "all of our own")
    columns = ["suite", *COUNTED.values()]
    return Table("summary", "Claims of all suites", columns, columns, rows, notes)


def _counted_rows(suites: Sequence[tuple[str, Counter[str]]], total: str) -> list[list[Cell]]:
    """Return the number of each verdict for each suite, and then in a row of that name for all."""
    suites = [*suites, (total, sum((counts for _, counts in suites), Counter[str]()))]
    return [[name, *(counts[state] for state in COUNTED)] for name, counts in suites if counts]


def _with_enough_decimals(metric: Metric, case: Case) -> Metric:
    """Give a metric five decimals if its own would show the case's effect as zero."""
    effect = abs(case.comparison.effect or 0.0) if case.comparison else 0.0
    is_hidden = round(effect, 5) and metric.format.format(effect) == metric.format.format(0.0)
    return replace(metric, format="{:.5f}") if is_hidden else metric


def _format_effect(metric: Metric, case: Case) -> str:
    """Format an effect with its interval: `×3.1 [2.2, 4.4]`, or `at least ×3.1 [≥ 2.2]`."""
    metric = _with_enough_decimals(metric, case)
    comparison = case.comparison
    if comparison is None or not (effect := format_advantage(metric, comparison)):
        return ""

    of_method, of_baseline = case.results
    # A run that missed its target would have cost more, so the effect is only a bound.
    if any(result.censored for result in of_baseline):
        qualifier = "at least "
    elif any(result.censored for result in of_method):
        qualifier = "at most "
    else:
        qualifier = ""

    return qualifier + effect
