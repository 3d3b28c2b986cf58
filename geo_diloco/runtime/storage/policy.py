"""Keep the newest access policy on disk, so that neither a restart nor a reform can undo it."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from geo_diloco import system
from geo_diloco.errors import RemoteProtocolError, RunDirError
from geo_diloco.manifest import RunManifest
from geo_diloco.protocol.access import first_policy
from geo_diloco.runtime.storage.disk import atomic_write
from geo_diloco.runtime.wire.signed import LINE_BYTES_MAX, open_amendment

POLICY_FILE = "access.json"


class PolicyStore:
    """Holds the owner's signed order with the highest policy serial. Without a folder it lives in memory."""

    def __init__(self, manifest: RunManifest, folder: Path | None = None) -> None:
        self._run, self._owner = manifest.run_id(), manifest.founder
        self._path = None if folder is None else folder / POLICY_FILE
        self.current = first_policy(manifest)
        self.signed = ""
        """The order that holds `current`; empty for the manifest's policy."""
        self.listeners: list[Callable[[], None]] = []
        """Callbacks that run after each change of policy."""
        if self._path is not None and self._path.exists():
            try:
                self.offer(system.read_file(self._path, LINE_BYTES_MAX).decode())
            except (OSError, UnicodeDecodeError, RemoteProtocolError) as exc:
                raise RunDirError(
                    f"{self._path} is unreadable: {exc}; remove it, and the run's other peers will supply it again"
                ) from exc

    def offer(self, signed: str) -> bool:
        """Adopt the order's policy if it is newer. Raises RemoteProtocolError unless this run's owner signed it."""
        if signed == self.signed:
            return False
        order, signer = open_amendment(signed)
        policy = order.changes.access
        if signer != self._owner or order.run != self._run or policy is None:
            raise RemoteProtocolError("not an access policy of this run's owner", peer=signer)
        if policy.serial <= self.current.serial:
            return False
        self.current, self.signed = policy, signed
        for listener in list(self.listeners):
            listener()
        return True

    def save(self) -> None:
        """Write and sync the current policy. Raises OSError."""
        if self._path is not None and self.signed:
            atomic_write(self._path, self.signed.encode())
