"""Handles an elector's effects: persists its vote record and sends chain entries to peers that lack them.

The record is replaced atomically and synced before any message that depends on it is sent. Of several pending records
only the newest is written. It must never be backed up or copied, or a vote could be cast twice.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from geo_diloco.common.retry import DISK_RETRY_S
from geo_diloco.errors import RunDirError, TapeError, TransferError
from geo_diloco.manifest import Digest, PeerId
from geo_diloco.node.context import NodeContext
from geo_diloco.node.handlers.links import Links
from geo_diloco.protocol.ballots import VoteRecord
from geo_diloco.protocol.effects import PersistVote, SendEntries
from geo_diloco.protocol.events import VotePersisted
from geo_diloco.protocol.messages import BlobRef, Commit
from geo_diloco.runtime.driver import Driver, Interpreter
from geo_diloco.runtime.net.client import TransferRefused
from geo_diloco.runtime.net.limits import RateLimit
from geo_diloco.runtime.storage.disk import atomic_write
from geo_diloco.runtime.transfer.sources import SourcePool
from geo_diloco.runtime.wire.signed import MESSAGE_LINE_BYTES_MAX, pack_line
from geo_diloco.tape import build, plain

RECORD_BYTES_MAX = 4096
PUSH_TARGETS_MAX = 4
"""The most peers to which updates are pushed at once."""
ENTRIES_PER_S, ENTRY_BYTES_PER_S = 2000, 16e6
"""The rate limits on responses to `Need`. Standbys share one such budget, and all other peers another."""


@dataclass
class _SharedRateLimit:
    """A rate limit that several peers share by taking turns, one entry each."""

    turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    rate: RateLimit = field(
        default_factory=lambda: RateLimit(messages_per_s=ENTRIES_PER_S, bytes_per_s=ENTRY_BYTES_PER_S, burst_s=0.25)
    )


def read_vote_record(path: Path) -> VoteRecord | None:
    """Return the stored vote record, or None if there is none.

    Raises RunDirError if it is damaged, because an elector that guessed its contents could vote twice.
    """
    try:
        with path.open("rb") as file:
            text = file.read(RECORD_BYTES_MAX + 1)
    except FileNotFoundError:
        return None
    except OSError as exc:
        raise RunDirError(f"vote record {path}: {exc.strerror or exc}") from exc
    fields, _, digest = text.partition(b"\n")
    try:
        if len(text) > RECORD_BYTES_MAX:
            raise TapeError("too long")
        if digest and digest != _checksum(fields):  # a stored record may have none
            raise TapeError("checksum mismatch")
        record = build(VoteRecord, json.loads(fields), path.name)
    except (ValueError, RecursionError, TapeError) as exc:
        raise RunDirError(
            f"vote record {path} is damaged: {exc}; remove it to start this peer as a new elector"
        ) from exc
    assert isinstance(record, VoteRecord)
    return record


def _checksum(fields: bytes) -> bytes:
    """Return the record's checksum. One corrupted digit could cause a double vote, or prevent all further votes."""
    return hashlib.sha256(fields).hexdigest().encode()


class ElectorHandler:
    """Handles `PersistVote` and `SendEntries` on the event loop."""

    def __init__(self, ctx: NodeContext, driver: Driver, links: Links, sources: SourcePool) -> None:
        self._ctx, self._driver, self._links, self._sources = ctx, driver, links, sources
        self._to_persist: PersistVote | None = None
        self._is_persisting = False
        self._standby_limit, self._other_limit = _SharedRateLimit(), _SharedRateLimit()
        self._requests: dict[PeerId, SendEntries | None] = {}
        """The peers that are being answered, each with its newest request that still waits."""
        self._to_push: dict[PeerId, deque[BlobRef]] = {}
        """The updates that remain to be pushed to each candidate, oldest first."""

    def interpreters(self) -> Mapping[type, Interpreter]:
        return {PersistVote: self._persist, SendEntries: self._send_entries}

    # ---- the record

    def _persist(self, effect: PersistVote) -> None:
        self._to_persist = effect
        if not self._is_persisting:
            self._is_persisting = True
            self._driver.start(self._persist_all(), name="vote")

    async def _persist_all(self) -> None:
        """Write the newest pending vote record. A failed write is logged and retried."""
        while (effect := self._to_persist) is not None:
            self._to_persist = None
            fields = json.dumps(plain(effect.record), separators=(",", ":")).encode()
            try:
                await asyncio.to_thread(atomic_write, self._ctx.run_dir.vote, fields + b"\n" + _checksum(fields))
            except OSError as exc:
                self._ctx.log.note(
                    "vote", f"the vote record can't be written, trying again: {exc}", level="error", cause=exc
                )
                self._to_persist = self._to_persist or effect
                await asyncio.sleep(DISK_RETRY_S)
                continue
            self._driver.feed(VotePersisted(effect.number))
        self._is_persisting = False

    # ---- sending entries and updates

    def _send_entries(self, effect: SendEntries) -> None:
        """Answer in the background: reading and packing a long history would block the event loop for seconds."""
        if effect.to not in self._requests:
            self._driver.start(self._answer_all(effect.to), name=f"entries for {effect.to[:8]}")
        self._requests[effect.to] = effect

    async def _answer_all(self, to: PeerId) -> None:
        """Answer a peer's requests one at a time. Restarting at each new request might never finish an answer."""
        try:
            while (effect := self._requests[to]) is not None:
                self._requests[to] = None
                await self._answer(effect)
        finally:
            del self._requests[to]

    async def _answer(self, effect: SendEntries) -> None:
        limit = self._standby_limit if self._ctx.access.is_standby(effect.to) else self._other_limit
        updates: list[BlobRef] = []
        for digest in effect.digests:
            async with limit.turn:
                size = self._send_entry(effect.to, digest)
                if size and effect.upload and isinstance(entry := self._ctx.chain.entry(digest), Commit):
                    updates.append(entry.update)
                await asyncio.sleep(limit.rate.wait_s(size or 0))
            if size is None:
                return
        if effect.upload:
            self._upload_to(effect.to, updates)

    def _send_entry(self, to: PeerId, digest: Digest) -> int | None:
        """Send an entry and return its size, or None if the peer is not connected. The peer repeats its request."""
        signed = self._ctx.chain.signed(digest)
        line = "" if signed is None else signed.to_line()
        if not line or len(line) > MESSAGE_LINE_BYTES_MAX:
            self._ctx.log.note("ballots", f"entry {digest[:12]} is not available to send", level="warning")
            return len(line)
        return len(line) if self._links.send_line(to, pack_line(line)) else None

    def _upload_to(self, to: PeerId, updates: list[BlobRef]) -> None:
        """Queue updates to push to a peer, replacing any that are still queued for it."""
        if to in self._to_push:
            self._to_push[to] = deque(updates)
        elif len(self._to_push) < PUSH_TARGETS_MAX and updates:
            self._to_push[to] = deque(updates)
            self._driver.start(self._upload_all(to), name=f"supply {to[:8]}")

    async def _upload_all(self, to: PeerId) -> None:
        """Push a peer's queued updates in order. The peer requests again any that fail."""
        try:
            while self._to_push[to]:
                blob = self._to_push[to].popleft()
                url = self._sources.url_of(to)
                if url is None:
                    return
                if not self._ctx.store.has(blob):
                    continue
                try:
                    await self._sources.push(blob, url, ask_first=True)
                except TransferRefused as exc:
                    self._ctx.log.note("ballots", f"update {blob.digest[:12]} for {to[:8]}: {exc}", level="debug")
                except TransferError as exc:
                    self._ctx.log.note("ballots", f"no updates for {to[:8]}: {exc}", level="debug")
                    return
        finally:
            del self._to_push[to]
