"""Snapshots that are made in one call."""

from __future__ import annotations

from geo_diloco.runtime.storage.snapshots import ChainPosition, SnapshotStore, StoredSnapshot


def make_snapshot(snapshots: SnapshotStore, position: ChainPosition) -> StoredSnapshot:
    """Capture and store a snapshot on the calling thread."""
    return snapshots.store(snapshots.capture(position))
