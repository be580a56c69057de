"""Moves records and kept models out of the way of the runs that replace them, and deletes none.

Each move makes a results folder `set-aside/N`, which no report reads, and from which `run` takes
back what is current again.
"""

from __future__ import annotations

import contextlib
import itertools
import re
from collections.abc import Collection
from pathlib import Path

from teleport_bench.core import files
from teleport_bench.execution.kept import MODELS_FOLDER
from teleport_bench.record.records import Records
from teleport_bench.record.store import (
    RECORDS_FILE,
    SET_ASIDE_FOLDER,
    SUITE_FILE,
    Store,
    refuse_link,
    writing,
)

MODEL = re.compile(r"([0-9a-f]+)(-\d+)?(\.pt)?")  # the id of its run, and its row


def set_aside(store: Store, records: Records, run_ids: Collection[str]) -> Path:
    """Remove runs from a results folder, with their models. Nobody else may be writing records.

    Args:
        store: The results folder.
        records: All of its records, which are in its combined file. The runs are removed from it.
        run_ids: The ids under which the runs are stored.

    Returns:
        The folder that has them now.
    """
    with writing(store.folder):
        target = _new_folder(store)
        records.of(run_ids).write(target / RECORDS_FILE)
        _move_models(store, _models_of(store, run_ids), target)
    # last, so that a process which is killed before loses nothing
    for run_id in run_ids:
        del records[run_id]
        records.changed_data.pop(run_id, None)
    store.write(records)
    store.keep_changes(records)
    return target


def set_models_aside(store: Store, run_ids: Collection[str]) -> Path | None:
    """Move the models of runs that are about to be trained again; return where to, if any exist."""
    if not (models := _models_of(store, run_ids)):
        return None
    with writing(store.folder):
        target = _new_folder(store)
        _move_models(store, models, target)
    return target


def restore_models(store: Store, aside: Store, run_ids: Collection[str]) -> None:
    """Give a results folder the models of runs that it has set aside, which also stay there."""
    models = _models_of(aside, run_ids)
    frozen = [path for folder in {p.parent for p in models} for path in folder.glob("frozen-*.pt")]
    with writing(store.folder):
        for path in (*frozen, *models):
            target = store.folder / path.relative_to(aside.folder)
            for each in (path, path.parent, target.parent):
                refuse_link(each)
            target.parent.mkdir(parents=True, exist_ok=True)
            if not target.exists():
                files.link_or_copy(path, target)


def _models_of(store: Store, run_ids: Collection[str]) -> list[Path]:
    """Find the kept models of some runs in all reports of a folder."""
    models = []
    for report in store.reports():
        paths = sorted((report / MODELS_FOLDER).glob("*"))
        models += [p for p in paths if (name := MODEL.fullmatch(p.name)) and name[1] in run_ids]
    return models


def _new_folder(store: Store) -> Path:
    """Create the next numbered folder, with the suites of all reports."""
    refuse_link(store.folder / SET_ASIDE_FOLDER)
    for number in itertools.count(1):
        target = store.folder / SET_ASIDE_FOLDER / str(number)
        with contextlib.suppress(FileExistsError):
            target.mkdir(parents=True)
            break
    for path in (report / SUITE_FILE for report in store.reports()):
        if path.is_file() and not path.is_symlink():
            files.write_atomically(target / path.relative_to(store.folder), path.read_bytes())
    return target


def _move_models(store: Store, models: Collection[Path], target: Path) -> None:
    for folder in {path.parent for path in models}:
        refuse_link(folder)
        moved = target / folder.relative_to(store.folder)
        moved.mkdir(parents=True, exist_ok=True)
        for frozen in folder.glob("frozen-*.pt"):  # the models that stay may share it
            refuse_link(frozen)
            files.link_or_copy(frozen, moved / frozen.name)
    for path in models:
        files.rename(path, target / path.relative_to(store.folder))
