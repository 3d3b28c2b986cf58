"""Encode and verify a backup's record: everything that a restore needs except the blobs."""

from __future__ import annotations

from dataclasses import dataclass, replace

from pydantic import BaseModel, ValidationError

from geo_diloco.config import manifest_from_bytes
from geo_diloco.errors import BackupError, BlobError, RemoteProtocolError
from geo_diloco.manifest import PeerId, RunId, RunManifest, run_id_from_bytes
from geo_diloco.protocol.events import ChainBase
from geo_diloco.protocol.messages import Snapshot
from geo_diloco.runtime.net.access import AccessControl, AccessDenied
from geo_diloco.runtime.wire.credentials import Credential
from geo_diloco.runtime.wire.identity import Identity, verify
from geo_diloco.runtime.wire.proof import check_base
from geo_diloco.runtime.wire.signed import Signed, open_base, open_snapshot

BACKUP_VERSION = 1


class _DocumentHeader(BaseModel):
    version: int
    signer: PeerId
    signature: str


def seal_document(body: bytes, identity: Identity) -> bytes:
    """Return the body after a header line with the format version and a signature."""
    signature = identity.sign(_statement(BACKUP_VERSION, body))
    header = _DocumentHeader(version=BACKUP_VERSION, signer=identity.peer_id, signature=signature)
    return header.model_dump_json().encode() + b"\n" + body


def open_document(data: bytes) -> tuple[bytes, PeerId]:
    """Return the body and its signer. Raises BlobError if it is damaged, and BackupError if it is too new."""
    line, _, body = data.partition(b"\n")
    try:
        header = _DocumentHeader.model_validate_json(line)
    except ValidationError as exc:
        raise BlobError("its header is unreadable") from exc
    if not verify(header.signer, _statement(header.version, body), header.signature):
        raise BlobError("its signature does not match")
    if header.version != BACKUP_VERSION:
        raise BackupError(f"the backup has format {header.version}, not {BACKUP_VERSION}; upgrade geo-diloco")
    return body, header.signer


def _statement(version: int, body: bytes) -> bytes:
    return f"geo-diloco backup {version}\n".encode() + body


class BackupRecord(BaseModel):
    created_at: int
    """Unix time in seconds."""
    manifest: str
    layout: str
    policy: str
    snapshot: Signed
    base: Signed
    """The ledger at the snapshot, which includes the data position."""
    proof: tuple[Signed, ...]
    entries: tuple[Signed, ...]
    """The snapshot's entry, followed by `finished` if the run has ended."""
    credential: str = ""
    """The writer's credential, which shows whether its invite is still valid. A stored record may have none."""
    former: tuple[Signed, ...] = ()
    """The pages of the base's former contributors."""
    people: str = ""
    """The file that says whose each machine is."""


@dataclass(frozen=True)
class VerifiedBackup:
    record: BackupRecord
    manifest: RunManifest
    snapshot: Snapshot
    base: ChainBase
    signer: PeerId

    @property
    def is_finished(self) -> bool:
        return len(self.record.entries) > 1

    def is_trusted(self, access: AccessControl) -> bool:
        """Return whether the signer may still serve. A former syncer can sign any weights, even once revoked."""
        policy, text = access.policy.current, self.record.credential
        # A revoked syncer could also extend the proof to elect a new identity of its own.
        has_revoked_syncer = any(policy.revokes(each.signer) for each in self.record.proof)
        if not (has_revoked_syncer or policy.revoked_invites or policy.generation):
            return True
        try:
            access.check(self.signer, Credential.parse(text) if text else None, "standby")
        except (AccessDenied, RemoteProtocolError):
            return False
        return True


def open_record(data: bytes, run: RunId) -> VerifiedBackup:
    """Check that an elected syncer of this run wrote the record. Raises BlobError or RemoteProtocolError."""
    body, signer = open_document(data)
    try:
        record = BackupRecord.model_validate_json(body)
    except ValidationError as exc:
        raise BlobError("its record is malformed") from exc
    if run_id_from_bytes(record.manifest.encode()) != run:
        raise BlobError("it belongs to another run")
    manifest = manifest_from_bytes(record.manifest.encode())
    snapshot, base = open_snapshot(record.snapshot), open_base(record.base, run, record.former)
    at = base.position
    # A syncer writes its last backup after handing over, so every signer of the proof counts as the current syncer.
    if at.opened is None or all(each.signer != signer for each in record.proof):
        raise BlobError("no syncer of this run signed it")
    check_base(replace(record.base, signer=at.opened.syncer), base, record.proof, run=run, founder=manifest.founder)
    if not record.entries or not snapshot.head_digest == record.entries[0].digest == at.head_digest:
        raise BlobError("its weights and its ledger are from different entries")
    return VerifiedBackup(record, manifest, snapshot, base, signer)
