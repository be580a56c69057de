"""The results of a suite in Python and notebooks: tidy frames, tables and figures."""

from __future__ import annotations

import dataclasses
import functools
import math
import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, TypeVar

import pandas as pd

from teleport_bench.analysis.changed_weights import changed_weights
from teleport_bench.analysis.outdated import of_suite
from teleport_bench.analysis.tune import decided
from teleport_bench.core import html
from teleport_bench.core.errors import UserError, counted, nearest
from teleport_bench.core.registry import outdated
from teleport_bench.execution.executors.choice import LocalExecutor
from teleport_bench.execution.kept import MODELS_FOLDER, count_unkept
from teleport_bench.execution.progress import Callback, Meter
from teleport_bench.execution.runs import pick_device
from teleport_bench.execution.suites import run_suite as execute
from teleport_bench.execution.units import Setup
from teleport_bench.record import Records, Store
from teleport_bench.record.schema import Keep, check_keep
from teleport_bench.report import folders
from teleport_bench.report.build import build, parts_of
from teleport_bench.report.drawing import Drawing
from teleport_bench.report.folders import open_report, place_of
from teleport_bench.report.items import claims, figures
from teleport_bench.report.results import Results, run_table, settings_table
from teleport_bench.report.table import Table
from teleport_bench.suite.keys import Scale
from teleport_bench.suite.styles import checked
from teleport_bench.suite.suite import Suite
from teleport_bench.suite.toml import SourceMap

T = TypeVar("T")


class LoadedResults:
    """The results of a suite. A notebook shows its tables.

    suite: as it was run. records: all records by run id, including the tuning runs.
    """

    def __init__(self, suite: Suite, records: Records, folder: Path) -> None:
        self.suite, self.records, self.folder = suite, records, folder

    @functools.cached_property
    def _results(self) -> Results:
        return Results.of(self.suite, self.records)

    @functools.cached_property
    def runs(self) -> pd.DataFrame:
        """A row for each reported run, by run id: its method, the settings in which runs differ,
        its status, and the final value of each axis and metric, NaN unless it finished."""
        return run_table(self._results)

    @functools.cached_property
    def curves(self) -> pd.DataFrame:
        """A row for each evaluation of a reported run: the settings and status of `runs`, then the
        value of each axis and metric."""
        runs = [run for run in self._results.runs if run.curves]
        if not runs:
            return pd.DataFrame()
        sizes = [len(run.curves.get("rounds", ())) for run in self._results.runs]
        settings = self.runs.loc[:, :"status"].reset_index()
        table = settings.loc[settings.index.repeat(sizes)].reset_index(drop=True)
        for name in dict.fromkeys(name for run in runs for name in run.curves):
            if name not in table:  # curves of a foreign record must not replace settings
                each = (r.curves.get(name) or [math.nan] * len(r.curves["rounds"]) for r in runs)
                table[name] = [float(value) for curve in each for value in curve]
        return table

    @functools.cached_property
    def tuning(self) -> pd.DataFrame:
        """A row for each run that chose step sizes or k, like `runs`."""
        frame = settings_table(self.suite.tuning)
        found = [self.records.get(run) for run in frame.index]
        frame["status"] = [record.status if record else "missing" for record in found]
        curves = (r.curves if r and r.status == "finished" else {} for r in found)
        ends = [{name: values[-1] for name, values in curve.items()} for curve in curves]
        return frame.join(pd.DataFrame(ends, frame.index))

    @functools.cached_property
    def tables(self) -> dict[str, Table]:
        """All tables of the report by name."""
        plain = self._showing([])
        parts = parts_of(plain, claims.judge_all(plain))
        tables = {part.name: part for part in parts if isinstance(part, Table)}
        for table in tables.values():
            table.notes.extend(filter(None, [plain.suite.warning, plain.suite.test_set_warning]))
        return tables

    def table(self, name: str) -> Table:
        """Return a table of the report: a notebook shows it, `to_frame()` has its numbers."""
        return _named("table", name, self.tables)

    @property
    def figures(self) -> list[str]:
        """The names of the suite's own figures."""
        return [figure.name for figure in self.suite.spec.figure]

    def figure(self, name: str, **style: Any) -> Drawing:
        """Draw a figure of the report: a notebook shows it, `save(path)` writes it as SVG, PNG or
        PDF.

        style: keys of [style], as in `column="single"`, which override the suite's style.
        """
        items = {figure.name: figure for figure in self.suite.spec.figure}
        results = self._showing([_named("figure", name, items)])
        usual, own = self.suite.styles
        own = {**own, "formats": ["png", "pdf"], **checked(style, SourceMap("figure", ""))}
        suite = dataclasses.replace(results.suite, styles=(usual, own))
        return figures.draw(dataclasses.replace(results, suite=suite), *suite.spec.figure)

    def _showing(self, items: Sequence[Any]) -> Results:
        """The results with only these figures, since each takes a second to draw."""
        spec = self.suite.spec.model_copy(update={"figure": items})
        return dataclasses.replace(self._results, suite=dataclasses.replace(self.suite, spec=spec))

    def to_report(self, folder: str | Path) -> Path:
        """Write tables, figures and page into a folder, and return the path of the page."""
        _, content = build(self.suite, self.records)
        folders.write(Path(folder), content, folders.earlier_files(Path(folder)))
        return Path(folder) / folders.PAGE

    def to_parquet(self, folder: str | Path | None = None) -> list[Path]:
        """Write `runs`, `curves` and `tuning` as Parquet files, and return their paths.

        folder: `parquet` in the folder of the results by default.
        """
        folder = Path(folder or self.folder / "parquet")
        frames = {"runs": self.runs, "curves": self.curves, "tuning": self.tuning}
        folder.mkdir(parents=True, exist_ok=True)
        paths = []
        for name, frame in frames.items():
            if len(frame):
                paths.append(folder / f"{name}.parquet")
                frame.apply(_of_one_type).to_parquet(paths[-1])
        return paths

    @property
    def _states(self) -> str:
        states = Counter(self.runs["status"])
        return ", ".join(f"{count} {status}" for status, count in states.items())

    def __repr__(self) -> str:
        return f"<Results of {self.suite.name}: {counted(len(self.runs), 'run')}, {self._states}>"

    def _repr_html_(self) -> str:
        """Show the tables of the suite, and list other tables and figures."""
        own = [table.name for table in self.suite.spec.table]
        others = [name for name in self.tables if name not in own]
        return html.titled(
            self.suite.spec.title,
            f"{counted(len(self.runs), 'run')}: {self._states}",
            *(html.Markup(self.tables[name]._repr_html_()) for name in own),
            f"figures: {', '.join(self.figures)}" if self.figures else "",
            f"more tables: {', '.join(others)}" if others else "",
        )


def _of_one_type(column: pd.Series[Any]) -> pd.Series[Any]:
    """Return a column for Parquet: if some values are texts, all become texts."""
    mixed = pd.api.types.infer_dtype(column) in ("mixed", "mixed-integer")
    return column.map(str, na_action="ignore") if mixed else column


def _named(what: str, name: str, known: dict[str, T]) -> T:
    if name not in known:
        raise UserError(f"no {what} {name!r:.80}{nearest(str(name), known)}")
    return known[name]


def load_results(folder: str | Path) -> LoadedResults:
    """Load the results in a folder, such as `results/demo`.

    Damaged files and outdated runs are named on stderr. Raises UserError if the folder has no
    readable results.
    """
    suite, records = open_report(Path(folder))
    for text in records.faults.messages():
        print(text, file=sys.stderr)
    if corrected := of_suite(suite, records):
        remedy = "`run_suite(.., update=True)` or `teleport-bench run --update` makes them again."
        print(f"{folder}: {corrected.in_full}\n{remedy}", file=sys.stderr)
    return LoadedResults(suite, records, Path(folder))


def run_suite(
    suite: str | Path | Suite,
    out: str | Path = "results",
    *,
    scale: Scale = "full",
    device: str = "auto",
    compile: str = "auto",  # noqa: A002
    rerun: bool = False,
    progress: bool = True,
    callbacks: Iterable[Callback] = (),
    keep: Keep | None = None,
    update: bool = False,
) -> LoadedResults:
    """Execute the runs of a suite that have no record yet, and write its report, like
    `teleport-bench run`.

    suite: a built-in name, the path of a file, or a `Suite`. out: results are in `out/NAME`. keep:
    also save the trained models of the reported runs, as in `run_fleet`: they are in the folder
    `models`, as `save_models` writes them. Other options work as in the command and in
    `run_fleet`. After an interrupt, the results so far are returned without a new report; the same
    call resumes.
    """
    check_keep(keep)
    if not isinstance(suite, Suite):
        suite = Suite.load(str(suite), (), scale)
    suite = suite.renewed()
    folder, other = place_of(suite, Path(out) / suite.name)
    for note in (*filter(None, [other]), *suite.notes()):
        print(f"{suite.name}: {note}", file=sys.stderr)
    if not (rerun or update):
        suite = folders.with_stored_candidates(suite, folder)
    setup = Setup(device=str(pick_device(device)), keep=keep)
    with Store(folder) as store, Meter(show=progress, callbacks=callbacks) as meter:
        executor = LocalExecutor(meter)
        try:
            records = execute(
                suite, store, executor, meter, setup, compile=compile, rerun=rerun, update=update
            )
        except KeyboardInterrupt:
            print("interrupted: repeat the call to resume", file=sys.stderr)
            return load_results(folder)
        plugins = (each.made.code.get("plugins", {}) for each in records.values())
        for text in (*outdated(plugins), *changed_weights(records.values())):
            print(f"{suite.name}: {text}; use rerun=True to repeat all of them", file=sys.stderr)
        results = load_results(folder)
        reported = (records[run.spec.id] for run in decided(suite, records))
        if keep and (left := count_unkept(reported, folder / MODELS_FOLDER, keep)):
            print(
                f"{suite.name}: the models of {counted(left, 'run')} were not kept; use rerun=True "
                "to repeat all of them",
                file=sys.stderr,
            )
        results.to_report(folder)
    return results
