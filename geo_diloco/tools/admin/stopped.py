"""Read the last recorded state of an unfinished run from a peer's folder, for when no peer answers."""

from __future__ import annotations

import time
from contextlib import suppress
from dataclasses import asdict

from geo_diloco.errors import RemoteProtocolError, RunDirError
from geo_diloco.monitoring.health import Observation
from geo_diloco.monitoring.problems import StoppedRole
from geo_diloco.node.folder.corpus_summary import read_summary
from geo_diloco.node.folder.credit import folder_credit
from geo_diloco.node.folder.evaluators import newest_evaluators
from geo_diloco.node.folder.finished import last_status, partial_ledger, whole_ledger
from geo_diloco.node.folder.rundir import RunDir, is_held, joined_snapshot, read_manifest
from geo_diloco.protocol.amendments import rules_at
from geo_diloco.protocol.chain.series import loss_curve
from geo_diloco.protocol.messages import Commit, Open, ending_of
from geo_diloco.runtime.discovery.contacts import read_contacts
from geo_diloco.runtime.storage.archive import SnapshotArchive
from geo_diloco.runtime.storage.chain import read_entries, read_log, winning_chain
from geo_diloco.runtime.wire.status import (
    LossRow,
    RunStatus,
    SyncerInfo,
    TimedRoundInfo,
    epoch_of,
    rule_infos,
    schedule_info,
    top_contributors,
    with_reported,
)


def stopped_role(folder: RunDir) -> StoppedRole | None:
    """Return the role of the folder's peer, or None while a process holds the folder."""
    if is_held(folder.root):
        return None
    return "founder" if folder.key.exists() else "standby" if folder.vote.exists() and folder.ports.exists() else "peer"


def is_only_server_stopped(folder: RunDir) -> bool:
    """Return whether this is a stopped founder's folder, and it knows of no peer that could serve in its place."""
    with suppress(RunDirError, OSError, RemoteProtocolError):
        if stopped_role(folder) != "founder" or not folder.chain.exists():
            return False
        manifest = read_manifest(folder)
        chain = winning_chain(read_log(folder.chain))
        ledger = whole_ledger(manifest.run_id(), folder, chain) if chain else None
        if ledger is None:
            return False
        peers: set[str] = {each.peer for each in ledger.roster}
        openings = [entry for _, entry in chain if isinstance(entry, Open)]
        peers.update(each.syncer for each in openings)
        if election := last_status(folder).election:
            peers.update(each.peer for each in election.standbys or ())
        own_addresses = {each.address for each in openings} | {each.address for each in ledger.roster}
        other_servers = set(read_contacts(folder.contacts).addresses) - own_addresses
        return peers == {manifest.founder} and not other_servers
    return False


def last_known(folder: RunDir) -> Observation:
    """Return the folder's state as a stale observation. It has no status if the chain is unreadable or finished."""
    with suppress(RunDirError, OSError):
        if folder.chain.exists() and (status := stopped_status(folder)):
            written = max(each.stat().st_mtime for each in (folder.chain, folder.summary) if each.exists())
            return Observation(status, max(0.0, time.time() - written), stale=True)
    return Observation(None, stale=True)


def folder_archive(folder: RunDir) -> SnapshotArchive:
    """Open the folder's archive with all rollbacks on its chain. A stored archive may not list them."""
    archive = SnapshotArchive(folder.snapshots)
    if records := archive.records():
        with suppress(RunDirError, OSError):  # snapshots stay usable beside a damaged chain
            archive.learn_rollbacks(
                read_entries(folder.chain) if folder.chain.exists() else [], len(records[0].digests)
            )
    return archive


def stopped_status(folder: RunDir) -> RunStatus | None:
    """Build the status from the chain, because a peer that was killed leaves no summary or an old one."""
    manifest, chain = read_manifest(folder), winning_chain(read_log(folder.chain)) if folder.chain.exists() else []
    entries = [entry for _, entry in chain]
    if not entries or ending_of(entries):
        return None
    run, head, summary = manifest.run_id(), entries[-1].header, last_status(folder)
    current = summary if summary.seq == head.seq else RunStatus(commits=None)
    whole = whole_ledger(run, folder, chain)
    ledger = whole or partial_ledger(entries)
    commit = next((each for each in reversed(entries) if isinstance(each, Commit)), None)
    opened = next((each for each in reversed(entries) if isinstance(each, Open)), None)
    snapshot = joined_snapshot(folder)
    opening = opened or (snapshot.opened if snapshot and snapshot.term == head.term else None)
    ages = {each.seq: each.age_s for each in current.timeline}
    tokens = whole.tokens_total() if whole else commit.tokens_total if commit else current.tokens_total
    status = RunStatus(
        run=run,
        name=manifest.name,
        term=head.term,
        seq=head.seq,
        served_by=SyncerInfo(peer=opening.syncer, address=opening.address) if opening else current.served_by,
        commits=whole.num_commits if whole else current.commits,
        tokens_total=tokens,
        epoch=epoch_of(tokens, read_summary(folder.assets).epoch_tokens),
        heldout_sources=summary.heldout_sources,
        training=summary.training,
        sites=summary.sites,
        changes=summary.changes,
        names=summary.names,
        machines=summary.machines,
        heldout_measured_by=newest_evaluators(folder, ledger.heldout),
        progress=commit.progress if commit else current.progress,
        heldout=[LossRow(seq, loss, 0.0) for seq, loss in ledger.heldout],
        curve=loss_curve(ledger.heldout, ledger.totals) if whole or ledger.totals else [],
        rollback=commit.rollback if commit else summary.rollback,
        throughput=current.throughput,
        timeline=[TimedRoundInfo(**asdict(each), age_s=ages.get(each.seq)) for each in ledger.timeline],
        contributors=top_contributors(
            ledger.contributors.values(), {each.peer: each.host for each in summary.learners}
        ),
        schedule=schedule_info(rules_at(manifest.rules(), whole.amended, whole.plan)) if whole else summary.schedule,
        rules=rule_infos(rules_at(manifest.rules(), whole.amended, whole.plan), whole.amended)
        if whole
        else summary.rules,
    )
    status = folder_credit(folder, manifest, ledger).in_status(status)
    return with_reported(status, manifest.script, summary.reported_values)
