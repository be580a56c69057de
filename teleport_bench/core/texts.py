"""Reads text files in any Unicode encoding, compressed or not."""

from __future__ import annotations

import contextlib
import json
import re
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import IO

from teleport_bench.core.errors import UserError, first_few

HEAD = 2**16  # bytes of a file in which its format is looked for
STEP = 2**22  # bytes that are unpacked at a time to measure a file

UNSEEN = r"[\x00-\x08\x0e-\x1f\x7f\u200b-\u200f\ufeff]|(?<=\s)\s+|\.$"
"""A regex for characters that are easy to overlook: control characters, repeated spaces, a final
period.
"""
MAX_SYMBOL = 2  # length up to which texts that look alike may be different symbols, such as Aa, aa

BESIDE_DATA = re.compile(
    r"(?i)(^|/)(__MACOSX/.*|\.[^/]*|(readme|licen[cs]e)[^/]*|index|.*\.(md|pdf|html?|docx?|names))$"
)
"""A regex for the members of a zip archive that are not data: hidden files and notes."""


@contextlib.contextmanager
def _open_decompressed(path: Path) -> Iterator[IO[bytes]]:
    """Open a file that may be compressed, as the end of its name says."""
    from fsspec.compression import compr
    from fsspec.utils import infer_compression

    kind = infer_compression(str(path))
    with path.open("rb") as file:
        if kind == "zip":
            with (
                zipfile.ZipFile(file) as archive,
                archive.open(_only_member(archive, path)) as member,
            ):
                yield member
        else:
            yield compr[kind](file, mode="r") if kind else file


def _only_member(archive: zipfile.ZipFile, path: Path) -> str:
    """Return the name of the one data file in an archive. Raises UserError if it has several."""
    files = [member.filename for member in archive.infolist() if not member.is_dir()]
    names = [name for name in files if not BESIDE_DATA.search(name)] or files
    if len(names) != 1:
        listed = f" ({first_few(names)})" if names else ""
        raise UserError(
            f"{path} has {len(names)} files{listed}, expected one: unpack it, and use those files"
        )
    return names[0]


def unpacked(path: Path, most: int = -1) -> bytes:
    """Return the decompressed content of a file, or only its first `most` bytes."""
    with _open_decompressed(path) as file:
        return file.read(most)


def unpacked_size(path: Path, most: int) -> int:
    """Measure the content of a file without keeping it in memory.

    Args:
        path: The file, which may be compressed.
        most: The size beyond which a compressed file is not read any further.

    Returns:
        The bytes of its content; any number above `most` if there are more than that.
    """
    from fsspec.utils import infer_compression

    if not infer_compression(str(path)):
        return path.stat().st_size
    size = 0
    with _open_decompressed(path) as file:
        while size <= most and (piece := file.read(STEP)):
            size += len(piece)
    return size


def decoded(content: bytes, name: str) -> str:
    """Return the text of a file in UTF-8, UTF-16 or UTF-32, with LF newlines.

    Args:
        content: The bytes of the file.
        name: What an error message calls the file.

    Returns:
        The text, without a byte-order mark.

    Raises:
        UserError: For any other encoding, since the bytes do not tell which one it is.
    """
    try:
        text = content.decode(json.detect_encoding(content))
    except UnicodeDecodeError as error:
        before, start = error.object[: error.start], max(0, error.start - 10)
        excerpt = error.object[start : error.start + 10].decode(errors="replace")
        raise UserError(
            f"{name} is not in UTF-8: line {len((before + b'.').splitlines())} has {excerpt!r}: "
            "save it as UTF-8"
        ) from None
    return text.replace("\r\n", "\n").replace("\r", "\n")


def decoded_start(content: bytes) -> str:
    """Return the beginning of a text, to tell its format. It may end within a character."""
    text = content[:HEAD].decode(json.detect_encoding(content), errors="ignore")
    return text.replace("\r\n", "\n").replace("\r", "\n")
