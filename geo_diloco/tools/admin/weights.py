"""Find the merged weights that a peer's folder holds. Takes no lock and writes nothing, so the peer may be running."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass

from torch import Tensor, nn

from geo_diloco.errors import BlobError, DigestMismatch, LayoutError, RunDirError, TapeError
from geo_diloco.learner.checkpoint.store import load_learner
from geo_diloco.manifest import Digest
from geo_diloco.node.folder.rundir import RunDir, joined_snapshot, read_manifest
from geo_diloco.numerics.codecs.fragment import decode_fragment
from geo_diloco.numerics.fragments import (
    fragment_digest,
    gather,
    layout_for_run,
    scatter_,
    vector_from_bytes,
)
from geo_diloco.numerics.outer import apply_update
from geo_diloco.protocol.effects import PersistAccounts
from geo_diloco.protocol.events import SnapshotLoaded
from geo_diloco.protocol.messages import Commit, Entry, Found, Reform, Snapshot, ending_of
from geo_diloco.runtime.storage.archive import SnapshotArchive
from geo_diloco.runtime.storage.chain import read_entries, read_log, winning_chain
from geo_diloco.runtime.storage.rollbacks import tokens_discarded_by
from geo_diloco.runtime.storage.snapshots import snapshots_in
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.tape import from_json
from geo_diloco.tools.admin.stopped import folder_archive

Chain = Sequence[tuple[Digest, Entry]]
ReadFragment = Callable[[int], Tensor]


@dataclass(frozen=True, kw_only=True)
class StoredWeights:
    """The merged model at one commit: a stored state and the updates to apply to it."""

    folder: RunDir
    read: ReadFragment | None
    """Reads a fragment of the stored state. None stands for the initial weights, which the founder can rebuild."""
    updates: Sequence[Commit]
    layout_digest: Digest
    digests: Sequence[Digest]
    """Each fragment's digest after the updates."""
    commit: int
    run_is_finished: bool
    is_complete: bool
    """Whether the weights include every commit of the chain."""
    tokens: int | None = None
    """The tokens merged up to this commit, if known."""
    rollback: int = 0
    """The entry at which the last rollback before this commit began, or 0. Earlier losses are of discarded weights."""
    heldout_loss: float | None = None
    """The loss of exactly these weights, if it is stored with them."""
    tokens_discarded: int | None = 0
    """How many of the merged tokens rollbacks have removed from these weights, or None if that is unknown."""
    unmerged: tuple[int, ...] = ()
    """The fragments that still have their initial weights, because no work was merged into them or kept."""

    @property
    def is_final(self) -> bool:
        return self.run_is_finished and self.is_complete

    def load_into(self, model: nn.Module) -> None:
        """Write the weights into the model, one fragment at a time. Raises BlobError, FrameError, DigestMismatch."""
        layout = layout_for_run(model, read_manifest(self.folder))
        check_layout(layout.digest, self.layout_digest)
        tensors, store = layout.tensors_of(model), BlobStore(self.folder.blobs, is_read_only=True)
        for p, num_buffers in enumerate(layout.num_buffer_elements):
            theta = gather(tensors, layout, p) if self.read is None else self.read(p)
            for commit in (each for each in self.updates if each.fragment == p):
                update = decode_fragment(store.get(commit.update), layout, p)
                if commit.restores:
                    theta = update
                else:
                    theta, _ = apply_update(theta, None, update, eta=commit.eta, mu=commit.mu, num_buffers=num_buffers)
            if fragment_digest(theta) != self.digests[p]:
                raise DigestMismatch(f"fragment {p} does not match its committed digest")
            scatter_(theta, tensors, layout, p)


def check_layout(built: Digest, trained: Digest) -> None:
    if built != trained:
        raise LayoutError(
            "the model built on this machine differs from the trained one; install the founder's version of "
            "transformers, or of the factory"
        )


def stored_weights(folder: RunDir) -> list[StoredWeights]:
    """Return one candidate for each state in the folder. Raises RunDirError for a damaged chain."""
    chain = winning_chain(read_log(folder.chain)) if folder.chain.exists() else []
    snapshots = [each for each in (*snapshots_in(folder.state), joined_snapshot(folder)) if each is not None]
    found = [from_snapshot(folder, each, chain) for each in snapshots if _is_on_chain(each, chain)]
    found += _from_checkpoint(folder, chain)
    if folder.key.exists() and chain and isinstance(first := chain[0][1], Found):
        found.append(_advance(folder, first, None, chain))
    return found


def from_snapshot(folder: RunDir, snapshot: Snapshot, chain: Chain) -> StoredWeights:
    store = BlobStore(folder.blobs, is_read_only=True)

    def read(p: int) -> Tensor:
        return vector_from_bytes(store.get(snapshot.theta[p]), num_elements=snapshot.num_elements[p])

    return _advance(folder, snapshot, read, chain)


def from_archive(folder: RunDir, name: str | int) -> StoredWeights:
    """Find the archived snapshot "best" or a numbered one. Raises ConfigError or RunDirError."""
    archive = folder_archive(folder)
    record = archive.find(name)
    rollback = max((each.seq for each in archive.rollbacks if each.last_commit < record.commit), default=0)
    initial = record.digests if record.commit == 0 else _initial_digests(folder)
    is_final = False
    with suppress(RunDirError, OSError):  # snapshots stay usable beside a damaged chain
        final = [(each.commit, tuple(each.digests)) for each in stored_weights(folder) if each.is_final]
        is_final = (record.commit, record.digests) in final

    def read(p: int) -> Tensor:
        try:
            return archive.read(record, p)
        except RunDirError as exc:
            if any(each.commit == record.commit for each in archive.records()):
                raise
            raise BlobError(f"the running peer deleted snapshot {record.commit} while it was read") from exc

    return StoredWeights(
        folder=folder,
        read=read,
        updates=(),
        layout_digest=record.layout_digest,
        digests=record.digests,
        commit=record.commit,
        run_is_finished=is_final,
        is_complete=is_final,
        heldout_loss=record.loss,
        rollback=rollback,
        tokens_discarded=tokens_discarded_by(rollback, archive.rollbacks),
        unmerged=_unchanged(record.digests, initial),
    )


def _initial_digests(folder: RunDir) -> Sequence[Digest]:
    """Return the digests of the initial weights, or nothing if the folder lacks the start of the chain."""
    with suppress(RunDirError, OSError):
        entries = read_entries(folder.chain) if folder.chain.exists() else []
        if entries and isinstance(entries[0], Found):
            return entries[0].state_digests
    return ()


def _unchanged(digests: Sequence[Digest], initial: Sequence[Digest]) -> tuple[int, ...]:
    return tuple(p for p, (digest, first) in enumerate(zip(digests, initial, strict=False)) if digest == first)


def _from_checkpoint(folder: RunDir, chain: Chain) -> Iterator[StoredWeights]:
    """Yield the weights from a learner's checkpoint, whose anchors are the merged model."""
    try:
        saved = load_learner(folder.checkpoint)
        if saved is None:
            return
        fields = {key: value for key, value in json.loads(saved.accounts_json).items() if key not in ("peer", "merged")}
        accounts = from_json(fields, where="accounts.json")
    except (RunDirError, TapeError, ValueError):
        return  # the snapshot that it joined with may still lead to the newest commit
    if isinstance(accounts, PersistAccounts) and _is_on_chain(accounts.resume_at, chain):
        yield _advance(folder, accounts.resume_at, lambda p: saved.tensors[f"anchor.{p}"], chain)


def _is_on_chain(state: Snapshot | SnapshotLoaded, chain: Chain) -> bool:
    """Return False if a reform has discarded the state."""
    reforms = (entry for _, entry in chain if isinstance(entry, Reform))
    return not any(each.lineage > state.lineage and each.header.seq <= state.seq for each in reforms)


def _tokens_of(state: Snapshot | SnapshotLoaded) -> int:
    weighted = sum(size * tokens for size, tokens in zip(state.num_elements, state.tokens_per_fragment, strict=False))
    return weighted // max(1, sum(state.num_elements))


def _advance(
    folder: RunDir, start: Snapshot | SnapshotLoaded | Found, read: ReadFragment | None, chain: Chain
) -> StoredWeights:
    """Follow the chain from `start` up to the first update that the folder lacks."""
    if isinstance(start, Found):
        seq, heads, rollback = 0, [(0, digest) for digest in start.state_digests], 0
    else:
        seq, heads = start.seq, [(head.version, head.state_digest) for head in start.heads]
        rollback = max(head.rollback for head in start.heads)
    store = BlobStore(folder.blobs, is_read_only=True)
    commits = [entry for _, entry in chain if isinstance(entry, Commit)]
    # The chain of a peer that was away has a gap, which can hide a fragment's last commit.
    is_complete = not chain or chain[0][1].header.seq <= seq + 1 or len({c.fragment for c in commits}) == len(heads)
    updates = []
    for commit in commits:
        version = heads[commit.fragment][0]
        if commit.version == version + 1 and store.has(commit.update):
            updates.append(commit)
        elif commit.version > version:
            is_complete = False
            break
        if commit.version >= version:
            heads[commit.fragment] = commit.version, commit.state_digest
    rollback = max([rollback, *(each.rollback for each in updates)])
    digests = [digest for _, digest in heads]
    unmerged = tuple(p for p, (version, _) in enumerate(heads) if version == 0)
    archive = SnapshotArchive(folder.snapshots)
    if rollback:
        archive.learn_rollbacks([entry for _, entry in chain], len(heads))
        unmerged = _unchanged(digests, _initial_digests(folder))
    elif any(isinstance(entry, Commit) and entry.is_empty for _, entry in chain):
        unmerged = _unchanged(digests, _initial_digests(folder)) or unmerged
    return StoredWeights(
        folder=folder,
        read=read,
        updates=updates,
        layout_digest=start.layout_digest,
        digests=digests,
        commit=sum(version for version, _ in heads),
        run_is_finished=ending_of([entry for _, entry in chain]) is not None,
        is_complete=is_complete,
        tokens=updates[-1].tokens_total if updates else None if isinstance(start, Found) else _tokens_of(start),
        rollback=rollback,
        tokens_discarded=tokens_discarded_by(rollback, archive.rollbacks),
        unmerged=unmerged,
    )
