"""Emulate sites on the internet, with packet delay, jitter, loss, rate limits, NAT and silent partitions.

The hosts of a site share its link, and reach each other without delay. A packet takes this way to the other sites:

    host - bridge lanN - tap aN - vde_switch - wirefilter (delay) - tap bN - bridge core (loss)

Packets are lost behind the taps, where they have their real size. On a veth, one drop could take 64 KiB.
Needs root, iproute2, iptables, nftables, vde-switch and vde-wirefilter, but no netem.
"""

from __future__ import annotations

import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Collection
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from benchmarks.support.namespaces import DEVICE, NamespaceHosts, why_no_namespaces

_PROGRAMS = ("vde_switch", "wirefilter", "nft", "iptables", "tc")
_SUBNET = "10.88.0.0/16"
_START_S = 60.0
_LOSS_STEPS = 100_000
_RULES = """table bridge wan {{
    set cut {{ type ipv4_addr . ipv4_addr; }}
    chain forward {{
        type filter hook forward priority 0;
        ether type arp accept
        ip saddr . ip daddr @cut drop
        {loss}
    }}
}}
"""


def why_no_internet() -> str:
    """Say why `Internet` is unavailable, or return "" if it works."""
    if missing := [name for name in _PROGRAMS if shutil.which(name) is None]:
        return f"the emulated internet needs {', '.join(missing)}, which .ci/tools installs"
    return why_no_namespaces()


@dataclass(frozen=True, kw_only=True)
class Site:
    """Hosts that share a link to the internet."""

    hosts: int = 1
    nat: bool = False
    """Whether each host is behind a router of its own."""
    up_mbit_per_s: float = 20.0
    down_mbit_per_s: float = 100.0


DATA_CENTRE = Site(up_mbit_per_s=1000.0, down_mbit_per_s=1000.0)


class Internet(NamespaceHosts):
    """Hosts are numbered through the sites in their order. Each site has a /24 of its own."""

    def __init__(self, *sites: Site, round_trip_ms: float = 150.0, jitter_ms: float = 4.0, loss: float = 0.005) -> None:
        """`loss` is the share of the packets between two sites that is dropped, in each direction."""
        super().__init__()
        self._wires = ExitStack()
        self._addresses: dict[int, str] = {}
        self._routers: dict[int, int] = {}
        try:
            self.sites = [[self._add_host() for _ in range(site.hosts)] for site in sites]
            """The hosts of each site."""
            self._core = self._add_host()
            self._folder = Path(self._wires.enter_context(tempfile.TemporaryDirectory()))
            self.run(self._core, "ip link add name core up type bridge")
            drop = f'iifname "b*" numgen random mod {_LOSS_STEPS} offset 1 <= {round(loss * _LOSS_STEPS)} drop'
            self._nft(_RULES.format(loss=drop if loss else ""))
            for number, site in enumerate(sites):
                self._add_link(number, site, f"{round_trip_ms / 4}+{jitter_ms}")  # a round trip passes two links twice
                for host in self.sites[number]:
                    self._plug_in(host, number)
                    if site.nat:
                        self._plug_in(router := self._add_host(), number)
                        self.place_behind(host, router, nat=True)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Stop the links and release the namespaces. It is safe to call this again."""
        self._wires.close()
        super().close()

    def address(self, host: int) -> str:
        """Return the host's public address. Behind a router, that is the router's."""
        return self._addresses[self._routers.get(host, host)]

    def place_behind(self, host: int, router: int, *, nat: bool) -> str:
        self._routers[host] = router
        return super().place_behind(host, router, nat=nat)

    def cut(self, one: Collection[int], other: Collection[int], *, one_way: bool = False) -> None:
        """Silently drop the packets between two groups of hosts until `heal`. With `one_way`, only those from `one`."""
        pairs = {(self.address(a), self.address(b)) for a in one for b in other}
        if not one_way:
            pairs |= {(b, a) for a, b in pairs}
        self._nft("".join(f"add element bridge wan cut {{ {a} . {b} }}\n" for a, b in pairs))

    def heal(self) -> None:
        """Remove all partitions."""
        self._nft("flush set bridge wan cut\n")

    def lock_congestion(self, host: int, name: str) -> None:
        """Make the host's new connections use this congestion control, whichever their programs request."""
        router = f"via 192.168.{host}.1" if host in self._routers else f"dev {DEVICE}"
        self.run(host, f"ip route replace {_SUBNET} {router} congctl lock {name}")

    def _add_link(self, number: int, site: Site, delay_ms: str) -> None:
        for tap, bridge, mbit_per_s in (("a", f"lan{number}", site.up_mbit_per_s), ("b", "core", site.down_mbit_per_s)):
            if bridge != "core":
                self.run(self._core, f"ip link add name {bridge} up type bridge")
            self.run(
                self._core,
                f"ip tuntap add {tap}{number} mode tap",
                f"ip link set {tap}{number} master {bridge} up",
                f"tc qdisc replace dev {tap}{number} root tbf rate {mbit_per_s}mbit burst 16k latency 100ms",
            )
        hub = self._folder / str(number)
        self._start(("vde_switch", "--hub", "--tap", f"a{number}", "--sock", str(hub)), (hub / "ctl").exists)
        self._start(
            ("wirefilter", "-v", f"{hub}:tap://b{number}", "-d", delay_ms),
            lambda: self._is_forwarding(f"a{number}") and self._is_forwarding(f"b{number}"),
        )

    def _start(self, command: tuple[str, ...], is_ready: Callable[[], bool]) -> None:
        """Start a program of a link. It ends with its standard input, and so with this process."""
        with self.inside(self._core):
            process = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,  # the scheduler then lets it run even on a busy machine
            )
        self._wires.enter_context(process)
        self._wires.callback(process.kill)
        deadline = time.monotonic() + _START_S
        while not is_ready():
            if process.poll() is not None or time.monotonic() > deadline:
                raise OSError(f"{' '.join(command)} did not start")
            time.sleep(0.01)

    def _is_forwarding(self, tap: str) -> bool:
        with self.inside(self._core):
            return b"state forwarding" in subprocess.check_output(["ip", "-details", "link", "show", tap])

    def _plug_in(self, host: int, site: int) -> None:
        self._addresses[host] = f"10.88.{site + 1}.{host + 1}"
        self.run(
            self._core,
            f"ip link add name host{host} type veth peer name {DEVICE} netns {self.path(host)}",
            f"ip link set host{host} master lan{site} up",
        )
        self.run(host, f"ip addr add {self._addresses[host]}/16 dev {DEVICE}", f"ip link set {DEVICE} up")

    def _nft(self, script: str) -> None:
        with self.inside(self._core):
            subprocess.run(["nft", "-f", "-"], input=script, text=True, check=True)
