"""The folders of a suite's results, one for each configuration: its suite, records and report."""

from __future__ import annotations

import hashlib
import json
import os
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from teleport_bench.analysis.tune import decided
from teleport_bench.core.errors import UserError, brief, first_few
from teleport_bench.core.files import remove, write_atomically
from teleport_bench.record import Records, Store
from teleport_bench.record.store import SUITE_FILE, refuse_link, writing
from teleport_bench.spec.run import RunSpec, flat
from teleport_bench.suite.keys import Scale
from teleport_bench.suite.settings import settings_of, show
from teleport_bench.suite.suite import Suite, find, from_json, read_source, to_json

PAGE = "index.html"
SEARCH_FILE = "search.json"
CLAIMS_FILE = "claims.json"
LEADERBOARD = "leaderboard.html"

FORMS = {"tables": (".md", ".csv", ".tex"), "figures": (".svg", ".png", ".pdf", ".pgf", ".csv")}
"""The subfolders of a report, each with the endings of its files."""

NOT_COMMITTED = (".html", ".pdf", ".pgf", ".png", ".tex")
"""Endings of files that a folder may lack, as a checkout does: a report makes them again."""


def open_report(folder: Path) -> tuple[Suite, Records]:
    """Load the suite that was run into a folder, and its records."""
    path = folder / SUITE_FILE
    refuse_link(path)
    if not os.path.isfile(path):  # noqa: PTH113 - pathlib raises for a name too long
        inside = sorted(folder.glob(f"*/{SUITE_FILE}")) if os.path.isdir(folder) else []  # noqa: PTH112
        remedy = "run the suite first, or choose its --out folder"
        if inside:
            remedy = f"choose that of one suite, such as {inside[0].parent}"
        raise UserError(f"{folder} has no results: {remedy}")
    try:
        text = path.read_text("utf-8")
    except (OSError, UnicodeDecodeError) as error:
        raise UserError(f"{path} cannot be read ({error}): run the suite again") from None
    suite = from_json(text, str(path))
    return suite, load_records(suite, Store(folder))


def load_records(suite: Suite, store: Store) -> Records:
    """Load the records of the suite's runs, by run id; runs without a record are omitted."""
    records = store.read()
    found = records.of(run.spec.id for run in (*suite.tuning, *decided(suite, records)))
    if len(found) < len(records) and (alone := suite.exhaustive):
        found.take(records.of(run.spec.id for run in alone.tuning))
    return found


NOT_OF_RUNS = (
    *("title", "about", "duration", "small", "scale_note"),
    *("table", "figure", "claim", "profile", "style", "network", "theory"),
)
"""Keys of a suite file that do not change its runs."""


def with_current_items(stored: Suite, name: str, scale: Scale) -> tuple[Suite, str | None]:
    """Return the stored suite with the present tables, figures, claims, texts and style of its
    file, or `stored` and the reason why that is not possible."""
    try:
        path = find(name)
    except UserError:
        return stored, None
    if not path.is_file():
        gone = (
            f"the file {path} does not exist: using the suite as it was when it was last reported"
        )
        return stored, gone if path.suffix == ".toml" else None
    source, _ = read_source(name, stored.overrides, scale)
    # [small] does not show in a report of this scale
    if stored.source | {"small": None} == source | {"small": None}:
        return stored, None
    today = Suite.load(name, stored.overrides, scale)
    today = today.with_candidates(stored.candidates)
    today.styles, today.file = stored.styles, stored.file
    ids = [{run.spec.id for run in suite.all_runs()} for suite in (stored, today)]
    if ids[0] != ids[1]:
        return stored, (
            f"{path} has changed since it was run: {differences(stored.source, today.source)}; the "
            "report shows the existing runs: use `run` to make the others"
        )
    return from_json(to_json(today)), None  # its keys in the order of a suite that is read again


def differences(was: Any, now: Any) -> str:
    """Return the first few settings that differ, as `run.lr was 0.1 and is 0.2`."""
    kept = ({k: v for k, v in source.items() if k not in NOT_OF_RUNS} for source in (was, now))
    old, new = (flat(_numbered(source)) for source in kept)
    found = []
    for key in dict.fromkeys([*old, *new]):
        if old.get(key) != new.get(key):
            texts = [brief(side[key]) if key in side else "not there" for side in (old, new)]
            found.append(f"{key} was {texts[0]} and is {texts[1]}")
    return first_few(found)


def _numbered(value: Any) -> Any:
    """Return nested tables in which lists of tables are replaced by tables with numbers as keys."""
    if isinstance(value, list) and any(isinstance(one, dict) for one in value):
        value = dict(enumerate(value))
    return {k: _numbered(v) for k, v in value.items()} if isinstance(value, dict) else value


FOLLOW = {"active": "nodes", "eval_every": "rounds"}
"""Settings that mostly follow from another one, and are omitted if that one is named."""

MAX_NAMED = 3  # limit on the settings in the name of a folder
MAX_LENGTH = 60  # limit on the characters of that name


def place_of(suite: Suite, results: Path) -> tuple[Path, str | None]:
    """Return the folder for the report of a suite, and a sentence on it if that is not `results`. A
    new report only replaces an earlier one if it includes all its runs, as after adding seeds,
    methods or nodes. Otherwise the new one gets a folder inside, named by the settings that differ,
    as `topology=torus`."""
    folder = results
    specs = {run.spec.id: run.spec for run in suite.all_runs()}
    while earlier := _earlier_runs(suite, folder):
        if earlier.keys() <= specs.keys():
            break
        folder /= _difference(earlier, specs)
    if folder == results:
        return results, None
    return folder, f"{results} keeps its report, which has other runs; the new one is in {folder}"


def with_stored_candidates(suite: Suite, folder: Path) -> Suite:
    """Return the suite with the values of k that were tried in its folder, if it was run there by
    an earlier release. Its results then stay as they are, until the user updates them."""
    if not suite.depends_on_candidates:
        return suite
    try:
        stored = json.loads((folder / SUITE_FILE).read_text("utf-8"))
        is_earlier = stored["suite"] == suite.source and "candidates" not in stored
    except (OSError, ValueError, LookupError, TypeError, RecursionError):  # nothing is stored
        return suite
    return suite.with_candidates("powers_of_two") if is_earlier else suite


def _earlier_runs(suite: Suite, folder: Path) -> Mapping[str, RunSpec | None]:
    """Return the runs of the suite that was run into a folder, by id; none if it is the same suite,
    or if nothing is stored. A suite that cannot be loaded, as without its plugin, has one run
    without settings."""
    try:
        text = (folder / SUITE_FILE).read_text("utf-8")
        if json.loads(text)["suite"] == suite.source or Store(folder).is_empty:
            return {}
        return {run.spec.id: run.spec for run in from_json(text).all_runs()}
    except UserError:
        return {"": None}
    except (OSError, ValueError, LookupError, TypeError, RecursionError):  # nobody can read it
        return {}


def _difference(earlier: Mapping[str, RunSpec | None], now: Mapping[str, RunSpec]) -> str:
    """Return a folder name with the settings in which runs differ from earlier ones."""
    lost = [settings_of(spec) for key, spec in earlier.items() if spec and key not in now]
    added = [settings_of(spec) for key, spec in now.items() if key not in earlier]
    runs = added or [settings_of(spec) for spec in now.values()]
    differ: dict[str, list[str]] = {}
    fewer: dict[str, list[str]] = {}
    for name in {name: None for settings in (*lost, *runs) for name in settings}:
        was = {show(settings.get(name)) for settings in lost}
        has = dict.fromkeys(show(settings.get(name)) for settings in runs)
        if was.isdisjoint(has):
            differ[name] = [*has]
        elif was - has.keys():
            fewer[name] = [*has]
    named = differ or fewer if lost else {}
    texts = [
        f"{name.removesuffix('.name')}={'+'.join(values)}"
        for name, values in named.items()
        if FOLLOW.get(name) not in named
    ][:MAX_NAMED]
    if not texts:  # all values also occur in earlier runs
        texts = [f"runs={hashlib.sha256(''.join(sorted(now)).encode()).hexdigest()[:8]}"]
    return re.sub(r"[^\w.,=+-]", "-", ",".join(texts))[:MAX_LENGTH].rstrip(".,=+-")


def earlier_files(folder: Path) -> set[str]:
    """Return the files that an earlier report wrote into the folder: the files that its page links,
    and files for programs. Without a page, files with these names may be the user's own."""
    path = folder / PAGE
    try:
        text = "" if path.is_symlink() else path.read_text("utf-8")
    except (OSError, UnicodeDecodeError):
        text = ""
    return {
        name
        for name in strays(folder, {})
        if f'href="{name}"' in text or ("/" not in name and text)
    }


def write(folder: Path, files: Mapping[str, bytes], old: Iterable[str] = ()) -> list[str]:
    """Write every file atomically, remove `old` ones, and return the names of the removed files."""
    removed = []
    with writing(folder):
        for name in sorted(set(old) - files.keys()):
            path = folder / name
            refuse_link(path.parent)
            if path.is_file() and not path.is_symlink():
                remove(path)
                removed.append(name)
        # the old page lists the files to be removed, so it is replaced last
        for name in sorted(files, key=lambda name: name == PAGE):
            path = folder / name
            if path.parent != folder:
                refuse_link(path.parent)
            write_atomically(path, files[name])
    return removed


def check(folder: Path, files: Mapping[str, bytes]) -> list[str]:
    """Return a line for every file of a folder that is missing (see `NOT_COMMITTED`), that differs,
    or that looks like a part of a report but does not belong to this one."""
    wrong = []
    for name, content in files.items():
        path = folder / name
        if not path.is_file():
            if path.suffix not in NOT_COMMITTED:
                wrong.append(f"{name}: is missing")
        elif _comparable(name, path.read_bytes()) != _comparable(name, content):
            wrong.append(f"{name}: differs")
    others = strays(folder, files)
    return wrong + [f"{name}: does not belong to this report: remove it" for name in others]


def _comparable(name: str, content: bytes) -> bytes:
    """Return a file's content without the sign of zero coordinates, which depends on the system."""
    return re.sub(rb" -0(?= )", b" 0", content) if name.endswith(".svg") else content


def strays(folder: Path, files: Mapping[str, bytes]) -> list[str]:
    """Return the files that look like a part of a report but do not belong to this one."""
    existing = {
        f"{kind}/{path.name}"
        for kind, suffixes in FORMS.items()
        for path in (folder / kind).glob("*")
        if path.suffix in suffixes and not path.name.startswith(".")
    }
    existing |= {name for name in (SEARCH_FILE, CLAIMS_FILE) if (folder / name).is_file()}
    return sorted(existing - files.keys())
