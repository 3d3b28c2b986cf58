"""Bound each network request in time, classify its failure, and report the causes that requests share."""

from __future__ import annotations

import asyncio
import errno
import ipaddress
import socket
import statistics
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any, Literal

from geo_diloco.common.proxies import ProxyError, ProxyTargetError, proxy_for
from geo_diloco.config import split_announce
from geo_diloco.errors import GeoDilocoError, RemoteProtocolError, TransferError
from geo_diloco.runtime.discovery.records import tcp_of_maddr
from geo_diloco.runtime.net.client import BusyError
from geo_diloco.runtime.net.connector import HandshakeStalledError
from geo_diloco.runtime.net.relay import RelayDownError, RelayRefusedError
from geo_diloco.runtime.net.signing import CredentialRefused
from geo_diloco.runtime.wire.urls import url_from_host
from geo_diloco.system import network
from geo_diloco.tools.doctor.report import CheckResult, finding, passed, skipped

SKEW_S = 60.0
_NO_ROUTE = (errno.ENETUNREACH, errno.EHOSTUNREACH, errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT, errno.EPERM, errno.EACCES)


class ProbeLoop(asyncio.SelectorEventLoop):
    """Resolves names in daemon threads, so that a DNS server that never answers cannot delay the exit."""

    async def getaddrinfo(self, *args: Any, **kwargs: Any) -> Any:
        result = Future[Any]()
        result.set_running_or_notify_cancel()

        def resolve() -> None:
            try:
                result.set_result(socket.getaddrinfo(*args, **kwargs))
            except Exception as exc:
                result.set_exception(exc)

        threading.Thread(target=resolve, daemon=True).start()
        return await asyncio.wrap_future(result)


@dataclass(frozen=True)
class ProbeFailure:
    kind: Literal[
        "dns", "proxy", "refused", "silent", "stalled", "relay", "unregistered", "busy", "denied", "unexpected"
    ]
    problem: str
    """A description of the failure. If the kind is "denied", it is a key of `DENIAL_PARTS`."""
    remedy: str = ""
    status: int | None = None
    """The HTTP status, if the server answered with an error."""

    @property
    def detail(self) -> str:
        return f"{self.problem}; {self.remedy}" if self.remedy else self.problem

    @property
    def is_local(self) -> bool:
        """Whether the failure lies in DNS or the proxy, and so says nothing about the destination."""
        return self.kind in ("dns", "proxy")


def endpoint_of(address: str) -> tuple[str, int]:
    """Return the host and port of a multiaddr, a URL without a path, or a peer's address."""
    if address.startswith("/"):
        return tcp_of_maddr(address) or ("", 0)
    host, port = split_announce(address.removeprefix("http://").removeprefix("https://").partition("/")[0])
    return host.lower(), port or (443 if address.startswith("https://") else 80)


class Prober:
    """Runs requests and collects what they show about DNS, the proxy and the clock."""

    def __init__(self, timeout_s: float, on_wait: Callable[[str], None] = lambda what: None) -> None:
        self.timeout_s, self.on_wait = timeout_s, on_wait
        self._names: dict[str, set[str]] = {}
        self._proxies: set[str] = set()
        self._proxy_error: ProbeFailure | None = None
        self._offsets: list[float] = []

    async def resolve(self, host: str) -> set[str]:
        """Return the host's IP addresses, or none if the lookup fails."""
        try:
            return {str(ipaddress.ip_address(host))}
        except ValueError:
            if host not in self._names:
                found = await self.bounded(asyncio.get_running_loop().getaddrinfo(host, None))
                self._names[host] = set() if isinstance(found, ProbeFailure) else {str(each[4][0]) for each in found}
            return self._names[host]

    def is_proxied(self, address: str) -> bool:
        try:
            url = address if "://" in address else url_from_host(*endpoint_of(address))
            proxy = proxy_for(url, is_peer=True)
        except ProxyError as exc:
            self._proxy_error = _classify(exc)
            return True
        except ValueError:  # reported when it is dialed
            return False
        if proxy is not None:
            self._proxies.add(str(proxy))
        return proxy is not None

    async def request[T](self, address: str, request: Coroutine[Any, Any, T]) -> T | ProbeFailure:
        """Run a request, resolving the name first so that a silent DNS server is not mistaken for a silent host."""
        if not self.is_proxied(address) and not await self.resolve(endpoint_of(address)[0]):
            request.close()
            return ProbeFailure("dns", "the name does not resolve")
        return await self.bounded(request)

    async def bounded[T](self, request: Awaitable[T], *, extra_s: float = 0.0) -> T | ProbeFailure:
        try:
            async with asyncio.timeout(self.timeout_s + extra_s):
                return await request
        except (GeoDilocoError, OSError, EOFError, ValueError, OverflowError) as exc:
            failure = _classify(exc)
            if failure.kind == "proxy":
                self._proxy_error = failure
            return failure

    def record_clock(self, remote: float, sent_at: float) -> None:
        """Record the seconds by which this machine's clock is ahead of a server's time, `remote`.

        A server time between `sent_at` and now counts as no difference.
        """
        self._offsets.append(min(max(remote, sent_at), time.time()) - remote)

    def results(self, *, fatal: bool) -> list[CheckResult]:
        """Return the DNS, proxy and clock results. With `fatal`, DNS and proxy failures count as errors."""
        dns = passed("dns", f"resolved {', '.join(self._names)}") if self._names else skipped("dns", "no host names")
        if failed := [name for name, found in self._names.items() if not found]:
            dns = finding("dns-failed", f"can't resolve {', '.join(failed)}", fatal=fatal)
        proxy = skipped("proxy", "none in use")
        if self._proxy_error:
            proxy = finding("proxy-failed", self._proxy_error.problem, self._proxy_error.remedy, fatal=fatal)
        elif self._proxies:
            proxy = passed("proxy", f"using {', '.join(sorted(self._proxies))}")
        return [dns, proxy, self._clock()]

    def _clock(self) -> CheckResult:
        if not self._offsets:
            return skipped("clock", "no server to compare with")
        if abs(offset := statistics.median(self._offsets)) <= SKEW_S:
            return passed("clock", f"within {abs(offset) + 1:.0f} s of the servers")
        side = "ahead of" if offset > 0 else "behind"
        return finding("clock-skew", f"this machine is {abs(offset):,.0f} s {side} the servers", fatal=False)


def _classify(error: BaseException) -> ProbeFailure:
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, CredentialRefused):
            return ProbeFailure("denied", cause.denial.reason)
        if isinstance(cause, BusyError):
            return ProbeFailure("busy", "it is limiting requests", "try again later")
        if isinstance(cause, HandshakeStalledError):
            return ProbeFailure("stalled", cause.problem)
        if isinstance(cause, RelayRefusedError) and cause.code in ("offline", "left", "no-answer"):
            return ProbeFailure("unregistered", cause.problem, cause.remedy)
        if isinstance(cause, RelayDownError | RelayRefusedError):
            return ProbeFailure("relay", cause.problem)
        if isinstance(cause, ProxyTargetError):
            return ProbeFailure("silent", cause.problem)
        if isinstance(cause, ProxyError):
            return ProbeFailure("proxy", cause.problem, cause.remedy)
        if isinstance(cause, TimeoutError):
            return ProbeFailure("silent", "no answer")
        if isinstance(cause, OSError) and network.error_number(cause) == errno.ECONNREFUSED:
            return ProbeFailure("refused", "connection refused")
        if isinstance(cause, OSError) and network.error_number(cause) in _NO_ROUTE:
            return ProbeFailure("silent", network.error_text(cause).lower())
        cause = cause.__cause__
    if isinstance(error, RemoteProtocolError) and error.peer == "unknown":
        return ProbeFailure("unexpected", error.detail, error.remedy)
    if isinstance(error, GeoDilocoError):
        status = error.status if isinstance(error, TransferError) else None
        return ProbeFailure("unexpected", error.problem, error.remedy, status)
    return ProbeFailure("unexpected", str(error))
