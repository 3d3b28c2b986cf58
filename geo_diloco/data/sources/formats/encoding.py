"""Checks that a file is text in the run's encoding. No encoding is ever guessed."""

from __future__ import annotations

import codecs
from collections.abc import Iterator
from itertools import islice

from geo_diloco.data.sources.context import Context
from geo_diloco.data.sources.files import DataFile
from geo_diloco.data.sources.streams import ENCODING_REMEDY, FormatError, is_sheet, is_transcoded, undecodable

_BLOCK_BYTES = 1 << 16
_SWAPPED_LINE_END = "\u0a00"
"""A line end of UTF-16 that is read in the wrong byte order. It is no character."""


def with_encoding(context: Context, file: DataFile, head: bytes) -> DataFile:
    """Return the file with the encoding that the run recorded for it, or else `data.encoding`. Raises FormatError."""
    if (recorded := context.recorded.get((file.path, file.size))) is not None:
        file = file.replace(encoding=recorded.encoding, fallback=recorded.fallback)
    elif not is_sheet(file):
        encoding = codecs.lookup(context.spec.encoding or "utf-8").name.removesuffix("-sig")
        if encoding != "utf-8":
            _refuse_utf8(_blocks(context, file, head), encoding)
        _check_decodes(_blocks(context, file, head), encoding)
        file = file.replace(encoding=encoding)
    if is_transcoded(file):  # positions count UTF-8 bytes
        extent = file.extent * len(head.decode(file.encoding, "ignore").encode()) // len(head)
        file = file.replace(extent=extent, weight=extent)
    return file


def _blocks(context: Context, file: DataFile, head: bytes) -> Iterator[bytes]:
    """Yield all of a local uncompressed file and the beginning of any other. An empty block marks the file's end."""
    count = 1 if context.opener.location.remote else 64 if file.compression else None

    def read_all() -> Iterator[bytes]:
        if file.compression is None and len(head) == file.extent:
            yield head
        else:
            with context.opener.open(file) as stream:
                yield from iter(lambda: stream.read(_BLOCK_BYTES), b"")
        yield b""

    return islice(read_all(), count)


def _check_decodes(blocks: Iterator[bytes], encoding: str) -> None:
    decoder = codecs.getincrementaldecoder(encoding)()
    line = 1
    for block in blocks:
        try:
            text = decoder.decode(block, final=not block)
        except UnicodeDecodeError as error:
            line += error.object[: error.start].decode(encoding, "ignore").count("\n")
            raise undecodable(encoding, line=line) from error
        if "\0" in text:  # UTF-16 without a byte order mark would pass for UTF-8
            problem = f"has a zero byte, so it is binary data or UTF-16, and not text in {encoding}"
            remedy = 'save it as UTF-8 without such bytes, or set data.encoding to "utf-16-le" or "utf-16-be"'
            raise FormatError(problem, line=line + text.partition("\0")[0].count("\n"), remedy=remedy)
        if encoding.startswith("utf-16") and _SWAPPED_LINE_END in text:
            raise FormatError(f"has another byte order than {encoding}", line=line, remedy=ENCODING_REMEDY)
        line += text.count("\n")


def _refuse_utf8(blocks: Iterator[bytes], encoding: str) -> None:
    """A code page accepts nearly any bytes, so it would garble the UTF-8 files of the same source without an error."""
    for block in blocks:
        try:
            text, size = codecs.utf_8_decode(block, "strict", False)
        except UnicodeDecodeError:
            return
        if "\0" in text or "\x1b" in text:  # UTF-16 and ISO 2022 may have only the bytes of ASCII
            return
        if text != block[:size].decode(encoding, "ignore"):
            raise FormatError(
                f"is UTF-8, but data.encoding says {encoding}",
                remedy='save all files as UTF-8, and set data.encoding to "utf-8"',
            )
