"""Rebuild a founder's folder from a backup location and the owner's key."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from geo_diloco import system
from geo_diloco.common.observability import TaskProgress, stderr_log
from geo_diloco.config import PeerConfig, default_root, peer_config_from
from geo_diloco.errors import BackupError, BlobError, RemoteProtocolError, RunDirError
from geo_diloco.manifest import PeerId, RunId
from geo_diloco.node.addresses.settings import with_stored_settings
from geo_diloco.node.backup.record import VerifiedBackup, open_document, open_record
from geo_diloco.node.backup.repository import ASSETS, RECORD, BackupRepository, DocumentKind, lineage_of
from geo_diloco.node.backup.takeover import RESTORED_FILE
from geo_diloco.node.folder.credentials import INVITES_FILE
from geo_diloco.node.folder.registry import register_folder
from geo_diloco.node.folder.rundir import RunDir, disk_failures, hold
from geo_diloco.node.startup.corpus import served_blobs
from geo_diloco.protocol.access import AccessPolicy
from geo_diloco.protocol.amendments import AmendmentOrder, Changes, newest_number
from geo_diloco.protocol.messages import BlobRef, is_partly_restored
from geo_diloco.runtime.discovery.contacts import Contacts, contacts_from_json
from geo_diloco.runtime.net.access import AccessControl
from geo_diloco.runtime.net.signing import signed_session
from geo_diloco.runtime.storage.assets import AssetStore, ref_of
from geo_diloco.runtime.storage.chain import StoredBase, base_path
from geo_diloco.runtime.storage.description import DESCRIPTION_FILE
from geo_diloco.runtime.storage.disk import DiskError, atomic_write
from geo_diloco.runtime.storage.people import PEOPLE_FILE, HiddenStore
from geo_diloco.runtime.storage.policy import POLICY_FILE, PolicyStore
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.wire.authorization import Principal
from geo_diloco.runtime.wire.credentials import derive_token, token_key
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.signed import seal_amendment, seal_snapshot
from geo_diloco.runtime.wire.urls import address_from_url, url_from_address
from geo_diloco.tools.admin.locate import LocatedPeer, PeerFinder
from geo_diloco.tools.admin.owner import ANSWER_S, lease_scaled


@dataclass(frozen=True, kw_only=True)
class RestoredRun:
    """The result of `restore`."""

    run: RunId
    run_dir: Path
    commits: int
    created_at: int
    """When the backup was made, in Unix seconds."""
    finished: bool
    invites_valid: bool
    """False if the token could not be recovered and was rotated."""


def restore(
    url: str | Path,
    key: str | Path,
    *,
    run_dir: str | Path | None = None,
    force: bool = False,
    use_revoked: bool | None = None,
) -> RestoredRun:
    """Rebuild a founder's folder from the newest intact backup.

    `found` resumes the run from the restored folder, and `export` reads its model.

    Args:
        url: The backup location, a folder or a URL such as `s3://BUCKET/PATH`.
        key: The owner's `key.pem`.
        run_dir: The folder to restore into. Defaults to the run's folder in the state directory.
        force: Whether to skip the check that none of the run's peers is still running, and to go on without the
            newest access policy if that is damaged.
        use_revoked: How to treat a backup whose signer has lost its standby rights: True uses it, False skips it,
            and None raises `BackupError`.

    Returns:
        An object with the `run` id, the `run_dir`, the backup's `commits` and `created_at` (Unix seconds), whether the
        run is `finished`, and whether its existing invites still work (`invites_valid`).

    Raises:
        ConfigError: `url` is not a valid backup location.
        BackupError: No usable backup exists, the key is not the owner's, or the run is still running.
        RunDirError: The folder is in use, holds another peer's files, or can't be written.
    """
    config, key = peer_config_from({"backup": url, "run_dir": run_dir}), Path(key).expanduser()
    if not config.backup:
        raise BackupError("no backup location is named; give the URL that the run had as --backup")
    if not key.is_file():
        raise BackupError(f"{key} is not a file; give --key with the founder's key.pem")
    with closing(_Restorer(config, key, force=force, use_revoked=use_revoked)) as restorer:
        return restorer.run()


class _Restorer:
    def __init__(self, config: PeerConfig, key: Path, *, force: bool, use_revoked: bool | None) -> None:
        self._force, self._use_revoked = force, use_revoked
        self._untrusted: set[str] = set()
        self._config, self._key, self._url = config, key, config.backup
        self._owner = Identity.load_or_create(key, repair="give an intact copy of the founder's key.pem")
        self._repository = BackupRepository(self._url)
        self._log = stderr_log(None, level="info")

    def close(self) -> None:
        self._log.close()

    def run(self) -> RestoredRun:
        names = self._repository.backups()
        backups = self._read_records([name for name, is_complete in names.items() if is_complete])
        policy = self._read_policy(list(backups.values()))
        backups = self._complete_models_first(self._screen_signers(backups, policy))
        self._check_consent(next(iter(backups)), backups)
        newest = next(iter(backups.values()))
        run = newest.snapshot.run
        root = self._config.run_dir or default_root(run)
        if not self._force and not newest.is_finished:
            self._check_no_peer_is_running(newest, policy.current)
        folder = hold(root)
        try:
            with disk_failures(root):
                self._check_folder(folder)
                atomic_write(root / RESTORED_FILE, str(max(map(lineage_of, names))).encode())
                backup = self._download_weights(backups, BlobStore(folder.blobs))
                self._download_assets(backup, AssetStore(folder.assets))
                invites_valid = self._write_access(backup, policy, folder)
                self._write_state(backup, folder)
                register_folder(root)
                if is_partly_restored(backup.snapshot.heads):
                    cancel = system.command_line(["geo-diloco", "rollback", str(root), "--cancel"])
                    self._warn(f"this backup was made during a rollback; after `start`, run `{cancel}` to train on")
        except DiskError as exc:
            raise RunDirError(f"{exc}; repeat the command to continue") from exc
        finally:
            folder.release()
        return RestoredRun(
            run=run,
            run_dir=root,
            commits=_commits(backup),
            created_at=backup.record.created_at,
            finished=backup.is_finished,
            invites_valid=invites_valid,
        )

    def _warn(self, text: str) -> None:
        self._log.note("restore", text, level="warning")

    def _all_damaged(self) -> BackupError:
        return BackupError(f"every backup at {self._url} is damaged; try another copy or version of that location")

    def _read_records(self, names: Sequence[str]) -> dict[str, VerifiedBackup]:
        runs, backups = self._repository.runs(), {}
        if not runs or not names:
            raise BackupError(f"{self._url} holds no complete backup; give the URL that the run had as --backup")
        if len(runs) > 1:
            raise BackupError(f"{self._url} names {len(runs)} runs; remove the other runs' geo-diloco-run-* files")
        for name in names:
            try:
                backups[name] = open_record(self._repository.location.read(f"{name}/{RECORD}"), runs[0])
            except (BlobError, RemoteProtocolError) as exc:
                self._warn(f"skipping the damaged {name}: {exc}")
        if not backups:
            raise self._all_damaged()
        manifest = next(iter(backups.values())).manifest
        if manifest.founder != self._owner.peer_id:
            raise BackupError(
                f"{self._key} is not the owner's key of the run at {self._url} ({manifest.name!r}, {runs[0][:12]}); "
                "give the key.pem from that run's founder, or this key's own backup location"
            )
        return backups

    def _screen_signers(self, backups: dict[str, VerifiedBackup], policy: PolicyStore) -> dict[str, VerifiedBackup]:
        """Record the backups whose signer has lost its rights, and leave them out if the owner chose to."""
        first = next(iter(backups.values()))
        access = AccessControl(first.manifest, policy, Principal(first.snapshot.run, self._owner))
        self._untrusted = {name for name, backup in backups.items() if not backup.is_trusted(access)}
        if self._use_revoked is not False or self._untrusted == backups.keys():
            return backups
        return {name: backup for name, backup in backups.items() if name not in self._untrusted}

    def _check_consent(self, name: str, backups: dict[str, VerifiedBackup]) -> None:
        """Raise BackupError unless this backup is trusted, or the owner has agreed to use it."""
        if self._use_revoked or name not in self._untrusted:
            return
        command = ["geo-diloco", "restore", self._url, "--key", str(self._key), *["--force"] * self._force]
        command += ["--run-dir", str(self._config.run_dir)] if self._config.run_dir else []
        use, skip = (system.command_line([*command, flag]) for flag in ("--use-revoked", "--skip-revoked"))
        names = list(backups)
        older = next((backups[each] for each in names[names.index(name) :] if each not in self._untrusted), None)
        other = f"To go back to commit {_commits(older)}, run `{skip}`" if older else "No trusted backup is left"
        raise BackupError(
            f"the backup of commit {_commits(backups[name])} is signed by peer {backups[name].signer[:8]}, which was "
            f"revoked or cannot show a valid standby invite, and may have forged it. {other}. If you trust this "
            f"backup, run `{use}`"
        )

    def _complete_models_first(self, backups: dict[str, VerifiedBackup]) -> dict[str, VerifiedBackup]:
        """Order the backups so that partly rolled-back models, which a stored backup may hold, come last."""
        ordered = dict(sorted(backups.items(), key=lambda each: is_partly_restored(each[1].snapshot.heads)))
        if (newest := next(iter(backups))) != next(iter(ordered)):
            self._warn(f"skipping {newest}, which was made during a rollback")
        return ordered

    def _documents(self, kind: DocumentKind) -> Iterator[tuple[bytes, PeerId]]:
        for name in self._repository.documents(kind):
            try:
                yield open_document(self._repository.location.read(name))
            except BlobError as exc:
                self._warn(f"skipping the damaged {name}: {exc}; review `geo-diloco access` after starting")

    def _read_policy(self, backups: Sequence[VerifiedBackup]) -> PolicyStore:
        """Return the newest access policy of all backups, so that restoring older weights undoes no revocation."""
        policy = PolicyStore(backups[0].manifest)
        documents = [body.decode(errors="replace") for body, _ in self._documents("policy")]
        for signed in filter(None, (*(each.record.policy for each in backups), *documents)):
            try:
                policy.offer(signed)
            except RemoteProtocolError as exc:
                self._warn(f"skipping an access policy: {exc}")
        newest = next(iter(self._repository.documents("policy")), "0")
        if int(newest.rpartition("-")[2]) > policy.current.serial and not self._force:
            raise BackupError(
                f"the newest access policy, {newest}, is damaged, so peers that you have revoked might return",
                remedy="repeat the command with --force, start the run, and then run `geo-diloco rotate-token RUN_DIR`",
            )
        return policy

    def _check_no_peer_is_running(self, backup: VerifiedBackup, policy: AccessPolicy) -> None:
        position = backup.base.position
        known = Contacts(tuple(each.address for each in (position.opened, *position.roster) if each))
        for body, _ in self._documents("contacts"):
            with suppress(RemoteProtocolError):
                known = known.before(contacts_from_json(body))
        owner = Principal(backup.snapshot.run, self._owner)
        if address := asyncio.run(_live_address(owner, known, policy, lease_scaled(ANSWER_S, backup.manifest))):
            raise BackupError(
                f"the run is still alive at {address}, and restoring would discard its newer work; use `geo-diloco "
                "reform` if it is stuck, or stop that peer, or pass --force"
            )

    def _check_folder(self, folder: RunDir) -> None:
        """Raise RunDirError if the folder holds another peer's files. Those of an interrupted restore are allowed."""
        taken = [folder.manifest, folder.identity_key]
        if not (folder.root / RESTORED_FILE).exists():
            taken += [folder.chain, folder.vote, folder.blobs, folder.assets, folder.state]
        if folder.key.exists() and Identity.load_or_create(folder.key).peer_id != self._owner.peer_id:
            taken.append(folder.key)
        if path := next(filter(os.path.lexists, taken), None):
            raise RunDirError(f"{folder.root} already holds {path.name}; restore into a new folder with --run-dir")

    def _download(self, what: str, source: str, refs: Sequence[BlobRef], store: BlobStore) -> Iterator[BlobError]:
        """Fetch the blobs that the store lacks, and yield an error for each damaged one."""
        refs = [ref for ref in dict.fromkeys(refs) if not store.has(ref)]
        if not refs:
            return
        size = sum(ref.size for ref in refs)
        if why := store.why_full(size):
            raise DiskError(why)
        progress = TaskProgress(self._log, "restore", f"downloading {what}", size)
        for ref in refs:
            try:
                store.put_stream(ref, self._repository.location.download(source, ref))
            except DiskError:
                raise
            except BlobError as exc:
                yield exc
            progress.update(progress.done + ref.size)

    def _download_weights(self, backups: dict[str, VerifiedBackup], store: BlobStore) -> VerifiedBackup:
        for name, backup in backups.items():
            self._check_consent(name, backups)
            refs = (*backup.snapshot.theta, *backup.snapshot.momentum)
            store.sweep({ref.digest for ref in refs})
            if (damage := next(self._download("the weights", name, refs, store), None)) is None:
                return backup
            self._warn(f"skipping the damaged {name}: {damage}")
        raise self._all_damaged()

    def _download_assets(self, backup: VerifiedBackup, store: AssetStore) -> None:
        assets = backup.manifest.assets
        for damage in self._download("the assets", ASSETS, list(map(ref_of, store.restore(assets))), store.blobs):
            self._warn(str(damage))
        for asset in store.restore(assets):
            raise BackupError(
                f"{asset.name} is damaged at {self._url}; put a copy at {store.root / asset.name} and try again"
            )
        corpus = served_blobs(backup.manifest, store.root, mirror=True)
        if lost := sum(1 for _ in self._download("the corpus", ASSETS, corpus, store.blobs)):
            self._warn(f"{lost} chunk(s) of the corpus are damaged; `start` rebuilds them if the source files exist")

    def _write_access(self, backup: VerifiedBackup, store: PolicyStore, folder: RunDir) -> bool:
        """Write the key, token, policy and list of invites. Return whether existing invites stay valid."""
        manifest, snapshot, policy = backup.manifest, backup.snapshot, store.current
        tokens = [derive_token(self._owner, snapshot.run if policy.generation else manifest.nonce, policy.generation)]
        with suppress(OSError, UnicodeDecodeError):  # an older run's first token is random
            tokens.append(RunDir(self._key.parent).token.read_text("ascii").strip())
        token = next((each for each in tokens if token_key(each) == policy.token_key), "")
        is_lost = not token and (bool(policy.token_key) or manifest.admission == "token")
        if is_lost:
            generation = policy.generation + 1
            token = derive_token(self._owner, snapshot.run, generation)
            policy = replace(policy, serial=policy.serial + 1, generation=generation, token_key=token_key(token))
            number, changes = newest_number(snapshot.amended) + 1, Changes(access=policy)
            order = AmendmentOrder(run=snapshot.run, branch=snapshot.branch, number=number, changes=changes)
            store.offer(seal_amendment(order, self._owner))
        invites = next((body for body, signer in self._documents("invites") if signer == manifest.founder), b"")
        for path, data in (
            (folder.key, self._key.read_bytes()),
            (folder.token, token.encode()),
            (folder.root / POLICY_FILE, store.signed.encode()),
            (folder.root / INVITES_FILE, invites),
        ):
            if data:
                atomic_write(path, data, mode=0o600)
        return not is_lost

    def _write_state(self, backup: VerifiedBackup, folder: RunDir) -> None:
        """Write the files of a compacted folder. The manifest comes last: nothing can start without it."""
        record, snapshot = backup.record, backup.snapshot
        folder.state.mkdir(exist_ok=True)
        signed = seal_snapshot(snapshot, self._owner)
        atomic_write(folder.state / f"snapshot-{snapshot.seq:012d}.json", signed.to_line().encode())
        base = StoredBase.sealed(backup.base, self._owner, record.proof)
        atomic_write(base_path(folder.chain), base.to_bytes())
        atomic_write(folder.chain, "".join(f"{each.to_line()}\n" for each in record.entries).encode())
        atomic_write(folder.layout, record.layout.encode())
        if description := next((body for body, _ in self._documents("description")), b""):
            atomic_write(folder.root / DESCRIPTION_FILE, description)
        if record.people:
            atomic_write(folder.root / PEOPLE_FILE, record.people.encode())
        hidden = HiddenStore(folder.root, run=snapshot.run, owner=backup.manifest.founder)
        for body, _ in self._documents("hidden"):
            with suppress(RemoteProtocolError):
                hidden.offer(body.decode("ascii", "replace"))
        hidden.sync()
        if backup.is_finished:
            (folder.root / RESTORED_FILE).unlink()
        else:
            with_stored_settings(folder, self._config)
        atomic_write(folder.manifest, record.manifest.encode())


def _commits(backup: VerifiedBackup) -> int:
    return sum(head.version for head in backup.snapshot.heads)


async def _live_address(owner: Principal, known: Contacts, policy: AccessPolicy, timeout_s: float) -> str | None:
    async def accept(peer: LocatedPeer) -> str | None:
        return None if policy.revokes(PeerId(peer.status.peer)) else address_from_url(peer.url)

    if not known.addresses:
        return None
    invite = Invite(run=owner.run, bootstraps=(), contacts=known.addresses[:1])
    async with signed_session(owner) as session:
        finder = PeerFinder(session, invite, map(url_from_address, known.addresses), timeout_s=timeout_s)
        return await finder.first(accept)
