"""Reads text files in any Unicode encoding, compressed or not."""

from __future__ import annotations

import codecs
import contextlib
import re
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import IO

from teleport_bench.core.errors import UserError, first_few

MARKS = {  # encodings by the byte-order mark that a file begins with
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF32_LE: "utf-32",  # begins like that of UTF-16
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
"""The encoding that each byte-order mark indicates."""

HEAD = 2**16  # bytes of a file in which its encoding is looked for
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


def encoding_of(head: bytes) -> str:
    """Guess a file's Unicode encoding from its first bytes; the default is UTF-8."""
    for mark, encoding in MARKS.items():
        if head.startswith(mark):
            return encoding
    if head.count(0) * 4 > len(head):  # in UTF-16, the high byte of most letters is 0
        return "utf-16-le" if head[1::2].count(0) > head[::2].count(0) else "utf-16-be"
    return "utf-8"


def in_utf8(content: bytes, name: str) -> bytes:
    """Convert the content of a text file to UTF-8, without a byte-order mark and with LF newlines.

    Args:
        content: The bytes of the file.
        name: What an error message calls the file.

    Returns:
        The converted bytes.

    Raises:
        UserError: If the content is not valid in any Unicode encoding.
    """
    encoding = encoding_of(content[:HEAD])
    try:
        if encoding.startswith("utf-8"):
            decoder = codecs.getincrementaldecoder("utf-8")()
            for start in range(0, len(content), 2**20):  # in pieces, to save memory
                decoder.decode(content[start : start + 2**20])
            decoder.decode(b"", final=True)
            content = content.removeprefix(codecs.BOM_UTF8)
        else:
            content = content.decode(encoding).encode()
    except UnicodeError as error:
        raise _not_utf8(content, name) from error
    if b"\r" in content:
        return content.replace(b"\r\n", b"\n").replace(b"\r", b"\n")
    return content


def _not_utf8(content: bytes, name: str) -> UserError:
    """Return an error that names the first line that is not UTF-8."""
    for number, line in enumerate(content.splitlines(), 1):
        try:
            line.decode()
        except UnicodeDecodeError as error:
            excerpt = line[max(0, error.start - 10) : error.start + 10].decode(errors="replace")
            return UserError(
                f"{name} is not in UTF-8: line {number} has {excerpt!r}: save it as UTF-8"
            )
    return UserError(f"{name} is not a text in UTF-8 or UTF-16: save it as UTF-8")
