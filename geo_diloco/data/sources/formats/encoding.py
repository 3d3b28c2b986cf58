"""Determines the character encoding of a file."""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterator
from contextlib import suppress

from geo_diloco.data.sources.advice import Alternative
from geo_diloco.data.sources.context import Context
from geo_diloco.data.sources.files import DataFile
from geo_diloco.data.sources.streams import FormatError, is_transcoded

_CHUNK = 1 << 16
_MARKS = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_CANDIDATES = ("euc_kr", "shift_jis", "gb2312", "big5", "cp1251", "cp1253", "cp1256", "cp1250")
_REMEDY = 'save the file as UTF-8 or set data.encoding, for example to "cp1251" or "shift_jis"'


def with_encoding(context: Context, file: DataFile, head: bytes) -> DataFile:
    """Tries a byte order mark, UTF-8, data.encoding, then Windows-1252 if the text looks Western."""
    given = context.spec.encoding and codecs.lookup(context.spec.encoding).name.removesuffix("-sig")
    if head.startswith(tuple(_MARKS)):
        file = file.replace(encoding=next(name for mark, name in _MARKS.items() if head.startswith(mark)))
    elif given and given.startswith(("utf-16", "utf-32")) and b"\0" in head:
        file = file.replace(encoding=given)
    elif head.count(0) > len(head) // 10:
        even, odd = head[::2].count(0), head[1::2].count(0)
        if min(even, odd) * 20 > max(even, odd):
            raise FormatError(f"binary data, not text; remove it from the corpus, or {_REMEDY}")
        file = file.replace(encoding="utf-16-le" if odd > even else "utf-16-be")
        context.notes.add(file.path, f"no byte order mark, read as {file.encoding}")
    elif file.compression or len(head) < file.extent or not head.isascii():
        file = _checked_utf8(context, file, given)
    if is_transcoded(file):  # positions count UTF-8 bytes
        extent = file.extent * len(head.decode(file.encoding, "ignore").encode()) // len(head)
        file = file.replace(extent=extent, weight=extent)
    return file


def _checked_utf8(context: Context, file: DataFile, given: str | None) -> DataFile:
    """Checks all of a local uncompressed file, and the beginning of any other."""
    limit = _CHUNK if context.opener.location.remote else 64 * _CHUNK if file.compression else 1 << 62
    position, multibyte, rest = 0, 0, b""
    with context.opener.open(file) as stream:
        while position + len(rest) < limit:
            chunk = stream.read(_CHUNK)
            data, last = rest + chunk, len(chunk) < _CHUNK
            try:
                text, used = codecs.utf_8_decode(data, "strict", last)
            except UnicodeDecodeError as error:
                return _not_utf8(context, file, given, data + stream.read(_CHUNK), multibyte, position + error.start)
            if last:
                return file
            position, multibyte, rest = position + used, multibyte + used - len(text), data[used:]
    return file.replace(fallback=given)


def _not_utf8(context: Context, file: DataFile, given: str | None, sample: bytes, multibyte: int, at: int) -> DataFile:
    valid = sample.decode("utf-8", "ignore")
    invalid = len(sample) - len(valid.encode())
    multibyte += len(valid) - len(valid.encode("ascii", "ignore"))
    if given == "utf-8" or multibyte >= 4 * invalid:
        context.notes.add(file.path, "UTF-8 with invalid bytes, which are read as U+FFFD")
        return file.replace(fallback="utf-8")
    if given:
        return file.replace(encoding=given)
    # Western text has single accented letters among ASCII ones. Other scripts have runs of high bytes.
    in_runs = sum(map(len, re.findall(rb"[\x80-\xff]{3,}", sample)))
    if in_runs * 4 > invalid or multibyte * 20 > invalid or re.search(rb"[\x00\x81\x8d\x8f\x90\x9d]", sample):
        problem = "not UTF-8, and the encoding cannot be inferred"
        raise FormatError(problem, at=at, remedy=_REMEDY, alternatives=list(_encodings(sample)))
    context.notes.add(file.path, "not UTF-8, read as Windows-1252; set data.encoding if that is wrong")
    return file.replace(encoding="cp1252")


def _encodings(sample: bytes) -> Iterator[Alternative]:
    """Yield the common encodings in which the sample is valid, each with some words by which the user can tell."""
    for name in _CANDIDATES:
        with suppress(UnicodeDecodeError):
            text = codecs.getincrementaldecoder(name)().decode(sample)
            is_garbled = re.search("[\uff61-\uff9f]{3}", text)  # other scripts look like half-width katakana
            if not is_garbled and (words := re.search(r"[^\x00-\x7f].{0,30}", text)):
                yield Alternative(f"read it as {words[0].strip()!r}", {"encoding": name})
