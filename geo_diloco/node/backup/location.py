"""Read and write objects below an fsspec URL. All calls block.

Blobs are stored in parts of one request each. This bounds memory and leaves no multipart upload to clean up.
"""

from __future__ import annotations

import asyncio
import os
import posixpath
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager, suppress
from functools import cached_property
from pathlib import Path
from typing import Any, BinaryIO
from urllib.parse import parse_qsl

from geo_diloco import system
from geo_diloco.errors import BackupError, BlobError
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.runtime.net.web import ROUTINE_STATUSES
from geo_diloco.runtime.storage.disk import atomic_write
from geo_diloco.runtime.storage.pieces import PART_BYTES, digest_from_index, piece_digests

CLOSE_S = 1.0


class BackupUnavailable(BackupError):
    """A request to the backup location failed. The data there may still be intact."""


def parts_of(ref: BlobRef) -> dict[str, int]:
    """Return the names and sizes of a blob's parts, in order."""
    offsets = range(0, ref.size, PART_BYTES)
    return {f"{ref.digest}.{number}": min(PART_BYTES, ref.size - at) for number, at in enumerate(offsets)}


class BackupLocation:
    """A folder or bucket. Raises BackupUnavailable if a request fails, and BlobError for bad data."""

    def __init__(self, url: str, *, is_public: bool = False) -> None:
        """A folder is for this user alone, unless it `is_public`."""
        self.url = url
        self._is_public = is_public
        self._what = "public location" if is_public else "backup location"

    @cached_property
    def _target(self) -> tuple[Any, str]:
        from fsspec.core import url_to_fs

        is_s3 = self.url.startswith("s3://")
        try:
            url, options = _s3_options(self.url) if is_s3 else (self.url, {})
            fs, root = url_to_fs(url, **options)
        except ImportError as exc:
            remedy = "run `pip install 'geo-diloco[s3]'`" if is_s3 else str(exc)
            raise BackupError(f"{self._what} {self.url} needs another package: {remedy}") from exc
        except ValueError as exc:
            raise BackupError(f"{self._what} {self.url}: {exc}; give a folder or a URL like s3://BUCKET/PATH") from exc
        if is_s3:
            fs.close_session = _close_on_own_loop
        return fs, root

    @contextmanager
    def _request(self, action: str, name: str) -> Iterator[tuple[Any, str]]:
        try:
            fs, root = self._target
            fs.invalidate_cache()  # other peers write here too
            yield fs, posixpath.join(root, name) if name else root
        except BackupError, BlobError:
            raise
        except Exception as exc:  # fsspec's backends have no common error type
            raise BackupUnavailable(
                f"{self._what} {self.url} can't be {action} ({str(exc) or type(exc).__name__}); check the URL, the "
                "credentials and the free space"
            ) from exc

    def sizes(self, folder: str = "") -> dict[str, int]:
        """Return the size of each entry in a folder, or nothing if the folder does not exist."""
        with self._request("listed", folder) as (fs, path), suppress(FileNotFoundError):
            return {posixpath.basename(each["name"].rstrip("/")): each["size"] for each in fs.ls(path, detail=True)}
        return {}

    def read(self, name: str) -> bytes:
        with self._request("read", name) as (fs, path):
            try:
                return bytes(fs.cat_file(path))
            except FileNotFoundError as exc:
                raise BlobError(f"{name} is missing") from exc

    def write(self, name: str, data: bytes, *, content_type: str = "", cached_s: int = 0) -> None:
        """A file with a `content_type` is for a web server. A bucket sends that type, and lets caches keep the file."""
        with self._request("written", name) as (fs, path):
            if "local" in fs.protocol:  # fsspec does not sync local files
                if not self._is_public:
                    system.make_private_folder(Path(self._target[1]))
                Path(path).parent.mkdir(parents=True, exist_ok=True)
                atomic_write(Path(path), data, syncs=not content_type)
            elif "s3" in fs.protocol:  # `makedirs` would create a mistyped bucket
                headers = {"ContentType": content_type, "CacheControl": f"max-age={cached_s}"}
                fs.pipe_file(path, data, **(headers if content_type else {}))
            elif "gs" in fs.protocol:
                fields = {"content_type": content_type, "fixed_key_metadata": {"cache_control": f"max-age={cached_s}"}}
                fs.pipe_file(path, data, **(fields if content_type else {}))
            else:
                fs.makedirs(posixpath.dirname(path), exist_ok=True)
                fs.pipe_file(path, data)

    def delete(self, name: str) -> None:
        with self._request("cleaned up", name) as (fs, path), suppress(FileNotFoundError):
            fs.rm_file(path)

    def delete_folder(self, folder: str, on_part: Callable[[int], None]) -> None:
        """Delete file by file, because fsspec's recursive `rm` would read brackets in the URL as a pattern."""
        for name in self.sizes(folder):
            on_part(0)
            self.delete(f"{folder}/{name}")
        with self._request("cleaned up", folder) as (fs, path), suppress(OSError):
            (fs.rm_file if "s3" in fs.protocol else fs.rmdir)(path)  # some S3 servers keep empty folders

    def upload(self, folder: str, ref: BlobRef, file: BinaryIO, on_part: Callable[[int], None]) -> None:
        """Copy a blob from a file. The last part is written only if the digest matches."""
        index: list[bytes] = []
        parts = parts_of(ref)
        for number, (name, size) in enumerate(parts.items(), 1):
            data = file.read(size)
            index += piece_digests(data)
            if number == len(parts) and digest_from_index(ref.size, b"".join(index)) != ref.digest:
                raise BlobError(f"blob {ref.digest[:12]} is damaged on this peer's disk")
            self.write(f"{folder}/{name}", data)
            on_part(size)

    def download(self, folder: str, ref: BlobRef) -> Iterator[bytes]:
        """Yield a blob's parts. The digest is checked after the last one."""
        index: list[bytes] = []
        for name in parts_of(ref):
            data = self.read(f"{folder}/{name}")
            index += piece_digests(data)
            yield data
        if digest_from_index(ref.size, b"".join(index)) != ref.digest:
            raise BlobError(f"blob {ref.digest[:12]} in {folder} does not match its digest")


def in_thread[Result](function: Callable[[], Result]) -> Future[Result]:
    """Run a function on a daemon thread. A request that hung in an executor would keep the process from exiting."""
    future: Future[Result] = Future()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(function())
        except Exception as exc:
            future.set_exception(exc)

    threading.Thread(target=run, name="geo_diloco backup", daemon=True).start()
    return future


async def off_loop[Result](function: Callable[[], Result]) -> Result:
    """Await a function that runs as with `in_thread`."""
    return await asyncio.wrap_future(in_thread(function))


def _s3_options(url: str) -> tuple[str, dict[str, Any]]:
    """Split an S3 URL into its path and s3fs options. The endpoint and region are given as in a corpus URL."""
    import s3fs

    s3fs.set_custom_error_handler(_is_routine)
    os.environ.setdefault("AWS_EC2_METADATA_DISABLED", "true")  # instance roles are opt-in
    url, _, query = url.partition("?")
    given = dict(parse_qsl(query))
    config = {
        "read_timeout": 120,
        "retries": {"total_max_attempts": 1},  # s3fs tries five times, and botocore's attempts would multiply that
        "request_checksum_calculation": "when_required",  # GCS refuses an upload that ends in a checksum
    }
    options: dict[str, Any] = {"config_kwargs": config}
    if endpoint := given.get("endpoint_override"):
        options["endpoint_url"] = endpoint if "://" in endpoint else f"{given.get('scheme', 'https')}://{endpoint}"
    if region := given.get("region"):
        options["client_kwargs"] = {"region_name": region}
    if not url.removeprefix("s3://").strip("/"):
        raise ValueError("no bucket is named")
    return url, options | {"skip_instance_cache": True}


def _is_routine(error: Exception) -> bool:
    """Return whether s3fs should repeat a request. By itself, it repeats only broken ones and Amazon's SlowDown."""
    from botocore.exceptions import ClientError

    return isinstance(error, ClientError) and error.response["ResponseMetadata"]["HTTPStatusCode"] in ROUTINE_STATUSES


def _close_on_own_loop(loop: asyncio.AbstractEventLoop, client: Any) -> None:
    """Close a collected S3 client. s3fs would use the loop of whichever thread collects it, and fail there."""
    closing = asyncio.run_coroutine_threadsafe(client.__aexit__(None, None, None), loop)
    if threading.current_thread() is threading.main_thread():  # the process may be exiting
        wait([closing], timeout=CLOSE_S)
