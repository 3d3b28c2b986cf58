"""Opens the content of a file: archive member, decompression and conversion to UTF-8."""

from __future__ import annotations

import bz2
import codecs
import gzip
import io
import lzma
import re
import shutil
import tarfile
import tempfile
import zipfile
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import IO, Any

import zstandard

from geo_diloco.data.sources import workbooks
from geo_diloco.data.sources.advice import Alternative, DataRefusal
from geo_diloco.data.sources.files import Compression, DataFile, SourceUnavailable, printable
from geo_diloco.data.sources.location import Location
from geo_diloco.errors import DataError

_MAGIC: dict[Compression, re.Pattern[bytes]] = {
    "gzip": re.compile(rb"\x1f\x8b\x08[\x00-\x1f]"),
    "zstd": re.compile(rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18"),
    "bz2": re.compile(rb"BZh[1-9](1AY&SY|\x17rE8P)"),
    "xz": re.compile(rb"\xfd7zXZ\x00"),
}
_ARCHIVE_ERRORS = (zlib.error, lzma.LZMAError, zstandard.ZstdError, zipfile.BadZipFile, tarfile.TarError)
_READ_ERRORS = (OSError, EOFError, ValueError, KeyError, RuntimeError, *_ARCHIVE_ERRORS)
UNPACKED_TARS_MAX = 64
ZSTD_WINDOW_MAX = 1 << 31
"""The window of `zstd --long=31`. Reading a file takes as much memory as its window, or its content if that is less."""
_ZSTD_FEED_BYTES = 1024
"""This much input gives at most 32 MiB."""
ENCODING_REMEDY = (
    'save it as UTF-8, or set data.encoding to its encoding, such as "cp1252" for Western European, "cp1250" for '
    'Central European, "cp1254" for Turkish, or "utf-16", and then check that its letters are shown right'
)


class FormatError(Exception):
    """Invalid content, with its cause and remedy. `Opener.reporting` adds the file, and the line of offset `at`.

    A remedy that is given apart names settings. `init` replaces it by commands, such as those of `alternatives`.
    """

    def __init__(
        self,
        problem: str,
        *,
        at: int | None = None,
        row: int | None = None,
        line: int | None = None,
        remedy: str = "",
        alternatives: Sequence[Alternative] = (),
    ) -> None:
        super().__init__(f"{problem}; {remedy}" if remedy else problem)
        self.problem = problem
        self.at, self.row = at, row
        self.line = line
        self.remedy = remedy
        self.alternatives = alternatives

    def with_remedy_apart(self) -> FormatError:
        problem, _, remedy = str(self).partition("; ")
        return type(self)(problem, at=self.at, row=self.row, remedy=remedy, alternatives=self.alternatives)


def undecodable(encoding: str, *, at: int | None = None, line: int | None = None) -> FormatError:
    return FormatError(f"not valid {encoding}", at=at, line=line, remedy=ENCODING_REMEDY)


def compression_of(head: bytes) -> Compression | None:
    return next((name for name, magic in _MAGIC.items() if magic.match(head)), None)


def is_transcoded(file: DataFile) -> bool:
    """Whether line and character boundaries can only be found after conversion to UTF-8."""
    return file.encoding != "utf-8" and not file.encoding.startswith(("cp125", "iso8859", "koi8", "mac-"))


def is_sheet(file: DataFile) -> bool:
    return file.member is not None and workbooks.is_workbook(file.name)


def is_plain(file: DataFile) -> bool:
    """Return whether the stored bytes can be read directly, without unpacking or transcoding."""
    return file.compression is None and file.member is None and not is_transcoded(file)


class _Forward(io.RawIOBase):
    """A stream made of the chunks that `read` returns."""

    def __init__(self, read: Callable[[int], bytes]) -> None:
        self._read = read
        self._rest = memoryview(b"")

    def readable(self) -> bool:
        return True

    def peek(self) -> memoryview:
        self._rest = self._rest or memoryview(self._read(1 << 16))
        return self._rest

    def readinto(self, buffer: Any) -> int:
        count = min(len(buffer), len(self.peek()))
        buffer[:count], self._rest = self._rest[:count], self._rest[count:]
        return count


class _Borrowed(_Forward):
    """Counts the bytes that a decompressor takes from a stream, and leaves the stream open."""

    count = 0

    def readinto(self, buffer: Any) -> int:
        count = super().readinto(buffer)
        self.count += count
        return count


def _zstd_pieces(stream: _Forward) -> Iterator[bytes]:
    """Decompress frame by frame, because zstandard's own reader accepts a truncated file without an error."""
    decompressor = zstandard.ZstdDecompressor(max_window_size=ZSTD_WINDOW_MAX)
    frame = decompressor.decompressobj()
    while data := (frame.unused_data if frame.eof else b"") or stream.read(_ZSTD_FEED_BYTES):
        if frame.eof:
            frame = decompressor.decompressobj()
        if piece := frame.decompress(data):
            yield piece
    if not frame.eof:
        raise EOFError("the compressed data ends early")


def _decompressor(stream: Any, compression: Compression) -> Any:
    if compression == "zstd":
        pieces = _zstd_pieces(stream)
        return io.BufferedReader(_Forward(lambda _: next(pieces, b"")))
    if compression == "gzip":
        return gzip.GzipFile(fileobj=stream, mode="rb")
    return bz2.BZ2File(stream) if compression == "bz2" else lzma.LZMAFile(stream)


def decompressed_size(stream: IO[bytes], compression: Compression, size: int, sample: int, *, is_released: bool) -> int:
    """Exact for a small file; otherwise extrapolated from the first `sample` stored bytes.

    A run that `is_released` stores no list of files, so its estimate must stay. It counts zstd in steps of 64 KiB.
    """
    source = _Borrowed(stream.read)
    step = 1 << 16 if is_released and compression == "zstd" else 1
    total = before = 0
    with _decompressor(source, compression) as content:
        while chunk := content.read(1 << 16):
            after = min(size, -(-source.count // step) * step)
            if size > 2 * sample and after > before >= sample:
                return total * size // before
            total += len(chunk)
            before = after
    return total


def _temporary_copy(stream: IO[bytes], first: bytes = b"") -> IO[bytes]:
    room = shutil.disk_usage(tempfile.gettempdir()).free // 2
    with ExitStack() as stack:
        copy = stack.enter_context(tempfile.TemporaryFile())
        copy.write(first)
        while copy.write(stream.read(1 << 20)):
            if copy.tell() > room:
                raise FormatError(
                    "reading this file needs a temporary copy, which would take over half of the free disk space; set "
                    "TMPDIR to a folder with more space"
                )
        copy.seek(0)
        stack.pop_all()
    return copy


def _span(stream: IO[bytes], offset: int, size: int) -> IO[bytes]:
    stream.seek(offset)
    return io.BufferedReader(_Forward(lambda count: stream.read(min(count, offset + size - stream.tell()))))


class Opener:
    """Opens one stream at a time, and keeps the last stored file and zip directory open. Not thread-safe."""

    def __init__(self, location: Location) -> None:
        self.location = location
        self._stack = ExitStack()
        self._last: tuple[str, IO[bytes]] | None = None
        self._archive: zipfile.ZipFile | None = None
        self._unpacked: dict[str, IO[bytes]] = {}
        self._sheet: tuple[str, bytes] | None = None

    def close(self) -> None:
        self._close_stored()
        self._sheet = None
        while self._unpacked:
            self._unpacked.popitem()[1].close()

    def _close_stored(self) -> None:
        self._last = self._archive = None
        self._stack.close()

    def _stored(self, file: DataFile) -> IO[bytes]:
        if self._last is None or self._last[0] != file.name or self._last[1].closed:
            self._close_stored()
            self._last = file.name, self._stack.enter_context(self.location.open(file.name, file.size))
        return self._last[1]

    def archive(self, file: DataFile) -> zipfile.ZipFile:
        stored = self._stored(file)
        if self._archive is None:
            try:
                self._archive = self._stack.enter_context(zipfile.ZipFile(stored))
            except zipfile.BadZipFile as error:
                if isinstance(error.__context__, OSError):  # zipfile reports a failed read as a bad archive
                    raise error.__context__ from None
                raise
        return self._archive

    def tar_members(self, file: DataFile) -> dict[str, tuple[int, int]]:
        """Return the offset and size of each regular file in a tar archive. Links and devices are left out."""
        with tarfile.open(fileobj=self._tar(file), mode="r:") as archive:
            regular = (each for each in archive if each.isreg() and not each.issparse())
            return {each.name.removeprefix("./"): (each.offset_data, each.size) for each in regular}

    def _tar(self, file: DataFile) -> IO[bytes]:
        """Members are read in shuffled order, so a compressed archive is decompressed once, into a temporary file."""
        if file.name not in self._unpacked:
            stream = self._stored(file)
            stream.seek(0)
            compression = compression_of(stream.read(16))
            stream.seek(0)
            if compression is None:
                return stream
            if len(self._unpacked) >= UNPACKED_TARS_MAX:
                self._unpacked.pop(next(iter(self._unpacked))).close()
            with _decompressor(_Borrowed(stream.read), compression) as content:
                self._unpacked[file.name] = _temporary_copy(content)
        self._unpacked[file.name].seek(0)
        return self._unpacked[file.name]

    def sheet_names(self, file: DataFile) -> dict[str, bool]:
        """Return the sheets of a workbook, with whether each is visible."""
        with self.open_seekable(file) as stream:
            return workbooks.sheet_names(stream)

    def sheet(self, file: DataFile) -> bytes:
        """Return the member of a workbook as CSV. The last one is kept."""
        if self._sheet is None or self._sheet[0] != file.path:
            name = (file.member or "").removesuffix(workbooks.SHEET_SUFFIX)
            with self.open_seekable(file.replace(member=None, encoding="utf-8")) as stream:
                self._sheet = file.path, workbooks.sheet_as_csv(stream, name)
        return self._sheet[1]

    @contextmanager
    def open(self, file: DataFile, offset: int = 0) -> Iterator[IO[bytes]]:
        """The content from byte `offset` on."""
        if is_sheet(file):
            stream: IO[bytes] = io.BytesIO(self.sheet(file))
        else:
            stream = self._stored(file) if file.tar_span is None else self._tar(file)
        if is_plain(file) or is_sheet(file):
            stream.seek(offset)
            yield stream
            return
        with ExitStack() as stack:
            if file.tar_span is not None:
                stream = _span(stream, *file.tar_span)
            elif file.member is None:
                stream.seek(0)
            else:
                stream = stack.enter_context(self.archive(file).open(file.member))
            if file.compression is not None:
                stream = stack.enter_context(_decompressor(_Borrowed(stream.read), file.compression))
            stream = io.BufferedReader(_Forward(stream.read))
            if is_transcoded(file):
                # Invalid bytes stay invalid, so that `decode` reports them with their place.
                text = stack.enter_context(io.TextIOWrapper(stream, file.encoding, "surrogateescape", newline=""))
                stream = io.BufferedReader(_Forward(lambda count: text.read(count).encode("utf-8", "surrogatepass")))
            while offset and (skipped := stream.read(min(offset, 1 << 20))):
                offset -= len(skipped)
            yield stream

    @contextmanager
    def open_seekable(self, file: DataFile) -> Iterator[IO[bytes]]:
        """The content with random access. Where seeking is not possible, it is copied to a temporary file."""
        with self.open(file) as stream:
            first = stream.read(1)  # shows whether a server supports ranges
            if is_plain(file) and not getattr(getattr(stream, "raw", None), "sequential", False):
                stream.seek(0)
                yield stream
                return
            with _temporary_copy(stream, first) as copy:
                yield copy

    def head(self, file: DataFile, count: int, offset: int = 0) -> bytes:
        with self.open(file, offset) as stream:
            return stream.read(count)

    @contextmanager
    def reporting(self, file: DataFile) -> Iterator[None]:
        """Turn a failure to read `file` into a DataError that names it."""
        try:
            yield
        except ConnectionError as error:
            message = f"{self.location.describe(file.path)}: {error}; check the server and the network"
            raise SourceUnavailable(printable(message)) from error
        except FormatError as error:
            problem = printable(f"{self.location.describe(file.path)}{self._place(file, error)}: {error.problem}")
            raise DataRefusal(problem, remedy=printable(error.remedy), alternatives=error.alternatives) from error
        except (workbooks.WorkbookError, *_READ_ERRORS) as error:
            if isinstance(error, workbooks.WorkbookError):
                problem = f": {error}"
            elif isinstance(error, UnicodeDecodeError):
                problem = f": not valid {file.encoding} ({error.reason}); {ENCODING_REMEDY}"
            else:
                cause = " ".join(str(getattr(error, "strerror", None) or error).split())[:300]
                problem = f": cannot be read: {cause}; check that the file is accessible, complete and unchanged"
            raise DataError(printable(self.location.describe(file.path) + problem)) from error

    def _place(self, file: DataFile, error: FormatError) -> str:
        if error.line is not None:
            return f", line {error.line}"
        if error.at is None:
            return "" if error.row is None else f", row {error.row + 1}"
        if self.location.remote and error.at > 16 << 20:
            return f", byte {error.at}"
        line, left = 1, error.at
        try:
            with self.open(file) as stream:
                while left and (chunk := stream.read(min(left, 1 << 20))):
                    line, left = line + chunk.count(b"\n"), left - len(chunk)
        except _READ_ERRORS:
            return f", byte {error.at}"
        return f", line {line}"


def decode(data: bytes, file: DataFile, at: int) -> str:
    """The text of content bytes that begin at offset `at`."""
    if at == 0:
        data = data.removeprefix(codecs.BOM_UTF8)
    try:
        return data.decode("utf-8" if is_transcoded(file) else file.encoding)
    except UnicodeDecodeError as error:
        if file.fallback is not None:
            return data.decode(file.fallback, "replace" if file.fallback == "utf-8" else "strict")
        raise undecodable(file.encoding, at=at + error.start) from error
