"""Replay a tape and check that its updates and merges reproduce the committed state bit for bit.

Updates are replayed from the chain. Merges need the tape, because a commit lists only normalised weights and the error
feedback residual is private to the merging process. Pruned data is skipped and counted. Nothing is written.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path

from torch import Tensor

from geo_diloco.errors import BlobError, DigestMismatch, FrameError, ModelError, RunDirError, TapeError
from geo_diloco.manifest import Digest, FragmentId, RunManifest, Seq, Term, Version
from geo_diloco.models.builder import initial_trainable, run_layout
from geo_diloco.node.folder.rundir import RunDir, joined_snapshot, read_manifest
from geo_diloco.numerics.fragments import Layout, fragment_digest, gather
from geo_diloco.protocol.chain.fold import apply_effect_for
from geo_diloco.protocol.effects import Effect, Merge, Seal
from geo_diloco.protocol.events import Applied, FoundRun, FragmentReplaced, Merged, MergeFailed, Sealed, SnapshotLoaded
from geo_diloco.protocol.messages import Commit, Found, Snapshot
from geo_diloco.runtime.outer_state import MergeError, MergeOutcome, OuterState
from geo_diloco.runtime.storage.chain import base_path, read_log, winning_chain
from geo_diloco.runtime.storage.snapshots import load_snapshot, snapshots_in
from geo_diloco.runtime.storage.store import BlobStore, blob_ref
from geo_diloco.tape import ReplayResult, TapeBoot, TapeEvent
from geo_diloco.tape import replay as replay_tape


def describe_commit(commit: Commit) -> str:
    """Describe a commit for an error message."""
    return f"entry {commit.header.seq} (fragment {commit.fragment}, version {commit.version})"


@dataclass(frozen=True)
class _StoredVersion:
    """A stored version of a fragment from which updates can be replayed."""

    version: Version
    load: Callable[[], None]


class UpdateReplay:
    """Rebuilds any committed version of a fragment from the snapshots and updates in a folder."""

    def __init__(self, folder: RunDir, manifest: RunManifest) -> None:
        """Read the folder's chain and snapshots. Raises RunDirError if they are damaged."""
        self._folder = folder
        self._spec = manifest.model
        self.layout: Layout = run_layout(manifest)
        self.store = BlobStore(folder.blobs, is_read_only=True)
        self.updates_kept = manifest.sync.staleness_max if manifest.sync.late_form == "paper" else 0
        self.holds_momentum = folder.key.exists() or folder.state.is_dir()
        self.outer = OuterState(
            self.layout, with_momentum=self.holds_momentum, with_residual=False, updates_kept=self.updates_kept
        )
        entries = [entry for _, entry in winning_chain(read_log(folder.chain))]
        self.commits = [entry for entry in entries if isinstance(entry, Commit)]
        """The commits of the current branch, oldest first."""
        self._by_version = {(commit.fragment, commit.version): commit for commit in self.commits}
        found = entries[0] if entries and isinstance(entries[0], Found) else None
        self._stored = [self._stored_versions(FragmentId(p), found) for p in range(self.layout.num_fragments)]
        self._loaded: dict[FragmentId, Version] = {}

    def _stored_versions(self, fragment: FragmentId, found: Found | None) -> list[_StoredVersion]:
        """List a fragment's stored versions in order: the initial weights, the joining snapshot and later ones."""
        joined = joined_snapshot(self._folder)
        if joined is None and self._folder.joined.exists():
            raise RunDirError(f"{self._folder.joined}: the snapshot this peer began with is damaged")
        snapshots = [*([] if joined is None else [joined]), *snapshots_in(self._folder.state)]
        usable = [each for each in snapshots if self._is_usable(each, fragment)]
        versions = [
            _StoredVersion(each.heads[fragment].version, lambda each=each: self._load(each, fragment))  # type: ignore[misc]
            for each in usable
        ]
        has_first = any(each.version == 0 for each in versions)
        if joined is None and found is not None and not has_first and self._initial_weights is not None:
            theta = gather(self._initial_weights, self.layout, fragment)
            if fragment_digest(theta) == found.state_digests[fragment]:
                versions.append(_StoredVersion(Version(0), lambda: self.outer.start_fragment(fragment, theta)))
        return sorted(versions, key=lambda each: each.version)

    @cached_property
    def _initial_weights(self) -> dict[str, Tensor] | None:
        """Theta_0, if it can be rebuilt. Only the founder reads the pretrained model that the manifest names."""
        try:
            model = initial_trainable(self._spec, with_weights=self._folder.key.exists(), assets=self._folder.assets)
            return self.layout.tensors_of(model)
        except ModelError:
            return None

    def _is_usable(self, snapshot: Snapshot, fragment: FragmentId) -> bool:
        blobs = [snapshot.theta[fragment], *([snapshot.momentum[fragment]] if self.holds_momentum else [])]
        head = snapshot.heads[fragment]
        commit = self._by_version.get((fragment, head.version))
        return all(map(self.store.has, blobs)) and (commit is None or commit.state_digest == head.state_digest)

    def _load(self, snapshot: Snapshot, fragment: FragmentId) -> None:
        try:
            load_snapshot(snapshot, self.outer, self.store.get, only=fragment)
        except (BlobError, DigestMismatch) as exc:
            raise RunDirError(f"{self._folder.root}: the snapshot of seq {snapshot.seq} is damaged: {exc}") from exc

    def redo_all(self) -> int:
        """Reapply every stored update, and return how many were checked.

        Where updates are missing, a fragment continues from its next stored version. Raises TapeError if an update does
        not produce its commit's state.
        """
        self._loaded.clear()
        for p in range(self.layout.num_fragments):
            self._load_at_or_after(FragmentId(p), Version(0))
        return sum(self._redo(commit) for commit in self.commits)

    def _redo(self, commit: Commit) -> bool:
        loaded = self._loaded.get(commit.fragment)
        if loaded is not None and commit.version > loaded + 1:  # the commits between are compacted
            self._load_at_or_after(commit.fragment, Version(commit.version - 1))
            loaded = self._loaded.get(commit.fragment)
        if loaded is None or commit.version <= loaded:
            return False
        if commit.version == loaded + 1 and self.store.has(commit.update):
            self._apply(commit)
            return True
        self._load_at_or_after(commit.fragment, commit.version)
        return False

    def _load_at_or_after(self, fragment: FragmentId, version: Version) -> None:
        """Load the first stored version at or after `version`. If there is none, mark the fragment as not loaded."""
        self._loaded.pop(fragment, None)
        for stored in self._stored[fragment]:
            if stored.version >= version:
                stored.load()
                self._loaded[fragment] = stored.version
                return

    def _apply(self, commit: Commit) -> None:
        try:
            self.outer.apply(apply_effect_for(commit), self.store.get(commit.update))
        except (BlobError, FrameError, DigestMismatch) as exc:
            where = f"{self._folder.chain.name}:{commit.header.seq + 1}"
            raise TapeError(f"{where}: {describe_commit(commit)}: {exc}") from exc
        self._loaded[commit.fragment] = commit.version

    def rebuild(self, fragment: FragmentId, version: Version, state_digest: Digest) -> bool:
        """Rebuild that version of the fragment in `outer`, and return whether the folder's data sufficed."""
        loaded = self._loaded.get(fragment)
        if loaded is None or loaded > version or not self._holds_updates(fragment, loaded, version):
            for stored in reversed(self._stored[fragment]):
                if stored.version <= version and self._holds_updates(fragment, stored.version, version):
                    stored.load()
                    self._loaded[fragment] = stored.version
                    break
            else:
                return False
        for each in range(self._loaded[fragment] + 1, version + 1):
            self._apply(self._by_version[fragment, Version(each)])
        return fragment_digest(self.outer.theta(fragment)) == state_digest

    def _holds_updates(self, fragment: FragmentId, after: Version, until: Version) -> bool:
        commits = [self._by_version.get((fragment, Version(each))) for each in range(after + 1, until + 1)]
        return all(commit is not None and self.store.has(commit.update) for commit in commits)


class MergeReplay:
    """Repeats every merge on a tape that became a commit, and compares the result."""

    def __init__(self, update_replay: UpdateReplay, manifest: RunManifest) -> None:
        self._update_replay = update_replay
        self._manifest = manifest
        self.num_redone = 0
        self.num_missing = 0
        """The commits that could not be repeated, because a contribution to them or to an earlier merge is missing."""
        self.sealed: list[tuple[Commit, Digest]] = []
        """The commits that the tape says this peer signed and stored, with their digests."""
        self._boot: TapeBoot | None = None
        self._reset()

    def _reset(self) -> None:
        """Clear the replay's state where the tape shows a restart, because the new process had only its stored data."""
        update_replay = self._update_replay
        self._outer = OuterState(
            update_replay.layout, with_momentum=True, with_residual=True, updates_kept=update_replay.updates_kept
        )
        self._from_chain: dict[FragmentId, tuple[Version, Digest]] = {}
        """The version and digest of each fragment whose state came from the chain instead of a local merge."""
        self._own: set[FragmentId] = set()
        """The fragments in `_outer` that match the recorded process's state, including its residual."""
        self._orders: dict[tuple[FragmentId, int, int], deque[Merge]] = defaultdict(deque)
        self._seals: dict[tuple[Term, Seq], Commit] = {}
        self._outcomes: dict[tuple[FragmentId, Version], MergeOutcome | MergeError] = {}

    def watch(self, part: TapeBoot, record: TapeEvent, effects: Sequence[Effect]) -> str | None:
        """Process the next tape record and its effects, and describe any difference from what was committed.

        Raises TapeError if an update that a merge depends on can't be reapplied.
        """
        if part is not self._boot:
            self._boot = part
            self._reset()
        difference = self._on_event(record)
        for effect in effects:
            if isinstance(effect, Merge):
                self._orders[effect.fragment, effect.round, effect.attempt].append(effect)
            elif isinstance(effect, Seal) and isinstance(effect.entry, Commit):
                self._seals[effect.entry.header.term, effect.entry.header.seq] = effect.entry
        return difference

    def _on_event(self, record: TapeEvent) -> str | None:
        event = record.event
        match event:
            case FoundRun():
                for p, digest in enumerate(event.state_digests):
                    self._set_from_chain(FragmentId(p), Version(0), digest)
            case SnapshotLoaded():
                for p, head in enumerate(event.heads):
                    self._set_from_chain(FragmentId(p), head.version, head.state_digest)
            case FragmentReplaced():
                self._set_from_chain(event.fragment, event.version, event.state_digest)
            case Applied():
                if event.fragment not in self._own or self._outer.version(event.fragment) != event.version:
                    self._set_from_chain(event.fragment, event.version, event.state_digest)
            case Merged() | MergeFailed():
                orders = self._orders[event.fragment, event.round, event.attempt]
                order = orders.popleft() if orders else None
                if isinstance(event, Merged) and order is not None:
                    self._merge(order)
            case Sealed():
                commit = self._seals.pop((event.term, event.seq), None)
                if commit is not None:
                    self.sealed.append((commit, event.digest))
                    return self._check_commit(commit)
        return None

    def _set_from_chain(self, fragment: FragmentId, version: Version, digest: Digest) -> None:
        self._own.discard(fragment)
        self._from_chain[fragment] = version, digest

    def _merge(self, order: Merge) -> None:
        key = order.fragment, order.version
        self._outcomes.pop(key, None)
        if not self._is_ready(order) or not all(self._update_replay.store.has(each.blob) for each in order.inputs):
            return
        try:
            self._outcomes[key] = self._outer.merge(order, self._update_replay.store.get, self._manifest)
        except MergeError as exc:
            self._outcomes[key] = exc

    def _is_ready(self, order: Merge) -> bool:
        """Load the state that the merge started from, and return whether it is available."""
        fragment = order.fragment
        loaded = self._from_chain.get(fragment)
        if loaded is not None:
            if not self._update_replay.rebuild(fragment, *loaded):
                return False
            self._outer.copy_fragment_from(fragment, self._update_replay.outer)
            self._from_chain.pop(fragment)
            self._own.add(fragment)
        return fragment in self._own and self._outer.version(fragment) == order.version - 1

    def _check_commit(self, commit: Commit) -> str | None:
        if commit.restores:
            self._set_from_chain(commit.fragment, commit.version, commit.state_digest)
            return None
        outcome = self._outcomes.pop((commit.fragment, commit.version), None)
        if outcome is None:
            self.num_missing += 1
            self._own.discard(commit.fragment)  # the residual is unknown, so later merges can't be checked
            self._from_chain.pop(commit.fragment, None)
            return None
        if isinstance(outcome, MergeError):
            return f"{describe_commit(commit)} can't be merged again: {outcome.reason}"
        digests = {
            "update": (blob_ref(outcome.frame).digest, commit.update.digest),
            "state": (outcome.state_digest, commit.state_digest),
            "momentum": (outcome.momentum_digest, commit.momentum_digest),
        }
        for what, (redone, committed) in digests.items():
            if redone != committed:
                name = describe_commit(commit)
                return f"{name} merged again has {what} {redone[:12]}, but the commit says {committed[:12]}"
        self._outer.commit(commit.fragment, commit.version)
        self.num_redone += 1
        return None


def difference_to_chain(folder: RunDir, sealed: Sequence[tuple[Commit, Digest]]) -> str | None:
    """Describe the first signed commit that is missing or different in the chain. Raises RunDirError.

    Call this after reading the tape, because an entry is stored before the tape records it.
    """
    log = dict(read_log(folder.chain))
    first = min((entry.header.seq for entry in log.values() if entry.kind != "reform"), default=0)
    for commit, digest in sealed:
        entry = log.get(digest)
        if commit.header.seq < first and base_path(folder.chain).exists():
            continue
        if entry is None:
            return f"{folder.chain.name}: {describe_commit(commit)} was sealed as {digest[:12]}, which is not there"
        if not isinstance(entry, Commit) or _without_text(entry) != _without_text(commit):
            return f"{folder.chain.name}: {describe_commit(commit)} is not what the tape says was sealed"
    return None


def _without_text(commit: Commit) -> Commit:
    """Blank a commit's reasons: the chain has them in the wording of the version that signed it."""
    return replace(
        commit,
        close_reason="",
        left_out=tuple(replace(each, reason="") for each in commit.left_out),
        standings=tuple(replace(each, reason="") for each in commit.standings),
    )


def replay(tape: Path) -> ReplayResult:
    """Replay a peer's event log, and check that it reproduces the recorded behaviour.

    If the tape is in a peer's folder, this also reapplies the stored updates, repeats the merges whose contributions
    were kept, and compares the digests. Nothing is written, so the peer may be running. Events that a release with
    another revision of the core recorded are only read, and their checksums verified.

    Args:
        tape: The path of a `tape.jsonl`.

    Returns:
        Counts of what was checked. Its `divergence` describes the first difference, or is None if there is none.

    Raises:
        TapeError: The tape can't be read, or a stored update does not produce the committed state.
        RunDirError: The peer's folder is damaged.
    """
    folder = RunDir(tape.parent)
    folder.check_kinds()
    if not (folder.manifest.exists() and folder.chain.exists()):
        return replay_tape(tape)
    manifest = read_manifest(folder)
    update_replay = UpdateReplay(folder, manifest)
    merge_replay = MergeReplay(update_replay, manifest)
    result = replay_tape(tape, watch=merge_replay.watch if update_replay.holds_momentum else None)
    result.merges_redone, result.merges_missing = merge_replay.num_redone, merge_replay.num_missing
    if result.divergence is None:
        result.divergence = difference_to_chain(folder, merge_replay.sealed)
    if result.divergence is None:
        result.updates_checked = update_replay.redo_all()
    return result
