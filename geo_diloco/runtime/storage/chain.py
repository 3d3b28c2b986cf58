"""Keep a peer's verified log of chain entries, indexed by digest.

The log includes forks: the core decides which entries count, and `winning_chain` does so for the
folder of a stopped peer. Recent entries stay in memory. Writes happen in order, off the event loop.
Compaction deletes the oldest entries; a founder or standby keeps a base in their place.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from blake3 import blake3

from geo_diloco.errors import BlobError, LocalProtocolError, RemoteProtocolError, RunDirError
from geo_diloco.manifest import Digest, RunId, Seq
from geo_diloco.protocol.events import ChainBase
from geo_diloco.protocol.messages import BlobRef, Commit, Entry, Reform
from geo_diloco.runtime.storage.disk import atomic_write
from geo_diloco.runtime.storage.store import ChainStore, LogLocation
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.signed import Signed, UnknownContent, open_base, open_entry, seal_base, seal_former

Link = tuple[Signed, Entry]
REPAIR = "start the folder's peer again, which removes the damaged lines"


class LaterFormatError(RunDirError):
    """A stored chain is intact but can't be parsed. Repairing it as if it were damaged would delete work."""

    def __init__(self, path: Path, cause: UnknownContent) -> None:
        super().__init__(
            f"{path} is intact, but a later release of geo-diloco has written it ({cause.detail})",
            remedy="use the release that last ran this folder, or a later one",
        )


@dataclass(frozen=True)
class StoredBase:
    """A chain base, as signed by this peer, and the election proof up to it."""

    base: ChainBase
    signed: Signed
    proof: tuple[Signed, ...]
    former: tuple[Signed, ...] = ()

    @classmethod
    def sealed(cls, base: ChainBase, identity: Identity, proof: tuple[Signed, ...]) -> StoredBase:
        """Raises LocalProtocolError if the base is too large."""
        return cls(base, seal_base(base, identity), proof, seal_former(base, identity))

    @property
    def seq(self) -> Seq:
        return self.base.position.seq

    def to_bytes(self) -> bytes:
        """Serialize as one signed line per item, plus a checksum so that a restart need not verify the proof."""
        lines = "\n".join(each.to_line() for each in (self.signed, *self.proof, *self.former)).encode()
        return lines + b"\n" + _checksum(lines) + b"\n"


def _checksum(data: bytes) -> bytes:
    return json.dumps({"blake3": blake3(data).hexdigest()}).encode()


def base_path(log: Path) -> Path:
    return log.with_stem(f"{log.stem}-base")


def read_base(log: Path, run: RunId) -> StoredBase | None:
    """Read the base beside a chain log, if there is one. Raises RunDirError."""
    try:
        lines, _, checksum = base_path(log).read_bytes().rstrip().rpartition(b"\n")
        if checksum != _checksum(lines):
            raise ValueError("checksum mismatch")
        signed, *rest = map(Signed.from_line, lines.splitlines())
        proof = tuple(each for each in rest if each.purpose != "former")
        former = tuple(rest[len(proof) :])
        return StoredBase(open_base(signed, run, former), signed, proof, former)
    except FileNotFoundError:
        return None
    except UnknownContent as exc:
        raise LaterFormatError(base_path(log), exc) from exc
    except (OSError, ValueError, RemoteProtocolError) as exc:
        raise RunDirError(
            f"{base_path(log)} is damaged ({exc}); restore it, or remove it if another peer serves the run"
        ) from exc


class ChainCopy:
    """Verifies, stores and looks up entries. Use it from the event loop's thread only."""

    def __init__(self, store: ChainStore, *, run: RunId) -> None:
        self._store = store
        self._run = run
        self._writer = ThreadPoolExecutor(1, thread_name_prefix="chain")
        self._entries: dict[Digest, Link] = {}
        """The entries in memory, in order of arrival."""
        self._staged: dict[Digest, Link] = {}
        """Verified entries that the core has not yet asked to keep."""
        self._locations: dict[Digest, LogLocation] = {}
        """The location in the log file of each written entry."""
        self.updates: dict[Digest, Digest] = {}
        """Maps each update blob that is still retained to the digest of the commit that names it."""
        self.base: StoredBase | None = None
        self.first_seq = Seq(0)
        """The lowest sequence number in the log, not counting reforms."""
        self._writing_base = asyncio.Lock()

    def load(self) -> list[Link]:
        """Read and verify the log on disk. Raises RunDirError if it is damaged or belongs to another run."""
        self.base = read_base(self._store.path, self._run)
        for signed, location in self._store.load_with_locations():
            try:
                self._add(signed, self.verify(signed))
                self._locations[signed.digest] = location
            except RemoteProtocolError as exc:
                raise RunDirError(f"the chain on disk can't be used: {exc}{self._store.repair}") from exc
        seqs = (entry.header.seq for _, entry in self._entries.values() if not isinstance(entry, Reform))
        self.first_seq = min(seqs, default=Seq(0))
        return self.entries()

    def verify(self, signed: Signed) -> Entry:
        """Verify an entry's signature and run, and parse it. The core checks the signer. Raises RemoteProtocolError."""
        entry = open_entry(signed)
        if entry.header.run != self._run:
            raise RemoteProtocolError(
                f"got an entry of run {entry.header.run[:12]}, not of this run", peer=signed.signer
            )
        return entry

    def knows(self, digest: Digest) -> bool:
        return digest in self._entries or digest in self._locations

    def stage(self, signed: Signed, entry: Entry) -> None:
        """Hold a verified entry temporarily while the core decides whether to keep it."""
        self._staged[signed.digest] = signed, entry

    def unstage(self, digest: Digest) -> None:
        """Discard a temporarily held entry that the core did not keep."""
        self._staged.pop(digest, None)

    def take(self, digest: Digest) -> bool:
        """Keep a temporarily held entry, so that lookups find it. Return False if it was already kept."""
        if self.knows(digest):
            return False
        link = self._staged.pop(digest, None)
        if link is None:
            raise LocalProtocolError(f"can't keep entry {digest[:12]}, which was not received")
        self._add(*link)
        return True

    def _add(self, signed: Signed, entry: Entry) -> None:
        self._entries.setdefault(signed.digest, (signed, entry))
        if isinstance(entry, Commit):
            self.updates[entry.update.digest] = signed.digest

    async def write(self, digest: Digest, *, sync: bool) -> None:
        """Write a kept entry to disk, after all earlier writes. Raises RunDirError."""
        signed, _ = self._entries[digest]
        await self._write(signed, sync)

    def is_written(self, digest: Digest) -> bool:
        return digest in self._locations

    async def append(self, signed: Signed, entry: Entry) -> None:
        """Sync an entry that this syncer created to disk, and only then make it visible. Raises RunDirError."""
        await self._write(signed, True)
        self._add(signed, entry)

    async def _write(self, signed: Signed, sync: bool) -> None:
        loop = asyncio.get_running_loop()
        location = await loop.run_in_executor(self._writer, lambda: self._store.append(signed, sync=sync))
        self._locations.setdefault(signed.digest, location)

    async def write_base(self, stored: StoredBase) -> None:
        """Write `stored` as the chain base, unless the base on disk is at least as new. Raises OSError."""
        async with self._writing_base:
            if self.base is None or stored.seq > self.base.seq:
                await asyncio.to_thread(lambda: atomic_write(base_path(self._store.path), stored.to_bytes()))
                self.base = stored

    async def drop_before(self, seq: Seq) -> list[Digest]:
        """Delete the entries before `seq`, and return the digests of the updates that are no longer referenced.

        Raises OSError or BlobError.
        """
        locations = await asyncio.get_running_loop().run_in_executor(self._writer, self._rewrite, seq)
        dropped = self._locations.keys() - locations.keys()
        self._locations, self.first_seq = locations, seq
        self._entries = {digest: link for digest, link in self._entries.items() if digest not in dropped}
        unused = [update for update, entry in self.updates.items() if entry in dropped]
        self.updates = {update: entry for update, entry in self.updates.items() if entry not in dropped}
        return unused

    def _rewrite(self, seq: Seq) -> dict[Digest, LogLocation]:
        """Rewrite the log from `seq` on. Reforms are kept, as they prove to a peer that its branch is obsolete."""
        kept: dict[Digest, Signed] = {}
        for signed in self._store.load():
            try:
                fields = json.loads(signed.body)
                if fields["header"]["seq"] >= seq or fields["kind"] == "reform":
                    kept[signed.digest] = signed
            except (ValueError, KeyError, TypeError) as exc:
                raise BlobError(f"{self._store.path} is damaged{self._store.repair}") from exc
        return dict(zip(kept, self._store.rewrite(kept.values()), strict=True))

    def evict(self, digests: Iterable[Digest], updates: Iterable[BlobRef]) -> None:
        """Remove the entries in `digests` from memory if they are already on disk, and stop retaining `updates`."""
        for digest in digests:
            if digest in self._locations:
                self._entries.pop(digest, None)
        for update in updates:
            self.updates.pop(update.digest, None)

    def newest_updates(self, bytes_max: int, *, after: Seq) -> set[Digest]:
        """Return the digests of the newest updates, considering only commits that are in memory.

        Every commit after the sequence number `after` is included. Older ones are added while the total size stays
        within `bytes_max`.
        """
        commits = [entry for _, entry in self._entries.values() if isinstance(entry, Commit)]
        commits.sort(key=lambda commit: commit.header.seq, reverse=True)
        kept: set[Digest] = set()
        for commit in commits:
            bytes_max -= commit.update.size
            if commit.header.seq > after or bytes_max >= 0:
                kept.add(commit.update.digest)
        return kept

    def signed(self, digest: Digest) -> Signed | None:
        """Return a signed entry from memory or disk, or None if it is missing or unreadable."""
        link, location = self._entries.get(digest), self._locations.get(digest)
        if link is not None or location is None:
            return None if link is None else link[0]
        try:
            signed = self._store.read(location)
        except (BlobError, RemoteProtocolError):
            return None
        return signed if signed.digest == digest else None

    def entry(self, digest: Digest) -> Entry | None:
        """Return a parsed entry from memory or disk, or None if it is missing or unreadable."""
        link = self._entries.get(digest)
        if link is not None:
            return link[1]
        signed = self.signed(digest)
        try:
            return None if signed is None else open_entry(signed)
        except RemoteProtocolError:
            return None

    def entries(self) -> list[Link]:
        """Return the entries that have not been evicted from memory, in order of arrival."""
        return list(self._entries.values())

    def successors(self, digest: Digest, limit: int) -> tuple[Digest, ...]:
        """Return up to `limit` entries in memory that descend from an entry, oldest first."""
        found = {digest: None}
        for each, (_, entry) in self._entries.items():
            if entry.header.prev in found and len(found) <= limit:
                found[each] = None
        return tuple(found)[1:]

    @property
    def num_entries(self) -> int:
        return len(self._entries.keys() | self._locations.keys())

    def bytes_around(self, digest: Digest) -> tuple[int, int]:
        """Return the size of the log before an entry, and from that entry on. Both are 0 if it is not written."""
        if (location := self._locations.get(digest)) is None:
            return 0, 0
        last = next(reversed(self._locations.values()))
        return location.offset, last.offset + last.size - location.offset

    def close(self) -> None:
        """Wait for pending writes and close the log."""
        self._writer.shutdown(wait=True)
        self._store.close()


def read_entries(path: Path) -> list[Entry]:
    """Read the winning chain of a log, with verified signatures. Its peer may be running. Raises RunDirError."""
    return [entry for _, entry in winning_chain(read_log(path))]


def read_log(path: Path) -> list[tuple[Digest, Entry]]:
    """Read every entry of a log, including forks, with verified signatures. Its peer may be running.

    Raises RunDirError, which names the damaged line.
    """
    chain = ChainStore(path, is_read_only=True, repair=REPAIR)
    log: list[tuple[Digest, Entry]] = []
    try:
        for signed in chain.load():
            log.append((signed.digest, open_entry(signed)))
    except UnknownContent as exc:
        raise LaterFormatError(path, exc) from exc
    except RemoteProtocolError as exc:
        raise RunDirError(f"the chain {path} is damaged in line {len(log) + 1}: {exc}{chain.repair}") from exc
    finally:
        chain.close()
    return log


def winning_chain(entries: Iterable[tuple[Digest, Entry]]) -> list[tuple[Digest, Entry]]:
    """Return the winning chain of a log with forks: the path to the highest (lineage, term, seq), oldest first."""
    known = dict(entries)
    if not known:
        return []
    lineages: dict[str, float] = {}
    for digest, entry in known.items():  # an entry's predecessor is earlier in the log
        header = entry.header
        if header.prev not in lineages and header.branch not in lineages:
            # After a gap, a branch whose reform was skipped is newer than those before it.
            lineages[header.branch] = max(lineages.values(), default=-0.5) + 0.5
        before = lineages[header.prev if header.prev in lineages else header.branch]
        lineages[digest] = entry.lineage if isinstance(entry, Reform) else before
    at: Digest | None = max(known, key=lambda each: (lineages[each], known[each].header.term, known[each].header.seq))
    path: list[tuple[Digest, Entry]] = []
    while at in known:
        assert at is not None
        entry = known.pop(at)
        path.append((at, entry))
        at = Digest(entry.header.prev)
    return path[::-1]
