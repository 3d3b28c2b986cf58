"""`geo-diloco relay` and `bootstrap`: host the public server through which any run is found. A relay also forwards."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import shlex
import signal
import socket
from collections.abc import Coroutine, Sequence
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Annotated, Any

import typer

from geo_diloco.cli.options import BOOTSTRAP_PORT, option, say
from geo_diloco.common.machine_settings import STATE
from geo_diloco.common.relay_address import RelayAddress
from geo_diloco.errors import ConfigError
from geo_diloco.runtime.discovery.availability import require_dht
from geo_diloco.system import stop_signals

RELAY_RATE = "1gbit"
RELAY_PORT = 31331


def bootstrap(
    host: Annotated[
        str, typer.Option(help="Address to listen on; 0.0.0.0 for all, 127.0.0.1 for this machine only.")
    ] = "127.0.0.1",
    port: Annotated[int, typer.Option(min=0, max=65535, help="TCP port; 0 takes a free one.")] = BOOTSTRAP_PORT,
    announce: Annotated[str, typer.Option(help="HOST or HOST:PORT at which other machines can reach this one.")] = "",
    port_mapping: Annotated[bool | None, option("port_mapping")] = None,
    state_dir: Annotated[
        Path | None,
        typer.Option(help=f"Folder for its key, which is part of its address. [default: {STATE}/bootstrap]"),
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print the addresses as one JSON object.")] = False,
    http_port: Annotated[
        int | None,
        typer.Option(min=0, max=65535, help=f"Also serve health, metrics and records. [with --relay: {RELAY_PORT}]"),
    ] = None,
    join: Annotated[
        list[str] | None,
        typer.Option(
            metavar="ADDRESS",
            envvar="GEO_DILOCO_BOOTSTRAP_JOIN",
            help="URL or multiaddress of another bootstrap to share the directory with. Repeatable.",
        ),
    ] = None,
    relay: Annotated[
        bool, typer.Option("--relay", help="Also be a relay. Prefer the command `relay`, unless you need a flag here.")
    ] = False,
    max_up: Annotated[
        str | None,
        typer.Option(help=f"Limit on relayed traffic, which runs share evenly, or none. [default: {RELAY_RATE}]"),
    ] = None,
) -> None:
    """Host a bootstrap: a relay that lists the servers of any run, but forwards no traffic."""
    from geo_diloco.config import is_loopback, load_peer_config, split_announce, state_root
    from geo_diloco.runtime.discovery.addresses import WILDCARD_HOSTS, DirectoryAddresses, listen_maddrs

    load_peer_config({"host": host, "announce": announce}, environment={})  # validate the addresses as a peer would
    announced_host, announced_port = split_announce(announce)
    if announce and not (announced_port or port):
        raise ConfigError("--port 0: --announce needs a fixed port that others can connect to; set --port")
    http_port = _checked_http_port(port, http_port, max_up, relay=relay)
    if http_port is None or join or (host in WILDCARD_HOSTS and not announce):
        require_dht("a bootstrap", alternative="give --http-port and --announce without --join")
    given = {"bootstraps": ",".join(join or ()), "max_up": max_up or RELAY_RATE}
    settings = load_peer_config(given, environment={}, flag_names={"bootstraps": "--join"})

    from geo_diloco.runtime.bootstrap.relay.secret import load_or_create_secret
    from geo_diloco.runtime.bootstrap.relay.server import RelayServer
    from geo_diloco.runtime.bootstrap.service import HttpOptions, open_bootstrap
    from geo_diloco.runtime.discovery.dht import load_library
    from geo_diloco.runtime.discovery.records import maddr_of

    async def serve() -> None:
        addresses = DirectoryAddresses(
            listen=listen_maddrs(host, port)[0],
            announce=[maddr_of(announced_host, announced_port or port)] if announce else [],
            port_mapping=port_mapping is not False,
        )
        folder = state_dir if state_dir is not None else state_root() / "bootstrap"
        secret = load_or_create_secret(folder) if relay else ""
        relaying = RelayServer(secret, bytes_per_s=settings.max_up) if relay else None
        http = None if http_port is None else HttpOptions(host, http_port, is_loopback(announce or host), relaying)
        async with open_bootstrap(addresses, folder, http=http, on_status=partial(say, err=True)) as (node, urls):
            address = RelayAddress(urls[0].removeprefix("http://"), secret).to_string() if relay else ""
            _print_addresses(node.visible_maddrs, urls, address, as_json=as_json)
            await node.maintain(settings.bootstraps)

    load_library()
    asyncio.run(_until_told(serve()))


def relay(
    host: Annotated[str, typer.Argument(help="This machine's public name or IP address.")],
    port: Annotated[int, typer.Option(min=1, max=65535, help="The relay's TCP port.")] = RELAY_PORT,
    as_json: Annotated[bool, typer.Option("--json", help="Print the addresses as one JSON object.")] = False,
) -> None:
    """Host a relay: the public server at which runs are found, and which forwards to machines behind routers.

    Open its TCP port, and if you can, port 31330 for its DHT. With another --port, the DHT takes any free one. This is
    short for `bootstrap --relay --host 0.0.0.0 --announce HOST`, which has more flags.
    """
    from geo_diloco.config import is_loopback, state_root

    if not re.fullmatch(r"[\w.-]+|\[?[0-9A-Fa-f]*:[0-9A-Fa-f]*:[0-9A-Fa-f:]*\]?", host):
        raise ConfigError(f"{host[:80]!r} is no host name or IP address; give one without a port or a scheme")
    announce = f"[{host.strip('[]')}]" if ":" in host else host
    listen = host.strip("[]") if is_loopback(announce) else "0.0.0.0"
    is_usual = port == RELAY_PORT
    bootstrap(
        host=listen,
        port=BOOTSTRAP_PORT if is_usual else _free_port(other_than=port),
        announce=announce,
        port_mapping=False,
        state_dir=None if is_usual else state_root() / f"bootstrap-{port}",
        as_json=as_json,
        http_port=port,
        relay=True,
    )


def _free_port(*, other_than: int) -> int:
    """Return a port that the system chooses. One that is derived from a relay's port could be another relay's."""
    with socket.create_server(("", 0)) as one, socket.create_server(("", 0)) as other:
        ports: set[int] = {one.getsockname()[1], other.getsockname()[1]}
    return min(ports - {other_than})


def _checked_http_port(port: int, http_port: int | None, max_up: str | None, *, relay: bool) -> int | None:
    if relay and http_port is None:
        http_port = RELAY_PORT
    if port and port == http_port:
        raise ConfigError(f"--http-port {port}: the DHT uses that port (--port); choose another")
    if max_up is not None and not relay:
        raise ConfigError("--max-up: it limits only relayed traffic; add --relay, or leave it out")
    return http_port


def _print_addresses(maddrs: Sequence[str], urls: Sequence[str], relay: str, *, as_json: bool) -> None:
    if as_json:
        fields = {"maddrs": maddrs, "urls": urls, "relay": relay}
        say(json.dumps({name: value for name, value in fields.items() if value}))
        return
    if relay:
        say("the relay is up. On your own machine, create a group with")
        say(f"  geo-diloco group create lab --relay {shlex.quote(relay)}")
        say("or give `start` the same --relay. Keep that address private: its holders can use the relay")
        return
    say("bootstrap is up; start a run with")
    for url in urls:
        say(f"  geo-diloco start run.toml --bootstrap {url}")
    if urls and maddrs:
        say("or, to use only the DHT,")
    for maddr in maddrs:
        say(f"  geo-diloco start run.toml --bootstrap {maddr}")


async def _until_told(serving: Coroutine[Any, Any, None]) -> None:
    """Wait for SIGINT, SIGTERM or SIGHUP. Further signals are ignored during shutdown."""
    task = asyncio.ensure_future(serving)
    told = asyncio.Event()

    def leave(number: int, frame: FrameType | None) -> None:
        loop.call_soon_threadsafe(told.set)

    loop = asyncio.get_running_loop()
    before = {number: signal.signal(number, leave) for number in stop_signals()}
    telling = asyncio.ensure_future(told.wait())
    try:
        await asyncio.wait((task, telling), return_when=asyncio.FIRST_COMPLETED)
        telling.cancel()
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
