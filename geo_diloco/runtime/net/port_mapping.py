"""Ask this network's router to forward TCP ports to this machine, by UPnP. Every call blocks."""

from __future__ import annotations

import ipaddress
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress

from geo_diloco.errors import ConfigError
from geo_diloco.system.shell import python_command

LEASE_S = 600
"""How long a mapping outlives a process that is killed. It is renewed after a third of this time."""
DISCOVERY_MS = 2000
_USE_RELAY = "create the group with --relay ADDRESS, which `geo-diloco relay HOST` prints on a public server"


class UpnpRouter:
    """The router of this machine's network. The library raises nothing more specific than `Exception`."""

    def __init__(self) -> None:
        """Raises ConfigError if miniupnpc is missing, if no router answers, or if it has no public address."""
        try:
            import miniupnpc
        except ImportError as exc:
            install = f"install a C compiler and make, and run `{python_command()} -m pip install miniupnpc`"
            raise ConfigError(
                "--port-mapping needs the package miniupnpc, which is not installed",
                remedy=f"{install}; or forward the ports in the router's settings, and create the group with "
                "--announce HOST instead",
            ) from exc
        self._client = miniupnpc.UPnP()
        self._client.discoverdelay = DISCOVERY_MS
        try:
            self._client.discover()
            self._client.selectigd()
        except Exception as exc:
            remedy = f"switch UPnP on in the router's settings, or {_USE_RELAY}"
            raise ConfigError("--port-mapping: no router answers UPnP", remedy=remedy) from exc
        self.inside_host: str = self._client.lanaddr
        self.outside_host = self._read_outside_host()

    def _read_outside_host(self) -> str:
        address = None
        with suppress(Exception):
            address = ipaddress.IPv4Address(self._client.externalipaddress())
        if address is not None and address.is_global:
            return str(address)
        # Some routers withhold an outside address that is private.
        is_unknown = address is None or address.is_unspecified
        found = "is private or missing" if is_unknown else f"{address} is itself private"
        raise ConfigError(
            f"--port-mapping: the router's outside address {found}, so another router or your provider stands between "
            "it and the internet",
            remedy=_USE_RELAY,
        )

    @contextmanager
    def forwarding(self, ports: Sequence[int], warn: Callable[[str], None]) -> Iterator[None]:
        """Keep the ports mapped within the block. Raises ConfigError; a failed renewal goes to `warn`."""
        done = threading.Event()

        def renew() -> None:
            while not done.wait(LEASE_S / 3):
                try:
                    for port in ports:
                        self._map(port)
                except ConfigError as error:
                    warn(error.problem)

        with ExitStack() as stack:
            for port in ports:
                self._map(port)
                stack.callback(self._unmap, port)
            renewal = threading.Thread(target=renew, name="port mapping", daemon=True)
            renewal.start()
            stack.callback(renewal.join)
            stack.callback(done.set)
            yield

    def _map(self, port: int) -> None:
        for lease_s in (LEASE_S, 0):  # some routers grant only mappings without a time limit
            try:
                self._client.addportmapping(port, "TCP", self.inside_host, port, "geo-diloco", "", lease_s)
            except Exception as exc:
                reason = str(exc)
            else:
                return
        remedy = f"allow it in the router's settings, choose another --port for `group create`, or {_USE_RELAY}"
        raise ConfigError(f"--port-mapping: the router refuses to forward port {port} ({reason})", remedy=remedy)

    def _unmap(self, port: int) -> None:
        with suppress(Exception):  # the router may have restarted
            self._client.deleteportmapping(port, "TCP")
