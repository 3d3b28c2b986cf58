"""Servers for remote corpora, all on loopback: files over HTTP, a mock hub, and SeaweedFS for S3."""

from __future__ import annotations

import json
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, unquote

from benchmarks.support.bucket import S3_KEYS as S3_KEYS
from benchmarks.support.bucket import SeaweedFS
from tests.support.ports import free_port

COMMIT = "c0" * 20


class FileServer(ThreadingHTTPServer):
    """Serves a folder, also as the hub data set `owner/corpus`."""

    request_queue_size = 64

    def __init__(self, folder: Path, host: str) -> None:
        super().__init__((host, 0), partial(_Handler, directory=folder))
        self.folder, self.url = folder, f"http://{host}:{self.server_port}"
        self.ranges = self.lengths = True
        self.redirect = ""
        self.status = self.cuts = self.sent = 0
        self.refusals: list[tuple[int, dict[str, str]]] = []
        """The status and headers with which the next requests are answered."""
        self.region = self.bucket_region = ""
        """If these differ, the server redirects as S3 does. A signed request names its region itself."""
        self.requests: list[tuple[str, str | None]] = []
        """Path and Authorization header."""


class _Handler(SimpleHTTPRequestHandler):
    server: FileServer

    def log_message(self, *_: Any) -> None:
        pass

    def handle(self) -> None:
        with suppress(ConnectionError):
            super().handle()

    def _send(self, status: int, body: bytes, headers: dict[str, str] | None = None) -> None:
        self.send_response(status)
        for key, value in (headers or {}).items():
            self.send_header(key, value)
        if self.server.lengths:
            self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.server.cuts:
            self.server.cuts, body = self.server.cuts - 1, body[: len(body) // 2]
        self.server.sent += len(body)
        if self.command != "HEAD":
            self.wfile.write(body)

    def _entries(self, paths: Any) -> None:
        entries = [
            {"type": "file" if path.is_file() else "directory", "oid": COMMIT, "size": path.stat().st_size}
            | {"path": path.relative_to(self.server.folder).as_posix()}
            for path in paths
        ]
        self._send(200, json.dumps(entries).encode())

    def _list_bucket(self, bucket: Path, prefix: str) -> None:
        sizes = {path.relative_to(bucket).as_posix(): path.stat().st_size for path in bucket.glob(f"{prefix}*.*")}
        rows = "".join(f"<Contents><Key>{key}</Key><Size>{size}</Size></Contents>" for key, size in sizes.items())
        self._send(200, f"<ListBucketResult>{rows}</ListBucketResult>".encode())

    def do_HEAD(self) -> None:
        self.do_GET()

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        self._entries(self.server.folder / name for name in parse_qs(body)["paths"])

    def do_GET(self) -> None:
        server, path = self.server, unquote(self.path.partition("?")[0])
        server.requests.append((self.path, self.headers["Authorization"]))
        file = server.folder / path.removeprefix(f"/datasets/owner/corpus/resolve/{COMMIT}").lstrip("/")
        signed_for = re.search(r"/([\w-]+)/s3/aws4_request", self.headers["Authorization"] or "")
        if server.refusals:
            status, headers = server.refusals.pop(0)
            self._send(status, b"", headers)
        elif server.status:
            self._send(server.status, b"")
        elif server.bucket_region and server.bucket_region != (signed_for[1] if signed_for else server.region):
            self._send(301, b"", {"x-amz-bucket-region": server.bucket_region})
        elif "list-type=2" in self.path:
            self._list_bucket(file, parse_qs(self.path.partition("?")[2]).get("prefix", [""])[0])
        elif tree := re.fullmatch(f"/api/datasets/owner/corpus/tree/{COMMIT}/?(.*)", path):
            self._entries((server.folder / tree[1]).glob("**/*" if "recursive=true" in self.path.lower() else "*"))
        elif path.startswith("/api/datasets/owner/corpus"):
            self._send(200, json.dumps({"id": "owner/corpus", "sha": COMMIT}).encode())
        elif server.redirect:
            self._send(302, b"", {"Location": server.redirect + self.path})
        elif not file.is_file():
            super().do_GET()
        elif server.ranges and self.headers["Range"]:
            first, last = map(int, re.findall(r"\d+", self.headers["Range"]))
            data = file.read_bytes()
            self._send(206, data[first : last + 1], {"Content-Range": f"bytes {first}-{last}/{len(data)}"})
        else:
            self._send(200, file.read_bytes())


@contextmanager
def file_server(folder: Path, host: str = "127.0.0.1") -> Iterator[FileServer]:
    with FileServer(folder, host) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


@contextmanager
def seaweedfs(folder: Path, files: dict[str, bytes]) -> Iterator[str]:
    """The endpoint of an S3 server with `files` in two buckets: `public`, and `private`, which needs S3_KEYS."""
    with SeaweedFS(folder, files, free_port) as server:
        yield server.endpoint
