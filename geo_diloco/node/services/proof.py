"""Collects the election proof from a listening node's chain base and log."""

from __future__ import annotations

from bisect import bisect_right

from geo_diloco.errors import LocalProtocolError
from geo_diloco.manifest import Digest, Seq
from geo_diloco.protocol.peer import PeerMachine
from geo_diloco.runtime.storage.chain import ChainCopy
from geo_diloco.runtime.wire.proof import belongs_in_proof
from geo_diloco.runtime.wire.signed import Signed, open_entry


class ProofCache:
    """Caches the durable entries that prove to a joining peer who the syncer is (`runtime/wire/proof.py`).

    A reform is included before any entry after it is durable, because the owner needs its proof to reform again.
    """

    def __init__(self, core: PeerMachine, chain: ChainCopy) -> None:
        self._core = core
        self._chain = chain
        self._entries: list[Signed] = []
        self._seq = Seq(-1)
        self._last: Digest | None = None
        """The digest of the entry at `_seq`, the last one that was scanned."""

    def entries(self, first: int, limit: int) -> list[Signed]:
        self.collect()
        return self._entries[first : first + limit]

    def up_to(self, seq: Seq) -> tuple[Signed, ...]:
        """Return the proof as of a durable entry. Raises LocalProtocolError if the log cannot be read that far."""
        self.collect()
        if self._seq < seq:
            raise LocalProtocolError(f"entry {self._seq + 1} can't be read")
        return tuple(self._entries[: bisect_right(self._entries, seq, key=lambda each: open_entry(each).header.seq)])

    def collect(self) -> None:
        """Scan the newly durable entries. Call it periodically, so that they are still in memory when they are read."""
        ledger, chain = self._core.ledger, self._chain
        if self._last != self._core.election.digest_at(self._seq):  # a reform abandoned some scanned entries
            self._entries, self._seq, self._last = [], Seq(-1), None
        if (stored := chain.base) is not None and self._seq < stored.seq:
            self._entries, self._seq, self._last = list(stored.proof), stored.seq, stored.base.position.head_digest
        while self._seq < ledger.seq:
            digest = self._core.election.digest_at(Seq(self._seq + 1))
            entry = None if digest is None else chain.entry(digest)
            signed = None if digest is None else chain.signed(digest)
            if entry is None or signed is None:
                break
            self._seq, self._last = Seq(self._seq + 1), digest
            if belongs_in_proof(entry):
                self._entries.append(signed)
