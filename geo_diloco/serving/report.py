"""Complete a report in the owner's folder: with what another syncer has measured, and with the members' names."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress

from geo_diloco.common.observability import EventLog
from geo_diloco.errors import RunDirError
from geo_diloco.groups.folder import SHORT_ID, GroupFolder, MemberRecord
from geo_diloco.manifest import PeerId, RunId, Seq
from geo_diloco.node.folder.evaluators import record_evaluators
from geo_diloco.node.folder.finished import ended_status, save_late_losses
from geo_diloco.node.folder.rundir import RunDir, disk_failures
from geo_diloco.node.folder.samples import read_samples, write_samples
from geo_diloco.protocol.messages import LearnerLoss
from geo_diloco.runtime.storage.disk import atomic_write
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.samples import PEERS_MAX, SamplesInfo
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.serving.crew import LEARNER_FOLDER


def adopt_report(folder: RunDir, own: RunStatus, syncers: RunStatus, log: EventLog) -> RunStatus:
    """Store what another syncer has measured beside the chain, and return the status with it.

    Call it once the founder has left. This machine's own measurements from before the training come first.
    """
    measured = max((seq for seq, _, _ in own.heldout), default=-1)
    late = [(Seq(seq), loss) for seq, loss, _ in syncers.heldout if measured < seq <= own.seq]
    earlier = read_samples(folder) or SamplesInfo()
    with disk_failures(folder.root):
        if late:
            save_late_losses(folder, late, log)
        if syncers.heldout and syncers.heldout_measured_by:
            seq, loss, _ = syncers.heldout[-1]
            peers = tuple(map(PeerId, syncers.heldout_measured_by))
            record_evaluators(folder, LearnerLoss(seq=Seq(seq), loss=loss, peers=peers), log)
        if syncers.samples is not None:
            write_samples(folder, _combined(earlier, _with_final_witnesses(syncers, syncers.samples)))
        if folder.summary.exists():  # the owner's own absence was no outage of the run
            setbacks = syncers.setbacks and syncers.setbacks.model_dump()
            summary = json.loads(folder.summary.read_bytes()) | {"setbacks": setbacks}
            atomic_write(folder.summary, json.dumps(summary).encode())
    ended = ended_status(RunId(own.run), [folder]) or own
    return ended.model_copy(update={"loss_warning": syncers.loss_warning, "loss_problem": syncers.loss_problem})


def _with_final_witnesses(syncers: RunStatus, samples: SamplesInfo) -> SamplesInfo:
    """A stored status may not record that the syncer measured by itself."""
    if samples.last_witnesses is not None or syncers.heldout_measured_by:
        return samples
    commit = syncers.commits or 0
    own = [syncers.peer[:64]]
    has_score = any(each.commit == commit for each in samples.scores)
    return samples.with_witnesses(commit, loss=own, score=own * has_score, answers=own * (samples.after is not None))


def _combined(own: SamplesInfo, syncers: SamplesInfo) -> SamplesInfo:
    first_score = [each for each in own.scores if each.commit == 0]
    parts = own.witnesses_at(0).model_dump(exclude={"commit"})
    first_witnesses = {part: peers for part, peers in parts.items() if peers}
    own_facts = {
        "before": own.before or syncers.before,
        "scores": own.with_scores([*syncers.scores, *first_score]).scores,
        "continues_fine_tune": own.continues_fine_tune or syncers.continues_fine_tune,
        "best_snapshot": None,
        "owners_peers": own.owners_peers,
        "members": own.members,
    }
    return syncers.with_witnesses(0, **first_witnesses).model_copy(update=own_facts)


def name_witnesses(folder: RunDir, status: RunStatus, group: GroupFolder | None) -> RunStatus:
    """Store whose machines measured the report, as the owner's own files tell, and return the status with that.

    Call it once the founder has left, and before the files of this machine's learner are deleted.
    """
    samples = read_samples(folder)
    if samples is None:
        return status
    witnesses = set(status.heldout_measured_by)
    for each in filter(None, (samples.first_witnesses, samples.last_witnesses)):
        witnesses.update(each.loss, each.score, each.answers)
    own = {*samples.owners_peers, *_own_peers(folder)}
    names = samples.members | _member_names(group.read().members if group else {})
    known = sorted(witnesses)[:PEERS_MAX]
    facts = {
        "owners_peers": [peer for peer in known if peer in own],
        "members": {peer: names[peer] for peer in known if peer in names},
    }
    with disk_failures(folder.root):
        write_samples(folder, samples.model_copy(update=facts))
    return status.model_copy(update={"samples": status.samples and status.samples.model_copy(update=facts)})


def _own_peers(folder: RunDir) -> list[str]:
    """Return the founder and its learners. With several GPUs, each learner has a folder inside the usual one."""
    learner = folder.root / LEARNER_FOLDER
    keys = [folder.key, *(RunDir(each).identity_key for each in (learner, *learner.glob("*")))]
    peers: list[str] = []
    for key in (each for each in keys if each.is_file()):
        with suppress(RunDirError):
            peers.append(Identity.load_or_create(key).peer_id)
    return peers


def _member_names(members: Mapping[str, MemberRecord]) -> dict[str, str]:
    """Return the member of each peer. The id tells apart members that have chosen one name."""
    return {peer: f"{member.name[:64]} ({key[:SHORT_ID]})" for key, member in members.items() for peer in member.peers}
