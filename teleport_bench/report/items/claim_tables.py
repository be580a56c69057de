"""The tables of claims: verdicts, all cases, and a file for programs."""

from __future__ import annotations

import json
import math
import statistics
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from teleport_bench.core.errors import UserError, counted
from teleport_bench.core.metrics import TO_TARGET, Metric, setting
from teleport_bench.report.drawing import Part
from teleport_bench.report.folders import CLAIMS_FILE
from teleport_bench.report.items.claims import MIN_SEEDS, STATES, Case, Verdict, in_words
from teleport_bench.report.results import Results, grouped, mixed_origins
from teleport_bench.report.statistics import Result, summarise
from teleport_bench.report.table import Cell, Table, percent
from teleport_bench.suite.settings import show
from teleport_bench.suite.toml import SourceMap, check_plain

BEST_CASE = "the best case is "
"""Precedes the case that decides a claim about the best case."""

COUNTED = {
    "contradicted": "contradicted in some",
    "not reproduced": "not reproduced in some",
    "not tested": "not tested in some",
    "open": "open in some",
    "holds": "hold in all cases",
}
"""Columns that count claims. A claim counts in the first column whose state one of its cases
has."""


def content(results: Results, verdicts: Sequence[Verdict]) -> list[Part]:
    """Return tables of claims by network, and a summary of all verdicts at the end."""
    if not verdicts:
        return []
    summary = claims_table(verdicts)
    summary.notes.extend(mixed_origins(results))
    data = {CLAIMS_FILE: to_json(results, verdicts).encode()}
    return [data, *filter(None, map(network_table, verdicts)), summary]


def claims_table(verdicts: Sequence[Verdict]) -> Table:
    """Return a table with a row for each claim: its sentence, its source, and the verdict."""
    rows: list[dict[str, Cell]] = []
    for v in verdicts:
        worst, c = v.worst, v.worst.comparison
        seeds = f"{c.wins} of {c.n} seeds better" if c else worst.reason
        numbers = ", ".join(filter(None, [_effect(v.claim.measured, worst), seeds]))
        source = ", ".join(filter(None, [v.claim.origin, v.claim.section]))
        row = {"claim": v.claim.name, "sentence": v.claim.sentence, "source": source}
        row["verdict"] = v.verdict + ("; settings uncertain" if v.fragile else "")
        best = BEST_CASE if v.claim.cases == "best" else ""
        rows.append({**row, "cases": len(v.cases), "worst": f"{best}{worst.name}: {numbers}"})
    notes = [
        "A claim holds in a case if the 95 % interval of the paired advantage excludes anything "
        "less. It is contradicted if the interval excludes the claim, and open if the interval "
        "does not decide. A method that fails with every seed loses to one that does not. Not "
        f"tested: runs are missing, fewer than {MIN_SEEDS} seeds are common, or settings were "
        f"tuned on fewer than {MIN_SEEDS} seeds.",
        "The advantage of the first method over the second is a factor (×) for metrics on a log "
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
    caption, heads = "Claims, each compared on common seeds", {"worst": "worst case"}
    holding = [sum(case.state == "holds" for case in v.cases) for v in verdicts]
    csv_only = {  # for programs; readers have both in the sentence and the verdict
        "metric": [v.measured.label for v in verdicts],
        "holds": [f"{n} of {len(v.cases)}" for n, v in zip(holding, verdicts, strict=True)],
    }
    return Table.of(
        "claims", caption, rows, heads, notes=notes, texts=(0, 1, 2, 3, 5), csv_only=csv_only
    )


CASE_HEADS = {
    "took_better": "it took the first",
    "took_than": "the second",
    "mean_better": "mean of the first",
    "mean_than": "of the second",
    "counts": "better / equal / worse",
    "resamples": "by resamples",
    "state": "the claim",
}


def case_table(v: Verdict) -> Table:
    """Return a table with a row for each case of a claim."""
    claim, metric, rows = v.claim, v.measured, []
    for case in v.cases:
        c = case.comparison
        row: dict[str, Cell] = {"better": case.better, "than": case.than}
        row |= {key: show(value) for key, value in case.settings.items()}
        row["seeds"] = c.n if c else ""
        if claim.kind == "time_to":
            row |= {"took_better": _took(case.results[0]), "took_than": _took(case.results[1])}
        if claim.kind in ("equal", "drop"):
            means = (summarise(results).text(metric.format) for results in case.results)
            row |= dict(zip(("mean_better", "mean_than"), means, strict=True))
        row |= {"advantage": _effect(metric, case), "counts": "", "p": ""}
        if c:
            unknown = f" ({c.unknown} open)" if c.unknown else ""
            row |= {"counts": f"{c.wins} / {c.ties} / {c.losses}{unknown}", "p": f"{c.p:.3g}"}
        if v.tuning_seeds > 1:
            row["resamples"] = "" if case.sure is None else percent(case.sure)
        rows.append(row | {"state": ": ".join(filter(None, [case.state, case.reason]))})
    return Table.of(
        f"claim-{claim.name}",
        f"{v.verdict[0].upper()}{v.verdict[1:]}: {claim.sentence}",
        rows,
        CASE_HEADS,
        notes=_notes(v, metric),
        item=claim,
        texts=(0, 1, len(rows[0]) - 1),
    )


def _notes(v: Verdict, metric: Metric) -> list[str]:
    claim, ratios = v.claim, [c.comparison.ratio for c in v.cases if c.comparison]
    margin = "" if claim.margin is None else f" by more than {claim.margin:g}"
    if claim.kind == "equal":
        margin = ""
    notes = [
        f"{metric.label}, {metric.better} is better{margin}: the mean advantage over seeds with "
        "its 95 % interval by Student's t"
        + (" on logarithms (a ratio)." if any(ratios) or (metric.log and not ratios) else ".")
        + " Seeds: better / equal / worse. p: exact two-sided sign test."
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
            "A run reaches a value at the first evaluation that is no worse and from which on "
            f"{claim.window} in a row (fewer at its end) are no worse in the mean. The true time "
            "lies between that evaluation and the one before it: seeds whose times may be equal "
            "are counted as open, and each end of the interval takes the times that favour the "
            "effect least. A run that ends without the value takes more than all of its time: "
            "where that happens on one side only the advantage is a bound, on both sides it has "
            "no interval. Times are medians over seeds."
        )
    if v.tuning_seeds == 1 and v.tuning:
        notes.append(f"{v.tuning[0].upper()}{v.tuning[1:]}.")
    elif v.tuning:
        notes.append(
            f"{v.tuning[0].upper()}{v.tuning[1:]}. by resamples: how often both methods' settings "
            "would be chosen again if the tuning seeds were drawn again from these. "
            + (
                "Every other choice of at least 5 % was run too: the advantage is the mean over "
                "the choices, its interval that of the mixture of their t distributions."
                if v.runners_up
                else ""
            )
        )
    return [note.strip() for note in notes]


def _took(results: Sequence[Result]) -> str:
    """Format the median over seeds: `2390`, or `> 240 (not reached)`."""
    if not results:
        return ""
    times = [math.inf if r.censored else r.value for r in results]
    missed = sum(r.censored for r in results)
    median = statistics.median_high(times)
    if median < math.inf:
        return f"{median:.4g}" + (f" ({missed} of {len(times)} not reached)" if missed else "")
    ended = [r.value for r in results if r.censored and math.isfinite(r.value)]
    part = f"{missed} of {len(times)} " if missed < len(times) else ""
    return (f"> {max(ended):.4g} " if ended else "") + f"({part}not reached)"


def network_table(v: Verdict) -> Table | None:
    """Return a table of the networks on which a claim holds, with a column for each value of tau,
    or of the first setting if tau is not among them; None unless the claim has several."""
    claim = v.claim
    if not claim.networks:
        return None
    # the first by name: a suite that is read from its results has its keys sorted
    across = "network." + ("tau" if "tau" in claim.networks else min(claim.networks))
    columns = list(dict.fromkeys(case.settings[across] for case in v.cases))
    keys = [k for k in v.cases[0].settings if k not in (across, "value")]
    rows = []
    places = grouped(v.cases, lambda case: (case.better, case.than, *map(case.settings.get, keys)))
    heads = {f"{setting(across).short}_{show(at)}": at for at in columns}
    for first, *others in places.values():
        row = {"better": first.better, "than": first.than}
        row |= {key: show(first.settings[key]) for key in keys}
        for head, at in heads.items():
            row[head] = _where([c for c in (first, *others) if c.settings[across] == at])
        rows.append(row)
    note = "whether the claim holds."
    if claim.values:
        note = "the values for which the claim holds or fails; others are open."
    return Table.of(
        f"claim-{claim.name}-networks",
        f"Where it holds: {claim.sentence}",
        rows,
        {head: f"{setting(across).short} = {show(at)}" for head, at in heads.items()},
        notes=[f"{v.measured.label}: {note}"],
        item=claim,
        texts=range(len(rows[0])),
    )


def _where(cases: Sequence[Case]) -> str:
    """Return the values for which a claim holds, as `holds: 0.6, 0.7; contradicted: 0.8`, or the
    state of the only case."""
    if len(cases) == 1 and "value" not in cases[0].settings:
        return cases[0].state
    parts = []
    for state in STATES:
        at = [show(case.settings["value"]) for case in cases if case.state == state]
        if at and state != "open":
            parts.append(f"{state}: {', '.join(at)}" if len(at) < len(cases) else f"{state}: all")
    return "; ".join(parts) or "open"


def to_json(results: Results, verdicts: Sequence[Verdict]) -> str:
    """Return claims.json: all verdicts and cases; an open end of an interval is null."""
    suite, claims = results.suite, []
    for v in verdicts:
        timed = v.claim.kind == "time_to"
        named = v.claim.model_dump(include={"name", "text", "source", "metric", "margin"})
        named["source"] = v.claim.origin
        named |= v.claim.model_dump(include={"kind", "section"}, exclude_defaults=True)
        if timed:
            named |= v.claim.model_dump(include={"values", "x", "window"})
        if v.claim.cases != "all":
            named["about_cases"] = v.claim.cases
        if v.caveat:
            named["caveat"] = v.caveat
        named |= {"sentence": v.claim.sentence, "verdict": v.verdict, "tuning": v.tuning}
        named |= {"fragile": v.fragile, "reason": v.reason, "worst": v.worst.name}
        cases = []
        for case in v.cases:
            names = ("better", "than", "settings", "state", "reason", "sure")
            cases.append({name: getattr(case, name) for name in names})
            if c := case.comparison:
                ends = {k: x if x is None or math.isfinite(x) else None for k, x in vars(c).items()}
                cases[-1] |= ends | {"unknown": c.unknown}
            if timed:  # null for a seed that did not reach the value
                for name, side in zip(("took_better", "took_than"), case.results, strict=True):
                    cases[-1][name] = [None if r.censored else r.value for r in side]
        claims.append(named | {"cases": cases})
    content = {"suite": suite.name, "title": suite.spec.title, "note": suite.note}
    text = json.dumps(content | {"claims": claims}, indent=2, ensure_ascii=False, allow_nan=False)
    return text + "\n"


def stored_verdict(claim: Mapping[str, Any]) -> str:
    """Return the verdict on a claim of claims.json in today's words, without its caveat."""
    return in_words((case["state"] for case in claim["cases"]), claim.get("about_cases", "all"))


def summary(folders: Sequence[Path]) -> Table:
    """Count the claims of the suites in these folders by their verdicts."""
    rows: list[list[Cell]] = []
    notes: list[str] = []
    total: Counter[str] = Counter()
    for folder in folders:
        path = folder / CLAIMS_FILE
        try:
            content = json.loads(path.read_text("utf-8"))
            check_plain(content, SourceMap(str(path), ""))
            name, found = str(content["suite"]), Counter[str]()
            for claim in content["claims"]:
                verdict = stored_verdict(claim)
                found[next(state for state in COUNTED if state in verdict)] += 1
                if claim["reason"]:
                    notes.append(f"{name}, {claim['name']}: {verdict}: {claim['reason']}.")
        except FileNotFoundError:
            continue
        except (OSError, ValueError, LookupError, TypeError, RecursionError) as error:
            raise UserError(f"{path} cannot be read ({error}): report the suite again") from None
        total.update(found)
        rows.append([name, *(found[state] for state in COUNTED)])
    rows.append(["all", *(total[state] for state in COUNTED)])
    columns = ["suite", *COUNTED.values()]
    return Table("summary", "Claims of all suites", columns, columns, rows, notes)


def _effect(metric: Metric, case: Case) -> str:
    """Format an effect with its interval, `×3.1 [2.2, 4.4]`, or as a bound if it is censored, `at
    least ×3.1 [≥ 2.2]`."""
    c = case.comparison
    if c is None or c.effect is None or c.low is None or c.high is None:
        return ""
    form = "{:.3g}" if c.ratio else metric.format
    sign = "×" if c.ratio else "+" * (c.effect > 0)
    above, below = (any(r.censored for r in results) for results in case.results)
    bound = "at least " if below else "at most " if above else ""
    low, high = map(form.format, (c.low, c.high))
    no_low, no_high = c.low == (0.0 if c.ratio else -math.inf), c.high == math.inf
    interval = f"≥ {low}" if no_high else f"≤ {high}" if no_low else f"{low}, {high}"
    if no_low and no_high:
        interval = "no bounds"
    return f"{bound}{sign}{form.format(c.effect)} [{interval}]"
