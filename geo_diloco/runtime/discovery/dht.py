"""Implement the peer directory on hivemind's DHT.

`DHTNode` runs in our event loop, because `hivemind.DHT` forks, blocks without a timeout and hangs if its process dies.
hivemind imports torch and takes seconds to load, so only its DHT modules are imported, on first use and in a thread.
The import's global changes (torch's sharing strategy, a log level's name) are undone for the training script.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import importlib
import importlib.util
import logging
import multiprocessing
import os
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any, Self

from geo_diloco.errors import DirectoryError
from geo_diloco.runtime.discovery import records
from geo_diloco.runtime.discovery.addresses import DirectoryAddresses
from geo_diloco.runtime.discovery.availability import has_dht
from geo_diloco.runtime.discovery.directory import DirectoryRules, Greeting, LookupResult, OnStatus, SelfDialError
from geo_diloco.runtime.discovery.p2pd import Daemon, DaemonOptions, StateFolder, unwritable_folder_error
from geo_diloco.runtime.discovery.records import PeerRecord, maddr_of, rank_candidates
from geo_diloco.runtime.wire.identity import Identity, verify
from geo_diloco.runtime.wire.urls import is_bootstrap_url

__all__ = ["Directory", "PeerRecord", "maddr_of", "rank_candidates"]

WAIT_S = 8.0
"""Timeout of one request to one DHT peer. With hivemind's default of 3 s, most joins fail on a long, lossy link."""
SHUTDOWN_S = 0.3
"""Timeout for hivemind to shut down before p2pd is stopped."""
DAEMON_CONNECTIONS_MAX = 64
VERIFIED_MAX = 1024
"""Size of the cache of signature checks. Every replica returns the same records at every lookup."""


class Directory(DirectoryRules):
    """One peer's connection to the DHT. Create it with `start`."""

    @classmethod
    async def start(
        cls,
        *,
        initial_peers: Sequence[str],
        addresses: DirectoryAddresses,
        identity_path: Path | None = None,
        identity: Identity | None = None,
        client_mode: bool = False,
        state_dir: Path,
        on_status: OnStatus | None = None,
    ) -> Self:
        """Start a DHT node and begin joining in the background. Call `wait_joined` to wait for the join.

        `initial_peers` are multiaddrs ending in /p2p/IDENTITY, which are retried until one answers. Without any, this
        is the first node of a new DHT. `identity` signs the published records. `identity_path` stores the libp2p key
        and is created if missing. `state_dir` must not be shared. Raises DirectoryError if p2pd can't be started or an
        address is malformed.
        """
        home = await asyncio.to_thread(_import_hivemind)
        maddrs = [each for each in initial_peers if not is_bootstrap_url(each)]  # `FallbackDirectory` resolves URLs
        _check_maddrs(initial_peers=maddrs, listen=addresses.listen, announce=addresses.announce)
        if identity_path is not None:
            try:
                await asyncio.to_thread(_prepare_identity, identity_path)
            except OSError as error:
                raise unwritable_folder_error(identity_path.parent, error) from error
        options = DaemonOptions(
            binary=home / "hivemind_cli" / "p2pd",
            listen=tuple(addresses.listen),
            announce=tuple(addresses.announce),
            identity_path=identity_path,
            client_mode=client_mode,
            port_mapping=addresses.port_mapping,
        )
        self = cls(
            cls._make_overlay(options, StateFolder(state_dir), identity),
            bootstraps=initial_peers,
            peer=identity.peer_id if identity is not None else None,
            as_client=client_mode,
            on_status=on_status or (lambda _: None),
        )
        try:
            await self.begin()
        except BaseException:
            await self.close()
            raise
        return self

    @staticmethod
    def _make_overlay(options: DaemonOptions, state: StateFolder, identity: Identity | None) -> HivemindOverlay:
        return HivemindOverlay(options, state, identity)


class HivemindOverlay:
    """Runs hivemind's DHTNode on a p2pd process that this object starts and stops."""

    def __init__(self, options: DaemonOptions, state: StateFolder, identity: Identity | None) -> None:
        self._options = options
        self._listen = options.listen
        """The listen addresses for p2pd's next start, with the ports that the first start was assigned."""
        self._state = state
        self._validator = _validator(identity)
        self._daemon: Daemon | None = None
        self._p2p: Any = None
        self._node: Any = None
        self._is_client = options.client_mode
        self._visible: list[str] = []

    @property
    def is_alive(self) -> bool:
        return self._node is not None and self._daemon is not None and self._daemon.is_alive

    @property
    def num_contacts(self) -> int:
        return len(self._node.protocol.routing_table.uid_to_peer_id) if self._node is not None else 0

    @property
    def visible_maddrs(self) -> list[str]:
        return list(self._visible)

    def last_output(self) -> str:
        return self._daemon.last_output() if self._daemon is not None else ""

    async def wait_ended(self) -> None:
        if self._daemon is not None:
            await self._daemon.wait_ended()

    def time(self) -> float:
        from hivemind.utils import timed_storage

        return float(timed_storage.get_dht_time())

    def shift_time(self, seconds: float) -> None:
        """Shift hivemind's clock for the whole process."""
        from hivemind.utils import timed_storage

        clock = timed_storage.get_dht_time
        _set_clock(lambda: float(clock()) + seconds)

    async def open(self, *, as_client: bool) -> None:
        from hivemind.p2p import P2P
        from hivemind.utils.multiaddr import Multiaddr

        await self._shut_down()
        await asyncio.to_thread(self._state.sweep)
        self._is_client = as_client
        self._daemon = await self._start_daemon()
        _daemon_connections()[self._daemon.socket] = []
        async with _translate_errors():
            self._p2p = await P2P.replicate(Multiaddr(self._daemon.socket))
            visible = [str(maddr) for maddr in await self._p2p.get_visible_maddrs()]
            self._visible = sorted(visible, key=lambda maddr: maddr.startswith(("/ip4/127.", "/ip6/::1/")))
            self._listen = tuple(_with_assigned_port(self._visible, maddr) for maddr in self._listen)
            self._node = await self._create_node()

    async def _start_daemon(self) -> Daemon:
        """Start p2pd on its previous ports, which other peers know. If they are taken, use the configured addresses."""
        previous = dataclasses.replace(self._options, listen=self._listen)
        try:
            return await Daemon.start(previous, self._state)
        except DirectoryError:
            if previous == self._options:
                raise
        self._listen = self._options.listen
        return await Daemon.start(self._options, self._state)

    async def become_client(self) -> None:
        self._is_client = True
        async with _translate_errors():
            await self._node.shutdown()
            self._node = await self._create_node()

    async def greet(self, maddr: str) -> Greeting:
        from hivemind.dht.routing import DHTID
        from hivemind.p2p import PeerID
        from hivemind.proto import dht_pb2
        from hivemind.utils.multiaddr import Multiaddr

        await _probe(maddr)
        if self._node is None:
            raise DirectoryError("p2pd is restarting")
        protocol, blacklist = self._node.protocol, self._node.blacklist
        async with _translate_errors():
            address, peer = Multiaddr(maddr), Multiaddr(maddr)["p2p"]
            peer_id = PeerID.from_base58(peer)
            if peer_id == self._p2p.peer_id:
                raise SelfDialError("is this peer itself")
            await self._p2p._client.connect(peer_id, [address.decapsulate(Multiaddr(f"/p2p/{peer}"))])
            sent_at = self.time()
            request = dht_pb2.PingRequest(peer=protocol.node_info, validate=True)
            response = await protocol.get_stub(peer_id).rpc_ping(request, timeout=WAIT_S)
            clock_s = response.dht_time - (sent_at + self.time()) / 2
            if not response.peer.node_id:
                raise DirectoryError("is a client of the directory, not a bootstrap")
            await protocol.update_routing_table(DHTID.from_bytes(response.peer.node_id), peer_id, responded=True)
            blacklist.register_success(peer_id)  # or lookups would skip it for about as long as it was down
        return Greeting(can_reach_us=response.available, clock_s=clock_s)

    async def settle(self) -> None:
        async with _translate_errors():
            await self._node.find_nearest_nodes([self._node.node_id])

    async def store(self, key: str, body: bytes, expiration: float, *, subkey: str) -> bool:
        async with _translate_errors():
            return bool(await self._node.store(key, body, expiration, subkey=subkey))

    async def get(self, key: str) -> list[LookupResult]:
        async with _translate_errors():
            found = await self._node.get(key, latest=True)
        if found is None or not isinstance(found.value, dict):
            return []
        return [
            LookupResult(subkey=subkey, body=item.value, expiration=item.expiration_time)
            for subkey, item in found.value.items()
        ]

    async def close(self) -> None:
        try:
            await self._shut_down()
        finally:
            self._state.release()

    async def _create_node(self) -> Any:
        from hivemind.dht import DHTNode

        return await DHTNode.create(
            p2p=self._p2p,
            client_mode=self._is_client,
            wait_timeout=WAIT_S,
            record_validator=self._validator,
            cache_locally=False,
            cache_refresh_before_expiry=0,
        )

    async def _shut_down(self) -> None:
        node, p2p, daemon = self._node, self._p2p, self._daemon
        self._node = self._p2p = self._daemon = None
        try:
            with contextlib.suppress(TimeoutError, DirectoryError):
                async with asyncio.timeout(SHUTDOWN_S), _translate_errors():
                    if node is not None and daemon is not None and daemon.is_alive:
                        await node.shutdown()
                    if p2p is not None:
                        await p2p.shutdown()
        finally:
            if daemon is not None:
                for writer in _daemon_connections().pop(daemon.socket, ()):
                    writer.close()
                await daemon.close()


@functools.cache
def _daemon_connections() -> dict[str, list[asyncio.StreamWriter]]:
    """Patch hivemind to record its connections to p2pd, and return them by control socket.

    hivemind leaves a connection open whenever a call is cancelled, so this package must close them.
    """
    from hivemind.p2p.p2p_daemon_bindings.control import DaemonConnector

    tracked: dict[str, list[asyncio.StreamWriter]] = {}
    connect = DaemonConnector.open_connection

    async def open_connection(self: Any) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await connect(self)
        writers = tracked.get(str(self.control_maddr), [])
        writers[:] = [*(each for each in writers if not each.is_closing()), writer]
        if len(writers) > DAEMON_CONNECTIONS_MAX:
            writers.pop(1).close()  # the first is the persistent one
        return reader, writer

    DaemonConnector.open_connection = open_connection
    return tracked


def _with_assigned_port(visible: Sequence[str], listen: str) -> str:
    """Replace port 0 in `listen` with the port that the system assigned."""
    ports = [target[1] for maddr in visible if (target := records.tcp_of_maddr(maddr)) is not None]
    return f"{listen.removesuffix('0')}{ports[0]}" if listen.endswith("/tcp/0") and ports else listen


def load_library() -> None:
    """Import the modules that `Directory.start` needs, if hivemind is installed.

    This takes seconds on a busy machine. Calling it from the main thread keeps the import interruptible; otherwise it
    runs in a pool thread, which the process must wait for.
    """
    if has_dht():
        _import_hivemind()


def _import_hivemind() -> Path:
    """Import hivemind's DHT modules and return the package's folder."""
    import torch.multiprocessing as sharing

    strategy = sharing.get_sharing_strategy()  # type: ignore[no-untyped-call]
    hivemind = import_package_lazily("hivemind")
    with _untracked_locks():
        importlib.import_module("hivemind.utils")
    importlib.import_module("hivemind.dht")
    timed_storage = importlib.import_module("hivemind.utils.timed_storage")
    if timed_storage.get_dht_time is time.time:
        _set_clock(_steady_clock())
    sharing.set_sharing_strategy(strategy)  # type: ignore[no-untyped-call]
    logging.addLevelName(logging.WARNING, "WARNING")
    if "HIVEMIND_LOGLEVEL" not in os.environ:
        logging.getLogger("hivemind").setLevel(logging.CRITICAL)
    return Path(str(hivemind.__file__)).parent


@contextlib.contextmanager
def _untracked_locks() -> Iterator[None]:
    """Give hivemind locks for forked processes, which is how it starts its own.

    The default kind would fix the script's start method, and start a process that warns after a sudden exit.
    """
    if sys.platform == "win32":
        raise NotImplementedError
    default = multiprocessing.Lock
    multiprocessing.Lock = multiprocessing.get_context("fork").Lock
    try:
        yield
    finally:
        multiprocessing.Lock = default


def _steady_clock() -> Callable[[], float]:
    """Return a clock that starts at the current wall time and ignores later changes to the system clock.

    After a jump of ten minutes, other nodes would reject this machine's new records and keep its old ones.
    """
    if sys.platform == "win32":
        raise NotImplementedError
    clock = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
    began = time.time() - time.clock_gettime(clock)
    return lambda: began + time.clock_gettime(clock)


def _set_clock(clock: Callable[[], float]) -> None:
    """Replace `get_dht_time` in every hivemind module that has imported it."""
    for name in ("utils.timed_storage", "utils", "dht.routing", "dht.node", "dht.protocol"):
        module: Any = importlib.import_module(f"hivemind.{name}")
        module.get_dht_time = clock


class _LazyPackage(ModuleType):
    """A package whose `__init__` runs on the first access to a name that it defines.

    `importlib.util.LazyLoader` does not help here, because it runs `__init__` as soon as a submodule is imported.
    """

    def __getattr__(self, name: str) -> Any:
        is_being_imported = f"{self.__name__}.{name}" in sys.modules
        if is_being_imported or (name.startswith("__") and name not in ("__all__", "__version__")):
            raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")
        self.__class__ = ModuleType  # type: ignore[assignment]
        assert self.__spec__ is not None and self.__spec__.loader is not None
        self.__spec__.loader.exec_module(self)
        return getattr(self, name)


def import_package_lazily(name: str) -> ModuleType:
    """Import a package without running its `__init__` yet. Other users of the package still get all its names."""
    if name not in sys.modules:
        spec = importlib.util.find_spec(name)
        assert spec is not None
        package = importlib.util.module_from_spec(spec)
        package.__class__ = _LazyPackage
        sys.modules[name] = package
    return sys.modules[name]


def _validator(identity: Identity | None) -> Any:
    """Build the record validator that every node passes to hivemind. Without `identity` it does not sign."""
    from hivemind.dht.validation import DHTRecord, RecordValidatorBase

    cached = functools.lru_cache(VERIFIED_MAX)(verify)

    class SignedByItsPeer(RecordValidatorBase):  # type: ignore[misc]
        def validate(self, record: DHTRecord) -> bool:
            return not records.refusal(record.key, record.subkey, record.value, record.expiration_time, verify=cached)

        def sign_value(self, record: DHTRecord) -> bytes:
            if identity is None:
                return bytes(record.value)
            return records.sign_value(
                record.key, record.subkey, record.value, record.expiration_time, sign=identity.sign
            )

        def strip_value(self, record: DHTRecord) -> bytes:
            return records.strip_value(record.value)

    return SignedByItsPeer()


def _malformed_errors() -> tuple[type[Exception], ...]:
    """Return the exceptions that hivemind raises for a malformed response."""
    protobuf = importlib.import_module("google.protobuf.message")
    return protobuf.Error, AssertionError, LookupError, TypeError, ValueError


@contextlib.asynccontextmanager
async def _translate_errors() -> AsyncIterator[None]:
    """Convert errors from hivemind and p2pd to DirectoryError. TimeoutError passes through."""
    from hivemind.p2p import P2PDaemonError, P2PHandlerError

    try:
        yield
    except TimeoutError:
        raise
    except (P2PDaemonError, P2PHandlerError, *_malformed_errors(), OSError, EOFError, RuntimeError) as error:
        raise DirectoryError(" ".join(str(error).split())[:300] or type(error).__name__) from error


def _prepare_identity(path: Path) -> None:
    """Create a libp2p private key, readable only by its owner, unless one exists.

    Raises DirectoryError for a damaged key, because p2pd's own error would not name the file.
    """
    from hivemind.p2p import PeerID
    from hivemind.proto import crypto_pb2
    from hivemind.utils.crypto import RSAPrivateKey

    if path.exists():
        try:
            PeerID.from_identity(path.read_bytes() if path.is_file() else b"")
        except _malformed_errors() as error:
            hint = "restore it, or remove it, which changes this machine's /p2p/ address and the invites that name it"
            raise DirectoryError(f"{path} is not a valid libp2p key; {hint}") from error
        return
    key = crypto_pb2.PrivateKey(key_type=crypto_pb2.KeyType.RSA, data=RSAPrivateKey().to_bytes())
    path.parent.mkdir(parents=True, exist_ok=True)
    draft = path.with_name(f"{path.name}.new")
    draft.unlink(missing_ok=True)
    with os.fdopen(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        file.write(key.SerializeToString())
        file.flush()
        os.fsync(file.fileno())
    draft.replace(path)


def _check_maddrs(*, initial_peers: Sequence[str], listen: Sequence[str], announce: Sequence[str]) -> None:
    """Raise DirectoryError for the first unusable address."""
    from hivemind.p2p import PeerID
    from hivemind.utils.multiaddr import Multiaddr

    if not listen:
        raise DirectoryError("no address to listen on; use for example /ip4/127.0.0.1/tcp/0")
    for maddr in (*initial_peers, *listen, *announce):
        needs_identity = maddr in initial_peers
        try:
            parsed = Multiaddr(maddr)
            if needs_identity:
                PeerID.from_base58(parsed["p2p"])
        except (ValueError, LookupError) as error:
            wanted = "/ip4/ADDRESS/tcp/PORT" + ("/p2p/IDENTITY" if needs_identity else "")
            raise DirectoryError(f"{maddr!r} is not an address of the form {wanted}") from error
        if maddr in announce and maddr.endswith("/tcp/0"):
            raise DirectoryError(f"{maddr!r} can't be announced: give the port that others can reach")


async def _probe(maddr: str) -> None:
    """Open and close a TCP connection, to get a clear error if a bootstrap is unreachable.

    This also spares libp2p a failed dial, after which it would back off for longer and longer.
    """
    target = records.tcp_of_maddr(maddr)
    if target is not None:
        _, writer = await asyncio.open_connection(*target)
        writer.close()
        with contextlib.suppress(OSError):
            await writer.wait_closed()
