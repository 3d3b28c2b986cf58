"""Join, maintain and leave the peer directory, on top of the `Overlay` that `dht.py` supplies.

Volunteers' machines need more than hivemind's own join. Every bootstrap is retried indefinitely, with a reason per
address, and other known peers serve as a fallback. An unreachable peer becomes a DHT client. Clock skew is measured and
corrected. The same steps reconnect an isolated peer.

The directory only finds peers. It decides nothing, because both sides of a partition accept records.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import statistics
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from geo_diloco.common.retry import Backoff
from geo_diloco.errors import DirectoryError, LocalProtocolError, RemoteProtocolError
from geo_diloco.manifest import PeerId, RunId
from geo_diloco.runtime.discovery import records
from geo_diloco.runtime.discovery.records import PeerRecord

GREET_S = 20.0
"""Timeout for dialling one bootstrap and getting its response."""
OTHERS_WAIT_S = 3.0
"""How long to wait for the remaining nodes once the first has answered."""
QUERY_S = 30.0
"""Timeout of one lookup or store in the DHT."""
RETRY_S = (1.0, 15.0)
"""The first and the longest pause between attempts. The pause doubles each time."""
OTHERS_MAX = 16
"""Maximum number of other DHT peers to remember as a fallback for the bootstraps."""
PING_EVERY_S = 60.0
"""How often to ping the bootstraps again. A restarted bootstrap knows no peers, so newcomers would find none."""
WITHDRAW_S = 0.6
"""Timeout for withdrawing records on leaving. A record that is not withdrawn expires."""
CLOCK_S = 1.0
"""Clock differences below this are not corrected."""
CLOCK_S_MAX = 10 * 365 * 86400.0
"""A bootstrap whose clock differs by more than this is assumed to lie, and is not used."""

OnStatus = Callable[[str], None]


class SelfDialError(DirectoryError):
    """The address that was dialled is this peer's own."""


@dataclass(frozen=True, kw_only=True)
class Greeting:
    """A DHT node's response to a ping."""

    can_reach_us: bool
    """Whether the node could connect back to this peer."""
    clock_s: float
    """The node's clock minus the local clock, in seconds."""


@dataclass(frozen=True, kw_only=True)
class LookupResult:
    """A record from the DHT, with its signature verified and removed."""

    subkey: str
    body: bytes
    expiration: float


class Overlay(Protocol):
    """A DHT as seen from one peer. Every coroutine raises DirectoryError when it fails."""

    @property
    def is_alive(self) -> bool: ...
    @property
    def num_contacts(self) -> int: ...
    @property
    def visible_maddrs(self) -> list[str]:
        """The addresses at which this node can be dialled, with loopback addresses last."""
        ...

    def last_output(self) -> str:
        """Return the last line that the DHT's process printed."""

    def time(self) -> float:
        """Return the DHT's clock, against which every node compares expiration times."""

    def shift_time(self, seconds: float) -> None:
        """Shift the DHT's clock on this machine only."""

    async def open(self, *, as_client: bool) -> None:
        """Start the DHT's process, stopping a running one first."""

    async def become_client(self) -> None:
        """Switch to client mode, in which this node sends requests but serves none."""

    async def greet(self, maddr: str) -> Greeting:
        """Dial a DHT peer and add it to the routing table. May also raise TimeoutError or OSError."""

    async def settle(self) -> None:
        """Fill the routing table by looking up this node's nearest neighbours."""

    async def store(self, key: str, body: bytes, expiration: float, *, subkey: str) -> bool: ...
    async def get(self, key: str) -> list[LookupResult]: ...
    async def wait_ended(self) -> None: ...
    async def close(self) -> None:
        """Stop the DHT's process and release its resources. Idempotent."""


class DirectoryRules:
    """Publishes and looks up records. Joining is retried indefinitely; every other operation has a timeout."""

    def __init__(
        self,
        overlay: Overlay,
        *,
        bootstraps: Sequence[str],
        peer: PeerId | None,
        as_client: bool,
        on_status: OnStatus,
    ) -> None:
        self._overlay = overlay
        self._bootstraps = tuple(dict.fromkeys(bootstraps))
        self._others: tuple[str, ...] = ()
        self._has_new_peers = asyncio.Event()
        self._joining: asyncio.Task[None] | None = None
        self._has_tried = asyncio.Event()
        self._is_readable = asyncio.Event()
        self._peer = peer
        self._is_client = as_client
        self._on_status = on_status
        self._last_status = ""
        self._closed = False
        self._repairing = asyncio.Lock()
        self._published: dict[RunId, tuple[PeerRecord, float]] = {}
        self._greeted_at = 0.0
        self.silent_since: float | None = None
        """The DHT time since which no bootstrap has answered, or None."""
        self._is_silence_reported = False

    @property
    def visible_maddrs(self) -> list[str]:
        """The addresses of this peer's DHT node, each ending in its libp2p identity. Empty for a DHT client."""
        return [] if self._is_client else self._overlay.visible_maddrs

    @property
    def num_contacts(self) -> int:
        """The number of known DHT peers. With none, published records reach no other peer."""
        return self._overlay.num_contacts

    @property
    def can_find(self) -> bool:
        """Whether `find` has a node to query without joining first."""
        return bool(self.num_contacts)

    @property
    def is_client(self) -> bool:
        """Whether this node serves no DHT requests, either by choice or because it is unreachable."""
        return self._is_client

    @property
    def num_bootstraps(self) -> int:
        return len(self._bootstraps)

    def learn(self, maddrs: Sequence[str]) -> None:
        """Remember DHT peers, most promising first, through which to join if no bootstrap answers."""
        own = {maddr.rpartition("/")[2] for maddr in self._overlay.visible_maddrs}
        new = [each for each in maddrs if each not in self._bootstraps and each.rpartition("/")[2] not in own]
        others = tuple(dict.fromkeys((*new, *self._others)))[:OTHERS_MAX]
        if set(others) != set(self._others):
            self._has_new_peers.set()
        self._others = others

    async def begin(self) -> None:
        """Start the DHT node, and keep trying to join in the background until a bootstrap or another peer answers.

        If no bootstrap or peer is known, this is the first node of a new DHT. Raises DirectoryError only for local
        problems.
        """
        await self._overlay.open(as_client=self._is_client)
        self._joining = asyncio.create_task(self._keep_joining(), name="join the directory")

    async def wait_first_attempt(self) -> None:
        """Wait until the first attempt to join has succeeded or failed."""
        await self._has_tried.wait()

    async def wait_joined(self) -> None:
        """Wait until this peer has joined the DHT."""
        assert self._joining is not None
        await asyncio.shield(self._joining)

    async def wait_readable(self) -> None:
        """Wait until a source of records has answered."""
        await self._is_readable.wait()

    async def _keep_joining(self) -> None:
        # Each pause is 70% to 100% of its nominal length.
        backoff = Backoff(0.85 * RETRY_S[0], 0.85 * RETRY_S[1], jitter=0.15 / 0.85)
        try:
            while (self._bootstraps or self._others) and not await self._try_to_join():
                self._has_tried.set()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(backoff.next_s()):
                        await self._has_new_peers.wait()
        finally:
            self._has_tried.set()
            self._is_readable.set()

    async def _try_to_join(self) -> bool:
        async with self._repairing:
            self._has_new_peers.clear()
            try:
                return await self._greet_all()
            except (DirectoryError, TimeoutError) as error:  # for example, p2pd exited and can't restart
                self._report_status(str(error) or "the directory does not answer")
                return False

    async def publish(self, run: RunId, record: PeerRecord) -> bool:
        """Publish this peer's record, which must be renewed every 20 s. Return False if no other node stored it.

        Raises DirectoryError if the DHT's process has exited and can't be restarted.
        """
        if record.peer != self._peer or record.run != run:
            raise LocalProtocolError(
                "a peer can publish only its own directory record, and only under the run that the record names"
            )
        await self._repair()
        await self.ping_if_due()
        is_stored = await self._store(run, record)
        return is_stored and (bool(self.num_contacts) or not self._bootstraps)

    async def find(self, run: RunId) -> list[PeerRecord]:
        """Return the records of a run's current peers, newest first. Raises DirectoryError as `publish` does."""
        await self._repair()
        try:
            async with asyncio.timeout(QUERY_S):
                found = await self._overlay.get(records.directory_key(run))
        except TimeoutError as error:
            raise DirectoryError(f"the directory did not answer within {QUERY_S:.0f} s") from error
        return valid_records(found, run=run, now=self._overlay.time())

    async def keep_alive(self) -> None:
        """Restart the DHT's process whenever it exits. Needed only if this peer never calls `publish` or `find`."""
        backoff = Backoff(*RETRY_S, jitter=0.0)
        while True:
            await self._overlay.wait_ended()
            try:
                await self._repair()
                backoff.reset()
            except DirectoryError as error:
                self._report_status(str(error))
                await backoff.wait()

    async def close(self) -> None:
        """Withdraw the published records and stop the DHT's process, within 2 s. Idempotent."""
        if self._closed:
            return
        self._closed = True
        if self._joining is not None:
            self._joining.cancel()
            await asyncio.gather(self._joining, return_exceptions=True)
        try:
            if self._overlay.is_alive:
                with contextlib.suppress(TimeoutError, DirectoryError):
                    async with asyncio.timeout(WITHDRAW_S):
                        for run, (record, _) in sorted(self._published.items()):
                            await self._store(run, records.tombstone_of(record))
        finally:
            await self._overlay.close()

    async def _repair(self) -> None:
        """Restart the DHT's process if it has exited, and rejoin if all contacts are lost."""
        async with self._repairing:
            if self._closed:
                raise DirectoryError("the directory is closed")
            if not self._overlay.is_alive:
                output = self._overlay.last_output()
                self._report_status(f"p2pd ended and is started again{': ' + output if output else ''}")
                await self._overlay.open(as_client=self._is_client)
            if (self._bootstraps or self._others) and not self.num_contacts:
                await self._greet_all()

    async def ping_if_due(self) -> None:
        """Ping the bootstraps if `PING_EVERY_S` has passed, and the other known peers too while no bootstrap answers.

        This reunites the parts of a DHT that have lost contact with each other.
        """
        now = asyncio.get_running_loop().time()
        if self._overlay.is_alive and (self._bootstraps or self._others) and now - self._greeted_at >= PING_EVERY_S:
            self._greeted_at = now
            was_silent = self.silent_since is not None
            results = await self._greet_each((*self._bootstraps, *(self._others if was_silent else ())))
            answers = [answer for maddr in self._bootstraps if isinstance(answer := results[maddr], Greeting)]
            self._update_silence(results)
            if was_silent and answers:  # only other peers' clocks were available until now
                self._correct_clock(statistics.median(answer.clock_s for answer in answers))
                self._report_status("a bootstrap answers again")
            self._report_silence()

    async def _greet_all(self, *, is_retry: bool = False) -> bool:
        """Ping all bootstraps and other known peers concurrently, and return whether the join succeeded."""
        if not self._overlay.is_alive:
            await self._overlay.open(as_client=self._is_client)
        self._greeted_at = asyncio.get_running_loop().time()
        results = await self._greet_each((*self._bootstraps, *self._others))
        answers = {maddr: result for maddr, result in results.items() if isinstance(result, Greeting)}
        problems = {maddr: str(result) for maddr, result in results.items() if isinstance(result, DirectoryError)}
        reasons = "; ".join(f"{maddr}: {problem}" for maddr, problem in problems.items() if maddr in self._bootstraps)
        if not answers and not is_retry and any("backoff" in problem for problem in problems.values()):
            # The address is reachable, but after a failed dial libp2p backs off for minutes. Restart it.
            await self._overlay.open(as_client=self._is_client)
            return await self._greet_all(is_retry=True)
        self._update_silence(results)
        if not answers:
            if self._joining is not None and self._joining.done():  # the message is meant for peers that have joined
                self._report_silence()
            problem = "no bootstrap answers" if self._bootstraps else "no known DHT peer answers"
            also = f", nor does any of {len(self._others)} other peers" if self._bootstraps and self._others else ""
            self._report_status(f"{problem}{also}, trying again{': ' if reasons else ''}{reasons}")
            return False
        from_bootstraps = [answer for maddr, answer in answers.items() if maddr in self._bootstraps]
        self._correct_clock(statistics.median(answer.clock_s for answer in from_bootstraps or answers.values()))
        if not self._is_client and not any(answer.can_reach_us for answer in answers.values()):
            self._report_status("no bootstrap can connect to this peer; it is a client of the directory")
            self._is_client = True
            await self._overlay.become_client()
            return await self._greet_all(is_retry=True)
        try:
            await self._overlay.settle()
        except DirectoryError as error:
            self._report_status(f"joining again: {error}")
            return False
        if from_bootstraps:
            count = (
                f"{len(from_bootstraps)} of {len(self._bootstraps)} DHT addresses"  # an invite also lists its author
            )
            self._report_status(f"joined through {count}{'; ' if reasons else ''}{reasons}")
        else:
            self._report_status(f"joined through {len(answers)} other peers{'; ' if reasons else ''}{reasons}")
            self._report_silence()
        return True

    async def _greet_each(self, maddrs: Sequence[str]) -> dict[str, Greeting | DirectoryError | None]:
        """Ping the addresses concurrently. An address maps to None if it was abandoned after others had answered."""
        tasks = {maddr: asyncio.ensure_future(self._greet(maddr)) for maddr in maddrs}
        waiting = set(tasks.values())
        limit: float | None = None
        try:
            while waiting:
                done, waiting = await asyncio.wait(waiting, timeout=limit, return_when=asyncio.FIRST_COMPLETED)
                if not done:
                    break
                if any(isinstance(task.result(), Greeting) for task in done):
                    limit = OTHERS_WAIT_S
        finally:
            for task in tasks.values():
                task.cancel()
            await asyncio.gather(*tasks.values(), return_exceptions=True)
        return {maddr: None if task.cancelled() else task.result() for maddr, task in tasks.items()}

    def _update_silence(self, results: Mapping[str, Greeting | DirectoryError | None]) -> None:
        answers = [results[maddr] for maddr in self._bootstraps]
        if any(isinstance(answer, Greeting) for answer in answers):
            self.silent_since, self._is_silence_reported = None, False
        elif answers and None not in answers and self.silent_since is None:
            self.silent_since = self._overlay.time()

    def _report_silence(self) -> None:
        """Report that no bootstrap answers, once per outage."""
        if self.silent_since is not None and not self._is_silence_reported:
            self._is_silence_reported = True
            self._report_status(silence_text(self.silent_since))

    async def _greet(self, maddr: str) -> Greeting | DirectoryError:
        """Ping one address, and return its response or the error."""
        try:
            async with asyncio.timeout(GREET_S):
                greeting = await self._overlay.greet(maddr)
            return greeting if abs(greeting.clock_s) < CLOCK_S_MAX else DirectoryError("its clock is implausible")
        except TimeoutError:
            return DirectoryError("no answer")
        except UnicodeError:
            return DirectoryError("not a valid host name")
        except socket.gaierror as error:
            return DirectoryError((error.strerror or str(error)).lower())
        except OSError as error:
            return DirectoryError((os.strerror(error.errno) if error.errno else str(error)).lower())
        except DirectoryError as error:
            return error

    def _correct_clock(self, difference_s: float) -> None:
        if abs(difference_s) < CLOCK_S:
            return
        self._overlay.shift_time(difference_s)
        side = "behind" if difference_s > 0 else "ahead of"
        self._report_status(
            f"this machine's clock is {abs(difference_s):.0f} s {side} the directory's; its records are adjusted"
        )

    async def _store(self, run: RunId, record: PeerRecord) -> bool:
        """Store a record. The DHT keeps the latest expiration, so it must increase even if the clock goes back."""
        expiration = self._overlay.time() + records.EXPIRES_S
        if run in self._published:
            expiration = max(expiration, self._published[run][1] + 0.001)
        self._published[run] = (record, expiration)
        key, body = records.directory_key(run), records.serialize_record(record)
        try:
            async with asyncio.timeout(QUERY_S):
                return await self._overlay.store(key, body, expiration, subkey=str(record.peer))
        except TimeoutError as error:
            raise DirectoryError(f"the directory did not answer within {QUERY_S:.0f} s") from error

    def _report_status(self, status: str) -> None:
        """Report a status, unless it repeats the previous one."""
        if status != self._last_status:
            self._last_status = status
            self._on_status(status)


def silence_text(since: float) -> str:
    """Describe a bootstrap outage for the log and for `status`."""
    at = time.strftime("%H:%M", time.localtime(since))
    return f"no bootstrap answers since {at}; direct links stay up, new peers need a contact (--contact HOST:PORT)"


def valid_records(found: Sequence[LookupResult], *, run: RunId, now: float) -> list[PeerRecord]:
    """Parse records, newest first, skipping tombstones and any that are malformed, expired or too long-lived."""
    return current_records((item for item in found if now < item.expiration < now + records.FUTURE_S), run)


def current_records(found: Iterable[LookupResult], run: RunId) -> list[PeerRecord]:
    """Parse unexpired records, newest first, skipping tombstones and malformed ones."""
    dated = []
    for item in found:
        with contextlib.suppress(RemoteProtocolError):
            record = records.read_record(item.body, run=run, peer=PeerId(item.subkey))
            if record.roles:
                dated.append((item.expiration, record))
    return [record for _, record in sorted(dated, key=lambda pair: (-pair[0], pair[1].peer))]
