"""Columns of texts and numbers, read from copies of hub data sets."""

from __future__ import annotations

import math
import re
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from teleport_bench.core.errors import UserError
from teleport_bench.core.texts import MAX_SYMBOL, UNSEEN, in_utf8, unpacked, unpacked_size
from teleport_bench.data.decoding import Copy, check_columns, max_bytes, opened
from teleport_bench.data.hub import of_first_copy
from teleport_bench.data.reading import (
    CODE,
    has_columns,
    read_csv,
    read_json,
    without_labels,
)
from teleport_bench.data.source import (
    Source,
    check_split,
    class_names,
    data_files,
    names_in,
    unlisted,
)

if TYPE_CHECKING:
    import pandas as pd


MISSING = ("", "na", "n/a", "#n/a", "nan", "null", "none", "<na>")
"""Cells that count as missing in a column of numbers, in small letters. Cells without a letter or
digit, such as ? and -, also count as missing."""

MAX_FEW = 20  # limit on the values of whole numbers that are classes, unless an option says so
NEARLY_ALL = 3  # least number of numeric cells for each other cell in a column of numbers

SIGN = r"[^\w\s.,:;/()+-]"
UNIT = r"(?:\s+[^\W\d_]+|[^\W\d_]{2,}|[^\W\d_](?=[²³23]|/))[²³23]?(?:/[^\W\d_]+)?"
SPELLED = (  # such as $5, 12 % and 80 km/h; but not 12a
    rf"^(?P<before>{SIGN}?)\s*(?P<sign>[+-]?)\s*(?P<number>\d[\d.,]*|[.,]\d+)"
    rf"(?P<after>(?:\s*{SIGN}[^\W\d_]*|{UNIT})?)$"
)

WITH_POINT = r"[1-9]\d{0,2}(?:,\d{3})+(?:\.\d*)?|\d*\.?\d*"
WITH_COMMA = r"[1-9]\d{0,2}(?:\.\d{3})+(?:,\d*)?|\d*,?\d*"
"""Numbers with a decimal point or comma; the other one may separate thousands."""

MONTH = r"(?:jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*\.?"
DATE = (  # such as 2024-12-31 10:00, 31 Dec 2024 and December 31, 2024
    rf"(?i)\d{{1,4}}([./-])\d{{1,2}}\1\d{{1,4}}(\D.*)?|\d{{1,2}}[ -]{MONTH}[ -]\d{{2,4}}.*"
    rf"|{MONTH} \d{{1,2}},? \d{{2,4}}.*"
)


def place(cells: pd.Series[Any], row: int) -> str:
    """Return the place of a cell, as in "row 8 of prices.csv"."""
    file, number = cells.index[row]
    return f"row {number + 1} of {file}"


def odd_cell(cells: pd.Series[Any], row: int, rest: str, what: str = "") -> UserError:
    """Return an error that names a cell and its place, as in "the column 'area' has 5 m in row 8 of
    flats.csv". rest: the end of the sentence, with the remedy. what: a text before the cell."""
    return UserError(
        f"the column '{cells.name}' has {what}{cells.iloc[row]!s:.40} in {place(cells, row)}{rest}"
    )


def are_few(values: int, rows: int) -> bool:
    """Whether numbers with so few different values are classes."""
    return values <= max(2.0, min(MAX_FEW, math.sqrt(rows)))


def texts(cells: pd.Series[Any]) -> pd.Series[Any]:
    """Return a column with NaN for empty texts, and without blanks around other texts. Raises
    UserError if two texts only differ in capitals, in the width of letters or blanks, in characters
    that are not printed, or in a period at the end."""
    if getattr(cells.dtype, "kind", "O") in "iufb" or hasattr(cells, "cat"):
        return cells
    found = _stripped(cells).str.normalize("NFC")
    found = found.mask(found == "")
    known = found.drop_duplicates().dropna()
    known = known[known.str.len() > MAX_SYMBOL]
    alike = known.str.normalize("NFKC").str.casefold().str.replace(UNSEEN, "", regex=True)
    if (again := alike.duplicated()).any():
        second = int(again.to_numpy().argmax())
        first = int((alike == alike.iloc[second]).to_numpy().argmax())
        raise UserError(
            f"the column '{cells.name}' has both {known.iloc[first]!s:.40} and "
            f"{known.iloc[second]!s:.40}, the latter in {place(known, second)}: write them alike"
        )
    return found


def _stripped(cells: pd.Series[Any]) -> pd.Series[str]:
    """Return cells as texts without surrounding blanks."""
    return cells.map(str, na_action="ignore").str.strip()


LEAVE_OUT = (
    "correct it, remove the column with the option 'inputs', or add it to the option 'categories'"
)


def numbers(
    cells: pd.Series[Any], remedy: str = LEAVE_OUT, *, codes: bool = True
) -> pd.Series[Any] | None:
    """Return the numbers of a column, with NaN for missing ones, or None for a column of texts.
    Signs, units, decimal commas and marks between thousands are read if the whole column has them;
    dates become days since 1970. codes: whether a `CODE` is a text. Raises UserError for an odd
    cell, with `remedy`."""
    import pandas as pd

    if isinstance(cells.dtype, pd.CategoricalDtype):
        return None
    if cells.dtype.kind in "iufb":
        return cells
    if cells.dtype.kind in "mM":
        return _days(cells)
    code, known = pd.factorize(_stripped(cells))
    texts = pd.Series(known, dtype=str)
    missing = texts.str.lower().isin(MISSING) | ~texts.str.contains(r"\w")
    count = np.bincount(code[code >= 0], minlength=len(texts))

    def first(chosen: Any) -> int:
        """Return the first row that has one of these texts."""
        return int(np.isin(code, np.flatnonzero(chosen)).argmax())

    if codes and (padded := texts.str.fullmatch(CODE)).any():
        if are_few(len(texts), len(cells)):
            return None
        rest = f", which may be a code or a number, as it begins with 0: {remedy}"
        raise odd_cell(cells, first(padded), rest)
    values = pd.to_numeric(texts.mask(missing), errors="coerce")
    if (values.isna() & ~missing).any():
        if len(texts) and texts[~missing].str.fullmatch(DATE).all():
            return _dates(cells, texts.mask(missing))
        spelled = _respelled(cells, code, texts[~missing], len(cells))
        if spelled is None:
            return None
        values = spelled.reindex(texts.index)
    others = values.isna() & ~missing
    if others.any():
        numeric = ~others & ~missing
        rare = count[others].sum() * NEARLY_ALL <= count[numeric].sum()
        if not rare and (are_few(numeric.sum(), len(cells)) or _are_words(texts[others])):
            return None
        raise odd_cell(cells, first(others), f", but numbers elsewhere: {remedy}")
    if not len(values):
        return pd.Series(np.nan, cells.index, name=cells.name)
    found = values.to_numpy()[code]
    found = np.where(code < 0, np.nan, found) if (code < 0).any() else found
    return pd.Series(found, cells.index, name=cells.name)


def _are_words(texts: pd.Series[str]) -> bool:
    """Whether texts next to many numbers are categories. They are not if they are a single word for
    missing numbers, such as "unknown", or numbers in another spelling, such as (5) and <0.1."""
    return len(texts) > 1 and bool(texts.str.contains(r"[^\W\d_]").any())


def _respelled(
    cells: pd.Series[Any], code: Any, texts: pd.Series[str], rows: int
) -> pd.Series[float] | None:
    """Parse numbers in the spelling that most texts have; the others become NaN. Returns None for
    categories. Raises UserError if a comma may separate thousands or decimals."""
    import pandas as pd

    plain = texts.str.replace("\N{MINUS SIGN}", "-")
    plain = plain.str.replace(r"(?<=\d)['’\s](?=\d{3}(?!\d))", "", regex=True)
    exponent = pd.to_numeric(plain, errors="coerce")
    parts = plain.str.extract(SPELLED)
    affixes = parts["before"] + "|" + parts["after"].str.strip()
    if not affixes.notna().any():
        return None
    usual = affixes.mode()[0]
    if usual != "|" and are_few(len(texts), rows):
        return None
    spelled = parts["number"].where(affixes == usual)
    alike = spelled.dropna()
    point, comma = (alike.str.fullmatch(style) for style in (WITH_POINT, WITH_COMMA))
    if point.all() and comma.all() and (marked := alike.str.contains("[.,]")).any():
        row = int(np.flatnonzero(code == marked.idxmax())[0])
        remedy = "remove the commas, as in 1234.5"
        raise odd_cell(cells, row, f", whose comma may separate thousands or decimals: {remedy}")
    with_point = point.sum() >= comma.sum()
    style, thousands, decimal = (point, ",", ".") if with_point else (comma, ".", ",")
    digits = alike[style].str.replace(thousands, "").str.replace(decimal, ".")
    values = pd.to_numeric(parts["sign"] + digits, errors="coerce")
    return values.fillna(exponent) if usual == "|" else values


def _dates(cells: pd.Series[Any], texts: pd.Series[str]) -> pd.Series[float]:
    """Return dates as days. Raises UserError unless they are written as 2024-12-31."""
    import pandas as pd

    dates = _stripped(cells)
    dates = dates.where(dates.isin(texts.dropna()))
    found = pd.to_datetime(dates, format="ISO8601", utc=True, errors="coerce")
    others = (found.isna() & dates.notna()).to_numpy()
    if others.any():
        remedy = "convert the dates, or remove the column with the option 'inputs'"
        rest = f", expected dates such as 2024-12-31: {remedy}"
        raise odd_cell(cells, int(others.argmax()), rest, "the date ")
    return _days(found)


def _days(dates: pd.Series[Any]) -> pd.Series[float]:
    """Return the days since 1970 of dates, or the days of durations, with NaN for missing ones."""
    import pandas as pd

    if dates.dtype.kind == "m":
        since = dates
    else:  # in seconds, since nanoseconds do not reach the year 9999
        since = dates - pd.Timestamp(0, tz=dates.dt.tz).as_unit("s")
    days: pd.Series[float] = since / pd.Timedelta(days=1)  # type: ignore[operator]
    return days


def frames(
    source: Source,
    named: Mapping[str, str],
    others: Sequence[str] | None = (),
    *,
    test: str | None = None,
    undivided: bool = False,
) -> tuple[list[pd.DataFrame], dict[str, str]]:
    """Return the training and test rows of a data set, indexed by file and row, and its origin.
    named: columns by the option that names them. others: further columns; None for all. test: a
    split; None for "test" if it exists. undivided: whether a file of lines is one row. Classes with
    names become categories."""
    source = replace(source, test=test or "test")

    def read(folder: Path, origin: Mapping[str, str]) -> list[pd.DataFrame]:
        with opened(folder, source) as copy:
            if copy.kind in ("imagefolder", "webdataset"):
                raise UserError(
                    f"{folder} has images, but no tables or texts: use the data set 'hub'"
                )
            tables = _Tables(copy, named, others, undivided, source.subset)
            held = [test or "test"] if test or "test" in copy.splits else []
            own = "files" in origin  # the user's folder, not one of the hub
            rows = [tables.split(name) for name in (source.train, *held)]
            if own:
                tables.check_others([str(column) for column in rows[0]], divided=bool(held))
        if own and not held and "validation" in copy.splits and source.train != "validation":
            warnings.warn(
                f"teleport_bench: {folder} has no split 'test', so test rows are taken from the "
                "training rows, and its split 'validation' is not read: set test = \"validation\" "
                "to test on it",
                stacklevel=2,
            )
        return rows

    return of_first_copy(source, read)


@dataclass
class _Tables:
    """The tables of a copy, joined by the names of their columns. Other arguments: see `frames`."""

    copy: Copy
    named: Mapping[str, str]
    others: Sequence[str] | None
    undivided: bool
    subset: str | None

    def __post_init__(self) -> None:
        self.folder = self.copy.folder
        self.wanted = list(dict.fromkeys([*self.named.values(), *(self.others or ())]))
        self.classes = class_names(self.copy.card, self.subset)
        self.names: dict[tuple[int, int], str] = {}
        """Names of the files that were read, by their number of rows and a hash of the first."""

    def check_others(self, columns: Sequence[str], *, divided: bool) -> None:
        """Raise UserError if a file that is not read is a table with the same columns, or if a file
        for testing is not recognised. divided: whether there is a test split, so that similar files
        may belong to no split."""
        read = sorted(name for names in self.copy.splits.values() for name in names)
        for name in () if divided else read:
            if (other := re.sub("(?i)train", "test", name)) != name and other in read:
                raise UserError(
                    f"{self.folder}: {name} and {other} seem to be for training and testing, but "
                    "train and test are not separate words there: rename them, as in my_test.csv"
                )
        for name, kind in data_files(
            unlisted(self.copy.files, self.copy.card, self.subset)
        ).items():
            same = kind == self.copy.kind
            if name in read or kind not in ("csv", "json", "parquet") or (divided and same):
                continue
            if not has_columns(self.copy.files[name], kind, columns if same else self.wanted):
                continue
            if same:
                raise UserError(
                    f"{self.folder}: {name} has the same columns as {read[0]}, but its name says "
                    "neither train nor test: rename or remove it"
                )
            raise UserError(
                f"{self.folder} has tables of different kinds, {read[0]} and {name}: convert one "
                "of them, or remove it"
            )

    def _check_copy(self, frame: pd.DataFrame, name: str) -> None:
        """Raise UserError if an earlier file had the same rows, such as a packed copy."""
        import pandas as pd

        start = pd.util.hash_pandas_object(frame[:1000], index=False)
        first = self.names.setdefault((len(frame), int(start.sum())), name)
        if first != name and len(frame) > 1:
            raise UserError(
                f"{self.folder}: {name} has the same rows as {first}: remove one of them"
            )

    def split(self, split: str) -> pd.DataFrame:
        """Return the chosen columns of a split, joined by their names."""
        import pandas as pd

        check_split(split, self.copy.splits, f"{self.folder}, {split}")
        names, most = self.copy.splits[split], max_bytes()
        size = 0
        for name in names:
            size += self._size(name, most - size)
            if size > most:
                raise UserError(
                    f"{self.folder}, {split} has at least {size / 2**20:,.0f} MiB when it is "
                    f"unpacked, expected at most {most / 2**20:,.0f} MiB, a quarter of the free "
                    "memory: use a smaller set, or free memory"
                )
        parts: dict[str, pd.DataFrame] = {}
        columns: list[str] = []
        for name in names:
            frame = without_labels(self._read(name), name, self.wanted)
            known = [str(column) for column in frame]
            if known:
                inputs = {f"inputs[{i}]": column for i, column in enumerate(self.others or ())}
                check_columns({**self.named, **inputs}, known, f"{self.folder / name}")
            if not len(frame):
                continue
            more = known if self.others is None else []
            columns = columns or list(dict.fromkeys([*self.wanted, *more]))
            if self.others is None and (odd := set(columns) ^ set(known)):
                first, column = next(iter(parts)), min(odd)
                has, lacks = (name, first) if column in known else (first, name)
                raise UserError(
                    f"{self.folder}: {has} has the column '{column}', but {lacks} does not: add "
                    "it, remove one of the files, or list columns of both with the option "
                    "'inputs'"
                )
            parts[name] = frame[columns]
            _check_cells(parts[name], name)
            self._check_copy(parts[name], name)
        if not parts:
            raise UserError(f"{self.folder}, {split} has no rows")
        frame = pd.concat(parts)
        for column in columns:
            if column in self.classes:
                frame[column] = _named_classes(frame[column], self.classes[column])
        return frame

    def _size(self, name: str, most: int) -> int:
        """Return the bytes of the content of a file; any number above `most` if there are more."""
        import pyarrow.parquet as pq

        path = self.copy.files[name]
        if self.copy.kind != "parquet":
            return unpacked_size(path, most)
        groups = pq.read_metadata(path)
        encoded = sum(groups.row_group(i).total_byte_size for i in range(groups.num_row_groups))
        columns = groups.num_columns if self.others is None else len(self.wanted)
        # repeated values take almost no space in the file, but each becomes a float32 at least
        return int(max(encoded, 4 * groups.num_rows * columns))

    def _read(self, name: str) -> pd.DataFrame:
        """Return the columns of a file."""
        import datasets
        import pandas as pd
        import pyarrow.parquet as pq

        path, kind = self.copy.files[name], self.copy.kind
        if kind == "json":
            return read_json(path, name)
        if kind == "text" and set(self.wanted) <= {"text"}:
            text = in_utf8(unpacked(path), name).removesuffix(b"\n")
            cells = [text] if self.undivided else text.decode().split("\n")
            return pd.DataFrame({"text": pd.Series(cells, dtype=object)} if text else {})
        if kind in ("csv", "text"):
            return read_csv(path, name, self.wanted)
        if kind == "arrow":
            rows = datasets.Dataset.from_file(str(path))
        else:
            names = pq.read_schema(path).names
            columns = None if self.others is None or {*self.wanted} - {*names} else self.wanted
            rows = datasets.Dataset(pq.read_table(path, columns=columns))
        self.classes = names_in(rows.features) | self.classes
        frame: pd.DataFrame = rows.to_pandas()
        return frame


def _check_cells(frame: pd.DataFrame, name: str) -> None:
    """Raise UserError if a cell has several values, as in JSON and parquet."""
    for column, cells in frame.select_dtypes(object).items():
        nested = cells.map(lambda cell: isinstance(cell, dict | list | np.ndarray)).to_numpy(bool)
        if nested.any():
            row = int(nested.argmax())
            raise UserError(
                f"the column '{column}' has several values in row {row + 1} of {name}, "
                f"{cells.iloc[row]!s:.40}: write a column for each, or remove it with the option "
                "'inputs'"
            )


def _named_classes(cells: pd.Series[Any], names: list[str]) -> pd.Series[Any]:
    """Return cells as categories; a cell is the name or the number of its category."""
    import pandas as pd

    if cells.dtype.kind not in "iuf":
        return cells.astype(pd.CategoricalDtype(names))
    codes = pd.Categorical.from_codes(cells.fillna(-1).to_numpy(int), categories=pd.Index(names))
    return pd.Series(codes, cells.index, name=cells.name)


def filled(cells: pd.Series[Any]) -> pd.Series[Any]:
    """Return the texts of a column. Raises UserError if one is missing."""
    found = texts(cells)
    if found.isna().any():
        row = int(found.isna().to_numpy().argmax())
        raise UserError(
            f"the column '{cells.name}' is empty in {place(cells, row)}: fill it in, or remove the "
            "row"
        )
    return found


def owners(cells: pd.Series[Any]) -> NDArray[Any]:
    """Return the client of each row as a text. Raises UserError if one is missing."""
    return filled(cells).astype(str).to_numpy()


def class_numbers(splits: Sequence[pd.Series[Any]], column: str) -> list[NDArray[np.int64]]:
    """Return the number of each row's class, in the data set's own order or sorted."""
    import pandas as pd

    first = splits[0]
    known = first.cat.categories if isinstance(first.dtype, pd.CategoricalDtype) else None
    kind = pd.CategoricalDtype(sorted(first.dropna().unique()) if known is None else known)
    found = [np.array(rows.astype(kind).cat.codes, np.int64) for rows in splits]
    for rows, codes in zip(splits, found, strict=True):
        if (wrong := np.flatnonzero(codes < 0)).size:
            raise UserError(
                f"the column '{column}' has {rows.iloc[wrong[0]]!s:.40} in {len(wrong)} rows, "
                f"first in {place(rows, wrong[0])}, but not in the training rows: remove those "
                "rows, or choose another column"
            )
    return found
