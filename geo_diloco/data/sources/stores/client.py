"""A blocking HTTP client with an address guard, and seekable files on top of it.

fsspec's files can't seek on a server that ignores ranges (`test_http`). `HfFileSystem` uses the process's one HTTP
client, so it can't guard the addresses of one source alone.
"""

from __future__ import annotations

import asyncio
import io
import re
import socket
import threading
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import IO, Any

import aiohttp
from fsspec.asyn import get_loop
from yarl import URL

from geo_diloco.common.proxies import Proxy, ProxyError, TunnelConnector, forward_by_proxy, is_public, proxy_for
from geo_diloco.data.sources.stores import check_size
from geo_diloco.data.sources.stores.retries import RateLimited, Retries, check_transient
from geo_diloco.errors import ConsentError

_TIMEOUT = aiohttp.ClientTimeout(total=None, sock_connect=20, sock_read=60)
_WINDOW_MIN, _WINDOW_MAX = 1 << 16, 1 << 23
_PAGE_BYTES_MAX = 1 << 25
_LINKS_MAX = 1024
_PUBLIC_STORES = re.compile(r"(.+\.)?(huggingface\.co|hf\.co|s3(\.[a-z]+(-[a-z]+)+-\d)?\.amazonaws\.com)")


def _needs_consent(problem: str) -> ConsentError:
    return ConsentError(f"the corpus URL {problem}; pass --allow-private-urls if you trust the run's founder")


class _GuardedConnector(TunnelConnector):
    """Connects to public addresses only, one connection at a time. The user's own proxy may have any address."""

    def __init__(self) -> None:
        super().__init__(socket_factory=self._socket)
        self.refused: str | None = None
        self._is_proxied = False

    def _socket(self, info: Any) -> socket.socket:
        family, kind, protocol, _, address = info
        if not self._is_proxied:
            self._check(address[0])
        return socket.socket(family, kind, protocol)

    def _check(self, address: str) -> None:
        if not is_public(address):
            self.refused = address
            raise PermissionError("not a public address")

    async def route(self, url: URL) -> tuple[Proxy | None, URL]:
        proxy, host, is_tls = proxy_for(url), url.raw_host or "", url.scheme == "https"
        self._is_proxied = proxy is not None
        if proxy is None:
            return None, url
        try:
            found = await asyncio.get_running_loop().getaddrinfo(host, url.port, type=socket.SOCK_STREAM)
        except socket.gaierror as error:
            if is_tls and _PUBLIC_STORES.fullmatch(host):
                return proxy, url
            problem = _needs_consent(f"names {host}, which does not resolve here and may be private behind {proxy}")
            raise (ProxyError(str(problem)) if error.errno == socket.EAI_AGAIN else problem) from error
        addresses = [str(info[4][0]) for info in found]
        for address in addresses:
            self._check(address)
        # The proxy could resolve the name differently. TLS detects that; without it, request the checked address.
        return proxy, url if is_tls else url.with_host(min(addresses, key=lambda address: ":" in address))


class ResolvedLinks:
    """Remembers where the URLs of recently opened files redirect to. Thread-safe."""

    def __init__(self) -> None:
        self._targets: dict[str, URL] = {}
        self._lock = threading.Lock()

    def get(self, url: str) -> URL | None:
        return self._targets.get(url)

    def set(self, url: str, target: URL | None) -> None:
        with self._lock:
            self._targets.pop(url, None)
            if target is not None:
                self._targets[url] = target
            if len(self._targets) > _LINKS_MAX:
                del self._targets[next(iter(self._targets))]


class Client:
    """A blocking HTTP client with one connection and one open response. Transient failures raise ConnectionError.

    A restricted client checks each address after DNS resolution and redirects, and ignores .netrc.
    """

    def __init__(
        self,
        *,
        restricted: bool,
        headers: Mapping[str, str] | None = None,
        retries: Retries | None = None,
        links: ResolvedLinks | None = None,
        relocate: Callable[[str, str], str] | None = None,
    ) -> None:
        """`relocate` takes a URL and the S3 region that the server named instead, and returns the URL there."""
        self._restricted, self._relocate = restricted, relocate
        self.retries, self._links = retries or Retries(), links or ResolvedLinks()
        self._headers = {"Accept-Encoding": "identity", **(headers or {})}
        self._session: aiohttp.ClientSession | None = None
        self._response: aiohttp.ClientResponse | None = None
        self._guard: _GuardedConnector | None = None

    def _run[T](self, call: Callable[[], Awaitable[T]]) -> T:
        async def run() -> T:
            return await call()

        try:
            return asyncio.run_coroutine_threadsafe(run(), get_loop()).result()
        except (aiohttp.InvalidURL, aiohttp.NonHttpUrlClientError, aiohttp.TooManyRedirects) as error:
            raise OSError(f"invalid URL or redirect ({type(error).__name__})") from error
        except aiohttp.ClientConnectorCertificateError as error:
            raise OSError(str(error)) from error
        except (aiohttp.ClientError, TimeoutError) as error:
            if self._guard is not None and self._guard.refused is not None:
                raise _needs_consent(f"leads to the private or local address {self._guard.refused}") from error
            raise ConnectionError(str(error) or "timed out") from error

    async def _get(self, url: str | URL, headers: Mapping[str, str]) -> aiohttp.ClientResponse:
        if self._session is None:
            self._guard = _GuardedConnector() if self._restricted else None
            self._session = aiohttp.ClientSession(
                connector=self._guard,
                middlewares=() if self._restricted else (forward_by_proxy,),
                timeout=_TIMEOUT,
                auto_decompress=False,
                requote_redirect_url=False,  # signed URLs must stay as they are
                trust_env=not self._restricted,
            )
        if self._response is not None:
            self._response.release()
        self._response = await self._session.get(url, headers=headers)
        if self._guard is not None:
            self._guard.refused = None
        return self._response

    def get(self, url: str, headers: Mapping[str, str] | None = None) -> aiohttp.ClientResponse:
        """Send a request; `read` then gives the body."""
        sent = {**self._headers, **(headers or {})}
        response = self._run(lambda: self._get(url, sent))
        # S3 names a bucket's region in a header, and sends no Location.
        region = response.headers.get("x-amz-bucket-region") if response.status in (301, 400) else None
        if region and self._relocate is not None:
            moved = self._relocate(url, region)
            response = self._run(lambda: self._get(moved, sent))
        return self._checked(url, response)

    def get_range(self, url: str, first: int, last: int) -> aiohttp.ClientResponse:
        """Like `get`. The target of a redirect, such as the hub's signed link, is reused until it stops working."""
        wanted = {"Range": f"bytes={first}-{last}"}
        if (target := self._links.get(url)) is not None:
            sent = {**self._headers, **wanted}
            if target.origin() != URL(url).origin():
                sent.pop("Authorization", None)
            try:
                if (response := self._checked(url, self._run(lambda: self._get(target, sent)))).status == 206:
                    return response
            except RateLimited:
                raise
            except OSError, ConsentError:  # stores report an expired link in many ways
                pass
            self._links.set(url, None)
        response = self.get(url, wanted)
        if response.status == 206 and response.url != URL(url) and URL(url).user is None:  # a link loses the login
            self._links.set(url, response.url)
        return response

    def bucket_region(self, url: str) -> str:
        """Ask S3 for a bucket's region, which it names even if it denies access. Returns "" if that fails."""
        with suppress(OSError):
            return self._run(lambda: self._get(url, self._headers)).headers.get("x-amz-bucket-region", "")
        return ""

    def _checked(self, url: str, response: aiohttp.ClientResponse) -> aiohttp.ClientResponse:
        status = f"HTTP {response.status} {response.reason}"
        if response.status in (401, 403) and self._restricted:
            raise ConsentError(
                f"{url.partition('?')[0]!r} needs credentials (HTTP {response.status}); "
                "pass --allow-private-urls to use this machine's"
            )
        check_transient(response.status, response.reason, response.headers)
        if response.status not in (200, 206, 416):
            raise {401: PermissionError, 403: PermissionError, 404: FileNotFoundError}.get(response.status, OSError)(
                status
            )
        return response

    def read(self, count: int) -> bytes:
        """Read the next `count` bytes of the response body, or fewer at its end."""
        assert self._response is not None
        content = self._response.content
        try:
            return self._run(lambda: content.readexactly(count))
        except asyncio.IncompleteReadError as error:
            return error.partial

    def page(self, url: str) -> bytes:
        """Download a directory listing, with retries and a size limit."""

        def fetch() -> bytes:
            self.get(url)
            return self.read(_PAGE_BYTES_MAX)

        if len(body := self.retries.call(fetch)) == _PAGE_BYTES_MAX:
            raise OSError("the listing is too long")
        return body

    def measure(self, url: str) -> tuple[int, aiohttp.ClientResponse]:
        """Return a file's size and the response. Uses GET, because signed URLs do not allow HEAD."""

        def fetch() -> tuple[int, aiohttp.ClientResponse]:
            response = self.get_range(url, 0, 0)
            size = 0 if response.status == 416 else _total(response)
            if size is None:
                self.get(url)
                size = sum(map(len, iter(lambda: self.read(1 << 20), b"")))
            return size, response

        return self.retries.call(fetch)

    def close(self) -> None:
        session, response, self._session, self._response = self._session, self._response, None, None

        async def close(session: aiohttp.ClientSession) -> None:
            if response is not None:
                response.close()
            await session.close()

        if session is not None:  # no waiting: a finaliser may call this on the loop's thread or at exit
            asyncio.run_coroutine_threadsafe(close(session), get_loop())


def _total(response: aiohttp.ClientResponse) -> int | None:
    if response.status == 200:
        return response.content_length
    found = re.search(r"/(\d+)$", response.headers.get("Content-Range", ""))
    return int(found[1]) if found else None


class RemoteFile(io.RawIOBase):
    """A seekable file over `fetch`. The read-ahead doubles while reads are sequential."""

    bytes_fetched = 0
    """By all such files of this process, which counts towards a learner's quota."""

    def __init__(self, size: int, retries: Retries) -> None:
        self.size, self._retries = size, retries
        self._position = self._begin = 0
        self._window = b""

    def fetch(self, start: int, count: int) -> bytes:
        raise NotImplementedError

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = 0) -> int:
        position = offset + (0, self._position, self.size)[whence]
        if position < 0:
            raise OSError("seek before the start of the file")
        self._position = position
        return position

    def readinto(self, buffer: Any) -> int:
        if self._position >= self.size:
            return 0
        index = self._position - self._begin
        if not 0 <= index < len(self._window):
            ahead = 2 * index if index == len(self._window) else 0
            count = min(max(_WINDOW_MIN, ahead, len(buffer)), _WINDOW_MAX, self.size - self._position)
            self._window = self._retries.call(lambda: self.fetch(self._position, count))
            RemoteFile.bytes_fetched += len(self._window)
            self._begin, index = self._position, 0
        data = self._window[index : index + len(buffer)]
        buffer[: len(data)] = data
        self._position += len(data)
        return len(data)


class _HttpFile(RemoteFile):
    sequential = False
    """The server ignores Range: one response stays open, and seeking backwards starts it again."""

    def __init__(self, client: Client, url: str, size: int) -> None:
        super().__init__(size, client.retries)
        self._client, self._url = client, url
        self._streamed: int | None = None

    def fetch(self, start: int, count: int) -> bytes:
        position, self._streamed = self._streamed, None
        if position is None or position > start:
            response = self._client.get_range(self._url, start, start + count - 1)
            if (total := _total(response)) is not None:
                check_size(total, self.size)
            self.sequential = response.status == 200
            if not (self.sequential or response.headers.get("Content-Range", "").startswith(f"bytes {start}-")):
                raise OSError("the server sent another range than the one requested")
            position = 0 if self.sequential else start
        while position < start and (skipped := self._client.read(min(start - position, _WINDOW_MAX))):
            position += len(skipped)
        if not (data := self._client.read(count)):
            raise ConnectionError("the response ended early")
        self._streamed = start + len(data) if self.sequential else None
        return data

    def close(self) -> None:
        self._client.close()
        super().close()


def open_url(client: Client, url: str, size: int | None) -> IO[bytes]:
    """Open a URL as a seekable stream. Closing the stream closes `client`."""
    try:
        return io.BufferedReader(_HttpFile(client, url, client.measure(url)[0] if size is None else size))
    except BaseException:
        client.close()
        raise
