"""Lines in an xz file of independent streams, so that damage in one stream spares the others.

The format allows any number of streams in a file, and `xzcat` and `lzma.open` read them as one:
https://tukaani.org/xz/xz-file-format.txt.
"""

from __future__ import annotations

import hashlib
import lzma
import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from teleport_bench.core.waiting import with_progress

MAGIC = b"\xfd7zXZ\0"  # the first bytes of a stream
STREAM_HEADER_BYTES = 12
BLOCK_HEADER_BYTES = 12  # as Python writes it; `xz` with several threads writes longer ones
MAX_TRAILER_BYTES = 80  # padding, SHA-256, index and footer after the data of a stream

SEAL = lzma.CHECK_SHA256
"""The xz checksum type that marks a file as written and verified by this package. A file that was
edited and compressed again by hand has xz's default, a CRC, instead.
"""

MAX_LINES = 64  # in a stream: with half as many, a large suite takes a fifth more space
MIN_LINES = 8
MIN_STREAMS = 8  # so that damage spares most of a small file, too

FILTERS = ({"id": lzma.FILTER_LZMA2, "preset": 6, "dict_size": 2**20},)
"""The compression settings: xz's default, but with a smaller dictionary, since each of the many
streams allocates its own.
"""
ANY_PRESET = ({"id": lzma.FILTER_LZMA2, "dict_size": 2**26},)  # reads the data of all presets

STEP = 2**14  # compressed bytes that are decompressed at a time
CAREFUL_STEP = 16  # the same in a damaged stream, since an error discards the output of its step

MAX_RATIO = 1000
ANY_RATIO_BYTES = 2**27
"""A stream counts as damaged if it expands to more than this many bytes and by a factor above
`MAX_RATIO`. This guards against decompression bombs; real records expand about twentyfold.
"""


class Stream(NamedTuple):
    """The decompressed content of one stream of an xz file, or as much as could be recovered."""

    start: int
    """Its position in the file, in bytes."""
    text: bytes
    """The decompressed bytes."""
    damaged: bool
    """Whether xz refuses the stream."""
    whole: bool
    """Whether a checksum confirms the text. If not, it may end early, and may have wrong bytes."""
    sealed: bool
    """Whether the checksum is of the type that marks a file as verified by this package."""


def compress(lines: Sequence[bytes], *, sealed: bool) -> bytes:
    """Return the content of an xz file with these lines, in independent streams.

    Args:
        lines: The lines, without line ends. The file is smallest if similar ones are neighbours.
        sealed: Whether to mark the content as verified, so that readers can skip their checks.

    Returns:
        At least one stream. Every stream ends with the end of a line.
    """
    count = min(MAX_LINES, max(MIN_LINES, math.ceil(len(lines) / MIN_STREAMS)))
    check = SEAL if sealed else lzma.CHECK_CRC64
    streams = []
    for first in with_progress("saving records", range(0, max(1, len(lines)), count)):
        text = b"".join(line + b"\n" for line in lines[first : first + count])
        streams.append(lzma.compress(text, check=check, filters=FILTERS))
    return b"".join(streams)


def decompress(content: bytes) -> Iterator[Stream]:
    """Read all streams of an xz file, also those that follow a damaged one.

    Args:
        content: The bytes of the file.

    Yields:
        The streams in their order. Other bytes, and an empty file, count as a damaged stream.
    """
    start = 0
    while True:
        decompressor = lzma.LZMADecompressor(lzma.FORMAT_XZ)
        text, end = _decode(decompressor, content, start, STEP)
        if end is None:
            # A damaged stream has no valid end, so it is taken to reach to the next stream's
            # header.
            following = content.find(MAGIC, start + 1)
            end = len(content) if following < 0 else following
            yield _recover(content[start:end], start)
        else:
            yield Stream(start, text, damaged=False, whole=True, sealed=decompressor.check == SEAL)
        if end == len(content):
            return
        start = end


def _recover(stream: bytes, start: int) -> Stream:
    """Read as much as possible of a damaged stream, without relying on its headers."""
    block_headers = [BLOCK_HEADER_BYTES]
    if len(stream) > STREAM_HEADER_BYTES:
        block_headers.append(4 * (stream[STREAM_HEADER_BYTES] + 1))  # the size that it states
    longest = b""
    for size in dict.fromkeys(block_headers):
        decompressor = lzma.LZMADecompressor(lzma.FORMAT_RAW, filters=ANY_PRESET)
        text, end = _decode(decompressor, stream, STREAM_HEADER_BYTES + size, CAREFUL_STEP)
        trailer = b"" if end is None else stream[end:]
        # a longer trailer has the remains of further streams
        if len(trailer) <= MAX_TRAILER_BYTES and hashlib.sha256(text).digest() in trailer:
            return Stream(start, text, damaged=True, whole=True, sealed=True)
        longest = max(longest, text, key=len)
    return Stream(start, longest, damaged=True, whole=False, sealed=False)


def _decode(
    decompressor: lzma.LZMADecompressor, content: bytes, start: int, step: int
) -> tuple[bytes, int | None]:
    """Return the decompressed data, and the position after them; None if they have no valid end."""
    text = bytearray()
    for position in range(start, len(content), step):
        piece = content[position : position + step]
        try:
            text += decompressor.decompress(piece)
        except lzma.LZMAError:
            break
        if decompressor.eof:
            return bytes(text), position + len(piece) - len(decompressor.unused_data)
        # Stop a decompression bomb before it fills the memory.
        if len(text) > max(ANY_RATIO_BYTES, MAX_RATIO * (position + step - start)):
            return b"", None
    return bytes(text), None
