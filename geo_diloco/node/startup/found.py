"""Prepare a founder's folder and state, for a new or a resumed run, and write the invite.

A new manifest gets the founder's public key and a nonce, which make the run id unique. A resumed run loads its newest
snapshot, and the state machine applies later updates once they are durable again. Without a usable snapshot, the
initial weights (Theta_0) are rebuilt from the manifest.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import shutil
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from torch import nn

from geo_diloco import system
from geo_diloco.common.observability import EventLog, stderr_log
from geo_diloco.config import (
    PeerConfig,
    changed_manifest,
    load_manifest,
    manifest_from_bytes,
)
from geo_diloco.data.multiple_choice import store_questions
from geo_diloco.data.stdlib import offer_stdlib
from geo_diloco.errors import BlobError, ConfigError, DigestMismatch, LayoutError, RunDirError
from geo_diloco.learner.evaluation.cost import is_large
from geo_diloco.manifest import (
    BranchId,
    Digest,
    FragmentId,
    PeerId,
    RunId,
    RunManifest,
    Version,
)
from geo_diloco.models.builder import initial_trainable, run_layout
from geo_diloco.models.pretrained import prepare_model, resolve_manifest
from geo_diloco.models.streaming import is_held
from geo_diloco.node.addresses.invites import lan_addresses, reachable_maddrs, shareable
from geo_diloco.node.addresses.settings import bootstraps_of
from geo_diloco.node.context import NodeContext
from geo_diloco.node.folder.credentials import write_invite, write_owner_invites
from geo_diloco.node.folder.founding import default_roots, draft_folder, settle_draft
from geo_diloco.node.folder.rundir import RunDir, disk_failures, hold, joined_snapshot, origin_digest, read_manifest
from geo_diloco.node.handlers.archive import check_kept_room
from geo_diloco.node.handlers.elector import read_vote_record
from geo_diloco.node.resources.disk import keeps_history
from geo_diloco.node.resources.estimates import can_run_model, check_resources, mapped_threads, memory_budget
from geo_diloco.node.resources.weights import parameters_in_files
from geo_diloco.node.startup.consent import record_founder
from geo_diloco.node.startup.corpus import check_served_corpus, prepare_corpus
from geo_diloco.node.startup.repair import open_chain, reconnect_chain
from geo_diloco.node.startup.scan_journal import JOURNALS, ScanJournals
from geo_diloco.node.startup.scratch import map_state_if_needed
from geo_diloco.numerics.fragments import (
    Layout,
    fragment_digest,
    gather,
    layout_for_run,
    split_threshold,
)
from geo_diloco.protocol.ballots import Opened
from geo_diloco.protocol.events import SnapshotLoaded
from geo_diloco.protocol.messages import Found, FragmentHead
from geo_diloco.protocol.plan import has_adaptive_budget
from geo_diloco.runtime.discovery.contacts import Contacts
from geo_diloco.runtime.outer_state import OuterState
from geo_diloco.runtime.storage.assets import AssetStore
from geo_diloco.runtime.storage.disk import StoreFullError, atomic_write
from geo_diloco.runtime.storage.policy import PolicyStore
from geo_diloco.runtime.storage.snapshots import load_snapshot, snapshot_loaded_event, snapshots_in
from geo_diloco.runtime.wire.credentials import derive_token, token_key
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.invite import BOOTSTRAPS_MAX, CONTACTS_MAX, Invite
from geo_diloco.runtime.wire.signed import Signed
from geo_diloco.runtime.wire.urls import is_bootstrap_url

ROTATIONS_AHEAD = 64
"""How many rotations a token may be ahead of the stored access policy, which the chain restores if it was lost."""
_REPAIR = "restart a standby of the run, or run `geo-diloco restore URL` on its backup"


def prepare_founder(source: Path | RunManifest, config: PeerConfig, *, quiet: bool = False) -> NodeContext:
    """Create a run from a manifest or its file, or resume one from its folder. Raises UserError."""
    if isinstance(source, Path) and source.is_dir():
        if config.run_dir is not None and os.path.realpath(config.run_dir) != os.path.realpath(source):
            raise ConfigError(
                f"--run-dir {config.run_dir}: {source} is already a run's folder, and it resumes where it is"
            )
        return resume_founder(source, config, quiet=quiet)
    if isinstance(source, Path):
        manifest = load_manifest(source)
    else:  # validate a manifest built in code, so that every peer can parse it
        manifest = changed_manifest(source, {}, source="the manifest given")
    return _create_run(manifest, config, quiet=quiet)


def resume_founder(root: Path, config: PeerConfig, *, quiet: bool = False) -> NodeContext:
    """Lock a founder's folder and load a state from which its chain can continue. Raises RunDirError."""
    _check_can_resume(RunDir(root))
    run_dir = hold(root)
    try:
        with disk_failures(root):
            return _resume(run_dir, config, quiet=quiet)
    except BaseException:
        run_dir.release()
        raise


def _check_can_resume(folder: RunDir) -> None:
    """Raise RunDirError unless the folder is a founder's. Writes nothing."""
    if not folder.root.is_dir():
        raise RunDirError(f"{folder.root} is not a folder; give the run directory that `geo-diloco start` named")
    if not folder.manifest.exists():
        raise RunDirError(
            f"{folder.root} is not a run directory: no manifest.json; if it is lost, copy it from another peer"
        )
    if not folder.key.exists():
        raise RunDirError(
            f"{folder.root} has no key.pem: only the founder's folder can be resumed; "
            "restore the key if it is lost, or repeat `join` for a standby"
        )


def _create_run(manifest: RunManifest, config: PeerConfig, *, quiet: bool) -> NodeContext:
    """Create a new run's folder. A default folder is named last, because the run id depends on its contents."""
    root = config.run_dir or draft_folder()
    is_new = not os.path.lexists(root)
    run_dir = hold(root)
    try:
        _check_is_free(run_dir)
        with disk_failures(root):
            for stale in (run_dir.manifest, run_dir.layout, run_dir.token, run_dir.tape, run_dir.addresses):
                stale.unlink(missing_ok=True)  # left by a failed founding
            atomic_write(run_dir.origin, origin_digest(manifest))
            with ScanJournals((config.run_dir or root.parent) / JOURNALS) as journals:
                manifest, model, layout, allocated = _complete_manifest(manifest, run_dir, config, journals)
            if config.run_dir is None:
                run_dir.root = settle_draft(root, manifest.run_id())
            run_dir.lock_identity(manifest.founder)
            ctx = _open_context(run_dir, manifest, layout, config, quiet=quiet)
            map_state_if_needed(ctx, allocated_bytes=allocated)
            atomic_write(run_dir.layout, layout.to_json().encode())
            _start_from_theta_0(ctx, model)
            check_served_corpus(manifest, ctx.assets, ctx.log, data_dir=config.data_dir)
            record_founder(ctx.run)
            atomic_write(run_dir.manifest, manifest.canonical_bytes())
    except BaseException:
        if is_new and not (run_dir.root / JOURNALS).exists():
            shutil.rmtree(run_dir.root, ignore_errors=True)
        run_dir.release()
        raise
    return ctx


def _complete_manifest(
    manifest: RunManifest, run_dir: RunDir, config: PeerConfig, journals: ScanJournals
) -> tuple[RunManifest, nn.Module, Layout, int]:
    """Load the model, index the corpus, and write the assets, the founder's key and the token.

    The last result is the memory that the model takes.
    """
    store, in_files = AssetStore.create(run_dir.assets), False
    runs_model = True
    with contextlib.closing(stderr_log(run_dir.log, level=config.log_level, keep_history=keeps_history(config))) as log:
        manifest = store_questions(manifest, store.root, partial(log.note, "evaluation"))
        if manifest.model.factory is None:  # its size is known without loading weights
            resolved = resolve_manifest(manifest)
            layout = run_layout(resolved)
            check_resources(resolved, layout, "syncer", config, run_dir.root)
            is_short = mapped_threads(resolved, layout, "syncer", memory_budget(config), run_dir.root) > 0
            in_files = is_short and manifest.model.lora is None
            has_large_base = manifest.model.lora is not None and is_large(resolved, sum(layout.num_elements))
            runs_model = not has_large_base and can_run_model(resolved, layout, config)
        with parameters_in_files(run_dir.root) if in_files else contextlib.nullcontext():
            manifest, model = prepare_model(
                manifest, run_dir.assets, partial(log.note, "model", level="warning"), runs_model=runs_model
            )
        manifest = replace(manifest, sync=replace(manifest.sync, split_above=split_threshold(model, manifest)))
        layout = layout_for_run(model, manifest)
        allocated = 0 if in_files else sum(each.nbytes for each in model.parameters() if is_held(each))
        check_resources(manifest, layout, "syncer", config, run_dir.root, allocated_bytes=allocated)
        check_kept_room(manifest, layout, config, run_dir.root)
        manifest = prepare_corpus(manifest, store, config.data_dir, log, model if runs_model else None, journals)
    manifest = _with_plan_fields(manifest)
    owner = Identity.load_or_create(run_dir.key)
    manifest = replace(manifest, assets=store.register(), founder=owner.peer_id, nonce=secrets.token_hex(16))
    token = derive_token(owner, manifest.nonce, 0)
    atomic_write(run_dir.token, token.encode(), mode=0o600)
    manifest = replace(manifest, tls=True, token_key=token_key(token))
    manifest = manifest_from_bytes(manifest.canonical_bytes(), is_new=True)  # as other peers will read it
    return manifest, model, layout, allocated


def _with_plan_fields(manifest: RunManifest) -> RunManifest:
    """Say how the syncer plans. `adaptive.tokens` stays only if the budget adapts."""
    rules = manifest.rules()
    if manifest.adaptive is not None and not has_adaptive_budget(rules):
        manifest = replace(manifest, adaptive=replace(manifest.adaptive, tokens=None))
    return replace(manifest, plans_for_usual_fleet=rules.is_from_scratch)


def _check_is_free(run_dir: RunDir) -> None:
    """Raise RunDirError if the folder belongs to a peer that joined a run, or already holds chain entries."""
    root = run_dir.root
    if run_dir.identity_key.exists():
        raise RunDirError(f"{root} is the folder of a peer that joined a run; give the founder one of its own")
    has_entries = run_dir.chain.exists() and run_dir.chain.stat().st_size > 0
    if has_entries:
        raise RunDirError(f"{root} already holds a run; resume it with `geo-diloco start {root}`")


def discard_if_never_founded(ctx: NodeContext) -> None:
    """Clean up after a start that failed before the first entry: remove the manifest, and a default folder entirely."""
    if ctx.chain.num_entries or ctx.loaded is not None:
        return
    for root in default_roots(ctx.run):
        shutil.rmtree(root, ignore_errors=True)
    ctx.run_dir.manifest.unlink(missing_ok=True)


def _resume(run_dir: RunDir, config: PeerConfig, *, quiet: bool) -> NodeContext:
    manifest = read_manifest(run_dir)
    _check_manifest(run_dir, manifest)
    owner = _identity_of(run_dir)
    if owner.peer_id != manifest.founder:
        raise RunDirError(f"{run_dir.key} is not the founder's key; restore it from the owner's copy")
    run_dir.lock_identity(owner.peer_id)
    _repair_token(run_dir, manifest, owner)
    _check_token(run_dir, manifest)
    store = AssetStore(run_dir.assets)
    missing = store.restore(manifest.assets)
    offer_stdlib(missing, run_dir.assets)
    for asset in store.restore(missing):
        raise RunDirError(f"{run_dir.assets / asset.name} is missing or damaged; copy it from any other peer's folder")
    layout = run_layout(manifest, run_dir.assets)
    check_resources(manifest, layout, "syncer", config, run_dir.root)
    ctx = _open_context(run_dir, manifest, layout, config, quiet=quiet)
    try:
        map_state_if_needed(ctx)
        check_served_corpus(manifest, ctx.assets, ctx.log, data_dir=config.data_dir)
        record_founder(ctx.run)
        if not restore_state(ctx):
            _restart_from_theta_0(ctx)
    except BaseException:
        ctx.chain.close()
        ctx.log.close()
        raise
    return ctx


def _restart_from_theta_0(ctx: NodeContext) -> None:
    run_dir, entries = ctx.run_dir, ctx.chain.entries()
    in_files = ctx.outer.scratch is not None and ctx.manifest.model.factory is None
    with parameters_in_files(run_dir.root) if in_files else contextlib.nullcontext():
        model = initial_trainable(ctx.manifest.model, assets=run_dir.assets)
    _start_from_theta_0(ctx, model)
    if (base := ctx.chain.base) is not None:
        entries = [(base.proof[0], ctx.chain.verify(base.proof[0]))]
    elif not entries and (record := read_vote_record(run_dir.vote)) is not None and record.held.seq >= 0:
        raise RunDirError(f"{run_dir.chain} has no entries, and no snapshot in {run_dir.state} is usable; {_REPAIR}")
    if entries:
        signed, found = entries[0]
        if not isinstance(found, Found):
            raise RunDirError(f"{run_dir.chain} does not begin with the entry that founded the run; {_REPAIR}")
        _check_theta_0(ctx, found)
        ctx.loaded = loaded_from_found(found, signed)


def _check_manifest(run_dir: RunDir, manifest: RunManifest) -> None:
    """Raise RunDirError if the manifest was changed, since all entries and snapshots would then look damaged."""
    runs = {snapshot.run for snapshot in snapshots_in(run_dir.state)}
    if runs and manifest.run_id() not in runs:
        raise RunDirError(f"{run_dir.manifest} was edited or damaged; copy it from any other peer's folder")


def _repair_token(run_dir: RunDir, manifest: RunManifest, owner: Identity) -> None:
    """Derive a lost or damaged token again from the owner's key, if the access policy confirms the result."""
    policy, run = PolicyStore(manifest, run_dir.root).current, manifest.run_id()
    token = derive_token(owner, run if policy.generation else manifest.nonce, policy.generation)
    later = [derive_token(owner, run, policy.generation + ahead) for ahead in range(1, ROTATIONS_AHEAD)]
    with contextlib.suppress(RunDirError):
        if _read_token(run_dir) in (token, *later):
            return
    if token_key(token) == policy.token_key:
        atomic_write(run_dir.token, token.encode(), mode=0o600)


def _check_token(run_dir: RunDir, manifest: RunManifest) -> None:
    """Raise RunDirError if a private run's token is missing, since its invite needs the token."""
    if manifest.admission == "token" and not _read_token(run_dir):
        raise RunDirError(
            f"{run_dir.token} is missing or empty, and the run requires an admission token: restore the "
            "file; the token is part of the invite in invite.txt"
        )


def restore_state(ctx: NodeContext) -> bool:
    """Load the folder's newest usable snapshot, or the one from joining. Return False if there is none."""

    def warn(path: Path, error: Exception) -> None:
        ctx.log.note("damage", f"{path} can't be used: {error}; using another snapshot", level="warning")

    snapshot = ctx.snapshots.restore(warn)
    joined = None if snapshot is not None else joined_snapshot(ctx.run_dir)
    if joined is not None and joined.run == ctx.run:
        try:
            load_snapshot(joined, ctx.outer, ctx.store.get)
            snapshot = joined
        except StoreFullError:
            raise
        except (BlobError, DigestMismatch) as exc:
            ctx.log.note("join", f"the snapshot this peer joined with can't be used: {exc}", level="warning")
    if snapshot is None:
        return False
    ctx.loaded = snapshot_loaded_event(snapshot, whole_chain=True)
    reconnect_chain(ctx)
    return True


def loaded_from_found(found: Found, signed: Signed) -> SnapshotLoaded:
    """Describe the run's initial weights as a loaded snapshot."""
    return SnapshotLoaded(
        branch=BranchId(signed.digest),
        term=found.header.term,
        seq=found.header.seq,
        head_digest=signed.digest,
        heads=tuple(
            FragmentHead(version=Version(0), base=signed.digest, state_digest=state, momentum_digest=momentum)
            for state, momentum in zip(found.state_digests, found.momentum_digests, strict=True)
        ),
        num_elements=found.num_elements,
        layout_digest=found.layout_digest,
        tokens_per_fragment=(0,) * len(found.num_elements),
        progress=0.0,
        roster=found.roster,
        roster_seq=found.header.seq,
        opened=Opened(signed.signer, found.boot, "", ()),
        whole_chain=True,
    )


def _open_context(
    run_dir: RunDir, manifest: RunManifest, layout: Layout, config: PeerConfig, *, quiet: bool
) -> NodeContext:
    identity = _identity_of(run_dir)
    if run_dir.layout.exists():
        try:
            difference = layout.first_difference(Layout.from_json(run_dir.layout.read_text("utf-8")))
        except (LayoutError, UnicodeDecodeError) as exc:
            raise RunDirError(f"{run_dir.layout} is damaged: {exc}; remove it and start again") from exc
        if difference is not None:
            raise RunDirError(f"{run_dir.root}: the model differs from the one at founding: {difference}")
    log = (EventLog if quiet else stderr_log)(run_dir.log, level=config.log_level, keep_history=keeps_history(config))
    log.owner_folder = system.quote(str(run_dir.root))
    token = _read_token(run_dir)
    chain = open_chain(run_dir, manifest.run_id(), log)
    return NodeContext("syncer", run_dir, manifest, layout, config, identity, token, log, chain)


def _identity_of(run_dir: RunDir) -> Identity:
    if run_dir.identity_key.exists():
        return Identity.load_or_create(run_dir.identity_key)
    return Identity.load_or_create(run_dir.key, repair="restore it from a backup; nobody owns the run without it")


def _read_token(run_dir: RunDir) -> str:
    """Return the admission token, or an empty string if there is none. Raises RunDirError if it is not ASCII."""
    try:
        return run_dir.token.read_text("ascii").strip()
    except FileNotFoundError:
        return ""
    except UnicodeDecodeError as exc:
        raise RunDirError(
            f"{run_dir.token} is damaged: restore it; the token is part of the invite in invite.txt"
        ) from exc


def _start_from_theta_0(ctx: NodeContext, model: nn.Module) -> None:
    tensors = ctx.layout.tensors_of(model)
    for p in range(ctx.layout.num_fragments):
        ctx.outer.start_fragment(FragmentId(p), gather(tensors, ctx.layout, p))


def _check_theta_0(ctx: NodeContext, found: Found) -> None:
    """Check rebuilt initial weights against the chain's first entry. Commits verify the later versions."""
    if found.layout_digest != ctx.layout.digest:
        raise RunDirError("the model's fragment layout differs from the one that the run was founded with")
    for p, digest in enumerate(found.state_digests):
        if ctx.outer.version(FragmentId(p)) == 0 and fragment_digest(ctx.outer.theta(FragmentId(p))) != digest:
            raise RunDirError(f"the initial weights of fragment {p} can't be reproduced here; restore a snapshot")


def state_digests(outer: OuterState) -> tuple[tuple[Digest, ...], tuple[Digest, ...]]:
    """Return each fragment's weight digest, and each fragment's momentum digest."""
    fragments = [FragmentId(p) for p in range(outer.layout.num_fragments)]
    return (
        tuple(fragment_digest(outer.theta(p)) for p in fragments),
        tuple(fragment_digest(outer.momentum(p)) for p in fragments),
    )


@dataclass(frozen=True, kw_only=True)
class FounderInfo:
    """The invites, addresses and current syncer of a founder or standby that has started.

    Args:
        run: The run's id.
        name: The run's name.
        peer: This peer's id.
        invite: This peer's invite. The founder's grants every role, so keep it private.
        http: The `host:port` of this peer's HTTP server, or `host:port/ROUTE` behind a relay.
        maddrs: The multiaddrs of this peer's DHT node.
        run_dir: This peer's folder.
        served_by: The current syncer's peer id, or None while it is unknown.
        served_at: The current syncer's address, if the syncer is another peer.
        finished: The reason why the run finished, or None if it has not.
        learner_invite: The invite to publish. Empty on a standby, in a run without roles, or once it is revoked.
        own_data: The manifest's `data.own`, which says whether learners bring their own data.
        is_public: Whether anyone who reaches the run can read it and train, without an invite.
    """

    run: RunId
    name: str
    peer: PeerId
    invite: str = field(repr=False)
    http: str
    maddrs: tuple[str, ...]
    run_dir: Path
    served_by: PeerId | None = None
    served_at: str = ""
    finished: str | None = None
    learner_invite: str = field(default="", repr=False)
    own_data: str | None = None
    is_public: bool = False


def write_founder_info(
    ctx: NodeContext, *, maddrs: Sequence[str], http: str, port: int, relayed: Sequence[str] = ()
) -> FounderInfo:
    """Write a founder's or standby's invite files, and return its invites and addresses.

    `relayed` has its address at each of its relays.
    """
    config = ctx.config
    inherited = ctx.invite.bootstrap_urls if ctx.invite else ()
    named = dict.fromkeys((*bootstraps_of(config), *reachable_maddrs(config, port, maddrs), *inherited))
    known = shareable(http, named)
    urls = tuple(each for each in known if is_bootstrap_url(each))[:BOOTSTRAPS_MAX]
    bootstraps = tuple(each for each in known if not is_bootstrap_url(each))[:BOOTSTRAPS_MAX]
    contacts = Contacts(shareable(http, (http, *relayed, *config.contacts, *lan_addresses(config, port)))).addresses
    contacts = contacts[:CONTACTS_MAX]
    policy = ctx.policy.current
    own = ctx.invite or Invite(run=ctx.run, bootstraps=bootstraps, contacts=contacts, token=ctx.token)
    own = replace(
        own, bootstraps=bootstraps, bootstrap_urls=urls, contacts=contacts, name=ctx.manifest.name, tls=policy.tls
    )
    own = replace(own, public_url=ctx.public_url)
    if ctx.identity.peer_id == ctx.manifest.founder:
        invite, learner_invite = write_owner_invites(ctx.run_dir, ctx.identity, own, policy)
    else:
        invite, learner_invite = write_invite(ctx.run_dir, own), ""
    return FounderInfo(
        run=ctx.run,
        name=ctx.manifest.name,
        peer=ctx.identity.peer_id,
        invite=invite,
        learner_invite=learner_invite,
        http=http,
        maddrs=tuple(maddrs),
        run_dir=ctx.run_dir.root,
        own_data=ctx.manifest.data.own,
        is_public=not ctx.access.is_private,
    )
