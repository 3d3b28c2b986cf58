"""Derives addresses and bandwidth limits from the peer configuration, and stores them for the next start."""

from __future__ import annotations

import contextlib
import json
import socket
from collections.abc import Sequence
from dataclasses import dataclass

from yarl import URL

from geo_diloco.common.machine_settings import NO_HOST, SETTINGS
from geo_diloco.common.observability import EventLog
from geo_diloco.common.relay_address import RelayAddress, parse_relays
from geo_diloco.config import PeerConfig, is_loopback, peer_config_from, split_announce
from geo_diloco.errors import ConfigError
from geo_diloco.node.folder.rundir import RunDir, quota_path
from geo_diloco.runtime.discovery.addresses import WILDCARD_HOSTS, DirectoryAddresses, listen_maddrs
from geo_diloco.runtime.discovery.availability import has_dht
from geo_diloco.runtime.discovery.records import maddr_of, tcp_of_maddr
from geo_diloco.runtime.storage.disk import atomic_write
from geo_diloco.runtime.transfer.context import TransferContext, make_transfer_context
from geo_diloco.runtime.wire.urls import host_port, is_address, is_private, pinned, route_of, url_from_host
from geo_diloco.system.local_socket import socket_host, socket_name


def relays_of(config: PeerConfig) -> tuple[RelayAddress, ...]:
    return parse_relays(config.relay)


def bootstraps_of(config: PeerConfig) -> tuple[str, ...]:
    """Return the configured bootstraps. The relays' hosts are among them."""
    return tuple(dict.fromkeys((*(each.bootstrap_url for each in relays_of(config)), *config.bootstraps)))


def listen_host(config: PeerConfig, peer: str = "") -> str:
    """Return the address to listen on. By default, a relayed peer lets its local network connect directly."""
    if config.host == NO_HOST:
        return socket_host(route_of(peer))
    has_remote_relay = any(not is_loopback(each.endpoint) for each in relays_of(config))
    is_open_to_neighbours = has_remote_relay and "host" not in config.model_fields_set
    return "0.0.0.0" if is_open_to_neighbours else config.host


def http_address(config: PeerConfig, bound_port: int, peer: str = "") -> str:
    """Return the address that this peer publishes. Raises ConfigError if it can't be known."""
    if relays := relays_of(config):
        return f"{relays[0].endpoint}/{route_of(peer)}"
    if config.host == NO_HOST and config.announce:
        raise ConfigError("--announce needs a port, and this peer has --host none; add --host 0.0.0.0")
    if config.host == NO_HOST:
        return host_port(listen_host(config, peer), bound_port)
    if config.announce.startswith("https://"):
        with contextlib.suppress(ValueError):
            if is_address(origin := str(URL(config.announce))):  # normalized as in the credentials that name it
                return origin
        raise ConfigError(f"--announce {config.announce}: not a valid host name; use https://HOST[:PORT]")
    if config.announce:
        host, port = split_announce(config.announce)
        return host_port(host, port or bound_port)
    if config.host in WILDCARD_HOSTS:
        raise ConfigError(
            f"host = {config.host}: listening everywhere needs --announce HOST, this machine's address, or --relay"
        )
    return host_port(config.host, bound_port)


def address_warning(config: PeerConfig, address: str) -> str:
    """Explain why others may not reach this peer at its published address; empty if nothing suggests that."""
    if config.relay:
        return ""
    is_tunnelled = "host" in config.model_fields_set or address.startswith("https://")
    if is_loopback(config.host) and not is_loopback(address) and not is_tunnelled:
        return (
            f"--announce {config.announce}, but this process listens on {config.host} only: use --host 0.0.0.0 to "
            "listen on all interfaces, or --host 127.0.0.1 if a tunnel leads here"
        )
    if is_private(address):
        return (
            f"{address} is a private address, which only machines in the same network or VPN can reach; for others, "
            "use --relay, or forward the port on the router and --announce its public address"
        )
    return ""


def is_port_mapped(config: PeerConfig, bound_port: int) -> bool:
    """Whether others reach the HTTP server at another port than it listens on, as in a rented container."""
    return split_announce(config.announce)[1] not in (0, bound_port) and not config.announce.startswith("https://")


def dht_warning(config: PeerConfig, bound_port: int) -> str:
    """Warn if the DHT probably announces a port that is not mapped; otherwise return an empty string."""
    is_announced = config.dht_host in WILDCARD_HOSTS and config.dht_port and not config.dht_announce
    if not (is_announced and is_port_mapped(config, bound_port)):
        return ""
    return (
        f"--announce has another port than --port, but the DHT announces its own port {config.dht_port}; "
        "if others reach that one at another port too, give it with --dht-announce PORT"
    )


def uses_dht(config: PeerConfig) -> bool:
    return config.dht_host != NO_HOST and has_dht()


def is_dht_hidden(config: PeerConfig) -> bool:
    """Whether a peer that others can reach keeps its DHT node to its own machine, as in a group."""
    return is_loopback(config.dht_host) and not config.dht_announce and not is_loopback(config.announce or config.host)


def portless_dht(config: PeerConfig, *, has_relay: bool) -> dict[str, str]:
    """Return the settings of a group's DHT node, which opens no port. Without a relay, there is no DHT to join."""
    return {"dht_host": "127.0.0.1" if has_relay and config.dht_host != NO_HOST else NO_HOST}


def directory_addresses(config: PeerConfig) -> DirectoryAddresses:
    """Return the DHT's listening and announced addresses. A free port is chosen now if it must be announced."""
    listen, port = listen_maddrs(config.dht_host, config.dht_port)
    announce: tuple[str, ...] = ()
    host = split_announce(config.announce)[0]
    if config.dht_announce and config.relay:
        raise ConfigError(f"--dht-announce {config.dht_announce}: a peer behind a relay has no DHT port; leave it out")
    if config.dht_announce:
        outside_host, _, outside_port = config.dht_announce.rpartition(":")
        if not (config.dht_port and (outside_host or host)):
            raise ConfigError(f"--dht-announce {config.dht_announce}: it needs a fixed --dht-port, and --announce")
        announce = (maddr_of(outside_host.strip("[]") or host, int(outside_port)),)
    elif host and config.dht_host in WILDCARD_HOSTS:
        announce = (maddr_of(host, port),)
    return DirectoryAddresses(listen=listen, announce=announce, port_mapping=config.port_mapping)


STORED_SETTINGS = [name for name, setting in SETTINGS.items() if setting.stored]
"""The settings that a founder or standby keeps across restarts.

A run that is resumed by its folder alone then has the same addresses, limits and retention settings.
"""


def with_stored_settings(run_dir: RunDir, config: PeerConfig) -> PeerConfig:
    """Fill unset settings from the previous start, and store the result. Raises ConfigError if the file is invalid."""
    stored = _stored_settings(run_dir)
    given = {key: getattr(config, key) for key in STORED_SETTINGS if key in config.model_fields_set}
    replaced = ("announce", "dht_announce") if config.relay else ("relay",) if config.announce else ()
    merged = {key: value for key, value in stored.items() if key in STORED_SETTINGS and key not in replaced} | given
    atomic_write(run_dir.addresses, json.dumps(merged, indent=1).encode(), mode=0o600 if merged.get("relay") else 0o644)
    settings = {key: getattr(config, key) for key in config.model_fields_set} | merged
    return peer_config_from(settings)


def stored_max_disk(run_dir: RunDir) -> int:
    """Return the limit that the folder's peer remembers, or 0."""
    return peer_config_from({"max_disk": _stored_settings(run_dir).get("max_disk", 0)}).max_disk


def _stored_settings(run_dir: RunDir) -> dict[str, object]:
    try:
        return dict(json.loads(run_dir.addresses.read_bytes()))
    except OSError:
        return {}
    except (ValueError, TypeError) as exc:
        raise ConfigError(f"{run_dir.addresses} is damaged: {exc}; remove it and give the addresses again") from exc


@dataclass(frozen=True, kw_only=True)
class Ports:
    """Where an earlier process of this run directory listened; 0 if that is not known."""

    http: int = 0
    dht: int = 0
    host: str = ""
    """The address that the HTTP server was bound to."""
    peer: str = ""

    @property
    def tcp(self) -> int:
        """The port to listen on again, or 0."""
        return 0 if socket_name(self.host) else self.http

    @property
    def url(self) -> str:
        """The peer's URL for clients on the same machine, or an empty string if it is unknown."""
        host = "127.0.0.1" if self.host in WILDCARD_HOSTS else self.host
        return pinned(url_from_host(host, self.http), self.peer) if self.http else ""


def read_ports(run_dir: RunDir) -> Ports:
    try:
        given = json.loads(run_dir.ports.read_bytes())
        ports = Ports(
            http=int(given["http"]),
            dht=int(given["dht"]),
            host=str(given.get("host", "")),
            peer=str(given.get("peer", "")),
        )
        return ports if 0 <= ports.http < 65536 and 0 <= ports.dht < 65536 else Ports()
    except (OSError, ValueError, KeyError, TypeError, OverflowError, RecursionError):
        return Ports()


def write_ports(run_dir: RunDir, *, http: int, host: str, maddrs: Sequence[str], peer: str) -> None:
    ports = [place[1] for maddr in maddrs if (place := tcp_of_maddr(maddr)) is not None]
    fields = {"http": http, "host": host, "dht": ports[0] if ports else 0, "peer": peer}
    atomic_write(run_dir.ports, json.dumps(fields).encode())


def free_port(host: str) -> int:
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
        probe.bind((host, 0))
        port: int = probe.getsockname()[1]
    return port


def limits_text(config: PeerConfig) -> str:
    """Describe the configured bandwidth limits; empty if there are none."""
    rates = (("up", config.max_up), ("down", config.max_down))
    return " and ".join(f"at most {8 * rate / 1e6:g} Mbit/s {way}" for way, rate in rates if rate)


def transfer_context_for(config: PeerConfig, run_dir: RunDir, log: EventLog) -> TransferContext:
    """Build the transfer context with the configured limits. Call on the event loop."""
    has_failed = False

    def note_public_location(problem: str) -> None:
        nonlocal has_failed
        if problem and not has_failed:
            log.note("published", f"downloading from the run's servers, because its public location fails: {problem}")
        elif has_failed and not problem:
            log.note("published", "downloading from the run's public location again")
        has_failed = bool(problem)

    transfers = make_transfer_context(
        max_up=config.max_up,
        max_down=config.max_down,
        quota=config.quota,
        quota_path=quota_path(run_dir),
        congestion=config.congestion,
        allow_private_urls=config.allow_private_urls,
    )
    transfers.published.on_change = note_public_location
    return transfers
