"""The provenance section of a report: the status of its runs, and how and where they were made."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from teleport_bench.analysis.tune import tuning_runs
from teleport_bench.core.errors import counted
from teleport_bench.report.results import AnyRun, Results, grouped, without_curves
from teleport_bench.report.table import equation

ENGINES = {
    "compiled": "in C++",
    "graph": "as CUDA graphs",
    "torch": "in torch",
    "distributed": "in distributed mode",
}


class Provenance:
    """The code, data, machines and time behind the runs of a report, tuning runs included."""

    def __init__(self, results: Results) -> None:
        self._results = results
        others = [run for other in results.runners_up for run in other.reported if run.tuned]
        trials = tuning_runs(results.suite, results.records)
        self._runs: dict[str, Sequence[AnyRun]] = {
            "run": results.reported,
            "runner-up run": others,
            "tuning run": trials,
        }
        self._records = {
            run.id: without_curves(
                record
            )  # stored here, since `Records` unpacks it on every access
            for run in trials
            if (record := results.records.get(run.id))
        }
        self._records |= {r.spec.id: r.record for r in (*results.reported, *others) if r.record}
        self._made = [record.made for record in self._records.values()]

    def _status(self, run: AnyRun) -> str:
        return self._records[run.id].status if run.id in self._records else "missing"

    def counts(self) -> str:
        """Count the runs: `50 reported runs: 48 finished, 2 diverged; 9 tuning runs: ...`."""
        statuses_by_kind = {"reported run": [run.status for run in self._results.runs]}
        for kind in ("runner-up run", "tuning run"):
            statuses_by_kind[kind] = [self._status(run) for run in self._runs[kind]]
        parts = []
        for kind, statuses in statuses_by_kind.items():
            if statuses:
                counts = [f"{n} {status}" for status, n in sorted(Counter(statuses).items())]
                parts.append(f"{counted(len(statuses), kind)}: {', '.join(counts)}")
        return "; ".join(parts) + "." if parts else ""

    def warnings(self) -> Iterator[str]:
        """Yield warnings that the numbers may not be comparable, such as after a change of code."""
        results = self._results
        codes = [origin.code for origin in self._made]
        if dirty := sum(bool(code.get("dirty")) for code in codes):
            yield f"{dirty} of {len(codes)} runs were made by code with uncommitted changes."
        if results.suite.test_set_warning:
            yield results.suite.test_set_warning
        yield from results.suite.tuning_warnings
        if results.outdated:
            yield from results.outdated.reasons
        plugins = {plugin for code in codes for plugin in code.get("plugins", {}).items()}
        for name, n in sorted(Counter(name for name, _ in plugins).items()):
            if n > 1:
                yield f"These runs were made by different versions of {name}."
        loaded = {
            (to_json(record.spec["problem"]), weights)
            for record in self._records.values()
            if (weights := record.made.code.get("weights"))
        }
        # More distinct pairs than problems means that some problem has several sets of weights.
        if len(loaded) > len({problem for problem, _ in loaded}):
            yield "These runs loaded different weights for the same model."
        read = [data for record in self._records.values() if (data := record.problem.get("data"))]
        versions = {(to_json(data.get("name")), to_json(data.get("sha256"))) for data in read}
        if len(versions) > len({name for name, _ in versions}):
            yield "These runs read different versions of a data set of the same name."
        names = results.search_names()
        for key, choice in results.choices.items():
            if choice.lr is None:
                yield f"No learning rate of the grid worked for {names[key]}: it has no results."

    def unfinished(self) -> Iterator[dict[str, Any]]:
        """Yield a "title" for each reason why runs have no result, and "lines" naming them."""

        def reason(run: AnyRun) -> str:
            status = self._status(run)
            failed = status == "failed"
            return f"failed: {self._records[run.spec.id].error}" if failed else status

        for kind, runs in self._runs.items():
            for why, affected in grouped(runs, reason).items():
                if why == "finished":
                    continue
                cells = grouped(affected, self._results.name_of)
                lines = [f"{name}, {self._identify(cell)}" for name, cell in cells.items()]
                yield {"title": f"{counted(len(affected), kind)} {why}", "lines": lines}

    def _identify(self, runs: Sequence[AnyRun]) -> str:
        """Say which runs are meant, as in `step size 0.8, 1.6, seed 0, seen after round 40`."""
        records = [self._records[run.spec.id] for run in runs if run.spec.id in self._records]
        diverged_at = {record.diverged_at for record in records if record.diverged_at is not None}
        values_by_name = {
            "learning rate": [f"{lr:g}" for lr in sorted({run.spec.lr for run in runs})],
            "seed": [str(seed) for seed in sorted({run.spec.seed for run in runs})],
            "seen after round": [str(t) for t in sorted(diverged_at)],
        }
        parts = []
        for name, values in values_by_name.items():
            if len(values) >= 6:
                parts.append(f"{name} {values[0]} to {values[-1]}")
            elif values:
                parts.append(f"{name} {', '.join(values)}")
        return ", ".join(parts)

    def code(self) -> str:
        """Describe the versions of the code with their numbers of runs, and the range of dates."""
        versions = Counter(
            f"teleport-bench {code.get('version')}"
            + (f", commit {str(code['commit'])[:12]}" if code.get("commit") else "")
            + (" with uncommitted changes" if code.get("dirty") else "")
            + "".join(f", plugin {name} {v[:12]}" for name, v in code.get("plugins", {}).items())
            + "".join(f", {name} {v}" for name, v in code.get("libraries", {}).items())
            for code in (origin.code for origin in self._made)
        )
        text = "; ".join(f"{name} ({counted(n, 'run')})" for name, n in sorted(versions.items()))
        dates = [origin.date for origin in self._made]
        return f"{text}." + (f" Made from {min(dates)} to {max(dates)}." if dates else "")

    def time(self) -> str:
        """Describe the time spent in each phase of the rounds, and the engines that ran them."""
        total = Counter[str]()
        for origin in self._made:
            total.update(origin.phases)
        if not total:
            return "No time was recorded."
        phases = ", ".join(f"{name} {seconds:.1f} s" for name, seconds in total.items())
        engines = Counter(ENGINES[origin.engine] for origin in self._made if origin.engine)
        how = "; ".join(f"{counted(n, 'run')} {name}" for name, n in sorted(engines.items()))
        return f"Time in the round loop, all runs: {phases}." + (f" Rounds: {how}." if how else "")

    def environments(self) -> list[dict[str, str]]:
        """Return a "title" (id, device, processor) and the full "text" for each environment."""
        by_id = {origin.environment["id"]: origin.environment for origin in reversed(self._made)}
        return [
            {"title": f"Environment {key}: {e['device']}, {e['processor']}", "text": to_json(e)}
            for key, e in sorted(by_id.items())
        ]


def problems(results: Results) -> list[dict[str, str]]:
    """Return a "title" and a "text" that describe the data of each problem and number of nodes."""
    keys = [key for key in results.distinct_settings if key.startswith("problem.")]
    sections: dict[tuple[int, str], dict[str, str]] = {}
    for run in results.reported:
        present = [key for key in keys if run.settings.get(key) is not None]
        options = "".join(f", {equation(key, run.settings[key])}" for key in present)
        variant = (run.spec.nodes, options)
        if variant in sections:
            continue
        record = results.records.get(run.id)
        if record and record.problem:
            title = f"Problem of seed {run.spec.seed} with n = {run.spec.nodes}{options}"
            sections[variant] = {"title": title, "text": _format_problem(record.problem)}
    return [sections[variant] for variant in sorted(sections)]


def _format_problem(problem: Mapping[str, Any]) -> str:
    """Return a problem as JSON, with the label histogram of each node on one line."""
    lines = [to_json({k: v for k, v in problem.items() if k != "label_histogram"})]
    if histogram := problem.get("label_histogram"):
        lines.append("samples by class, one node per line:")
        lines += [f"{i:4d}: " + " ".join(f"{c:4d}" for c in row) for i, row in enumerate(histogram)]
    return "\n".join(lines)


def to_json(value: Any) -> str:
    """Format a value as indented JSON, for people to read."""
    return json.dumps(value, indent=2, ensure_ascii=False)
