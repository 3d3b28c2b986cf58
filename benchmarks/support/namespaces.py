"""Emulate hosts as network namespaces joined by `switch.py`, with rate limits, delay, loss and silent partitions.

The namespaces are unnamed, so they need no cleanup and cannot collide. Each lives while this process holds it or
another runs in it, and the switch exits with this process. Needs root.
"""

from __future__ import annotations

import ctypes
import fcntl
import json
import os
import shutil
import struct
import subprocess
import sys
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Self

_CLONE_NEWNET = 0x40000000
_TUNSETIFF = 0x400454CA
_IFF_TUN, _IFF_NO_PI = 0x0001, 0x1000
DEVICE = "wan0"
_CONGESTION = Path("/proc/sys/net/ipv4/tcp_congestion_control")
_ROOT = Path(__file__).resolve().parents[2]


def why_no_namespaces() -> str:
    """Say why network namespaces are unavailable, or return "" if they work."""
    if not sys.platform.startswith("linux"):
        return "network namespaces are Linux's"
    if os.geteuid() != 0:
        return "network namespaces need root"
    if not Path("/dev/net/tun").exists():
        return "network namespaces need /dev/net/tun here, which is not there"
    if shutil.which("ip") is None:
        return "network namespaces need the `ip` command (iproute2)"
    try:
        Namespaces(1).close()
    except (OSError, subprocess.CalledProcessError) as exc:
        return f"network namespaces can't be made here: {exc}"
    return ""


class NamespaceHosts(ABC):
    """Hosts, numbered from 0, which a subclass joins. Use it from one thread, since a namespace belongs to a thread."""

    def __init__(self) -> None:
        self._hosts: list[int] = []
        """The file descriptor of each host's namespace."""

    def _add_host(self) -> int:
        """Create a host that has only its loopback device, and return its number."""
        with _restored_namespace():
            _check(_LIBC.unshare(_CLONE_NEWNET), "unshare")
            self._hosts.append(_open_own())
            subprocess.run(["ip", "link", "set", "lo", "up"], check=True, capture_output=True)
        return len(self._hosts) - 1

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def close(self) -> None:
        """Release the namespaces. It is safe to call this again."""
        while self._hosts:
            os.close(self._hosts.pop())

    @abstractmethod
    def address(self, host: int) -> str:
        """Return the host's public address."""

    @contextmanager
    def inside(self, host: int) -> Iterator[None]:
        """Run the current thread, and the processes and sockets that it creates, on the host."""
        with _restored_namespace():
            _enter(self._hosts[host])
            yield

    def started(self, host: int, pid: int) -> None:  # noqa: B027
        """Do nothing: a process already belongs to its namespace."""

    def flags(self, host: int) -> tuple[str, ...]:
        """Return the flags that make a peer on the host reachable."""
        return "--host", "0.0.0.0", "--announce", self.address(host)

    def path(self, host: int) -> str:
        """Return the file through which other processes can enter the host's namespace."""
        return f"/proc/{os.getpid()}/fd/{self._hosts[host]}"

    def run(self, host: int, *commands: str) -> None:
        """Run configuration commands on a host."""
        with self.inside(host):
            for command in commands:
                subprocess.run(command.split(), check=True)

    def place_behind(self, host: int, router: int, *, nat: bool) -> str:
        """Move a host into a router's LAN and return the router's address there. Without `nat`, nothing gets out."""
        lan, device, namespace = f"192.168.{host}", f"lan{host}", self.path(host)
        self.run(
            router,
            f"ip link add name {device} up type veth peer name lan netns {namespace}",
            f"ip addr add {lan}.1/24 dev {device}",
            f"iptables -t nat -A POSTROUTING -s {lan}.0/24 -o {DEVICE} -j MASQUERADE"
            if nat
            else f"iptables -A FORWARD -i {device} -j DROP",
        )
        with self.inside(router):
            Path("/proc/sys/net/ipv4/ip_forward").write_text("1", encoding="ascii")
        self.run(host, f"ip addr flush dev {DEVICE}", f"ip addr add {lan}.2/24 dev lan", "ip link set lan up")
        self.run(host, f"ip route add default via {lan}.1")
        return f"{lan}.1"


class Namespaces(NamespaceHosts):
    """Hosts that each have a link of their own to `switch.py`."""

    def __init__(self, num_hosts: int) -> None:
        super().__init__()
        devices: list[int] = []
        try:
            for _ in range(num_hosts):
                host = self._add_host()
                with self.inside(host):
                    devices.append(os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK))
                    fcntl.ioctl(devices[-1], _TUNSETIFF, struct.pack("16sH14x", DEVICE.encode(), _IFF_TUN | _IFF_NO_PI))
                self.run(host, f"ip addr add {self.address(host)}/24 dev {DEVICE}", f"ip link set {DEVICE} up")
            self._switch = subprocess.Popen(
                [sys.executable, "-m", "benchmarks.support.switch", *map(str, devices)],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                pass_fds=devices,
                cwd=_ROOT,
                process_group=0,  # a Ctrl-C is for the tests, which then close it
            )
        except BaseException:
            super().close()
            raise
        finally:
            for device in devices:
                os.close(device)

    def close(self) -> None:
        """Stop the switch and release the namespaces. It is safe to call this again."""
        for pipe in (self._switch.stdin, self._switch.stdout):
            assert pipe is not None
            pipe.close()
        self._switch.wait(10)
        super().close()

    @property
    def switch_pid(self) -> int:
        return self._switch.pid

    @staticmethod
    def address(host: int) -> str:
        return f"10.77.0.{host + 1}"

    def cut(self, one: Collection[int], other: Collection[int]) -> None:
        """Silently drop all packets between two groups of hosts, until `heal`."""
        self._order(do="cut", pairs=[pair for a in one for b in other for pair in ((a, b), (b, a))])

    def heal(self) -> None:
        """Remove all partitions."""
        self._order(do="heal")

    def shape(
        self, host: int, *, delay_ms: float = 0.0, mbit_per_s: float = 0.0, loss: float = 0.0, **more: float
    ) -> None:
        """Set a host's link, in each direction. Both hosts' delays apply to a packet, and a rate of 0 is unlimited.

        `more` are further fields of `switch.Line`.
        """
        self._order(do="line", host=host, delay_s=delay_ms / 1000, bytes_per_s=mbit_per_s * 1e6 / 8, loss=loss, **more)

    def set_congestion(self, host: int, name: str) -> None:
        """Set the default congestion control of the host's new sockets."""
        with self.inside(host):
            _CONGESTION.write_text(name, encoding="ascii")

    def late_s(self) -> float:
        """Return the longest delay of a packet, since the last call, because the switch had no CPU."""
        return float(self._ask(do="late"))

    def traffic(self, host: int) -> tuple[list[int], list[int]]:
        """Return the bytes that a host's limited link has carried and dropped since `shape`, each as [out, in]."""
        carried, dropped = json.loads(self._ask(do="traffic", host=host))
        return carried, dropped

    def _order(self, **order: object) -> None:
        """Send a command to the switch, and wait until it has taken effect."""
        answer = self._ask(**order)
        assert answer == b"done\n", f"the switch is gone, or does not know {order}: {answer!r}"

    def _ask(self, **order: object) -> bytes:
        assert self._switch.stdin is not None and self._switch.stdout is not None
        self._switch.stdin.write(json.dumps(order).encode() + b"\n")
        self._switch.stdin.flush()
        return self._switch.stdout.readline()


_LIBC = ctypes.CDLL(None, use_errno=True)


def enter_namespace(path: str) -> None:
    """Move the current thread for good to the host with this `Namespaces.path`."""
    with open(path, "rb") as file:
        _enter(file.fileno())


@contextmanager
def _restored_namespace() -> Iterator[None]:
    """Return the current thread to its namespace afterwards."""
    before = _open_own()
    try:
        yield
    finally:
        _enter(before)
        os.close(before)


def _open_own() -> int:
    """Open the current thread's network namespace."""
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY)


def _enter(namespace: int) -> None:
    _check(_LIBC.setns(namespace, _CLONE_NEWNET), "setns")


def _check(result: int, what: str) -> None:
    if result != 0:
        error = ctypes.get_errno()
        raise OSError(error, f"{what}: {os.strerror(error)}")
