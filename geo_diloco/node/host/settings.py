"""Derives addresses and bandwidth limits from the peer configuration, and stores them for the next start."""

from __future__ import annotations

import contextlib
import json
import socket
from collections.abc import Sequence
from dataclasses import dataclass

from yarl import URL

from geo_diloco.common.machine_settings import SETTINGS
from geo_diloco.config import PeerConfig, is_loopback, peer_config_from, split_announce
from geo_diloco.errors import ConfigError
from geo_diloco.node.host.rundir import RunDir
from geo_diloco.runtime.discovery.addresses import WILDCARD_HOSTS, DirectoryAddresses, listen_maddrs
from geo_diloco.runtime.discovery.records import maddr_of, tcp_of_maddr
from geo_diloco.runtime.storage.disk import atomic_write
from geo_diloco.runtime.transfer.context import TransferContext, make_transfer_context
from geo_diloco.runtime.wire.urls import host_port, is_address, is_private, pinned, url_from_host


def http_address(config: PeerConfig, bound_port: int) -> str:
    """Return the address that this peer publishes. Raises ConfigError if it can't be known."""
    if config.announce.startswith("https://"):
        with contextlib.suppress(ValueError):
            if is_address(origin := str(URL(config.announce))):  # normalized as in the credentials that name it
                return origin
        raise ConfigError(f"--announce {config.announce}: not a valid host name; use https://HOST[:PORT]")
    if config.announce:
        host, port = split_announce(config.announce)
        return host_port(host, port or bound_port)
    if config.host in WILDCARD_HOSTS:
        raise ConfigError(f"host = {config.host}: listening everywhere needs --announce HOST, this machine's address")
    return host_port(config.host, bound_port)


def address_warning(config: PeerConfig, address: str) -> str:
    """Explain why others may not reach this peer at its published address; empty if nothing suggests that."""
    if is_loopback(config.host) and not is_loopback(address) and not address.startswith("https://"):
        return (
            f"--announce {config.announce}, but this process listens on {config.host} only: others can't reach it "
            "there without port forwarding; use --host 0.0.0.0 to listen on all interfaces"
        )
    if is_private(address):
        return (
            f"{address} is a private address, which only machines in the same network or VPN can reach; for others, "
            "forward the port on the router and --announce its public address"
        )
    return ""


def directory_addresses(config: PeerConfig) -> DirectoryAddresses:
    """Return the DHT's listening and announced addresses. A free port is chosen now if it must be announced."""
    listen, port = listen_maddrs(config.dht_host, config.dht_port)
    announce: tuple[str, ...] = ()
    if config.announce and config.dht_host in WILDCARD_HOSTS:
        announce = (maddr_of(split_announce(config.announce)[0], port),)
    return DirectoryAddresses(listen=listen, announce=announce, port_mapping=config.port_mapping)


STORED_SETTINGS = [name for name, setting in SETTINGS.items() if setting.stored]
"""The settings that a founder or standby keeps across restarts.

A run that is resumed by its folder alone then has the same addresses, limits and retention settings.
"""


def with_stored_settings(run_dir: RunDir, config: PeerConfig) -> PeerConfig:
    """Fill unset settings from the previous start, and store the result. Raises ConfigError if the file is invalid."""
    stored: dict[str, object] = {}
    with contextlib.suppress(OSError):
        try:
            stored = dict(json.loads(run_dir.addresses.read_bytes()))
        except (ValueError, TypeError) as exc:
            raise ConfigError(f"{run_dir.addresses} is damaged: {exc}; remove it and give the addresses again") from exc
    given = {key: getattr(config, key) for key in STORED_SETTINGS if key in config.model_fields_set}
    merged = {key: value for key, value in (stored | given).items() if key in STORED_SETTINGS}
    atomic_write(run_dir.addresses, json.dumps(merged, indent=1).encode())
    settings = {key: getattr(config, key) for key in config.model_fields_set} | merged
    return peer_config_from(settings)


@dataclass(frozen=True, kw_only=True)
class Ports:
    """Where an earlier process of this run directory listened; 0 if that is not known."""

    http: int = 0
    dht: int = 0
    host: str = ""
    """The address that the HTTP server was bound to."""
    peer: str = ""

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


def transfer_context_for(config: PeerConfig, run_dir: RunDir) -> TransferContext:
    """Build the transfer context with the configured limits. Call on the event loop."""
    return make_transfer_context(
        max_up=config.max_up,
        max_down=config.max_down,
        quota=config.quota,
        quota_path=run_dir.quota,
        congestion=config.congestion,
    )
