"""The files of a data set: their kind, their splits, and which of them a run needs."""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import json
import logging
import os
import posixpath
import re
import warnings
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path, PurePath
from types import ModuleType
from typing import Any

from fsspec.utils import glob_translate

from teleport_bench.core.errors import UserError, nearest

DATA_VARIABLE = "TELEPORT_BENCH_DATA"  # names the folder with copies; `--data` sets it


@dataclass(frozen=True)
class Source:
    """A data set's id on the hub, and which of its columns, splits and revisions are read."""

    id: str
    subset: str | None = None
    image: str = "image"
    label: str = "label"
    train: str = "train"
    test: str = "test"
    revision: str | None = None


CARDS = ("README.md", ".huggingface.yaml")  # small files whose YAML may list the data files

MAX_WRITTEN = 300_000  # limit on the values and marks of a card in JSON

PICTURES = (".png", ".jpg", ".jpeg", ".webp", ".bmp", ".ppm", ".pgm", ".tif", ".tiff", ".gif")
METADATA = ("metadata.csv", "metadata.jsonl", "metadata.parquet")  # tables of the pictures there
KINDS = {
    **{".parquet": "parquet", ".arrow": "arrow", ".jsonl": "json", ".ndjson": "json"},
    **{".json": "json", ".csv": "csv", ".tsv": "csv", ".txt": "text", ".tar": "webdataset"},
    **dict.fromkeys(PICTURES, "imagefolder"),
}
"""Kinds of data files by the end of their names. If a folder has equally many files of two kinds,
those of the first one are read."""
RARE = {".data": "csv", ".zip": "csv", ".txt": "text"}
"""Kinds of files that are read if nothing else exists, such as iris.data and README.txt."""
PACKED = (".gz", ".bz2", ".xz", ".zst", ".lz4", ".zip")
NOTES = re.compile(
    r"(?i)(^|/)((readme|licen[cs]e)\.txt|(dataset_(infos?|dict)|state|config)\.json|__.*/.*)$"
)
"""Files next to the data: notes, and files of `datasets` and of systems."""

Files = Mapping[str, Path]  # the files of a folder by their name in it, as in "data/train.parquet"


class NoDataError(Exception):
    """A folder lacks some or all of the needed data files."""


def files_of(folder: Path) -> Files:
    """Return all files that may be read as data, by name; hidden ones are omitted, and links are
    followed. Raises UserError for a link to nothing, or to a folder that was read already."""
    found: dict[str, Path] = {}
    seen: dict[str, str] = {}

    def refuse(error: OSError) -> None:
        raise UserError(f"{folder} cannot be read: {error}") from error

    for here, folders, names in os.walk(folder, onerror=refuse, followlinks=True):
        if (first := seen.setdefault(os.path.realpath(here), here)) != here:
            raise UserError(f"{here} is the same folder as {first}: remove the link")
        folders[:] = [name for name in folders if not name.startswith(".")]
        for path in (Path(here, name) for name in names):
            name = path.relative_to(folder).as_posix()
            if path.name.startswith(".") and name not in CARDS:
                continue
            if strange := re.search(r"::|\n", name):
                raise UserError(
                    f"{path!s:.300}: a file name with {strange[0]!r} cannot be read: rename it"
                )
            if path.is_file():
                found[name] = path
            elif path.is_symlink():
                raise UserError(
                    f"{path} is a link to {path.readlink()}, which does not exist: get the file, "
                    "or remove the link"
                )
    return dict(sorted(found.items()))


def fingerprint(files: Files) -> str:
    """Return the SHA-256 over the names and contents of the files: 64 hex digits."""
    digest = hashlib.sha256()
    for name, path in files.items():
        try:
            with path.open("rb") as file:
                content = hashlib.file_digest(file, "sha256").digest()
        except OSError as error:
            raise UserError(f"{path} cannot be read: {error.strerror}") from error
        digest.update(os.fsencode(name) + b"\0" + content)
    return digest.hexdigest()


def data_files(names: Collection[str]) -> dict[str, str]:
    """Return the kind of each data file, by name."""
    found: dict[str, str] = {}
    for kinds in (KINDS, RARE):
        for name in () if found else sorted(names):
            *_, before, end = ["", "", *PurePath(name.lower()).suffixes]
            kind = kinds.get(before if end in PACKED and before in kinds else end)
            if kind and (kinds is RARE or not NOTES.search(name)):
                found[name] = kind
    return found


def divided(
    names: Collection[str], card: Mapping[str, Any], where: object, subset: str | None
) -> tuple[str, dict[str, list[str]]]:
    """Return the kind of a data set's files, and the names of those in each split. They are listed
    in its card, or named after the split, or in a folder that is.

    where: names the data set in errors. Raises UserError if the card is not valid or lacks the
    subset, and if splits have files of different kinds.
    """
    if not data_files(names):
        return "", {}
    config = _config(card, where, subset)
    start = _folder_of(config)
    inside = {name.removeprefix(start): name for name in names if name.startswith(start)}
    kinds = data_files(inside)
    if patterns := config.get("data_files"):
        splits = _listed(patterns, kinds, where)
    else:
        splits = _by_names(kinds)
    used = {_usual(kinds[name] for name in found) for found in splits.values() if found}
    if len(used) > 1:
        raise UserError(
            f"{where} has training and test data in different kinds of files: convert one"
        )
    kind = used.pop() if used else ""
    pictures = kind == "imagefolder"
    return kind, {
        split: [
            inside[name]
            for name in found
            if kinds[name] == kind or (pictures and PurePath(name).name in METADATA)
        ]
        for split, found in splits.items()
    }


def unlisted(names: Collection[str], card: Mapping[str, Any], subset: str | None) -> list[str]:
    """Find the files of which only their names decide whether they are read.

    Args:
        names: The names of all files of a data set.
        card: Its card, which `divided` has accepted.
        subset: The chosen configuration.

    Returns:
        No files if the card lists those of the subset; otherwise all in the subset's folder.
    """
    config = _config(card, "the card", subset)
    if config.get("data_files"):
        return []
    return [name for name in names if name.startswith(_folder_of(config))]


def _folder_of(config: Mapping[str, Any]) -> str:
    """Return the folder of a configuration with a slash at its end; empty if it has none."""
    return f"{posixpath.normpath(str(config['data_dir']))}/" if config.get("data_dir") else ""


def _usual(kinds: Iterable[str]) -> str:
    """Return the kind of most files; of equally many, the first one in KINDS."""
    count = Counter(kinds)
    return max(KINDS.values(), key=lambda kind: count[kind]) if count else ""


def read_card(names: Collection[str], cards: Path) -> dict[str, Any]:
    """Parse the YAML of a data set's cards: between --- and --- at the top of README.md, and all of
    .huggingface.yaml."""
    card: dict[str, Any] = {}
    for path in (cards / name for name in CARDS if name in names):
        try:
            text = path.read_text(encoding="utf-8")
            if path.name == CARDS[0]:
                block = re.match(r"\s*---[\r\n]+([\S\s]*?)[\r\n]+---\s", f"{text}\n")
                text = block[1] if block else ""
            card |= _parsed(text)
        except Exception as error:  # with any text, PyYAML may raise anything
            where = getattr(error, "problem_mark", None)
            line = f", line {where.line + 1}" if where else ""
            said = getattr(error, "problem", None) or str(error)[:100] or type(error).__name__
            raise UserError(f"{path}{line}: cannot read the YAML of the card: {said}") from error
    return card


def _parsed(text: str) -> dict[str, Any]:
    """Parse YAML. Raises an error if its aliases stand for millions of values."""
    import yaml

    class Loader(yaml.SafeLoader):  # type: ignore[misc]
        def flatten_mapping(self, node: Any) -> None:
            """Refuse to merge tables, which could take any amount of memory."""

    card: dict[str, Any] = yaml.load(text, Loader) or {}
    written = json.JSONEncoder(default=str).iterencode(card)
    if next(itertools.islice(written, MAX_WRITTEN, None), ""):
        raise ValueError("it has too many values")
    return card


def _config(card: Mapping[str, Any], where: object, subset: str | None) -> dict[str, Any]:
    """Return the chosen configuration of a card; an empty one if it has none."""
    configs: list[dict[str, Any]] = card.get("configs") or [{}]
    if not isinstance(configs, list) or not all(isinstance(one, dict) for one in configs):
        raise UserError(f"{where}: 'configs' in the card is not a list of tables: correct the card")
    names = [str(one.get("config_name", "default"))[:80] for one in configs]
    named = [one for one, name in zip(configs, names, strict=True) if name == (subset or "default")]
    if subset is None:
        named = [one for one in configs if one.get("default")] or named or configs
    if len(named) != 1:
        what = f"no configuration '{subset}'" if subset else "several configurations"
        raise UserError(
            f"{where}: the data set has {what}; choose one {names} with the option 'subset'"
        )
    return named[0]


def _listed(patterns: Any, names: Collection[str], where: object) -> dict[str, list[str]]:
    """Return the files of each split that a card lists. Raises UserError for data elsewhere."""
    from datasets.data_files import sanitize_patterns

    try:
        listed = sanitize_patterns(patterns)
    except (TypeError, ValueError) as error:
        raise UserError(
            f"{where}: 'data_files' in the card is not valid: {error!s:.300}"
        ) from error
    found: dict[str, list[str]] = {}
    for split, each in listed.items():
        for pattern in map(str, each):
            if re.search(r"^/|::|://|(^|/)\.\.(/|$)", pattern):
                raise UserError(
                    f"the card of {where} refers to the data {pattern!r}, but only files in its "
                    "own folder are part of its checksum: copy them there"
                )
            style = re.compile(glob_translate(posixpath.normpath(pattern)))
            more = [name for name in names if style.match(name)]
            found[split] = list(dict.fromkeys(found.get(split, []) + more))
    return found


def class_names(card: Mapping[str, Any], subset: str | None) -> dict[str, list[str]]:
    """Return the names of the classes in the columns for which a card has them."""
    from datasets.info import DatasetInfosDict
    from huggingface_hub import DatasetCardData

    infos = DatasetInfosDict.from_dataset_card_data(DatasetCardData(**card))
    known = infos.get(subset or "default")
    return names_in(known.features or {}) if known else {}


def names_in(features: Mapping[str, Any]) -> dict[str, list[str]]:
    """Return the names of the classes by column."""
    return {column: kind.names for column, kind in features.items() if hasattr(kind, "names")}


def split_of(name: str) -> str | None:
    """Return the split that a file or folder is named after, as in train-1, Test or TrainSet."""
    from datasets.data_files import NON_WORDS_CHARS, SPLIT_KEYWORDS

    words = {word: str(split) for split, known in SPLIT_KEYWORDS.items() for word in known}
    in_words = re.sub("(?<=[a-z])(?=set|data)", "-", name.lower())
    parts = re.split(f"[{NON_WORDS_CHARS}]", in_words)
    return next((words[part] for part in parts if part in words), None)


def _by_names(kinds: Mapping[str, str]) -> dict[str, list[str]]:
    """Return the files of each split by their names. Folders around all files do not count, and a
    folder of pictures next to others is a class, even if its name is `train`."""
    places = {name: name.split("/") for name in kinds}
    while len({place[0] for place in places.values()}) == 1 and all(
        len(place) > 1 and not split_of(place[0]) for place in places.values()
    ):
        places = {name: place[1:] for name, place in places.items()}
    parts = (re.match(r"data/([\w.]+)-\d{5}-of-\d{5}", name) for name in kinds)
    shards = {part.string: part[1] for part in parts if part}
    folders = {n: next(filter(None, map(split_of, p[:-1])), None) for n, p in places.items()}
    ways: list[Mapping[str, str | None]]
    ways = [shards, folders, {name: split_of(place[-1]) for name, place in places.items()}]
    if _usual(kinds.values()) == "imagefolder":
        ways = [folders] if _above_classes(places.values()) else []
    splits = next((way for way in ways if any(way.values())), dict.fromkeys(kinds, "train"))
    found: dict[str, list[str]] = {}
    for name, split in splits.items():
        if split:
            found.setdefault(split, []).append(name)
    return found


def _above_classes(places: Collection[list[str]]) -> bool:
    """Whether there are folders of splits that have folders of classes inside."""
    depths = dict[str, int]()
    for top, *below in places:
        if below:
            depths[top] = min(len(below), depths.get(top, len(below)))
    splits = [depth for top, depth in depths.items() if split_of(top)]
    others = [depth for top, depth in depths.items() if not split_of(top)]
    return bool(splits) and min(splits) > max(others, default=0)


def check_classes(names: Collection[str]) -> None:
    """Raise UserError if two folders of pictures have the same name, which is that of a class."""
    first: dict[str, PurePath] = {}
    has_table = any(name.endswith(METADATA) for name in names)
    for folder in () if has_table else (PurePath(name).parent for name in names):
        if first.setdefault(folder.name, folder) != folder:
            raise UserError(
                f"{first[folder.name]} and {folder} have the same name, so that the classes of "
                "their images are unclear: put all images of a class into one folder with its name"
            )


SHARD = re.compile(r"(.*-)([0-9]+)-of-([0-9]+)(\..*)")  # as in "data/train-00000-of-00005.parquet"


def refuse_script(names: Collection[str], source: Source, where: str) -> None:
    """Raise UserError for a data set with its own Python script."""
    script = f"{source.id.rpartition('/')[2]}.py"
    if script in names:
        raise UserError(
            f"{where} needs its script {script}, which is never executed: convert the data set to "
            "parquet, or get a converted copy"
        )


def needed(names: Collection[str], cards: Path, source: Source) -> list[str]:
    """Return the files of the chosen subset and splits. names: the names of all files. cards: a
    folder with the CARDS. Raises UserError for an unknown subset or split."""
    _, splits = divided(names, read_card(names, cards), source.id, source.subset)
    if splits:
        check_split(source.train, splits, source.id)
    files = (splits.get(split, ()) for split in dict.fromkeys((source.train, source.test)))
    return [name for name in CARDS if name in names] + [name for each in files for name in each]


def lacking(folder: Path, source: Source) -> tuple[list[str], bool]:
    """Return needed files that are missing from a folder in the hub's cache, and whether all are
    known. They follow from the cached list of the repository's files or, without one, from names
    such as `part-1-of-3`."""
    import huggingface_hub

    files, names = files_of(folder), list[str]()
    tree = getattr(huggingface_hub, "get_cached_repo_tree", None)  # only in version 1 and later
    with contextlib.suppress(Exception):  # there is no list
        found = tree and tree(source.id, repo_type="dataset", revision=folder.name)
        names = [file.path for file in found or ()]
    if names:
        cards = [name for name in CARDS if name in names and name not in files]
        return cards or [n for n in needed(names, folder, source) if n not in files], True
    shards = [SHARD.fullmatch(name) for name in data_files(files)]
    parts = {(match[1], len(match[2]), int(match[3]), match[4]) for match in shards if match}
    every = (
        f"{start}{i:0{width}}-of-{count:0{width}}{end}"
        for start, width, count, end in sorted(parts)
        for i in range(count)
    )
    return [name for name in every if name not in files], bool(shards) and all(shards)


def check_split(name: str, splits: Collection[str], where: str) -> None:
    """Raise UserError if there is no split with this name."""
    if name not in splits:
        raise UserError(
            f"{where} has no split '{name}'{nearest(name, splits)}; set the options 'train' and "
            "'test'"
        )


@contextlib.contextmanager
def no_progress_bars(package: ModuleType) -> Iterator[None]:
    """Switch off the progress bars of `datasets` or `huggingface_hub.utils` in this block."""
    shown = not package.are_progress_bars_disabled()
    package.disable_progress_bars()
    try:
        yield
    finally:
        if shown:
            package.enable_progress_bars()


@contextlib.contextmanager
def no_messages() -> Iterator[None]:
    """Switch off logging and warnings of the libraries in this block."""
    with contextlib.ExitStack() as stack:
        for logger in map(logging.getLogger, ("datasets", "huggingface_hub")):
            stack.callback(logger.setLevel, logger.level)
            logger.setLevel(logging.CRITICAL + 1)
        stack.enter_context(warnings.catch_warnings(action="ignore"))
        yield
