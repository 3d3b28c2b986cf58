"""Inspects one file to resolve its compression, format, encoding and extent."""

from __future__ import annotations

import re
from dataclasses import replace

from geo_diloco.data.sources.context import Context
from geo_diloco.data.sources.files import SEEK_POINTS_MAX, DataFile, Format
from geo_diloco.data.sources.formats import handler, whatsapp
from geo_diloco.data.sources.formats.encoding import with_encoding
from geo_diloco.data.sources.selection import parse_name
from geo_diloco.data.sources.streams import FormatError, compression_of, decompressed_size, is_plain, is_sheet

_HEAD_BYTES = 1 << 15
_SEEK_BYTES = 1 << 20
_HTML = re.compile(rb"(?i)\s*(<!doctype html|<html)")
_MAGIC: dict[bytes, Format] = {b"PAR1\x15": "parquet", b"ARROW1\0": "arrow", b"\x93NUMPY": "tokens"}


def probe(context: Context, file: DataFile) -> DataFile:
    """The file with its options resolved; its extent is 0 if it has no content. Raises DataError."""
    opener, location = context.opener, context.opener.location
    with opener.reporting(file):
        if is_sheet(file):
            file = file.replace(extent=len(opener.sheet(file)), weight=len(opener.sheet(file)))
        head = opener.head(file, _HEAD_BYTES)
        compression = compression_of(head)
        if compression and not file.path.lower().endswith((".bin", ".npy", ".ds")):  # tokens can look like a magic
            with opener.open(file) as stream:
                is_released = context.released is not None
                extent = decompressed_size(stream, compression, file.extent, 1 << 20, is_released=is_released)
            file = file.replace(compression=compression, extent=extent, weight=extent)
            head = opener.head(file, _HEAD_BYTES)
        if not head:
            return file.replace(extent=0)
        if (found := _format_of(context, file, head)) != file.format:
            file = file.replace(format=found)
        if file.format in ("text", "jsonl", "json", "csv"):
            file = with_encoding(context, file, head)
        if file.format == "text" and whatsapp.is_wanted(context, file, head):
            file = file.replace(format="whatsapp")
        file = handler(file.format).probe(context, file)
        if file.is_log:
            return file.replace(granule=max(file.extent, 1), seek_points=())
        sequential = file.format in ("json", "csv")
        is_seekable = (is_plain(file) and not location.remote) or is_sheet(file)
        if sequential and is_seekable and file.extent > 2 * _SEEK_BYTES:
            return _with_seek_points(context, file)
        if sequential or not is_plain(file) or not location.store.seekable:
            return file.replace(granule=max(file.extent, 1))
        return file


def _format_of(context: Context, file: DataFile, head: bytes) -> Format:
    if head.startswith(b"version https://git-lfs.github.com/spec/"):
        raise FormatError("a Git LFS pointer, not the data; run `git lfs pull`")
    if context.opener.location.remote and _HTML.match(head) and ".htm" not in file.path:
        raise FormatError("the server sent a web page; use the URL of the raw file, or hf://datasets/OWNER/NAME")
    if head[257:263] == b"ustar\0" or head[257:265] == b"ustar  \0":
        raise FormatError("a tar archive with another suffix or inside an archive; rename it to *.tar, or unpack it")
    if head.startswith((b"PK\x03\x04", b"%PDF-")):
        raise FormatError("an archive, office document or PDF, not a corpus file; export it as text, CSV or JSON Lines")
    for magic, found in _MAGIC.items():
        if head.startswith(magic):
            return found
    if named := parse_name(file.path).format:
        return named
    if _HTML.match(head):
        context.notes.add(file.path, "HTML, read with its tags and scripts; save it as text to train on its words")
        return "text"
    found = "json" if re.match(rb'(\xef\xbb\xbf)?\s*([\[{]\s*){1,2}"', head) else "text"
    context.notes.add(file.path, f"no known suffix, read as {found}")
    return found


def _with_seek_points(context: Context, file: DataFile) -> DataFile:
    """Record some row offsets in one pass, because CSV and JSON rows cannot be found from the middle of a file."""
    step = max(_SEEK_BYTES, file.extent // SEEK_POINTS_MAX + 1, file.granule)
    points = [0]
    for position, _ in handler(file.format).scan(context.opener, _one_record_a_row(file), 0):
        if position >= points[-1] + step:
            points.append(position)
    is_one_row = file.reading is not None and len(points) == 1
    return file.replace(seek_points=tuple(points[1:]), granule=file.extent if is_one_row else step)


def _one_record_a_row(file: DataFile) -> DataFile:
    """Return a file whose scan gives the offsets of the rows themselves, and parses none."""
    file = file.replace(has_long_rows=None)
    if file.reading is None:
        return file
    rows = file.reading.rows
    if rows.each is None:
        return file
    plain = replace(rows, each=None, text=f"{{{rows.each.partition(',')[0]}}}")
    return file.replace(reading=file.reading.model_copy(update={"rows": plain}))
